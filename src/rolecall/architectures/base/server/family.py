"""The builder that all architectures with a `ParameterServer` share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from msgspec import structs

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building.parameters import BuilderParameters, require_kept_optimizer
from rolecall.architectures.base.building.ranges import check_count
from rolecall.architectures.base.building.workloads import (
    AnyData,
    AnyModel,
    Federated,
    check_options,
    clients_test,
    coordinator,
    federated_data,
    federation,
    model_element,
    refer_to_batch_size,
)
from rolecall.architectures.base.rounds.compression import AnyCodec, make_model_codec
from rolecall.architectures.base.server.gradients import GradientServer
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.base.server.shards import require_shardable, with_shards
from rolecall.architectures.base.server.testers import BackgroundClientTester
from rolecall.architectures.base.server.worker import Pushed, PushWorker
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.learn import DEFAULT_BATCH_SIZE
from rolecall.learn.codecs import make_codec

__all__ = ("ServerSettings", "parameter_server_app")


class ServerSettings(Federated, total=False):
    """Options of the builders with a parameter server.

    `upload` is the codec for pushes, and `download` the codec for the model. `download` must encode whole models, as
    `half` and `quantize` do, because workers hold different versions and the server does not keep old ones.
    """

    upload: AnyCodec | None
    download: AnyCodec | None


def parameter_server_app(
    name: str,
    server: type[ParameterServer],
    model: AnyModel,
    data: AnyData,
    common: ServerSettings | Federated | None = None,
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
    given: dict[str, Any] = dict(common or {})
    try:
        check_options(given, ServerSettings)
    except TypeError as error:
        raise TypeError(f"{name}: {error}") from None
    upload, download = given.pop("upload", None), given.pop("download", None)
    common = cast(Federated, given)
    worker_options = worker_options or {}
    if worker_options.get("keep_optimizer"):
        require_kept_optimizer(model)
    if pushes == "gradient" and getattr(model, "has_personal_layers", False) is True:
        hint = "Use an architecture whose workers train locally, such as fedavg or fedasync, or remove local="
        raise ConfigError(name, "personal layers would never be trained, since workers only push gradients", hint=hint)
    _check_shards(name, shards, server, model)
    usual = {"rounds": 100, "lr": 0.1, "quorum": 0.5, "deadline_s": None}
    parameters = BuilderParameters(name, **{**usual, **(defaults or {})})
    share, count, tested = federated_data(model, data, clients, common, parameters)
    lr = parameters.refer_to(common, "lr")

    options = parameters.refer_to(common, "rounds", "quorum", "deadline_s") | parameters.refer(**server_options or {})
    if "lr" in signature_of(server).parameters:
        options |= lr
    serving = coordinator(server, options, model, tested)
    serving = rc.RoleSpec(server, options, {**serving.elements, **(server_elements or {})}, serving.extensions)

    options = refer_to_batch_size(batch_size, share, parameters) | lr | parameters.refer(**worker_options)
    if pushes is not None and pushes != getattr(signature_of(worker).parameters.get("pushes"), "default", pushes):
        options["pushes"] = pushes
    working = rc.RoleSpec(worker, options, {"model": model_element(model), "data": share})
    rounds = common.get("rounds", parameters.defaults["rounds"])
    app = federation(name, {"coordinator": serving}, working, count, rounds, common, parameters)
    if clients_test(serving := app.roles["server"]["coordinator"]):
        serving = structs.replace(serving, extensions=[BackgroundClientTester, *serving.extensions])
        app = with_fields(app, roles={**app.roles, "server": {"coordinator": serving}})
    return _with_codecs(app if shards == 1 else with_shards(app, shards), upload, download)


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


def _check_shards(name: str, shards: int, server: type[ParameterServer], model: AnyModel) -> None:
    check_count(name, 1, shards=shards)
    if shards == 1:
        return
    if not issubclass(server, GradientServer):
        raise ConfigError("shards", f"{server.__name__} is not a GradientServer", hint="Remove shards=")
    require_shardable(model)
