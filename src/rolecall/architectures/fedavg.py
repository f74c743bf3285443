"""Federated averaging (McMahan et al. 2017, algorithm 1).

In each round, selected trainers train the global model on their own data. The mean of their models, weighted by
samples, is the next global model. Each responsibility is a separate role, so a variant replaces only one of them. The
roles are defined in `rolecall.architectures.base`; the main ones are re-exported here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base import (
    ClientTester,
    CollectiveAggregator,
    Coordinator,
    CyclicSelector,
    RandomSelector,
    Tester,
    Trainer,
)
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.rounds import ROUNDS, assemble_rounds
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.options import constructor_options

__all__ = (
    "Aggregator", "ClientTester", "CollectiveAggregator", "Coordinator", "CyclicSelector", "RandomSelector", "Tester",
    "Trainer", "app",
)  # fmt: skip

Aggregator = CollectiveAggregator
_READS_MORE = "its server reads more of each client than its update. Use fedavg"
WITHOUT_PRIVACY = {"secure": _READS_MORE, "privacy": _READS_MORE}
"""The refusals of a variant whose coordinator needs `client_reports`."""


def assemble_variant(build: Build, aggregation: Mapping[str, rc.ElementSpec] | None = None) -> rc.App:
    """Like `assemble_rounds`; raise `ConfigError` for a role of the user's that would turn a variant into FedAvg."""
    coordinator, trainer = (build.architecture.roles[kind] for kind in ("coordinator", "trainer"))
    if coordinator is not Coordinator and not issubclass(build.role_class("coordinator"), coordinator):
        problem = f"{build.role_class('coordinator').__name__} lacks the server's part of {build.name}"
        raise ConfigError("coordinator", problem, hint=f"Derive it from {build.name}.{coordinator.__name__}")
    own, plain = build.role_class("trainer"), constructor_options(Trainer)
    takes_any = any(each.kind is each.VAR_KEYWORD for each in signature_of(own).parameters.values())
    for name, declared in constructor_options(trainer).items():
        if declared.owner is Trainer or name not in build.defaults:
            continue
        if not takes_any and constructor_options(own).get(name) == plain.get(name):
            problem = f"{own.__name__} has no option {name} of its own, so it does not train as {build.name} does"
            raise ConfigError("trainer", problem, hint=f"Derive it from {build.name}.{trainer.__name__}")
        if build.is_changed(name) and getattr(build["trainer"], "options", {}).get(name, build[name]) != build[name]:
            raise ConfigError(name, "the RoleSpec of the trainer overrides it", hint="Give each setting in one place")
    if getattr(trainer, "has_personal_model", False) and not issubclass(own, trainer):
        problem = f"{own.__name__} lacks the client's part of {build.name}"
        raise ConfigError("trainer", problem, hint=f"Derive it from {build.name}.{trainer.__name__}")
    return assemble_rounds(build, aggregation)


FEDAVG = ROUNDS.variant("fedavg", assemble_variant)


@FEDAVG.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedAvg]) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Plain options, such as `lr` and `fraction`, become parameters of the application, which `--set` overrides.

    Args:
        model: an `nn.Module`, its class, or any `rolecall.learn.Model`.
        data: one dataset per client; or a single dataset, or its name, which `partition` splits among `clients`.
    """
    return FEDAVG.build(model, data, given)
