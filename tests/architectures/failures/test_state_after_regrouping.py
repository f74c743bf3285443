"""State that belongs to a group, a cluster or a method must not be used for another."""

import numpy as np
import pytest
import torch
from msgspec import structs

import rolecall as rc
from rolecall.architectures import allreduce, dedloc, edgegossip, etree, fedat, gossip, hfl, ifca, prsgd, rna
from rolecall.architectures.base import CommonModel
from rolecall.learn import MLP, ArrayDataset, FedAvgM, Median, TorchModel


class Linear(torch.nn.Module):
    def __init__(self, size):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(size))

    def forward(self, x):
        return (x @ self.w)[:, None]


def with_gradients(rows):
    """Return a model and data on which each client's step adds its row to the weights."""
    data = [ArrayDataset(np.tile(np.float32(row), (8, 1)), np.zeros((8, 1), "f4")) for row in rows]
    return TorchModel(Linear(len(rows[0])), loss=lambda outputs, targets: -outputs.mean()), data


def run(app, add_faults, seed=1, **options):
    async def main():
        async with rc.simulation(app, **options) as sim:
            add_faults(sim)
            return await sim.finished()

    return rc.simulate(main, seed=seed, threads="inline")


@pytest.mark.parametrize("kind", ["ring", "butterfly"])
@pytest.mark.parametrize("node", ["node2", "node3"])
def test_allreduce_workers_agree_after_a_short_pause(kind, node):
    options = {"rounds": 20, "lr": 1.0, "devices": [0.3, 0.25, 0.2], "deadline_s": 0.3, "seed": 15}
    app = allreduce.app(*with_gradients(np.eye(3)), kind=kind, **options)
    for at_s in 0.2, 0.22, 0.24, 0.26:
        first, *others = run(app, lambda sim, at_s=at_s: sim.at(at_s).pause(node, for_s=0.5), 15).models.values()
        assert others == [first, first]


SLOW, FAST = [0.02, 0.013, 0.008], [0.3, 0.25, 0.2]
OUTER = {"local_steps": 1, "optimizer": FedAvgM(), "deadline_s": 30}
SPLITS = {
    "retry": (dedloc, SLOW, {"target_batch_size": 8}, ("pause", 9.308, 47.68), 98),
    "outer_optimizer": (prsgd, SLOW, OUTER, ("isolate", 3.361, 41.29), 99),
    "two_workers": (dedloc, FAST[:2], {"target_batch_size": 8}, ("pause", 0.4, 70), 1),
    "minority": (rna, FAST, {"deadline_s": 0.3}, ("isolate", 0.4, 4), 1),
    "healed_link": (dedloc, FAST, {"target_batch_size": 8, "deadline_s": 5}, ("isolate", 0.502, 20), 1),
}


@pytest.mark.parametrize(("builder", "devices", "options", "fault", "seed"), SPLITS.values(), ids=SPLITS)
def test_workers_agree_again_after_two_groups_have_made_one_step(builder, devices, options, fault, seed):
    (kind, at_s, for_s), rows = fault, np.eye(len(devices))
    app = builder.app(*with_gradients(rows), rounds=16, lr=1.0, devices=devices, network="wifi", seed=1, **options)
    history = run(app, lambda sim: getattr(sim.at(at_s), kind)("node1", for_s=for_s), seed)
    assert all(model == history.final for model in history.models.values())


class OwnDescription(dedloc.DeDLOCWorker):
    def describe_model(self):
        found = super().describe_model()
        return CommonModel(found.round, found.params, found.memory)


def test_worker_whose_download_names_no_group_joins_the_others_again():
    options = {"rounds": 16, "lr": 1.0, "devices": FAST, "target_batch_size": 8, "deadline_s": 0.3, "seed": 1}
    app = dedloc.app(*with_gradients(np.eye(3)), trainer=OwnDescription, **options)
    history = run(app, lambda sim: sim.at(0.4).pause("node3", for_s=1.5))
    assert any("caught_up" in each.values for each in history.metrics)
    assert sum("left_out" in each.values for each in history.metrics) < 8
    assert not any("WrongType" in each.values.get("why", "") for each in history.metrics)
    assert all(model == history.final for model in history.models.values())


@pytest.mark.parametrize("builder", [gossip, edgegossip])
@pytest.mark.parametrize(("before", "after"), [("polyline(6)", "polyline(4)"), (None, "topk"), ("topk", None)])
def test_saved_pushes_are_not_decoded_with_another_method(builder, before, after, tmp_path):
    options = {"clients": 4, "devices": [1, 0.7, 0.5, 0.9], "test_every": 1, "fanout": 2, "topology": "ring", "seed": 1}
    saved = rc.run_sync(
        builder.app(MLP, "digits", rounds=6, sharing=before, **options), engine="sim", checkpoints=tmp_path
    )
    app = builder.app(MLP, "digits", rounds=8, sharing=after, **options)
    history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")
    assert not any("left_out" in each.values for each in history.metrics)
    assert history.final.norm() < 1.5 * saved.final.norm()


class OwnLoop(gossip.GossipNode):
    async def main(self):
        while self.state.round < self.rounds:
            await self.safe_point()
            await self.finish_round(await self.one_round(self.params, self.state.round))


def test_saved_pushes_are_discarded_under_an_own_main(tmp_path):
    options = {"clients": 4, "devices": [1, 0.7, 0.5, 0.9], "fanout": 2, "topology": "ring", "trainer": OwnLoop}
    first = gossip.app(MLP, "digits", rounds=6, sharing="polyline(6)", seed=1, **options)
    second = gossip.app(MLP, "digits", rounds=8, sharing="polyline(4)", seed=1, **options)
    saved = rc.run_sync(first, engine="sim", checkpoints=tmp_path).final
    assert rc.run_sync(second, engine="sim", checkpoints=tmp_path, resume="last").final.norm() < 1.5 * saved.norm()


def test_fedat_tier_stays_removed_while_the_others_pause():
    options = {"tiers": 2, "lr": 1.0, "mu": 0, "local_steps": 1, "devices": [1, 1, 1, 0.3, 0.3, 0.3], "seed": 1}
    app = fedat.app(*with_gradients(np.ones((6, 1))), rounds=60, rule=Median(), quorum=0, deadline_s=0.25, **options)

    def add_faults(sim):
        for who in "client5", "client6":
            sim.at(0.2).crash(who, how="reset")
        for who in "client1", "client2", "client3":
            sim.at(1.5).pause(who, for_s=0.5)

    assert run(app, add_faults).final["w"][0] > 50  # one for each round of the fast tier


def test_fedat_tier_that_cannot_apply_its_rule_has_no_weight():
    options = {"tiers": 2, "lr": 1.0, "mu": 0, "local_steps": 1, "devices": [1, 1, 1, 0.3, 0.3, 0.3], "seed": 1}
    app = fedat.app(*with_gradients(np.ones((6, 1))), rounds=30, rule=Median(), quorum=0, **options)

    def lose(*clients):
        return float(run(app, lambda sim: [sim.at(0.2).crash(who, how="reset") for who in clients]).final["w"][0])

    assert lose("client5", "client6") > 0.7 * lose("client4", "client5", "client6") > 10


def test_fedat_forms_more_tiers_with_more_clients(tmp_path):
    def build(clients, **options):
        devices = [1 / (index + 1) for index in range(clients)]
        return fedat.app(MLP, "digits", clients=clients, devices=devices, local_steps=1, seed=1, **options)

    rc.run_sync(build(2, tiers=2, rounds=2), engine="sim", checkpoints=tmp_path)
    history = rc.run_sync(build(8, tiers=4, rounds=4), engine="sim", checkpoints=tmp_path, resume="last")
    tiers = {each.values["client"]: each.values["tier"] for each in history.metrics if "tier" in each.values}
    assert sorted(tiers.values()) == [1, 1, 2, 2, 3, 3, 4, 4]


class Switching(ifca.ClusterTrainer):
    """`client1` leaves the first cluster for that of `client3` once it has trained three times."""

    trainings = 0

    async def fitted(self, params, step, seed):
        self.trainings += 1
        return await super().fitted(params, step, seed)

    @rc.task
    async def choose(self, models: list[rc.Tensors], preferred: int) -> int:
        return int(self.id.home == "client3" or (self.id.home == "client1" and self.trainings >= 3))


def test_ifca_client_sends_no_residual_to_another_cluster():
    model, data = with_gradients([[3, 2, 1, 0, 0], [0, 0, 0, 1, 0], [0, 0, 0, 0, 1]])
    options = {"rounds": 8, "local_steps": 1, "lr": lambda round: 1.0 if round <= 3 else 1e-12, "seed": 1}
    app = ifca.app(model, data, upload="ef(topk(0.2))", trainer=Switching, **options)
    np.testing.assert_allclose(
        rc.run_sync(app, engine="sim").models["client3/trainer"]["w"], [0, 0, 0, 0, 3], atol=1e-6
    )


@pytest.mark.parametrize("is_element", [False, True])
@pytest.mark.parametrize("lost", [["node6"], ["node3", "node6"]])
def test_etree_keeps_its_rule_when_smaller_groups_are_formed(lost, is_element):
    options = {"clusters": (2,), "steps": (1,), "rounds": 12, "local_steps": 1, "devices": "edge", "seed": 1}
    app = etree.app(MLP, "digits", clients=6, rule=None if is_element else Median(), organize_every=2, **options)
    if is_element:
        app = rc.replace(app, "node*/cluster1", rule=Median())
    history = run(app, lambda sim: [sim.at(0.5).crash(node, how="reset") for node in lost])
    excluded = {each.values["left_out"] for each in history.metrics if "left_out" in each.values}
    assert not any("cluster" in who for who in excluded)
    assert history.curve("accuracy")[-1][0] == 12


@pytest.mark.parametrize(
    ("builder", "options", "absent"),
    [
        (etree, {"steps": (1,), "local_steps": 1}, "node6"),
        (etree, {"steps": (1,), "local_steps": 1, "organize_every": 2}, "node6"),
        (hfl, {"steps": 1}, "device6"),
    ],
    ids=["etree", "organized", "hfl"],
)
def test_rule_of_a_group_tolerates_a_client_that_is_lost_before_the_first_round(builder, options, absent):
    app = builder.app(*with_gradients(np.ones((6, 1))), rule=Median(), rounds=4, lr=1.0, devices="edge", **options)
    app = rc.expand(app)
    app = structs.replace(app, nodes={**app.nodes, absent: structs.replace(app.nodes[absent], join="later")})
    history = rc.run_sync(app, engine="sim")
    assert not any("left_out" in each.values for each in history.metrics)
    assert history.final["w"][0] == pytest.approx(4)
