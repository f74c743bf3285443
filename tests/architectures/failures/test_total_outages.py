"""When most workers are away together, those that are left wait instead of using up the rounds."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import allreduce, dpsgd, epidemic, fedavg, gossip, gossip_pga, hfl, moshpit, ps
from rolecall.learn import ArrayDataset, Krum, TorchModel, Transform
from rolecall.learn.privacy import CentralDP

from .test_outdated_state import make_constant, run_with_outages

PRIVACY = CentralDP(noise_multiplier=1.0, clip=1, noise_seed=1)


def build(builder, **options):
    """Return an application of six clients whose common optimum is 10, and whose own are 7 or 13."""
    net = torch.nn.Linear(1, 1, bias=False)
    net.weight.data.zero_()
    sites, options = [*map(make_constant, (7, 7, 7, 13, 13, 13))], {"lr": 0.05, "rounds": 60} | options
    return builder.app(TorchModel(net, loss="mse"), sites, test=make_constant(10), devices=[1], seed=1, **options)


def away(name, for_s, count=6, at_s=0.3):
    return {f"{name}{number + 1}": (at_s, for_s) for number in range(count)}


def test_round_that_waited_for_clients_is_charged():
    app = build(fedavg, rounds=8, quorum=0, privacy=PRIVACY)
    disturbed, plain = run_with_outages(app, away("client", 5)), run_with_outages(app, {})
    assert min(count for _, count in disturbed.curve("clients")) == 0
    assert disturbed.last("epsilon") == pytest.approx(plain.last("epsilon"))
    assert np.abs(np.diff(np.sqrt([loss for _, loss in disturbed.curve("loss")]))).max() < 2


def test_private_run_without_clients_fails_instead_of_adding_noise():
    with pytest.raises(rc.errors.ApplicationFailed, match="QuorumMissed"):
        run_with_outages(build(fedavg, rounds=20, fraction=0.2, privacy=PRIVACY), away("client", 5), roles="client*/*")


def test_hfl_with_quorum_zero_waits_for_its_devices():
    history = run_with_outages(build(hfl, quorum=0, rounds=40), away("device", 3))
    assert history.final.flat == pytest.approx([10], abs=0.5)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("builder", "options"),
    [(fedavg, {"secure": "secagg"}), (fedavg, {"rule": Krum(1)}), (ps, {"rule": Krum(1)})],
    ids=["secure", "krum", "ps"],
)
def test_first_client_that_returns_does_not_use_up_the_rounds(builder, options):
    history = run_with_outages(build(builder, quorum=0, **options), away("client", 5) | away("client", 2, count=1))
    assert history.final.flat[0] > 6.5
    assert sum("skipped" in each.values for each in history.metrics) < 10


@pytest.mark.sample(5)
@pytest.mark.parametrize("builder", [gossip_pga, moshpit, epidemic, gossip, allreduce])
def test_lone_survivor_waits_for_peers_that_are_restarted(builder):
    history = run_with_outages(build(builder, lr=0.1, rounds=30), {f"node{n}": (0.6, 4) for n in range(2, 7)})
    assert history.final.flat == pytest.approx([10], abs=2)


def test_lone_survivor_continues_if_nobody_returns():
    history = run_with_outages(build(gossip, lr=0.1, rounds=30), away("node", None, count=5, at_s=0.5), max_restarts=0)
    assert history.final.flat == pytest.approx([13], abs=0.1)


def test_node_whose_crash_ends_with_the_backoff_of_its_restart_returns():
    history = run_with_outages(build(fedavg, rounds=50, lr=0.2), {"client1": (0.3, 1)})
    assert history.last("clients") == 6


def test_private_rounds_wait_while_most_clients_are_away():
    class Watching(Transform):
        def on_result(self, change, context):
            noise.append(change.flat.std())
            return change

    noise, data = [], ArrayDataset(np.ones((8, 500), "f"), np.ones((8, 1), "f"))
    options = {"lr": 0.0, "rounds": 12, "fraction": 0.5, "quorum": 0, "privacy": PRIVACY, "transforms": [Watching()]}
    model = TorchModel(torch.nn.Linear(500, 1), loss="mse")
    app = fedavg.app(model, [data] * 12, test=data, devices=[1], seed=1, **options)
    history = run_with_outages(app, away("client", 5, count=11, at_s=0.05))
    assert history.failures and len(noise) == 12
    assert max(noise) < 2.3 / 6  # the divisor is 6, and at least half of that with half of the clients


def test_run_ends_while_a_node_that_has_restarted_is_paused():
    async def main():
        async with rc.simulation(build(fedavg, rounds=10, deadline_s=2)) as sim:
            sim.at(0.01).crash("client1", how="reset", for_s=0.1)
            sim.at(0.05).pause("client1", for_s=100)
            return await sim.finished()

    assert rc.simulate(main, seed=1, threads="inline").status == "ok"


def test_hub_that_has_lost_most_neighbours_keeps_mixing_with_the_others():
    app = build(dpsgd, topology="star(node1)", deadline_s=0.3)
    history = run_with_outages(app, {f"node{n}": (0.5, 40) for n in (2, 3, 4, 5)})
    assert "node1/worker" not in {each.values.get("left_out") for each in history.metrics}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "options", "outages"),
    [
        (dpsgd, {"topology": "ring"}, {"node3": (0.5, 20), "node5": (0.5, 20)}),
        (fedavg, {"quorum": 0, "rule": Krum(1)}, away("client", 20, count=4)),
    ],
    ids=["peer", "server"],
)
def test_waiting_for_lost_roles_is_not_hanging(builder, options, outages):
    history = run_with_outages(build(builder, **options), outages, hung_after_s=5)
    assert {each.role.partition("/")[0] for each in history.failures} == set(outages)
