"""The applications of a coordinator and its clients, and the family of architectures with synchronous rounds."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import rolecall as rc
from rolecall.architectures.base.building.architecture import Architecture, Build, extend_role, role_class
from rolecall.architectures.base.building.parameters import fix_parameter, require_kept_optimizer
from rolecall.architectures.base.families.common import CommonSettings, finish, with_early_stopping
from rolecall.architectures.base.families.elements import (
    WorkloadElements,
    known_data,
    may_hold_out,
    prepare_workload,
    refuse_personal_layers,
)
from rolecall.architectures.base.privacy.building import Protection, check_parts, with_privacy
from rolecall.architectures.base.rounds.aggregators import CollectiveAggregator
from rolecall.architectures.base.rounds.compression import Codecs, with_codecs
from rolecall.architectures.base.rounds.coordinators import Coordinator
from rolecall.architectures.base.rounds.min_clients import (
    LeafMinimumGuard,
    MinimumGuard,
    MinimumSettings,
    with_min_clients,
)
from rolecall.architectures.base.rounds.selectors import RandomSelector
from rolecall.architectures.base.stoppers import EarlyStopper
from rolecall.architectures.base.tolerance import require_updates
from rolecall.architectures.base.training.testers import (
    ClientTester,
    ClientValidator,
    LeafTester,
    LeafValidator,
    OnDemandValidator,
    Tester,
    limit_tests,
)
from rolecall.architectures.base.training.trainers import GradientTrainer, LocalTester, Trainer
from rolecall.core.elements import declared_elements
from rolecall.core.groups import count_share
from rolecall.core.options import Configurable, option
from rolecall.learn import Rule, ServerOptimizer

logger = logging.getLogger(__name__)


class Aggregation(Configurable):
    """The keywords that become elements of an aggregator."""

    rule: Rule | str | None = option(
        None, "the aggregation rule, such as `Median()`; by default the architecture's mean"
    )
    optimizer: ServerOptimizer | str | None = option(None, "the server optimizer, such as `FedAdam()`")


def aggregation_elements(build: Build, kind: str = "aggregator") -> dict[str, rc.ElementSpec]:
    """Return the elements for `rule` and `optimizer`, as far as they were given, named as a kind of role has them."""
    declared = declared_elements(build.architecture.roles[kind])
    # Where a released role lacked these elements, its subclasses may use the plainer names themselves.
    slots = {slot.partition("_")[2]: slot for slot in ("builder_rule", "builder_optimizer") if slot in declared}
    given = {word: build.get(word) for word in ("rule", "optimizer")}
    return {slots.get(word, word): rc.ElementSpec(value=value) for word, value in given.items() if value is not None}


def require_group_for_rule(build: Build, smallest: int, group: str) -> None:
    """Raise `ConfigError` if a group of a tree is too small for the rule; its parent would exclude it in each round."""
    if isinstance(fraction := build["fraction"], int | float):  # else it is expanded later
        require_updates(build["rule"], count_share(fraction, smallest), f"the smallest {group} of {build.name}")


def make_coordinator(
    build: Build,
    workload: WorkloadElements,
    elements: Mapping[str, rc.ElementSpec] | None = None,
    extensions: Sequence[type[rc.Role]] = (),
    *,
    in_tree: bool = False,
    without: Collection[str] = (),
    **options: Any,
) -> rc.RoleSpec:
    """Return the role that runs the rounds; the server tests each model, or, without test data, the clients do.

    In a tree, the clients are the members of the relationship `leaves`, and the lowest layer's limits apply to tests.
    """
    tester = Tester if workload.test else LeafTester if in_tree else ClientTester
    elements = {**workload.of_tester, **(elements or {})}
    role = build.role("coordinator", elements, [tester, *extensions], without=without, **options)
    role = with_min_clients(build, role, workload.clients, LeafMinimumGuard if in_tree else MinimumGuard)
    role = _with_validation(build, role, workload.data, in_tree=in_tree)
    if in_tree and clients_test(role):
        limits = rc.ElementSpec(factory=limit_tests, options=build.refer("quorum", "deadline_s"))
        role = extend_role(role, test_limits=limits)
    return with_early_stopping(build, role, EarlyStopper)


def make_trainer(build: Build, workload: WorkloadElements, coordinator: rc.RoleSpec, **options: Any) -> rc.RoleSpec:
    """Return the role of a client, which can test a model if its coordinator asks for that."""
    if build.get("keep_optimizer"):
        require_kept_optimizer(build.model)
    if issubclass(build.role_class("trainer"), GradientTrainer):
        refuse_personal_layers(build, "fedavg")
    cannot_test = clients_test(coordinator) and issubclass(build.architecture.roles["trainer"], GradientTrainer)
    return build.role("trainer", workload.of_trainer, [LocalTester] if cannot_test else [], **options)


def _with_validation(build: Build, role: rc.RoleSpec, share: rc.ElementSpec, *, in_tree: bool) -> rc.RoleSpec:
    """Return a coordinator that has the clients test what they hold out, even where it has test data of its own.

    A trainer of the user's that is no `LocalTester` is not asked.
    """
    if Tester not in role.extensions or not may_hold_out(share):
        return role
    if (trainer := build["trainer"]) is not None:
        added = trainer.extensions if isinstance(trainer, rc.RoleSpec) else ()
        if not any(issubclass(role_class(each), LocalTester | GradientTrainer) for each in (trainer, *added)):
            if known_data(share) is not None:
                logger.warning("trainer: held-out data is not used for testing; add the extension LocalTester")
            return role
    named = f"{build['main_metric']} {getattr(build['early_stopping'], 'metric', None)}"
    # The first test must log such a metric, even if no client with held-out data has trained yet.
    needs_client_metric = "client_" in named or "pooled_" in named
    flat = OnDemandValidator if known_data(share) is None and not needs_client_metric else ClientValidator
    return extend_role(role, LeafValidator if in_tree else flat)


def clients_test(coordinator: rc.RoleSpec) -> bool:
    """Return whether a coordinator asks its clients for tests."""
    return any(issubclass(role_class(each), ClientTester) for each in coordinator.extensions)


def connect_clients(build: Build, server: Mapping[str, rc.RoleSpec], trainer: rc.RoleSpec, clients: int) -> rc.App:
    """Return an application of a node `server`, with a coordinator, and a node with a trainer for each client."""
    members = f"client[1-{clients}]"  # and no other node that is added to the application
    app = rc.App(
        name=build.name,
        nodes={"server": rc.NodeSpec(), members: rc.NodeSpec()},
        roles={"server": dict(server), members: {"trainer": trainer}},
        relationships={"server": {"trainers": "client*/trainer"}},
        start="server/coordinator.run",
        model="server/coordinator",
    )
    return finish(build, app, trainer="client*/trainer", **{kind: f"server/{kind}" for kind in server})


def assemble_rounds(build: Build, aggregation: Mapping[str, rc.ElementSpec] | None = None) -> rc.App:
    """Return the application of a server with a coordinator, a selector and an aggregator, and of its clients.

    `aggregation` has elements of the aggregator, which `rule` and `optimizer` override.
    """
    workload = prepare_workload(build)
    coordinator = make_coordinator(build, workload)
    aggregator = build.role("aggregator", {**(aggregation or {}), **aggregation_elements(build)})
    server = {"coordinator": coordinator, "selector": build.role("selector"), "aggregator": aggregator}
    app = connect_clients(build, server, make_trainer(build, workload, coordinator), workload.clients)
    app = with_codecs(app, build.get("upload"), build.get("download"))
    check_parts(app)
    app = with_privacy(app, secure=build.get("secure"), privacy=build.get("privacy"))
    for name in ("upload", "download", "secure", "privacy"):  # each pair has become parameters as a whole
        if name in build.architecture.refusals and name in app.parameters.keys() - build.parameters.values.keys():
            app = fix_parameter(app, name)
    return app


ROUNDS = Architecture(
    "rounds",
    assemble_rounds,
    {"coordinator": Coordinator, "trainer": Trainer, "selector": RandomSelector, "aggregator": CollectiveAggregator},
    settings=(CommonSettings, MinimumSettings, Protection, Codecs, Aggregation),
    defaults={"rounds": 30},
    on_request=["local_steps"],
)
