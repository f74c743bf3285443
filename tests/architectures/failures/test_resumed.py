"""Architectures that go on from a checkpoint of a run that was killed: what they learn is the same to the bit."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import anyio
import pytest
from torch import nn

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, etree, fedavg, fedprox, fedsgd, gossip, hfl, scaffold, wagma
from rolecall.architectures.base.families.elements import AnyModel
from rolecall.architectures.base.peers.replicas import Replica
from rolecall.core.errors import ConfigError
from rolecall.core.records import Metric, Record
from rolecall.engines.recovery.checkpoints import Checkpoint
from rolecall.learn import ArrayDataset, TorchModel
from rolecall.wire import load_value
from tests.architectures.killed import copying_checkpoints
from tests.architectures.kinds import ring_allreduce
from tests.architectures.references.serial import CLASSES, INPUTS
from tests.architectures.small import MODEL, SEED, shares, wider

BUILDERS: dict[str, Callable[[], rc.App]] = {
    "fedavg": lambda: fedavg.app(MODEL, shares(4), rounds=10, fraction=0.5, seed=SEED, keep_optimizer=True),
    "fedprox": lambda: fedprox.app(MODEL, shares(4), rounds=10, seed=SEED),
    "scaffold": lambda: scaffold.app(MODEL, shares(4), rounds=10, fraction=0.5, seed=SEED),
    "fedsgd": lambda: fedsgd.app(MODEL, shares(4), rounds=10, seed=SEED),
    "hfl": lambda: hfl.app(MODEL, shares(4), rounds=10, steps=2, seed=SEED),
    "etree": lambda: etree.app(MODEL, shares(4), rounds=10, organize_every=2, seed=SEED),
    "ring": lambda: ring_allreduce.app(MODEL, shares(4), rounds=10, test_every=1, seed=SEED),
    "dpsgd": lambda: dpsgd.app(MODEL, shares(4), rounds=10, test_every=1, seed=SEED),
}


def killed_in_round_7(run: Path, left: Path) -> Callable[[Record], None]:
    """Return an observer that keeps what is on the disk while round 7 ends, as a kill at that moment would leave it."""

    def observe(record: Record) -> None:
        if isinstance(record, Metric) and record.values.get("round") == 7 and not left.exists():
            shutil.copytree(run, left, ignore=shutil.ignore_patterns(".*"))

    return observe


@pytest.mark.sample(8)
@pytest.mark.parametrize("name", BUILDERS)
def test_a_run_that_was_killed_goes_on_to_the_same_end(name: str, tmp_path: Path) -> None:
    run, left = tmp_path / "run", tmp_path / "left"
    observers = [killed_in_round_7(run, left)]
    whole = rc.run_sync(BUILDERS[name](), observers=observers, checkpoints=run, checkpoint_every=2)
    again = rc.run_sync(BUILDERS[name](), resume=left)
    assert again.digest == whole.digest
    assert again.resumed_round in (2, 4, 6)  # the last may not have been written yet
    assert len(again.metrics) == len(whole.metrics)
    assert (again.best_round, again.best) == (whole.best_round, whole.best)


def test_in_virtual_time_also_what_depends_on_the_order_of_messages_is_the_same(tmp_path: Path) -> None:
    run, left = tmp_path / "run", tmp_path / "left"
    app = wagma.app(MODEL, shares(4), rounds=10, test_every=1, size=2, seed=SEED)
    every: dict[str, Any] = {"engine": "sim", "checkpoint_every": 2}
    with copying_checkpoints(6, left):
        whole = rc.run_sync(app, checkpoints=run, **every)
    again = rc.run_sync(app, checkpoints=left, resume="last", **every)
    assert (again.digest, again.resumed_round) == (whole.digest, 6)


def test_who_goes_on_with_other_data_is_warned(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    data = shares(4)[2]

    def go_on(samples: int, clients: int = 2, **options: Any) -> str:
        caplog.clear()
        part = ArrayDataset(data.x[:samples], data.y[:samples], data.classes)
        rc.run_sync(fedavg.app(MODEL, part, clients=clients, rounds=1, seed=SEED), **options)
        return caplog.text

    assert not go_on(16, checkpoints=tmp_path)
    assert not go_on(16, resume=tmp_path / "last-checkpoint.safetensors", checkpoints=tmp_path / "same")
    for changed in {"samples": 15}, {"samples": 16, "clients": 3}:
        assert "client1/trainer (and 1 more) had different data before" in go_on(
            **changed, resume=tmp_path, checkpoints=tmp_path / "other"
        )


def test_another_model_or_optimizer_is_refused_before_anything_starts(tmp_path: Path) -> None:
    def app(model: AnyModel) -> rc.App:
        return fedavg.app(model, shares(2), rounds=1, seed=SEED, keep_optimizer=True)

    def optimized(name: str, **options: Any) -> TorchModel:
        return TorchModel(
            lambda: nn.Sequential(nn.Flatten(), nn.Linear(INPUTS, CLASSES)).double(), optimizer=name, **options
        )

    rc.run_sync(app(optimized("adam")), checkpoints=tmp_path)
    for model, problem in (
        (rc.ElementSpec(factory=wider), "another model"),
        (optimized("sgd", momentum=0.9), "different optimizer"),
    ):
        with pytest.raises(ConfigError, match=f"resume.*{problem}"):
            rc.run_sync(app(model), resume=tmp_path)
    assert rc.run_sync(app(optimized("adam")), resume=tmp_path).status == "ok"


class Uneven(Replica):
    """A round takes the first node twenty seconds, and the others one."""

    async def run_local_steps(self, params: rc.Tensors, round: int) -> rc.Tensors:
        await anyio.sleep(20 if self.id.home == "node1" else 1)
        return await super().run_local_steps(params, round)


class UnevenGossip(Uneven, gossip.GossipNode): ...


class UnevenADPSGD(Uneven, adpsgd.ADPSGDWorker): ...


@pytest.mark.sample(4)
@pytest.mark.parametrize("every", [None, 2])
@pytest.mark.parametrize(("architecture", "worker"), [(gossip, UnevenGossip), (adpsgd, UnevenADPSGD)])
def test_a_slow_node_holds_no_asynchronous_one_back_and_is_saved_after_these_have_ended(
    architecture: Any, worker: type[rc.Role], every: int | None, tmp_path: Path
) -> None:
    run, left = tmp_path / "run", tmp_path / "left"
    app = architecture.app(MODEL, shares(4), rounds=10, test_every=1, test=shares(4)[0], trainer=worker, seed=SEED)
    killed = killed_in_round_7(run, left)
    observers = [lambda record: killed(record) if getattr(record, "role", "") == "node1/worker" else None]
    whole = rc.run_sync(app, engine="sim", checkpoints=run, checkpoint_every=every, observers=observers)
    assert max(metric.time_s for metric in whole.metrics if metric.role == "node2/worker") < 12
    best = load_value(left / "best-checkpoint.safetensors", Checkpoint)
    assert best.score in [accuracy for _, accuracy in whole.curve("accuracy", role="node1/worker")]
    seen: list[Record] = []
    again = rc.run_sync(app, engine="sim", resume=left, observers=[seen.append])
    new = [record for record in seen if isinstance(record, Metric)]
    assert {metric.role for metric in new} == {"node1/worker"} and new[0].values["round"] >= 4
    assert [round for round, _ in again.curve("accuracy", role="node1/worker")] == list(range(1, 11))


def test_a_run_that_fails_goes_on_with_the_round_that_has_failed(tmp_path: Path) -> None:
    def app(rates: list[float]) -> rc.App:
        return fedavg.app(MODEL, shares(3), rounds=10, lr=lambda round: rates[round - 1], seed=SEED)

    for rounds in 2, 7:
        with pytest.raises(rc.errors.ApplicationFailed, match="IndexError"):
            rc.run_sync(app([0.1] * rounds), checkpoints=tmp_path, checkpoint_every=20)
    again = rc.run_sync(app([0.1] * 10), checkpoints=tmp_path, resume="failed")
    assert not (tmp_path / "failed-checkpoint.safetensors").exists()
    whole = rc.run_sync(app([0.1] * 10))
    assert (again.resumed_round, again.digest, len(again.metrics)) == (7, whole.digest, len(whole.metrics))
