"""The fields of an objective as parameters of the application, and objectives that are named by text."""

from __future__ import annotations

from functools import cached_property

import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.comparing.workload import packaged
from rolecall.errors import ConfigError
from rolecall.learn import ArrayDataset, Objective, ProximalTerm
from tests.architectures.conftest import small_net, small_shards

SITES = [ArrayDataset(x, y, 3) for x, y in small_shards()[:2]]


def build(objective):
    return fedavg.app(small_net(), SITES, test=SITES[0], rounds=1, batch_size=5, seed=1, objective=objective)


def run(objective, *overrides):
    return rc.run_sync(build(objective), engine="sim", overrides=overrides).final


def test_fields_are_set_by_name():
    given = ProximalTerm(0.1)
    expected = run(ProximalTerm(2))
    assert run(given, "objective.mu=2") == expected != run(given)
    assert run([Objective(), given], "objective.1.mu=2") == expected
    assert run("rolecall.learn:ProximalTerm(2)") == expected


def test_the_command_line_names_an_objective_and_sets_its_field():
    app = packaged("fedavg", overrides=["objective=rolecall.learn:ProximalTerm(0.5)", "objective.mu=2"])
    assert app.parameters["objective"] == {"mu": 2}


def test_a_comparison_sweeps_a_field():
    options = {"objective": ProximalTerm(), "test": SITES[0], "rounds": 2, "batch_size": 5, "seeds": 1, "points": 1}
    found = rc.compare(["fedavg", "fedprox"], small_net(), SITES, vary={"objective.mu": [3]}, **options)
    assert "fedprox objective.mu=3" in str(found)


def test_an_object_with_its_own_constructor_has_no_parameters():
    class Doubled(ProximalTerm):
        def __init__(self, mu):
            super().__init__(2 * mu)

    assert "objective" not in build(Doubled(1.0)).parameters


def test_text_names_only_objectives():
    with pytest.raises(ConfigError, match="is not a class"):
        build("os:getcwd()")


class Selective(Objective):
    weight: float = 0.1
    layers = ()

    def __post_init__(self):
        self.half, self.center = self.weight / 2, None

    @cached_property
    def factor(self):
        return self.half

    def penalty(self, net, inputs, outputs, context):
        chosen = [each for name, each in net.named_parameters() if name.endswith(self.layers)]
        return self.factor * sum((each - (self.center or 0)).square().sum() for each in chosen) if chosen else None


def test_an_override_keeps_assigned_attributes_and_computes_derived_ones_again(caplog):
    def train(weight, *overrides):
        objective = Selective(weight)
        objective.layers, objective.center = ("weight",), 0.5
        assert objective.factor == weight / 2
        app = fedavg.app(rc.learn.MLP, "digits", clients=2, rounds=1, local_steps=3, objective=objective, seed=1)
        return rc.run_sync(app, overrides=overrides).digest

    assert train(0.1, "objective.weight=0.2") == train(0.2) != train(0.1)
    assert "keeps `center`, `layers`" in caplog.text
