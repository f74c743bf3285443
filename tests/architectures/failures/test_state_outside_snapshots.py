"""No packaged role keeps anything outside its snapshot that changes a result or a metric."""

from __future__ import annotations

import shutil
from collections import Counter

import pytest

import rolecall as rc
from rolecall.architectures import CATALOGUE, fedavg, scaffold
from rolecall.architectures.base import CyclicSelector, FastestSelector, LossSelector, TrainingTimeProber
from rolecall.comparing.contenders import call_builder, find_contender
from rolecall.engines.recovery import checkpoints
from rolecall.errors import ConfigError
from tests.architectures.small import MODEL, SEED, shares

ROUNDS = 4
ASYNCHRONOUS = {
    "ps", "asp", "ssp", "ebsp", "pdp", "apdp", "fedasync", "fedbuff", "fedat", "hermes", "gossip", "adpsgd",
    "edgegossip", "epidemic-timeout", "dedloc",
}  # fmt: skip
"""Their results depend on timing, or on the work that is in flight, which a resumed run begins again."""
SAMPLE = {"scaffold", "fedbuff", "dpsgd", "selsync"}


@pytest.fixture
def run_and_resume(tmp_path, monkeypatch):
    """Run an application, and again from its checkpoint after round 3, in which peers do not report."""
    write = checkpoints.write_checkpoint

    def write_and_keep(file, checkpoint):
        write(file, checkpoint)
        if not (tmp_path / "first").exists():
            shutil.copy(file, tmp_path / "first")

    def run(app):
        monkeypatch.setattr(checkpoints, "write_checkpoint", write_and_keep)
        whole = rc.run_sync(app, engine="sim", checkpoints=tmp_path / "whole", checkpoint_every=3)
        resumed = rc.run_sync(app, engine="sim", checkpoints=tmp_path / "resumed", resume=tmp_path / "first")
        assert resumed.resumed_round >= 3
        return whole, resumed

    return run


def logged(history):
    """Return the metrics without those of time."""
    return Counter(
        (metric.role, *sorted(item for item in metric.values.items() if not item[0].endswith("_s")))
        for metric in history.metrics
    )


@pytest.mark.sample(5)
@pytest.mark.parametrize(  # fedrep refuses this model of one layer; test_personal.py resumes it
    "name",
    [pytest.param(name, marks=() if name in SAMPLE else pytest.mark.soak) for name in CATALOGUE if name != "fedrep"],
)
def test_resumed_architecture_logs_and_learns_the_same(name, run_and_resume):
    contender = find_contender(name, name)
    options = {
        key: value for key, value in contender.defaults.items() if key not in ("clients", "partition", "devices")
    }
    options |= {"rounds": ROUNDS, "test_every": 2, "test": shares(4)[0], "seed": SEED}
    whole, resumed = run_and_resume(call_builder(contender, MODEL, shares(4), options).app)
    assert [round for round, _ in resumed.curve("loss")] == [round for round, _ in whole.curve("loss")]
    if name not in ASYNCHRONOUS:
        assert resumed.digest == whole.digest
        assert logged(resumed) == logged(whole)


@pytest.mark.sample(2)
@pytest.mark.parametrize("selector", [LossSelector, CyclicSelector])
def test_resumed_selector_selects_the_same_clients(selector, run_and_resume):
    app = fedavg.app(MODEL, shares(6), rounds=5, fraction=0.34, selector=selector, seed=SEED)
    whole, resumed = run_and_resume(app)
    assert (resumed.digest, logged(resumed)) == (whole.digest, logged(whole))


class NotedProber(TrainingTimeProber):
    @rc.task
    async def probe(self) -> float:
        self.log(probed=1)
        return await super().probe()


def test_resumed_selector_does_not_probe_again(run_and_resume):
    app = fedavg.app(MODEL, shares(4), rounds=ROUNDS, fraction=0.5, selector=FastestSelector, seed=SEED)
    app = rc.replace(app, "client*/trainer", rc.RoleSpec(fedavg.Trainer, extensions=[NotedProber]))
    _, resumed = run_and_resume(app)
    assert sum("probed" in metric.values for metric in resumed.metrics) == 4


def test_state_of_another_class_is_refused_instead_of_starting_again(tmp_path):
    controlled = scaffold.app(MODEL, shares(2), rounds=1, seed=SEED)
    rc.run_sync(controlled, checkpoints=tmp_path)
    with pytest.raises(ConfigError, match=r"saved state of server/coordinator has the fields .*variates"):
        rc.run_sync(rc.replace(controlled, "server/coordinator", fedavg.Coordinator), resume=tmp_path)
