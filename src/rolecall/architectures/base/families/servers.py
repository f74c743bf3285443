"""The family of architectures with a `ParameterServer`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from msgspec import UNSET, structs

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building.architecture import Architecture, Build
from rolecall.architectures.base.building.old_settings import ServerSettings
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.ranges import check_count
from rolecall.architectures.base.families.common import CommonSettings
from rolecall.architectures.base.families.elements import AnyData, AnyModel, has_personal_layers, prepare_workload
from rolecall.architectures.base.families.rounds import (
    aggregation_elements,
    clients_test,
    connect_clients,
    make_coordinator,
    make_trainer,
)
from rolecall.architectures.base.rounds.compression import AnyCodec, Codecs, make_model_codec
from rolecall.architectures.base.rounds.min_clients import MinimumSettings
from rolecall.architectures.base.server.gradients import GradientServer
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.base.server.shards import require_shardable, with_shards
from rolecall.architectures.base.server.testers import BackgroundClientTester
from rolecall.architectures.base.server.worker import Pushed, PushWorker
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable, constructor_options
from rolecall.learn import DEFAULT_BATCH_SIZE
from rolecall.learn.codecs import make_codec

__all__ = ("ServerSettings", "parameter_server_app")


class Sharding(Configurable):
    """The keyword of the architectures with a `GradientServer`."""

    shards: int = rc.option(
        1, "the number of nodes that the model and its optimizer state are divided among", minimum=1
    )


def assemble_servers(
    build: Build, server_elements: Mapping[str, rc.ElementSpec] | None = None, **worker_options: Any
) -> rc.App:
    """Return the application of the roles `server/coordinator` and `client*/trainer`."""
    if build.architecture.fixed.get("pushes") == "gradient" and has_personal_layers(build.model):
        hint = "Use an architecture whose workers train locally, such as fedavg or fedasync, or remove local="
        problem = "personal layers would never be trained, since workers only push gradients"
        raise ConfigError(build.name, problem, hint=hint)
    shards = build.get("shards") or 1
    if shards > 1:
        if not issubclass(server := build.role_class("coordinator"), GradientServer):
            raise ConfigError("shards", f"{server.__name__} is not a GradientServer", hint="Remove shards=")
        require_shardable(build.model)
    workload = prepare_workload(build)
    serving = make_coordinator(build, workload, {**(server_elements or {}), **aggregation_elements(build)})
    if clients_test(serving):
        serving = structs.replace(serving, extensions=[BackgroundClientTester, *serving.extensions])
    working = make_trainer(build, workload, serving, **worker_options)
    app = connect_clients(build, {"coordinator": serving}, working, workload.clients)
    return _with_codecs(app if shards == 1 else with_shards(app, shards), build["upload"], build["download"])


SERVERS = Architecture(
    "servers",
    assemble_servers,
    {"coordinator": ParameterServer, "trainer": PushWorker},
    settings=(CommonSettings, MinimumSettings, Codecs),
    defaults={"rounds": 100},
    refuses=dict.fromkeys(("secure", "privacy"), "a parameter server has no privacy analysis. Use fedavg"),
    on_request=["local_steps"],
)


def parameter_server_app(
    name: str,
    server: type[ParameterServer],
    model: AnyModel,
    data: AnyData,
    common: Mapping[str, Any] | None = None,
    *,
    server_options: Mapping[str, Any] | None = None,
    server_elements: Mapping[str, rc.ElementSpec] | None = None,
    worker: type[PushWorker] = PushWorker,
    worker_options: Mapping[str, Any] | None = None,
    pushes: Pushed | None = None,
    batch_size: int = DEFAULT_BATCH_SIZE,
    clients: int | None = None,
    shards: int = 1,
    defaults: Mapping[str, Any] | None = None,
) -> rc.App:
    """Build an application of the roles `server/coordinator` and `client*/trainer`.

    Args:
        name: the name of the application.
        common: the options that every builder with a server takes, such as `rounds`, `lr`, `test` and `upload`. The
            server gets `lr` if its constructor has that argument.
        server_options, worker_options: extra arguments of the two constructors. They become parameters of the
            application, which `--set` overrides.
        server_elements: the server's elements other than its model.
        pushes: what a worker pushes, if not its default; see `PushWorker`.
        shards: the number of nodes that a `GradientServer` divides the model's tensors among.
        defaults: the builder's defaults for `common`, where they differ from 100 rounds and a learning rate of 0.1.
    """
    given = {**(common or {}), **(server_options or {}), **(worker_options or {}), "batch_size": batch_size}
    given |= {"shards": shards} | ({} if clients is None else {"clients": clients})
    always = ("rounds", "lr", "quorum", "deadline_s")
    fixed = {
        key: UNSET for role in (server, worker) for key in constructor_options(role) if key not in {*given, *always}
    }
    architecture = SERVERS.variant(
        name,
        partial(assemble_servers, server_elements=server_elements),
        coordinator=server,
        trainer=worker,
        settings=[Sharding],
        defaults={"lr": 0.1, "quorum": 0.5, "deadline_s": None, **(defaults or {})},
        fixed=fixed | ({} if pushes is None else {"pushes": pushes}),
    )
    return architecture.build(model, data, given)


def _with_codecs(app: rc.App, upload: AnyCodec | None, download: AnyCodec | None) -> rc.App:
    """Return an application all of whose roles have the codecs; with either given, both are parameters."""
    if upload is None and download is None:
        return app
    make_codec(upload)  # fail before the run
    make_model_codec(download)
    parameters = BuilderParameters(app.name)
    given = parameters.refer(upload=upload, download=download)
    codecs = {
        "upload_codec": rc.ElementSpec(factory=make_codec, options={"given": given["upload"]}),
        "download_codec": rc.ElementSpec(factory=make_model_codec, options={"given": given["download"]}),
    }
    roles = {
        key: {name: structs.replace(spec, elements={**spec.elements, **codecs}) for name, spec in specs.items()}
        for key, specs in app.roles.items()
    }
    return with_fields(app, roles=roles, parameters={**app.parameters, **parameters.values})


def choose_job_length(who: str, epochs: int, local_steps: int | None) -> dict[str, int]:
    """Return the worker's option for the length of a job; raise `ConfigError` if both are given."""
    if local_steps is None:
        return {"epochs": epochs}
    check_count(who, 1, local_steps=local_steps)
    if epochs != 1:
        raise ConfigError(who, "local_steps= overrides epochs=", hint="Give only one of them")
    return {"local_steps": local_steps}
