"""Options that a role declares with `rc.option`."""

from __future__ import annotations

import dataclasses
import inspect
import math
from functools import partial

import pytest

import rolecall as rc
from rolecall.errors import ConfigError


class Server(rc.Role):
    rounds: int = rc.option(doc="the number of rounds", minimum=0)
    lr: float = rc.option(0.1, "the step size", above=0, maximum=1)
    kind: str = rc.option("ring", choices=("ring", "tree"))
    marks: list[int] = rc.option([], minimum=1)

    def __post_init__(self):
        super().__post_init__()
        self.constructed = getattr(self, "constructed", 0) + 1

    async def main(self):
        self.log(**{name: getattr(self, name, -1) for name in ("rounds", "lr", "patience", "constructed")})


class Written(Server):
    def __init__(self, halvings: int = 1):
        super().__init__(rounds=7, lr=0.5**halvings)


class Patient(rc.Extension):
    patience: int = rc.option(3, minimum=1)


def names(cls):
    return list(inspect.signature(cls).parameters)


def run(role, options, extensions=()):
    app = rc.App(name="a", nodes={"n": rc.NodeSpec()}, roles={"n": {"r": rc.RoleSpec(role, options, {}, extensions)}})
    history = rc.run_sync(app, engine="sim")
    return tuple(history.last(name) for name in ("rounds", "lr", "patience", "constructed"))


def test_the_constructor_takes_options_by_position_and_by_name():
    server = Server(3, kind="tree")
    assert (server.rounds, server.lr, server.kind, server.constructed) == (3, 0.1, "tree", 1)
    assert Server.lr == 0.1
    assert Server(1).marks is not server.marks
    with pytest.raises(TypeError, match=r"Server\(\).*'rounds'"):
        Server()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rounds": -1}, "Server: rounds is -1. Give 0 or more"),
        ({"lr": 0}, "lr is 0. Give a number above 0 and at most 1"),
        ({"lr": math.nan}, "lr is nan"),
        ({"rounds": math.inf}, "rounds is inf"),
        ({"kind": "rign"}, "kind is 'rign'. Give one of ring, tree. Did you mean 'ring'"),
        ({"marks": [2, 0]}, "marks is 0"),
    ],
)
def test_a_value_out_of_range_is_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        Server(**{"rounds": 1, **options})


def test_a_subclass_adds_options_changes_defaults_and_reorders():
    class Buffered(Server):
        lr = 0.5
        size: int = rc.option(10, minimum=1)

    class Reordered(Buffered, takes="size rounds"):
        seed_offset: int = rc.option(0)

    assert names(Buffered) == ["rounds", "lr", "kind", "marks", "size"]
    assert Buffered(1).lr == 0.5
    with pytest.raises(ConfigError, match="lr is 2"):
        Buffered(1, lr=2)
    assert names(Reordered) == ["size", "rounds", "seed_offset"]
    assert Reordered(4, rounds=2).lr == 0.5


def test_a_method_may_have_the_name_of_an_inherited_option():
    class Own(Server):
        def kind(self):
            return "mine"

    assert Own(1).kind() == "mine"
    assert "kind" not in names(Own)


def test_options_are_added_to_a_written_constructor():
    class More(Written):
        extra: float = rc.option(1.5)

    more = More(2, extra=2.5)
    assert (more.rounds, more.lr, more.extra, more.constructed) == (7, 0.25, 2.5, 1)


def test_an_extension_adds_its_options_to_any_role():
    assert run(Server, {"rounds": 2, "patience": 5}, [Patient]) == (2, 0.1, 5, 1)
    assert run(Written, {"halvings": 3}, [Patient]) == (7, 0.125, 3, 1)


def test_an_application_is_checked_against_the_declarations():
    with pytest.raises(ConfigError, match="takes lr: float"):
        run(Server, {"rounds": 2, "lr": "fast"})
    with pytest.raises(ConfigError, match="takes no option 'rnds'"):
        run(Server, {"rounds": 2, "rnds": 1})


def test_a_dataclass_keeps_its_own_constructor():
    @dataclasses.dataclass
    class Data(Server):
        lr: float = 0.3
        noise: float = 0.0

    assert names(Data) == ["lr", "noise"]
    assert (Data(noise=2).noise, Data().lr, Data().constructed) == (2, 0.3, 1)


@pytest.mark.parametrize("annotations", [{}, {"size": int}])
def test_a_role_without_options_finishes_its_construction_too(annotations):
    def finish(self):
        self.size += 9

    async def main(self):
        self.log(size=self.size)

    body = {"size": 1, "__annotations__": annotations, "__post_init__": finish, "main": main}
    app = rc.App(
        name="test", nodes={"a": rc.NodeSpec()}, roles={"a": {"r": rc.RoleSpec(type("Sized", (rc.Role,), body))}}
    )
    assert rc.run_sync(app).last("size") == 10


def test_a_subclass_may_give_a_partial_as_the_default():
    class Base(rc.Role):
        schedule: object = rc.option(None, "of the rate")

    class Halving(Base):
        schedule = partial(pow, 0.5)

    assert Halving().schedule(2) == 0.25 and Halving(schedule=abs).schedule(-2) == 2
