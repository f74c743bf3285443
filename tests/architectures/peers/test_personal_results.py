"""The saved model of peers with personal layers is one that a peer has trained."""

from __future__ import annotations

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, easgd, gossip
from rolecall.learn import TorchModel

X = torch.randn(200, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] + X[:, 1] > 0).long()


def make():
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 2))


def compute_loss(tensors):
    net = make()
    net.load_state_dict({name: torch.tensor(value) for name, value in tensors.items()})
    return nn.functional.cross_entropy(net(X), Y).item()


def build(builder, rounds, module=make, **options):
    data = [TensorDataset(X[at::4], Y[at::4]) for at in range(4)]
    model = TorchModel(module, local="2.*")
    return builder.app(model, data, test=TensorDataset(X, Y), rounds=rounds, lr=0.1, seed=0, **options)


@pytest.mark.sample(6)
@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize("builder", [dpsgd, easgd, adpsgd])
def test_the_final_model_has_the_personal_layers_of_the_first_peer(builder, is_resumed, tmp_path):
    history = rc.run_sync(build(builder, 20), engine="sim", checkpoints=tmp_path)
    if is_resumed:
        history = rc.run_sync(build(builder, 30), engine="sim", resume=tmp_path)
    head = history.models["node1/worker"]["2.weight"]
    assert (history.final["2.weight"] == head).all()
    assert (rc.Tensors.load(tmp_path / "model.safetensors")["2.weight"] == head).all()
    assert compute_loss(history.best) == pytest.approx(
        dict(history.curve("loss", role="node1/worker"))[history.best_round]
    )


def test_each_aggregator_of_adpsgd_has_the_whole_model_of_its_peer():
    history = rc.run_sync(build(adpsgd, 20), engine="sim")
    for node in ("node1", "node2", "node3", "node4"):
        own = history.models[f"{node}/aggregator"]
        assert (own["2.weight"] == history.models[f"{node}/worker"]["2.weight"]).all()
        assert (own["0.weight"] == history.states[f"{node}/aggregator"].params["0.weight"]).all()


@pytest.mark.sample(4)
@pytest.mark.parametrize("join_at", [3, 12])
@pytest.mark.parametrize("builder", [dpsgd, gossip, adpsgd])
def test_a_late_peer_has_the_initial_personal_layers_until_it_trains(builder, join_at):
    net = make()
    app = rc.expand(build(builder, 12, net, devices="edge", test_every=1, local_steps=10))
    nodes = {**app.nodes, "node4": msgspec.structs.replace(app.nodes["node4"], join="later")}

    async def main():
        async with rc.simulation(msgspec.structs.replace(app, nodes=nodes)) as sim:
            await sim.until(lambda: any(each.values.get("round", 0) >= join_at for each in sim.metrics))
            await sim.join("node4")
            return await sim.finished()

    history = rc.simulate(main, seed=0)
    assert not history.failures
    has_trained = any(each.values.get("trained") for each in history.metrics if each.role == "node4/worker")
    assert has_trained or join_at == 12
    own = history.models["node4/aggregator" if builder is adpsgd else "node4/worker"]
    assert torch.equal(own.torch()["2.weight"], net[2].weight) != has_trained


def test_resuming_a_finished_run_of_adpsgd_leaves_its_model(tmp_path):
    first = rc.run_sync(build(adpsgd, 7), engine="sim", checkpoints=tmp_path)
    assert rc.run_sync(build(adpsgd, 7), engine="sim", resume=tmp_path).final == first.final


@pytest.mark.sample(2)
@pytest.mark.parametrize("devices", [None, [0.3, 1, 1, 1]])
def test_adpsgd_resumes_with_personal_statistics_and_sends_none_to_its_aggregator(devices, tmp_path, caplog):
    def run(rounds, **options):
        net = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.BatchNorm1d(8), nn.Linear(8, 2))
        for parameter in net.parameters():
            nn.init.constant_(parameter, 0.1)
        return rc.run_sync(build(adpsgd, rounds, net, devices=devices), engine="sim", **options)

    run(5, checkpoints=tmp_path)
    history = run(8, resume=tmp_path)
    assert not caplog.text and history.final["2.running_mean"].any()
    held = msgspec.structs.astuple(history.states["node1/aggregator"])
    assert not any("2." in name for each in held if isinstance(each, rc.Tensors) for name in each)


def test_a_worker_that_has_lost_the_center_is_not_the_result():
    async def main():
        async with rc.simulation(build(easgd, 40, devices=[1], test_every=4), heartbeat_timeout_s=2) as sim:
            await sim.until(lambda: any(each.values.get("round", 0) >= 4 for each in sim.metrics))
            sim.at(sim.time_s + 0.003).isolate("node1")
            return await sim.finished()

    history = rc.simulate(main, seed=0)
    assert history.final == history.models["node2/worker"] != history.models["node1/worker"]
