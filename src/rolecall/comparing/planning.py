"""What a comparison runs: which options go to which contender, and the same work for all of them."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import partial
from typing import Any, Final

from msgspec import structs

from rolecall.app import importing
from rolecall.app.expansion import expand
from rolecall.app.hardware import with_hardware
from rolecall.app.saved_objects import describe_function
from rolecall.app.seeding import replace_elements
from rolecall.app.spec import App, ElementSpec, RoleSpec, with_fields
from rolecall.app.values import list_parameters
from rolecall.architectures.base import ClientTester, Tester
from rolecall.architectures.base.building.architecture import COMMON_WORDS, RefusedKeyword
from rolecall.architectures.base.building.copies import with_own_copies
from rolecall.architectures.base.families.common import CommonSettings
from rolecall.architectures.base.families.elements import validated_shard
from rolecall.architectures.base.families.model_checks import has_own_lr
from rolecall.architectures.base.training.testers import HeldOutTester
from rolecall.architectures.fedavg import WITHOUT_PRIVACY
from rolecall.comparing.contenders import (
    BuiltApp,
    Contender,
    call_builder,
    find_architecture,
    read_option,
    suggest_options,
)
from rolecall.comparing.precedence import Given, Source, choose_options, warn_of_replaced
from rolecall.core.call_text import means_none
from rolecall.core.declarations import combined, declarations
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.notices import building_for_comparison
from rolecall.core.options import declared_options
from rolecall.core.randomness import is_packaged, seed_for
from rolecall.learn import dataset_of, shard

logger = logging.getLogger(__name__)

ENDLESS: Final = 1_000_000
"""The rounds of a run that its budget ends."""
RUNS_MAX: Final = 10_000

SHARED_MEANING: Final = frozenset(
    {
        *COMMON_WORDS,
        *declared_options(CommonSettings),
        *("rounds", "lr", "batch_size", "quorum", "deadline_s", "min_clients", "min_clients_wait_s"),
        *("topology", "sharing", "data.dataset", "data.partition"),
    }
)
"""Options that mean the same in every packaged builder that has them."""


@dataclass(frozen=True, kw_only=True)
class SharedWork:
    """What all contenders get. `options` are offered to each builder, and override only the settings of demos."""

    model: Any
    data: Any
    options: Mapping[str, Any]


@dataclass(frozen=True)
class Variant:
    """A contender with its options; `varied` are those among them that a sweep has set.

    `unprotected` has `secure` and `privacy` if they were given for all contenders, and this one runs without them.
    """

    contender: Contender
    options: Mapping[str, Any] = field(default_factory=dict)
    varied: Mapping[str, Any] = field(default_factory=dict)
    unprotected: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """The name in tables and figures, such as `fedavg lr=0.1`."""
        return " ".join((self.contender.name, *(f"{key}={describe(value)}" for key, value in self.varied.items())))


def describe(value: Any, depth: int = 2) -> str:
    """Return the value of an option as short text that is the same in every process."""
    if isinstance(value, str):
        return str(value)
    if hasattr(value, "__name__"):
        return str(value.__name__)
    if isinstance(value, partial):
        return describe_function(value)
    if is_dataclass(value) and depth and len(repr(value)) > 80:
        values = ((each, getattr(value, each.name)) for each in fields(value) if each.repr)
        given = (
            f"{each.name}={describe(held, depth - 1)}" for each, held in values if repr(held) != repr(each.default)
        )
        return f"{type(value).__name__}({', '.join(given)})"
    if " at 0x" not in repr(value):
        return str(value)
    known = [item for item in getattr(value, "__dict__", {}).items() if not item[0].startswith("_")] if depth else []
    shown = ", ".join(f"{name}={describe(each, depth - 1)}" for name, each in known if _is_setting(each))
    return f"{type(value).__name__}({shown})" if 0 < len(shown) <= 80 else type(value).__name__


def _is_setting(value: Any) -> bool:
    return isinstance(value, bool | int | float | str) or hasattr(value, "encode")  # the latter: an inner codec


# ------------------------------------------------------------------------------------------------------------- options


def plan_variants(
    contenders: Sequence[Contender], work: SharedWork, settings: Mapping[str, Any], vary: Mapping[str, Sequence[Any]]
) -> list[Variant]:
    """Return each contender once for each combination of the varied options that it has.

    A key is `option`, for all contenders whose builder has it, or `name:option` (`name,name:option`) for some.

    Raises:
        ConfigError: no contender has an option, several have it with meanings of their own, one would defeat a
            shared protection, or one is a field of a swept objective.
    """
    names = [contender.name for contender in contenders]
    for key, values in vary.items():
        if isinstance(values, str) or not len(values):
            raise ConfigError(f"vary {key}", f"found {values!r}, expected a list of values")
    for each in contenders:
        if each.bound.get("early_stopping") is not None:
            _refuse_reserved(f"{each.name}:early_stopping")
    general_settings, own_settings = _split_by_name(settings, names)
    general_vary, own_vary = _split_by_name(vary, names)
    general = {**general_settings, **{key: values[0] for key, values in general_vary.items()}}
    takers: dict[str, list[str]] = {}
    unprotected: dict[str, tuple[str, ...]] = {}
    if general:
        built = []
        for each in contenders:
            own = {**own_settings[each.name], **{key: of[0] for key, of in own_vary[each.name].items()}}
            last = {key: of[-1] for key, of in general_vary.items() if key not in own}
            built.append(_try_options(each, work, general | own, last))
        takers = {key: _find_takers(key, value, built) for key, value in general.items()}
        asked = [key for key in WITHOUT_PRIVACY if _is_enabled(key, general_vary.get(key, [general.get(key)]))]
        for each, tried in zip(contenders, built, strict=True):
            chosen = {*each.bound, *own_settings[each.name], *own_vary[each.name]}
            unprotected[each.name] = tuple(key for key in asked if key not in chosen and each.name not in takers[key])
            _check_unprotected(tried, unprotected[each.name])
    variants = []
    given: dict[str, Given] = {}
    for each in contenders:
        given[each.name] = {
            Source.SHARED: {key: [value] for key, value in general_settings.items() if each.name in takers[key]},
            Source.PARTIAL: {key: [value] for key, value in each.bound.items()},
            Source.SHARED_SWEEP: {key: values for key, values in general_vary.items() if each.name in takers[key]},
            Source.OWN: {key: [value] for key, value in own_settings[each.name].items()},
            Source.OWN_SWEEP: own_vary[each.name],
        }
        fixed, swept = choose_options(given[each.name])
        for values in itertools.islice(itertools.product(*swept.values()), RUNS_MAX + 1):
            varied = dict(zip(swept, values, strict=True))
            variants.append(Variant(each, fixed | varied, varied, unprotected.get(each.name, ())))
    warn_of_replaced(given)
    return variants


def warn_of_demo_settings(built: Collection[tuple[Variant, Mapping[str, Any]]], work: SharedWork) -> None:
    """Warn of settings that a contender gets by its name, and for which a user's builder beside it has others.

    `built` has a variant of each contender, with the parameters of its application.
    """
    if not (demos := [each for each, _ in built if each.contender.defaults]):
        return
    for own, parameters in (each for each in built if not each[0].contender.defaults):
        values = {key: value for key, value in parameters.items() if value is not None}
        if values.keys() & {"local_steps", "budget_s"}:
            values.pop("epochs", None)  # it then has no effect
        keys = sorted((SHARED_MEANING & values.keys()) - _offered(own.contender, work, own.options).keys())
        for demo in demos:
            offered = _offered(demo.contender, work, demo.options)
            unasked = (key for key in keys if key in demo.contender.defaults and key not in demo.options)
            if different := [key for key in unasked if offered.get(key, values[key]) != values[key]]:
                theirs, ours = (", ".join(f"{key}={of[key]}" for key in different) for of in (offered, values))
                text = "compare: %s runs with %s, but %s with %s. For equal settings, set them for all."
                logger.warning(text, demo.contender.name, theirs, own.contender.name, ours)
                break


def _is_enabled(key: str, values: Sequence[Any]) -> bool:
    return not all(means_none(read_option(key, value)) for value in values)


def _check_unprotected(built: BuiltApp, keys: Sequence[str]) -> None:
    """Raise `ConfigError` for a variant of FedAvg whose server reads what a shared protection is meant to hide."""
    name = built.contender.name
    for key in keys:
        if built.refused.get(key) == WITHOUT_PRIVACY[key]:
            problem = f"{name} does not take {key}=: {WITHOUT_PRIVACY[key].partition('. ')[0]}"
            hint = f"Remove {name}, or run it unprotected: options={ {name: {key: None}} } or --set {name}:{key}=none"
            raise ConfigError(key, problem, hint=hint)


@building_for_comparison()
def _try_options(contender: Contender, work: SharedWork, first: Mapping[str, Any], last: Mapping[str, Any]) -> BuiltApp:
    """Build with both ends of a sweep: a builder that refuses an option accepts a neutral value, such as `none`."""
    built = call_builder(contender, work.model, work.data, _offered(contender, work, first))
    if not last:
        return built
    other = call_builder(contender, work.model, work.data, _offered(contender, work, {**first, **last}))
    return replace(built, refused={**built.refused, **other.refused})


def _refuse_reserved(text: str) -> None:
    """Raise `ConfigError` for an option, with or without a contender's name, that the comparison decides itself."""
    if (key := text.rpartition(":")[2]) in ("seed", "early_stopping"):
        hint = "Give `seeds`" if key == "seed" else "A comparison ends its runs by its budget, or at its target"
        raise ConfigError(text, "this option cannot be set in a comparison", hint=hint)


def _split_by_name(given: Mapping[str, Any], names: Sequence[str]) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Return the entries for all contenders, and those for each."""
    general: dict[str, Any] = {}
    own: dict[str, dict[str, Any]] = {name: {} for name in names}
    for text, value in given.items():
        _refuse_reserved(text)
        whose, colon, key = text.rpartition(":")
        if not colon:
            general[key] = value
            continue
        for name in [whose] if whose in own else whose.split(","):
            if name not in own:
                hint = f"{nearest(name, names).strip()} The contenders are: {', '.join(names)}".strip()
                raise ConfigError(text, f"{name!r} is not compared", hint=hint)
            own[name][key] = value
    return general, own


def _find_meaning(builder: Any, key: str) -> object:
    """Return something that is equal for packaged builders which share the declaration of an option."""
    architecture = find_architecture(builder)
    return architecture.keywords[key].doc if architecture and key in architecture.keywords else builder


def _find_takers(key: str, value: Any, built: Sequence[BuiltApp]) -> list[str]:
    """Return the contenders that an option without a name is for.

    Options of roles count only if no builder has the option: the `fraction` of a role deep inside one architecture is
    not the `fraction` of another's builder.
    """
    if key.startswith("data."):
        return [each.contender.name for each in built]
    with_field = [
        each for each in built if key.startswith("objective.") and key in list_parameters(each.app.parameters)
    ]
    levels = [(each.contender, each.find_level(key)) for each in with_field or built]
    takers = [contender for contender, level in levels if level == "builder"]
    is_shared = bool(takers) and (key in SHARED_MEANING or key.startswith("objective."))
    takers = takers or [contender for contender, level in levels if level == "role"]
    reasons = {each.contender.name: reason for each in built if (reason := each.refused.get(key))}
    if not takers and reasons:
        name, reason = next(iter(reasons.items()))
        raise RefusedKeyword(name, key, reason)
    if not takers:
        known = list(dict.fromkeys(name for each in built for name in each.known_options()))
        who = f"{built[0].contender.name} has" if len(built) == 1 else "the contenders have"
        hint = suggest_options(key, known)
        raise ConfigError(f"{key}={describe(value)}", f"{who} no parameter or option {key!r}", hint=hint)
    names = [contender.name for contender in takers]
    builders = {getattr(each.builder, "func", each.builder) for each in takers}
    meanings = {_find_meaning(builder, key) for builder in builders if is_packaged(builder)}
    if not is_shared and len(meanings) > 1:
        problem = f"{', '.join(names)} each have an option {key!r}, with meanings that may differ"
        raise ConfigError(key, problem, hint=f"Name the contender: {names[0]}:{key}, or {','.join(names)}:{key}")
    if len(takers) < len(built):
        others = [each.contender.name for each in built if each.contender.name not in names]
        shown = [f"{name} ({reasons[name].partition('. ')[0]})" if name in reasons else name for name in others]
        logger.warning("compare: %s applies to %s, and not to %s", key, ", ".join(names), ", ".join(shown))
    return names


# -------------------------------------------------------------------------------------------------------- applications


def _offered(contender: Contender, work: SharedWork, options: Mapping[str, Any], seed: int = 0) -> dict[str, Any]:
    """Return all options for a builder. With `test_every=1`, workers report each round's samples."""
    shared = {"rounds": ENDLESS, "test_every": 1, **work.options}
    defaults = dict(contender.defaults_beside(options))
    if "lr" in defaults and has_own_lr(work.model):  # which may build the model
        del defaults["lr"]
    return {**defaults, **shared, **contender.bound, **options, "seed": seed}


@building_for_comparison()
def build_application(variant: Variant, work: SharedWork, seed: int) -> App:
    """Return the expanded application of one run, with its testers.

    A builder that does not take `clients` or `partition` gets a data set for each client, and one that does not apply
    `devices`, `network` or `server_network` has them applied to its application.
    """
    offered = _offered(variant.contender, work, variant.options, seed)
    built = call_builder(variant.contender, work.model, work.data, offered)
    if {"clients", "partition"} & set(built.refused) and not _is_partitioned(work.data):
        count, scheme = _value(offered, "clients", 10), _value(offered, "partition", "iid")
        data_seed = seed_for(seed, "element", "data")
        data = work.data if isinstance(work.data, str) else dataset_of(work.data)  # once, so it is partitioned once
        split: Any = shard if getattr(data, "held_out", None) is None else partial(validated_shard, is_personal=True)
        parts = [split(data, scheme, index, count, data_seed) for index in range(count)]
        offered.pop("partition", None)
        built = call_builder(variant.contender, work.model, parts, offered)
    applied_here = ("clients", "partition", "devices", "network", "server_network")
    app = expand(built.apply_rest({k: v for k, v in variant.options.items() if k not in applied_here}), seed=seed)
    app = replace_elements(app, _isolate_state)
    nodes = app.nodes.values()
    devices = None if any(node.device for node in nodes) else _value(offered, "devices", None)
    network = None if any(node.network for node in nodes) else _value(offered, "network", None)
    is_applied = network is None and "server_network" not in built.refused
    server_network = None if is_applied else _value(offered, "server_network", None)
    return with_hardware(app, devices, network, server_network=server_network)


def _isolate_state(name: str, element: ElementSpec) -> ElementSpec:
    """Give each run its own rule and server optimizer, or it would start from the state that the last run has left."""
    return with_own_copies(element) if name.rpartition("_")[2] in ("rule", "optimizer") else element


def _value(options: Mapping[str, Any], key: str, default: Any) -> Any:
    return read_option(key, options.get(key, default))


def _is_partitioned(data: Any) -> bool:
    return callable(data) or (isinstance(data, Sequence) and not isinstance(data, str))


def remove_testers(app: App) -> App:
    """Return an expanded application without its own tests, which would cost each architecture other time and bytes."""

    def load(name: Any) -> Any:
        return importing.load(name, app.name, app.import_from)

    def change(spec: RoleSpec) -> RoleSpec:
        kept = [each for each in spec.extensions if not _is_tester(load(each))]
        if len(kept) == len(spec.extensions):
            return spec
        declared = declarations(combined(load(spec.class_), tuple(map(load, kept)))).elements
        elements = {slot: element for slot, element in spec.elements.items() if slot in declared}
        return structs.replace(spec, extensions=kept, elements=elements)

    return with_fields(app, roles={node: {n: change(s) for n, s in of.items()} for node, of in app.roles.items()})


def _is_tester(extension: type) -> bool:
    return is_packaged(extension) and issubclass(extension, Tester | ClientTester | HeldOutTester)
