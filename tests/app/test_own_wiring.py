"""Relationships that users write themselves keep their members, or say what is not used."""

from __future__ import annotations

import msgspec
import pytest

import rolecall as rc
from rolecall.core.notices import forget_warnings


class Count(msgspec.Struct):
    n: int = 0


class Peer(rc.Role):
    state = rc.State(Count)
    neighbours: rc.Group[Peer] = rc.many()

    async def main(self) -> None:
        while self.state.n < 3:
            await self.safe_point()
            self.state.n += 1
        self.log(neighbours=" ".join(self.neighbours.ids))


def make_peers(relationships, names="p"):
    roles = {"*": {name: rc.RoleSpec(Peer) for name in names}}
    return rc.App(name="test", seed=1, nodes={"n[1-3]": rc.NodeSpec()}, roles=roles, relationships=relationships)


def make_graph(graph, names="p"):
    return make_peers({"*": {"neighbours": rc.Topology(graph, "n*/p")}}, names)


@pytest.mark.parametrize(
    ("graph", "is_directed"),
    [
        ({0: [1], 1: [2], 2: [0]}, True),
        ("pairs(n1 -> n2; n2 -> n3)", True),
        ({0: [1], 1: [0, 2], 2: [1]}, False),
        ("pairs(n1 -> n2; n2 -> n1; n2 <-> n3)", False),
        ([(0, 1), (1, 2)], False),
    ],
)
def test_directions_that_are_not_used_get_a_warning(graph, is_directed, caplog):
    forget_warnings()
    rc.run_sync(make_graph(graph))
    assert ("each edge connects both ways" in caplog.text) == is_directed


def test_a_role_outside_the_graph_of_its_node_gets_a_warning(caplog):
    rc.run_sync(make_graph("ring", "pq"))
    assert "n1/q is not among n*/p, so its relationship 'neighbours' is empty" in caplog.text


def test_a_resume_names_a_changed_topology(tmp_path, caplog):
    for graph in ("ring", "star"):
        rc.run_sync(make_graph(graph), checkpoints=tmp_path, checkpoint_every=1, resume="last")
    assert "neighbours was ring and is now star" in caplog.text


def test_an_alias_may_refer_to_a_relationship_under_another_key():
    app = make_peers({"n*": {"everyone": "n*/p"}, "n*/p": {"neighbours": rc.config.Alias("everyone")}})
    assert rc.run_sync(app).last("neighbours") == "n1/p n2/p n3/p"


class Worker(rc.Role):
    pass


class Collector(rc.Role):
    listed: rc.Group[Worker] = rc.many()
    aliased: rc.Group[Worker] = rc.many()
    w: rc.Group[Worker] = rc.many()

    @rc.service
    async def show(self, name: str) -> str:
        return " ".join(getattr(self, name).ids)


class Manager(rc.Role):
    node: rc.NodeRole = rc.one()
    g: Collector = rc.one()
    name: str = rc.option("", "the relationship to add to")
    role: str | None = rc.option(None, "whose it is")

    async def main(self) -> None:
        warnings = await self.node.relate(self.name, ["x/w"], self.role and rc.RoleId(self.role), how="add")
        self.log(result="; ".join(warnings) or await self.g.show(self.name))


def add(name, role, **more):
    own = {"g": rc.RoleSpec(Collector), "m": rc.RoleSpec(Manager, {"name": name, "role": role})}
    related = {"s/g": {"listed": "c*/w", "aliased": rc.config.Alias("listed")}, "s/node": {"manager": "s/m"}}
    related |= {f"s/{each}": {"listed": members, "aliased": []} for each, members in more.items()}
    roles = {"*": {"w": rc.RoleSpec(Worker)}, "s": own | dict.fromkeys(more, rc.RoleSpec(Collector))}
    nodes = {each: rc.NodeSpec() for each in ("s", "x", "c[1-2]")}
    return rc.run_sync(rc.App(name="test", nodes=nodes, roles=roles, relationships=related)).last("result")


@pytest.mark.parametrize("role", ["s/g", None])
@pytest.mark.parametrize(("name", "before"), [("listed", "c1/w c2/w"), ("aliased", "c1/w c2/w"), ("w", "s/w")])
def test_adding_a_member_keeps_the_others(name, before, role):
    assert add(name, role) == f"{before} x/w"


def test_adding_for_a_whole_node_is_refused_if_its_roles_differ():
    with pytest.raises(rc.errors.ApplicationFailed, match="different targets"):
        add("listed", None, other="c1/w")


def test_a_misspelled_relationship_of_a_whole_node_gets_a_warning():
    assert "Did you mean 'listed'" in add("listd", None)
