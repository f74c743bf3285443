"""Corrections of gradients where steps fail, are skipped, are clipped or ascend."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import ditto, fedavg, feddyn, fednova, fedprox, fedrep, moon, scaffold
from rolecall.learn import Objective, TorchModel


def make_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))


def make_data(count, seed):
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed)) + seed
    return TensorDataset(x, (x[:, 0] > seed).long())


LOADERS = [(DataLoader(make_data(count, seed), 4), make_data(4, seed)) for seed, count in enumerate((24, 12))]


def run(builder, model, rounds=3, **options):
    return rc.run_sync(builder.app(model, LOADERS, rounds=rounds, lr=0.1, **options), engine="sim", seed=1)


class Failing(torch.optim.SGD):
    """Fails when told to, after the hooks of torch and before or within the step of its base class."""

    failure = None

    def step(self, closure=None):
        if self.failure == "retried":
            self.failure = None
            raise torch.OutOfMemoryError
        return super().step(closure)


def make_loop(failure, term=lambda net: 0):
    """Return a loop whose second step fails once, and is then made again."""

    def train(net, loader, context):
        torch.optim.SGD(net.parameters(), 0.1)  # torch now calls its hooks in the base class's step too
        optimizer = Failing(net.parameters(), 0.1)
        for index, (x, y) in enumerate(loader):

            def closure(x=x, y=y):
                if optimizer.failure == "closure":
                    optimizer.failure = None
                    raise torch.OutOfMemoryError
                optimizer.zero_grad()
                (nn.functional.cross_entropy(net(x), y) + term(net)).backward()

            optimizer.failure = failure if index == 1 else None
            if failure == "retried":
                closure()
            for _ in range(2):
                with suppress(torch.OutOfMemoryError):
                    optimizer.step(None if failure == "retried" else closure)
                    break

    return train


@pytest.mark.parametrize("failure", ["closure", "retried"])
def test_fedprox_equals_a_serial_loop_after_a_failed_step(failure):
    start = make_net().state_dict()

    def term(net):
        return sum(((value - start[name]) ** 2).sum() for name, value in net.named_parameters())

    first, second = make_net(), make_net()
    for net, (loader, _) in zip((first, second), LOADERS, strict=True):
        make_loop(None, term)(net, loader, None)
    found = run(fedprox, TorchModel(make_net(), train=make_loop(failure)), 1, mu=2).final.torch()
    for name, value in found.items():
        torch.testing.assert_close(value, (2 * first.state_dict()[name] + second.state_dict()[name]) / 3)


@pytest.mark.sample(5)
@pytest.mark.parametrize("failure", ["closure", "retried"])
@pytest.mark.parametrize("builder", [scaffold, feddyn, fednova, ditto])
def test_a_failed_step_that_is_made_again_changes_nothing(builder, failure):
    failed, plain = (run(builder, TorchModel(make_net(), train=make_loop(each))) for each in (failure, None))
    assert failed.final == plain.final and failed.curve("client_loss") == plain.curve("client_loss")


def test_fednova_counts_no_steps_for_a_client_that_has_made_none():
    def train(net, loader, context):
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        for _ in loader if context.client == "client2" else ():
            optimizer.zero_grad()
            (-net[2].bias.sum()).backward()
            optimizer.step()

    history = run(fednova, TorchModel(make_net(), train=train), 1)
    moved = history.final.torch()["2.bias"] - make_net()[2].bias.detach()
    mean_steps, mean_step = 3 / 3, 0.1 / 3  # the second client has 3 batches, and a third of the samples
    torch.testing.assert_close(moved, torch.full((2,), mean_steps * mean_step))


@pytest.mark.sample(2)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_feddyn_leaves_a_layer_that_all_clients_have_frozen(dtype):
    class FreezeLater(Objective):
        def on_start(self, net, context):
            net[0].requires_grad_(context.round < 3)

    def train(rounds):
        data = [make_data(12, seed) for seed in range(3)]
        app = feddyn.app(make_net().to(dtype), data, rounds=rounds, lr=0.1, objective=FreezeLater())
        return rc.run_sync(app, engine="sim", seed=1).final.torch()["0.weight"]

    torch.testing.assert_close(train(12), train(2), atol=1e-12, rtol=0)


@pytest.mark.parametrize("clip_norm", [None, 1.0])
@pytest.mark.parametrize("builder", [scaffold, feddyn, fedavg])
def test_clipping_before_a_correction_gets_a_warning(builder, clip_norm, caplog):
    run(builder, lambda: TorchModel(make_net(), clip_norm=clip_norm))
    assert caplog.text.count("clip_norm") == (clip_norm is not None and builder is not fedavg)


def step_by_closure(make, net, loader, context):
    optimizer = make(net.parameters(), lr=0.01)
    for x, y in loader:

        def closure(x=x, y=y):
            optimizer.zero_grad()
            (loss := nn.functional.cross_entropy(net(x), y)).backward()
            return loss

        optimizer.step(closure)


@pytest.mark.sample(3)
@pytest.mark.parametrize("is_own_loop", [False, True])
@pytest.mark.parametrize("builder", [fedprox, feddyn, ditto, moon, fedavg, scaffold, fedrep])
def test_an_optimizer_that_would_maximize_a_term_gets_a_warning(builder, is_own_loop, caplog):
    make = partial(torch.optim.SGD, maximize=True)
    loop = {"train": partial(step_by_closure, make)} if is_own_loop and builder is not moon else {"optimizer": make}
    run(builder, TorchModel(make_net(), **loop), 2, **({"mu": 1} if builder is fedprox else {}))
    assert caplog.text.count("maximize=True") == (builder in (fedprox, feddyn, ditto, moon))


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [scaffold, fedprox])
def test_scaffold_warns_of_lbfgs(builder, caplog):
    run(builder, TorchModel(make_net(), train=partial(step_by_closure, torch.optim.LBFGS)), 2)
    assert ("LBFGS" in caplog.text) == (builder is scaffold)


def test_fedrep_trains_a_sparse_embedding_with_adam_as_a_dense_one():
    def train(is_sparse):
        torch.manual_seed(0)
        net = nn.Sequential(nn.EmbeddingBag(50, 4, sparse=is_sparse), nn.Linear(4, 2))
        data = [TensorDataset(torch.arange(40).view(20, 2), torch.arange(20) % 2)]
        return rc.run_sync(fedrep.app(TorchModel(net, optimizer="adam"), data, rounds=1), engine="sim", seed=1).final

    assert train(True).allclose(train(False), atol=1e-6)


def test_fednova_accepts_the_residual_of_a_client_that_has_made_no_step():
    def train(net, loader, context):
        if context.client == "client2" or context.round == 1:
            step_by_closure(torch.optim.SGD, net, loader, context)

    history = run(fednova, TorchModel(make_net(), train=train), 2, upload="ef(topk(0.1))", quorum=1.0)
    assert history.curve("train_steps", role="client1/*") == [(1, 6), (2, 0)]
