"""What researchers write for a new method works as it does in plain torch, or the run says why it cannot."""

from __future__ import annotations

import msgspec
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import rolecall as rc
from rolecall.architectures import dpsgd, etree, fedasync, fedavg, fedbuff, feddyn, fedsgd, hfl, qfedavg
from rolecall.learn import ArrayDataset, ClipNorm, FedAdam, Objective, TorchModel, weighted_mean


def make_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 10))


def run(builder=fedavg, cell=None, **options):
    app = builder.app(make_net(), "digits", clients=4, rounds=3, seed=1, **options)
    return rc.run_sync(app if cell is None else rc.replace(app, "cell*/cell", rc.RoleSpec(cell)), engine="sim")


def rebuild(params):
    """Return a model as `Tensors(state_dict)` does, which cannot tell statistics from weights."""
    return rc.Tensors(params.torch())


def override(base, hook, convert):
    async def method(self, *args, **kwargs):
        return convert(await getattr(base, hook)(self, *args, **kwargs))

    return type("Own", (base,), {hook: method})


def override_set_model(convert):
    class Own(fedasync.FedAsyncServer):
        def set_model(self, params):
            super().set_model(convert(params))

    return Own


PLACES = {
    "rule": (fedavg, lambda f: {"rule": lambda updates: f(weighted_mean(updates))}),
    "rule and optimizer": (fedavg, lambda f: {"rule": lambda ups: f(weighted_mean(ups)), "optimizer": FedAdam()}),
    "rule of fedbuff": (fedbuff, lambda f: {"rule": lambda updates: f(weighted_mean(updates)), "buffer_size": 2}),
    "rule of fedsgd": (fedsgd, lambda f: {"rule": lambda updates: f(weighted_mean(updates))}),
    "aggregator": (fedavg, lambda f: {"aggregator": override(fedavg.Aggregator, "merged", f)}),
    "cluster": (etree, lambda f: {"aggregator": override(etree.Cluster, "merged", f)}),
    "cell": (hfl, lambda f: {"cell": override(hfl.Cell, "stepped", f), "upload": "topk(0.1)"}),
    "coordinator": (fedavg, lambda f: {"coordinator": override(fedavg.Coordinator, "round", f)}),
    "server": (fedasync, lambda f: {"coordinator": override_set_model(f)}),
    "peer": (dpsgd, lambda f: {"trainer": override(dpsgd.DPSGDNode, "one_round", f)}),
}


@pytest.mark.sample(7)
@pytest.mark.parametrize("place", PLACES)
def test_a_model_that_is_returned_as_a_state_dict_keeps_its_statistics_out_of_transforms(place):
    builder, give = PLACES[place]
    plain, rebuilt = (
        run(builder, transforms=[ClipNorm(0.3, on="client")], **give(convert)).final
        for convert in (lambda params: params, rebuild)
    )
    assert rebuilt == plain and rebuilt.spec == plain.spec and "2.running_var" in rebuilt.only("statistics")


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_parameter_in_the_state_of_a_client_keeps_learning(is_nested, tmp_path):
    torch.manual_seed(1)
    x, y, found = torch.randn(20, 64), torch.arange(20) % 10, []

    def step(net, scale, x, y):
        optimizer = torch.optim.SGD([*net.parameters(), scale], lr=0.5)
        optimizer.zero_grad()
        cross_entropy(net(x) * scale, y).backward()
        optimizer.step()
        return scale.item()

    def train(net, loader, context):
        held = context.state.setdefault("own", {}) if is_nested else context.state
        found.append(step(net, held.setdefault("scale", nn.Parameter(torch.ones(1))), x, y))

    for rounds, saved in (2, {"checkpoints": tmp_path}), (4, {"resume": tmp_path}):
        data = ArrayDataset(x.numpy(), y.numpy())
        rc.run_sync(fedavg.app(TorchModel(make_net(), train=train), [data], test=data, rounds=rounds, seed=1), **saved)
    net, scale = make_net(), nn.Parameter(torch.ones(1))
    assert found == pytest.approx([step(net, scale, x, y) for _ in range(4)], abs=1e-5)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_layer_in_a_field_of_an_objective_is_not_trained_in_silence(is_frozen, caplog):
    class Auxiliary(Objective):
        head: nn.Module

        def penalty(self, net, inputs, outputs, context):
            self.last = net[-1]
            return cross_entropy(self.head(outputs), context.targets)

    head = nn.Linear(10, 10)
    head(torch.ones(10)).sum().backward()  # as a teacher that was trained in this process
    run(objective=Auxiliary(head.requires_grad_(not is_frozen)))
    assert caplog.text.count("Auxiliary.head gets gradients") == caplog.text.count("gets gradients") == (not is_frozen)


@pytest.mark.parametrize(("builder", "text"), [(qfedavg, "already merged"), (feddyn, "aggregator= alters")])
@pytest.mark.parametrize("is_own", [False, True])
def test_an_aggregator_that_cannot_filter_updates_gets_a_warning(builder, text, is_own, caplog):
    run(
        builder,
        aggregator=override(fedavg.Aggregator, "merged", rebuild) if is_own else type("Own", (fedavg.Aggregator,), {}),
    )
    assert (text in caplog.text) == is_own


def test_a_state_that_replaces_that_of_a_packaged_role_gets_a_warning(caplog):
    class Trust(msgspec.Struct):
        scores: dict[str, float] = {}

    class Beside(fedavg.Aggregator):
        trust = rc.State(Trust)

    class Instead(fedavg.Aggregator):
        state = rc.State(Trust)

    run(aggregator=Beside)
    assert "replaces the state" not in caplog.text
    with pytest.raises(rc.errors.ApplicationFailed):
        run(aggregator=Instead)
    assert "Instead.state replaces the state MergingState" in caplog.text
