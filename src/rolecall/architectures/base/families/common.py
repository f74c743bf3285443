"""The keywords that every builder takes, and how they are applied to its application."""

from __future__ import annotations

import copy
import dataclasses
import logging
from collections.abc import Mapping, Sequence
from typing import Any, cast

from msgspec import UNSET, structs

import rolecall as rc
from rolecall.app.changing import replace_roles
from rolecall.app.hardware import Devices, Networks, with_hardware
from rolecall.app.name_patterns import require_unnumbered
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import ROLE_KINDS, Build, extend_role, role_class
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.architectures.base.families.elements import AnyRole, AnyTest, show
from rolecall.architectures.base.families.seams import Seams, with_seams
from rolecall.architectures.base.training.testers import ClientTester, Tester, make_test_interval
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.options import option
from rolecall.core.scores import MainMetric
from rolecall.learn import EarlyStopping, Partition
from rolecall.learn.part_names import require_instance

logger = logging.getLogger(__name__)

_REPLACES = "a class or a `RoleSpec` that replaces the architecture's {}; it gets the keywords that it declares"


class CommonSettings(Seams):
    """The keywords of every builder that are not options of a role."""

    clients: int | Sequence[str] | None = option(
        None,
        "the nodes that hold data: their number (10 for a single dataset), their names in the order of the data, or a "
        'pattern such as `"site-*"`',
        minimum=1,
    )
    partition: Partition = option("iid", "how a single dataset is divided; see `rolecall.learn.partition`")
    test: AnyTest | None = option(
        None,
        "the test data, or a list or dict of several; by default the test split of a named dataset. Without either, "
        "the clients of a server hold out a fifth of their data. Data that clients hold out is always tested too",
    )
    test_every: int = options.TEST_EVERY
    early_stopping: EarlyStopping | int | None = option(
        None, "end the run when its tests no longer improve: an `EarlyStopping`, or an int for its patience"
    )
    devices: Devices | None = option(
        None, "the clients' devices on `sim`: a profile, a mix, or a list of profiles or speeds such as `[1, 1, 0.2]`"
    )
    network: Networks | None = option(None, "the clients' lines on `sim`: a profile, a mix, or a list")
    server_network: str | None = option(None, "the network profile of all other nodes on `sim`; `lan` by default")
    seed: int | None = option(None, "the seed of the application")
    coordinator: AnyRole | None = option(None, _REPLACES.format("coordinator"))
    trainer: AnyRole | None = option(None, _REPLACES.format("trainer"))
    aggregator: AnyRole | None = option(None, _REPLACES.format("aggregator"))
    selector: AnyRole | None = option(None, _REPLACES.format("selector"))
    main_metric: str | None = option(
        None, 'the metric that chooses the best model and is shown first, such as `"max f1"`; else accuracy or loss'
    )


def finish(build: Build, app: rc.App, **places: str) -> rc.App:
    """Return an application with its parameters and seed, the user's roles and parts, `test_every` and the hardware.

    `places` has the pattern of each kind of role, such as `trainer="client*/trainer"`. If `clients` gives names,
    they replace the numbered names of the trainers' nodes.
    """
    if (sites := build.sites) is not None:
        prefix = places["trainer"].partition("*")[0]
        if not sites.names and prefix != "client":
            problem = f"{build.name} arranges its nodes before the run, so it cannot take the pattern {sites.pattern!r}"
            raise ConfigError("clients", problem, hint="List the names of all sites that may join")
        app = sites.rename(app, prefix)
        places = {kind: sites.rename_target(place, prefix) or place for kind, place in places.items()}
        if not sites.names:
            require_unnumbered(app, sites.pattern, sites.pattern)
    app = with_fields(app, parameters={**app.parameters, **build.parameters.values}, seed=build["seed"])
    for kind in ROLE_KINDS:
        if build.get(kind) is not None:
            app = _with_own_role(build, app, kind, places[kind])
    if build.given.get("test_every") is not None:
        app = _with_test_every(build, app)
    app = with_seams(build, app, places["trainer"])
    hardware = {"server_network": build["server_network"], "clients": places["trainer"].partition("/")[0]}
    return with_hardware(app, build["devices"], build["network"], **hardware)


def _with_own_role(build: Build, app: rc.App, kind: str, place: str) -> rc.App:
    changed = replace_roles(app, place, build[kind], build.own_options[kind], build.given)
    for node, specs in app.roles.items():
        for name in specs:
            _require_taken(app, changed, node, name, build.defaults)
    return changed


def _require_taken(app: rc.App, changed: rc.App, node: str, name: str, defaults: Mapping[str, Any]) -> None:
    """Raise `ConfigError` where a role lacks what its builder was given for the role before; warn if it overrides it.

    An option with its default value counts as not given.
    """
    before, after = app.roles[node][name], changed.roles[node][name]
    signature = signature_of(cast("type[rc.Role]", before.class_)).parameters
    given = {key: app.parameters[key] if value == f"${{{key}}}" else value for key, value in before.options.items()}
    defaults = {key: each.default for key, each in signature.items()} | dict(defaults)
    given = {key: value for key, value in given.items() if value != defaults.get(key, UNSET)}
    objects = [key for key, element in before.elements.items() if element.value is not UNSET and key != "model"]
    lost = [key for key in given if key not in after.options] + [key for key in objects if key not in after.elements]
    shown = show(after.class_)
    if lost:
        problem = f"{shown} does not take {', '.join(lost)}, which would have no effect"
        raise ConfigError(f"{node}/{name}", problem, hint=f"Add these parameters to {shown}, or remove the options")
    twice = [key for key, value in given.items() if after.options[key] not in (before.options[key], value)]
    twice = [key for key in twice if key not in changed.parameters]  # else another role applies it
    twice += [key for key in objects if after.elements[key].value is not before.elements[key].value]
    if twice:
        text = "%s/%s: the RoleSpec of %s overrides the builder's %s, which has no effect."
        logger.warning(text, node, name, shown, ", ".join(twice))


def _with_test_every(build: Build, app: rc.App) -> rc.App:
    """Return an application whose testers skip rounds; a role with an option `test_every` does that by itself."""
    parameters = BuilderParameters(app.name)
    test_every = build["test_every"]

    def change(spec: rc.RoleSpec) -> rc.RoleSpec:
        is_tested = any(issubclass(role_class(each), Tester | ClientTester) for each in spec.extensions)
        if not is_tested or "test_every" in spec.options:
            return spec
        if "test_every" in signature_of(role_class(spec)).parameters:
            return structs.replace(spec, options={**spec.options, **parameters.refer(test_every=test_every)})
        if test_every == 1:
            return spec
        element = rc.ElementSpec(factory=make_test_interval, options=parameters.refer(test_every=test_every))
        return extend_role(spec, test_interval=element)

    roles = {key: {name: change(spec) for name, spec in specs.items()} for key, specs in app.roles.items()}
    return with_fields(app, roles=roles, parameters={**app.parameters, **parameters.values})


def with_early_stopping(build: Build, role: rc.RoleSpec, stopper: type[rc.Role]) -> rc.RoleSpec:
    """Return the role that runs the rounds with the extension `stopper`, if the builder was given `early_stopping`."""
    given = require_instance("early_stopping", build["early_stopping"])
    if given is None:
        return role
    rule = given if isinstance(given, EarlyStopping) else EarlyStopping(given)
    if type(rule) is EarlyStopping:
        rounds, every = build["rounds"], build["test_every"]
        if isinstance(rounds, int) and isinstance(every, int) and 0 < rounds <= rule.patience * every:
            reason = f"rounds={rounds} with test_every={every} gives too few tests"
            warn_of_no_effect("early_stopping", f"patience={rule.patience}", reason, "Test more often, or lower it")
        build.parameters.values["early_stopping"] = values = dataclasses.asdict(rule)
        element = rc.ElementSpec(EarlyStopping, options={name: f"${{early_stopping.{name}}}" for name in values})
    else:
        if rule.metric is None and build["main_metric"] is not None and getattr(rule, "_scores_by_metric", False):
            main, rule = MainMetric.parse(build["main_metric"]), copy.copy(rule)  # its constructor may be any
            object.__setattr__(rule, "metric", main.name)
            object.__setattr__(rule, "mode", "min" if main.should_fall else "max")
        element = rc.ElementSpec(value=rule)
    return extend_role(role, stopper, early_stopping=element)
