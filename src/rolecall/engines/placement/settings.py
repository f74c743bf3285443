"""The settings of automatic offloading, as an object and as the text of `--offload`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, Final, cast

from rolecall.app.importing import load
from rolecall.app.spec import App
from rolecall.app.structure import role_ids
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.ids import matches
from rolecall.core.options import check_number
from rolecall.engines.placement.policies import LeastLoaded, OffloadPolicy, ShortestRound, Thresholds

POLICIES: Final[dict[str, type[OffloadPolicy]]] = {
    "thresholds": Thresholds,
    "least-loaded": LeastLoaded,
    "shortest-round": ShortestRound,
}
_LISTS: Final = ("pinned", "targets")


class Offloading:
    """Settings of automatic offloading, for `rc.run(app, offload=...)` and `rc.simulation`.

    Args:
        policy: decides what moves; `Thresholds()` by default.
        pinned: patterns of roles that the planner never moves, such as `"server/*"`.
        targets: patterns of the nodes that may receive roles; by default those of `Recovery.targets`, or all. Both
            `pinned` and `targets` also restrict the failure policy "reassign".
        cooldown_s: how long a role stays after a move. The time doubles with each further move of that role, and the
            role does not return to a node that it has left for ten times as long.
        dry_run: log the moves without making them.
        interval_s: time between two samples. By default 2 s, or 0.05 s per node above 40 nodes.
        timeout_s: how long a role may take to reach a safe point, and how long its transfer may make no progress.
    """

    def __init__(
        self,
        policy: OffloadPolicy | None = None,
        *,
        pinned: str | Sequence[str] = (),
        targets: str | Sequence[str] = ("*",),
        cooldown_s: float = 60.0,
        dry_run: bool = False,
        interval_s: float | None = None,
        timeout_s: float = 120.0,
    ) -> None:
        if not isinstance(cast(object, policy), OffloadPolicy | None):
            hint = "Give an instance of an OffloadPolicy, such as Thresholds()"
            raise ConfigError("offload", f"the policy is {policy!r}", hint=hint)
        if not isinstance(dry_run, bool):
            raise ConfigError("offload", f"dry_run is {dry_run!r}", hint="Give true or false")
        self.policy = Thresholds() if policy is None else policy
        check_number("offload", "the policy's window_s", self.policy.window_s, minimum=0)
        self.pinned = (pinned,) if isinstance(pinned, str) else tuple(pinned)
        self.targets = (targets,) if isinstance(targets, str) else tuple(targets)
        self.cooldown_s = check_number("offload", "cooldown_s", cooldown_s, minimum=0)
        self.dry_run = dry_run
        self.interval_s = None if interval_s is None else check_number("offload", "interval_s", interval_s, minimum=0.2)
        self.timeout_s = check_number("offload", "timeout_s", timeout_s, minimum=0.001)

    def check(self, app: App) -> None:
        """Raise `ConfigError` if a pattern matches nothing in an expanded application: a typo would unpin a role."""
        for setting, known in (("pinned", role_ids(app)), ("targets", list(app.nodes))):
            for pattern in getattr(self, setting):
                try:
                    is_used = any(matches(str(pattern), name) for name in known)
                except ValueError as error:
                    raise ConfigError("offload", f"{setting} has the invalid pattern {pattern!r}: {error}") from None
                if not is_used:
                    kind = "role" if setting == "pinned" else "node"
                    problem = f"{setting} has {pattern!r}, which matches no {kind}.{nearest(str(pattern), known)}"
                    raise ConfigError("offload", problem, hint=f"Give a {kind} or a pattern, such as {known[0]}")


def read_offloading(given: Offloading | OffloadPolicy | str | None, app: App) -> Offloading | None:
    """Return the validated settings for any form of the argument `offload`; None and "off" turn it off."""
    if given is None or given == "off":
        return None
    if isinstance(given, str):
        given = _parse(given, app)
    settings = given if isinstance(given, Offloading) else Offloading(given)
    settings.check(app)
    return settings


def _parse(text: str, app: App) -> Offloading:
    """Parse `POLICY[,NAME=VALUE...]`, where the names are those of `Offloading` and of the policy."""
    from rolecall.app.conversion import read_value

    name, *items = (part.strip() for part in text.split(","))
    policy_class = _find_policy(name, app)
    own_names = list(signature_of(Offloading).parameters)[1:]
    policy_names = list(signature_of(policy_class).parameters)
    own: dict[str, Any] = {}
    of_policy: dict[str, Any] = {}
    for item in items:
        key, equals, value = item.partition("=")
        if not equals or key not in (*own_names, *policy_names):
            known = [*policy_names, *own_names]
            problem = f"found {item!r}, expected NAME=VALUE with a known name.{nearest(key, known)}"
            raise ConfigError("offload", problem, hint=f"The settings of {name} are: {', '.join(known)}")
        if key in _LISTS:
            own.setdefault(key, []).append(value)
        elif key in own or key in of_policy:
            raise ConfigError("offload", f"{key} is given twice")
        else:
            (own if key in own_names else of_policy)[key] = read_value(value, f"offload {key}")
    try:
        policy = policy_class(**of_policy)
    except TypeError as error:
        raise ConfigError("offload", f"the policy {name} cannot be constructed: {error}") from error
    return Offloading(policy, **own)


def _find_policy(name: str, app: App) -> type[OffloadPolicy]:
    if name in POLICIES:
        return POLICIES[name]
    if ":" not in name:
        hint = f"Give {', '.join(POLICIES)}, module:Class for your own, or off"
        raise ConfigError("offload", f"there is no policy {name!r}.{nearest(name, POLICIES)}", hint=hint)
    found = load(name, "offload", (*app.import_from, app.source.directory or os.getcwd()))
    if not (isinstance(found, type) and issubclass(found, OffloadPolicy)):
        raise ConfigError("offload", f"{name} is not a subclass of OffloadPolicy")
    return found
