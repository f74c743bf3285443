"""Selectors, clusters and clients' sums when a client is slow, late or away."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import fedavg, feddyn, ifca
from rolecall.architectures.base import CyclicSelector, FastestSelector, Trainer, TrainingTimeProber
from rolecall.errors import ApplicationFailed
from rolecall.learn import ArrayDataset, LogisticRegression, TorchModel


def count_rounds(history):
    return Counter(metric.role.home for metric in history.metrics if "trained" in metric.values)


@pytest.mark.parametrize("fault", ["rejected", "lost"])
def test_feddyn_with_error_feedback_reaches_the_optimum_after_a_fault(fault, caplog):
    rng = np.random.default_rng(0)
    xs = [rng.normal(size=(32, 4)) for _ in range(3)]
    ys = [x @ rng.normal(size=(4, 1)) for x in xs]
    data = [ArrayDataset(x, y) for x, y in zip(xs, ys, strict=True)]

    class Strict(feddyn.DynamicCoordinator):
        def fault(self, sent, like):
            self.calls = getattr(self, "calls", 0) + 1
            return "once" if fault == "rejected" and self.calls == 5 else None

    torch.manual_seed(0)
    model = TorchModel(torch.nn.Linear(4, 1, bias=False).double(), loss="mse")
    options = {"epochs": 5, "lr": 0.05, "alpha": 1.0, "upload": "ef(topk(0.5))", "devices": "edge", "test_every": 60}
    app = feddyn.app(model, data, test=data[0], rounds=60, coordinator=Strict, **options)

    async def main():
        async with rc.simulation(app) as sim:
            if fault == "lost":
                await sim.until(lambda: sim.role("client2/trainer").round == 3)
                sim.at(sim.time_s).crash("client2", how="reset", for_s=0.1)
            return await sim.finished()

    history = rc.simulate(main, seed=1, threads="inline")
    assert history.last("left_out") and ("begin again" in caplog.text) == (fault == "lost")
    assert history.final.flat == pytest.approx(np.linalg.lstsq(np.vstack(xs), np.vstack(ys))[0].ravel(), abs=1e-4)


def test_ifca_does_not_test_a_client_that_has_missed_the_current_models():
    app = ifca.app(LogisticRegression, "digits", clients=4, clusters=1, devices="edge", deadline_s=2.0, rounds=3)

    async def main():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: any("client_accuracy_std" in metric.values for metric in sim.metrics))
            sim.at(sim.time_s).slow("client4", 20)
            return await sim.finished()

    history = rc.simulate(main, seed=1, threads="inline")
    assert [m.values["round"] for m in history.metrics if m.role.home == "client4" and "client_loss" in m.values] == [1]
    assert history.curve("test_failures") == [(1, 0), (2, 1), (3, 1)]


def test_ifca_counts_the_clients_that_fail_to_choose():
    def run(quorum):
        devices = [1, 1, 0.08, 0.08, 0.01, 0.01, 0.01, 0.01]
        options = {"clients": 8, "devices": devices, "deadline_s": 3.0, "rounds": 1, "test": "digits", "quorum": quorum}
        return rc.run_sync(ifca.app(LogisticRegression, "digits", **options), engine="sim", seed=1)

    history = run(0.25)
    assert (history.last("clients"), history.last("failures")) == (2, 6)
    with pytest.raises(ApplicationFailed, match="QuorumMissed"):
        run(0.5)


def run_fastest(selector=FastestSelector, **options):
    trainer = rc.RoleSpec(Trainer, extensions=[TrainingTimeProber])
    options |= {"clients": 4, "fraction": 0.5, "rounds": 2, "devices": [0.25, 0.25, 1, 1]}
    return rc.run_sync(
        fedavg.app(LogisticRegression, "digits", trainer=trainer, selector=selector, **options), engine="sim"
    )


def test_fastest_clients_are_timed_on_the_steps_of_a_round():
    assert count_rounds(run_fastest(local_steps=1, partition="sizes(64, 64, 600, 600)")).keys() == {
        "client3",
        "client4",
    }


def test_selecting_clients_without_a_time_warns(caplog):
    run_fastest(rc.RoleSpec(FastestSelector, {"deadline_s": 0.01}))
    assert "only 0 of 4 clients have finished their probe" in caplog.text


def test_cyclic_order_holds_while_a_client_comes_and_goes():
    class Flapping(CyclicSelector):
        @rc.service
        async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
            return await super().select(round, clients if round % 3 else clients[:-1])

    app = fedavg.app(LogisticRegression, "digits", clients=7, fraction=0.3, rounds=30, selector=Flapping, test_every=30)
    counts = count_rounds(rc.run_sync(app, engine="sim", seed=1))
    del counts["client7"]
    assert max(counts.values()) - min(counts.values()) <= 1


def test_client_that_restarts_after_its_upload_gets_the_whole_model_instead_of_changes():
    def run(crash_s=None):
        async def main():
            async with rc.simulation(app, on_failure="rerun") as sim:
                if crash_s:
                    sim.at(crash_s).crash("client1", how="reset")
                return await sim.finished()

        return rc.simulate(main, seed=1)

    options = {"devices": [1, 1, 0.05], "download": "stc(0.1)", "min_clients": 3, "min_clients_wait_s": 30}
    app = fedavg.app(LogisticRegression, "digits", clients=3, rounds=5, seed=1, **options)
    expected = run()
    history = run(expected.metrics[-1].time_s / 2)  # while the round waits for the slow client
    assert history.failures and history.final == expected.final
