"""A subclass of a released role may have an attribute named as an option or element that its base has gained."""

from __future__ import annotations

from importlib import import_module

import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import FedAvgM, Median
from tests.architectures.small import MODEL, SEED, shares

DATA = shares(6)
OWN = {"local_steps": 1, "fraction": 0.25, "rule": Median(), "optimizer": FedAvgM(0.5, 0.5)}


def run(app):
    return rc.run_sync(app, engine="sim").final


def build(name, **options):
    module = import_module(f"rolecall.architectures.{name}")
    return module.app(MODEL, DATA, rounds=2, batch_size=4, seed=SEED, test=DATA[2], **options)


def with_attributes(app, place, **values):
    base = next(specs[name].class_ for specs in app.roles.values() for name in specs if place.endswith(name))

    class Own(base):
        async def setup(self):
            await super().setup()
            vars(self).update(values)

    return rc.replace(app, place, Own)


def test_an_attribute_of_the_class_or_from_before_the_constructor_stays_the_subclasses_own():
    class InClass(fedavg.Trainer):
        local_steps = 3

    class Early(fedavg.Trainer):
        def __init__(self, batch_size=32):
            self.local_steps = 3
            super().__init__(batch_size=batch_size)

    for trainer in InClass, Early:
        assert trainer().local_steps == 3
        assert run(build("fedavg", trainer=trainer)) == run(build("fedavg"))


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("name", "place", "attributes", "options"),
    [
        ("fedavg", "client*/trainer", "local_steps", {}),
        ("fednova", "client*/trainer", "local_steps", {}),
        ("fedsgd", "server/aggregator", "rule", {}),
        ("hfl", "cell*/cell", "rule fraction", {}),
        ("etree", "node*/cluster1", "fraction", {}),
        ("asp", "server/coordinator", "fraction", {}),
        ("ps", "server/coordinator", "rule fraction", {}),
        ("pdp", "server/coordinator", "rule fraction", {"samples": 4}),
        ("fedasync", "server/coordinator", "optimizer fraction", {}),
        ("fedbuff", "server/coordinator", "rule fraction", {"buffer_size": 3}),
        ("fedat", "server/coordinator", "rule optimizer", {"tiers": 1}),
        ("hermes", "server/coordinator", "optimizer fraction", {"gate": False, "loss_weights": False}),
    ],
)
def test_the_base_does_not_read_it(name, place, attributes, options):
    app = build(name, **options)
    assert run(with_attributes(app, place, **{key: OWN[key] for key in attributes.split()})) == run(app)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("name", "place", "attribute", "options"),
    [
        ("diloco", "client*/trainer", "local_steps", {"local_steps": 3}),
        ("fedbuff", "server/coordinator", "optimizer", {"buffer_size": 3}),
        ("fedat", "server/coordinator", "fraction", {"tiers": 1}),
    ],
)
def test_the_base_still_reads_one_that_it_was_released_with(name, place, attribute, options):
    changed = {attribute: OWN[attribute]}
    assert run(with_attributes(build(name, **options), place, **changed)) == run(build(name, **options | changed))
