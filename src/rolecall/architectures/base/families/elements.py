"""Elements from the model and the data that a builder was given."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from inspect import isfunction
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, cast

import numpy as np
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.model_checks import adapt_to_model, warn_of_unused_for_run
from rolecall.architectures.base.families.table_elements import table_element, table_test_element
from rolecall.architectures.base.training.testers import make_test_sets
from rolecall.core.annotations import signature_of
from rolecall.core.data_layout import needs_fitted
from rolecall.core.errors import ConfigError
from rolecall.core.randomness import PrivateRandom
from rolecall.learn import (
    DEFAULT_BATCH_SIZE,
    FULL_BATCH_SIZE,
    Dataset,
    Model,
    Partition,
    SiteTable,
    TorchModel,
    hold_out,
    read_site_table,
    shard,
    test_set,
)
from rolecall.learn.adapters.keras_model import (
    KerasModel,
    adopt_keras_model,
    find_dtype_policy,
    is_keras_model,
    making_model,
)
from rolecall.learn.data.classes import align_data, name_test_sets, read_site
from rolecall.learn.data.held_out import match_held_out
from rolecall.learn.data.items import dataset_of, loader_batch_size
from rolecall.learn.data.site_tables import parse_fitted
from rolecall.learn.data.tables import pool_single_table
from rolecall.learn.data.views import part_of

if TYPE_CHECKING:
    from torch import nn

    from rolecall.learn.data.items import AnyDataset as AnyDataset

    AnyModel: TypeAlias = "rc.ElementSpec | Model | nn.Module | Callable[..., Model | nn.Module]"
    _SiteData: TypeAlias = "AnyDataset | tuple[AnyDataset, AnyDataset]"
    AnyData: TypeAlias = "str | AnyDataset | SiteTable | Sequence[_SiteData] | Callable[..., _SiteData]"
    _Test: TypeAlias = "str | AnyDataset | SiteTable"
    AnyTest: TypeAlias = "_Test | Sequence[_Test] | Mapping[str, _Test]"
    AnyRole: TypeAlias = "type[rc.Role] | str | rc.RoleSpec"
else:
    AnyModel = AnyData = AnyDataset = AnyRole = AnyTest = Any

logger = logging.getLogger(__name__)


def model_element(model: AnyModel, data: object = None) -> rc.ElementSpec:
    """Return the element for a model: an `nn.Module` or its class, a `Model` or its class, or an element as it is.

    What is built from a class or factory starts from weights common to all roles; a module or `Model` that exists
    already is copied for each role, so that its weights are the first ones everywhere, in the next run too.
    If `data` is a `SiteTable`, a class or factory with a parameter `inputs` gets its size from the preprocessing.
    """
    if isinstance(data, SiteTable):
        return _with_fitted_size(model_element(model))
    if isinstance(model, rc.ElementSpec):
        return model
    model = _adapt(model)
    if _is_model(model) and isinstance(model, type):
        warn_of_unused_for_run(model)
        return rc.ElementSpec(class_=model)
    if not _is_model(model) and not callable(model):
        raise ConfigError("model", f"found {type(model).__name__}, expected an nn.Module, a Model or a class of either")
    policy = None if _is_model(model) or hasattr(model, "state_dict") else find_dtype_policy()
    return rc.ElementSpec(factory=made_model, options={"make": model} | ({"dtype_policy": policy} if policy else {}))


def made_model(make: Any, seed: int = 0, dtype_policy: str | None = None) -> Model:
    """Return a `Model` built from a module, its class, a factory of modules or `Model`s, or another `Model`."""
    if _is_model(make := _adapt(make)):
        return cast(Model, copy.deepcopy(make))
    if (isinstance(make, type) or hasattr(make, "state_dict")) and not hasattr(make, "compile_from_config"):
        return TorchModel(make, seed=seed)
    # These draws give the weights that a class would have from `TorchModel`.
    with PrivateRandom.of_purpose(seed, 0).drawing(once=True), making_model(dtype_policy):
        made = _adapt(make(), adopt_keras_model)
    warn_of_unused_for_run(made)
    return cast(Model, made) if _is_model(made) else TorchModel(lambda: made, seed=seed)


def _adapt(model: Any, wrap_keras: Callable[[Any], KerasModel] = KerasModel) -> Any:
    if hasattr(model, "get_params") and hasattr(model, "fit") and not hasattr(model, "parameters"):
        hint = "Wrap it: rolecall.learn.SklearnModel(estimator, inputs=..., classes=...)"
        raise ConfigError("model", "a scikit-learn estimator does not know the size of its weights", hint=hint)
    return wrap_keras(model) if is_keras_model(model) else model


def _with_fitted_size(element: rc.ElementSpec) -> rc.ElementSpec:
    make, options, given = element.class_ or element.factory, element.options, dict[str, Any]()
    if make is made_model:
        make, options, given = options["make"], {}, options
    if isinstance(make, partial) and not make.args:
        options, make = {**make.keywords, **options}, make.func
    has_signature = isinstance(make, type | partial) or isfunction(make)
    if not has_signature or "inputs" not in signature_of(cast(Any, make)).parameters:
        return element
    sized: dict[str, Any] = {**given, "make": make, "options": options}
    return structs.replace(element, class_=None, factory=make_sized_model, options=sized)


@needs_fitted
def make_sized_model(
    make: Any, options: dict[str, Any], fitted: str | None = None, seed: int = 0, dtype_policy: str | None = None
) -> Model:
    """Return `make(**options)` as a `Model`, with those of `inputs`, `classes` and `seed` that it takes and lacks."""
    preprocessing = parse_fitted(fitted)
    offered = {"inputs": preprocessing.inputs, "classes": len(preprocessing.classes) or 1, "seed": seed}
    taken = signature_of(make).parameters.keys() - getattr(make, "keywords", {})
    return made_model(
        partial(make, **{key: offered[key] for key in taken & offered.keys()} | options), seed, dtype_policy
    )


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
            hint = "Give one for each, or a single dataset to partition, such as read_tables(...).pool()"
            raise ConfigError("data", f"found {len(parts)} datasets for {clients} clients", hint=hint)
        if not parts:
            raise ConfigError("data", "there is no dataset", hint="Give one for each client")
        if empty := [number for number, part in enumerate(parts, 1) if not len(part)]:
            text = (
                "data: %d of %d datasets have no samples, such as that of client %d, which cannot train. Remove them."
            )
            logger.warning(text, len(empty), len(parts), empty[0])
        return rc.ElementSpec(factory=dataset_of, options={"given": {"$cycle": parts}}), len(parts)
    count = 10 if clients is None else clients
    if isinstance(data, SiteTable):
        return table_element(data), count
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


def validated_shard(
    dataset: AnyDataset, partition: Partition, index: int, of: int, seed: int = 0, *, is_personal: bool = False
) -> Dataset:
    """Return a client's `shard` of a dataset, with a part of the dataset's `held_out` as its held-out data.

    The parts are equal. With `is_personal`, they have the classes or users of each client's training data instead.
    """
    held_out: Any = getattr(dataset_of(dataset), "held_out", None)
    found: Any = shard(dataset, partition, index, of, seed)
    if is_personal:
        found.held_out = match_held_out(dataset, partition, index, of, seed)
    else:
        found.held_out = part_of(held_out, np.arange(index, len(held_out), of))
    return cast(Dataset, found)


def known_data(share: rc.ElementSpec) -> list[Any] | None:
    """Return the datasets, or their names, behind the element for the clients' data; None if only clients see them."""
    if "dataset" in share.options:
        return [share.options["dataset"]]
    return list(share.options["given"]["$cycle"]) if "given" in share.options else None


def may_hold_out(share: rc.ElementSpec) -> bool:
    """Return whether a client may bring held-out data of its own."""
    known = [] if share.factory is read_site_table else known_data(share)
    is_held_out = known is None or any(getattr(part, "held_out", None) is not None for part in known)
    return share.initialize is hold_out or (is_held_out and share.factory is not shard)


def test_element(data: AnyData, test: AnyTest | None) -> rc.ElementSpec | None:
    """Return the element for test data: what is given, or else the test part or `held_out` of one dataset, if any."""
    if test is None:
        test = data if isinstance(data, str) else getattr(data, "held_out", None)
    if test is None:
        return None
    if isinstance(data, SiteTable):
        return table_test_element(data, test)
    named = {name: each if isinstance(each, str) else dataset_of(each) for name, each in name_test_sets(test).items()}
    for name in (name for name, each in named.items() if not len(each)):
        logger.warning("test: %s has no samples, so the first test will fail. Remove it.", name or "the dataset")
    if "" in named:
        return rc.ElementSpec(factory=test_set, options={"dataset": named[""]})
    return rc.ElementSpec(factory=make_test_sets, options={"names": list(named), "datasets": list(named.values())})


class WorkloadElements(NamedTuple):
    """The elements for the model, the data of a client and the test data, and the number of clients."""

    model: rc.ElementSpec
    data: rc.ElementSpec
    test: rc.ElementSpec | None
    clients: int
    client_test: rc.ElementSpec | None = None

    @property
    def of_trainer(self) -> dict[str, rc.ElementSpec]:
        """The elements of a role that trains."""
        return {"model": self.model, "data": self.data} | ({"test_data": self.client_test} if self.client_test else {})

    @property
    def of_tester(self) -> dict[str, rc.ElementSpec]:
        """The elements of a role that holds a model, and tests it if there is test data."""
        return {"model": self.model} | ({"test_data": self.test} if self.test else {})


def has_personal_layers(model: AnyModel) -> bool:
    """Return whether some layers of a model stay with each client."""
    return getattr(model, "has_personal_layers", False) is True


def refuse_personal_layers(build: Build, others: str) -> None:
    """Raise `ConfigError` for personal layers in an architecture of gradients; `others` names some that train them."""
    if has_personal_layers(build.model):
        problem = "personal layers would never be trained, since clients only send gradients"
        raise ConfigError(build.name, problem, hint=f"Use {others}, or remove local=")


def prepare_workload(build: Build, *, has_server: bool = True) -> WorkloadElements:
    """Return the workload of a call, and adapt its default batch size to the data.

    If a server has no test data, or lacks the model's personal layers, every client holds out a part of its own. So
    do trainers with `has_personal_model`, for which there is no default test data.
    """
    adapt_to_model(build)
    trainer = build.architecture.roles["trainer"]
    has_own, tests_own = (getattr(trainer, name, False) for name in ("has_personal_model", "tests_on_client"))
    clients, nodes, is_personal = build["clients"], build.get("nodes"), has_personal_layers(build.model)
    if None not in (clients, nodes) and clients != nodes:
        raise ConfigError("clients", f"clients={clients} contradicts nodes={nodes}", hint="Give only `clients`")
    build.data = pool_single_table(build.data, clients or nodes)
    data, given = build.data, build["test"]
    if not isinstance(data, SiteTable):
        data, given = align_data(data, given, is_personal=is_personal)
    share, count = client_data(data, build["partition"], clients or nodes)
    if has_server and is_personal and given is not None and not tests_own:
        hint = "Remove test=; each client then holds out part of its own data"
        raise ConfigError("test", "the model has personal layers, which the server lacks", hint=hint)
    test = None if given is None and (has_own or (has_server and is_personal)) else test_element(data, given)
    share = _refer_to_partition(build, share, test)
    if share.factory is validated_shard and (has_own or is_personal):
        share = structs.replace(share, options={**share.options, "is_personal": True})
    if has_own or (has_server and test is None):
        share = structs.replace(share, initialize=hold_out)
    _adapt_batch_size(build, share)
    return WorkloadElements(
        model_element(build.model, data), share, None if tests_own else test, count, test if tests_own else None
    )


def _refer_to_partition(build: Build, share: rc.ElementSpec, test: rc.ElementSpec | None) -> rc.ElementSpec:
    """Return the element for the clients' data with `partition` as a parameter; warn of one that has no effect.

    The `held_out` of one dataset for all is divided among the clients, unless it serves as the `test` data.
    """
    if "partition" not in share.options:
        if build["partition"] != "iid":
            text = "partition: %s has no effect, since each client has its own data. Give one dataset to partition it."
            if isinstance(build.data, tuple) and len(known_data(share) or ()) == 2:
                text += " If the two are (train, test), give the second as test=."
            logger.warning(text, show(build["partition"]))
        return share
    has_held_out = getattr(share.options.get("dataset"), "held_out", None) is not None
    if has_held_out and share.factory is shard and (test is None or build["test"] is not None):
        share = structs.replace(share, factory=validated_shard)
    return structs.replace(share, options={**share.options, **build.refer("partition")})


def _adapt_batch_size(build: Build, share: rc.ElementSpec) -> None:
    """Replace a batch size that nobody has chosen by the `DataLoader`'s, or else by 32 or, for full batches, None.

    Where the builder cannot see one size for all clients, each client is told to look at its own data.
    """
    size = build.get("batch_size")
    if size is not DEFAULT_BATCH_SIZE and size is not FULL_BATCH_SIZE:
        return
    build.given.pop("batch_size", None)
    sizes = {None} if share.factory is read_site_table else set(map(loader_batch_size, known_data(share) or ()))
    if len(sizes) == 1:
        build.defaults["batch_size"] = sizes.pop() or (None if size is FULL_BATCH_SIZE else int(size))
    else:
        name = "FULL_BATCH_SIZE" if size is FULL_BATCH_SIZE else "DEFAULT_BATCH_SIZE"
        build.defaults["batch_size"] = {"$import": f"rolecall.learn:{name}"}


def show(value: object) -> str:
    """Return a class by its name, and any other value as its `repr`."""
    return value.__name__ if isinstance(value, type) else repr(value)


def _is_model(model: Any) -> bool:
    return all(hasattr(model, name) for name in ("fit", "evaluate", "parameters")) and not hasattr(model, "state_dict")
