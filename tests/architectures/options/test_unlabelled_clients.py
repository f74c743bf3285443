"""Semi-supervised learning: clients without labels train by the penalty of an objective."""

from __future__ import annotations

from importlib import import_module

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import CATALOGUE, fedavg, fedsgd, gossip_pga, moon
from rolecall.core.notices import forget_warnings
from rolecall.errors import ApplicationFailed
from rolecall.learn import Objective, TorchModel
from rolecall.learn.privacy import SecureSum
from tests.architectures.conftest import small_net, small_shards
from tests.architectures.families import MATRIX

SHARDS = [
    (torch.from_numpy(x), torch.from_numpy(np.full_like(y, -100) if at else y))
    for at, (x, y) in enumerate(small_shards())
]
SITES = [TensorDataset(*shard) for shard in SHARDS]


def entropy(outputs):
    return -(outputs.softmax(1) * outputs.log_softmax(1)).sum(1).mean()


class Entropy(Objective):
    needs_labels = False

    def penalty(self, net, inputs, outputs, context):
        return entropy(outputs)


class Undeclared(Entropy):
    needs_labels = True


class NeverConfident(Objective):
    needs_labels: bool = False

    def penalty(self, net, inputs, outputs, context):
        return None


def run(builder, model=None, sites=SITES, **options):
    settings = {"test": SITES[0], "rounds": 3, "lr": 0.3, "seed": 1, "objective": Entropy(), **options}
    return rc.run_sync(builder.app(model or small_net(), sites, **settings), engine="sim")


def descend_serially(steps):
    """Return the weights after steps on all data, and the labelled client's loss before each."""
    net, losses, samples = small_net(), [], sum(len(x) for x, _ in SHARDS)
    for _ in range(steps):
        net.zero_grad()
        x, y = SHARDS[0]
        losses.append(nn.functional.cross_entropy(net(x), y))
        total = losses[-1] * len(x) + sum(entropy(net(x)) * len(x) for x, _ in SHARDS)
        (total / samples).backward()
        for value in net.parameters():
            value.data -= 0.3 * value.grad
    return net.state_dict(), [loss.item() for loss in losses]


@pytest.mark.parametrize("accumulate", [1, 4])
@pytest.mark.parametrize(
    ("builder", "options", "tolerance"),
    [(fedavg, {}, 1e-12), (fedsgd, {}, 1e-12), (fedavg, {"secure": SecureSum()}, 1e-4)],
)
def test_clients_without_labels_train_as_in_plain_torch(builder, options, tolerance, accumulate):
    model = TorchModel(small_net(), accumulate=accumulate)
    history = run(builder, model, batch_size=24 // accumulate, fraction=1.0, **options)
    weights, losses = descend_serially(3)
    for name, expected in weights.items():
        np.testing.assert_allclose(history.final[name], expected, rtol=0, atol=tolerance, err_msg=name)
    assert [loss for _, loss in history.curve("train_loss")] == pytest.approx(losses, abs=tolerance)


@pytest.mark.sample(8)
@pytest.mark.parametrize("name", [name for name in CATALOGUE if name not in ("qfedavg", "ifca")])
def test_no_architecture_excludes_a_client_that_trains_by_a_penalty(name, caplog):
    demo = CATALOGUE[name]
    options = MATRIX[name] | {key: demo.fixed[key] for key in demo.fixed.keys() & {"kind"}} | {"rounds": 3, "lr": 0.1}
    test = None if name in ("ditto", "fedrep") else SITES[0]
    history = run(import_module(f"rolecall.architectures.{demo.module}"), batch_size=5, test=test, **options)
    assert history.final.isfinite()
    assert "failed in round" not in caplog.text


def test_penalty_that_has_nothing_to_add_yet_does_not_end_the_run():
    assert run(fedavg, objective=NeverConfident()).final.isfinite()


@pytest.mark.parametrize(("builder", "objective"), [(fedavg, None), (fedavg, Undeclared()), (moon, None)])
def test_clients_without_labels_fail_unless_an_objective_needs_none(builder, objective):
    with pytest.raises(ApplicationFailed, match=r"batches without labels.*needs_labels"):
        run(builder, objective=objective)


def test_adaptive_period_follows_the_loss_of_the_labelled_workers():
    history = run(gossip_pga, rounds=12, period=2, warmup=2, adaptive=True, batch_size=24)
    assert max(period for _, period in history.curve("period", role="node1/worker")) > 2


@pytest.mark.parametrize("labelled", range(4))
def test_accumulating_warns_of_a_lost_penalty_and_keeps_the_weights_of_the_loss(labelled, caplog):
    forget_warnings()
    x, y = SHARDS[0][0][:4], torch.where(torch.arange(4) == labelled, SHARDS[0][1][:4], -100)
    model = TorchModel(small_net(), accumulate=4)
    found = run(fedavg, model, [TensorDataset(x, y)], rounds=1, batch_size=1).final
    net = small_net()
    outputs = net(x[[labelled]])
    (nn.functional.cross_entropy(outputs, y[[labelled]]) + entropy(outputs)).backward()
    for name, value in net.named_parameters():
        np.testing.assert_allclose(found[name], (value - 0.3 * value.grad).detach(), rtol=0, atol=1e-12)
    assert caplog.text.count("penalty is lost") == 1
