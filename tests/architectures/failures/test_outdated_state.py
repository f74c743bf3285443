"""What a client or a peer knew before a long absence does not throw the others back."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import adpsgd, cosgd, dpsgd, easgd, fedasync, fedavg, prsgd, ps, scaffold, ssp, wagma
from rolecall.architectures.base import Coordinator, PrivateTraining, Trainer
from rolecall.learn import ArrayDataset, TorchModel, Transform
from rolecall.learn.privacy import LocalDP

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


def run_with_outages(app, outages, policy="rerun", **recovery):
    """Return the history of a run in which nodes crash; `outages` has the time and the duration for each."""

    async def main():
        async with rc.simulation(rc.with_policy(app, policy, **recovery), heartbeat_timeout_s=1) as sim:
            for node, (at_s, for_s) in outages.items():
                sim.at(at_s).crash(node, how="reset", for_s=for_s)
            return await sim.finished()

    return rc.simulate(main, seed=1, threads="inline")


def make_constant(target):
    return ArrayDataset(np.ones((32, 1), "f"), np.full((32, 1), target, "f"))


def crash(builder, nodes, net=Counter, policy="rerun", **options):
    """Return the nodes that have caught up, after some were down for a while."""
    options = {"devices": [1], "lr": 1.0, "rounds": 80, "topology": "ring", "seed": 1} | options
    app = builder.app(TorchModel(net(), loss=negated), [DATA] * 8, test=DATA, **options)
    history = run_with_outages(app, dict.fromkeys(nodes, (1.0, 4)), policy)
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


@pytest.mark.sample(3)
@pytest.mark.parametrize("policy", ["rerun", "continue"])
@pytest.mark.parametrize("builder", [dpsgd, adpsgd])
def test_peer_whose_neighbours_were_away_too_catches_up(builder, policy):
    away = {"node3", "node4", "node5"}
    assert crash(builder, sorted(away), policy=policy) == away


@pytest.mark.sample(3)
@pytest.mark.parametrize("policy", ["rerun", "continue"])
@pytest.mark.parametrize(("builder", "options"), [(prsgd, {}), (cosgd, {"tau": 1, "topology": "ring"})])
def test_momentum_from_before_a_long_absence_does_not_move_a_converged_model(builder, options, policy):
    net, data = torch.nn.Linear(1, 1, bias=False), make_constant(10)
    net.weight.data.zero_()
    options = {"rounds": 110, "lr": 0.01, "local_steps": 2, "devices": [1], "seed": 1} | options
    app = builder.app(TorchModel(net, loss="mse", momentum=0.9), [data] * 3, test=data, test_every=1, **options)
    history = run_with_outages(app, {"node1": (0.9, 17)}, policy)
    assert 80 < history.last("caught_up", "node1/worker") < 105
    assert max(loss for round, loss in history.curve("loss", role="node2/worker") if round > 80) < 0.01


@pytest.mark.sample(2)
@pytest.mark.parametrize("policy", ["rerun", "continue"])
def test_restarted_wagma_worker_contributes_no_old_model(policy):
    options = {"devices": [0.25], "network": "lte", "lr": 1.0, "rounds": 50, "tau": 50, "seed": 1}
    app = wagma.app(TorchModel(Counter(), loss=negated), [DATA] * 4, test=DATA, test_every=1, **options)
    history = run_with_outages(app, {"node1": (3, 20)}, policy)
    assert history.last("caught_up", "node1/worker") > 20
    assert np.diff([loss for _, loss in history.curve("loss", role="node2/worker")]).max() < 1


def test_easgd_center_waits_while_all_workers_are_away():
    model, data = TorchModel(torch.nn.Linear(1, 1, bias=False), loss="mse"), make_constant(10)
    app = easgd.app(model, [data] * 3, test=data, rounds=120, tau=2, lr=0.05, devices=[1], seed=1)
    history = run_with_outages(app, dict.fromkeys(("node1", "node2", "node3"), (0.6, 2)))
    assert history.final.flat == pytest.approx([10], abs=0.05)


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [ps, ssp])
def test_worker_that_returns_while_all_others_are_away_does_not_keep_its_old_clock(builder):
    sites, model = [*map(make_constant, (9, 0, 0))], TorchModel(torch.nn.Linear(1, 1, bias=False), loss="mse")
    app = builder.app(model, sites, test=sites[0], rounds=150, lr=0.1, devices=[1], quorum=0, seed=1)
    history = run_with_outages(app, {"client1": (0.5, 7), "client2": (7, 2), "client3": (7, 2)})
    assert history.final.flat == pytest.approx([3], abs=0.5)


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


def test_peer_that_catches_up_keeps_the_second_moments_of_its_optimizer():
    net, data = torch.nn.Linear(1, 1, bias=False), make_constant(10)
    net.weight.data.zero_()
    model = TorchModel(net, loss="mse", optimizer=torch.optim.Adagrad)
    app = prsgd.app(model, [data] * 3, test=data, test_every=1, rounds=200, lr=3.0, local_steps=1, devices=[1], seed=1)
    history = run_with_outages(app, {"node1": (4, 6)})
    returned = history.last("caught_up", "node1/worker")
    assert max(loss for round, loss in history.curve("loss", role="node2/worker") if round > returned) < 0.01


def test_scaffold_forgets_the_variate_of_a_client_that_is_away_for_long():
    inputs = np.random.default_rng(0).standard_normal((10, 40, 20)).astype("f")
    sites = [ArrayDataset(x, x @ np.linspace(1, 3, 20, dtype="f")[:, None]) for x in inputs]
    model = TorchModel(lambda: torch.nn.Linear(20, 1, bias=False), loss="mse")
    options = {"rounds": 64, "fraction": 0.3, "epochs": 3, "batch_size": 40, "lr": 0.05, "devices": [1], "seed": 1}
    app = scaffold.app(model, sites, test=sites[0], **options)
    plain = run_with_outages(app, {}, "continue")
    ends_s = {each.values["round"]: each.time_s for each in plain.metrics if "loss" in each.values}
    node = next(each.role.home for each in plain.metrics if "trained" in each.values)
    history = run_with_outages(app, {node: (ends_s[2], ends_s[55] - ends_s[2])}, "continue")
    assert history.last("round", f"{node}/trainer") > 55
    assert max(loss for round, loss in history.curve("loss") if round > 55) < 1e-6


@pytest.mark.sample(3)
@pytest.mark.parametrize("secure", [None, "secagg"])
@pytest.mark.parametrize(("fault", "clients"), [("pause", 5), ("restart", 4)])
def test_only_updates_with_the_clipping_bound_of_the_round_count(fault, clients, secure):
    class Watching(Trainer):
        async def fitted(self, params, step, seed):
            bounds[self.round, self.id] = self.clipping.get_bound(self.privacy)
            return await super().fitted(params, step, seed)

    def run(add_faults):
        async def main():
            async with rc.simulation(app) as sim:
                add_faults(sim)
                return await sim.finished()

        return rc.simulate(main, seed=1, threads="inline")

    def disturb(sim):
        if fault == "pause":
            return sim.at(start_s - 0.001).pause("client1", for_s=1.2)
        sim.at(start_s - 0.001).pause("client2", for_s=0.9)  # the server waits for it, while another one restarts
        sim.at(start_s + 0.3).crash("client1", how="reset", for_s=0.1)

    bounds, model = {}, TorchModel(torch.nn.Linear(1, 1), loss="mse")
    privacy = LocalDP(0.2, clip=50, quantile=0.5, clip_lr=0.5, noise_seed=1)
    options = {"rounds": 4, "devices": [1], "network": "lte", "deadline_s": 1, "trainer": Watching, "seed": 1}
    app = fedavg.app(model, [DATA] * 5, test=DATA, privacy=privacy, secure=secure, **options)
    start_s = max(each.time_s for each in run(lambda sim: None).metrics if "clip" in each.values)
    bounds.clear()
    history = run(disturb)
    current = [who for (round, who), bound in bounds.items() if round == 4 and bound == history.last("clip")]
    assert history.last("clients") == len(current) == clients


def test_own_coordinator_may_send_the_clipping_bound_in_only_some_rounds():
    class Watching(Trainer):
        async def fitted(self, params, step, seed):
            bounds.append(self.clipping.get_bound(self.privacy))
            return await super().fitted(params, step, seed)

    class Own(Coordinator):
        private: rc.Group[PrivateTraining] = rc.many("trainers")

        async def round(self, round, params):
            if round == 3:
                await self.private.call(PrivateTraining.set_clipping_bound, 2.0)
            return await super().round(round, params)

    bounds, model = [], TorchModel(torch.nn.Linear(1, 1), loss="mse")
    app = fedavg.app(model, [DATA], test=DATA, rounds=4, coordinator=Own)
    privacy = {"privacy": rc.ElementSpec(value=LocalDP(0.2, clip=5, quantile=0.5, noise_seed=1))}
    app = rc.replace(app, "client*/trainer", rc.RoleSpec(Watching, elements=privacy, extensions=[PrivateTraining]))
    rc.run_sync(app, engine="sim")
    assert bounds == [5, 5, 2, 2]


def test_scaffold_keeps_the_variate_of_a_client_that_misses_few_of_its_turns():
    class Watching(scaffold.ControlledCoordinator):
        async def merged(self, sent, params):
            seen.append(("client1/trainer" in self.trainers, "client1/trainer" in self.variates.of))
            return await super().merged(sent, params)

    seen, model = [], TorchModel(torch.nn.Linear(1, 1), loss="mse")
    app = scaffold.app(model, [DATA] * 5, test=DATA, rounds=50, fraction=0.2, devices=[1], coordinator=Watching, seed=1)
    ends_s = [each.time_s for each in run_with_outages(app, {}, "continue").metrics if "loss" in each.values]
    seen.clear()
    run_with_outages(app, {"client1": (ends_s[30], ends_s[35] - ends_s[30])}, "continue")
    assert [is_present for is_present, _ in seen].count(False) > 3
    assert all(has_variate for _, has_variate in seen[30:])


@pytest.mark.parametrize(("builder", "rounds"), [(fedavg, 40), (fedasync, 80)])
def test_client_that_restarts_without_its_residual_warns(builder, rounds, caplog):
    model = TorchModel(torch.nn.Linear(1, 4), loss=negated)
    app = builder.app(model, [DATA] * 2, test=DATA, rounds=rounds, upload="ef(topk(0.2))", devices=[1], seed=1)
    run_with_outages(app, {"client2": (0.5, 0.1)}, "continue")
    assert sum("has restarted without its" in text and "residual" in text for text in caplog.messages) == 1
