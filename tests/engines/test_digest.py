"""The digest of a run covers the weights of its roles, wherever they keep them."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.runtime.hosting import weights


@dataclass
class Layer:
    weights: Any


class Progress(msgspec.Struct):
    round: int = 0
    weights: Any = None


def linear(value):
    module = nn.Linear(1, 1, bias=False)
    nn.init.constant_(module.weight, value)
    return module


KINDS = {
    "array": lambda value: np.full(2, value),
    "tensor": lambda value: torch.full((2,), value),
    "dataclass": lambda value: [Layer(rc.Tensors({"w": [value]}))],
    "module": linear,
    "modules": lambda value: {"critic": linear(0.0), "actor": linear(value)},
}


class Keeper(rc.Role):
    state = rc.State(Progress)
    weights: Any = rc.element(optional=True)

    def __init__(self, kind: str, value: float, place: str) -> None:
        self.kind, self.value, self.place = kind, value, place

    async def main(self) -> None:
        if self.place != "nowhere":
            (self.state if self.place == "state" else self).weights = KINDS[self.kind](self.value)


def digest(kind, value, place):
    roles = {"a": {"keeper": rc.RoleSpec(Keeper, {"kind": kind, "value": value, "place": place})}}
    return rc.run_sync(rc.App(name="keeping", nodes={"a": rc.NodeSpec()}, roles=roles)).digest


@pytest.mark.parametrize(
    ("kind", "place"), [*((kind, "element") for kind in KINDS), *((kind, "state") for kind in list(KINDS)[:3])]
)
def test_digest_differs_only_with_the_weights(kind, place):
    assert digest(kind, 1.0, place) == digest(kind, 1.0, place) != digest(kind, 2.0, place)


def test_run_without_weights_has_no_digest():
    assert digest("array", 1.0, "nowhere") == ""


class Party(rc.Role):
    net: nn.Module = rc.element()

    @rc.service
    async def step(self, size: float) -> None:
        self.net.weight.data += size


class Driver(rc.Role):
    state = rc.State(Progress)
    parties: rc.Group[Party] = rc.many()

    @rc.task(resumable=True)
    async def run(self, rounds: int) -> None:
        while self.state.round < rounds:
            await self.safe_point()
            self.state.round += 1
            await self.parties[rc.RoleId(f"party{self.state.round + 1}/party")].step(1.0)


def test_digest_does_not_depend_on_which_idle_roles_have_built_their_modules(tmp_path):
    def run(rounds, **options):
        party = rc.RoleSpec(Party, elements={"net": rc.ElementSpec(factory=linear, options={"value": 0.0})})
        app = rc.App(
            name="split",
            nodes={"hub": rc.NodeSpec(), "party[1-5]": rc.NodeSpec()},
            roles={"hub": {"driver": rc.RoleSpec(Driver)}, "party*": {"party": party}},
            relationships={"hub": {"parties": "party*/party"}},
            start=rc.Call("hub/driver.run", {"rounds": rounds}),
        )
        return rc.run_sync(app, **options).digest

    whole = run(2)
    assert run(1, checkpoints=tmp_path) != whole
    assert run(2, resume=tmp_path) == run(2, engine="sim") == whole


SIZE = 1 << 18  # of float32, the least that counts as large


def build_table(kind, path):
    if kind == "frozen":
        return nn.Embedding.from_pretrained(torch.zeros(SIZE, 1))
    if kind == "mapped":
        return np.memmap(path, np.float32, "w+", shape=SIZE)
    table = np.zeros(SIZE, np.float32)
    table.flags.writeable = kind == "writable"
    return table


class Lookup(rc.Role):
    state = rc.State(Progress)
    parts: dict = rc.element()

    def __init__(self, change: str, value: float) -> None:
        self.change, self.value = change, value

    async def main(self) -> None:
        table = self.parts["table"]
        if self.change == "head":
            self.parts["head"] += self.value
        elif self.change == "state":
            self.state.weights = np.full(SIZE, self.value)
        elif self.change == "row":
            table[1000] = self.value
        elif isinstance(table, nn.Module):
            table.weight.data += self.value
        else:
            self.parts["table"] = table + self.value


@pytest.fixture
def look_up(tmp_path):
    def run(kind, change, value, **options):
        parts = rc.ElementSpec(factory=lambda: {"table": build_table(kind, tmp_path / "table"), "head": np.zeros(2)})
        role = rc.RoleSpec(Lookup, {"change": change, "value": value}, elements={"parts": parts})
        app = rc.App(name="lookup", nodes={"a": rc.NodeSpec()}, roles={"a": {"lookup": role}})
        return rc.run_sync(app, **options).digest

    return run


@pytest.fixture
def hashed(monkeypatch):
    """The bytes and the thread of each array that is hashed."""
    found, read = [], weights.raw_bytes
    monkeypatch.setattr(weights, "raw_bytes", lambda x: found.append((x.nbytes, threading.get_ident())) or read(x))
    return found


@pytest.mark.parametrize("kind", ["read-only", "mapped", "frozen"])
def test_large_constant_is_not_read_whole_unless_it_changes(kind, look_up, hashed):
    assert look_up(kind, "head", 0.0) == ""
    assert look_up(kind, "head", 1.0) != look_up(kind, "head", 2.0)
    assert 0 < sum(size for size, _ in hashed) < SIZE * 4
    assert look_up(kind, "all", 1.0) == look_up(kind, "all", 1.0, engine="sim") != look_up(kind, "all", 2.0)


@pytest.mark.parametrize("change", ["row", "state"])
def test_large_weights_are_hashed_whole_and_off_the_event_loop(change, look_up, hashed):
    assert look_up("writable", change, 1.0) != look_up("writable", change, 2.0)
    assert hashed
    assert threading.get_ident() not in {thread for _, thread in hashed}
