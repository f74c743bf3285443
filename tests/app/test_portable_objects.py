"""What users have in hand in Python, as it arrives in another process."""

from __future__ import annotations

import dataclasses
import enum
import functools
import sys
import threading
from collections import OrderedDict
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from rolecall.app.importing import names_in
from rolecall.app.portable import NotPortable, packed, unpacked
from rolecall.core.tensors import Tensors
from rolecall.learn import ArrayDataset
from rolecall.wire import decode, encode


def sent(value: Any) -> Any:
    """Return an object as it arrives elsewhere."""
    return unpacked(decode(encode(packed(value))))


class Own:
    """A data set as people write them."""

    def __init__(self, x: Any, scale: Any) -> None:
        self.x, self.scale, self.me = x, scale, self

    def __len__(self) -> int:
        return len(self.x)

    @classmethod
    def made(cls) -> Own:
        return cls(0, 0)


class Inherits(Own): ...


@dataclasses.dataclass(frozen=True, slots=True)
class Settings:
    lr: float
    kinds: tuple[str, ...] = ()


class Record(msgspec.Struct, kw_only=True):
    name: str
    values: list[int]


class Doubled(msgspec.Struct, frozen=True, dict=True, tag=True, weakref=True):
    """Is not what its constructor was given."""

    size: int
    seen: list[int]

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "size", 2 * self.size)
        self.seen.append(self.size)


class Colour(enum.Enum):
    RED = 1


def double(x: Any) -> Any:
    return 2 * x


def test_data_sets_and_what_they_are_made_of() -> None:
    data = ArrayDataset(np.eye(3, dtype=np.float32), [0, 1, 2], users=np.arange(3))
    found = sent(data)
    assert isinstance(found, ArrayDataset)
    assert (found.name, found.classes, len(found)) == (data.name, 3, 3)
    for name in ("x", "y", "users"):
        np.testing.assert_array_equal(getattr(found, name), getattr(data, name))
    own = sent(Own(np.arange(4.0), double))
    assert (own.me, own.scale, len(own)) == (own, double, 4)
    own.x += 1  # it could be written where it came from
    assert not found.x.flags.writeable


@pytest.mark.parametrize(
    "value",
    [
        Settings(0.1, ("a", "b")),
        Record(name="r", values=[1, 2]),
        Doubled(8, []),
        Own.made,
        Inherits.made,
        OrderedDict.fromkeys,
        Colour.RED,
        [2**80, -1, True, None, 1.5, b"x", {1: {"a"}, (1, 2): frozenset((3,))}, 2 + 1j],
        OrderedDict([("b", 1), ("a", 2)]),
        Path("/somewhere/else"),
        np.float32(0.5),
        list(np.array(["cat", "dog"])),
        Tensors({"w": np.ones(3, np.float32)}),
        double,
    ],
)
def test_values_of_many_kinds(value: Any) -> None:
    found = sent(value)
    assert found == value
    assert type(found) is type(value)


def test_what_was_one_object_is_one_again() -> None:
    one = [1]
    found = sent({"a": one, "b": one, "c": functools.partial(double, one)})
    assert found["a"] is found["b"] is found["c"].args[0]
    assert found["c"]() == [1, 1]


def test_modules_of_torch_with_their_weights() -> None:
    torch = pytest.importorskip("torch")
    from torch import nn

    class_ = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
    module = nn.Sequential(class_, nn.Flatten(), nn.Linear(24, 4), nn.BatchNorm1d(4), nn.LSTM(4, 3)).eval()
    module[2].requires_grad_(False)
    module.tied, module.kind = module[2].weight, torch.bfloat16
    module.act = torch.tanh
    x = torch.randn(2, 3, 8, generator=torch.Generator().manual_seed(1))
    found = sent(module)
    for name, value in module.state_dict().items():
        assert torch.equal(found.state_dict()[name], value), name
    torch.testing.assert_close(found(x)[0], module(x)[0])  # where its memory lies decides on the last bit
    assert found.tied is found[2].weight
    assert (found.kind, found.act) == (torch.bfloat16, torch.tanh)
    assert [p.requires_grad for p in found.parameters()] == [p.requires_grad for p in module.parameters()]
    half = sent(nn.Linear(2, 2).to(torch.bfloat16))
    assert half.weight.dtype is torch.bfloat16
    loader = sent(torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.arange(6.0)), batch_size=3))
    assert [batch.tolist() for (batch,) in loader] == [[0, 1, 2], [3, 4, 5]]


@pytest.mark.parametrize(
    ("value", "says"),
    [
        (lambda: 1, "a lambda cannot be imported by name"),
        (Own(np.ones(1), lambda x: x), "a lambda cannot be imported by name"),
        ([threading.Lock()], r"an object of type _thread.lock belongs to this process \(cannot pickle"),
        (np.array(["a"]), "numpy.ndarray of dtype str32 cannot be sent"),
        (Own(np.ones(1), 3).__len__, "the function Own.__len__ cannot be imported by name"),
        (
            [np.ones(1) for _ in range(9000)],
            "an object of type builtins.list holds 9,000 arrays, and 8,192 can be sent at",
        ),
        (functools.reduce(lambda inner, _: [inner], range(5000), []), "is nested too deeply"),
    ],
)
def test_what_cannot_be_sent_is_named(value: Any, says: str) -> None:
    with pytest.raises(NotPortable, match=says):
        packed(value)


def test_names_are_known_before_anything_is_imported() -> None:
    table = packed([Own(np.ones(1), double), OrderedDict(), Settings(1.0)])
    assert set(names_in(table)) == {f"{__name__}:{name}" for name in ("Own", "double", "Settings")}


@pytest.mark.parametrize(
    "table",
    [
        [],
        [["list", [[7]]]],
        [["shout", 1]],
        [["called", "os:getcwd", [], [], None, [], []]],
        [["object", f"{__name__}:Settings", [], [], [0], [], []]],
    ],
)
def test_tables_that_stand_for_nothing(table: list[Any]) -> None:
    with pytest.raises(ValueError, match="it cannot be rebuilt on this node"):
        unpacked(table)


class Table:
    """Its text is a million rows, or cannot be made yet."""

    def __str__(self) -> str:
        raise RuntimeError("not loaded yet")


def test_nobody_asks_an_object_for_its_text() -> None:
    assert isinstance(unpacked(packed(Table())), Table)


def test_the_dtype_of_a_tensor_imports_nothing() -> None:
    """An import policy does not look at dtypes, so that they must lead to dtypes alone."""
    never_imported = "this"
    assert never_imported not in sys.modules
    for dtype in (f"{never_imported}:s", "torch:load", "load", "float33"):
        table = [["tensor", np.zeros(2, np.float32), dtype, False, False]]
        assert not list(names_in(table))
        with pytest.raises(ValueError, match=f"{dtype!r} is not a torch dtype"):
            unpacked(table)
    assert never_imported not in sys.modules
