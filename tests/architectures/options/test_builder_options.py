"""Every keyword that a builder declares takes effect or is refused by name: with each packaged role, and by `--set`."""

from __future__ import annotations

import inspect
import json
import logging
import math
import re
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
from rolecall.architectures.base.building.architecture import COMMON_WORDS, ROLE_KINDS
from rolecall.architectures.dpsgd import AdaptThenCombine
from rolecall.architectures.scaffold import ControlledTrainer
from rolecall.core.options import constructor_options, type_of
from rolecall.errors import ApplicationFailed, ConfigError, ElementError
from rolecall.learn import (
    ArrayDataset,
    ClipNorm,
    EarlyStopping,
    FedAdam,
    FixedPlan,
    LogisticRegression,
    Median,
    Objective,
    TorchModel,
    shard,
)
from tests.architectures import families, generated
from tests.suites import SOAK

BUILDERS = {demo.module: import_module(f"rolecall.architectures.{demo.module}").app for demo in CATALOGUE.values()}
DECLARED = {name: builder.architecture for name, builder in BUILDERS.items()}
PEERS = [name for name, architecture in DECLARED.items() if generated.name_family(architecture) == "Peers"]


def samples(count, seed):
    x = np.random.default_rng(seed).normal(size=(count, 3)).astype(np.float32)
    return ArrayDataset(x, (x[:, 0] > 0).astype(np.int64))


DATA, TEST = samples(48, 0), samples(20, 1)
MODEL = TorchModel(lambda: nn.Linear(3, 2), momentum=0.5, seed=0)
DEEP = TorchModel(lambda: nn.Sequential(*(nn.Linear(3, 3) for _ in range(2)), nn.Linear(3, 2)), momentum=0.5, seed=0)
WITH_HEAD = ("fedrep", "moon")


class Tells(rc.Extension):
    async def setup(self):
        self.log(told=1)


class Leaves(rc.Extension, base.Worker):
    async def report(self, *args, **kwargs):
        await super().report(*args, **kwargs)
        if self.id.home.endswith("4"):
            self.leave()


class SmallOutputs(Objective):
    def penalty(self, net, inputs, outputs, context):
        return outputs.square().mean()


CHANGED = {
    "batch_size": 5,
    "clients": 5,
    "codec": "half",
    "deadline_s": 1e-6,
    "devices": [1, 0.2],
    "download": "bf16",
    "early_stopping": EarlyStopping(1, min_delta=1.0),
    "local_steps": 2,
    "main_metric": "max loss",
    "min_clients": 4,
    "min_clients_wait_s": 5.0,
    "mu": 0.9,
    "network": "lte",
    "nodes": 5,
    "objective": SmallOutputs(),
    "optimizer": FedAdam(),
    "partition": "dirichlet(1.0)",
    "privacy": "central(0, clip=0.01, noise_seed=1)",
    "quorum": 1.0,
    "rounds": 2,
    "rule": Median(),
    "secure": "secagg",
    "seed": 2,
    "server_network": "dsl",
    "sharing": "topk(0.5)",
    "test": samples(20, 2),
    "test_every": 2,
    "topology": "line",
    "transforms": [ClipNorm(0.001, on="client")],
    "upload": "topk(0.5)",
}
"""Values of the shared keywords for which `change_value` can derive none, or none that suits a short run."""

FIXED = {"clients", "devices", "early_stopping", "network", "nodes", "objective", "optimizer", "rule", "seed"}
FIXED |= {"server_network", "test", "transforms"}
"""Shared keywords that are no parameters, because they are objects or decide which nodes there are."""
ONCE_GIVEN = {"download": "none", "privacy": "none", "secure": "none", "test_every": 3, "upload": "none"}
ONCE_GIVEN |= {"min_clients": 1}
"""Keywords that are parameters only if the builder was given them, and a value for that."""
FAILING = ("deadline_s", "min_clients", "min_clients_wait_s", "quorum")
"""Keywords whose effect is on a run with a fault, which may then fail."""


def list_options(name):
    return [option for option in DECLARED[name].keywords if option not in ROLE_KINDS]


def choose_setting(name, option):
    """Return the keywords of a small run in which `option` can make a difference."""
    given = {"nodes" if option == "nodes" else "clients": 4, "rounds": 3, "test": TEST, "seed": 1}
    given |= {"rounds": 4, "test_every": 1} if name in PEERS else {}
    if option in ONCE_GIVEN and option in DECLARED[name].keywords:
        given.setdefault(option, ONCE_GIVEN[option])
    given |= {"min_clients_wait_s": {"min_clients": 4}, "mu": {"batch_size": 4}}.get(option, {})
    return given | families.NEEDS.get((name, "all"), {}) | families.NEEDS.get((name, option), {})


def build(name, option=None, **options):
    """Return a small application in which `option` can make a difference."""
    given, data = choose_setting(name, option) | options, DATA
    if option == "quorum":
        data = [shard(DATA, "iid", index, given["clients"]) for index in range(given["clients"])]
        data[0] = ArrayDataset(data[0].x * np.nan, data[0].y)
    if option in ("min_clients", "min_clients_wait_s"):
        trainer = given.get("trainer", DECLARED[name].roles["trainer"])
        trainer = trainer if isinstance(trainer, rc.RoleSpec) else rc.RoleSpec(trainer)
        given["trainer"] = structs.replace(trainer, extensions=[*trainer.extensions, Leaves])
    app = BUILDERS[name](DEEP if name in WITH_HEAD else MODEL, data, **given)
    if option == "deadline_s":
        app = structs.replace(app, nodes=dict.fromkeys(app.nodes, rc.NodeSpec(device="edge", network="wifi")))
    return app


def read_value(name, option):
    return choose_setting(name, option).get(option, DECLARED[name].keywords[option].default)


def list_types(name, option):
    annotation = type_of(option, DECLARED[name].keywords[option])
    return typing.get_args(annotation) or (annotation,)


def change_value(name, option):
    """Return another value for a keyword: from the tables, or else from its declaration."""
    if option in (listed := CHANGED | families.CHANGED.get(name, {})):
        return listed[option]
    declared, value = DECLARED[name].keywords[option], read_value(name, option)
    if isinstance(value, bool):
        return not value
    if declared.choices:
        return next(choice for choice in reversed(declared.choices) if choice != value)
    if int in list_types(name, option) and declared.minimum is not None:
        least = int(declared.minimum)
        return least + 1 if value == least or (value is None and least) else least
    assert isinstance(value, int | float) and value, f"add a value of {option} to CHANGED in the family of {name}"
    return value + 1 if isinstance(value, int) else value / 2


def format_override(option, value):
    if isinstance(value, float):
        return f"{option}={value:.9f}" if math.isfinite(value) else f"{option}=.{value}"
    return f"{option}={value if isinstance(value, str) and not value.isdigit() else json.dumps(value)}"


def observe(app, overrides=()):
    """Return all that can be seen of a run."""
    records = []
    try:
        history = rc.run_sync(app, engine="sim", overrides=overrides, observers=[records.append])
    except ApplicationFailed as failure:
        return f"failed: {failure}; {len(records)} records, until {max(getattr(r, 'time_s', 0) for r in records)} s"
    logged = [(metric.role, metric.time_s, repr(metric.values)) for metric in history.metrics]
    return history.digest, logged, sorted(history.states), history.main_metric, history.best_round


def build_or_complain(name, option, /, **options):
    """Return an application, or the error or the warning that says that a keyword would have no effect."""
    logger, log = logging.getLogger("rolecall"), BufferingHandler(100)
    logger.addHandler(log)
    try:
        app = build(name, option, **options)
    except ConfigError as error:
        return str(error)
    finally:
        logger.removeHandler(log)
    texts = (record.getMessage() for record in log.buffer)
    return next((text for text in texts if option in text.rpartition("has no effect")[0]), app)  # not of another one


def assert_no_parameter(app, option):
    with pytest.raises(ConfigError, match=f"no parameter '{option}'"):
        rc.expand(app, [f"{option}=1"])


def check_option(name, option, seen, **roles):
    """Assert that an option changes the run, and that `--set` does the same; return the error or warning if not.

    `seen` keeps the runs without the option, which most options share.
    """
    value, plain = change_value(name, option), build(name, option, **roles)
    app = build_or_complain(name, option, **roles, **{option: value})
    if isinstance(app, str):
        assert option in app
        if option in plain.parameters:  # it was given as "none", so the run must refuse it
            assert f"ConfigError: {option}: " in observe(plain, [format_override(option, value)])
        else:
            assert_no_parameter(plain, option)
        return app
    setting = repr(choose_setting(name, option)), option in FAILING and option
    if setting not in seen:
        seen[setting] = observe(plain)
    before, after = seen[setting], observe(app)
    assert before != after, f"{option} has no effect"
    if option not in FAILING:
        assert not isinstance(before, str), before
        assert not isinstance(after, str), after
    if option in {*FIXED, *families.FIXED.get(name, ())}:
        assert_no_parameter(plain, option)
    elif option in (*plain.parameters, "main_metric"):
        assert observe(plain, [format_override(option, value)]) == after
    else:  # it becomes a parameter when it is given
        assert option in DECLARED[name].on_request or read_value(name, option) is None, f"{option} is no parameter"
        assert_no_parameter(plain, option)
        if isinstance(value, bool):
            assert observe(app, [format_override(option, not value)]) == before
        else:
            other = "none" if isinstance(value, str) else value + 1 if isinstance(value, int) else value * 1.5
            assert observe(build(name, option, **roles, **{option: other}), [format_override(option, value)]) == after
    return None


def list_refused(name, options, **roles):
    """Check each option, and return those that are refused."""
    seen, refused, failures = {}, [], []
    for option in options:
        try:
            refused += [option] if check_option(name, option, seen, **roles) else []
        except (Exception, pytest.fail.Exception) as error:
            error.add_note(f"with {option}= of {name}")
            failures.append(error)
    if failures:
        raise BaseExceptionGroup(f"options of {name}", failures)
    return refused


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", BUILDERS)
def test_every_option_has_a_case(name):
    architecture = DECLARED[name]
    assert {*[*inspect.signature(BUILDERS[name]).parameters][2:]} == {*architecture.keywords, *architecture.refusals}
    for option in list_options(name):
        assert repr(change_value(name, option)) != repr(read_value(name, option)) or option == "test"
    assert {*families.CHANGED.get(name, ()), *families.FIXED.get(name, ())} <= architecture.keywords.keys()


@pytest.mark.sample(21)
@pytest.mark.parametrize("name", BUILDERS)
def test_every_option_takes_effect(name):
    options = list_options(name)
    if not SOAK and name not in ("fedavg", "dpsgd"):  # a sample of its options, and another for each builder
        options = options[[*BUILDERS].index(name) % 19 :: 19]
    has_server = len(rc.expand(build(name)).nodes) > 4
    refused = {*families.REFUSED.get(name, ()), *(() if has_server else ["server_network"])}
    assert set(list_refused(name, options)) == refused & set(options)


@pytest.mark.parametrize("name", BUILDERS)
def test_a_common_word_is_taken_or_refused_with_its_own_reason(name):
    architecture, plain = DECLARED[name], build(name)
    assert {*COMMON_WORDS, "objective", "transforms"} <= {*architecture.keywords, *architecture.refusals}
    for word, reason in architecture.refusals.items():
        assert word not in architecture.keywords
        if word in ROLE_KINDS:
            continue
        problem, _, advice = reason.partition(". ")
        assert not problem.startswith("no role") and advice, f"{word}: {reason}"
        value = {**CHANGED, "fraction": 0.5, "keep_optimizer": None}.get(word, 2)
        with pytest.raises(ConfigError, match=f"{architecture.name} does not take {word}=: {re.escape(problem)}"):
            # The value that the roles have anyway is accepted.
            build(name, **{word: not getattr(architecture.roles["trainer"], word, False) if value is None else value})
        assert word not in plain.parameters


@pytest.mark.parametrize("name", ["fednova", "scaffold", "qfedavg"])
def test_a_server_that_reads_more_than_updates_refuses_protection(name):
    assert {"privacy", "secure"} <= DECLARED[name].refusals.keys()


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", BUILDERS)
def test_a_misspelt_keyword_gets_a_suggestion(name):
    for option in (option for option in DECLARED[name].keywords if len(option) > 3):
        misspelt = option + option[-1]
        with pytest.raises(TypeError, match=f"unexpected keyword argument '{misspelt}'. Did you mean .*'{option}'"):
            build(name, **{misspelt: 1})


@pytest.mark.sample(70)
@pytest.mark.parametrize("kind", ROLE_KINDS)
@pytest.mark.parametrize("name", BUILDERS)
def test_a_role_is_used_or_refused(name, kind):
    architecture = DECLARED[name]
    if kind in architecture.refusals:
        reason = "does not take" if kind in architecture.refuses else "has no such role"
        with pytest.raises(ConfigError, match=f"{kind}: .* {reason}"):
            build(name, **{kind: base.RandomSelector})
        return
    role = {kind: rc.RoleSpec(architecture.roles[kind], extensions=[Tells])}
    if kind in families.REFUSED.get(name, ()):
        with pytest.raises(ConfigError, match=f"{kind} has no effect"):
            build(name, **role)
    app = build(name, kind, rounds=1, **role)
    assert rc.run_sync(app, engine="sim").last("told") == 1


@pytest.mark.integration
def test_the_typed_keywords_are_current():
    assert generated.KEYWORDS.read_text() == generated.render_keywords(), "run python -m tests.architectures.generated"


def test_the_manuals_table_of_keywords_is_current():
    advice = "run python -m tests.architectures.generated --manual"
    assert generated.MANUAL.read_text() == generated.render_manual(), advice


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


@pytest.mark.sample(27)
@pytest.mark.parametrize(
    ("name", "roles", "options", "refused"),
    ROLES,
    ids=["-".join([name, *(each.__name__ for each in classes_of(roles))]) for name, roles, *_ in ROLES],
)
def test_options_take_effect_with_packaged_roles(name, roles, options, refused):
    if SOAK:
        chosen_by_role = ["adapt_first"]  # see `test_adapt_first_is_the_worker_adapt_then_combine`
        chosen_by_role += ["fraction"] if "Median" in repr(roles) else []  # it refuses the two updates that are left
        options = [*options, *(each for each in list_options(name) if each not in (*options, *chosen_by_role))]
    found = list_refused(name, options, **roles)
    assert set(refused) <= set(found) if SOAK else found == refused


def test_adapt_first_is_the_worker_adapt_then_combine():
    expected = observe(build("dpsgd", adapt_first=True))
    assert observe(build("dpsgd", adapt_first=True, trainer=AdaptThenCombine)) == expected
    with pytest.raises(ConfigError, match="trainer= overrides adapt_first=True"):
        build("dpsgd", adapt_first=True, trainer=DECLARED["dpsgd"].roles["trainer"])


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
    of_options |= {base.Minimizing, base.Transforming}  # added by `objective` and `transforms`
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
"""Values that are invalid in every builder, whatever it declares."""


def list_invalid_values(name, option):
    """Return the values just outside the declared range of a keyword, and those of `INVALID`."""
    declared, number = DECLARED[name].keywords[option], float if float in list_types(name, option) else int
    step = 0.125 if number is float else 1
    bounds = (declared.minimum, -step), (declared.above, 0), (declared.maximum, step), (declared.below, 0)
    values = [number(bound + offset) for bound, offset in bounds if bound not in (None, math.inf)]
    values += [math.nan] if values and number is float else []
    return [*values, *(["nonsense"] if declared.choices else []), *INVALID.get(option, ())]


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", BUILDERS)
def test_a_value_out_of_range_is_refused_by_the_builder(name):
    for option in list_options(name):
        for value in list_invalid_values(name, option):
            with pytest.raises(ConfigError, match=f"{option} is {value!r}"):
                build(name, **{option: value})


@pytest.mark.sample(30)
@pytest.mark.parametrize("name", BUILDERS)
def test_a_value_out_of_range_is_refused_through_set_before_anything_is_trained(name):
    app, records = build(name), []
    for option in (option for option in list_options(name) if option in app.parameters):
        is_element = not any(option in constructor_options(role) for role in DECLARED[name].roles.values())
        error = (ConfigError, ElementError) if is_element else ConfigError
        for value in list_invalid_values(name, option)[0 if SOAK else -1 :]:
            with pytest.raises(error, match=f"{option} is {value!r}|{option}: .*{value!r}"):
                rc.run_sync(app, engine="sim", overrides=[format_override(option, value)], observers=[records.append])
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


HOLDING_OUT = ("ditto", "fedrep", "ifca", "local_only")


def loader(size):
    return DataLoader(TensorDataset(torch.tensor(DATA.x), torch.tensor(DATA.y)), size, shuffle=True)


def read_loader(index):
    return loader((6, 8)[index])


def batch_sizes(app, overrides=()):
    Counts.sizes.clear()
    rc.run_sync(app, engine="sim", seed=1, overrides=overrides)
    return Counts.sizes - {1, 2}  # a model is tried on a sample or two before it trains


@pytest.mark.sample(36)
@pytest.mark.parametrize("name", BUILDERS)
def test_the_batch_size_is_the_one_given_or_else_the_loaders(name):
    count = {"clients": 2, "rounds": 1, "test": TEST} | families.NEEDS.get((name, "loader"), {})
    net = nn.Sequential(Counts(3, 3), nn.Linear(3, 2)) if name in WITH_HEAD else Counts(3, 2)
    for data, own in ((loader(6), {6}), ([loader(6), loader(8)], {6, 8}), (read_loader, {6, 8})):
        app = BUILDERS[name](net, data, **count)
        assert batch_sizes(app) == own
    assert batch_sizes(app, ["batch_size=4"]) == {4}
    last = {14} if name in HOLDING_OUT else set()  # of the 38 samples that remain
    assert batch_sizes(BUILDERS[name](net, [loader(6)] * 2, batch_size=24, **count)) == {24, *last}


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
