"""What the nodes of one run share within a process, so that memory does not grow with their number."""

from __future__ import annotations

import re
import sys
import threading
from collections import Counter
from collections.abc import Callable, Hashable
from typing import Any, Final, Protocol, Self, TypeVar, cast
from weakref import WeakKeyDictionary

import msgspec

from rolecall.core.declarations import declarations
from rolecall.core.ids import RoleId
from rolecall.core.role import Role
from rolecall.runtime.hosting.baselines import Baseline
from rolecall.runtime.hosting.snapshot import RoleSnapshot, snapshot_type
from rolecall.runtime.hosting.state_copies import copy_state
from rolecall.runtime.messaging.tracing import TraceBuffer

T = TypeVar("T")

REPEATS: Final = 5
"""How often a warning is shown that differs from earlier ones only in its numbers."""
_KINDS_OF_WARNINGS: Final = 1_000


class Replicable(Protocol):
    """An element whose copies can share their memory, as `TorchModel` does."""

    def replicate(self) -> Self:
        """Return an independent element that shares memory with this one until either is changed."""

    def share_with(self, other: Self) -> bool:
        """Use the memory of `other` where both are equal; return whether a replica of it could replace this one."""


class ClosedRole(msgspec.Struct):
    """What is kept of a role while its node is dormant again: the object, without the elements that can be rebuilt.

    `saved` caches its snapshot for checkpoints.
    """

    role: Role
    draws: dict[str, int] | None
    baselines: dict[str, Baseline] | None
    saved: Any = msgspec.UNSET

    def save(self, role: RoleId, encode: Callable[[Any, Any, str], T]) -> T | None:
        """Return the snapshot as `encode(value, hint, where)` returns it, or None if there is nothing to save."""
        if self.saved is msgspec.UNSET:
            made, saved = type(self.role), None
            declared = declarations(made).state
            state = None if declared is None else copy_state(declared.read(self.role))  # it may be reopened
            if state is not None or self.draws:
                snapshot = RoleSnapshot[Any, Any](state=state, extra=None, draws=self.draws or {})
                saved = encode(snapshot, snapshot_type(made), f"{role}: state")
            self.saved = saved
        return cast("T | None", self.saved)


class _Template:
    """The first element that was built from a specification; `keep_alive` holds the objects that its key names."""

    def __init__(self, first: Replicable, keep_alive: object) -> None:
        self.first = first
        self.value = first.replicate()  # the role that has the first one may change it
        self.keep_alive = keep_alive
        self.is_verified = self.is_compared = False


class RunCache:
    """Holds element templates, objects from the conductor, the kinds of roles that were started, and warnings."""

    def __init__(self) -> None:
        self.tables: dict[int, list[Any]] = {}
        """The encoded objects of the application, by number."""
        self.started_kinds: set[Hashable] = set()
        self.built: set[tuple[str, int]] = set()
        """The elements that have been built by a function that only copies memory: their names, and its `id`."""
        self.baselines: dict[tuple[str, type], Baseline] = {}
        """For the names and classes of such elements and of replicas, a baseline that fits them all."""
        self.closed: dict[RoleId, ClosedRole] = {}
        """The roles of the nodes that were idle, and have become dormant again."""
        self.trace: TraceBuffer | None = None
        """The trace records of these nodes, if the run is traced."""
        self.takes_snapshots = False
        """Whether the run takes snapshots, so that it pays to record what elements are when they are built."""
        self.checks_held_out = False
        """See `DeployRequest.checks_held_out`."""
        self.fitted: str | None = None
        """The preprocessing of the run's tables, as JSON; see `needs_fitted`."""
        self.check_data: Callable[[Any], None] | None = None
        """Raises for a role whose newly loaded data do not fit those of the others."""
        self.layouts: set[Hashable] = set()
        """The layouts of data that have been reported to the conductor."""
        self.sketched: set[Hashable] = set()
        """The kinds of elements whose weights have been reported to the conductor."""
        self.values: dict[object, Any] = {}
        """The results of functions with `per_run`."""
        self._templates: dict[str, dict[str, _Template]] = {}
        self._objects: dict[int, tuple[list[Any], Any]] = {}
        self._decoding = threading.Lock()
        self._warnings = Counter[str]()
        self._module_owners = WeakKeyDictionary[Any, RoleId | None]()

    def find_other_owner(self, value: Any, role: RoleId) -> RoleId | None:
        """Return, once for each trainable torch module, another role that has this very object as an element."""
        if not isinstance(value, getattr(sys.modules.get("torch.nn"), "Module", ())) or not isinstance(value, Hashable):
            return None
        module: Any = value
        if (owner := self._module_owners.setdefault(module, role)) in (role, None):
            return None
        self._module_owners[module] = None
        return owner if module.training and any(each.requires_grad for each in module.parameters()) else None

    def replica(self, slot: str, key: Callable[[], str]) -> Any | None:
        """Return a replica of the element with this specification, or None if it has to be built."""
        template = self.find_template(slot, key)
        return None if template is None else template.replicate()

    def find_template(self, slot: str, key: Callable[[], str]) -> Replicable | None:
        """Return the element that `replica` replicates, if there is one."""
        template = self._templates[slot].get(key()) if slot in self._templates else None
        return template.value if template is not None and template.is_verified else None

    def offer(self, slot: str, key: Callable[[], str], value: Any, keep_alive: object) -> Any | None:
        """Remember an element that has just been built, or let it share the memory of an equal one.

        A factory may return something different each time, so it is skipped only after two of its results were equal.
        Return the first result when another is found to differ from it, once.
        """
        if not (hasattr(type(value), "replicate") and hasattr(type(value), "share_with")):
            return None
        templates = self._templates.setdefault(slot, {})
        template = templates.get(key())
        if template is None:
            templates[key()] = _Template(value, keep_alive)
        elif value is template.first:
            return None
        elif value.share_with(template.value):
            template.is_verified = True
        elif not template.is_compared:
            template.is_compared = True
            return template.value
        return None

    def decoded(self, table: list[Any], decode: Callable[[], Any]) -> Any:
        """Return the object that one of `tables` encodes; it is decoded once."""
        if id(table) in self._objects:
            return self._objects[id(table)][1]
        if not any(table is known for known in self.tables.values()):
            return decode()
        with self._decoding:
            if id(table) not in self._objects:
                self._objects[id(table)] = table, decode()
            return self._objects[id(table)][1]

    def find_decoded(self, table: list[Any]) -> Any | None:
        """Return the object of a table if `decoded` has it already."""
        return self._objects.get(id(table), (None, None))[1]

    def collapse(self, level: str, text: str) -> tuple[str, str]:
        """Return the level and text with which to log a line: a warning or error that repeats becomes `info`."""
        kind = re.sub(r"[0-9]+", "", text[:200]) if level in ("warning", "error") else None
        if kind is None or (kind not in self._warnings and len(self._warnings) >= _KINDS_OF_WARNINGS):
            return level, text
        self._warnings[kind] += 1
        if self._warnings[kind] == REPEATS:
            return level, f"{text} (further {level}s like this one are logged at level info)"
        return level if self._warnings[kind] < REPEATS else "info", text

    def clear(self) -> None:
        """Release everything; the run has ended."""
        for held in (
            self.tables,
            self.started_kinds,
            self.built,
            self.sketched,
            self.baselines,
            self.closed,
            self.values,
            self._templates,
            self._objects,
        ):
            held.clear()
