"""Rounds in which a rule, an optimizer or a test has nothing usable say so."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import diloco, fedavg, fedbuff, fedsgd, hfl, ifca
from rolecall.learn import FedAvgM, Median, Objective, TorchModel, WeightedMean, weighted_mean

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X[:, :3].argmax(1))
BROKEN = TensorDataset(X * torch.nan, X[:, :3].argmax(1))


def run(builder, data, model=None, **options):
    torch.manual_seed(0)
    return rc.run_sync(builder.app(model or nn.Linear(4, 3), data, **{"rounds": 1, **options}), engine="sim", seed=1)


class FailingOnce(Objective):
    def on_start(self, net, context):
        if (context.client, context.round) == ("client1", 1):
            raise ValueError("once")


def test_ifca_misses_its_quorum_if_failures_leave_no_cluster_enough_updates():
    options = {"rule": Median(), "objective": FailingOnce()}
    with pytest.raises(rc.errors.ApplicationFailed, match="QuorumMissed: after failures, no cluster has the 3"):
        run(ifca, [DATA] * 5, **options)
    history = run(ifca, [DATA] * 5, quorum=0, rounds=3, **options)
    assert [round for round, _ in history.curve("skipped")] == [1]
    (_, first), *_, (_, last) = history.curve("client_loss")
    assert last < first


@pytest.mark.sample(2)
@pytest.mark.parametrize(("clients", "clusters"), [(5, 2), (3, 1)])
def test_ifca_skips_the_rounds_in_which_a_client_that_the_rule_needs_is_away(clients, clusters):
    options = {"rule": Median(), "clusters": clusters, "quorum": 0, "rounds": 12, "devices": "edge"}
    app = ifca.app(nn.Linear(4, 3), [DATA] * clients, **options)

    async def main():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: sim.role("server/coordinator").clustering.models)  # it has seen all clients
            sim.at(sim.time_s).crash("client1", how="reset", for_s=0.3)
            return await sim.finished()

    history = rc.simulate(main, seed=1, threads="inline")
    assert 1 < len(history.curve("skipped")) < 12


@pytest.mark.parametrize(("clients", "text"), [(2, "Median"), (4, "Select at least 5 clients")])
def test_ifca_with_too_few_clients_for_the_rule_fails_whatever_the_quorum(clients, text):
    with pytest.raises((rc.errors.ApplicationFailed, rc.errors.ConfigError), match=text):
        run(ifca, [DATA] * clients, rule=Median(), quorum=0)


def test_ifca_does_not_blame_failures_for_a_selection_that_is_too_small():
    with pytest.raises(rc.errors.ApplicationFailed, match="ConfigError: Median"):
        run(ifca, [DATA] * 2, rule=Median(), objective=FailingOnce(), quorum=0)


@pytest.mark.filterwarnings("ignore:overflow")
@pytest.mark.parametrize(
    ("builder", "options"), [(fedavg, {}), (fedbuff, {"buffer_size": 2}), (diloco, {"local_steps": 1})]
)
def test_a_server_optimizer_that_overflows_is_named(builder, options):
    with pytest.raises(rc.errors.ApplicationFailed, match=r"FedAvgM returned NaN or infinite values\. Lower its"):
        run(builder, [DATA] * 2, optimizer=FedAvgM(lr=1e60), **options)


def test_a_rule_that_rejects_every_update_is_told_what_to_do():
    with pytest.raises(rc.errors.ApplicationFailed, match="If a rule has rejected all"):
        run(fedavg, [DATA] * 2, rule=lambda updates: weighted_mean(each for each in updates if each.loss < 0))


@pytest.mark.parametrize("is_finite", [False, True])
def test_a_test_without_a_finite_score_gets_a_warning(is_finite, caplog):
    data, model = TensorDataset(X, X[:, :1]), TorchModel(nn.Linear(4, 1), loss="mse")
    history = run(fedavg, [data], model, test=data if is_finite else TensorDataset(X * torch.nan, X[:, :1]))
    assert (history.best is not None) == is_finite != ("has no finite score" in caplog.text)


class Weighting(fedavg.Aggregator):
    async def merged(self, updates, params):
        return weighted_mean(updates.values())


@pytest.mark.parametrize(
    ("builder", "rule", "warns"), [(hfl, None, False), (hfl, Median(), False), (fedavg, WeightedMean("equal"), True)]
)
def test_only_a_rule_that_is_bypassed_gets_a_warning(builder, rule, warns, caplog):
    run(builder, [DATA] * 6, aggregator=Weighting, rule=rule)
    assert ("rule= has no effect" in caplog.text) == warns


@pytest.mark.parametrize("builder", [fedavg, fedsgd, hfl])
def test_weights_that_on_end_changes_are_sent_or_get_a_warning(builder, caplog):
    class Halving(Objective):
        def on_end(self, net, context):
            with torch.no_grad():
                net.weight.mul_(0.5)

    is_lost = run(builder, [DATA] * 2, objective=Halving()).final == run(builder, [DATA] * 2).final
    assert is_lost == (builder is not fedavg) == ("on_end writes to 'weight'" in caplog.text)
