"""Roles and elements from a model and data, for the builders of architectures."""

from __future__ import annotations

import copy
import dataclasses
import logging
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias, TypedDict, TypeVar, cast

import numpy as np
from msgspec import UNSET, structs

import rolecall as rc
from rolecall.app import importing
from rolecall.app.hardware import Devices as Devices
from rolecall.app.hardware import Networks as Networks
from rolecall.app.hardware import with_hardware
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building.parameters import BuilderParameters, check_ranges
from rolecall.architectures.base.building.ranges import warn_of_no_effect
from rolecall.architectures.base.rounds.min_clients import with_min_clients
from rolecall.architectures.base.training.stoppers import EarlyStopper
from rolecall.architectures.base.training.testers import (
    ClientTester,
    ClientValidator,
    LeafValidator,
    OnDemandValidator,
    Tester,
    limit_tests,
    make_test_interval,
    make_test_sets,
)
from rolecall.architectures.base.training.trainers import GradientTrainer, LocalTester
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.randomness import PrivateRandom
from rolecall.learn import (
    DEFAULT_BATCH_SIZE,
    FULL_BATCH_SIZE,
    Dataset,
    EarlyStopping,
    LearningRate,
    Model,
    Partition,
    ServerOptimizer,
    TorchModel,
    hold_out,
    shard,
    test_set,
)
from rolecall.learn.data.classes import align_data, name_test_sets, read_site
from rolecall.learn.data.items import dataset_of, loader_batch_size
from rolecall.learn.data.views import part_of

if TYPE_CHECKING:
    from torch import nn

    from rolecall.learn.data.items import AnyDataset as AnyDataset

    AnyModel: TypeAlias = "rc.ElementSpec | Model | nn.Module | Callable[[], Model | nn.Module]"
    _SiteData: TypeAlias = "AnyDataset | tuple[AnyDataset, AnyDataset]"
    AnyData: TypeAlias = "str | AnyDataset | Sequence[_SiteData] | Callable[..., _SiteData]"
    AnyTest: TypeAlias = "str | AnyDataset | Sequence[str | AnyDataset] | Mapping[str, str | AnyDataset]"
    AnyRole: TypeAlias = "type[rc.Role] | str | rc.RoleSpec"
else:
    AnyModel = AnyData = AnyDataset = AnyRole = AnyTest = Any

logger = logging.getLogger(__name__)


# ----------------------------------------------------------------------------------------------------------- workloads

T = TypeVar("T")


def model_element(model: AnyModel) -> rc.ElementSpec:
    """Return the element for a model: an `nn.Module` or its class, a `Model` or its class, or an element as it is.

    What is built from a class or factory starts from weights common to all roles; a module or `Model` that exists
    already is copied for each role, so that its weights are the first ones everywhere, in the next run too.
    """
    if isinstance(model, rc.ElementSpec):
        return model
    if _is_model(model) and isinstance(model, type):
        return rc.ElementSpec(class_=model)
    if not _is_model(model) and not callable(model):
        raise ConfigError("model", f"found {type(model).__name__}, expected an nn.Module, a Model or a class of either")
    return rc.ElementSpec(factory=made_model, options={"make": model})


def made_model(make: Any, seed: int = 0) -> Model:
    """Return a `Model` built from a module, its class, a factory of modules or `Model`s, or another `Model`."""
    if _is_model(make):
        return cast(Model, copy.deepcopy(make))
    if isinstance(make, type) or hasattr(make, "state_dict"):
        return TorchModel(make, seed=seed)
    with PrivateRandom.of_purpose(seed, 0).drawing(once=True):  # the weights that a class would have from `TorchModel`
        made = make()
    return cast(Model, made) if _is_model(made) else TorchModel(lambda: made, seed=seed)


def client_data(data: AnyData, partition: Partition, clients: int | None) -> tuple[rc.ElementSpec, int]:
    """Return the element for the data of a client, for the pattern that names all of them, and how many there are.

    Args:
        data: one dataset for each client; or one for all, or its name, to be partitioned; or a function that reads
            those of a client, and takes its `index` from 0.
        partition: how; see `rolecall.learn.partition`.
        clients: how many parts.
    """
    if isinstance(data, Sequence) and not isinstance(data, str):
        parts = [dataset_of(part) for part in cast("Sequence[object]", data)]
        if clients is not None and clients != len(parts):
            raise ConfigError("data", f"found {len(parts)} datasets for {clients} clients", hint="Give one for each")
        if not parts:
            raise ConfigError("data", "there is no dataset", hint="Give one for each client")
        return rc.ElementSpec(factory=dataset_of, options={"given": {"$cycle": parts}}), len(parts)
    count = 10 if clients is None else clients
    check_ranges("data", clients=count)
    if callable(data):
        return rc.ElementSpec(factory=own_data, options={"read": data, "index": "$ordinal"}), count
    shared = {"dataset": data if isinstance(data, str) else dataset_of(data), "partition": partition}
    return rc.ElementSpec(factory=shard, options={**shared, "index": "$ordinal", "of": "$count"}), count


def own_data(read: Callable[..., Any], index: int, seed: int = 0) -> Dataset:
    """Return the data that a function loads for a client; raise `ConfigError` if it is not a dataset.

    The function gets its own random number generators, since other clients may be training at the same time.
    """
    with PrivateRandom.of_purpose(seed, index).drawing(once=True):
        return read_site(read, index)


def validated_shard(dataset: AnyDataset, partition: Partition, index: int, of: int, seed: int = 0) -> Dataset:
    """Return a client's `shard` of a dataset, with an equal part of the dataset's `held_out` as its held-out data."""
    held_out: Any = getattr(dataset_of(dataset), "held_out", None)
    found: Any = shard(dataset, partition, index, of, seed)
    found.held_out = part_of(held_out, np.arange(index, len(held_out), of))
    return cast(Dataset, found)


def _known_data(share: rc.ElementSpec) -> list[Any] | None:
    """Return the datasets, or their names, behind the element for the clients' data; None if only clients see them."""
    if "dataset" in share.options:
        return [share.options["dataset"]]
    return list(share.options["given"]["$cycle"]) if "given" in share.options else None


def may_hold_out(share: rc.ElementSpec) -> bool:
    """Return whether a client may bring held-out data of its own."""
    known = _known_data(share)
    is_held_out = known is None or any(getattr(part, "held_out", None) is not None for part in known)
    return is_held_out and share.factory is not shard


def default_batch_size(share: rc.ElementSpec, *, full: bool = False) -> Any:
    """Return the batch size where the builder was given none: the `DataLoader`'s, or else 32, or with `full` None.

    Where the builder cannot see one size for all clients, the result tells each client to look at its own data.
    """
    known = _known_data(share)
    sizes = {loader_batch_size(part) for part in known or ()}
    if len(sizes) == 1:
        return sizes.pop() or (None if full else int(DEFAULT_BATCH_SIZE))
    return {"$import": "rolecall.learn:FULL_BATCH_SIZE" if full else "rolecall.learn:DEFAULT_BATCH_SIZE"}


def refer_to_batch_size(batch_size: int | None, share: rc.ElementSpec, parameters: BuilderParameters) -> dict[str, Any]:
    """Return the option `batch_size` of a trainer, from that of its builder."""
    if batch_size is DEFAULT_BATCH_SIZE or batch_size is FULL_BATCH_SIZE:
        parameters.defaults["batch_size"] = default_batch_size(share, full=batch_size is FULL_BATCH_SIZE)
        return parameters.refer_to({}, "batch_size")
    return parameters.refer(batch_size=batch_size)


def refer_to_partition(
    share: rc.ElementSpec, common: Settings, parameters: BuilderParameters, test: rc.ElementSpec | None
) -> rc.ElementSpec:
    """Return the element for the clients' data with `partition` as a parameter; warn of one that has no effect.

    The `held_out` of one dataset for all is divided among the clients, unless it serves as the `test` data.
    """
    partition = common.get("partition", "iid")
    if "partition" not in share.options:
        if partition != "iid":
            text = "partition: %s has no effect, since each client has its own data. Give one dataset to partition it."
            logger.warning(text, _shown(partition))
        return share
    has_held_out = getattr(share.options.get("dataset"), "held_out", None) is not None
    if has_held_out and share.factory is shard and (test is None or common.get("test") is not None):
        share = structs.replace(share, factory=validated_shard)
    return structs.replace(share, options={**share.options, **parameters.refer(partition=partition)})


def test_element(data: AnyData, test: AnyTest | None) -> rc.ElementSpec | None:
    """Return the element for test data: what is given, or else the test part or `held_out` of one dataset, if any."""
    if test is None:
        test = data if isinstance(data, str) else getattr(data, "held_out", None)
    if test is None:
        return None
    named = {name: each if isinstance(each, str) else dataset_of(each) for name, each in name_test_sets(test).items()}
    if "" in named:
        return rc.ElementSpec(factory=test_set, options={"dataset": named[""]})
    return rc.ElementSpec(factory=make_test_sets, options={"names": list(named), "datasets": list(named.values())})


def server_optimizer(optimizer: Any) -> ServerOptimizer | None:
    """Return what a builder was given for the server; raise `ConfigError` for an optimizer of clients."""
    if optimizer is not None and (not isinstance(optimizer, ServerOptimizer) or hasattr(optimizer, "zero_grad")):
        hint = "Set the clients' optimizer on their model: TorchModel(Net, optimizer='adamw')"
        raise ConfigError("optimizer", f"{_shown(optimizer)} is not a server optimizer such as FedAdam()", hint=hint)
    return instance("optimizer", optimizer)


def instance(name: str, value: T) -> T:
    """Return what a builder was given as `name`; raise `ConfigError` for a class in the place of an object of it."""
    if isinstance(value, type):
        raise ConfigError(name, f"{_shown(value)} is a class", hint=f"Pass an instance: {value.__name__}()")
    return value


def _shown(value: object) -> str:
    return value.__name__ if isinstance(value, type) else repr(value)


def _is_model(model: Any) -> bool:
    return all(hasattr(model, name) for name in ("fit", "evaluate", "parameters")) and not hasattr(model, "state_dict")


# ----------------------------------------------------------------------------------------------------------- federated


class Settings(TypedDict, total=False):
    """Options that every builder takes.

    `lr` is the learning rate, or a function of the round (from 1). `partition` splits one dataset among the clients
    (`iid`, see `rolecall.learn.partition`). `test` is the data that models are tested on, by default the test split
    of a named dataset; a list or a dict has several, each with its own metrics.
    `trainer`, `aggregator` and `selector` replace the architecture's own roles of that
    kind: a class, or a `RoleSpec` with its options and elements. `early_stopping` ends the run when its tests no longer
    improve: an `EarlyStopping`, or an int for its patience.

    `clients` (10) is the number of nodes that hold data. The model is tested every `test_every` rounds, and after the
    last. `devices` and `network` are the clients' hardware on the engine `sim`: a profile (`"phone"`, `"lte"`), a mix
    (`"edge-mixed"`), or a list with an entry for each client, which is repeated if it is shorter. A device can also be
    a speed relative to `edge`, as in `devices=[1, 1, 0.2]`. A client gets the same hardware in every architecture.
    `server_network` (`lan`) is the network profile of all other nodes.
    """

    clients: int | None
    devices: Devices | None
    network: Networks | None
    server_network: str | None
    test_every: int
    rounds: int
    lr: LearningRate
    test: AnyTest | None
    partition: Partition
    seed: int | None
    early_stopping: EarlyStopping | int | None
    trainer: AnyRole | None
    aggregator: AnyRole | None
    selector: AnyRole | None


class Federated(Settings, total=False):
    """Options of the builders with a server: see `fedavg.app`."""

    quorum: int | float
    deadline_s: float | None
    min_clients: int | float | None
    min_clients_wait_s: float


def check_options(given: Mapping[str, Any], declared: Any, builder: str = "app()") -> None:
    """Raise `TypeError` for an option that a builder does not take, as Python does for one that is not in `**`."""
    known = typing.get_type_hints(declared)
    if unknown := next((name for name in given if name not in known), None):
        raise TypeError(f"{builder} got an unexpected keyword argument {unknown!r}.{nearest(unknown, known)}")


def role_class(role: AnyRole) -> Any:
    """Return the class of a role that a builder was given."""
    return importing.load(role.class_ if isinstance(role, rc.RoleSpec) else role, "role", ())


def with_roles(
    app: rc.App,
    given: Settings,
    *,
    trainer: str = "client*/trainer",
    aggregator: str = "server/aggregator",
    selector: str = "server/selector",
    defaults: Mapping[str, Any] | None = None,
) -> rc.App:
    """Return an application with the roles that its builder was given; the others say where their places are.

    It also applies `devices` and `network`, with the nodes of `trainer` as the clients, and `test_every`. `defaults`
    are the builder's, where they differ from those of its own roles.
    """
    for kind, place, role in (
        ("trainer", trainer, given.get("trainer")),
        ("aggregator", aggregator, given.get("aggregator")),
        ("selector", selector, given.get("selector")),
    ):
        if role is None:
            continue
        name = place.partition("/")[2].rstrip("*")
        if not any(known.startswith(name) for specs in app.roles.values() for known in specs):
            raise ConfigError(kind, f"{app.name} has no such role", hint=f"Remove {kind}=")
        changed = rc.replace(app, place, role)
        for node, specs in app.roles.items():
            for name in specs:
                _require_taken(app, changed, node, name, defaults or {})
        app = changed
    if (test_every := given.get("test_every")) is not None:
        app = with_test_every(app, test_every)
    clients, server_network = trainer.partition("/")[0], given.get("server_network")
    return with_hardware(
        app, given.get("devices"), given.get("network"), server_network=server_network, clients=clients
    )


def with_test_every(app: rc.App, test_every: int) -> rc.App:
    """Return an application whose testers skip rounds; a role with an option `test_every` does that by itself."""
    check_ranges(app.name, test_every=test_every)
    parameters = BuilderParameters(app.name)

    def change(spec: rc.RoleSpec) -> rc.RoleSpec:
        is_tested = any(issubclass(role_class(each), Tester | ClientTester) for each in spec.extensions)
        if not is_tested or "test_every" in spec.options:
            return spec
        if "test_every" in signature_of(role_class(spec)).parameters:
            return structs.replace(spec, options={**spec.options, **parameters.refer(test_every=test_every)})
        if test_every == 1:
            return spec
        element = rc.ElementSpec(factory=make_test_interval, options=parameters.refer(test_every=test_every))
        return structs.replace(spec, elements={**spec.elements, "test_interval": element})

    roles = {key: {name: change(spec) for name, spec in specs.items()} for key, specs in app.roles.items()}
    return with_fields(app, roles=roles, parameters={**app.parameters, **parameters.values})


def count_clients(clients: int | None, common: Settings) -> int | None:
    """Return the number of clients: a builder's own argument, such as `nodes`, or else the option `clients`."""
    given = common.get("clients")
    if None not in (clients, given) and clients != given:
        raise ConfigError("clients", f"clients={given} contradicts nodes={clients}", hint="Give only `clients`")
    return given if clients is None else clients


def _require_taken(app: rc.App, changed: rc.App, node: str, name: str, defaults: Mapping[str, Any]) -> None:
    """Raise `ConfigError` where a role lacks what its builder was given for the role before; warn if it overrides it.

    An option with its default value counts as not given.
    """
    before, after = app.roles[node][name], changed.roles[node][name]
    signature = signature_of(cast("type[rc.Role]", before.class_)).parameters
    given = {key: app.parameters[key] if value == f"${{{key}}}" else value for key, value in before.options.items()}
    given = {key: value for key, value in given.items() if value != defaults.get(key, signature[key].default)}
    objects = [key for key, element in before.elements.items() if element.value is not UNSET and key != "model"]
    lost = [key for key in given if key not in after.options] + [key for key in objects if key not in after.elements]
    shown = _shown(after.class_)
    if lost:
        problem = f"{shown} does not take {', '.join(lost)}, which would have no effect"
        raise ConfigError(f"{node}/{name}", problem, hint=f"Add these parameters to {shown}, or remove the options")
    twice = [key for key, value in given.items() if after.options[key] not in (before.options[key], value)]
    twice = [key for key in twice if key not in changed.parameters]  # else another role still uses the builder's
    twice += [key for key in objects if after.elements[key].value is not before.elements[key].value]
    if twice:
        text = "%s/%s: the RoleSpec of %s overrides the builder's %s, which has no effect."
        logger.warning(text, node, name, shown, ", ".join(twice))


def with_early_stopping(
    role: rc.RoleSpec, stopper: type[rc.Role], common: Settings, parameters: BuilderParameters
) -> rc.RoleSpec:
    """Return the role that runs the rounds with the extension `stopper`, if the builder was given `early_stopping`."""
    given = instance("early_stopping", common.get("early_stopping"))
    if given is None:
        return role
    rule = given if isinstance(given, EarlyStopping) else EarlyStopping(given)
    if type(rule) is EarlyStopping:
        rounds, every = (
            parameters.values.get("rounds"),
            common.get("test_every", parameters.values.get("test_every", 1)),
        )
        if isinstance(rounds, int) and isinstance(every, int) and 0 < rounds <= rule.patience * every:
            reason = f"rounds={rounds} with test_every={every} gives too few tests"
            warn_of_no_effect("early_stopping", f"patience={rule.patience}", reason, "Test more often, or lower it")
        parameters.values["early_stopping"] = values = dataclasses.asdict(rule)
        element = rc.ElementSpec(EarlyStopping, options={name: f"${{early_stopping.{name}}}" for name in values})
    else:
        element = rc.ElementSpec(value=rule)
    elements = {**role.elements, "early_stopping": element}
    return structs.replace(role, elements=elements, extensions=[*role.extensions, stopper])


def federated_data(
    model: AnyModel, data: AnyData, clients: int | None, common: Settings, parameters: BuilderParameters | None = None
) -> tuple[rc.ElementSpec, int, rc.ElementSpec | None]:
    """Return the element for the data of a client, the number of clients, and the test data of the server.

    Without test data, or with personal layers, which the server lacks, every client holds out a part of its own.
    """
    check_options(common, Federated)
    is_personal = getattr(model, "has_personal_layers", False) is True
    data, given = align_data(data, common.get("test"), is_personal=is_personal)
    share, count = client_data(data, common.get("partition", "iid"), count_clients(clients, common))
    if is_personal and given is not None:
        hint = "Remove test=; each client then holds out part of its own data"
        raise ConfigError("test", "the model has personal layers, which the server lacks", hint=hint)
    test = None if is_personal and given is None else test_element(data, given)
    if parameters is not None:
        share = refer_to_partition(share, common, parameters, test)
    return (share if test else structs.replace(share, initialize=hold_out)), count, test


def coordinator(
    class_: type[rc.Role],
    options: Mapping[str, Any],
    model: AnyModel,
    test: rc.ElementSpec | None,
    *,
    tester: type[ClientTester] = ClientTester,
    extensions: Sequence[type[rc.Role]] = (),
) -> rc.RoleSpec:
    """Return the role that runs the rounds; the server tests each model, or, without test data, the clients do."""
    elements = {"model": model_element(model)} | ({"test_data": test} if test else {})
    return rc.RoleSpec(class_, options, elements, [Tester if test else tester, *extensions])


def with_validation(
    role: rc.RoleSpec, share: rc.ElementSpec, common: Settings, *, in_tree: bool = False
) -> rc.RoleSpec:
    """Return a coordinator that has the clients test what they hold out, even where it has test data of its own.

    A trainer of the user's that is no `LocalTester` is not asked.
    """
    if Tester not in role.extensions or not may_hold_out(share):
        return role
    if (trainer := common.get("trainer")) is not None:
        added = trainer.extensions if isinstance(trainer, rc.RoleSpec) else ()
        if not any(issubclass(role_class(each), LocalTester | GradientTrainer) for each in (trainer, *added)):
            if _known_data(share) is not None:
                logger.warning("trainer: held-out data is not used for testing; add the extension LocalTester")
            return role
    flat = OnDemandValidator if _known_data(share) is None else ClientValidator
    return structs.replace(role, extensions=[*role.extensions, LeafValidator if in_tree else flat])


def clients_test(coordinator: rc.RoleSpec) -> bool:
    """Return whether a coordinator asks its clients for tests."""
    return any(issubclass(role_class(each), ClientTester) for each in coordinator.extensions)


def with_test_limits(role: rc.RoleSpec, limits: Mapping[str, Any]) -> rc.RoleSpec:
    """Return the coordinator of a tree with the quorum and deadline of the lowest layer for the tests of its leaves."""
    if not clients_test(role):
        return role
    element = rc.ElementSpec(factory=limit_tests, options=limits)
    return structs.replace(role, elements={**role.elements, "test_limits": element})


def federation(
    name: str,
    server: Mapping[str, rc.RoleSpec],
    trainer: rc.RoleSpec,
    clients: int,
    rounds: int,
    common: Settings,
    parameters: BuilderParameters | None = None,
) -> rc.App:
    """Return an application of a node `server`, with a coordinator, and a node with a trainer for each client."""
    parameters = parameters or BuilderParameters(name)
    parameters.refer(rounds=rounds)
    first = with_min_clients(server["coordinator"], common, clients, parameters)
    if "data" in trainer.elements:
        first = with_validation(first, trainer.elements["data"], common)
    if clients_test(first) and issubclass(role_class(trainer), GradientTrainer):
        trainer = structs.replace(trainer, extensions=list(dict.fromkeys([*trainer.extensions, LocalTester])))
    server = {**server, "coordinator": with_early_stopping(first, EarlyStopper, common, parameters)}
    members = f"client[1-{clients}]"  # and no other node that is added to the application
    app = rc.App(
        name=name,
        parameters=parameters.values,
        nodes={"server": rc.NodeSpec(), members: rc.NodeSpec()},
        roles={"server": server, members: {"trainer": trainer}},
        relationships={"server": {"trainers": "client*/trainer"}},
        start="server/coordinator.run",
        model="server/coordinator",
        seed=common.get("seed"),
    )
    return with_roles(app, common, defaults=parameters.defaults)
