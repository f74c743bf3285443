"""Layers and targets with which a run could give another result than plain torch."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import prune
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import allreduce, fedavg, fedsgd, moon
from rolecall.core.notices import forget_warnings
from rolecall.learn import Objective, TorchModel

GENERATOR = torch.Generator().manual_seed(1)
TOKENS, LABELS = torch.randint(1, 20, (16, 8), generator=GENERATOR), torch.randint(3, (16,), generator=GENERATOR)
SITES = [TensorDataset(TOKENS[:8], LABELS[:8]), TensorDataset(TOKENS[8:], LABELS[8:])]
X = torch.randn(16, 3, generator=GENERATOR)


def run(builder, model, sites=SITES, **options):
    forget_warnings()
    return rc.run_sync(builder.app(model, sites, **{"rounds": 1, "seed": 1, **options}), engine="sim").final


@pytest.mark.sample(2)
@pytest.mark.parametrize("batched", [False, True])
@pytest.mark.parametrize(
    ("targets", "loss", "is_suspicious"),
    [
        (X, None, True),
        (X.abs() + 1, None, True),
        (X - X.mean(1, keepdim=True) + 1 / 3, None, True),
        (X.softmax(1), None, False),
        (X.softmax(1).bfloat16().float(), None, False),
        (X.softmax(1) * (X[:, :1] > 0), None, False),
        (X.abs() + 1, "cross_entropy", False),
    ],
    ids=["signed", "positive", "sum of 1", "soft", "rounded", "empty rows", "chosen loss"],
)
def test_default_loss_warns_of_targets_that_are_no_probabilities(targets, loss, is_suspicious, batched, caplog):
    run(fedavg, TorchModel(nn.Linear(3, 3), loss=loss, batched=batched), [TensorDataset(X, targets)] * 2)
    assert caplog.text.count("Give loss='mse'") == is_suspicious


def embedding_net(**options):
    return nn.Sequential(nn.Embedding(20, 4, **options), nn.Flatten(), nn.Linear(32, 3))


@pytest.mark.parametrize(
    ("builder", "max_norm", "is_lost"),
    [(fedsgd, 1.0, True), (allreduce, 1.0, True), (fedsgd, None, False), (fedavg, 1.0, False)],
)
def test_a_write_to_a_parameter_that_a_gradient_loses_is_reported(builder, max_norm, is_lost, caplog):
    run(builder, embedding_net(max_norm=max_norm))
    assert caplog.text.count("changes '0.weight' in place") == is_lost


class Recurrent(nn.Module):
    """Its head takes the last hidden state, (1, batch, 5), or all states, (time, batch, 5)."""

    def __init__(self, steps):
        super().__init__()
        self.steps = steps
        self.embedding, self.rnn, self.head = nn.Embedding(20, 4), nn.GRU(4, 5), nn.Linear(5, 3)

    def represent(self, tokens):
        return self.rnn(self.embedding(tokens.T))[0][-self.steps :]

    def forward(self, tokens):
        return self.head(self.represent(tokens)).mean(0)


def moon_in_plain_torch(net, rounds, epochs):
    previous = [None, None]
    for _ in range(rounds):
        for index, site in enumerate(SITES):
            own, (x, y) = copy.deepcopy(net), site.tensors
            optimizer = torch.optim.SGD(own.parameters(), 0.5)
            for _ in range(epochs):
                optimizer.zero_grad()
                loss = F.cross_entropy(own(x), y)
                if previous[index] is not None:
                    z, *others = (each.represent(x).transpose(0, 1).flatten(1) for each in (own, net, previous[index]))
                    similarities = torch.stack([F.cosine_similarity(z, other.detach()) for other in others], 1)
                    loss = loss + 5 * F.cross_entropy(similarities / 0.5, torch.zeros_like(y))
                loss.backward()
                optimizer.step()
            previous[index] = own
        first, second = (each.state_dict() for each in previous)
        net.load_state_dict({name: (first[name] + second[name]) / 2 for name in first})
    return net.state_dict()


@pytest.mark.sample(3)
@pytest.mark.parametrize("steps", [1, 3, 8], ids=["last state", "three steps", "as many steps as samples"])
def test_moon_finds_the_samples_in_a_time_major_representation(steps):
    net = Recurrent(steps)
    found = run(moon, copy.deepcopy(net), test=SITES[0], rounds=2, epochs=4, lr=0.5, mu=5).torch()
    torch.testing.assert_close(found, dict(moon_in_plain_torch(net, 2, 4)), atol=1e-5, rtol=0)


class FixedBatch(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(20, 4), nn.Linear(4, 3)
        self.sizes = None

    def forward(self, tokens):
        assert self.sizes is None or len(tokens) in self.sizes
        return self.head(self.embedding(tokens)).mean(1)


def test_moon_trains_a_module_that_refuses_other_batch_sizes():
    net, options = FixedBatch(), {"test": SITES[0], "rounds": 2, "epochs": 2}
    expected = run(moon, copy.deepcopy(net), **options)
    net.sizes = (8,)
    assert run(moon, net, **options) == expected


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(20, 8), nn.Linear(8, 3)
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 8, 0.0, batch_first=True), 1)

    def forward(self, tokens):
        return self.head(self.encoder(self.embedding(tokens), src_key_padding_mask=tokens == 0).mean(1))


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_the_received_transformer_has_the_outputs_of_the_trained_one_on_padding():
    differences = []

    class Compare(Objective):
        def penalty(self, net, inputs, outputs, context):
            differences.append((outputs - context.received(inputs)).abs().max().item())

    run(fedavg, Encoder(), [TensorDataset(F.pad(TOKENS, (0, 3)), LABELS)], objective=Compare())
    assert differences and max(differences) < 1e-5


class Prune(Objective):
    is_undone: bool = False

    def on_start(self, net, context):
        prune.l1_unstructured(net[2], "weight", 0.5)

    def on_end(self, net, context):
        if self.is_undone:
            prune.remove(net[2], "weight")


@pytest.mark.parametrize("builder", [fedavg, fedsgd])
def test_a_parameter_that_training_has_replaced_is_named(builder):
    with pytest.raises(rc.errors.ApplicationFailed, match=r"'2\.weight' is no longer.*prune\.remove"):
        run(builder, embedding_net(), objective=Prune())


def test_pruning_that_is_undone_at_the_end_is_sent():
    assert (run(fedavg, embedding_net(), SITES[:1], objective=Prune(True))["2.weight"] == 0).mean() == 0.5


def test_state_keeps_a_boolean_of_numpy():
    seen = []

    class Remember(Objective):
        def on_end(self, net, context):
            seen.append(context.state.get("flag"))
            context.state["flag"] = np.True_

    run(fedavg, embedding_net(), SITES[:1], rounds=2, objective=Remember())
    assert seen[0] is None and seen[-1] is True
