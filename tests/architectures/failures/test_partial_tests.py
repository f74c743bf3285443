"""Scores over different clients are not ranked against each other without a warning."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import ditto, dpsgd, fedavg, fedbuff, hfl
from rolecall.learn import ArrayDataset, TorchModel

torch = pytest.importorskip("torch")


def make_sites(hard=3):
    """Return four clients, of which one has random held-out labels."""
    rng = np.random.default_rng(0)
    weights, sites = rng.standard_normal((20, 4)), []
    for number in range(4):
        x = rng.standard_normal((400, 20)).astype(np.float32)
        y = (x @ weights).argmax(1)
        if number == hard:
            y[200:] = rng.integers(0, 4, 200)
        sites.append((ArrayDataset(x[:200], y[:200]), ArrayDataset(x[200:], y[200:])))
    return sites


def make_model():
    torch.manual_seed(0)
    return TorchModel(torch.nn.Linear(20, 4))


def run_and_lose(module, node, hard=3, **options):
    app = module.app(make_model(), make_sites(hard), rounds=8, test_every=1, devices="edge", **options)

    async def main():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: any(m.values.get("round") == 4 and "client_loss" in m.values for m in sim.metrics))
            if node:
                sim.at(sim.time_s).crash(node)
            return await sim.finished()

    return rc.simulate(main, seed=1)


@pytest.mark.sample(4)
@pytest.mark.parametrize("module", [fedavg, ditto, fedbuff, hfl])
def test_a_best_round_that_lacks_a_lost_client_gets_a_warning(module, caplog):
    history = run_and_lose(module, "device4" if module is hfl else "client4")
    counts = dict(history.curve("tested_samples"))
    assert (counts[1], counts[history.best_round]) == (800, 600)
    assert f"round {history.best_round} was tested on 600 held-out samples, and round 1 on 800" in caplog.text


def test_later_rounds_that_lack_an_easy_client_get_a_warning(caplog):
    history = run_and_lose(fedavg, "client4", hard=0, lr=1.0)
    assert history.best_round <= 4
    assert "on 800 held-out samples, and round 8 on 600" in caplog.text


def test_early_stopping_among_peers_counts_those_that_it_has_averaged(caplog):
    history = run_and_lose(dpsgd, "node4", deadline_s=5, early_stopping=8)
    assert {count for _, count in history.curve("tested_samples")} == {800, 600}
    assert "tested on 600 held-out samples" in caplog.text


def test_early_stopping_by_the_clients_gets_the_warning_beside_another_main_metric(caplog):
    stopping = rc.learn.EarlyStopping(8, metric="client_accuracy")
    run_and_lose(fedavg, "client4", test=make_sites()[0][1], main_metric="accuracy", early_stopping=stopping)
    assert "client_accuracy ranks rounds with different clients" in caplog.text


@pytest.mark.parametrize(("node", "has_test"), [(None, False), ("client4", True)])
def test_rounds_that_are_ranked_by_the_same_data_get_no_warning(node, has_test, caplog):
    history = run_and_lose(fedavg, node, **({"test": make_sites()[0][1]} if has_test else {}))
    assert history.best_round is not None and history.last("tested_samples") == (600 if node else 800)
    assert "held-out samples" not in caplog.text


def test_a_comparison_has_no_loss_if_that_of_a_client_is_not_finite(caplog):
    sites = make_sites()
    x = sites[3][1].x.copy()
    x[0, 0] = np.nan
    sites[3] = sites[3][0], ArrayDataset(x, sites[3][1].y)
    [row] = rc.compare([fedavg.app], make_model(), sites, rounds=2, seeds=1).summary()
    assert row["loss"] is None and row["accuracy"] > 0
    assert caplog.text.count("the held-out loss of client4/trainer is nan") == 1
