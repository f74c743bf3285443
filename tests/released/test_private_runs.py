"""Private runs of b932679, which has no ledger, resume with at least the rounds that it accounted for."""

from __future__ import annotations

import json
import shutil

import pytest

import rolecall as rc
from tests.conftest import SOAK

from .record_private import RECORDED, build

accounting = pytest.importorskip("dp_accounting")
EPSILONS = json.loads((RECORDED / "epsilons.json").read_text())


def compute_renyi_epsilon(rounds, delta):
    """Account as b932679 did, so that the epsilons can be compared."""
    accountant = accounting.rdp.RdpAccountant()
    for item in rounds:
        event = accounting.GaussianDpEvent(item.noise_multiplier / (1 if item.sampling.kind == "poisson" else 2))
        rate = item.sampling.expected / item.sampling.population
        accountant.compose(accounting.PoissonSampledDpEvent(rate, event), item.count)
    return float(accountant.get_epsilon(delta))


def resume(kind, source, **options):
    return rc.run_sync(build(f"{kind}(3)", 7), engine="sim", resume=source, **options).last("epsilon")


@pytest.mark.parametrize(
    ("kind", "name"), [("central", "last"), ("local", "best"), *([("central", "best"), ("local", "last")] * SOAK)]
)
def test_an_old_account_is_continued(kind, name, tmp_path, monkeypatch):
    monkeypatch.setattr("rolecall.learn.privacy.accounting.compute_epsilon", compute_renyi_epsilon)
    old = shutil.copytree(RECORDED / kind, tmp_path / "old")
    source = old / f"{name}-checkpoint.safetensors"
    first = resume(kind, source, checkpoints=tmp_path / "new" / "first")
    assert EPSILONS[kind][name] < first < EPSILONS[kind][name] * 1.1  # the round in flight is new
    assert first < resume(kind, source, checkpoints=tmp_path / "new" / "second") < first * 1.2


def test_an_old_account_is_converted_once_and_has_every_round(tmp_path, caplog):
    old = shutil.copytree(RECORDED / "central", tmp_path / "old")
    resume("central", old, checkpoints=tmp_path / "new" / "first")
    found = resume("central", old / "best-checkpoint.safetensors")
    accountant = accounting.pld.PLDAccountant(value_discretization_interval=0.01)
    # Eight rounds, one repeated, one of `lost_rounds` and one in flight; then round 7, and rounds 4 to 7.
    for noise, count in (2, 11), (3, 5):
        accountant.compose(accounting.PoissonSampledDpEvent(0.67, accounting.GaussianDpEvent(noise)), count)
    assert found == pytest.approx(accountant.get_epsilon(1e-5))
    assert "dropped" not in caplog.text


@pytest.mark.parametrize("damaged", ["last-checkpoint.safetensors", "metrics.jsonl"])
def test_a_damaged_file_of_an_old_run_gets_a_warning(damaged, tmp_path, caplog):
    old = shutil.copytree(RECORDED / "local", tmp_path / "old")
    (old / damaged).write_bytes(b"damaged\n")
    assert resume("local", old / "best-checkpoint.safetensors") > 0
    assert "add them with `lost_rounds=`" in caplog.text and damaged in caplog.text
