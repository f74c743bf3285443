"""Whom the roles of a node are waiting for: for warnings in the log, for `status`, and for traces."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable, Sequence
from math import inf
from types import TracebackType
from typing import Any, Final, Literal, TypeAlias

import msgspec

from rolecall.core.context import CURRENT, Handling, context_of
from rolecall.core.errors import list_some
from rolecall.core.ids import RoleId
from rolecall.wire.link.timers import daemon

CHECK_S: Final = 5.0
"""Interval at which open waits are checked."""
PATIENCE_S: Final = 30.0
"""No shorter wait is reported."""
FIRST_PATIENCE_S: Final = 300.0
"""The same for the first wait of its kind, which has no earlier one to be compared with."""
UNUSUAL: Final = 5
"""A wait is reported once it is this many times as long as the longest earlier one, and again at each multiple."""
SILENT_S: Final = 6.0
"""A node that has been silent for this long has missed a heartbeat."""

WaitKind: TypeAlias = Literal["members", "call", "message"]
"""Some members of a group; a single call; or an item of an inbox or a subscription."""
Condition: TypeAlias = Literal["alive", "silent", "lost"]
_EXPLAINED: Final[dict[Condition, str]] = {
    "alive": "its node is alive: the role is hung or slow",
    "silent": "its node is silent: it may be dead or unreachable",
    "lost": "it is lost",
}


class RoleWait(msgspec.Struct, frozen=True, omit_defaults=True):
    """A role has waited `waited_s` for some members; `what` is the channel or the exchange.

    If the node `watches_waits`, `work` is the routine or the call that waits, and `channels` those that it has called.
    """

    role: RoleId
    what: str
    round: int | None
    waited_s: float
    members: dict[RoleId, Condition]
    kind: WaitKind = "members"
    work: str = ""
    channels: tuple[str, ...] = ()

    def describe(self, *, is_overdue: bool = False) -> str:
        """Return a sentence for the log and for `status`; it names five members at most."""
        explained = _EXPLAINED if is_overdue else {**_EXPLAINED, "alive": "its node is alive"}
        named = list_some([f"{who} ({explained[condition]})" for who, condition in self.members.items()])
        subject = self.what if self.round is None else f"round {self.round} ({self.what})"
        return f"{subject} has waited {self.waited_s:.0f} s for {named}"


class OpenWait:
    """A context manager that records one wait of a role; the callables are used only when somebody asks."""

    __slots__ = (
        "began_s", "channels", "ends_s", "host", "kind", "missing", "round", "task", "warned_s", "what", "work",
    )  # fmt: skip

    def __init__(
        self, host: Any, what: str, round: int | Callable[[], int | None] | None,
        missing: Callable[[], Iterable[RoleId]], ends_s: float = inf, channels: Sequence[str] = (),
    ) -> None:  # fmt: skip
        self.host = host
        self.what = what
        self.round = round
        self.missing = missing
        self.ends_s = ends_s
        self.kind: WaitKind = "members"
        self.channels = channels
        self.work = ""
        self.task: asyncio.Task[Any] | None = None
        self.began_s = 0.0
        self.warned_s = 0.0

    def __enter__(self) -> None:
        self.began_s = self.host.node.time_s
        if self.host.node.watches_waits:
            self.work, self.task = name_work(self.host.id, CURRENT.get()), asyncio.current_task()
        self.host.node.waits.begin(self)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.host.node.waits.end(self)

    def report(self) -> RoleWait:
        """Return the wait as it is now."""
        node = self.host.node
        round = self.round() if callable(self.round) else self.round
        members = {who: find_condition(node, who) for who in self.missing()}
        waited_s, channels = node.time_s - self.began_s, tuple(self.channels) if self.work else ()
        return RoleWait(self.host.id, self.what, round, waited_s, members, self.kind, self.work, channels)


class NodeWaits:
    """The open waits of the roles of one node; warns of those that take unusually long.

    `on_ended` is called with the role, and with the begin and the end of each wait in the time of the run.
    `excused` has the roles that wait, for a limited time, for lost ones to return; they are not taken for hung.
    """

    __slots__ = ("_is_checking", "_longest_s", "_open", "excused", "on_ended")

    def __init__(self) -> None:
        self._open: dict[OpenWait, None] = {}
        self._longest_s: dict[tuple[RoleId, str], float] = {}
        self._is_checking = False
        self.excused: tuple[RoleId, ...] = ()
        self.on_ended: Callable[[RoleId, float, float], None] | None = None

    def current(self) -> list[RoleWait]:
        """Return the waits that are open now, the oldest first."""
        return [report for wait in self._open if (report := wait.report()).members]

    def open_single(self, host: Any, what: str, callee: RoleId | None) -> OpenWait:
        """Return a wait for one call, or without a `callee`, for a message or an event."""
        wait = OpenWait(host, what, None, lambda: () if callee is None else (callee,), channels=(what,))
        wait.kind = "message" if callee is None else "call"
        return wait

    def list_waiting(self, passive: Container[str]) -> dict[str, WaitKind]:
        """Return what each routine and call waits for; of nested waits, the outermost counts.

        Its own task is named after it. The waits of the tasks that it has started count only if its own is `passive`.
        """
        own: dict[str, WaitKind] = {}
        started: dict[str, WaitKind] = {}
        for wait in reversed(self._open):
            if wait.task is not None and wait.task.get_name() == wait.work.partition(" ")[0]:
                own[wait.work] = wait.kind
            elif wait.work in passive and started.get(wait.work, "message") == "message":
                started[wait.work] = wait.kind
        return started | own

    def has_deadline_after(self, time_s: float) -> bool:
        """Return whether a wait has a deadline that is later than a time of the event loop."""
        return any(time_s < wait.ends_s < inf for wait in self._open)

    def begin(self, wait: OpenWait) -> None:
        """Add a wait."""
        self._open[wait] = None
        if not self._is_checking:
            self._is_checking = True
            context_of(wait.host.node.name).run(self._schedule_check)

    def end(self, wait: OpenWait) -> None:
        """Remove a wait."""
        del self._open[wait]
        now_s = wait.host.node.time_s
        kind = (wait.host.id, wait.what)
        self._longest_s[kind] = max(now_s - wait.began_s, self._longest_s.get(kind, 0.0))
        if self.on_ended is not None:
            self.on_ended(wait.host.id, wait.began_s, now_s)

    def _schedule_check(self) -> None:
        with daemon():  # so that a simulation in which everybody waits is still found to be stuck
            asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self._is_checking = bool(self._open)
        if self._is_checking:
            self._schedule_check()
        for wait in [each for each in self._open if each.kind == "members"]:  # the conductor watches the others
            longest_s = self._longest_s.get((wait.host.id, wait.what))
            patience_s = FIRST_PATIENCE_S if longest_s is None else max(PATIENCE_S, UNUSUAL * longest_s)
            waited_s = wait.host.node.time_s - wait.began_s
            if waited_s >= max(patience_s, UNUSUAL * wait.warned_s) and (report := wait.report()).members:
                wait.warned_s = waited_s
                wait.host.node.log("warning", wait.host.id, report.describe(is_overdue=True))


def name_call(label: str, caller: RoleId) -> str:
    """Return the name of a role's calls to a channel; a start call, which the node makes, has that of the channel."""
    return label if caller.name == "node" else f"{label} {caller}"


def name_work(role: RoleId, handling: Handling | None) -> str:
    """Return the name of the call that a role is handling, or else of its main routine."""
    return f"{role}.main" if handling is None else name_call(handling.label, handling.caller)


def find_condition(node: Any, role: RoleId) -> Condition:
    """Return what a node knows about the node of a role."""
    if node.directory.loss(role) is not None:
        return "lost"
    remote = node.directory.remote(role)
    return "silent" if remote is not None and node.network.silent_s(remote.home) > SILENT_S else "alive"


def explain_condition(node: Any, role: RoleId) -> str:
    """Return whether a role that does not answer is hung or dead, in words."""
    return _EXPLAINED[find_condition(node, role)]
