"""Roles of an application get other classes and options; everything else stays."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import rolecall as rc
from rolecall.core.errors import ConfigError


class Server(rc.Role):
    clients: rc.Group[Client] = rc.many()

    def __init__(self, rounds: int = 1) -> None:
        self.rounds = rounds

    async def main(self) -> None:
        for round in range(self.rounds):
            replies = await self.clients.call(Client.work)
            self.log(round=round + 1, sum=sum(replies.values()))


class Client(rc.Role):
    base: int = rc.element()

    def __init__(self, index: int, of: int = 1, factor: int = 1) -> None:
        self.index, self.of, self.factor = index, of, factor

    @rc.service
    async def work(self) -> int:
        return self.base + self.factor * self.index


class Doubling(Client):
    def __init__(self, index: int, power: int = 1) -> None:
        super().__init__(index, factor=2**power)


class Counting(rc.Extension):
    """Extends a client."""


class Naming(rc.Extension):
    """Extends a client, too."""


def ten(**parts: Any) -> rc.App:
    client = rc.RoleSpec(
        Client,
        {"index": "$ordinal", "of": "$count", "factor": "${factor}"},
        {"base": rc.ElementSpec(value=10)},
        [Counting],
    )
    return rc.App(
        **{
            "name": "ten",
            "parameters": {"factor": 1, "n": 3},
            "nodes": {"server": rc.NodeSpec(), "client[1-${n}]": rc.NodeSpec()},
            "roles": {"server": {"server": rc.RoleSpec(Server)}, "client*": {"client": client}},
            "relationships": {"server": {"clients": "client*/client"}},
            **parts,
        }
    )


def total(app: rc.App, *overrides: str) -> object:
    return rc.run_sync(app, overrides=overrides).last("sum")


def test_a_role_of_another_class_keeps_what_the_class_takes() -> None:
    app = rc.replace(ten(), "client*/client", Doubling, power=2)
    changed = app.roles["client*"]["client"]
    assert changed.options == {"index": "$ordinal", "power": 2}  # `of` and `factor` are no options of it
    assert (list(changed.elements), changed.extensions) == (["base"], [Counting])
    assert total(ten()) == 33 and total(app) == 42


def test_options_change_and_parameters_go_on_to_count() -> None:
    app = rc.replace(ten(parameters={"factor": 1, "n": 3, "other": 4}), "client*/client", factor="${other}")
    assert total(app, "n=2") == 24 and total(app, "other=2") == 36
    assert total(rc.replace(app, "server/server", rounds=0)) is None


def test_one_node_of_a_pattern_keeps_its_place_among_the_others() -> None:
    app = rc.replace(ten(), "client3/client", Doubling)
    assert total(app) == 35 and total(app, "n=4") == 48
    again = rc.replace(rc.replace(app, "client3/client", power=2), "client[1-2]/client", factor=5)
    assert total(again) == 30 + 5 + 8
    assert total(rc.replace(rc.expand(ten()), "client3/client", Doubling)) == 35


def test_a_specification_adds_elements_and_extensions() -> None:
    more = rc.RoleSpec(Client, {"factor": 3}, {"base": rc.ElementSpec(value=0)}, [Naming])
    app = rc.replace(ten(), "client*/client", more, factor=4)
    assert total(app) == 12 and app.roles["client*"]["client"].extensions == [Counting, Naming]


def test_elements_are_classes_or_objects_as_they_are() -> None:
    assert total(rc.replace(ten(), "client3/client", base=5, factor=2)) == 10 + 11 + 9
    assert total(rc.replace(ten(), "client*/client", rc.RoleSpec(Client, elements={"base": int}))) == 3


def test_what_a_preset_gives_stays_with_a_role_of_another_class() -> None:
    bare = rc.RoleSpec(Client, {"index": "$ordinal"})
    app = ten(
        roles={"server": {"server": rc.RoleSpec(Server)}, "client*": {"client": bare}},
        presets={Client: rc.config.Preset(elements={"base": rc.ElementSpec(value=20)})},
    )
    assert total(rc.replace(app, "client*/client", Doubling)) == 66


def test_a_file_s_role_gets_a_class_beside_the_file(tmp_path: Path) -> None:
    (tmp_path / "beside_changing.py").write_text(
        "import rolecall as rc\nclass One(rc.Role):\n    def __init__(self, a=1): ...\n"
        "class Two(One):\n    async def main(self): self.log(two=2)\n"
    )
    (tmp_path / "app.yaml").write_text("name: x\nnodes: {a: {}}\nroles: {a: {one: {class: beside_changing:One}}}\n")
    app = rc.replace(rc.load(tmp_path / "app.yaml"), "a/one", "beside_changing:Two")
    assert rc.run_sync(app).last("two") == 2


@pytest.mark.parametrize(
    ("roles", "role", "options", "says"),
    [
        ("server/sever", None, {}, "app 'ten': there is no role 'server/sever'. Did you mean 'server/server'"),
        ("clint*/client", None, {}, r"no role matches 'clint\*/client'. Did you mean 'client\*/client'"),
        ("client", None, {}, "there is no role 'client'. .*The roles are: server/server, client1/client"),
        ("client*/client", None, {"facto": 1}, r"Client\+Counting takes no option 'facto'. Did you mean 'factor'"),
        ("client2/client", Doubling, {"factor": 1}, "replace client2/client: .*Doubling.* takes no option 'factor'"),
        ("client*/client", None, {"factor": "x"}, "factor: found 'x', but Client.* takes factor: int"),
        ("client*/client", f"{__name__}:Doublin", {}, "has no 'Doublin'. Did you mean 'Doubling'"),
        ("client*/client", int, {}, "is not a role class"),
    ],
)
def test_what_does_not_fit_is_named_at_once(roles: str, role: Any, options: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        rc.replace(ten(), roles, role, **options)
