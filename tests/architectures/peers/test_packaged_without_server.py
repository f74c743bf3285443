"""The packaged applications without a server: they learn, alike on every engine where their definition is exact."""

from __future__ import annotations

import os

import pytest

import rolecall as rc
from rolecall.comparing.measuring import outcome
from rolecall.comparing.workload import packaged

EXACT = ("dpsgd", "etree", "ring-allreduce", "butterfly-allreduce", "tree-allreduce")
ALL = (*EXACT, "gossip", "adpsgd", "wagma")
SOAK = "ROLECALL_SOAK" in os.environ


@pytest.mark.sample(6)
@pytest.mark.parametrize("name", ALL)
def test_two_rounds_in_a_checked_run(name: str) -> None:
    history = rc.run_sync(packaged(name), seed=1, overrides=["rounds=2"], verify_messages=True)
    judged = outcome(history)
    assert judged.accuracy is not None and 0 < judged.accuracy < 1
    assert judged.local_only is not None and judged.consensus is not None
    trainers = {m.role for m in history.metrics if "trained" in m.values}
    assert len(trainers) == 10, "not every node says what it has trained"


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", EXACT)
def test_a_seed_gives_one_digest_and_another_seed_another(name: str) -> None:
    digests = [rc.run_sync(packaged(name), seed=seed, overrides=["rounds=2"]).digest for seed in (7, 7, 8)]
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.integration
@pytest.mark.parametrize("name", EXACT if SOAK else ("dpsgd",))
def test_processes_give_the_digest_of_one_process(name: str) -> None:
    runs = [
        rc.run_sync(packaged(name), engine=engine, seed=7, overrides=["rounds=3"]) for engine in ("local", "processes")
    ]
    assert runs[0].digest == runs[1].digest


@pytest.mark.parametrize("seed", range(5) if SOAK else [0])
@pytest.mark.parametrize("name", ALL if SOAK else ("ring-allreduce",))
def test_nodes_with_unlike_data_learn_more_together_than_alone(name: str, seed: int) -> None:
    judged = outcome(rc.run_sync(packaged(name), engine="sim", seed=seed))
    assert judged.accuracy is not None and judged.local_only is not None
    assert judged.accuracy >= max(0.75, judged.local_only + 0.25)
