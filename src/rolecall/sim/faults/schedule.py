"""Schedules: which fault begins when, scripted or drawn from a seed."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from numbers import Real
from types import MappingProxyType
from typing import Final, Self, cast, get_args

import msgspec

from rolecall.core.errors import ConfigError, nearest
from rolecall.core.scalars import convert_numbers
from rolecall.sim.faults import faults as f
from rolecall.sim.transport.delivery import CutKind


class Timed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A fault that begins `at_s` seconds after the start of the simulation."""

    at_s: float
    fault: f.Fault

    def __post_init__(self) -> None:
        convert_numbers(self)

    def __str__(self) -> str:
        return f"{self.at_s:g} s: {self.fault}"


class Schedule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Faults in the order in which they begin."""

    faults: tuple[Timed, ...] = ()

    def __post_init__(self) -> None:
        for timed in self.faults:
            if not timed.at_s >= 0:
                raise ConfigError(
                    f"fault `{timed}`", "it begins before the simulation", hint="Give a time of 0 or more"
                )
        in_order = sorted(self.faults, key=lambda timed: timed.at_s)
        msgspec.structs.force_setattr(self, "faults", tuple(in_order))

    def __str__(self) -> str:
        return "\n".join(map(str, self.faults)) or "no faults"

    def with_(self, *faults: Timed) -> Schedule:
        """Return a schedule with more faults."""
        return Schedule((*self.faults, *faults))

    def check(self, nodes: Iterable[str]) -> None:
        """Raise `ConfigError` for a fault that names an unknown node."""
        known = nodes if isinstance(nodes, Mapping) else dict.fromkeys(nodes)
        for fault in (timed.fault for timed in self.faults):
            for node in fault.nodes:
                if node not in known:
                    raise ConfigError(f"fault `{fault}`", f"there is no node {node!r}.{nearest(node, known)}")

    def to_json(self) -> str:
        """Return the schedule as JSON, for `from_json`."""
        return msgspec.json.encode(self.faults).decode()

    @classmethod
    def from_json(cls, text: str | bytes, where: str = "schedule") -> Self:
        """Return the schedule that `to_json` wrote; raise `ConfigError`, which names `where`, for any other text."""
        try:
            return cls(msgspec.json.decode(text, type=tuple[Timed, ...]))
        except msgspec.DecodeError as error:
            raise ConfigError(where, f"this is not a fault schedule: {error}") from None


class At:
    """Schedules faults at one time: `sim.at(3.0).cut("a", "b", for_s=1.0)`; `sim.faults.faults` describes each."""

    def __init__(self, at_s: float, add: Callable[[Timed], None]) -> None:
        self._at_s, self._add = at_s, add

    def fault(self, fault: f.Fault) -> At:
        """Schedule a fault; return this object, for another fault at the same time."""
        self._add(Timed(self._at_s, fault))
        return self

    def crash(
        self, node: str, *, for_s: float | None = None, state: f.StateKind = "none", how: CutKind = "silence"
    ) -> At:
        """Crash a node."""
        return self.fault(f.Crash(node, for_s, state, how))

    def restart(self, node: str, *, state: f.StateKind = "none") -> At:
        """Restart a crashed node."""
        return self.fault(f.Restart(node, state))

    def pause(self, node: str, *, for_s: float | None = None) -> At:
        """Suspend a node."""
        return self.fault(f.Pause(node, for_s))

    def slow(self, node: str, factor: float, *, for_s: float | None = None) -> At:
        """Slow the computations of a node down."""
        return self.fault(f.Slow(node, factor, for_s))

    def skew(self, node: str, offset_s: float = 0.0, *, rate: float = 1.0) -> At:
        """Set the clock of a node forward, and let it run at another rate."""
        return self.fault(f.Skew(node, offset_s, rate))

    def cut(self, a: str, b: str, *, for_s: float | None = None, both: bool = True, how: CutKind = "reset") -> At:
        """Block messages between two nodes, or only from `a` to `b`."""
        return self.fault(f.Cut(a, b, for_s, both, how))

    def isolate(self, node: str, *, for_s: float | None = None, how: CutKind = "reset") -> At:
        """Block all messages to and from a node."""
        return self.fault(f.Isolate(node, for_s, how))

    def partition(self, *groups: Iterable[str], for_s: float | None = None, how: CutKind = "reset") -> At:
        """Block messages between groups of nodes."""
        return self.fault(f.Partition(tuple(tuple(group) for group in groups), for_s, how))

    def heal(self, a: str | None = None, b: str | None = None) -> At:
        """Undo the cuts between two nodes, of one node, or all."""
        return self.fault(f.Heal(a, b))

    def disk_full(self, node: str, *, for_s: float | None = None, free_bytes: int = 0) -> At:
        """Make the disk writes of a node fail."""
        return self.fault(f.DiskFull(node, for_s, free_bytes))


# -------------------------------------------------------------------------------------------------------------- random

SHORTEST_S: Final = 0.01
_HOWS: Final = get_args(CutKind)
_BETWEEN: Final = ("cut", "silence", "one_way", "isolate", "partition")
_AWAY: Final = ("isolate", "crash", "reset", "pause")
_KINDS: Final = (*_BETWEEN, "crash", "reset", "pause", "slow", "skew", "disk_full")


class RandomFaults(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Parameters for sampling random faults.

    `kinds` are the kinds of fault with their weights, `faults` is the largest number of faults, and `longest_s` the
    longest duration of one. At most `down_share` of the nodes, but always one, are down, isolated or suspended at the
    same time. The last `quiet_share` of the time has no faults. `kept_state` is the fraction of crashed nodes that
    restart with their state.
    """

    kinds: dict[str, float]
    faults: int = 12
    longest_s: float = 1.0
    down_share: float = 0.34
    quiet_share: float = 0.3
    kept_state: float = 0.5


_HARMLESS: Final = {"cut": 3.0, "one_way": 2.0, "silence": 2.0, "pause": 1.0, "slow": 1.0, "skew": 0.5}

PROFILES: Final[Mapping[str, RandomFaults]] = MappingProxyType(
    {
        "none": RandomFaults(kinds={}, faults=0),
        "gentle": RandomFaults(kinds=_HARMLESS, faults=20, longest_s=0.8),
        "network": RandomFaults(
            kinds={"cut": 3, "one_way": 2, "silence": 2, "isolate": 2, "partition": 2}, longest_s=6.0
        ),
        "crashes": RandomFaults(kinds={"crash": 3, "reset": 2, "pause": 1}, faults=8, longest_s=6.0),
        "slow": RandomFaults(kinds={"slow": 3, "pause": 2, "skew": 1}, longest_s=5.0),
        "everything": RandomFaults(
            kinds={**_HARMLESS, "isolate": 1, "partition": 1, "crash": 2, "reset": 1, "disk_full": 0.5},
            faults=16,
            longest_s=5.0,
        ),
    }
)
"""Profiles by name. The faults of `gentle` are too short for a node to be declared lost."""


def draw(
    seed: int,
    nodes: Sequence[str],
    duration_s: float,
    faults: RandomFaults | str = "everything",
    *,
    spare: Iterable[str] = (),
) -> Schedule:
    """Return random faults for `duration_s` seconds; nodes to `spare` never crash, and are never suspended or isolated.

    Each seed omits about half of the kinds of fault ("swarm testing": Groce, Zhang, Eide, Chen and Regehr, ISSTA
    2012): runs with all kinds at once would all be alike, and some kinds would hide the effect of others.

    Raises:
        ConfigError: there is no such profile, kind of fault, or node to spare.
    """
    spared = list(spare)
    if isinstance(faults, str):
        _require("faults", [faults], "profile", PROFILES)
        faults = PROFILES[faults]
    _require("spare", spared, "node", nodes)
    _require("RandomFaults.kinds", faults.kinds, "kind of fault", _KINDS)
    if not duration_s > 0:
        raise ConfigError("faults", f"the duration is {duration_s} s", hint="Give seconds above 0")
    return Schedule(tuple(_Draw(seed, nodes, duration_s, faults, set(spared)).faults()))


def _require(where: str, names: Iterable[str], what: str, known: Collection[str]) -> None:
    for name in names:
        if name not in known:
            problem = f"there is no {what} {name!r}.{nearest(name, known)}"
            raise ConfigError(where, problem, hint=f"Choose one of {', '.join(known)}")


class _Draw:
    def __init__(
        self, seed: int, nodes: Sequence[str], duration_s: float, limits: RandomFaults, spare: set[str]
    ) -> None:
        self._rng = random.Random(f"faults {seed}")
        self._nodes, self._limits = list(nodes), limits
        self._victims = [node for node in nodes if node not in spare]
        self._active_s = duration_s * (1 - limits.quiet_share)
        self._away: list[tuple[float, float]] = []  # when a node is down, isolated or suspended

    def faults(self) -> list[Timed]:
        kinds = self._kinds()
        if not kinds or not self._nodes:
            return []
        count = self._rng.randint(1, self._limits.faults)
        times_s = sorted(self._rng.uniform(0, self._active_s) for _ in range(count))
        made = [(at_s, self._fault(kinds, round(at_s, 4))) for at_s in times_s]
        return [Timed(round(at_s, 4), fault) for at_s, fault in made if fault is not None]

    def _kinds(self) -> dict[str, float]:
        """Return about half of the kinds, but at least one; between nodes only if there are two."""
        usable = {kind: w for kind, w in self._limits.kinds.items() if len(self._nodes) > 1 or kind not in _BETWEEN}
        kept = {kind: weight for kind, weight in usable.items() if self._rng.random() < 0.5}
        if not kept and usable:
            kind = self._rng.choice(list(usable))
            kept = {kind: usable[kind]}
        return kept

    def _fault(self, kinds: dict[str, float], at_s: float) -> f.Fault | None:
        kind = self._rng.choices(list(kinds), list(kinds.values()))[0]
        longest_s = max(min(self._limits.longest_s, self._active_s - at_s), SHORTEST_S)
        for_s = round(SHORTEST_S * (longest_s / SHORTEST_S) ** self._rng.random(), 4)  # as often short as long
        if kind in _AWAY and (not self._victims or not self._may_be_away(at_s, for_s)):
            return None
        return self._make(kind, for_s)

    def _may_be_away(self, at_s: float, for_s: float) -> bool:
        """Return whether one more node may be away, and count it."""
        overlapping = sum(begin_s < at_s + for_s and at_s < end_s for begin_s, end_s in self._away)
        if overlapping and overlapping + 1 > self._limits.down_share * len(self._nodes):
            return False
        self._away.append((at_s, at_s + for_s))
        return True

    def _make(self, kind: str, for_s: float) -> f.Fault:
        rng, nodes = self._rng, self._nodes
        how: CutKind
        match kind:
            case "cut" | "silence" | "one_way":
                how = "reset" if kind == "cut" else "silence" if kind == "silence" else rng.choice(_HOWS)
                a, b = rng.sample(nodes, 2)
                return f.Cut(a, b, for_s, kind != "one_way", how)
            case "isolate":
                return f.Isolate(rng.choice(self._victims), for_s, rng.choice(_HOWS))
            case "partition":
                shuffled = rng.sample(nodes, len(nodes))
                border = rng.randint(1, len(shuffled) - 1)
                groups = tuple(tuple(sorted(group)) for group in (shuffled[:border], shuffled[border:]))
                return f.Partition(groups, for_s, rng.choice(_HOWS))
            case "crash" | "reset":
                state: f.StateKind = "kept" if rng.random() < self._limits.kept_state else "none"
                how = "silence" if kind == "crash" else "reset"
                return f.Crash(rng.choice(self._victims), for_s, state, how)
            case "pause":
                return f.Pause(rng.choice(self._victims), for_s)
            case "slow":
                return f.Slow(rng.choice(nodes), rng.choice((2.0, 10.0, 100.0)), for_s)
            case "skew":
                return f.Skew(rng.choice(nodes), round(rng.uniform(-30, 30), 3), round(rng.uniform(0.9, 1.1), 3))
            case _:
                return f.DiskFull(rng.choice(nodes), for_s)


class Churn(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Mean times between the crashes and restarts of devices, exponentially distributed."""

    up_s: float
    down_s: float
    state: float = 0.5
    """Fraction of restarted devices that keep their state."""

    def __post_init__(self) -> None:
        is_fraction = isinstance(cast(object, self.state), Real) and 0 <= self.state <= 1
        if not (self.up_s > 0 and self.down_s > 0 and is_fraction):
            raise ConfigError("Churn", f"found {self}", hint="Give seconds above 0, and a fraction as `state`")


def churn(seed: int, nodes: Iterable[str], duration_s: float, rates: Churn) -> Schedule:
    """Return crashes and restarts of nodes, sampled independently for each; all are up at the beginning."""
    faults: list[Timed] = []
    for node in nodes:
        rng = random.Random(f"churn {seed} {node}")
        at_s = rng.expovariate(1 / rates.up_s)
        while at_s < duration_s:
            for_s = rng.expovariate(1 / rates.down_s)
            kept = rng.random() < rates.state
            faults.append(Timed(round(at_s, 4), f.Crash(node, round(for_s, 4), "kept" if kept else "none")))
            at_s += for_s + rng.expovariate(1 / rates.up_s)
    return Schedule(tuple(faults))
