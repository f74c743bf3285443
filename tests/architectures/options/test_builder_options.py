"""Every option of every builder takes effect or is refused by name: with each packaged role, and through `--set`."""

from __future__ import annotations

import inspect
import logging
import math
import os
import typing
from importlib import import_module
from logging.handlers import BufferingHandler

import numpy as np
import pytest
import torch
from msgspec import structs
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall import wire
from rolecall.architectures import CATALOGUE, allreduce, base, etree, fedavg, fednova, fedprox, fedsgd, gossip, hfl
from rolecall.architectures.adpsgd import ExchangeAggregator
from rolecall.architectures.dpsgd import AdaptThenCombine
from rolecall.architectures.scaffold import ControlledTrainer
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import (
    ArrayDataset,
    EarlyStopping,
    FedAdam,
    FixedPlan,
    LogisticRegression,
    Median,
    TorchModel,
    shard,
)
from tests.architectures import families

SOAK = "ROLECALL_SOAK" in os.environ
BUILDERS = {demo.module: import_module(f"rolecall.architectures.{demo.module}").app for demo in CATALOGUE.values()}
PEERS = [name for name, build in BUILDERS.items() if "node[1-10]" in build(LogisticRegression, "digits").nodes]
PEERS.remove("etree")


def samples(count, seed):
    x = np.random.default_rng(seed).normal(size=(count, 3)).astype(np.float32)
    return ArrayDataset(x, (x[:, 0] > 0).astype(np.int64))


DATA, TEST = samples(48, 0), samples(20, 1)
MODEL = TorchModel(lambda: nn.Linear(3, 2), momentum=0.5, seed=0)


class Tells(rc.Extension):
    async def setup(self):
        self.log(told=1)


def options_of(name):
    """Return the options of a builder, from its signature."""
    found = []
    for key, parameter in list(inspect.signature(BUILDERS[name]).parameters.items())[2:]:
        if parameter.kind is not parameter.VAR_KEYWORD:
            found.append(key)
        elif unpacked := typing.get_args(typing.get_type_hints(BUILDERS[name])[key]):
            found += typing.get_type_hints(unpacked[0])
        else:
            found += options_of("fedavg")
    return [option for option in dict.fromkeys(found) if not option.startswith("min_clients")]  # they need a loss


CHANGED = {
    "adapt_first": True,
    "batch_size": 5,
    "bipartite": True,
    "cells": 3,
    "clients": 5,
    "clusters": (3,),
    "deadline_s": 1e-6,
    "devices": [1, 0.2],
    "download": "bf16",
    "early_stopping": EarlyStopping(1, min_delta=1.0),
    "epochs": 2,
    "fanout": 3,
    "fraction": 0.5,
    "keep_optimizer": True,
    "kind": "tree",
    "local_steps": 2,
    "lr": 0.03,
    "mu": 0.9,
    "network": "lte",
    "nodes": 5,
    "optimizer": FedAdam(),
    "organize_every": 1,
    "partition": "dirichlet(1.0)",
    "period_s": 2.0,
    "privacy": "central(0, clip=0.01, noise_seed=1)",
    "quorum": 1.0,
    "relocate": True,
    "rounds": 2,
    "rule": Median(),
    "secure": "secagg",
    "seed": 2,
    "server_network": "dsl",
    "size": 2,
    "steps": 3,
    "tau": 2,
    "test": samples(20, 2),
    "test_every": 2,
    "topology": "line",
    "tries": 0,
    "upload": "topk(0.5)",
}
"""A value for each option, other than its default. A builder's new option needs one."""

ROLE_OPTIONS = ("trainer", "aggregator", "selector")
FIXED = {"adapt_first", "bipartite", "cells", "clients", "clusters", "devices", "kind", "network", "nodes", "relocate"}
"""Options that decide which nodes and roles there are."""
ONCE_GIVEN = {"download": "none", "privacy": "none", "secure": "none", "test_every": 3, "upload": "none"}
"""Options that are parameters only if the builder was given them."""
NO_PARAMETERS = {*FIXED, "early_stopping", "optimizer", "rule", "seed", "server_network", "test"}


def build(name, option=None, **options):
    """Return a small application in which `option` can make a difference."""
    given = {
        "nodes" if option == "nodes" else "clients": 4,
        "rounds": 4 if name in PEERS else 3,
        "test": TEST,
        "seed": 1,
    }
    given |= {"test_every": 1} if name in PEERS else {}
    given |= {"organize_every": 2} if option == "relocate" else {}
    given |= {option: ONCE_GIVEN[option]} if option in ONCE_GIVEN and option not in given else {}
    given |= families.NEEDS.get((name, "all"), {})
    given |= families.NEEDS.get((name, option), {})
    data = DATA
    if option == "quorum":
        data = [shard(DATA, "iid", index, 4) for index in range(4)]
        data[0] = ArrayDataset(data[0].x * np.nan, data[0].y)
    if option == "mu":
        given["batch_size"] = 4  # the first step is at the global model
    app = BUILDERS[name](MODEL, data, **(given | options))
    if option == "deadline_s":
        app = structs.replace(app, nodes=dict.fromkeys(app.nodes, rc.NodeSpec(device="edge", network="wifi")))
    return app


def observe(app, overrides=()):
    """Return all that can be seen of a run."""
    try:
        history = rc.run_sync(app, engine="sim", overrides=overrides)
    except ApplicationFailed as failure:
        return f"failed: {failure}"
    logged = [(metric.role, metric.time_s, repr(metric.values)) for metric in history.metrics]
    return history.digest, logged, sorted(history.states)


def changed_value(name, option):
    return (CHANGED | families.CHANGED.get(name, {}))[option]


def check_option(name, option, seen, **roles):
    """Assert that an option changes the run, and that `--set` does the same; return the error or warning if not.

    `seen` keeps the runs without the option, which most options share.
    """
    value = changed_value(name, option)
    plain = build(name, option, **roles)
    logger, log = logging.getLogger("rolecall.architectures"), BufferingHandler(100)
    logger.addHandler(log)
    try:
        app = build(name, option, **roles, **{option: value})
        complaint = next((text for record in log.buffer if "has no effect" in (text := record.getMessage())), None)
    except ConfigError as error:
        complaint = str(error)
    finally:
        logger.removeHandler(log)
    if complaint is not None:
        assert option in complaint
        with pytest.raises(ConfigError, match=f"no parameter '{option}'"):
            rc.expand(plain, [f"{option}=1"])
        return complaint
    is_special = option in ("deadline_s", "mu", "nodes", "quorum", "relocate", *ONCE_GIVEN)
    is_special |= (name, option) in families.NEEDS
    setting = option if is_special else None
    if setting not in seen:
        seen[setting] = observe(plain)
    before, after = seen[setting], observe(app)
    assert before != after, f"{option} has no effect"
    if option not in ("quorum", "deadline_s"):
        assert not isinstance(before, str) and not isinstance(after, str), (before, after)
    if option in (*NO_PARAMETERS, *families.FIXED[name]) or (name == "etree" and option in ("steps", "organize_every")):
        with pytest.raises(ConfigError, match=f"no parameter '{option}'"):
            rc.expand(plain, [f"{option}=1"])
    else:
        text = f"{value:.7f}" if isinstance(value, float) else value
        assert observe(plain, [f"{option}={text}"]) == after
    return None


@pytest.mark.parametrize("name", BUILDERS)
def test_every_option_has_a_case(name):
    assert set(options_of(name)) <= {*CHANGED, *ROLE_OPTIONS, *families.CHANGED.get(name, ())}


@pytest.mark.timeout(120)
@pytest.mark.parametrize("name", BUILDERS)
def test_every_option_takes_effect(name):
    options = [option for option in options_of(name) if option not in ROLE_OPTIONS]
    if not SOAK and name not in ("fedavg", "dpsgd"):  # a sample of its options, and another for each builder
        options = options[[*BUILDERS].index(name) % 13 :: 13]
    if "server_network" in options and len(rc.expand(build(name)).nodes) == 4:  # peers have no server
        options.remove("server_network")
    seen = {}
    refused = {option for option in options if check_option(name, option, seen)}
    assert refused == set(options) & set(families.REFUSED.get(name, ["local_steps"] if name == "allreduce" else []))


@pytest.mark.sample(4)
@pytest.mark.parametrize("kind", ROLE_OPTIONS)
@pytest.mark.parametrize("name", BUILDERS)
def test_a_role_is_used_or_refused(name, kind):
    names = {
        "trainer": ("trainer", "worker", "leaf"),
        "aggregator": ("aggregator", "cluster1"),
        "selector": ("selector",),
    }
    specs = [spec for roles in build(name).roles.values() for role, spec in roles.items() if role in names[kind]]
    if not specs:
        with pytest.raises(ConfigError, match=f"{kind}: .* has no such role"):
            build(name, **{kind: base.RandomSelector})
        return
    app = build(name, rounds=1, **{kind: rc.RoleSpec(specs[0].class_, extensions=[Tells])})
    assert rc.run_sync(app, engine="sim").last("told") == 1


# ------------------------------------------------------------------------------------------------------ packaged roles

PROBED = rc.RoleSpec(base.Trainer, extensions=[base.TrainingTimeProber])
TRAINING = ("lr", "epochs", "batch_size", "keep_optimizer")
PLANNED = ["lr", "epochs", "batch_size"]
ROLES = [
    ("fedavg", {"trainer": base.Trainer}, TRAINING, []),
    ("fedavg", {"trainer": base.PlannedTrainer}, TRAINING, PLANNED),
    ("fedavg", {"trainer": base.LayeredPlannedTrainer}, TRAINING, PLANNED),
    ("fedavg", {"trainer": fedprox.ProximalTrainer}, TRAINING, []),
    ("fedavg", {"trainer": fednova.CountingTrainer}, TRAINING, []),
    ("fedavg", {"trainer": ControlledTrainer}, TRAINING, []),
    ("fedavg", {"trainer": rc.RoleSpec(base.Trainer, {"lr": 0.5})}, TRAINING, ["lr"]),
    ("fedavg", {"trainer": rc.RoleSpec(base.Trainer, extensions=[base.DataReporter])}, TRAINING, []),
    ("fedavg", {"selector": base.RandomSelector}, ["fraction"], []),
    ("fedavg", {"selector": base.CyclicSelector}, ["fraction"], []),
    ("fedavg", {"selector": base.LossSelector}, ["fraction"], []),
    ("fedavg", {"selector": base.FastestSelector, "trainer": PROBED}, ["fraction", *TRAINING], []),
    ("fedavg", {"selector": rc.RoleSpec(base.CyclicSelector, {"fraction": 0.75})}, ["fraction"], ["fraction"]),
    ("fedavg", {"aggregator": base.CollectiveAggregator}, ["rule", "optimizer"], []),
    ("fedavg", {"aggregator": rc.RoleSpec(base.CollectiveAggregator, elements={"rule": Median()})}, ["rule"], ["rule"]),
    ("fedprox", {"trainer": rc.RoleSpec(fedprox.ProximalTrainer, {"mu": 0.5})}, ["mu", "lr"], ["mu"]),
    ("fedsgd", {"trainer": base.ContinuousTrainer}, ["lr", "batch_size"], []),
    ("fedsgd", {"selector": base.LossSelector}, ["fraction"], []),
    ("fedsgd", {"aggregator": base.GradientAggregator}, ["lr"], []),
    ("hfl", {"trainer": base.GradientTrainer}, ["lr", "batch_size"], []),
    ("etree", {"trainer": base.LayeredPlannedTrainer}, PLANNED, PLANNED),
    ("etree", {"aggregator": etree.Cluster}, ["steps", "quorum", "relocate"], ["relocate"]),
    ("gossip", {"aggregator": gossip.PushAggregator}, ["fanout"], []),
    ("adpsgd", {"aggregator": ExchangeAggregator}, ["tries", "bipartite"], []),
    ("dpsgd", {"trainer": AdaptThenCombine}, ["lr", "local_steps"], []),
    ("dpsgd", {"trainer": rc.RoleSpec(AdaptThenCombine, {"lr": 0.5})}, ["lr"], ["lr"]),
    ("allreduce", {"aggregator": allreduce.ButterflyAllReduce}, ["lr", "kind"], ["kind"]),
    ("wagma", {"aggregator": allreduce.RingAllReduce}, ["tau"], []),
]
"""A builder, roles for it, the options that these roles are concerned with, and which of them are refused."""


def classes_of(roles):
    specs = [role if isinstance(role, rc.RoleSpec) else rc.RoleSpec(role) for role in roles.values()]
    return [each for spec in specs for each in (spec.class_, *spec.extensions)]


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("name", "roles", "options", "refused"),
    ROLES,
    ids=["-".join([name, *(each.__name__ for each in classes_of(roles))]) for name, roles, *_ in ROLES],
)
def test_options_take_effect_with_packaged_roles(name, roles, options, refused):
    if SOAK:
        options = [*options, *(each for each in options_of(name) if each not in (*options, *ROLE_OPTIONS))]
    seen = {}
    found = [option for option in options if check_option(name, option, seen, **roles)]
    assert set(refused) <= set(found) if SOAK else found == refused


def test_every_packaged_role_has_a_case():
    kinds = (base.Trainer, base.GradientTrainer, base.ClientSelector, base.UpdateAggregator, rc.Extension)
    packaged = {
        each for name in base.__all__ if inspect.isclass(each := getattr(base, name)) and issubclass(each, kinds)
    }
    covered = {each for _, roles, *_ in ROLES for each in classes_of(roles)}
    bases = {base.ClientSelector, base.UpdateAggregator, base.LayeredCollectiveAggregator}
    of_options = {base.EarlyStopper, base.PeerEarlyStopper}  # `early_stopping` adds these, and privacy the next
    of_options |= {base.PrivateRounds, base.PrivateTraining, base.SecretSampling, base.SecureTraining}
    of_options |= {base.BackgroundClientTester, base.ShardClient, base.ShardCoordinator} & packaged
    of_options |= {base.MinimumGuard, base.LeafMinimumGuard}  # added by `min_clients`
    assert packaged - covered == bases | of_options


def with_configurator(app, **options):
    app = rc.replace(app, "client*/trainer", rc.RoleSpec(base.Trainer, extensions=[base.DataReporter]))
    app = rc.replace(app, "server/coordinator", rc.RoleSpec(base.Coordinator, extensions=[base.PerClientSettings]))
    configurator = rc.RoleSpec(base.EpochsByData, {"samples": 24, **options})
    return structs.replace(app, roles={**app.roles, "server": {**app.roles["server"], "configurator": configurator}})


def test_a_configurator_keeps_the_settings_that_it_does_not_choose():
    expected = observe(build("fedavg", epochs=2, lr=0.03, batch_size=5))[0]
    assert observe(with_configurator(build("fedavg", lr=0.03, batch_size=5)))[0] == expected
    assert observe(with_configurator(build("fedavg"), lr=0.03, batch_size=5))[0] == expected


def test_the_loss_selector_sees_the_cells_of_hfl():
    app = build("hfl", rounds=2, selector=rc.RoleSpec(base.LossSelector, {"fraction": 0.5}))
    assert len({metric.role for metric in rc.run_sync(app).metrics if "trained" in metric.values}) == 4


def test_a_worker_keeps_its_own_defaults_for_what_was_not_given():
    class Small(AdaptThenCombine):
        def __init__(self, rounds, lr, deadline_s, test_every, batch_size=5):
            super().__init__(rounds, 1, batch_size, lr, test_every, deadline_s)

    assert observe(build("dpsgd", trainer=Small)) == observe(build("dpsgd", adapt_first=True, batch_size=5))


def test_a_partition_of_data_that_are_divided_already_is_reported(caplog):
    for data in ([DATA, TEST], lambda index: DATA):
        for builder in (fedavg.app, gossip.app):
            caplog.clear()
            assert "partition" not in builder(MODEL, data, partition="dirichlet(0.1)").parameters
            assert "partition: 'dirichlet(0.1)' has no effect" in caplog.text


def test_a_parameter_of_ones_own_with_the_name_of_an_option_leaves_the_option_alone(tmp_path):
    def rates(app, *overrides):
        roles = rc.expand(app, overrides).roles
        return roles["client1"]["trainer"].options["lr"], roles["client2"]["trainer"].options["lr"]

    built = fedavg.app(LogisticRegression, "digits", clients=2, lr=0.05)
    changed = structs.replace(built, parameters={**built.parameters, "lr": 1.0})
    assert rates(changed) == (1.0, 1.0)
    own = rc.replace(changed, "client2/trainer", lr="${lr}")
    rc.save(own, tmp_path / "app.yaml")
    assert rates(own) == rates(rc.load(tmp_path / "app.yaml")) == (0.05, 1.0)
    assert rates(own, "lr=2.0") == (0.05, 2.0)


def test_a_replaced_option_cannot_be_overridden_without_effect():
    app = rc.replace(build("fedavg"), "client*/trainer", lr=0.5)
    with pytest.raises(ConfigError, match="no parameter 'lr'"):
        rc.expand(app, ["lr=0.01"])
    roles = rc.expand(rc.replace(build("fedavg"), "client1/trainer", lr=0.5), ["lr=0.01"]).roles
    assert [roles[f"client{number}"]["trainer"].options["lr"] for number in (1, 2)] == [0.5, 0.01]


# ------------------------------------------------------------------------------------------------------- invalid values

INVALID = {
    "batch_size": [0],
    "deadline_s": [0, -1.0, math.nan],
    "epochs": [0],
    "fanout": [0],
    "fraction": [0.0, 1.5, math.nan],
    "local_steps": [0],
    "lr": [-0.1, math.nan, math.inf],
    "mu": [-1.0, math.nan, math.inf],
    "period_s": [-1.0, math.nan],
    "quorum": [-1, 1.5, 0.0, math.nan],
    "rounds": [-1],
    "steps": [0],
    "tau": [0],
    "test_every": [0],
    "tries": [-1],
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", BUILDERS)
def test_invalid_values_are_refused_before_anything_is_trained(name):
    app, records = build(name), []
    for option in sorted(INVALID.keys() & app.parameters.keys()):
        for value in INVALID[option]:
            with pytest.raises(ConfigError, match=f"{option} is {value}"):
                build(name, **{option: value})
        text = str(value).replace("nan", ".nan").replace("inf", ".inf")
        with pytest.raises(ConfigError, match=f"{option} is {value}"):
            rc.run_sync(app, engine="sim", overrides=[f"{option}={text}"], observers=[records.append])
    assert not [record for record in records if "trained" in getattr(record, "values", ())]


def test_an_invalid_value_in_a_file_is_refused(tmp_path):
    rc.save(fedavg.app(rc.ElementSpec("rolecall.learn:MLP"), "digits", clients=2, lr=0.25), tmp_path / "app.yaml")
    (tmp_path / "app.yaml").write_text((tmp_path / "app.yaml").read_text().replace("0.25", "-0.25"))
    with pytest.raises(ConfigError, match=r"lr is -0\.25"):
        rc.run_sync(tmp_path / "app.yaml")


def test_a_learning_rate_of_zero_is_allowed():
    assert rc.run_sync(build("fedavg", lr=0.0, clients=1)).final == MODEL.parameters()


def test_keep_optimizer_is_refused_through_set_too():
    app = fedavg.app(TorchModel(nn.Linear(3, 2), train=lambda net, loader, context: None), DATA, clients=2, rounds=1)
    with pytest.raises(ApplicationFailed, match="keep_optimizer: the model has a custom training function"):
        rc.run_sync(app, overrides=["keep_optimizer=true"])


# ----------------------------------------------------------------------------------------------------------- batch size


class Counts(nn.Linear):
    sizes: typing.ClassVar = set()

    def forward(self, x):
        if self.training and torch.is_grad_enabled():
            self.sizes.add(len(x))
        return super().forward(x)


def loader(size):
    return DataLoader(TensorDataset(torch.tensor(DATA.x), torch.tensor(DATA.y)), size, shuffle=True)


def read_loader(index):
    return loader((6, 8)[index])


def batch_sizes(app, overrides=()):
    Counts.sizes.clear()
    rc.run_sync(app, engine="sim", seed=1, overrides=overrides)
    return Counts.sizes - {1, 2}  # a model is tried on a sample or two before it trains


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", BUILDERS)
def test_the_batch_size_is_the_one_given_or_else_the_loaders(name):
    count = {"clients": 2, "rounds": 1, "test": TEST} | families.NEEDS.get((name, "loader"), {})
    for data, own in ((loader(6), {6}), ([loader(6), loader(8)], {6, 8}), (read_loader, {6, 8})):
        app = BUILDERS[name](Counts(3, 2), data, **count)
        assert batch_sizes(app) == own
    assert batch_sizes(app, ["batch_size=4"]) == {4}
    assert batch_sizes(BUILDERS[name](Counts(3, 2), [loader(6)] * 2, batch_size=24, **count)) == {24}


def test_without_a_loader_the_defaults_hold():
    options = {"clients": 1, "rounds": 1, "test": TEST}
    assert batch_sizes(fedavg.app(Counts(3, 2), lambda index: DATA, **options)) == {32, 16}
    assert batch_sizes(fedsgd.app(Counts(3, 2), lambda index: DATA, **options)) == {48}
    assert batch_sizes(hfl.app(Counts(3, 2), loader(6), cells=1, batch_size=None, **options)) == {48}
    assert batch_sizes(fedavg.app(Counts(3, 2), loader(6), batch_size=32, **options)) == {32, 16}


def test_plans_probes_and_configurators_follow_the_loader():
    options = {"clients": 2, "rounds": 1, "test": TEST}
    planned = rc.RoleSpec(base.PlannedTrainer, elements={"plan": FixedPlan(steps=2)})
    assert batch_sizes(fedavg.app(Counts(3, 2), read_loader, trainer=planned, **options)) == {6, 8}
    probed = fedavg.app(Counts(3, 2), read_loader, trainer=PROBED, selector=base.FastestSelector, **options)
    assert batch_sizes(probed) == {6, 8}
    assert batch_sizes(with_configurator(fedavg.app(Counts(3, 2), read_loader, **options))) == {6, 8}


def test_a_step_with_the_default_batch_size_can_be_sent():
    step = FixedPlan().next(1, [])
    assert wire.decode(wire.encode(step), type(step)) == step
