"""The option `bad`, services and attributes of the first release's roles, star imports, and `targets`."""

from __future__ import annotations

import gc
import warnings
import weakref
from pathlib import Path

import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall import learn
from rolecall.architectures import adpsgd, base, etree, fedavg, fedsgd, hfl, wagma

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")

X = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
DATA = learn.ArrayDataset(X, (X[:, 0] > 0).astype(np.int64))


def build(architecture, **options):
    torch.manual_seed(0)
    return rc.expand(architecture.app(torch.nn.Linear(3, 2), DATA, test=DATA, rounds=2, seed=1, **options))


def change(app, name, options=(), **fields):
    def changed(spec):
        return structs.replace(spec, options={**spec.options, **dict(options)}, **fields)

    roles = {
        node: {key: changed(spec) if key == name else spec for key, spec in specs.items()}
        for node, specs in app.roles.items()
    }
    return structs.replace(app, roles=roles)


def run(app):
    return rc.run_sync(app, engine="sim", verify_messages=True)


class Poisoning(base.Trainer):
    async def train(self, params: rc.Tensors, round: int) -> learn.Update:
        update = await super().train(params, round)
        return structs.replace(update, params=params * float("nan")) if self.id.home.endswith("2") else update


class PoisoningGradients(base.GradientTrainer):
    async def gradient(self, params: rc.Tensors, round: int) -> learn.Gradient:
        found = await super().gradient(params, round)
        return structs.replace(found, values=found.values * float("nan")) if self.id.home.endswith("2") else found


POISONED = {
    "mean": lambda: (change(build(fedavg, clients=4), "trainer", class_=Poisoning), "aggregator"),
    "median": lambda: (
        change(build(fedavg, clients=4, rule=learn.Median()), "trainer", class_=Poisoning),
        "aggregator",
    ),
    "gradients": lambda: (change(build(fedsgd, clients=4), "trainer", class_=PoisoningGradients), "aggregator"),
    "tree": lambda: (change(build(etree, clusters=(4, 2), steps=(1, 1)), "leaf", class_=Poisoning), "cluster1"),
    "cells": lambda: (change(build(hfl, clients=8, cells=4), "trainer", class_=PoisoningGradients), "cell"),
}


@pytest.mark.parametrize("kind", POISONED)
def test_bad_fail_ends_the_run_and_otherwise_the_update_is_excluded(kind):
    app, aggregator = POISONED[kind]()
    with pytest.raises(rc.errors.ApplicationFailed, match=r"2/\w+: its update cannot be averaged.*`bad` is 'fail'"):
        run(change(app, aggregator, {"bad": "fail"}))
    for tolerant in (app, change(app, aggregator, {"bad": "drop"})):
        history = run(tolerant)
        assert history.final.isfinite() and "2/" in history.last("left_out")


def test_bad_fail_changes_nothing_while_updates_are_valid():
    app = build(fedavg, clients=4)
    assert run(change(app, "aggregator", {"bad": "fail"})).final == run(app).final


class Tripling(wagma.GroupAggregator):
    async def total(self, step: int, group: list[rc.RoleId]) -> wagma.GroupSum:
        found = await super().total(step, group)
        return wagma.GroupSum(found.params * 3, found.steps)


class TriplingTheMean(wagma.GroupAggregator):
    async def mean(self, step: int, group: list[rc.RoleId]) -> wagma.GroupMean:
        found = await super().mean(step, group)
        return wagma.GroupMean(found.params * 3, found.steps)


class CallingTotal(wagma.GroupAggregator):
    async def average(self, step: int) -> wagma.GroupMean:
        ranks = wagma.group_of(self.members.rank(self.id), step, self.size, len(self.members))
        found = await self.members.at(ranks[0]).total(step, [self.members.ids[rank] for rank in ranks])
        return wagma.GroupMean(found.params * 3 / len(found.steps), found.steps)


def test_total_can_be_called_and_overridden():
    app = build(wagma, nodes=4, size=2)
    wanted = run(change(app, "group", class_=TriplingTheMean)).final.flat
    assert not np.allclose(wanted, run(app).final.flat)
    for old in (Tripling, CallingTotal):
        np.testing.assert_allclose(run(change(app, "group", class_=old)).final.flat, wanted, rtol=1e-5)


class AddingByName(base.RoundHooks):
    adding: adpsgd.ExchangeAggregator = rc.one("aggregator")

    async def after_round(self, round, params):
        change = params * 0 + 1
        before = await self.adding.add(params, params)
        self.log(added=float(np.mean((await self.adding.add(change=change) - before).flat)))
        await super().after_round(round, params)


def test_add_takes_the_change_by_name():
    app = build(adpsgd, nodes=4, topology="ring")
    history = run(change(app, "worker", extensions=[base.Tester, AddingByName]))
    assert history.last("added") == pytest.approx(1.0)


class Idle(base.RoundCoordinator):
    async def round(self, round, params):
        self.log(found=len(self.trainers))
        return params


def test_a_client_tester_has_trainers_if_its_coordinator_has_none():
    app = build(fedavg, clients=4)
    spec = rc.RoleSpec(Idle, {"rounds": 1}, {"model": app.roles["server"]["coordinator"].elements["model"]})
    app = structs.replace(app, roles={**app.roles, "server": {"coordinator": spec}})
    assert run(change(app, "coordinator", extensions=[fedavg.ClientTester])).last("found") == 4
    with pytest.raises(AttributeError, match="nothing"):
        _ = fedavg.ClientTester().nothing


def test_a_star_import_binds_old_names_without_a_warning_and_keeps_the_programs_own():
    names = {"Status": "mine"}
    with warnings.catch_warnings(action="error"):
        exec("from rolecall import *", names)
    assert (names["Node"], names["RoleLost"], names["Status"]) == (rc.NodeSpec, rc.errors.RoleLost, "mine")
    assert "Node" not in rc.__all__
    with pytest.warns(DeprecationWarning):
        _ = rc.Node


def test_a_star_import_binds_all_that_it_did():
    lines = (Path(__file__).parent / "c2b6e31" / "surface.txt").read_text().splitlines()
    bound = {}
    for module, _, name in (line.split()[0].partition(":") for line in lines):
        if module not in bound:
            exec(f"from {module} import *", bound.setdefault(module, {}))
        assert "." in name or name in bound[module], (module, name)


class Own(torch.utils.data.Dataset):
    def __init__(self):
        self.reads, self.scale = 0, 1.0

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        self.reads += 1
        return torch.tensor(X[index]) * self.scale, int(DATA.y[index])


@pytest.mark.parametrize("make", [Own, lambda: torch.utils.data.DataLoader([Own()[at] for at in range(len(X))])])
def test_a_whole_data_set_has_targets(make):
    def train(module, loader, context):
        assert isinstance(loader.dataset, Own | list)
        assert np.array_equal(loader.dataset.targets, DATA.y)
        return {"positive": int(torch.tensor(loader.dataset.targets).sum())}

    own = make()
    app = fedavg.app(learn.TorchModel(torch.nn.Linear(3, 2), train=train), [own], test=DATA, rounds=2)
    assert run(app).last("train_positive") == DATA.y.sum()
    assert not hasattr(getattr(own, "dataset", own), "targets")


def test_the_copy_with_targets_is_lazy_keeps_its_state_and_follows_the_original():
    from rolecall.learn.data.items import ItemDataset
    from rolecall.learn.pytorch.loaders import _user_dataset

    own = Own()
    data = ItemDataset(own)
    first = _user_dataset(data)
    assert type(first) is Own and own.reads == first.reads == 0
    first[0]
    own.scale = 2.0
    assert vars(_user_dataset(data)).items() >= {"reads": 1, "scale": 2.0}.items()
    alive = weakref.ref(first)
    del data, first
    gc.collect()
    assert alive() is None


@pytest.mark.parametrize(
    ("role", "before"),
    [
        (base.CollectiveAggregator, ()),
        (base.GradientAggregator, (0.1,)),
        (base.LayeredCollectiveAggregator, (2, 1, 0.5, None)),
        (etree.Cluster, (2, 1, 0.5, None)),
        (hfl.Cell, (2, 0.1)),
    ],
)
def test_bad_may_be_given_by_position(role, before):
    assert role(*before, "drop").bad == "drop"


def test_other_old_arguments_may_be_given_by_position():
    assert etree.ETreeCoordinator(20, 5, 3).cluster == {"steps": 3}
    assert etree.Relocated(20, 5, {"steps": 4}).cluster == {"steps": 4}
    assert hfl.Cell(2, 0.1, 3).quorum == 3


def test_on_failed_may_be_given_by_position():
    app = rc.App(name="old", nodes={"a": rc.NodeSpec()})
    assert rc.NodeRole(app, print)._on_failed is print
