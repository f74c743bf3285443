"""The family of architectures with a `ParameterServer`."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any, get_args

from msgspec import UNSET, structs

import rolecall as rc
from rolecall.architectures.base.building.architecture import Architecture, Build, role_class
from rolecall.architectures.base.building.parameters import require_kept_optimizer
from rolecall.architectures.base.families.common import CommonSettings
from rolecall.architectures.base.families.elements import (
    AnyData,
    AnyModel,
    WorkloadElements,
    prepare_workload,
    refuse_personal_layers,
)
from rolecall.architectures.base.families.rounds import (
    Aggregation,
    aggregation_elements,
    clients_test,
    connect_clients,
    make_coordinator,
    make_trainer,
)
from rolecall.architectures.base.rounds.compression import Codecs, with_codecs
from rolecall.architectures.base.rounds.min_clients import MinimumSettings
from rolecall.architectures.base.server.combining import SamplingServer
from rolecall.architectures.base.server.gradients import GradientServer
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.base.server.shards import require_shardable, with_shards
from rolecall.architectures.base.server.testers import BackgroundClientTester
from rolecall.architectures.base.server.worker import Pushed, PushWorker
from rolecall.architectures.base.tolerance import has_own_hook, require_updates
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable, Option, constructor_options
from rolecall.learn import DEFAULT_BATCH_SIZE

logger = logging.getLogger(__name__)


class Sharding(Configurable):
    """The keyword of the architectures with a `GradientServer`."""

    shards: int = rc.option(
        1, "the number of nodes that the model and its optimizer state are divided among", minimum=1
    )


def make_roles(
    build: Build, server_options: Mapping[str, Any] | None = None, worker_options: Mapping[str, Any] | None = None
) -> tuple[rc.RoleSpec, rc.RoleSpec, WorkloadElements]:
    """Return the server's role, the workers' role, and the workload of a call."""
    if build.architecture.fixed.get("pushes") == "gradient":
        refuse_personal_layers(build, "fedavg or fedasync")
    if build.get("local_steps") is not None and build.is_changed("epochs"):
        raise ConfigError(build.name, "local_steps= overrides epochs=", hint="Give only one of them")
    workload = prepare_workload(build)
    server = make_coordinator(build, workload, aggregation_elements(build, "coordinator"), **server_options or {})
    # A user's class is checked at its first step.
    if "builder_rule" in server.elements and build["coordinator"] is None:
        _require_updates_for_rule(build, workload.clients)
    if clients_test(server):
        server = structs.replace(server, extensions=[BackgroundClientTester, *server.extensions])
    return server, make_trainer(build, workload, server, **worker_options or {}), workload


def _require_updates_for_rule(build: Build, clients: int) -> None:
    server = build.role_class("coordinator")
    values = {name: build[name] for name in constructor_options(server) if name in build.defaults}
    if issubclass(server, SamplingServer) and "$" not in str(values):  # else a value is expanded later
        require_updates(build["rule"], server(**values).count_combined(clients), build.name)


def connect_workers(
    build: Build, server: rc.RoleSpec, worker: rc.RoleSpec, workload: WorkloadElements, **beside: rc.RoleSpec
) -> rc.App:
    """Return the application of the roles `server/coordinator` and `client*/trainer`, and those `beside` the first."""
    app = connect_clients(build, {"coordinator": server, **beside}, worker, workload.clients)
    if not build.given.get("transforms"):  # they may convert the pushes
        _warn_of_other_pushes(app)
    if (shards := build.get("shards") or 1) > 1:
        if not issubclass(found := role_class(app.roles["server"]["coordinator"]), GradientServer):
            raise ConfigError("shards", f"{found.__name__} is not a GradientServer", hint="Remove shards=")
        require_shardable(build.model)
        if build.sites is not None:
            build.sites.require_distinct(app, f"shard[1-{shards}]")
        app = with_shards(app, shards, build.sites.pattern if build.sites else "client*")
    roles = {"coordinator": None, "trainer": None, "shard": None}
    return with_codecs(app, build["upload"], build["download"], extensions=roles)


def _warn_of_other_pushes(app: rc.App) -> None:
    """Warn if workers push what the server would misread, and no hook of the user's can convert it."""
    server = role_class(app.roles["server"]["coordinator"])
    spec = next(roles["trainer"] for roles in app.roles.values() if "trainer" in roles)
    worker, receives = role_class(spec), getattr(server, "receives", None)
    pushes = spec.options.get("pushes", getattr(worker, "pushes", None))
    is_declared = receives and (has_own_hook(server, "receives") or not has_own_hook(server, "on_update"))
    may_differ = has_own_hook(worker, "compute_push", "__init__", "__post_init__", "setup")
    if is_declared and pushes in get_args(Pushed) and pushes != receives and not may_differ:
        text = "%s takes each push for a %s, but %s pushes a %s, so training goes wrong. Give pushes=%r."
        logger.warning(text, server.__name__, receives, worker.__name__, pushes, receives)


SERVERS = Architecture(
    "servers",
    lambda build: connect_workers(build, *make_roles(build)),
    {"coordinator": ParameterServer, "trainer": PushWorker},
    settings=(CommonSettings, MinimumSettings, Codecs, Aggregation),
    defaults={"rounds": 100},
    refuses={
        **dict.fromkeys(("secure", "privacy"), "a parameter server has no privacy analysis. Use fedavg"),
        "rule": "it applies each push on its own, and a rule compares several. Use ps, fedbuff or fedat",
    },
    on_request=["local_steps"],
)
GRADIENT_SERVERS = SERVERS.variant(
    "gradient servers",
    coordinator=GradientServer,
    settings=[Sharding],
    fixed={"pushes": "gradient"},
    on_request=["fraction"],
    refuses={
        **dict.fromkeys(("epochs", "local_steps", "mu"), "its workers push gradients, and take no steps. Use fedbuff"),
        "keep_optimizer": "the optimizer runs on the server, where it always keeps its state. Remove it",
        "optimizer": "its server steps with the model's own optimizer. Set that: TorchModel(Net, optimizer='adamw')",
    },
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
    clients: int | Sequence[str] | None = None,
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
    given = dict(common or {})
    if misplaced := sorted(given.keys() & {"batch_size", "shards"}):
        raise TypeError(f"{name}: {misplaced[0]} is an argument of parameter_server_app, not an entry of `common`")
    if clients is not None and given.get("clients") not in (None, clients):
        raise ConfigError("clients", f"clients={clients} contradicts {given['clients']}", hint="Give it once")
    given |= {"batch_size": batch_size, "shards": shards} | ({} if clients is None else {"clients": clients})
    if (worker_options or {}).get("keep_optimizer"):
        require_kept_optimizer(model)

    def assemble(build: Build) -> rc.App:
        # The roles are made for packaged classes, since a user's may give any name another meaning.
        serving, working, workload = make_roles(build)
        options = {**serving.options, **build.parameters.refer(**server_options or {})}
        if "lr" not in {*constructor_options(server), *(server_options or ())}:
            del options["lr"]
        serving = rc.RoleSpec(server, options, {**serving.elements, **(server_elements or {})}, serving.extensions)
        options = {**working.options, **build.parameters.refer(**worker_options or {})}
        if pushes is not None and pushes != constructor_options(worker).get("pushes", Option(pushes)).default:
            options["pushes"] = pushes
        working = structs.replace(working, class_=worker, options=options)
        return connect_workers(build, serving, working, workload)

    refuses = {
        **dict.fromkeys(("epochs", "local_steps", "mu", "keep_optimizer"), "it is a worker's. Use worker_options="),
        **dict.fromkeys(("fraction", "rule", "optimizer"), "it is a server's. Use server_options= or server_elements="),
    }
    fixed = {"pushes": pushes if pushes == "gradient" else UNSET}
    architecture = GRADIENT_SERVERS.variant(name, assemble, defaults=defaults, fixed=fixed, refuses=refuses)
    return architecture.build(model, data, given)
