"""A checkpoint stores equal arrays once, and a resume gives each role its own values."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import allreduce, fedavg, ifca
from rolecall.wire.serialization.segment_files import read_segments, write_segments

LAST = "last-checkpoint.safetensors"


def make_net():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 400), nn.ReLU(), nn.Linear(400, 10))


@pytest.mark.parametrize(
    "build",
    [
        lambda **options: ifca.app(make_net, "digits", clients=20, **options),
        lambda **options: fedavg.app(make_net, "digits", clients=20, download="topk(0.1)", **options),
        lambda **options: allreduce.app(make_net, "digits", nodes=20, **options),
    ],
    ids=["ifca", "download", "allreduce"],
)
def test_model_that_all_clients_hold_is_stored_once(tmp_path, build):
    def run(rounds, **options):
        return rc.run_sync(build(rounds=rounds), engine="sim", seed=3, **options)

    run(2, checkpoints=tmp_path)
    assert (tmp_path / LAST).stat().st_size < 8 * (tmp_path / "model.safetensors").stat().st_size
    resumed, whole = run(3, checkpoints=tmp_path, resume="last"), run(3)
    assert resumed.resumed_round == 2
    assert resumed.digest == whole.digest


class Totals(msgspec.Struct):
    round: int = 0
    values: torch.Tensor | None = None


class Adder(rc.Role):
    state = rc.State(Totals)
    rounds: int = rc.option(1, "how often to add")
    step: int = rc.option(0, "what to add")

    async def main(self):
        while self.state.round < self.rounds:
            await self.safe_point()
            if self.state.values is None:
                self.state.values = torch.zeros(10_000)
            else:
                self.state.values += self.step
            self.state.round += 1


def test_tensors_that_were_equal_are_independent_after_a_resume(tmp_path):
    def build(rounds):
        roles = {f"n{step}": {"adder": rc.RoleSpec(Adder, {"rounds": rounds, "step": step})} for step in (1, 2)}
        return rc.App(name="adding", nodes={name: rc.NodeSpec() for name in roles}, roles=roles)

    rc.run_sync(build(1), checkpoints=tmp_path)
    assert (tmp_path / LAST).stat().st_size < 60_000
    history = rc.run_sync(build(3), checkpoints=tmp_path, resume="last")
    assert [history.states[f"n{step}/adder"].values.unique().tolist() for step in (1, 2)] == [[2], [4]]


def test_segments_that_differ_in_any_one_byte_are_all_kept(tmp_path):
    plain = bytes(10_000)
    changed = [plain[:at] + b"\1" + plain[at + 1 :] for at in range(0, len(plain), 97)]
    segments = [b"", plain, *changed, memoryview(plain), b"", *changed]
    write_segments(tmp_path / "file", {}, segments)
    assert read_segments(tmp_path / "file") == segments
    assert (tmp_path / "file").stat().st_size < (len(changed) + 2) * len(plain)


@pytest.mark.parametrize("target", [1, 2, 2**40])
def test_reference_to_no_earlier_segment_is_reported_as_damage(tmp_path, target):
    write_segments(file := tmp_path / "file", {}, [bytes(10_000)] * 2)
    reference = np.uint64(2**63).tobytes()
    file.write_bytes(file.read_bytes().replace(reference, np.uint64(2**63 + target).tobytes(), 1))
    with pytest.raises(rc.errors.DataError, match="refers to"):
        read_segments(file)
