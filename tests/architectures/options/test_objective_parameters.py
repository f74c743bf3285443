"""The fields of an objective as parameters of the application, and objectives that are named by text."""

from __future__ import annotations

from functools import cached_property, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Literal

import pytest
import torch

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


class Caching(Objective):
    weight: float = 0.1
    teacher = None

    def __post_init__(self):
        self.layers, self.scales, self.loss = ["a"], torch.full([2], self.weight), torch.nn.MSELoss()
        self._weight = None

    @cached_property
    def half(self):
        return self.weight / 2

    def penalty(self, net, inputs, outputs, context):
        self._weight = self._weight or self.weight
        return (self._weight + self.half + self.scales[0]) * self.loss(outputs, torch.zeros_like(outputs))


def test_an_override_computes_derived_and_cached_values_again():
    objective = Caching(0.1)
    assert run(objective) != run(objective, "objective.weight=0.2") == run(Caching(0.2))


@pytest.mark.parametrize(
    ("name", "value"),
    [("teacher", torch.nn.Identity()), ("layers", ["b"]), ("scales", torch.ones(3)), ("loss", torch.nn.L1Loss())],
)
def test_an_override_that_would_drop_an_assigned_attribute_is_refused(name, value):
    objective = Caching()
    setattr(objective, name, value)
    with pytest.raises(rc.errors.RolecallError, match=f"would lose `{name}`"):
        run(objective, "objective.weight=0.2")


class Holding(Objective):
    make: object
    name: str = "held"
    weight: float = 0.1

    def __post_init__(self):
        setattr(self, self.name, self.make())

    def penalty(self, net, inputs, outputs, context):
        return self.weight * outputs.square().mean()


@pytest.mark.parametrize("name", ["held", "_held"])
@pytest.mark.parametrize("make", [lambda: torch.rand(2), lambda: {"a": [torch.rand(2)]}, lambda: torch.nn.Linear(2, 2)])
def test_an_override_that_would_draw_an_attribute_for_each_client_is_refused(make, name):
    with pytest.raises(rc.errors.RolecallError, match=f"would get another `{name}`"):
        run(Holding(make, name), "objective.weight=0.2")


@pytest.mark.parametrize("change", [lambda net: torch.nn.init.ones_(net.bias), lambda net: net.eval()])
def test_an_override_that_would_reset_a_module_is_refused(change):
    objective = Holding(lambda: torch.nn.BatchNorm1d(2))
    change(objective.held)
    with pytest.raises(rc.errors.RolecallError, match="would lose `held`"):
        run(objective, "objective.weight=0.2")


def test_an_override_accepts_attributes_that_are_constructed_alike():
    def make():
        seeded = torch.rand(2, generator=torch.Generator().manual_seed(1))
        return [seeded, seeded * torch.nan, torch.nn.BatchNorm1d(2), torch.Generator(), lambda: 0, seeded.add, {1}]

    assert run(Holding(make), "objective.weight=0.2") == run(Holding(make, weight=0.2))


def ramp(end):
    return lambda round: end * round


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "make",
    [
        ramp,
        lambda number: partial(max, number),
        lambda number: torch.utils.data.TensorDataset(torch.full([2], number)),
        lambda number: SimpleNamespace(loss=torch.nn.MSELoss(), scale=torch.full([2], number)),
        lambda number: torch.nn.Sequential(torch.nn.Tanh() if number == 1 else torch.nn.Sigmoid()),
        torch.nn.LazyLinear,
    ],
)
def test_an_override_looks_inside_an_attribute(make):
    objective = Holding(lambda: make(1))
    assert run(objective, "objective.weight=0.2") == run(Holding(int, weight=0.2))
    objective.held = make(2)
    with pytest.raises(rc.errors.RolecallError, match="would lose `held`"):
        run(objective, "objective.weight=0.2")


class Deriving(ProximalTerm):
    other: float | None = None

    def __post_init__(self):
        self.other = 10 * self.mu if self.other is None else self.other


def test_an_override_warns_of_a_field_that_was_derived_from_the_old_value(caplog):
    assert run(Deriving(0.1, 3.0), "objective.mu=0.5") == run(Deriving(0.5, 3.0))
    assert run(Deriving(0.1), "objective.mu=0.5", "objective.other=5") == run(Deriving(0.5))
    assert "`other`" not in caplog.text
    run(Deriving(0.1), "objective.mu=0.5")
    assert caplog.text.count("`other`") == 1


class Capped(Objective):
    limit: float | None = None
    label: str | None = None
    file: Path | None = None
    mode: Literal["l1", "l2"] | None = None

    def on_start(self, net, context):
        SEEN.append((self.limit, self.label or self.file or self.mode))


SEEN = []


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("limit=none", (None, None)),
        ("limit=inf", (float("inf"), None)),
        ("label=inf", (None, "inf")),
        ("label='0'", (None, "0")),
        ("mode=none", (None, None)),
        ("file=none", (None, None)),
        ("label=none", (None, "none")),
        ("mode=l1", (None, "l1")),
        ("file=a.pt", (None, Path("a.pt"))),
    ],
)
def test_text_is_converted_to_the_type_of_a_field(override, expected):
    SEEN.clear()
    run(Capped(), f"objective.{override}")
    assert set(SEEN) == {expected}


@pytest.mark.parametrize("override", ["limit=0,5", "limit=true", "mode=l3", "label=1.10"])
def test_text_that_is_no_value_of_the_field_is_refused(override):
    with pytest.raises(
        rc.errors.RolecallError, match=rf"Capped.{override.partition('=')[0]}: found .*, expected .*None"
    ):
        run(Capped(), f"objective.{override}")


class Limited(Capped):
    weight: float = 0.5


@pytest.mark.parametrize("text", ["null", "None", "~"])
def test_an_override_removes_a_number_only_from_an_optional_field(text):
    SEEN.clear()
    run(Limited(limit=2.0), f"objective.limit={text}")
    assert set(SEEN) == {(None, None)}
    with pytest.raises(rc.errors.RolecallError, match=r"Limited.weight: found None, expected float\.?$"):
        run(Limited(), f"objective.weight={text}")


@pytest.mark.parametrize("objectives", [[None, Limited()], [Limited(), None]])
def test_a_sweep_over_objectives_says_where_their_fields_are_set(objectives):
    vary = {"objective": objectives, "objective.weight": [0.1, 0.2]}
    with pytest.raises(ConfigError, match="give each its own values"):
        rc.compare([fedavg], model=small_net(), data=SITES, test=SITES[0], rounds=1, vary=vary)
