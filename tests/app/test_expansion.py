from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import rolecall as rc
from rolecall.core.errors import ConfigError

Nodes = dict[str, rc.NodeSpec]


def app(**parts: Any) -> rc.App:
    return rc.App(
        **{"name": "x", "nodes": {"server": rc.NodeSpec(), "client[1-3]": rc.NodeSpec(device="edge")}, **parts}
    )


def load(tmp_path: Path, text: str) -> rc.App:
    (tmp_path / "app.yaml").write_text(text)
    return rc.load(tmp_path / "app.yaml")


class Own(rc.Role):
    def __init__(self, lr: float) -> None: ...


ROLE = rc.RoleSpec("m:Trainer", options={"index": "$ordinal", "of": "$count", "name": "$role"})


# ----------------------------------------------------------------------------------------- nodes and roles


def test_ranges_become_nodes_in_their_order() -> None:
    nodes = rc.expand(app(nodes={"b[9-11]": rc.NodeSpec(address="h:1"), "a": rc.NodeSpec()})).nodes
    assert list(nodes) == ["b9", "b10", "b11", "a"]
    assert nodes["b10"] == rc.NodeSpec(address="h:1")


def test_properties_of_nodes_may_differ() -> None:
    nodes = rc.expand(
        app(nodes={"n[1-3]": rc.NodeSpec(device={"$cycle": ["edge", "phone"]}, address="h$ordinal:50")})
    ).nodes  # type: ignore[arg-type]
    assert [(node.device, node.address) for node in nodes.values()] == [
        ("edge", "h0:50"), ("phone", "h1:50"), ("edge", "h2:50")
    ]  # fmt: skip


def test_each_node_of_a_pattern_gets_the_role_with_values_of_its_own() -> None:
    roles = rc.expand(app(roles={"client*": {"trainer": ROLE}, "server": {"s": rc.RoleSpec("m:S")}})).roles
    assert list(roles) == ["server", "client1", "client2", "client3"]
    assert [roles[f"client{i}"]["trainer"].options for i in (1, 3)] == [
        {"index": 0, "of": 3, "name": "client1/trainer"}, {"index": 2, "of": 3, "name": "client3/trainer"}
    ]  # fmt: skip


def test_roles_of_one_node_from_several_keys_come_together() -> None:
    roles = rc.expand(app(roles={"*": {"a": ROLE}, "client[2-3]": {"b": ROLE}, "client2": {"c": ROLE}})).roles
    assert {node: list(names) for node, names in roles.items()} == {
        "server": ["a"], "client1": ["a"], "client2": ["a", "b", "c"], "client3": ["a", "b"]
    }  # fmt: skip
    assert roles["client2"]["b"].options["of"] == 2


def test_a_node_s_own_role_is_stronger_than_that_of_a_pattern_and_stays_in_its_place() -> None:
    other = rc.RoleSpec("m:Failing", options=ROLE.options)
    for roles in ({"client*": {"t": ROLE}, "client2": {"t": other}}, {"client2": {"t": other}, "client*": {"t": ROLE}}):
        expanded = rc.expand(app(roles=roles))
        assert [expanded.roles[f"client{i}"]["t"].class_ for i in (1, 2, 3)] == ["m:Trainer", "m:Failing", "m:Trainer"]
        assert expanded.roles["client2"]["t"].options == {"index": 1, "of": 3, "name": "client2/t"}


def test_parameters_reach_every_part() -> None:
    expanded = rc.expand(
        app(
            name="run-${n}",
            parameters={"n": 2, "class": "m:T", "to": "client*/t", "degree": 1},
            nodes={"server": rc.NodeSpec(), "client[1-${n}]": rc.NodeSpec()},
            roles={"client*": {"t": rc.RoleSpec("${class}", options={"n": "${n}"})}},
            relationships={"client*/t": {"peers": rc.Topology("regular(${degree})", of="${to}")}},
            start=rc.Call("client${n}/t.run", {"n": "${n}"}),
            until=rc.config.StopAfter("${n}"),  # type: ignore[arg-type]
        ),
        ["n=2"],
        seed=3,
    )
    assert expanded.name == "run-2"
    assert expanded.roles["client2"]["t"] == rc.RoleSpec("m:T", options={"n": 2})
    assert expanded.relationships == {"client*/t": {"peers": rc.Topology("regular(1)", of="client*/t")}}
    assert expanded.start == [rc.Call("client2/t.run", {"n": 2})]
    assert expanded.until == rc.config.StopAfter(2.0)
    assert expanded.parameters == {"n": 2, "class": "m:T", "to": "client*/t", "degree": 1}


@given(st.permutations(["client1", "client2", "client10", "server"]))
def test_the_order_of_nodes_in_the_file_does_not_change_what_they_get(order: list[str]) -> None:
    options = {"lr": {"$random": {"uniform": [0, 1]}}, "index": "$ordinal"}
    roles = {"client*": {"t": rc.RoleSpec("m:T", options=options)}}
    expanded = rc.expand(app(nodes=dict.fromkeys(order, rc.NodeSpec()), roles=roles, seed=7))
    sorted_ = rc.expand(app(nodes=dict.fromkeys(sorted(order), rc.NodeSpec()), roles=roles, seed=7))
    assert expanded.roles == sorted_.roles
    assert [expanded.roles[f"client{i}"]["t"].options["index"] for i in (1, 2, 10)] == [0, 1, 2]


# ------------------------------------------------------------------------------------------------- presets


def test_a_preset_is_merged_below_the_roles_of_its_class() -> None:
    preset = rc.config.Preset(
        options={"lr": 0.1, "deep": {"a": 1, "b": 2}, "index": "$ordinal"},
        elements={
            "model": rc.ElementSpec("m:MLP", options={"hidden": 64, "layers": 2}, share="node"),
            "data": rc.ElementSpec("m:Data", options={"x": 1}),
            "rate": rc.ElementSpec(value=3, share="node"),
        },
        extensions=["m:Tester"],
        on_failure="continue",
    )
    own = rc.RoleSpec(
        "m:Trainer",
        options={"lr": 0.5, "deep": {"b": 3}},
        elements={
            "model": rc.ElementSpec(options={"hidden": 8}),
            "data": rc.ElementSpec(factory="m:shard"),
            "rate": rc.ElementSpec(value=0, share="role"),
            "more": rc.ElementSpec("m:More"),
        },
        extensions=["m:Prober", "m:Tester"],
    )
    expanded = rc.expand(
        app(presets={"m:Trainer": preset}, roles={"client*": {"t": own}, "server": {"o": rc.RoleSpec("m:O")}})
    )
    role = expanded.roles["client2"]["t"]
    assert role.options == {"lr": 0.5, "deep": {"a": 1, "b": 3}, "index": 1}
    assert role.elements == {
        "model": rc.ElementSpec("m:MLP", options={"hidden": 8, "layers": 2}, share="node"),
        "data": rc.ElementSpec(factory="m:shard"),
        "rate": rc.ElementSpec(value=0, share="role"),
        "more": rc.ElementSpec("m:More"),
    }
    assert role.extensions == ["m:Tester", "m:Prober"]
    assert role.on_failure == "continue"
    assert expanded.roles["server"]["o"] == rc.RoleSpec("m:O")
    assert expanded.presets == {}


def test_a_preset_that_no_role_has_is_a_slip_unless_it_was_included(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"presets.m:Trainr: no role is of this class. Did you mean 'm:Trainer'"):
        rc.expand(app(presets={"m:Trainr": rc.config.Preset()}, roles={"client1": {"t": ROLE}}))
    (tmp_path / "lib.yaml").write_text("presets: {'m:Other': {}}\n")
    rc.expand(load(tmp_path, "include: lib.yaml\nname: x\nnodes: {a: }\n"))


def test_what_a_preset_says_wrongly_is_found_where_it_says_it(tmp_path: Path) -> None:
    text = "name: x\nnodes: {a: }\nroles: {a: {r: {class: m:A}}}\n"
    text += "presets:\n  m:A:\n    options:\n      x: $nod\n"
    with pytest.raises(ConfigError, match=r"app.yaml:7: presets.m:A.options.x: .nod is not a built-in value"):
        rc.expand(load(tmp_path, text))


@pytest.mark.parametrize("inside", [False, True])
def test_a_preset_is_for_a_class_or_its_name(tmp_path: Path, inside: bool) -> None:
    class Inside(rc.Role): ...

    kind = Inside if inside else Own
    written = app(presets={kind: rc.config.Preset({"lr": 0.5})}, roles={"client1": {"t": rc.RoleSpec(kind)}})
    assert rc.expand(written).roles["client1"]["t"].options == {"lr": 0.5}
    rc.save(written, tmp_path / "app.yaml")
    if not inside:
        assert rc.expand(rc.load(tmp_path / "app.yaml")).roles["client1"]["t"].options == {"lr": 0.5}


# -------------------------------------------------------------------------------------------------- values


@pytest.mark.parametrize("value", ["${HOME}/x", "$${HOME}", "$node", ["costs ${5}", {"${a}": "$$"}]])
def test_the_value_of_an_element_is_taken_as_it_is(tmp_path: Path, value: Any) -> None:
    elements = {"text": rc.ElementSpec(value=value), "other": rc.ElementSpec(class_="m:${n}")}
    preset = rc.config.Preset(elements={"more": rc.ElementSpec(value=value)})
    written = app(
        parameters={"n": "N"}, presets={"m:T": preset}, roles={"client1": {"t": rc.RoleSpec("m:T", elements=elements)}}
    )
    rc.save(written, tmp_path / "app.yaml")
    for source in (written, rc.load(tmp_path / "app.yaml")):
        found = rc.expand(source).roles["client1"]["t"].elements
        assert (found["text"].value, found["more"].value, found["other"].class_) == (value, value, "m:N")


def test_a_long_list_of_numbers_is_held_once_for_all_nodes() -> None:
    samples = list(range(1000))
    roles = rc.expand(app(roles={"client*": {"t": rc.RoleSpec("m:T", {"samples": samples})}})).roles
    assert all(role["t"].options["samples"] is samples for role in roles.values())


# ------------------------------------------------------------------------------------------ seed and again


def test_the_seed_is_the_one_given_or_the_files_or_a_new_one() -> None:
    assert rc.expand(app(seed=5), seed=7).seed == 7
    assert rc.expand(app(seed=5)).seed == 5
    drawn = {rc.expand(app()).seed for _ in range(3)}
    assert len(drawn) == 3
    assert all(isinstance(seed, int) and 0 <= seed < 2**31 for seed in drawn)
    for seed in (np.int64(7), np.uint8(7)):
        assert type(rc.expand(app(), seed=seed).seed) is type(rc.expand(app(seed=seed)).seed) is int
    with pytest.raises(ConfigError, match="seed: found -1, expected an integer from 0"):
        rc.expand(app(seed=-1))


@pytest.mark.parametrize("seed", [1.5, True, "7", np.float64(7), np.True_, [7]])
def test_a_seed_is_a_whole_number(seed: Any) -> None:
    for expand in (lambda: rc.expand(app(), seed=seed), lambda: rc.expand(app(seed=seed))):
        with pytest.raises(ConfigError, match=r"seed: found .*, expected an integer"):
            expand()


def test_one_override_is_one() -> None:
    assert rc.expand(app(parameters={"n": 1}), "n=23").parameters == {"n": 23}
    with pytest.raises(ConfigError, match="`--set n=23` has no effect"):
        rc.expand(rc.expand(app(parameters={"n": 1})), "n=23")


def test_expanding_twice_changes_nothing_but_the_seed() -> None:
    options = {"lr": {"$random": {"uniform": [0, 1]}}, "text": "$$ordinal $${x}"}
    once = rc.expand(app(roles={"client*": {"t": rc.RoleSpec("m:T", options=options)}}), seed=1)
    assert once.roles["client1"]["t"].options["text"] == "$ordinal ${x}"
    assert rc.expand(once) is once
    again = rc.expand(once, seed=9)
    assert (again.seed, again.roles) == (9, once.roles)
    with pytest.raises(ConfigError, match="it is already expanded, so `--set a=1` has no effect"):
        rc.expand(once, ["a=1"])


def test_paths_lead_on_from_the_directory_of_the_file(tmp_path: Path) -> None:
    (tmp_path / "edges.txt").write_text("a b\n")
    expanded = rc.expand(
        load(
            tmp_path,
            "name: x\nnodes: {a: , b: }\nroles: {'*': {r: {class: m:A}}}\nimport_from: [src]\n"
            "relationships: {'*/r': {peers: {topology: file(edges.txt), of: '*/r'}}}\n"
            "containers: {wheels: wheels, mounts: [data, /data, 'data:/there:rw']}\n",
        )
    )
    assert expanded.containers.wheels == str(tmp_path / "wheels")
    assert expanded.containers.mounts == [
        f"{tmp_path}/data:{tmp_path}/data:ro", "/data:/data:ro", f"{tmp_path}/data:/there:rw"
    ]  # fmt: skip
    assert expanded.import_from == [str(tmp_path), str(tmp_path / "src")]
    assert expanded.relationships["*/r"]["peers"] == rc.Topology(f"file({tmp_path}/edges.txt)", of="*/r")
    assert rc.expand(app()).import_from == []


# --------------------------------------------------------------------------------------------------- calls


def test_a_pattern_in_start_becomes_a_call_for_each_role() -> None:
    start = [rc.Call("client*/t.run", {"index": "$ordinal", "who": "$node"}), "server/s.go"]
    roles = {"client*": {"t": ROLE}, "server": {"s": ROLE}}
    assert rc.expand(app(roles=roles, start=start)).start == [
        rc.Call("client1/t.run", {"index": 0, "who": "client1"}),
        rc.Call("client2/t.run", {"index": 1, "who": "client2"}),
        rc.Call("client3/t.run", {"index": 2, "who": "client3"}),
        "server/s.go",
    ]
    assert rc.expand(app(roles=roles, start="client*/t.run")).start == [f"client{i}/t.run" for i in (1, 2, 3)]
    assert rc.expand(app(roles=roles)).start is None


# -------------------------------------------------------------------------------------------------- errors


@pytest.mark.parametrize(
    ("parts", "says"),
    [
        ({"nodes": {"c[3-1]": rc.NodeSpec()}}, r"app 'x': nodes.c\[3-1\]: .*runs backwards"),
        ({"nodes": {"c?": rc.NodeSpec()}}, "nodes are named one by one or by a range"),
        ({"nodes": {"a b": rc.NodeSpec()}}, "'a b' cannot name a node"),
        ({"nodes": {"a/b": rc.NodeSpec()}}, "'a/b' cannot name a node"),
        (
            {"nodes": {"c[1-2]": rc.NodeSpec(), "c2": rc.NodeSpec()}},
            r"nodes.c2: the node 'c2' is also defined by 'c\[1-2\]'",
        ),
        ({"nodes": {"c": rc.NodeSpec(device=["x"])}}, "nodes.c.device: found a list of 1, expected text"),
        ({"roles": {"clint*": {"t": ROLE}}}, r"roles.clint\*: no node matches 'clint\*'. Did you mean 'client\*'"),
        (
            {"roles": {"clinet1": {"t": ROLE}}},
            "there is no node 'clinet1'. Did you mean 'client1'.*The nodes are: server",
        ),
        ({"roles": {"client[1-9]": {"t": ROLE}}}, r"roles.client\[1-9\]: there is no node 'client4'"),
        ({"roles": {"client[1-": {"t": ROLE}}}, "unmatched bracket"),
        ({"roles": {"client1": {"a b": ROLE}}}, "'a b' cannot name a node or a role"),
        ({"roles": {"client1": {"node": ROLE}}}, "the name 'node' is reserved on every node"),
        (
            {"roles": {"client*": {"t": ROLE}, "client[2-3]": {"t": ROLE}}},
            r"roles.client\[2-3\].t: the role 't' on the node 'client2' is already defined in app 'x': "
            r"roles.client\*.t",
        ),
        (
            {"roles": {"client1": {"t": rc.RoleSpec("m:T", elements={"e": rc.ElementSpec()})}}},
            "this element has no class, factory or value",
        ),
        (
            {"roles": {"client1": {"t": rc.RoleSpec("m:T", elements={"e": rc.ElementSpec("m:E", factory="m:f")})}}},
            "client1.t.elements.e: found class and factory, expected exactly one",
        ),
        (
            {
                "roles": {
                    "client1": {"t": rc.RoleSpec("m:T", elements={"e": rc.ElementSpec(value=1, options={"a": 1})})}
                }
            },
            "elements.e.options: a value takes no options",
        ),
        ({"start": "run"}, "start: found 'run', expected node/role.channel"),
        ({"start": ["server.run"]}, r"start\[0\]: found 'server.run', expected node/role.channel"),
        ({"start": "clint*/t.run"}, r"no role matches 'clint\*/t'"),
        ({"start": "client[1-/t.run"}, "unmatched bracket"),
        ({"start": "server/c.run"}, "start: there is no role 'server/c'"),
        ({"name": "../x"}, "name: found '../x', expected up to 100"),
        ({"name": ""}, "name: found '', expected"),
        ({"until": rc.config.StopAfter(0)}, "until.seconds: found 0.0, expected a time above 0"),
        ({"limits": rc.config.Limits(mailbox_bytes=0)}, "limits.mailbox_bytes: found 0, expected at least 1"),
        (
            {"nodes": {"a": rc.NodeSpec(engine="container")}},
            "nodes.a.engine: found 'container'. Did you mean 'containers'",
        ),
        ({"containers": rc.config.Containers(memory_mb=1)}, "containers.memory_mb: found 1, expected at least 6"),
        ({"containers": rc.config.Containers(mounts=["/a:b"])}, r"containers.mounts\[0\]: found '/a:b'. Write /data"),
        (
            {"parameters": {"a": 1}, "name": "${b}"},
            r"app '\$.b.': name: there is no parameter 'b'.*The parameters are: a",
        ),
    ],
)
def test_what_cannot_be_expanded_says_why(parts: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        rc.expand(app(**parts))
