"""The examples with clients of different widths and with vertical learning equal plain loops."""

from __future__ import annotations

import importlib
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall import learn
from rolecall.architectures import fedavg
from rolecall.core.randomness import generator
from rolecall.errors import ApplicationFailed, ConfigError

EXAMPLES = Path(__file__).parents[2] / "examples"


def load(name, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES / name)
    return importlib.import_module(name)


def test_each_weight_is_the_mean_over_the_clients_that_have_it(monkeypatch):
    example = load("heterofl", monkeypatch)
    history = rc.run_sync(example.build(rounds=1), engine="sim")
    start = example.make_model(seed=learn.seed_for(1, "element", "model")).parameters()
    rows, samples = [], []
    for index, width in enumerate([16] * 3 + [32] * 3 + [64] * 3):
        data = learn.shard("digits", "iid", index, 9, learn.seed_for(1, "element", "data"))
        part = {"1.weight": start["1.weight"][:width], "1.bias": start["1.bias"][:width]}
        part |= {"3.weight": start["3.weight"][:, :width], "3.bias": start["3.bias"]}
        seed = learn.seed_for(1, f"client{index + 1}/trainer", "fit", 1)
        rows.append(
            example.make_model(width).fit(rc.Tensors(part), data, epochs=2, lr=0.2, seed=seed).params["1.weight"]
        )
        samples.append(len(data))
    for row, first in (0, 0), (20, 3), (63, 6):
        expected = np.average([each[row] for each in rows[first:]], axis=0, weights=samples[first:])
        np.testing.assert_allclose(history.final["1.weight"][row], expected, atol=1e-6)
    assert history.last("failures") == 0


def test_other_shapes_must_be_declared_and_exclude_what_subtracts_the_model(monkeypatch):
    example = load("heterofl", monkeypatch)
    with pytest.raises(ApplicationFailed, match="cannot be averaged"):
        rc.run_sync(rc.replace(example.build(rounds=1), "server/aggregator", fedavg.Aggregator), engine="sim")
    others = {"upload": "half", "secure": "secagg", "privacy": "local", "transforms": [learn.ClipNorm()]}
    for word, value in (*others.items(), ("transforms", [learn.SignFlip([1])])):
        with pytest.raises(ConfigError, match=f"{word}: CornerAggregator takes updates of other shapes"):
            fedavg.app(learn.MLP, "digits", aggregator=example.CornerAggregator, **{word: value})


def test_clipping_is_refused_if_an_aggregator_for_other_shapes_is_put_in_later(monkeypatch):
    example = load("heterofl", monkeypatch)
    model, narrow = (rc.ElementSpec(factory=example.make_model, options={"width": width}) for width in (64, 16))
    app = fedavg.app(model, "digits", trainer=example.NarrowTrainer, clients=2, transforms=[learn.ClipNorm()])
    app = rc.replace(rc.replace(app, "client1/trainer", model=narrow), "server/aggregator", example.CornerAggregator)
    with pytest.raises(ApplicationFailed, match=r"transforms: .* other shapes"):
        rc.run_sync(app, engine="sim")


@pytest.mark.parametrize("setting", ["upload=half", "download=half", "privacy=local"])
def test_an_override_of_the_run_is_refused_for_other_shapes_too(setting, monkeypatch):
    example = load("heterofl", monkeypatch)
    model, narrow = (rc.ElementSpec(factory=example.make_model, options={"width": width}) for width in (64, 16))
    word, roles = setting.partition("=")[0], {"trainer": example.NarrowTrainer, "aggregator": example.CornerAggregator}
    app = fedavg.app(model, "digits", clients=4, rounds=2, **roles, **{word: "none"})
    with pytest.raises(ApplicationFailed, match=f"{word}: CornerAggregator takes updates of other shapes"):
        rc.run_sync(rc.replace(app, "client1/trainer", model=narrow), engine="sim", overrides=[setting])


@pytest.mark.parametrize(("width", "has_held_out", "warns"), [(4, True, True), (64, True, False), (4, False, False)])
def test_compare_warns_if_it_tests_narrow_clients_with_the_wide_model(width, has_held_out, warns, monkeypatch, caplog):
    example = load("heterofl", monkeypatch)
    first, second = (learn.shard("digits", "iid", index, 20, 0) for index in range(2))

    def build(model, data, **options):
        app = fedavg.app(model, data, trainer=example.NarrowTrainer, aggregator=example.CornerAggregator, **options)
        own = rc.ElementSpec(factory=example.make_model, options={"width": width})
        return rc.replace(app, "client2/trainer", model=own)

    data, test = ([(first, second)] * 2, {}) if has_held_out else ([first, first], {"test": second})
    rc.compare({"narrow": build}, rc.ElementSpec(factory=example.make_model), data, rounds=1, seeds=1, **test)
    assert ("the model of client2/trainer has other shapes" in caplog.text) == warns


def test_updates_of_other_shapes_work_with_what_acts_on_the_merged_model(monkeypatch):
    example = load("heterofl", monkeypatch)

    class Stepping(example.CornerAggregator):
        async def merged(self, updates, params):
            mean = learn.Update(await super().merged(updates, params), 1)
            return await fedavg.Aggregator.merged(self, {self.id: mean}, params)

    def run(**options):
        model, narrow = (rc.ElementSpec(factory=example.make_model, options={"width": width}) for width in (64, 16))
        roles = {"trainer": example.NarrowTrainer, "aggregator": Stepping}
        app = fedavg.app(model, "digits", clients=2, rounds=1, seed=1, **roles, **options)
        return rc.run_sync(rc.replace(app, "client1/trainer", model=narrow), engine="sim").final

    start = run(lr=0.0)
    step = run() - start
    assert run(optimizer=learn.FedAvgM(lr=0.5)).allclose(start + step * 0.5, atol=1e-6)
    clipped = run(transforms=[learn.ClipNorm(0.01, on="result")])
    assert clipped.allclose(start + step * (0.01 / step.norm()), atol=1e-6)


def test_vertical_learning_equals_one_network_on_all_columns(monkeypatch):
    example = load("vertical", monkeypatch)
    history = rc.run_sync(example.build(rounds=2), engine="sim", verify_messages=True)
    layers = [example.make_layer(16, 16, generator(1, f"party{n}/party", "weights", 0)) for n in range(1, 5)]
    head = example.make_layer(64, 10, generator(1, "server/labels", "weights", 0))
    optimizer = torch.optim.SGD(nn.ModuleList([*layers, head]).parameters(), lr=0.3)

    def score(data, rows):
        x = torch.tensor(learn.as_float(data.x[rows])).flatten(1)
        return head(torch.cat([layer(part).relu() for layer, part in zip(layers, x.chunk(4, 1), strict=True)], 1))

    train, test = learn.load("digits", "train"), learn.load("digits", "test")
    for round in 1, 2:
        order = generator(1, "server/labels", "order", round).permutation(len(train))
        for rows in np.split(order, range(64, len(order), 64)):
            optimizer.zero_grad()
            nn.functional.cross_entropy(score(train, rows), torch.tensor(train.y[rows])).backward()
            optimizer.step()
    expected = (score(test, slice(None)).argmax(1).numpy() == test.y).mean()
    assert history.last("accuracy") == pytest.approx(expected)
    assert expected > 0.5


def test_narrow_clients_test_their_part_of_the_model(monkeypatch):
    example = load("heterofl", monkeypatch)
    data = learn.shard("digits", "iid", 0, 20, 0)
    roles = {"trainer": example.NarrowTrainer, "aggregator": example.CornerAggregator}
    app = fedavg.app(rc.ElementSpec(factory=example.make_model), [data, data], rounds=1, **roles)
    narrow = rc.ElementSpec(factory=example.make_model, options={"width": 4})
    history = rc.run_sync(rc.replace(app, "client[1-2]/trainer", model=narrow), engine="sim")
    assert 0 < history.last("client_loss") < 3
