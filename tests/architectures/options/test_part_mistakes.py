"""Mistakes in the fields and methods of objectives and transforms, which must not pass silently."""

from __future__ import annotations

import math
from typing import Optional

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.notices import forget_warnings
from rolecall.errors import ConfigError
from rolecall.learn import ArrayDataset, ClipNorm, Objective, ProximalTerm, Transform
from tests.architectures.conftest import small_net, small_shards

SITES = [ArrayDataset(x, y, 3) for x, y in small_shards()[:2]]


def build(**options):
    return fedavg.app(small_net(), SITES, test=SITES[0], rounds=1, batch_size=5, seed=1, **options)


def run(app, *overrides):
    return rc.run_sync(app, engine="sim", overrides=overrides).final


class Penalty(Objective):
    weight: float = 0.1
    every: int = 1
    on: bool = True
    limit: Optional[float] = None  # noqa: UP045
    size: int | str = "auto"
    bound: float = "auto"
    unknown: Undefined = None  # noqa: F821

    def penalty(self, net, inputs, outputs, context):
        return self.weight * outputs.square().mean()


class Shrink(Transform):
    on: bool | None = True

    def on_server(self, change, context):
        return change * 0.5


@pytest.mark.parametrize(
    ("name", "value", "hint"),
    [
        ("on", "false", "True or False"),
        ("weight", "0.1", "a number"),
        ("every", "2", "a number"),
        ("limit", "none", "a number, or None"),
    ],
)
def test_a_field_of_numbers_refuses_text(name, value, hint):
    with pytest.raises(ConfigError, match=rf"Penalty: {name} is .*Give {hint}\.$"):
        Penalty(**{name: value})
    with pytest.raises(ConfigError, match=hint):
        setattr(Penalty(), name, value)


def test_a_field_accepts_what_stands_for_its_type():
    accepted = {
        "weight": [1, np.float32(1), torch.tensor(1.0), math.sqrt, None],
        "every": [np.int64(2), 2.5, math.inf, torch.tensor(2)],
        "on": [0, 1, np.True_],
        "size": ["all"],
        "bound": ["AUTO".lower()],
        "unknown": ["text"],
    }
    for name, values in accepted.items():
        assert all(getattr(Penalty(**{name: value}), name) is value for value in values)


@pytest.mark.parametrize(("keyword", "name"), [("objective", "Penalty"), ("transforms", "Shrink")])
def test_a_word_in_text_is_refused_for_a_bool(keyword, name):
    with pytest.raises(ConfigError, match="on is 'no'"):
        build(**{keyword: f"{__name__}:{name}(on=no)"})


def test_a_numpy_scalar_in_a_field_is_a_parameter():
    app = build(objective=ProximalTerm(np.float64(0.1)))
    assert run(app, "objective.mu=2") == run(build(objective=ProximalTerm(2)))


@pytest.mark.parametrize(
    ("methods", "on", "ignored"),
    [
        (["on_result"], "server", "on_result"),
        (["on_server"], "client", "on_server"),
        (["on_server"], "server", None),
        (["on_client", "on_server", "on_result"], "client", None),
    ],
)
def test_a_method_of_clip_norm_that_on_does_not_choose_is_reported(methods, on, ignored, caplog):
    forget_warnings()
    own = type("Own", (ClipNorm,), {name: lambda self, change, context: change for name in methods})(on=on)
    build(transforms=[own])
    assert own.list_stages() == [f"on_{on}"]
    assert [text.partition(" is not called")[0] for text in caplog.messages] == ([f"Own.{ignored}"] if ignored else [])


@pytest.mark.parametrize(
    ("keyword", "base", "name", "meant"),
    [
        ("transforms", Shrink, "on_results", "on_result"),
        ("transforms", ClipNorm, "on_clients", "on_client"),
        ("objective", Penalty, "on_starts", "on_start"),
        ("objective", Penalty, "adjust_gradient", "adjust_gradients"),
        ("transforms", Shrink, "on_servers", None),
        ("transforms", Shrink, "_on_result", None),
        ("objective", ProximalTerm, "l2_penalty", None),
    ],
)
def test_a_method_named_almost_like_an_unused_hook_is_reported(caplog, keyword, base, name, meant):
    forget_warnings()
    build(**{keyword: [type("Own", (base,), {name: lambda self: None})()]})
    expected = f"Own.{name} is not a method that rolecall calls. Did you mean {meant!r}?"
    assert caplog.messages == ([expected] if meant else [])


def test_an_item_that_yaml_has_split_at_a_comma_gets_a_hint():
    with pytest.raises(ConfigError, match="quote each item"):
        build(transforms=["clip_norm(0.5", "on=client)"])


def test_none_for_an_option_that_is_none_gets_a_hint():
    with pytest.raises(ConfigError, match="null"):
        run(build(), "deadline_s=none")


@pytest.mark.parametrize(
    ("name", "text", "part"),
    [("transforms", "ClipNorm(0.01)", ClipNorm(0.01)), ("objective", "ProximalTerm(mu=2)", ProximalTerm(2))],
)
def test_text_may_name_the_class_as_in_python(name, text, part):
    assert run(build(**{name: text})) == run(build(**{name: part})) != run(build())
