"""The builder of Hermes."""

from __future__ import annotations

import dataclasses
from typing import Any, Final, SupportsFloat, Unpack

from msgspec import UNSET, structs

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build, extend_role
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.architectures.base.families.elements import AnyData, AnyDataset, AnyModel, validated_shard
from rolecall.architectures.base.families.rounds import clients_test
from rolecall.architectures.base.families.servers import SERVERS, connect_workers, make_roles
from rolecall.architectures.hermes.allocation import Allocator
from rolecall.architectures.hermes.data import (
    VALIDATION,
    DataServer,
    is_one_dataset,
    list_validation,
    read_pool,
    read_validation,
)
from rolecall.architectures.hermes.gate import PushGate
from rolecall.architectures.hermes.server import HermesServer, require_shared_layers
from rolecall.architectures.hermes.worker import HermesWorker
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable, check_values
from rolecall.learn import ArrayDataset, SiteTable, dataset_of, hold_out
from rolecall.learn.data.classes import align_data

DEFAULT_VALIDATION: Final = 0.05


class HermesSettings(Configurable):
    """The keywords of Hermes that become elements, or shape its application."""

    gate: PushGate | bool = rc.option(
        True, "decides when a worker pushes; with False, it does after every local round and holds no samples out"
    )
    allocation: Allocator | bool = rc.option(True, "balances the workers' round times; with False, sizes stay fixed")
    data_server: bool | None = rc.option(
        None,
        "the server's node holds the training data and sends the shards; with False, each worker samples them from its "
        "own partition. By default it is on for a single dataset",
        choices=(None, True, False),
        hint="Give True, False, or None for the default",
    )
    validation: float | AnyDataset = rc.option(
        DEFAULT_VALIDATION,
        "the data that the server measures losses on: a dataset, or the fraction of each client's training data to "
        "hold out, which the server's node must then be able to read",
    )


def _assemble(build: Build) -> rc.App:
    if isinstance(build.data, SiteTable):
        hint = "Use another architecture, or read the files with Preprocessing.read"
        raise ConfigError(
            "hermes", "its server reads the clients' rows, which a SiteTable keeps at the sites", hint=hint
        )
    if build["loss_weights"]:
        require_shared_layers(build.model)
    fraction = _read_fraction(build)
    gate = _make_element("gate", build["gate"], "push_gate", PushGate)
    allocator = _make_element("allocation", build["allocation"], "allocator", Allocator)
    switches = build.parameters.refer(gate=build["gate"] is not False, allocation=build["allocation"] is not False)
    held_out = {"validation": 0.0} if fraction is None else build.parameters.refer(validation=fraction)
    server, worker, workload = make_roles(
        build, {"allocation": switches["allocation"]}, {"gate": switches["gate"], "client": "$ordinal", **held_out}
    )
    source = {**_describe_data(workload.data, workload.clients), **held_out}
    if fraction is None:
        _, aligned = align_data(build.data, build["validation"])
        validating = rc.ElementSpec(factory=list_validation, options={"dataset": dataset_of(aligned)})
    else:
        validating = rc.ElementSpec(factory=read_validation, options=source)

    beside: dict[str, rc.RoleSpec] = {}
    elements = {**gate, **worker.elements}
    if is_one_dataset(build.data) if build["data_server"] is None else build["data_server"]:
        pool = rc.ElementSpec(factory=read_pool, options={**source, **build.refer("loss_weights")})
        beside["data"] = rc.RoleSpec(DataServer, {}, {"samples": pool})
        # A worker needs the dataset only to test on what it holds out, or for a DataLoader's settings.
        if isinstance(source["dataset"], str | ArrayDataset) and not clients_test(server):
            del elements["data"]
    elif not build["prefetch"]:
        warn_of_no_effect("hermes", "prefetch=False", "there is no data server", "Remove it, or give data_server=True")
    server = extend_role(server, **allocator, validation_data=validating)
    app = connect_workers(build, server, structs.replace(worker, elements=elements), workload, **beside)
    clients = build.sites.pattern if build.sites else f"client[1-{workload.clients}]"
    sources = {clients: {"data_servers": ["server/data"] if beside else []}}
    return with_fields(app, relationships={**app.relationships, **sources})


HERMES = SERVERS.variant(
    "hermes",
    _assemble,
    coordinator=HermesServer,
    trainer=HermesWorker,
    settings=[HermesSettings],
    defaults={"upload": "half", "download": "half"},
    fixed={"client": UNSET},
    refuses={"local_steps": "local_steps is decided by the size of a worker's shard. Give shard_size= and epochs="},
    on_request=["fraction", "shard_memory"],
)


@HERMES.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.Hermes]) -> rc.App:
    """Build an application from a model and data, as `fedavg.app` does.

    A round of the run consists of as many local rounds as there are workers, no matter which workers run them. A local
    round is `epochs` passes over a shard; the paper uses 5. The allocator may change `batch_size` and `shard_size`.
    """
    return HERMES.build(model, data, given)


def _read_fraction(build: Build) -> float | None:
    """Return `validation` if it is a fraction, or None for a dataset; raise `ConfigError` for anything else."""
    given, test = build["validation"], build["test"]
    fraction = float(given) if isinstance(given, SupportsFloat) else None
    check_values("hermes", VALIDATION, validation=fraction)
    if isinstance(given, str):  # `data` may be a name, so users try one here too
        hint = "Give a fraction of the training data, or the samples themselves, such as an ArrayDataset"
        raise ConfigError("hermes", f"validation is the string {given!r}", hint=hint)
    if fraction is None and given is (getattr(build.data, "held_out", None) if test is None else test):
        hint = "Give other samples, or a fraction of the training data"
        raise ConfigError("hermes", "validation is the test data, which would leak into training", hint=hint)
    if isinstance(given, list | tuple) and getattr(dataset_of(build["validation"]), "held_out", None) is not None:
        hint = "Join them into one dataset, or give a fraction of the training data"
        raise ConfigError("hermes", "validation is a pair of datasets, of which the second would be ignored", hint=hint)
    if not build["loss_weights"] and fraction not in (0, DEFAULT_VALIDATION):
        warn_of_no_effect("hermes", "validation", "loss_weights is off", "Remove one of the two")
    return fraction


def _make_element(option: str, given: object, slot: str, kind: type[PushGate | Allocator]) -> dict[str, rc.ElementSpec]:
    """Return the element for a part that was given as an object; a switch needs none."""
    if isinstance(given, bool):
        return {}
    if not isinstance(given, kind):
        raise ConfigError("hermes", f"{option} is {given!r}", hint=f"Give True, False or {kind.__name__}(...)")
    if type(given) is kind:  # an application file can hold this
        return {slot: rc.ElementSpec(kind, options=dataclasses.asdict(given))}
    return {slot: rc.ElementSpec(value=given)}


def _describe_data(share: rc.ElementSpec, clients: int) -> dict[str, Any]:
    """Return the options with which the server's node reads what the element `share` gives to each client."""
    options = share.options
    if "given" in options:
        found = {"dataset": options["given"]["$cycle"]}
    elif "read" in options:
        found = {"dataset": options["read"]}
    else:
        found = {"dataset": options["dataset"], "partition": options["partition"]}
    has_own = share.factory is validated_shard
    return {**found, "clients": clients, "holds_out": share.initialize is hold_out and not has_own}
