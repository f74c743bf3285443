"""Idioms of research code in rules, server optimizers and aggregators."""

from __future__ import annotations

import copy

import pytest
import torch
from msgspec.structs import replace
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg, fedbuff
from rolecall.learn import FedAvgM, Krum, WeightedMean


def make_net(has_norm=True):
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), *[nn.BatchNorm1d(8)] * has_norm, nn.ReLU(), nn.Linear(8, 10))


def run(builder=fedavg, has_norm=True, **options):
    app = builder.app(make_net(has_norm), "digits", clients=5, rounds=2, seed=1, **options)
    return rc.run_sync(app, engine="sim").final.torch()


class ServerCopy:
    """Steps its own copy of the module, whose statistics never change."""

    def __init__(self, dtype):
        self.net = make_net().to(dtype)

    def step(self, params, mean, state):
        self.net.load_state_dict(params.torch(), strict=False)
        for name, parameter in self.net.named_parameters():
            parameter.grad = parameter.detach() - mean.torch()[name]
        torch.optim.SGD(self.net.parameters(), lr=1.0).step()
        return rc.Tensors(self.net.state_dict()), state


@pytest.mark.sample(3)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(("builder", "options"), [(fedavg, {}), (fedbuff, {"buffer_size": 5})])
def test_a_server_optimizer_that_returns_a_state_dict_leaves_the_statistics_to_the_mean(builder, options, dtype):
    expected = run(builder, optimizer=FedAvgM(1.0, 0.0), **options)
    torch.testing.assert_close(run(builder, optimizer=ServerCopy(dtype), **options), expected, atol=1e-4, rtol=1e-4)


def average(updates):
    models = [update.params.torch() for update in updates]
    mean = copy.deepcopy(models[0])
    for name in mean:
        mean[name] = torch.div(sum(model[name].double() for model in models), len(models))
    return rc.Tensors(dict(sorted(mean.items())))


class Averaging(fedavg.Aggregator):
    async def merged(self, updates, params):
        return average(updates.values())


@pytest.mark.sample(3)
@pytest.mark.parametrize("has_norm", [False, True])
@pytest.mark.parametrize("options", [{"rule": average}, {"aggregator": Averaging}])
def test_a_merged_model_may_have_another_order_and_other_dtypes(options, has_norm):
    expected = run(has_norm=has_norm, rule=WeightedMean("equal"), local_steps=3)
    torch.testing.assert_close(run(has_norm=has_norm, local_steps=3, **options), expected)


@pytest.mark.sample(2)
@pytest.mark.parametrize("count", [1, 5])
def test_updates_that_an_aggregator_rebuilds_keep_their_parts(count):
    class Rebuilding(fedavg.Aggregator):
        async def merged(self, updates, params):
            new = {
                who: replace(each, params=rc.Tensors(each.params.torch())) for who, each in [*updates.items()][:count]
            }
            return await super().merged({**updates, **new}, params)

    options = {"rule": Krum(1), "partition": "dirichlet(0.5)"}
    torch.testing.assert_close(run(aggregator=Rebuilding, **options), run(**options), atol=0, rtol=0)


def test_a_rule_may_get_integers_from_an_aggregator_and_return_floats():
    def vote(updates):
        return rc.Tensors({name: sum(each.params[name] for each in updates) / 100 for name in updates[0].params})

    class Signs(fedavg.Aggregator):
        async def merged(self, updates, params):
            changes = {who: (each.params - params).torch() for who, each in updates.items()}
            signs = {who: {name: each.sign().char() for name, each in own.items()} for who, own in changes.items()}
            sent = {who: replace(updates[who], params=rc.Tensors(own)) for who, own in signs.items()}
            return params + await super().merged(sent, params)

    moved = run(has_norm=False, aggregator=Signs, rule=vote)["3.bias"] - make_net(False)[3].bias
    assert moved.any()
    torch.testing.assert_close(moved, (moved * 100).round() / 100)


def test_a_server_optimizer_may_set_a_mask():
    class Pruning:
        def step(self, params, mean, state):
            return mean | rc.Tensors({"mask": torch.tensor([1.0, 0.0])}), state

    net = make_net(False)
    net.register_buffer("mask", torch.ones(2))
    history = rc.run_sync(fedavg.app(net, "digits", clients=2, rounds=1, optimizer=Pruning()), engine="sim")
    assert history.final["mask"].tolist() == [1, 0]


@pytest.mark.parametrize("builder", [fedavg, fedbuff])
def test_a_rule_that_adds_tensors_to_the_model_is_named_as_the_cause_of_the_failure(builder, caplog):
    def with_frozen(updates):
        return rc.Tensors({**WeightedMean()(updates), "frozen.weight": torch.ones(2)})

    with pytest.raises(rc.errors.ApplicationFailed):
        run(builder, rule=with_frozen)
    assert "with_frozen returns 'frozen.weight', which no update has" in caplog.text
