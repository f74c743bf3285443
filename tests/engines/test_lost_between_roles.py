"""What a user's roles would lose at a checkpoint, at the end of a run or between nodes is kept, or reported."""

from __future__ import annotations

import random
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator
from functools import cached_property

import anyio
import msgspec
import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.core.notices import forget_warnings


@pytest.fixture(autouse=True)
def _warn_again():
    forget_warnings()


def run(first, second=None, *, engine="sim", is_mutual=False, **options):
    roles = {"a": {"first": first}} | ({"b": {"second": second}} if second else {})
    related = {"a": {"other": "b/second"}} if second else {}
    related |= {"b": {"other": "a/first"}} if is_mutual else {}
    app = rc.App(name="test", nodes={node: rc.NodeSpec() for node in roles}, roles=roles, relationships=related)
    return rc.run_sync(app, engine=engine, **options)


class Count(msgspec.Struct):
    round: int = 0


class Source(rc.Role):
    wait_s: float = rc.option(0.0, "the pause after each round")
    state = rc.State(Count)
    other: Sink = rc.one()
    counted = rc.Topic(int)

    async def main(self) -> None:
        while self.state.round < 3:
            await self.safe_point()
            await self.counted.emit(1)
            await self.other.box.put(1)
            self.state.round += 1
            await anyio.sleep(self.wait_s)


class Sink(rc.Role):
    takes: bool = rc.option(True, "whether it empties its inbox")
    state = rc.State(Count)
    other: Source = rc.one()
    box = rc.Inbox(int)

    @rc.on("other", Source.counted)
    async def add(self, source: rc.RoleId, count: int) -> None:
        await anyio.sleep(1)
        self.state.round += count
        if self.takes:
            self.box.drain()


@pytest.mark.parametrize(
    ("wait_s", "takes", "expected"),
    [
        (2.0, True, []),
        (2.0, False, ["Sink.box has messages waiting at a checkpoint"]),
        (0.0, True, ["Sink.box has messages", "Sink.add has events waiting at a checkpoint", "when the run ends"]),
    ],
)
def test_waiting_messages_are_reported(wait_s, takes, expected, tmp_path, caplog):
    source, sink = rc.RoleSpec(Source, {"wait_s": wait_s}), rc.RoleSpec(Sink, {"takes": takes})
    history = run(source, sink, is_mutual=True, checkpoints=tmp_path, checkpoint_every=1)
    warnings = [record.getMessage() for record in caplog.records if record.name.endswith("notices")]
    assert len(warnings) == len(expected)
    assert all(text in warning for text, warning in zip(expected, warnings, strict=True))
    assert (history.states["b/second"].round == 3) == (wait_s > 0)


class Teacher(rc.Role):
    detaches: bool = rc.option(False, "whether it detaches what it sends")
    box = rc.Inbox(list)
    made = rc.Topic(torch.Tensor)

    def make(self):
        value = 2 * torch.ones(1, requires_grad=True)
        return value.detach() if self.detaches else value

    @rc.service
    async def logits(self, given: dict[str, torch.Tensor] | None = None) -> tuple[int, torch.Tensor]:
        await self.made.emit(self.make())
        return 1, self.make()

    @rc.stream
    async def items(self) -> AsyncIterator[torch.Tensor]:
        yield self.make()


class Student(Teacher):
    other: Teacher = rc.one()

    async def main(self) -> None:
        await self.other.logits(given={"a": self.make()})
        await self.other.box.put([self.make()])
        async with self.other.items() as items:
            assert len([item async for item in items]) == 1


@pytest.mark.parametrize("detaches", [False, True])
def test_a_tensor_that_would_carry_gradients_to_its_sender_is_reported(detaches, caplog):
    options = {"detaches": detaches}
    run(rc.RoleSpec(Student, options), rc.RoleSpec(Teacher, options), engine="local")
    found = [message.split()[:5] for message in caplog.messages if "requires gradients" in message]
    expected = [("argument", "logits"), ("event", "made"), ("result", "logits"), ("message", "box"), ("item", "items")]
    assert [(words[1], words[3]) for words in found] == ([] if detaches else expected)


class Learned(msgspec.Struct):
    round: int = 0
    value: torch.Tensor = msgspec.field(default_factory=lambda: torch.ones(1, requires_grad=True))
    weight: nn.Parameter = msgspec.field(default_factory=lambda: nn.Parameter(torch.ones(1)))


class Learner(rc.Role):
    rounds: int = rc.option(2, "how many steps it makes")
    state = rc.State(Learned)

    async def main(self) -> None:
        optimizer = torch.optim.SGD([self.state.value, self.state.weight], 0.1)
        while self.state.round < self.rounds:
            await self.safe_point()
            optimizer.zero_grad()
            ((self.state.value - 5) ** 2 + (self.state.weight - 5) ** 2).backward()
            optimizer.step()
            self.state.round += 1
            self.log(value=self.state.value.item(), weight=self.state.weight.item())


@pytest.mark.parametrize("engine", ["sim", "local"])
def test_a_tensor_in_the_state_still_trains_after_a_resume(engine, tmp_path):
    run(rc.RoleSpec(Learner), engine=engine, checkpoints=tmp_path)
    history = run(rc.RoleSpec(Learner, {"rounds": 5}), engine=engine, checkpoints=tmp_path, resume="last")
    assert history.resumed_round == 2
    assert (history.last("value"), history.last("weight")) == pytest.approx([5 - 4 * 0.8**5] * 2)


class Holder(rc.Role):
    @rc.service
    async def describe(self) -> tuple[OrderedDict[str, torch.Tensor], Counter[int], torch.Size]:
        return OrderedDict(b=torch.ones(2), a=torch.zeros(1)), Counter([3, 3, 4]), torch.Size([2, 5])


class Asker(rc.Role):
    other: Holder = rc.one()

    async def main(self) -> None:
        weights, counts, shape = await self.other.describe()
        assert (type(weights), list(weights)) == (OrderedDict, ["b", "a"])
        self.log(total=weights["b"].sum().item(), common=counts.most_common(1)[0][0], size=shape.numel())


def test_the_types_of_state_dicts_counters_and_shapes_arrive_as_declared():
    history = run(rc.RoleSpec(Asker), rc.RoleSpec(Holder))
    assert [history.last(name) for name in ("total", "common", "size")] == [2, 3, 10]


class Tree(dict):
    """Has every attribute, as some classes for configurations do."""

    def __getattribute__(self, name):
        return super().__getattribute__(name) if name == "__class__" else Tree()


class Changing(rc.Role):
    change: str = rc.option("", "the attribute that changes")
    state = rc.State(Count)
    config = Tree()

    async def setup(self) -> None:
        self.tree, self.words = Tree(a=1), np.array(["a long enough text to be on the heap"], object)
        self.total, self.net, self.sparse = torch.zeros(1), nn.Linear(1, 1), torch.ones(2).to_sparse()

    @cached_property
    def constant(self):
        return [1]

    async def main(self) -> None:
        self.state.round += self.constant[0] + len(self.words) + len(self.sparse) + len(self.config) + len(self.tree)
        with torch.no_grad():
            {"": torch.zeros(1), "total": self.total, "net": self.net.weight}[self.change].add_(1)


@pytest.mark.parametrize("change", ["", "total", "net"])
def test_changes_in_place_are_reported_and_unusual_attributes_are_not(change, tmp_path, caplog):
    run(rc.RoleSpec(Changing, {"change": change}), checkpoints=tmp_path)
    found = [message.split()[4] for message in caplog.messages if "changes its attribute" in message]
    assert found == [repr(change)] * bool(change)


class Aliasing(rc.Role):
    state = rc.State(Count)
    net: nn.Module = rc.element()

    async def setup(self) -> None:
        self.head, self.weights = self.net[-1], list(self.net.parameters())

    async def main(self) -> None:
        with torch.no_grad():
            self.head.weight.add_(len(self.weights))


def test_an_attribute_that_refers_into_an_element_is_not_reported(tmp_path, caplog):
    net = rc.ElementSpec(factory=lambda: nn.Sequential(nn.Linear(1, 1)))
    run(rc.RoleSpec(Aliasing, elements={"net": net}), checkpoints=tmp_path)
    assert any(tmp_path.iterdir()) and "changes its attribute" not in caplog.text


def make_pair():
    layer = nn.Linear(1, 1)
    return layer, torch.optim.Adam(layer.parameters(), 0.1)


class Optimizing(rc.Role):
    uses: str = rc.option("", "the attribute that is used in each round")
    rounds: int = rc.option(2, "how many rounds it runs")
    state = rc.State(Count)
    pair: tuple = rc.element()

    async def setup(self) -> None:
        self.layer, self.saved = self.pair
        self.adam = torch.optim.Adam(self.layer.parameters(), 0.1)
        self.sgd = torch.optim.SGD(self.layer.parameters(), 0.1)
        self.schedule = torch.optim.lr_scheduler.StepLR(self.sgd, 1)
        self.draws, self.noise = np.random.default_rng(0), torch.Generator()
        self.plain, self.legacy = random.Random(0), np.random.RandomState(0)

    async def main(self) -> None:
        steps = {"saved": self.saved.step, "adam": self.adam.step, "sgd": self.sgd.step, "draws": self.draws.random}
        steps["schedule"] = lambda: (self.sgd.step(), self.schedule.step())
        steps |= {"plain": self.plain.random, "legacy": self.legacy.rand}
        steps["noise"] = lambda: torch.rand(1, generator=self.noise)
        while self.state.round < self.rounds:
            await self.safe_point()
            self.layer.zero_grad()
            (self.layer(torch.ones(1)) - 3).square().sum().backward()
            self.sgd.param_groups[0]["lr"] = 0.1 / (1 + self.state.round)
            steps[self.uses]()
            self.state.round += 1
            self.log(weight=self.layer.weight.item())


def optimize(uses, rounds=2, **options):
    pair = rc.ElementSpec(factory=make_pair)
    return run(rc.RoleSpec(Optimizing, {"uses": uses, "rounds": rounds}, {"pair": pair}), seed=1, **options)


@pytest.mark.parametrize("uses", ["adam", "schedule", "draws", "noise", "plain", "legacy", "sgd", "saved"])
def test_an_optimizer_or_generator_in_an_attribute_is_reported_if_it_has_state(uses, tmp_path, caplog):
    optimize(uses, checkpoints=tmp_path)
    found = [message.split()[4] for message in caplog.messages if "changes its attribute" in message]
    assert found == ([] if uses in ("sgd", "saved") else [repr(uses)])


def test_a_layer_and_its_optimizer_resume_as_one_element(tmp_path):
    optimize("saved", checkpoints=tmp_path)
    assert optimize("saved", 5, checkpoints=tmp_path, resume="last").last("weight") == optimize("saved", 5).last(
        "weight"
    )
