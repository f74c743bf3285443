"""Evaluation of the models that a run has left."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from inspect import getattr_static
from itertools import combinations, count, islice
from statistics import fmean
from typing import Any, Final

import msgspec

from rolecall.app.importing import reference
from rolecall.app.resolution import deployment
from rolecall.app.seeding import replace_elements
from rolecall.app.spec import App, ElementSpec
from rolecall.architectures.base import ClientTester, HeldOutTester
from rolecall.architectures.base.families.elements import has_personal_layers, validated_shard
from rolecall.architectures.base.training.local import count_samples
from rolecall.architectures.base.training.model_needs import STEPS
from rolecall.architectures.ifca import ClusterTrainer
from rolecall.architectures.local_only import LocalOnlyCoordinator
from rolecall.comparing.meter import Measured as Measured
from rolecall.comparing.meter import Point as Point
from rolecall.comparing.meter import measure as measure
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.notices import warn_once
from rolecall.core.protocols import conforms
from rolecall.core.randomness import ShortSeed, is_packaged, seed_for
from rolecall.core.tensors import Tensors
from rolecall.engines.node.models import declared_params
from rolecall.engines.run import History
from rolecall.learn import DEFAULT_BATCH_SIZE, Dataset, Scorable, Trainable, hold_out, lr_at, shard, train
from rolecall.runtime.hosting.elements import ElementSource, built
from rolecall.runtime.hosting.role_host import ResolvedRole

_BUILT_MODELS: Final = 16
"""How many models are built to compare their shapes; each client may have options of its own."""


class ModelQuality(msgspec.Struct, frozen=True, kw_only=True):
    """The quality of a run's models; a value is None if the run lacks the data for it.

    Attributes:
        accuracy: on the test data: of the role `App.model`, or else the mean over all models.
        consensus: the largest distance between two models; 0 for one.
        local_only: the local-only baseline: the mean accuracy of one model for each trainer, trained on its own data
            alone, from the same weights, on about as many samples as it read in the run, and without objectives.
    """

    accuracy: float | None = None
    consensus: float | None = None
    local_only: float | None = None


def outcome(history: History) -> ModelQuality:
    """Evaluate the models of a run.

    A model is the field `params` of a role's declared state. The test data is the element `test_data` of any role, and
    its element `model` evaluates. Trainers are the roles that log `trained`, the number of samples they have read; they
    have elements `model` and `data`, and options `batch_size` and `lr`.
    """
    found = list(models(history))
    seed = history.app.seed or 0
    hostings = _list_hostings(history.app)
    model, test = build_element(hostings, "model", seed), build_element(hostings, "test_data", seed)
    consensus = max((one.distance(other) for one, other in combinations(found, 2)), default=0.0) if found else None
    if not conforms(model, Scorable) or not conforms(test, Dataset):
        return ModelQuality(consensus=consensus)
    named = list(models_in(history.states.get(history.app.model or "")))
    accuracy = fmean(model.evaluate(params, test).accuracy for params in named or found) if found else None
    if accuracy is not None and math.isnan(accuracy):  # a regression
        return ModelQuality(consensus=consensus)
    alone = [model.evaluate(params, test).accuracy for params in _alone(history, hostings, seed)]
    return ModelQuality(accuracy=accuracy, consensus=consensus, local_only=fmean(alone) if alone else None)


def models(history: History) -> Iterator[Tensors]:
    """Yield the model of each role that has one, in order of their names."""
    for role in sorted(history.states):
        yield from models_in(history.states[role])


def samples_trained(history: History) -> dict[RoleId, int]:
    """Return how many samples each role has trained on, counting each reading."""
    counts: dict[RoleId, int] = {}
    for metric in history.metrics:
        if isinstance(trained := metric.values.get("trained"), int):
            counts[metric.role] = counts.get(metric.role, 0) + trained
    return counts


def models_in(state: Any) -> Iterator[Tensors]:
    """Return the field `params` of a state; the states of a role and its extensions are fields of one struct."""
    return declared_params(state)


def build_element(hostings: dict[RoleId, ResolvedRole], slot: str, seed: int) -> Any:
    """Return the element `slot` of the first role that has one, as the run builds it; None if no role has one."""
    source = next((hosting.elements[slot] for hosting in hostings.values() if slot in hosting.elements), None)
    return None if source is None else _element(source, slot, seed)


def warn_of_other_shapes(hostings: dict[RoleId, ResolvedRole], clients: Iterable[RoleId], seed: int) -> None:
    """Warn if a client's model has other shapes than the first role's, with which a comparison tests all clients."""
    sources = {role: each.elements["model"] for role, each in hostings.items() if "model" in each.elements}
    distinct: dict[object, RoleId] = {}
    for role in (*islice(sources, 1), *filter(sources.__contains__, clients)):
        source = sources[role]
        distinct.setdefault(source.identity() if source.identity else id(source.make), role)
    roles = [*distinct.values()]
    if len(roles) < 2:
        return
    stride, first = 1 + len(roles) // _BUILT_MODELS, None
    for role in [*roles[:-1:stride], roles[-1]]:
        model = _element(sources[role], "model", seed)
        if not conforms(model, Trainable):
            continue
        spec = model.parameters().spec
        first = first or spec
        if spec != first:
            problem = "has other shapes than the global model, which is tested on that client's held-out data instead"
            warn_once(f"compare: the model of {role} {problem}. For its own scores, use rc.run and `client_accuracy`.")
            return


def has_personal_clients(app: App) -> bool:
    """Return whether the clients in an expanded application have models of their own, beside that of its server."""
    hostings = _list_hostings(app)
    if any(getattr(hosting.role_class, "has_personal_model", False) for hosting in hostings.values()):
        return True
    source = next((hosting.elements["model"] for hosting in hostings.values() if "model" in hosting.elements), None)
    if app.model is None or source is None or (isinstance(source.make, type) and _is_ready_made(source)):
        return False
    return has_personal_layers(_element(source, "model", app.seed or 0))


def sends_no_model(app: App) -> bool:
    """Return whether an expanded application is the baseline whose clients train alone."""
    return any(issubclass(each.role_class, LocalOnlyCoordinator) for each in _list_hostings(app).values())


def calibrates_noise(app: App) -> bool:
    """Return whether an expanded application spreads a privacy budget over its number of rounds."""
    return getattr(build_element(_list_hostings(app), "privacy", app.seed or 0), "noise_multiplier", 0) is None


def has_noise_seed(app: App) -> bool:
    """Return whether the noise of an expanded application is the same for every seed."""
    return getattr(build_element(_list_hostings(app), "privacy", app.seed or 0), "noise_seed", None) is not None


def _is_ready_made(source: ElementSource) -> bool:
    return is_packaged(source.make) and source.initialize is None and "local" not in source.options


def hold_out_everywhere(app: App) -> tuple[App, dict[RoleId, Dataset]]:
    """Return an expanded application whose clients all hold data out, as personal architectures do, and those data."""
    partitions = (shard, validated_shard, reference(shard), reference(validated_shard))

    def change(slot: str, spec: ElementSpec) -> ElementSpec:
        if slot != "data":
            return spec
        if spec.factory in partitions and getattr(spec.options.get("dataset"), "held_out", None) is not None:
            spec = msgspec.structs.replace(spec, factory=validated_shard, options={**spec.options, "is_personal": True})
        return msgspec.structs.replace(spec, initialize=spec.initialize or hold_out)

    app = replace_elements(app, change)
    if not (held_out := _read_held_out(app)):
        hint = "Give each client an element `data` with at least two samples"
        raise ConfigError(app.name, "no client holds out data to compare the models on", hint=hint)
    return app, held_out


def make_cluster_reader(app: App) -> Callable[[RoleId], Dataset] | None:
    """Return a function that builds a client's training data, if all choose their clusters by the loss on those."""
    hostings = _list_hostings(app)
    kinds = {each.role_class for each in hostings.values() if issubclass(each.role_class, ClusterTrainer)}
    if {getattr_static(kind, "choose") for kind in kinds} != {getattr_static(ClusterTrainer, "choose")}:
        return None
    return cache(lambda role: _element(hostings[role].elements["data"], "data", app.seed or 0))


def find_held_out(app: App, *, is_on_demand: bool) -> dict[RoleId, Dataset]:
    """Return the held-out data that an application tests on; if it is loaded on demand, the first client decides."""
    is_tested = any(issubclass(each.role_class, ClientTester | HeldOutTester) for each in _list_hostings(app).values())
    return _read_held_out(app) if is_tested and (not is_on_demand or _read_held_out(app, 1)) else {}


def has_test_data(app: App) -> bool:
    """Return whether a role of an expanded application has test data."""
    return any("test_data" in each.elements for each in _list_hostings(app).values())


def _read_held_out(app: App, limit: int | None = None) -> dict[RoleId, Dataset]:
    by_node = {role.home: each for role, each in _list_hostings(app).items() if "data" in each.elements}
    found = ((each.id, _element(each.elements["data"], "data", app.seed or 0)) for each in by_node.values())
    return {role: data.held_out for role, data in islice(found, limit) if getattr(data, "held_out", None)}


def _list_hostings(app: App) -> dict[RoleId, ResolvedRole]:
    return {hosting.id: hosting for of in deployment(app).hostings.values() for hosting in of}


def _element(source: ElementSource, slot: str, seed: int) -> Any:
    return built(source, seed_for(seed, "element", slot))


def _alone(history: History, hostings: dict[RoleId, ResolvedRole], seed: int) -> Iterable[Tensors]:
    """Yield the model that each trainer would have had without the others."""
    for role, samples in samples_trained(history).items():
        hosting = hostings.get(role)
        if hosting is None or samples < 1 or not {"model", "data"} <= set(hosting.elements):
            continue
        model, data = (_element(hosting.elements[slot], slot, seed) for slot in ("model", "data"))
        if conforms(model, Trainable):
            settings = {**_settings(hosting, data), "seed": ShortSeed(seed_for(seed, role, "alone"))}
            counts = count_samples(model, data, settings.get("batch_size", DEFAULT_BATCH_SIZE))
            epochs = max(1, round(samples / counts.epoch))
            if abs(epochs * counts.epoch - samples) > samples / 10 and STEPS.is_met(model):
                steps = next(range(n) for n in count(1) if counts.count_in(range(n)) >= samples)
                yield train(model, model.parameters(), data, steps=steps, **settings).update.params
            else:
                yield model.fit(model.parameters(), data, epochs=epochs, **settings).params


def _settings(hosting: ResolvedRole, data: Dataset) -> dict[str, Any]:
    """Return the batch size and the first learning rate of a role, from its options or the defaults of its class."""
    parameters = signature_of(hosting.role_class).parameters
    defaults = {name: parameters[name].default for name in ("batch_size", "lr") if name in parameters}
    given = {**defaults, **{name: hosting.options[name] for name in defaults if name in hosting.options}}
    if "lr" in given:
        given["lr"] = lr_at(given["lr"], 1)
    if "batch_size" in given:
        given["batch_size"] = len(data) if given["batch_size"] is None else min(given["batch_size"], len(data))
    return given
