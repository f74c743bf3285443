"""The builder that all architectures with a `ParameterServer` share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import rolecall as rc
from rolecall.architectures.base.options import BuilderParameters, require_kept_optimizer
from rolecall.architectures.base.parameter_server import ParameterServer
from rolecall.architectures.base.parameter_server_worker import Pushed, PushWorker
from rolecall.architectures.base.workloads import (
    AnyData,
    AnyModel,
    Federated,
    coordinator,
    federated_data,
    federation,
    model_element,
    refer_to_batch_size,
)
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.learn import DEFAULT_BATCH_SIZE

__all__ = ("parameter_server_app",)


def parameter_server_app(
    name: str,
    server: type[ParameterServer],
    model: AnyModel,
    data: AnyData,
    common: Federated | None = None,
    *,
    server_options: Mapping[str, Any] | None = None,
    server_elements: Mapping[str, rc.ElementSpec] | None = None,
    worker: type[PushWorker] = PushWorker,
    worker_options: Mapping[str, Any] | None = None,
    pushes: Pushed | None = None,
    batch_size: int = DEFAULT_BATCH_SIZE,
    clients: int | None = None,
    defaults: Mapping[str, Any] | None = None,
) -> rc.App:
    """Build an application of the roles `server/coordinator` and `client*/trainer`.

    Args:
        name: that of the application.
        common: the options that every builder with a server takes, such as `rounds`, `lr`, `test` and `quorum`. The
            server gets `lr` if its constructor has that argument.
        server_options, worker_options: further arguments of the two constructors. They become parameters of the
            application, which `--set` overrides.
        server_elements: the server's elements beside its model.
        pushes: what a worker pushes, if not its default; see `PushWorker`.
        defaults: the builder's defaults for `common`, where they differ from 100 rounds and a learning rate of 0.1.
    """
    common = common or {}
    worker_options = worker_options or {}
    if worker_options.get("keep_optimizer"):
        require_kept_optimizer(model)
    if pushes == "gradient" and getattr(model, "has_personal_layers", False) is True:
        hint = "Use an architecture whose workers make steps, such as fedavg or fedasync, or leave local= out"
        raise ConfigError(name, "personal layers would never be trained, since workers only push gradients", hint=hint)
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
    return federation(name, {"coordinator": serving}, working, count, rounds, common, parameters)
