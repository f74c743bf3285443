"""The state of a sharing method in D-PSGD resumes and migrates to the bit."""

from __future__ import annotations

import anyio
import pytest

import rolecall as rc
from rolecall.architectures import dpsgd
from tests.architectures.small import MODEL, SEED, shares

STATEFUL = [
    "topk(0.2, accumulate=training, lower_bound=0.1, random_part=0.5)",
    "fft(0.2, accumulate=all)",
    "jwins",
    "choco(0.2)",
    "round_robin(0.2)",
    "quantize(4)",
]


def build(sharing, rounds=6):
    options = {"topology": "ring", "adapt_first": True, "test_every": 1, "batch_size": 4, "network": "lte"}
    return dpsgd.app(MODEL, shares(3), sharing=sharing, rounds=rounds, seed=SEED, **options)


@pytest.mark.sample(4)
@pytest.mark.parametrize("sharing", STATEFUL)
def test_a_resumed_run_ends_with_the_same_digest(sharing, tmp_path):
    whole = rc.run_sync(build(sharing), engine="sim")
    rc.run_sync(build(sharing, rounds=3), engine="sim", checkpoints=tmp_path)
    resumed = rc.run_sync(build(sharing), engine="sim", resume=tmp_path)
    assert (resumed.resumed_round, resumed.digest) == (3, whole.digest)


@pytest.mark.sample(6)
@pytest.mark.simulation
@pytest.mark.parametrize("sharing", STATEFUL)
async def test_a_worker_that_migrates_ends_with_the_same_digest(sharing):
    async with rc.simulation(build(sharing)) as sim:
        expected = (await sim.finished()).digest
        duration_s = sim.time_s
    async with rc.simulation(build(sharing)) as sim:
        await anyio.sleep(duration_s / 2 - sim.time_s)
        await sim.proxy("node1/node").move(rc.RoleId("node1/worker"), "node2")
        assert 0 < sim.role("node1/worker").state.round < 6
        assert (await sim.finished()).digest == expected
