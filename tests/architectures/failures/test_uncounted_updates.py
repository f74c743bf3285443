"""Methods that keep state for each client, when a client's update does not count or its state is lost."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import fedavg, feddyn, ifca, local_only, scaffold
from rolecall.architectures.base import RandomSelector
from rolecall.learn import ArrayDataset, Objective, TorchModel


def make_model(**options):
    net = torch.nn.Linear(3, 1, bias=False)
    torch.nn.init.zeros_(net.weight)
    return TorchModel(net, loss="mse", **options)


def make_sites(weights):
    inputs = np.random.default_rng(0).standard_normal((len(weights), 40, 3)).astype("f")
    return [ArrayDataset(x, x @ np.full((3, 1), weight, "f")) for x, weight in zip(inputs, weights, strict=True)]


class Failing(Objective):
    clients: tuple[str, ...] = ()
    period: int = 1000
    first: int = 1

    def on_start(self, net, context):
        if context.client in self.clients and context.round >= self.first and context.round % self.period:
            raise OSError("its disk is gone")


def has_finished(sim, round):
    return any(metric.values.get("round") == round and "clients" in metric.values for metric in sim.metrics)


def test_ifca_returns_the_model_of_a_cluster_that_has_trained():
    objective = Failing(clients=("client1", "client3"))
    app = ifca.app(make_model(), make_sites([1, -1, 1, -1]), rounds=4, epochs=20, lr=0.1, objective=objective, seed=1)
    assert rc.run_sync(app, engine="sim").final.flat == pytest.approx([-1] * 3, abs=1e-3)


@pytest.mark.sample(2)
@pytest.mark.parametrize("policy", ["resign", "rerun"])
def test_ifca_excludes_a_client_that_has_restarted_since_it_chose(policy):
    sites, devices = make_sites([1, -1, 1, -1, 1]), [1, 1, 1, 1, 0.01]
    app = ifca.app(make_model(), sites, rounds=4, epochs=20, lr=0.1, devices=devices, test_every=4, seed=1)

    async def main():
        async with rc.simulation(rc.with_policy(app, policy, backoff_s=0.1)) as sim:
            await sim.until(lambda: has_finished(sim, 3), within_s=1000)
            sim.at(sim.time_s + 0.5).crash("client2", how="reset", for_s=0.5)  # while the slow client chooses
            return await sim.finished()

    history = rc.simulate(main, seed=1, threads="inline")
    assert history.models["client4/trainer"].flat == pytest.approx([-1] * 3, abs=1e-3)
    assert history.last("left_out") == "client2/trainer"


def test_scaffold_reaches_the_optimum_with_a_client_that_mostly_fails():
    sites, objective = make_sites([1, 5, 2, -1]), Failing(clients=("client2",), period=4)
    options = {"rounds": 80, "epochs": 5, "batch_size": 40, "lr": 0.1, "test": sites[0], "test_every": 80, "seed": 1}
    history = rc.run_sync(scaffold.app(make_model(), sites, objective=objective, **options), engine="sim")
    optimum = np.linalg.lstsq(np.vstack([site.x for site in sites]), np.vstack([site.y for site in sites]))[0]
    assert history.final.flat == pytest.approx(optimum.ravel(), abs=1e-3)


@pytest.mark.parametrize(("period", "is_warned"), [(1000, True), (4, False)])
def test_feddyn_warns_of_the_sum_of_a_client_that_keeps_failing(period, is_warned, caplog):
    sites, objective = make_sites([1, 5, 2]), Failing(clients=("client2",), first=3, period=period)
    rc.run_sync(feddyn.app(make_model(), sites, rounds=14, objective=objective, test=sites[0], seed=1), engine="sim")
    assert ("client2/trainer was last merged in round 2" in caplog.text) == is_warned
    assert caplog.text.count("last merged") == is_warned


@pytest.mark.parametrize(("builder", "options"), [(local_only, {}), (fedavg, {"local": "1.*"})])
def test_a_client_that_is_tested_without_its_own_model_says_so(builder, options, caplog):
    class FirstOnly(RandomSelector):
        async def select(self, round, clients):
            return clients if round == 1 else clients[:1]

    model = TorchModel(torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Linear(2, 1)), loss="mse", **options)
    app = builder.app(model, make_sites([1, 2]), rounds=30, selector=FirstOnly, devices=0.1, seed=1)

    async def main():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: has_finished(sim, 2), within_s=1000)
            sim.at(sim.time_s).crash("client2", how="reset", for_s=0.01)
            await sim.finished()

    rc.simulate(main, seed=1, threads="inline")
    assert "client2/trainer has restarted without its" in caplog.text
