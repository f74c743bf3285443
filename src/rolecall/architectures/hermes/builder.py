"""The builder of Hermes."""

from __future__ import annotations

import dataclasses
from typing import Any, Final, SupportsFloat, Unpack

from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.building.old_settings import ServerSettings
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.ranges import warn_of_no_effect
from rolecall.architectures.base.families.elements import AnyData, AnyDataset, AnyModel, validated_shard
from rolecall.architectures.base.families.rounds import clients_test
from rolecall.architectures.base.families.servers import parameter_server_app
from rolecall.architectures.hermes.allocation import Allocator
from rolecall.architectures.hermes.data import (
    DataServer,
    check_validation,
    is_one_dataset,
    list_validation,
    read_pool,
    read_validation,
)
from rolecall.architectures.hermes.gate import PushGate
from rolecall.architectures.hermes.server import HermesServer, require_shared_layers
from rolecall.architectures.hermes.worker import HermesWorker, check_shard_size
from rolecall.core.errors import ConfigError
from rolecall.core.ids import expand_range
from rolecall.learn import DEFAULT_BATCH_SIZE, ArrayDataset, dataset_of, hold_out
from rolecall.learn.data.classes import align_data

DEFAULT_VALIDATION: Final = 0.05


def app(
    model: AnyModel,
    data: AnyData,
    *,
    epochs: int = 1,
    batch_size: int = DEFAULT_BATCH_SIZE,
    shard_size: int | None = None,
    keep_optimizer: bool = False,
    gate: PushGate | bool = True,
    loss_weights: bool = True,
    allocation: Allocator | bool = True,
    data_server: bool | None = None,
    prefetch: bool = True,
    validation: float | AnyDataset = DEFAULT_VALIDATION,
    **common: Unpack[ServerSettings],
) -> rc.App:
    """Build a Hermes application; options that are not listed are those of `fedavg.app`.

    A round of the run consists of as many local rounds as there are workers, no matter which workers run them.

    Args:
        epochs: passes over the shard in a local round; the paper uses 5.
        batch_size, shard_size: each worker's initial sizes, which the allocator may change. By default, a shard is as
            large as the worker's partition, up to 2,500 samples.
        gate: decides when a worker pushes. With False, it pushes after every local round and holds no samples out.
        loss_weights: weight the global and the pushed model by the inverse of their losses; with False, equally.
        allocation: balances the workers' round times. With False, all sizes stay fixed.
        data_server: the server's node holds the training data, and sends the shards. With False, each worker samples
            them from its own partition. By default it is on for a single dataset, and off for per-client data. A
            worker's shards come from all samples if `partition` is "iid", and otherwise from its own partition.
        prefetch: a worker fetches its next shard from the data server while it trains.
        validation: the data that the server measures losses on: a dataset, or the fraction of each client's training
            data to hold out. With a fraction, the server's node must be able to read the clients' data. Without
            `loss_weights`, nothing is validated or held out.
        common: `upload` and `download` are "half" by default, and None sends models at their own precision.
    """
    common = {"upload": "half", "download": "half", **common}
    given: object = validation  # `data` may be a name, so users try one here too
    if isinstance(given, str):
        hint = "Give a fraction of the training data, or the samples themselves, such as an ArrayDataset"
        raise ConfigError("hermes", f"validation is the string {given!r}", hint=hint)
    if "local_steps" in common:
        hint = "Give shard_size= and epochs="
        raise ConfigError("hermes", "local_steps is decided by the size of a worker's shard", hint=hint)
    if data_server not in (None, True, False):
        raise ConfigError("hermes", f"data_server is {data_server!r}", hint="Give True, False, or None for the default")
    check_shard_size(shard_size)
    if loss_weights:
        require_shared_layers(model)
    is_fraction = isinstance(validation, SupportsFloat)
    fraction = float(validation) if isinstance(validation, SupportsFloat) else 0.0
    check_validation(fraction)
    if not loss_weights and not (is_fraction and fraction in (0, DEFAULT_VALIDATION)):
        warn_of_no_effect("hermes", "validation", "loss_weights is off", "Remove one of the two")
    test = common.get("test")
    if not is_fraction and validation is (getattr(data, "held_out", None) if test is None else test):
        hint = "Give other samples, or a fraction of the training data"
        raise ConfigError("hermes", "validation is the test data, which would leak into training", hint=hint)
    if isinstance(given, list | tuple) and getattr(dataset_of(given), "held_out", None) is not None:
        hint = "Join them into one dataset, or give a fraction of the training data"
        raise ConfigError("hermes", "validation is a pair of datasets, of which the second would be ignored", hint=hint)
    built = parameter_server_app(
        "hermes",
        HermesServer,
        model,
        data,
        common,
        server_options={"loss_weights": loss_weights, "allocation": allocation is not False},
        server_elements=_make_element("allocation", allocation, "allocator", Allocator),
        worker=HermesWorker,
        worker_options={
            "epochs": epochs,
            "keep_optimizer": keep_optimizer,
            "shard_size": shard_size,
            "gate": gate is not False,
            "prefetch": prefetch,
        },
        batch_size=batch_size,
    )
    [clients] = (key for key in built.roles if key != "server")
    server, worker = built.roles["server"]["coordinator"], built.roles[clients]["trainer"]

    parameters = BuilderParameters("hermes")
    held_out = parameters.refer(validation=fraction) if is_fraction else {"validation": 0.0}
    source = {**_describe_data(worker.elements["data"], len(expand_range(clients))), **held_out}
    if is_fraction:
        validating = rc.ElementSpec(factory=read_validation, options=source)
    else:
        _, aligned = align_data(data, validation)
        validating = rc.ElementSpec(factory=list_validation, options={"dataset": dataset_of(aligned)})
    of_server = {"coordinator": structs.replace(server, elements={**server.elements, "validation_data": validating})}

    weighted = {"loss_weights": server.options["loss_weights"]}  # a parameter, which `--set` can change
    elements = {**_make_element("gate", gate, "push_gate", PushGate), **worker.elements}
    if is_one_dataset(data) if data_server is None else data_server:
        pool = rc.ElementSpec(factory=read_pool, options={**source, **weighted})
        of_server["data"] = rc.RoleSpec(DataServer, {}, {"samples": pool})
        # A worker needs the dataset only to test on what it holds out, or for a DataLoader's settings.
        if isinstance(source["dataset"], str | ArrayDataset) and not clients_test(server):
            del elements["data"]
    elif not prefetch:
        warn_of_no_effect("hermes", "prefetch=False", "there is no data server", "Remove it, or give data_server=True")
    options = {**worker.options, **held_out, **weighted, "client": "$ordinal"}
    worker = structs.replace(worker, options=options, elements=elements)
    sources = {clients: {"data_servers": ["server/data"] if "data" in of_server else []}}
    return structs.replace(
        built,
        parameters={**built.parameters, **parameters.values},
        roles={"server": of_server, clients: {"trainer": worker}},
        relationships={**built.relationships, **sources},
    )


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
