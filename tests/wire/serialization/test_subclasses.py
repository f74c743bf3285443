"""Objects of a subclass of what is declared, on their way: whole, or an error that says what is missing."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypedDict, TypeVar

import msgspec
import numpy as np
import pytest

from rolecall.core.errors import WrongType
from rolecall.core.ids import RoleId
from rolecall.core.tensors import Tensors
from rolecall.wire import ArgsCodec, decode, encode
from rolecall.wire.serialization import subclasses
from rolecall.wire.serialization.subclasses import Names


class Update(msgspec.Struct, frozen=True):
    params: Tensors
    samples: int


class Controlled(Update, frozen=True):
    control: Tensors
    inner: Update | None = None


class Row(msgspec.Struct, array_like=True, tag="row"):
    a: int


class Longer(Row, tag="row"):
    b: int = 0


@dataclasses.dataclass
class Point:
    x: int


@dataclasses.dataclass
class Place(Point):
    name: str = ""


class Key(msgspec.Struct, frozen=True):
    n: int


class Named(Key, frozen=True):
    name: str = ""


class Holder(msgspec.Struct, frozen=True):
    update: Update
    rows: tuple[int, Row] | None = None
    points: dict[int, list[Point]] = {}


MODEL = Tensors({"w": np.ones(3, np.float32)})
PLAIN, SUB = Update(MODEL, 1), Controlled(MODEL, 2, MODEL * 2, Controlled(MODEL, 3, MODEL))


def same(one: Any, other: Any) -> bool:
    """Return whether two values are equal, and of the same classes."""
    return repr(one) == repr(other) and bool(one == other)


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (SUB, Update),
        (SUB, Update | None),
        ([PLAIN, SUB, PLAIN], list[Update]),
        ({RoleId("a/b"): SUB, RoleId("a/c"): PLAIN}, dict[RoleId, Update]),
        ((1, SUB), tuple[int, Update]),
        ((SUB, PLAIN), tuple[Update, ...]),
        (Longer(1, 2), Row),
        (Place(1, "here"), Point),
        ({Named(1, "one")}, set[Named]),
        (Holder(SUB, (1, Longer(2, 3)), {7: [Point(1), Place(2, "there")]}), Holder),
    ],
    ids=range(10),
)
def test_it_arrives_whole_wherever_it_is(value: Any, hint: Any) -> None:
    assert same(decode(encode(value, hint), hint), value)
    codec = ArgsCodec("X.f", [("n", int, False), ("value", hint, False), ("other", hint, True)])
    assert same(codec.decode(codec.encode((1, value), {"other": value})), ((1, value), {"other": value}))


def test_where_anything_is_declared_it_arrives_as_a_dict() -> None:
    assert set(decode(encode(SUB, Update))) == {"params", "samples", "control", "inner"}


def test_one_that_would_lose_fields_in_a_set_is_an_error() -> None:
    with pytest.raises(
        WrongType, match=r"expected Key, found .*\.Named, which would lose 'name' in a set: send a list"
    ):
        decode(encode({Named(1, "one")}, set[Key]), set[Key])


@pytest.fixture
def sent_as(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return what encodes where the class of `SUB` has another name."""

    def sent_as(name: str, write: Callable[[], Any]) -> Any:
        subclasses._class.cache_clear()
        with monkeypatch.context() as there:
            there.setattr(subclasses, "_name_of", lambda cls: name)
            packed = write()
        subclasses._class.cache_clear()
        return packed

    return sent_as


def test_a_class_that_is_not_loaded_is_named(sent_as: Any) -> None:
    codec = ArgsCodec("Coordinator.take", [("updates", dict[str, Update], False)])
    result = sent_as("elsewhere:Stranger", lambda: encode([SUB], list[Update]))
    arguments = sent_as("elsewhere:Stranger", lambda: codec.encode(({"a": SUB},), {}))
    text = r"expected Update, found elsewhere\.Stranger, which would lose 'control', 'inner': import its module where"
    with pytest.raises(WrongType, match=rf"^a/b\.train: result\[0\]: {text}"):
        decode(result, list[Update], where="a/b.train: result")
    with pytest.raises(WrongType, match=rf"^Coordinator\.take: argument 'updates' at \[\.\.\.\]: {text}"):
        codec.decode(arguments)


def test_a_class_of_the_script_that_is_run_has_the_name_by_which_others_import_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Here the class is one of a module, and there of `__main__`."""
    subclasses._class.cache_clear()
    with monkeypatch.context() as there:
        there.setattr(sys.modules["__main__"], "__spec__", None)
        there.setattr(sys.modules["__main__"], "__file__", f"/somewhere/{Place.__module__}.py", raising=False)
        there.setattr(Place, "__module__", "__main__")
        packed = encode(Place(1, "here"), Point)
    subclasses._class.cache_clear()
    assert decode(packed, Point) == Place(1, "here")


def test_a_class_of_that_name_in_another_module_is_not_taken(sent_as: Any) -> None:
    for module in ("elsewhere", "__main__"):
        packed = sent_as(f"{module}:Place", lambda: encode(Place(1, "here"), Point))
        with pytest.raises(WrongType, match=rf"found {module}\.Place, which would lose 'name'"):
            decode(packed, Point)


class Plan(msgspec.Struct, omit_defaults=True):
    first: Key = Named(1, "default")
    other: Key = Key(2)


def test_a_default_that_is_left_out_arrives_too() -> None:
    for plan in (Plan(), Plan(other=Named(3, "c")), Plan(Named(4, "d"))):
        assert decode(encode(plan, Plan), Plan) == plan


def test_names_from_outside_do_no_harm() -> None:
    parts: dict[str | int, Names] = {"params": Names("x:y"), 7: Names("x:y", {-1: Names("z")}), 0: Names("os:system")}
    [packed, *arrays] = encode([PLAIN])
    assert same(decode([subclasses.joined(Names("", parts), bytes(packed)), *arrays], list[Update]), [PLAIN])


def test_others_may_skip_the_names() -> None:
    packed = bytes(encode([Place(1, "here")], list[Point])[0])
    assert (packed[0], packed[5]) == (0xC9, 3), "an extension with its length in 4 bytes, and its code"
    end = 6 + int.from_bytes(packed[1:5])
    assert msgspec.msgpack.decode(packed[6:end]) == [None, {0: [f"{Place.__module__}:Place", {}]}]
    assert msgspec.msgpack.decode(packed[end:]) == [{"x": 1, "name": "here"}]


T = TypeVar("T")


class Box(msgspec.Struct, Generic[T]):
    item: T


@pytest.mark.parametrize("hint", [Box[Point], Box[Point] | None])
def test_a_subclass_in_a_generic_struct_arrives_whole(hint):
    assert decode(encode(Box(Place(1, "here")), hint), hint) == Box(Place(1, "here"))


class Crate(Box[T]):
    corner: Point


class Link(NamedTuple):
    point: Point
    next: Link | None = None


class Entry(TypedDict, total=False):
    count: int
    point: Point
    inner: list[Entry]


HERE = Place(1, "here")


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (Link(HERE, Link(Place(2, "there"))), Link),
        (Link(HERE), Link | None),
        ({"point": HERE, "inner": [{"count": 1}, {"point": HERE}]}, Entry),
        ([HERE] * 4, Entry | list[Point]),
        ({"point": Point(1), "other": HERE}, Link | dict[str, Point]),
        (Crate(HERE, HERE), Box[Point]),
        (Crate(Point(1), HERE), Box[Point] | None),
        (Crate(("a", 1), Point(1)), Box[tuple[str, int]]),
    ],
    ids=range(8),
)
def test_named_tuples_typed_dicts_and_generic_subclasses_keep_their_contents(value, hint):
    assert same(decode(encode(value, hint), hint), value)


class Step(NamedTuple):
    number: int
    loss: float


def test_rows_without_objects_are_not_searched():
    assert subclasses.search_for(list[Step]) is None
