"""Faults as values, and the injector that applies them to a world.

A fault is the same struct whether it was scripted, drawn, read from a file or found by shrinking. With `for_s` it ends
by itself after so many seconds; without, another fault must undo it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from math import prod
from typing import Any, Final, Literal, Protocol, TypeAlias, get_args

import msgspec

from rolecall.core.errors import ConfigError
from rolecall.core.scalars import convert_numbers
from rolecall.sim.loop.loop import VirtualLoop
from rolecall.sim.transport.delivery import CutKind

StateKind: TypeAlias = Literal["kept", "none"]
"""Whether the roles of a restarted node keep their state."""

_VALUES: Final[tuple[tuple[str, Callable[[Any], bool], str], ...]] = (
    ("for_s", lambda value: 0 <= value < math.inf, "0 or more seconds, or omit it"),
    ("factor", lambda value: 0 < value < math.inf, "a number above 0: 2 is half as fast"),
    ("rate", lambda value: 0 < value < math.inf, "a number above 0: 2 is twice as fast"),
    ("offset_s", math.isfinite, "seconds"),
    ("free_bytes", lambda value: value >= 0, "0 or more bytes"),
    ("how", lambda value: value in get_args(CutKind), " or ".join(map(repr, get_args(CutKind)))),
    ("state", lambda value: value in get_args(StateKind), " or ".join(map(repr, get_args(StateKind)))),
)
"""For each field name: the check of its values, and the text for an error."""


class _Fault(
    msgspec.Struct, frozen=True, tag_field="kind", tag=str.lower, omit_defaults=True, forbid_unknown_fields=True
):
    """Base of the faults; an invalid value raises `ConfigError`."""

    def __post_init__(self) -> None:
        convert_numbers(self)
        for name, is_right, expected in _VALUES:
            value = getattr(self, name, None)
            if value is not None and not is_right(value):
                raise ConfigError(f"fault `{self}`", f"{name} is {value!r}", hint=f"Give {expected}")
        if isinstance(self, Cut) and self.a == self.b:
            raise ConfigError(f"fault `{self}`", "a node has no link to itself", hint="Name two nodes")

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that the fault names."""
        return tuple(str(getattr(self, name)) for name in ("node", "a", "b") if getattr(self, name, None) is not None)

    def __str__(self) -> str:
        values = [getattr(self, name) for name in self.__struct_fields__ if name != "for_s"]
        told = " ".join(str(value) for value in values if not isinstance(value, bool) and value is not None)
        for_s = getattr(self, "for_s", None)
        return f"{type(self).__name__.lower()} {told}".strip() + (f" for {for_s:g} s" if for_s is not None else "")


class Crash(_Fault, frozen=True):
    """A node crashes, as in a power failure; after `for_s` it restarts."""

    node: str
    for_s: float | None = None
    state: StateKind = "none"
    how: CutKind = "silence"


class Restart(_Fault, frozen=True):
    """A crashed node restarts as a new incarnation."""

    node: str
    state: StateKind = "none"


class Pause(_Fault, frozen=True):
    """A node is suspended."""

    node: str
    for_s: float | None = None


class Slow(_Fault, frozen=True):
    """The computations of a node take `factor` times longer."""

    node: str
    factor: float
    for_s: float | None = None


class Skew(_Fault, frozen=True):
    """The clock of a node jumps by `offset_s`, and runs at `rate` from then on."""

    node: str
    offset_s: float = 0.0
    rate: float = 1.0


class Cut(_Fault, frozen=True):
    """Messages from `a` to `b` are blocked, and those from `b` to `a` if `both`."""

    a: str
    b: str
    for_s: float | None = None
    both: bool = True
    how: CutKind = "reset"

    def __str__(self) -> str:
        arrow = "-" if self.both else ">"
        return f"cut {self.a} {arrow} {self.b} ({self.how})" + (f" for {self.for_s:g} s" if self.for_s else "")


class Isolate(_Fault, frozen=True):
    """All messages to and from a node are blocked."""

    node: str
    for_s: float | None = None
    how: CutKind = "reset"


class Partition(_Fault, frozen=True):
    """Messages between groups of nodes are blocked; unnamed nodes form one more group."""

    groups: tuple[tuple[str, ...], ...]
    for_s: float | None = None
    how: CutKind = "reset"

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that the fault names."""
        return tuple(node for group in self.groups for node in group)

    def __str__(self) -> str:
        groups = " | ".join(" ".join(group) for group in self.groups)
        return f"partition {groups} ({self.how})" + (f" for {self.for_s:g} s" if self.for_s else "")


class Heal(_Fault, frozen=True):
    """The cuts between two nodes, those of one node, or all cuts are undone."""

    a: str | None = None
    b: str | None = None


class DiskFull(_Fault, frozen=True, tag="disk_full"):
    """Writes of a node fail once it has written `free_bytes` more."""

    node: str
    for_s: float | None = None
    free_bytes: int = 0


Fault: TypeAlias = Crash | Restart | Pause | Slow | Skew | Cut | Isolate | Partition | Heal | DiskFull


# ----------------------------------------------------------------------------------------------------------- injection


class FaultTarget(Protocol):
    """A world, as the injector needs it; `sim.world.World` documents the methods."""

    nodes: Any
    """By name, those that have joined."""

    def crash(self, node: str, *, how: CutKind) -> None: ...
    def restart(self, node: str, *, state: StateKind) -> None: ...
    def is_restarting(self, node: str) -> bool: ...
    def pause(self, node: str) -> None: ...
    def resume(self, node: str) -> None: ...
    def slow(self, node: str, factor: float) -> None: ...
    def skew(self, node: str, offset_s: float, rate: float) -> None: ...
    def fill_disk(self, node: str, free_bytes: int | None) -> None: ...
    def cut(self, a: str, b: str, *, both: bool, how: CutKind) -> int: ...
    def isolate(self, node: str, *, how: CutKind) -> int: ...
    def partition(self, groups: Iterable[Iterable[str]], *, how: CutKind) -> int: ...
    def mend(self, token: int) -> None: ...
    def heal(self, a: str | None = None, b: str | None = None) -> None: ...


End: TypeAlias = Callable[[], None]


class _Outage(msgspec.Struct):
    """The overlapping crashes that keep a node down."""

    timed: int = 0
    """How many with a `for_s` have not ended yet."""
    is_lasting: bool = False
    """Whether one has no `for_s`."""
    is_restart_wanted: bool = False
    state: StateKind = "kept"


class Injector:
    """Applies faults to a world; where several of a kind overlap, their effect lasts until the last one ends.

    `on_change` is called with `begin` and each fault that begins, with `end` and each fault that ends by itself, and
    with `skip` and each fault of a node that has not joined yet, which has no effect.
    """

    def __init__(
        self, world: FaultTarget, loop: VirtualLoop, on_change: Callable[[str, Fault], None] = lambda what, fault: None
    ) -> None:
        self._world, self._loop, self._on_change = world, loop, on_change
        self._crashed: dict[str, _Outage] = {}
        self._restarted_s: dict[str, float] = {}
        self._paused: dict[str, dict[object, None]] = defaultdict(dict)
        self._slow: dict[str, dict[object, float]] = defaultdict(dict)
        self._full: dict[str, dict[object, int]] = defaultdict(dict)

    def at(self, at_s: float, fault: Fault) -> None:
        """Begin a fault at a time of the world."""
        self._loop.at(max(at_s, self._loop.now_s()), None, self.begin, fault)

    def begin(self, fault: Fault) -> None:
        """Begin a fault now, and schedule its end."""
        node = getattr(fault, "node", None)
        if node is not None and node not in self._world.nodes:
            self._on_change("skip", fault)
            return
        now_s = self._loop.now_s()
        if isinstance(fault, Crash) and self._restarted_s.get(fault.node) == now_s:  # the node does not exist yet
            self.at(math.nextafter(now_s, math.inf), fault)
            return
        self._on_change("begin", fault)
        end = self._apply(fault)
        for_s = getattr(fault, "for_s", None)
        if end is not None and for_s is not None:
            self._loop.at(now_s + for_s, None, self._end, fault, end)

    def restart(self, node: str) -> None:
        """Restart a node without its state, as an engine does, unless a crash keeps it down for a given time."""
        outage = self._crashed.get(node)
        if outage is not None and outage.timed:
            outage.is_restart_wanted = True
        elif outage is not None or not self._world.is_restarting(node):  # else its crash has ended in this instant
            self._restart(node, "none")

    def _end(self, fault: Fault, end: End) -> None:
        self._on_change("end", fault)
        end()

    def _apply(self, fault: Fault) -> End | None:
        world = self._world
        match fault:
            case Crash():
                return self._crash(fault)
            case Restart(node):
                if node in self._crashed:
                    self._restart(node, fault.state)
            case Pause(node):
                if not self._paused[node]:
                    world.pause(node)
                return self._overlap(self._paused[node], None, partial(self._update_pause, node))
            case Slow(node):
                return self._overlap(self._slow[node], fault.factor, partial(self._update_speed, node))
            case DiskFull(node):
                return self._overlap(self._full[node], fault.free_bytes, partial(self._update_disk, node))
            case Skew():
                world.skew(fault.node, fault.offset_s, fault.rate)
            case Cut():
                return partial(world.mend, world.cut(fault.a, fault.b, both=fault.both, how=fault.how))
            case Isolate():
                return partial(world.mend, world.isolate(fault.node, how=fault.how))
            case Partition():
                return partial(world.mend, world.partition(fault.groups, how=fault.how))
            case Heal():
                world.heal(fault.a, fault.b)
        return None

    def _crash(self, fault: Crash) -> End:
        is_down = fault.node in self._crashed
        outage = self._crashed.setdefault(fault.node, _Outage())
        outage.timed += fault.for_s is not None
        outage.is_lasting |= fault.for_s is None
        outage.state = "none" if fault.state == "none" else outage.state
        if not is_down:
            self._world.crash(fault.node, how=fault.how)
        return partial(self._end_crash, fault.node, outage)

    def _end_crash(self, node: str, outage: _Outage) -> None:
        """Restart a node after the last crash of an outage, unless it has restarted since."""
        outage.timed -= 1
        is_over = not outage.timed and (outage.is_restart_wanted or not outage.is_lasting)
        if is_over and self._crashed.get(node) is outage:
            self._restart(node, outage.state)

    def _restart(self, node: str, state: StateKind) -> None:
        self._crashed.pop(node, None)
        self._paused.pop(node, None)  # those of the earlier incarnation
        self._restarted_s[node] = self._loop.now_s()
        self._world.restart(node, state=state)

    def _overlap(self, active: dict[object, Any], value: Any, update: Callable[[], None]) -> End:
        """Add a fault to the active ones of its kind and node; return the function that removes it."""
        token = object()
        active[token] = value
        update()

        def end() -> None:
            del active[token]
            update()

        return end

    def _update_pause(self, node: str) -> None:
        if not self._paused[node]:
            self._world.resume(node)

    def _update_speed(self, node: str) -> None:
        self._world.slow(node, prod(self._slow[node].values(), start=1.0))

    def _update_disk(self, node: str) -> None:
        self._world.fill_disk(node, min(self._full[node].values(), default=None))
