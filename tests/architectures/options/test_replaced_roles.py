"""A role of the user's changes neither another role's settings nor, without a word, the algorithm."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import (
    cosgd,
    diloco,
    ditto,
    dpsgd,
    epidemic,
    fedavg,
    feddyn,
    fednova,
    fedprox,
    fedrep,
    ifca,
    moon,
    qfedavg,
    scaffold,
)
from rolecall.architectures.base import ClientSelector
from rolecall.learn import MLP


def build(module=fedavg, **options):
    return module.app(MLP, "digits", clients=3, rounds=2, local_steps=2, seed=1, **options)


class Stepping(fedavg.Aggregator):
    lr: float = rc.option(1.0, "the server's step")


class Mixup(fedavg.Trainer):
    alpha: float = rc.option(0.9, "the parameter of mixup")
    temperature: float = rc.option(4.0, "that of distillation")


@pytest.mark.parametrize(
    ("module", "given", "name"),
    [
        (fedavg, {"aggregator": Stepping}, "Stepping.lr"),
        (feddyn, {"trainer": Mixup}, "Mixup.alpha"),
        (moon, {"trainer": Mixup}, "Mixup.temperature"),
    ],
)
def test_an_option_with_the_name_of_another_parts_keyword_stays_separate(module, given, name, caplog):
    assert rc.run_sync(build(module, **given)).digest == rc.run_sync(build(module)).digest
    assert f"does not set {name}" in caplog.text


def test_a_role_spec_sets_such_an_option(caplog):
    app = build(aggregator=rc.RoleSpec(Stepping, {"lr": 0.5}))
    assert app.parameters["lr"] == 0.1 and app.roles["server"]["aggregator"].options == {"lr": 0.5}
    assert not caplog.text


@pytest.mark.parametrize(
    ("module", "place", "role"),
    [(module, "client*/trainer", Mixup) for module in (ditto, fedrep, fedprox, diloco)]
    + [(module, "server/coordinator", fedavg.Coordinator) for module in (ifca, scaffold, fednova, qfedavg, feddyn)],
)
def test_replace_warns_of_a_class_that_turns_a_variant_into_fedavg(module, place, role, caplog):
    rc.replace(build(module), place, role)
    assert caplog.text.count(f"{role.__name__} is not derived from") == 1


class OwnDitto(ditto.DittoTrainer): ...


class First(ClientSelector):
    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        return clients[:1]


def test_replace_does_not_warn_of_subclasses_and_alternatives(caplog):
    app = rc.replace(build(ditto), "client*/trainer", OwnDitto)
    rc.replace(app, "client*/trainer", ditto.DittoTrainer)
    rc.replace(app, "client*/trainer", lr=0.2)
    for selector in fedavg.CyclicSelector, First:
        rc.replace(app, "server/selector", selector)
    assert not caplog.text


def test_a_sibling_class_and_a_builders_keyword_get_the_warning_too(caplog):
    rc.replace(build(ditto), "client*/trainer", fedprox.ProximalTrainer)
    build(cosgd, topology="ring", trainer=dpsgd.DPSGDNode)
    assert "ProximalTrainer is not derived from" in caplog.text and "DPSGDNode is not derived from" in caplog.text


class WithConstructor(fedavg.Aggregator):
    def __init__(self, lr: float = 1.0):
        self.lr = lr


def test_a_keyword_that_does_not_reach_a_constructor_gets_a_warning(caplog):
    build(aggregator=WithConstructor)
    assert not caplog.text
    build(aggregator=WithConstructor, lr=0.3)
    assert "does not set WithConstructor.lr" in caplog.text


class Patient(epidemic.ListeningNode):
    listen_s = 0.7


def test_a_default_applies_where_a_keyword_chooses_the_replaced_class(caplog):
    assert build(epidemic, mode="timeout", fanout=2, trainer=Patient).parameters["listen_s"] == 0.7
    assert not caplog.text
