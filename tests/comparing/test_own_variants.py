"""A user's variants of FedAvg in a comparison: what would make it unfair gets a warning."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg, gossip
from rolecall.learn import Objective, Transform

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X[:, :3].argmax(1))


def make_net():
    return nn.Linear(4, 3)


def compare(contenders, data=(DATA, DATA), **options):
    return rc.compare(contenders, make_net, list(data), test=DATA, **{"rounds": 3, "seeds": 1, **options})


class Momentum(Transform):
    def __init__(self):
        self.velocity = None

    def on_result(self, change, context):
        self.velocity = change if self.velocity is None else self.velocity * 0.9 + change
        return self.velocity


class Growing(Objective):
    def __init__(self):
        self.calls = []

    def penalty(self, net, inputs, outputs, context):
        self.calls.append(1)
        return len(self.calls) * outputs.square().mean() / 10


class GrowingByField(Growing):
    weight: float = 1.0
    calls: list = None


class InState(Transform):
    def on_result(self, change, context):
        context.state["velocity"] = context.state.get("velocity", change * 0) * 0.9 + change
        return context.state["velocity"]


class Distilling(Objective):
    def __init__(self):
        self.teacher = make_net().requires_grad_(False)

    def penalty(self, net, inputs, outputs, context):
        return (outputs - self.teacher.eval()(inputs)).square().mean()


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("make", "leaks"),
    [
        (lambda: {"transforms": [Momentum()]}, True),
        (lambda: {"objective": Growing()}, True),
        (lambda: {"objective": GrowingByField(calls=[])}, True),
        (lambda: {"transforms": [InState()]}, False),
        (lambda: {"objective": Distilling()}, False),
    ],
)
def test_a_seed_that_starts_from_the_attributes_that_another_has_left_gets_a_warning(make, leaks, caplog):
    def find_loss(seeds):
        torch.manual_seed(0)
        return compare({"own": partial(fedavg.app, **make())}, seeds=seeds).runs[-1].points[-1].loss

    for _ in range(2):
        caplog.clear()
        assert (find_loss([0, 1]) != find_loss([1])) == leaks == (caplog.text.count("earlier run has changed") == 1)


def test_parts_that_are_made_for_each_run_get_no_warning(caplog):
    compare(
        {"own": lambda model, data, **options: fedavg.app(model, data, transforms=[Momentum()], **options)}, seeds=3
    )
    assert "has changed" not in caplog.text


def test_attributes_that_another_comparison_has_left_get_a_warning(caplog):
    own = {"own": partial(fedavg.app, objective=Growing())}
    compare(own)
    assert "has changed" not in caplog.text
    compare(own)
    assert "has changed" in caplog.text


def test_a_changed_value_that_new_parts_share_gets_a_warning(caplog):
    calls = []

    def build(model, data, **options):
        objective = Growing()
        objective.calls = calls
        return fedavg.app(model, data, objective=objective, **options)

    compare({"own": build}, seeds=2)
    assert "has changed" in caplog.text


def test_a_changed_part_gets_a_warning_also_if_its_builder_sets_an_attribute(caplog):
    shared = Growing()

    def build(model, data, **options):
        shared.seed = options["seed"]
        return fedavg.app(model, data, objective=shared, **options)

    compare({"own": build}, seeds=2)
    assert "has changed" in caplog.text


class FailingAtFirst(Growing):
    def on_end(self, net, context):
        if len(self.calls) == 1:
            raise ValueError("once")


def test_attributes_that_a_failed_run_has_left_get_a_warning(caplog):
    runs = compare({"own": partial(fedavg.app, objective=FailingAtFirst())}, [DATA], seeds=2, keep_going=True).runs
    assert runs[0].error and "earlier run has changed the attributes of FailingAtFirst" in caplog.text


def test_a_builder_is_called_as_often_beside_a_demo_as_alone():
    def count_calls(others):
        calls = []
        compare({**others, "own": lambda model, data, **given: calls.append(1) or fedavg.app(model, data, **given)})
        return len(calls)

    assert count_calls({"demo": "fedavg"}) == count_calls({})


def test_epochs_are_not_named_for_a_builder_that_counts_steps(caplog):
    def in_steps(model, data, **options):
        return fedavg.app(model, data, local_steps=2, **options)

    compare({"demo": "fedavg", "own": in_steps})
    assert "runs with" in caplog.text and "epochs" not in caplog.text


class Shrinking(Objective):
    beta: float = 1.0

    def penalty(self, net, inputs, outputs, context):
        return self.beta * outputs.square().mean()


class Other(Objective):
    tau: float = 1.0

    def penalty(self, net, inputs, outputs, context):
        return None


def test_a_sweep_of_a_field_skips_objectives_without_it(caplog):
    contenders = {"a": partial(fedavg.app, objective=Shrinking()), "b": partial(fedavg.app, objective=Other())}
    runs = compare(contenders, vary={"objective.beta": [0, 1]}).runs
    first, second, other = (run.points[-1].loss for run in runs)
    assert first == other != second
    assert "objective.beta applies to a, and not to b" in caplog.text


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    ("own", "options", "warns"),
    [
        (fedavg.app, {}, True),
        (lambda model, data, **options: fedavg.app(model, data, **options), {}, True),
        (partial(fedavg.app, fraction=0.5), {}, False),
        (lambda model, data, **options: fedavg.app(model, data, fraction=0.5, **options), {}, False),
        (lambda model, data, **options: gossip.app(model, data, **options), {}, False),
        (fedavg.app, {"fraction": 1.0}, False),
        ("fedsgd", {}, False),
    ],
)
def test_settings_that_only_a_demo_gets_are_named(own, options, warns, caplog):
    compare({"demo": "fedavg", "own": own}, lr=0.1, batch_size=4, epochs=1, **options)
    assert ("demo runs with fraction=0.5, but own with fraction=1.0" in caplog.text) == warns
    assert ("runs with" in caplog.text) == warns


def test_excluded_updates_are_counted(caplog):
    compare({"own": fedavg.app})
    assert "excluded" not in caplog.text
    compare({"own": fedavg.app}, [DATA, DATA, TensorDataset(X * torch.nan, DATA.tensors[1])])
    assert "own, seed 0: client3/trainer excluded from 3 rounds" in caplog.text
