"""What a client or a peer knew before a long absence does not throw the others back."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, scaffold
from rolecall.learn import ArrayDataset, TorchModel, Transform

DATA = ArrayDataset(np.zeros((32, 1), "f"), np.zeros((32, 1), "f"))


class Counter(torch.nn.Module):
    """With `negated` as its loss, each step adds 1 to its weight."""

    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return (self.w.sum() + 0 * x.sum(1))[:, None]


def negated(outputs, targets):
    return -outputs.mean()


def crash(builder, nodes, net=Counter, **options):
    """Return the nodes that have caught up, after some were down for a while."""
    options = {"devices": [1], "lr": 1.0, "rounds": 80, "topology": "ring", "seed": 1} | options
    app = builder.app(TorchModel(net(), loss=negated), [DATA] * 8, test=DATA, **options)

    async def main():
        async with rc.simulation(rc.with_policy(app, "rerun"), heartbeat_timeout_s=1) as sim:
            for node in nodes:
                sim.at(1.0).crash(node, how="reset", for_s=4)
            return await sim.finished()

    history = rc.simulate(main, seed=1, threads="inline")
    return {each.role.home for each in history.metrics if "caught_up" in each.values}


def test_restarted_adpsgd_node_averages_with_nobody_before_it_has_caught_up():
    class Watching(Transform):
        def on_server(self, change, context):
            differences.append(abs(change.flat[0]))
            return change

    differences = []
    options = {"network": "lte", "topology": "complete", "rounds": 50, "transforms": [Watching()]}
    assert crash(adpsgd, ["node3"], **options) == {"node3"}
    assert max(differences) < 10  # it was away for more rounds than that


@pytest.mark.parametrize("builder", [dpsgd, adpsgd])
def test_peer_whose_neighbours_were_away_too_catches_up(builder):
    away = {"node3", "node4", "node5"}
    assert crash(builder, sorted(away)) == away


def test_scaffold_forgets_the_variate_of_a_client_that_keeps_failing():
    class Broken(Transform):
        def on_client(self, change, context):
            if context.client == "client3" and context.round > 1:
                raise OSError("its disk is gone")
            return change

    sites = [ArrayDataset(np.ones((4, 1), "f"), np.full((4, 1), target, "f")) for target in (1, 3, 20)]
    model = TorchModel(torch.nn.Linear(1, 1, bias=False), loss="mse")
    app = scaffold.app(model, sites, test=sites[0], rounds=40, epochs=2, transforms=[Broken()], seed=1)
    assert rc.run_sync(app, engine="sim").final.flat == pytest.approx([2], abs=1e-3)


def test_choco_does_not_pull_neighbours_to_the_estimate_from_before_an_absence():
    class Wide(Counter):
        def __init__(self):
            super().__init__()
            self.w = torch.nn.Parameter(torch.zeros(40))

    class Watching(Transform):
        def on_result(self, change, context):
            pulls.append(-change.flat.min())
            return change

    pulls = []
    options = {"sharing": "choco(0.2, gamma=0.2)", "network": "lte", "transforms": [Watching()]}
    assert crash(dpsgd, ["node3"], net=Wide, **options) == {"node3"}
    assert max(pulls) < 0.2 * 5  # an estimate is updated every five steps
