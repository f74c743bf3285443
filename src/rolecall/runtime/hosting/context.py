"""The services and options that the roles of one node share."""

from __future__ import annotations

import asyncio
import datetime
import hashlib
import json
import logging
import secrets
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextvars import Context
from functools import partial
from types import MappingProxyType
from typing import Any, Final, Literal, TypeAlias

import msgspec
from anyio.abc import TaskGroup

from rolecall.core.caching import CACHE_OWNER
from rolecall.core.context import context_of
from rolecall.core.errors import RelationshipError, summary_of
from rolecall.core.ids import RoleId, matches
from rolecall.core.on_use import OnUse
from rolecall.core.records import Audited, DeadLetter, LogLine, Observer, Record, StatusChange
from rolecall.runtime.hosting.computing import ComputeBackend, Threads
from rolecall.runtime.hosting.event_loop import get_reporting_clock
from rolecall.runtime.hosting.rounds import RoundGate, RoundWatcher
from rolecall.runtime.hosting.run_cache import RunCache
from rolecall.runtime.hosting.waits import NodeWaits
from rolecall.runtime.messaging.checking import Checker
from rolecall.runtime.messaging.directory import NATIVE, Directory
from rolecall.runtime.messaging.failures import is_bug
from rolecall.runtime.messaging.tracing import NodeTracer
from rolecall.wire.serialization.limits import DEFAULT_LIMITS, WireLimits
from rolecall.wire.transport.identity import printable

DEAD_LETTERS = 1000
_LOGGER: Final = logging.getLogger("rolecall.node")


How: TypeAlias = Literal["replace", "add", "remove"]


class Target(msgspec.Struct, frozen=True):
    """The members of a relationship: patterns and role ids in order, or another relationship."""

    patterns: tuple[str, ...] = ()
    alias: str | None = None


def merged(there: Iterable[str], targets: Iterable[str], how: How) -> tuple[str, ...]:
    """Return the targets of a relationship after a change of them."""
    if how == "add":
        return tuple(dict.fromkeys((*there, *targets)))
    if how == "remove":
        return tuple(target for target in there if target not in set(targets))
    return tuple(targets)


def check_target(target: str, where: RoleId, relationship: str) -> None:
    """Raise `RelationshipError` where a target of a relationship is neither a role id nor a pattern of them."""
    try:
        if target.count("/") == 1:
            matches(target, f"any/{NATIVE}")  # raises for a wrong pattern
            return
        problem = f"found {target!r}, expected node/role, such as client*/trainer"
    except ValueError as error:
        problem = str(error)
    raise RelationshipError(where, relationship, problem)


class NodeOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of all roles of a node.

    `mailbox` and `mailbox_bytes` replace the defaults of channels that set none of their own. Elements are saved to and
    restored from files in the directory `files` alone, where that is set. With `may_work_ahead`, nobody follows the
    records as they come, so a role may start a round before it has logged all of the last. `wire` limits the messages
    that the node decodes.
    """

    seed: int = 0
    verify_messages: bool = False
    compute_threads: int | None = None
    mailbox: int | None = None
    mailbox_bytes: int | None = None
    files: str | None = None
    may_work_ahead: bool = False
    outdated_round: int = 0
    wire: WireLimits = DEFAULT_LIMITS
    relationships: Mapping[str, Target] = MappingProxyType({})
    role_relationships: Mapping[str, Mapping[str, Target]] = MappingProxyType({})


class NodeContext(ABC):
    """The half of a node that its roles use: directory, options, clock, tasks, log and dead letters."""

    __slots__ = (
        "_computing",
        "_last_call_id",
        "_tasks",
        "_thread",
        "auditor",
        "began_s",
        "cache",
        "checker",
        "clock",
        "computations",
        "computing",
        "dead_letter_count",
        "dead_letters",
        "directory",
        "errors",
        "gate",
        "incarnation_",
        "is_newcomer",
        "logger",
        "loop",
        "name",
        "observers",
        "on_safe_point",
        "opened_s",
        "options",
        "report_weights",
        "reset_roles",
        "round_watcher",
        "shared_elements",
        "tracer",
        "waits_",
        "watches_waits",
        "wire_limits",
    )  # fmt: skip

    computing: ComputeBackend
    _tasks: TaskGroup
    waits = OnUse(NodeWaits)
    incarnation = OnUse(partial(secrets.randbits, 63))

    def __init__(
        self, name: str, directory: Directory | None, options: NodeOptions | None, observers: Sequence[Observer],
        began_s: float | None, computing: ComputeBackend | None, cache: RunCache | None = None,
    ) -> None:  # fmt: skip
        self.name = name
        self.directory = directory or Directory()
        self.observers = list(observers)
        self.auditor: Callable[..., None] | None = None
        """Called in place of the observers for each audited event, by nodes that keep a log of their own."""
        self.logger = _LOGGER
        self.checker: Checker | None = None
        self.gate: RoundGate | None = None
        """Holds routines between two rounds, if checkpoints are taken."""
        self.round_watcher: RoundWatcher | None = None
        self.report_weights: Callable[[RoleId, str, Any], None] | None = None
        """Called with a role, an element and the sketches of its weights, if other processes build it too."""
        self.reset_roles: tuple[RoleId, ...] = ()
        """The roles that were lost with a former life of this node, and have started again without a snapshot."""
        self.is_newcomer = False
        """Whether the node has joined or restarted while others were at work."""
        self.tracer: NodeTracer | None = None
        self.watches_waits = False
        """Whether `waits` has those for single calls and for messages too, which slows them down."""
        self.on_safe_point: Callable[[Any, str], Coroutine[Any, Any, None]] | None = None
        """Awaited with a role instance and the name of its routine that has come to a safe point."""
        self._computing = computing
        self.configure(options or NodeOptions())
        self.loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self.opened_s = self.loop.time()
        self.clock = get_reporting_clock()
        self.began_s = self.clock() if began_s is None else began_s
        self._last_call_id = 0
        self.computations = 0
        """How often its roles have called `compute`."""
        self.shared_elements: dict[str, Any] = {}
        self.cache = cache or RunCache()
        self.errors: dict[str, int] = {}
        """Errors of handlers, by channel."""
        self.dead_letters: list[DeadLetter] = []
        """The last messages that could not be delivered or answered."""
        self.dead_letter_count = 0

    def configure(self, options: NodeOptions) -> None:
        """Set the options of roles that are hosted from now on."""
        self.options, self.wire_limits = options, options.wire
        self.computing = self._computing or Threads(options.compute_threads)
        self.checker = Checker(self.dead_letter, options.wire) if options.verify_messages else None

    # ------------------------------------------------------------------------------------------ of roles

    @abstractmethod
    def status_changed(self, change: StatusChange) -> None:
        """Publish a change of status."""

    @abstractmethod
    def role_ended(self, role: RoleId) -> None:
        """Remove a role that has ended."""

    @abstractmethod
    def role_moved(self, role: RoleId, to: str) -> None:
        """Remove a role that goes on on the node `to`."""

    def local_name(self, role: RoleId) -> str:
        """Return what a role is called here: by its name, or by its whole id if it has come from another node."""
        return role.name if role.home == self.name else str(role)

    def target(self, role_name: str, relationship: str) -> Target | None:
        """Return the target of a relationship for a role of this node: its own setting, or the node's."""
        own = self.options.role_relationships.get(role_name, {})
        return own.get(relationship) or self.options.relationships.get(relationship)

    def configured(self, role_name: str) -> list[str]:
        """Return the names of the relationships configured for a role of this node."""
        return sorted({*self.options.role_relationships.get(role_name, {}), *self.options.relationships})

    # ------------------------------------------------------------------------------------------ clock and tasks

    @property
    def time_s(self) -> float:
        """Seconds since the run began, or the node if no run is known."""
        return self.clock() - self.began_s

    def spawn(self, function: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        """Start a task of the node, in a context of its own; it must not raise."""
        _ = self.make_context().run(partial(self._tasks.start_soon, function, name=name))

    def make_context(self) -> Context:
        """Return the context for a new task of the node."""
        context = context_of(self.name)
        context.run(CACHE_OWNER.set, self)
        return context

    @property
    def run_values(self) -> dict[object, Any]:
        """See `CacheOwner`."""
        return self.cache.values

    def on_loop(self, function: Callable[..., None], *args: Any) -> None:
        """Call a function on the event loop: at once on its own thread, soon from any other."""
        if threading.get_ident() == self._thread:
            function(*args)
        elif not self.loop.is_closed():
            self.loop.call_soon_threadsafe(function, *args)

    def new_call_id(self) -> int:
        """Return an id that no other call of the run has: each incarnation counts from a number of its own."""
        if not self._last_call_id:
            digest = hashlib.blake2b(f"{self.name}:{self.incarnation}".encode(), digest_size=8).digest()
            self._last_call_id = int.from_bytes(digest) >> 2 | 1 << 61  # below 2**63, whatever is added
        self._last_call_id += 1
        return self._last_call_id

    # ------------------------------------------------------------------------------------------ records

    def observe(self, record: Record) -> None:
        """Pass a record to the observers."""
        for observer in self.observers:
            observer(record)

    def audit(self, event: str, **what: Any) -> None:
        """Record what was done to the node, or denied: the event, and who, what and why by name."""
        if self.auditor is not None:
            self.auditor(event, **what)
        else:
            self.observe(Audited(self.time_s, self.name, event, facts_of(what)))

    def log(self, level: str, source: str, text: str) -> None:
        """Log a line, for observers and for the standard logging alike."""
        level, text = self.cache.collapse(level, text)
        self.logger.log(logging.getLevelName(level.upper()), "%s: %s", source, text)
        self.observe(LogLine(self.time_s, level, source, text))

    def dead_letter(self, kind: str, role: RoleId, channel: str, error: BaseException) -> None:
        """Record a message that could not be delivered or answered."""
        reason = summary_of(error)
        letter = DeadLetter(self.time_s, kind, role, channel, reason)
        self.dead_letters.append(letter)
        del self.dead_letters[:-DEAD_LETTERS]
        self.dead_letter_count += 1
        level, text = self.cache.collapse("warning", f"dead letter: {kind} to {role}.{channel}: {reason}")
        self.logger.log(logging.getLevelName(level.upper()), "%s", text)
        self.observe(letter)

    def count_error(self, label: str, error: Exception) -> None:
        """Count an error of a handler."""
        self.errors[label] = self.errors.get(label, 0) + 1
        self.note_error(label, error)

    def note_error(self, label: str, error: Exception) -> None:
        """Log a bug in a role's code with its traceback, since others see less, and tell a strict simulation."""
        if is_bug(error):
            self.logger.debug("%s raised", label, exc_info=error)
            if (on_bug := getattr(self.loop, "on_bug", None)) is not None:
                on_bug(error)


# ------------------------------------------------------------------------------------------------------------ auditing

TEXT_CHARS: Final = 2_000
LIST_ITEMS: Final = 100


def facts_of(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return who, what and why by name, as plain data; None and empty values are left out."""
    return {name: _plain(value) for name, value in given.items() if value not in (None, (), "")}


def audit_line(node: str, event: str, facts: Mapping[str, Any]) -> str:
    """Return the line for what has happened now; `facts` are what `facts_of` returns."""
    now = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
    return json.dumps({"time": now, "node": node, "event": event, **facts}) + "\n"


def _plain(value: Any) -> Any:
    if isinstance(value, bool | int | float):
        return value
    if isinstance(value, dict):
        return {str(_plain(key)): _plain(item) for key, item in list(value.items())[:LIST_ITEMS]}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value[:LIST_ITEMS]]
    return printable(str(value))[:TEXT_CHARS]
