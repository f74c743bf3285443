"""Modules that torch's own tools have exported, wrapped, parametrized or quantized."""

from __future__ import annotations

import copy
import math
import warnings

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.utils import prune
from torch.nn.utils.parametrizations import orthogonal

import rolecall as rc
from rolecall import learn
from rolecall.architectures import allreduce, fedavg, feddyn, fedrep, moon, scaffold
from rolecall.core.notices import forget_warnings

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


@pytest.fixture(autouse=True)
def new_warnings():
    forget_warnings()


def export(module):
    return torch.export.export(module, (torch.ones(2, 4),)).module()


@pytest.mark.parametrize(
    ("trace", "layer", "is_fixed"),
    [
        (export, nn.Dropout(), True),
        (export, nn.BatchNorm1d(4), True),
        (export, nn.ReLU(), False),
        (torch.fx.symbolic_trace, nn.Dropout(), False),
    ],
)
def test_a_graph_that_ignores_eval_gets_a_warning(trace, layer, is_fixed, caplog):
    learn.TorchModel(trace(nn.Sequential(nn.Linear(4, 4), layer)))
    assert ("in the mode in which it was traced" in caplog.text) == is_fixed


@pytest.mark.parametrize("outputs", [2, 4])
def test_a_rectangular_orthogonal_layer_gets_a_warning(outputs, caplog):
    layer = orthogonal(nn.Linear(4, outputs))
    learn.TorchModel(layer)
    with torch.no_grad():
        layer.parametrizations.weight.original.mul_(0.9999)
    assert ("stores signs" in caplog.text) == (not layer.weight.any()) == (outputs == 2)


def rename(layer):
    def save(module, state, prefix, metadata):
        for key in [key for key in state if key.startswith(prefix)]:
            state[f"{key}_saved"] = state.pop(key)

    def load(module, state, prefix, *rest):
        for key in [key for key in state if key.startswith(prefix)]:
            state[key.removesuffix("_saved")] = state.pop(key)

    layer.register_state_dict_post_hook(save)
    layer.register_load_state_dict_pre_hook(load)
    return layer


@pytest.mark.sample(10)
@pytest.mark.parametrize("wrap", [checkpoint_wrapper, rename])
@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (fedavg, {}),
        (fedavg, {"keep_optimizer": True, "upload": "quantize(8)"}),
        (allreduce, {}),
        (scaffold, {}),
        (feddyn, {}),
        (moon, {}),
    ],
)
def test_a_module_that_renames_its_state_trains_like_the_plain_one(builder, options, wrap):
    def run(wrap):
        torch.manual_seed(0)
        frozen = nn.Linear(64, 8).requires_grad_(False)
        module = nn.Sequential(nn.Flatten(), wrap(frozen), wrap(nn.Linear(8, 8)), nn.Tanh(), nn.Linear(8, 10))
        final = rc.run_sync(builder.app(module, "digits", clients=2, rounds=2, **options), seed=1).final
        module.load_state_dict(final.torch())
        return nn.utils.parameters_to_vector(module.parameters())

    assert torch.equal(run(wrap), run(lambda layer: layer))


def test_a_converted_layer_is_refused():
    with warnings.catch_warnings(action="ignore"):
        module = nn.Sequential(torch.ao.nn.quantized.dynamic.Linear(4, 4), nn.Linear(4, 2))
        with pytest.raises(rc.errors.ConfigError, match=r"is quantized.*convert the trained one"):
            learn.TorchModel(module)


def test_an_infinite_buffer_gets_a_hint():
    params = rc.Tensors({"min_val": np.array(math.inf, np.float32)}, {"min_val": "statistics"})
    with pytest.raises(learn.InvalidUpdate, match=r"unused observer.*exchange="):
        learn.validate_updates({"client": learn.Update(params, 1)}, params)


def test_a_module_may_override_the_listing_of_its_buffers():
    class Listing(nn.BatchNorm1d):
        def named_buffers(self, prefix="", recurse=True):
            return super().named_buffers(prefix, recurse)

    assert "running_mean" in learn.TorchModel(Listing(2)).parameters()


X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def descend(module, inputs, steps):
    optimizer = torch.optim.SGD([each for each in module.parameters() if each.requires_grad], 0.5)
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(inputs), Y).backward()
        optimizer.step()
    return module


def run_full_batches(builder, model, inputs, rounds=3, **run_options):
    data = learn.ArrayDataset(inputs, Y)
    app = builder.app(model, [data, data], test=data, rounds=rounds, lr=0.5, batch_size=len(Y))
    return rc.run_sync(app, seed=1, **run_options)


def detach(layer):
    def save(module, state, prefix, metadata):
        state.update({key: value.detach() for key, value in state.items() if key.startswith(prefix)})

    layer.register_state_dict_post_hook(save)
    return layer


@pytest.mark.parametrize("wrap", [checkpoint_wrapper, rename, detach])
def test_a_wrapped_normalization_that_is_not_exchanged_keeps_its_statistics(wrap):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    module[1].running_mean.fill_(1.0)
    expected = copy.deepcopy(module)
    expected[1].requires_grad_(False).eval()
    module[1] = wrap(module[1])
    final = run_full_batches(fedavg, learn.TorchModel(module, exchange=["0.*", "2.*"]), X).final
    torch.testing.assert_close(final.torch()["2.weight"], descend(expected, X, 3)[2].weight)


def test_noise_on_a_wrapped_frozen_normalization_gets_a_warning(caplog):
    module = nn.Sequential(nn.Linear(4, 2), checkpoint_wrapper(nn.BatchNorm1d(2)).requires_grad_(False).eval())
    data = learn.ArrayDataset(X, Y)
    rc.run_sync(fedavg.app(module, [data, data], test=data, rounds=1, privacy="central(1.0, clip=0.5)"), seed=1)
    assert "the statistics of the frozen layer '1' get noise" in caplog.text


def test_a_wrapped_pruned_layer_has_the_received_weight():
    stale = []

    def train(net, loader, context):
        stale.append(not torch.equal(net[0].weight, net[0].weight_orig * net[0].weight_mask))
        descend(net, X, 1)

    module = nn.Sequential(checkpoint_wrapper(prune.l1_unstructured(nn.Linear(4, 2), "weight", 0.5)))
    run_full_batches(fedavg, learn.TorchModel(module, train=train), X)
    assert stale == [False] * 6


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_whole", [True, False])
def test_fedrep_finds_a_wrapped_head(is_whole):
    def run(wrap):
        torch.manual_seed(0)
        body, head = nn.Linear(4, 4), nn.Linear(4, 2)
        module = wrap(nn.Sequential(body, head)) if is_whole else nn.Sequential(body, wrap(head))
        return run_full_batches(fedrep, module, X).final

    assert run(checkpoint_wrapper) == run(lambda layer: layer)


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [fedavg, allreduce])
@pytest.mark.parametrize("kind", [nn.Embedding, nn.EmbeddingBag])
def test_a_frozen_embedding_may_rescale_its_rows(builder, kind, tmp_path, caplog):
    torch.manual_seed(0)
    table = kind.from_pretrained(3 * torch.randn(24, 4), max_norm=1.0)
    module, tokens = nn.Sequential(table, nn.Flatten(), nn.Linear(4, 2)), torch.arange(24)[:, None]
    history = run_full_batches(builder, module, tokens)
    run_full_batches(builder, module, tokens, 1, checkpoints=tmp_path)
    assert run_full_batches(builder, module, tokens, checkpoints=tmp_path, resume="last").final == history.final
    assert torch.equal(history.final.torch()["0.weight"], table.weight)
    torch.testing.assert_close(history.final.torch()["2.weight"], descend(module, tokens, 3)[2].weight)
    loss = nn.functional.cross_entropy(module(tokens), Y).item()
    assert history.last("loss") == pytest.approx(loss, rel=1e-5)
    assert "'0.weight' is frozen, so the rows that max_norm rescales are reset" in caplog.text
