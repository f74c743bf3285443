"""The work of `rolecall demo` and `rolecall compare`, as the command line names it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import structs

from rolecall.app import importing
from rolecall.app.spec import App, ElementSpec
from rolecall.architectures import CATALOGUE
from rolecall.architectures.base.families.elements import model_element
from rolecall.comparing.contenders import Contender, OptionText, call_builder, find_contender, read_option
from rolecall.comparing.planning import SharedWork, Variant, build_application
from rolecall.comparing.precedence import LIST_READERS, NOT_MERGED
from rolecall.core.call_text import means_none
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.notices import warn_once
from rolecall.learn import load, partition
from rolecall.learn.data.loading import about

MODELS = {
    "mlp": "rolecall.learn.models:MLP",
    "lenet5": "rolecall.learn.models:LeNet5",
    "cnn": "rolecall.learn.models:CNN",
}
"""Classes of models by name; each takes the data set as an option."""

_PAPER_SETTING: Final = {"epochs": 1, "head_epochs": 1, "fraction": 0.4}
"""The setting of RoleML's paper. Without `--tuned`, it replaces these options of each demo that selects clients."""
_OTHER_SETTINGS: Final[Mapping[str, Mapping[str, Any]]] = {"etree": {"epochs": 1}, "qfedavg": {}}
"""The exceptions, with which earlier releases have compared these contenders."""


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """The work that all contenders of `rolecall compare` share.

    `model` is a name in `MODELS`, or `module:Class`. Without `lr` or `batch_size`, each contender has its own. With
    `tuned`, the architectures of the catalogue have all the settings of their demos.
    """

    dataset: str
    model: str
    clients: int
    partition: str
    device: str | None = None
    network: str | None = None
    server_network: str | None = None
    lr: float | None = 0.1
    batch_size: int | None = 32
    tuned: bool = False


def read_overrides(overrides: Sequence[str], flag: str = "--set") -> dict[str, OptionText]:
    """Return `KEY=VALUE` texts as a mapping; a later one overrides an earlier one."""
    found: dict[str, OptionText] = {}
    for text in overrides:
        key, equals, value = text.partition("=")
        if not equals or not key.strip():
            raise ConfigError(f"{flag} {text}", f"found {text!r}, expected KEY=VALUE")
        key, value = key.strip(), value.strip()
        if key in found and key.rpartition(".")[2] in LIST_READERS:
            lost, kept = (_list_items(key, each) for each in (found[key], OptionText(value)))
            if kept and not lost <= kept:
                warn_once(f"{flag} {text} replaces {key}={found[key]}. {NOT_MERGED}.")
        found[key] = OptionText(value)
    return found


def _list_items(key: str, text: OptionText) -> set[str]:
    value: Any = str(text)
    with suppress(ConfigError):  # a value that is replaced need not be valid
        value = read_option(key, text)
    items = value if isinstance(value, list) else [value]
    return {str(item).replace(" ", "") for item in items if not means_none(item)}


def read_varied(overrides: Sequence[str], varied: Sequence[str]) -> dict[str, Any]:
    """Return the values that a sweep has set, as numbers or text."""
    texts = {key: text for key, text in read_overrides(overrides).items() if key in varied}
    values = {key: read_option(key, text) for key, text in texts.items()}
    return {key: str(texts[key]) if isinstance(value, list | dict) else value for key, value in values.items()}


def _take_data_options(options: Mapping[str, Any], dataset: str) -> tuple[str, dict[str, Any]]:
    """Return the data set, and the options without `data.dataset` and with `partition` for `data.partition`."""
    found = {"partition" if key == "data.partition" else key: value for key, value in options.items()}
    for key in found:
        if key.startswith("data.") and key != "data.dataset":
            known = ("data.dataset", "data.partition")
            raise ConfigError(f"--set {key}={found[key]}", f"there is no parameter {key!r}.{nearest(key, known)}")
    return str(found.pop("data.dataset", dataset)), found


def packaged(
    name: str,
    *,
    nodes: int | None = None,
    overrides: Sequence[str] = (),
    where: str = "packaged",
    what: str = "architecture",
) -> App:
    """Return the application with which an architecture learns the digits, on so many nodes that hold data (10).

    `overrides` (`KEY=VALUE`) set options of its builder, parameters, or options of its roles.

    Raises:
        ConfigError: there is no such `what`, or nothing takes an override.
    """
    contender = find_contender(name, name, where, what)
    dataset, options = _take_data_options(read_overrides(overrides), "digits")
    if "seed" in options:
        raise ConfigError(f"--set seed={options['seed']}", "the seed cannot be set with --set", hint="Use --seed")
    if "nodes" in options:
        options["clients"] = options.pop("nodes")
    model = ElementSpec(MODELS["mlp"], options={"hidden": 64, "dataset": dataset})
    defaults = contender.defaults_beside(options)
    offered = {"partition": "dirichlet(0.1)", **defaults, **({"clients": nodes} if nodes else {}), **options}
    return call_builder(contender, model, dataset, offered).apply_rest(offered)


def total_samples(work: Workload) -> int:
    """Return how many samples all clients hold; raise `ConfigError` for an impossible partition."""
    return sum(map(len, partition(work.partition, load(work.dataset).y, work.clients)))


def model_for(dataset: str) -> str:
    """Return the default model for a data set: `cnn`, or `mlp` for data that is no images."""
    try:
        importing.find(MODELS["cnn"])(dataset=dataset)
    except ConfigError:
        return "mlp"
    return "cnn"


def model_of(work: Workload) -> ElementSpec:
    """Return the element for the model of a workload; raise `ConfigError` if there is none of that name.

    Modules of the user's are looked up in the current directory.
    """
    if ":" in work.model:
        return model_element(importing.load(work.model, f"--model {work.model}", [str(Path.cwd())]))
    if work.model not in MODELS:
        hint = f"{nearest(work.model, MODELS).strip()} Available: {', '.join(MODELS)}, or module:Class".strip()
        raise ConfigError(f"--model {work.model}", f"there is no model {work.model!r}", hint=hint)
    return ElementSpec(importing.find(MODELS[work.model]), options={"dataset": work.dataset})


def shared_work(work: Workload) -> SharedWork:
    """Return a workload as builders take it."""
    about(work.dataset)  # refuses an unknown name before any run starts
    options: dict[str, Any] = {"clients": work.clients, "partition": work.partition, "test": work.dataset}
    options |= {"lr": work.lr, "batch_size": work.batch_size, "server_network": work.server_network}
    for key, text in (("devices", work.device), ("network", work.network)):
        is_list = text is not None and "," in text and not text.lstrip().startswith("[")
        options[key] = text and read_option(key, OptionText(f"[{text}]" if is_list else text))
    given = {key: value for key, value in options.items() if value is not None}
    return SharedWork(model=model_of(work), data=work.dataset, options=given)


def contender_for(name: str, builder: str, work: Workload, options: Mapping[str, Any] | None = None) -> Contender:
    """Return a contender of the command, with its defaults for a run with these options."""
    contender = find_contender(name, builder, "rolecall compare")
    if work.tuned or builder not in CATALOGUE:
        return contender
    demo = contender.defaults
    common = {key: value for key, value in _PAPER_SETTING.items() if key in demo and "fraction" in demo}
    defaults = {**demo, **_OTHER_SETTINGS.get(builder, common)}
    if builder == "gossip":  # one pass over the data, like a round of federated averaging
        defaults["local_steps"] = _count_epoch_steps(work, options or {})
    return replace(contender, defaults=defaults)


def _count_epoch_steps(work: Workload, options: Mapping[str, Any]) -> int:
    """Return the steps of one pass over an average client's data. The builder refuses invalid options."""
    size, clients, scheme = (read_option(key, options.get(key)) for key in ("batch_size", "clients", "partition"))
    counts = {"batch_size": size, "clients": len(clients) if isinstance(clients, list) else clients}
    changed = structs.replace(work, **{key: of for key, of in counts.items() if isinstance(of, int) and of > 0})
    try:
        samples = total_samples(structs.replace(changed, partition=scheme) if isinstance(scheme, str) else changed)
    except ConfigError:
        samples = total_samples(work)
    return math.ceil(samples / changed.clients / (changed.batch_size or 32))


def apply_dataset(work: Workload, overrides: Sequence[str]) -> tuple[Workload, dict[str, Any]]:
    """Return the workload with the data set that the overrides may name, and the other overrides as options."""
    dataset, options = _take_data_options(read_overrides(overrides), work.dataset)
    return structs.replace(work, dataset=dataset), options


def application(name: str, work: Workload, overrides: Sequence[str] = (), seed: int = 0) -> App:
    """Return the expanded application of a builder for a workload, without an end.

    `overrides` are as for `packaged`. Raises `ConfigError` for an unknown architecture, model or key.
    """
    work, options = apply_dataset(work, overrides)
    return build_application(Variant(contender_for(name, name, work, options), options), shared_work(work), seed)
