"""A snapshot remembers the devices of tensors, modules and optimizers."""

from __future__ import annotations

import anyio
import msgspec
import pytest
import torch
from torch import nn

import rolecall as rc
from tests import emulated_gpu
from tests.emulated_gpu import DEVICE


class Progress(msgspec.Struct):
    round: int = 0
    total: torch.Tensor | None = None


class Average:
    """An element that takes the tensors of its `state_dict()` as they come."""

    value: torch.Tensor | None = None

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def make_net():
    return nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))


class Learner(rc.Role):
    """Moves its module to the device in `setup()`, or in its first round."""

    state = rc.State(Progress)
    net: nn.Module = rc.element()
    average: Average = rc.element()
    optimizer: torch.optim.Optimizer | None = rc.element(optional=True)
    kept: dict | None = rc.element(optional=True)

    def __init__(self, rounds: int, device: str, moves_in: str = "main") -> None:
        self.rounds, self.device, self.moves_in = rounds, device, moves_in

    async def setup(self) -> None:
        if self.moves_in == "setup":
            self.net.to(self.device)
        self.optimizer = torch.optim.Adam(self.net.parameters(), lr=0.1)

    async def main(self) -> None:
        while self.state.round < self.rounds:
            await self.safe_point()
            await anyio.sleep(1)
            self.train()
            self.state.round += 1

    def train(self) -> None:
        if self.state.round == 0:
            self.net.to(self.device)
        self.optimizer.zero_grad()
        outputs = self.net(torch.tensor([[1.0, 2.0], [0.0, -1.0], [3.0, 1.0]], device=self.device))
        outputs.pow(3).sum().backward()
        self.optimizer.step()
        if self.moves_in == "setup":
            return
        new = outputs.detach().sum(1)
        if self.state.round == 0:
            self.state.total, self.average.value = new, new
            self.kept = {"gpu": nn.Parameter(new.clone()), "cpu": torch.zeros(3), "half": new.bfloat16()}
        self.state.total, self.average.value = self.state.total + new, self.average.value + new
        self.kept["gpu"].data += new
        self.kept["cpu"] += new.cpu()
        self.kept["half"] += new.bfloat16()


class Mover(rc.Role):
    nodes: rc.Group[rc.NodeRole] = rc.many()

    @rc.task
    async def move(self) -> None:
        await anyio.sleep(1.5)
        await self.nodes[rc.RoleId("a/node")].move(rc.RoleId("a/learner"), "b")


def run(rounds, device=str(DEVICE), moves_in="main", start=None, **options):
    elements = {"net": rc.ElementSpec(factory=make_net), "average": rc.ElementSpec(Average)}
    learner = rc.RoleSpec(Learner, {"rounds": rounds, "device": device, "moves_in": moves_in}, elements)
    app = rc.App(
        name="learning",
        seed=1,
        nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
        roles={"a": {"learner": learner}, "b": {"mover": rc.RoleSpec(Mover)}},
        relationships={"b/mover": {"nodes": "*/node"}, "*/node": {"manager": "b/mover"}},
        start=start,
    )
    return rc.run_sync(app, engine="sim", **options)


@pytest.mark.parametrize("moves_in", ["main", "setup"])
def test_resumed_and_moved_roles_end_as_an_undisturbed_one(tmp_path, moves_in, caplog):
    whole = run(4, moves_in=moves_in)
    assert run(2, moves_in=moves_in, checkpoints=tmp_path).digest != whole.digest
    assert run(4, moves_in=moves_in, resume=tmp_path).digest == whole.digest
    assert run(4, moves_in=moves_in, start="b/mover.move").digest == whole.digest
    assert "does not have" not in caplog.text


def test_device_that_setup_chooses_wins_over_the_saved_one(tmp_path):
    run(2, moves_in="setup", checkpoints=tmp_path)
    assert run(4, "cpu", "setup", resume=tmp_path).digest == run(4, "cpu", "setup").digest


def test_tensors_resume_on_the_cpu_where_there_is_no_accelerator(tmp_path, monkeypatch, caplog):
    run(2, checkpoints=tmp_path)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 0)
    emulated_gpu.counts.clear()
    assert run(4, "cpu", resume=tmp_path).digest == run(4, "cpu").digest
    assert "a snapshot has tensors on emu:0, which this node does not have; they are now on cpu" in caplog.text
    assert emulated_gpu.counts["copies to device"] == 0


@pytest.mark.parametrize("saved", ["cuda:0", "emu:3"])
def test_tensors_of_a_missing_device_resume_on_the_present_accelerator(saved, caplog):
    from rolecall.wire.serialization.devices import restore_device, restoring_devices

    assert restore_device(torch.ones(1), saved).is_cpu  # as the conductor reads it
    with restoring_devices():
        assert [restore_device(torch.ones(1), saved).device for _ in range(2)] == [DEVICE] * 2
    assert caplog.text.count(f"tensors on {saved}") == 1
