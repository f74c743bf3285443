"""A model of a network: latency, jitter, bandwidth and queueing between each two nodes.

A message passes the access line of its sender, the link between the two nodes, and the access line of its receiver.
Each adds latency and jitter, and has a bandwidth and a queue for each direction. All messages of a node share its
access line; a link belongs to its pair. Delivery is reliable and in order, as over TCP: loss shows as delay.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Iterable
from math import ceil, inf, nextafter, sqrt
from typing import Final, TypeAlias

import msgspec

from rolecall.core.errors import ConfigError

Trace: TypeAlias = tuple[tuple[float, float], ...]
"""Pairs of a time in seconds and the share of the nominal bandwidth from then on."""

_SAME_S: Final = 1e-12  # closer times count as equal


class Rate:
    """A bandwidth of `bps` bits a second, times the current share of `trace`.

    Before the first entry of the trace the share is 1. With `period_s` the trace repeats after so many seconds; without
    it, the last share stays, and must not be 0, or nothing would ever arrive.
    """

    __slots__ = ("_period_s", "_shares", "_times_s", "bps")

    def __init__(self, bps: float, trace: Trace = (), period_s: float | None = None) -> None:
        check_trace(trace, period_s)
        self.bps = bps
        if trace and trace[0][0] > 0:
            trace = ((0.0, 1.0), *trace)
        self._times_s, self._shares = [at for at, _ in trace], [share for _, share in trace]
        self._period_s = period_s

    def finish(self, start_s: float, bits: float) -> float:
        """Return when so many bits have passed that start at `start_s`, without other traffic."""
        if not self._times_s:
            return start_s + bits / self.bps
        at_s, end_s = start_s, start_s
        while bits > 0:
            bps, until_s = self._piece(at_s)
            end_s = at_s + bits / bps if bps else inf
            if end_s <= until_s:
                break
            bits -= bps * (until_s - at_s)
            at_s = end_s = until_s
        return end_s

    def bits(self, start_s: float, end_s: float) -> float:
        """Return how many bits can pass from `start_s` to `end_s`."""
        if not self._times_s:
            return (end_s - start_s) * self.bps
        total = 0.0
        while start_s < end_s:
            bps, until_s = self._piece(start_s)
            total += bps * (min(until_s, end_s) - start_s)
            start_s = until_s
        return total

    def _piece(self, now_s: float) -> tuple[float, float]:
        """Return the bandwidth at a time, and the time of its next change."""
        rounds_s = 0.0
        if self._period_s is not None:
            rounds_s = now_s // self._period_s * self._period_s
        index = bisect_right(self._times_s, now_s - rounds_s) - 1
        last = index + 1 >= len(self._times_s)
        until_s = (self._period_s or inf) if last else self._times_s[index + 1]
        if rounds_s + until_s <= now_s:  # the difference is lost in rounding
            return self._piece(nextafter(now_s, inf))
        return self.bps * self._shares[index], rounds_s + until_s


def check_trace(trace: Trace, period_s: float | None) -> None:
    """Raise `ConfigError` for an invalid trace."""
    times_s = [at_s for at_s, _ in trace]
    if times_s != sorted(set(times_s)) or any(at_s < 0 for at_s in times_s):
        raise ConfigError("trace", f"its times are {times_s}", hint="Give increasing times of 0 or more")
    if any(share < 0 for _, share in trace):
        raise ConfigError("trace", "a fraction is negative", hint="Give fractions of the bandwidth, such as 0.5")
    stays = [share for _, share in trace] if period_s is not None else [share for _, share in trace[-1:]]
    if trace and not any(stays):
        raise ConfigError("trace", "it ends without any bandwidth", hint="End it with a fraction above 0")
    if period_s is not None and (period_s <= 0 or (times_s and times_s[-1] >= period_s)):
        raise ConfigError("period_s", f"{period_s:g} s does not reach past the last time of the trace")


class Queue:
    """Serves messages one after another at a rate; an early message fills the gaps between later ones."""

    __slots__ = ("_ends", "_rate", "_starts")

    def __init__(self, rate: Rate) -> None:
        self._rate = rate
        self._starts: list[float] = []  # busy from each of these ...
        self._ends: list[float] = []  # ... to each of these; sorted, disjoint

    @property
    def bps(self) -> float:
        """The nominal bandwidth."""
        return self._rate.bps

    def reserve(self, from_s: float, bits: float, now_s: float) -> tuple[float, float]:
        """Reserve time for a message that arrives at `from_s`; return when its service begins and ends.

        `now_s` never decreases, and `from_s` is not before it.
        """
        starts, ends = self._starts, self._ends
        if ends and ends[0] <= now_s:
            gone = bisect_right(ends, now_s)
            del starts[:gone], ends[:gone]
        if not ends or from_s > ends[-1]:
            end_s = self._rate.finish(from_s, bits)
            starts.append(from_s)
            ends.append(end_s)
            return from_s, end_s
        return self._fill(from_s, bits)

    def _fill(self, from_s: float, bits: float) -> tuple[float, float]:
        """Spread the message over the gaps from `from_s` on, and mark everything up to its end as busy."""
        starts, ends = self._starts, self._ends
        first = index = bisect_right(ends, from_s - _SAME_S)
        at_s, begin_s, done_s = from_s, inf, inf
        while True:
            gap_end_s = starts[index] if index < len(starts) else inf
            if at_s < gap_end_s:
                begin_s = min(begin_s, at_s)
                done_s = self._rate.finish(at_s, bits)
                if done_s <= gap_end_s:
                    break
                bits -= self._rate.bits(at_s, gap_end_s)
            at_s = max(at_s, ends[index])
            index += 1
        start_s = min(from_s, starts[first]) if first < len(starts) else from_s
        starts[first:index], ends[first:index] = [start_s], [done_s]
        return begin_s, done_s


# -------------------------------------------------------------------------------------------------------------- pair

PACKET_BYTES: Final = 1_460  # of payload, in an Ethernet frame
TAIL_PACKETS: Final = 3  # without three packets after it, a loss is noticed by timeout
TIMEOUT_MIN_S: Final = 0.2  # of a retransmission, as in Linux
TIMEOUTS_MAX: Final = 6
MATHIS: Final = 1.22

_MASK: Final = (1 << 64) - 1


class Pair:
    """One direction between two nodes; created by `NetworkModel.pair`."""

    __slots__ = (
        "_count", "_cut", "_down", "_jitter_s", "_key", "_last_s", "_network", "_queue", "_timeout_s",
        "_up", "_version", "dst", "latency_s", "loss", "src",
    )  # fmt: skip

    def __init__(self, network: NetworkModel, src: str, dst: str) -> None:
        self._network, self.src, self.dst = network, src, dst
        self._key = -1
        self._count, self._version, self._last_s, self._cut = 0, -1, 0.0, False
        self.configure()

    def configure(self) -> None:
        """Read the lines and the link from the network model."""
        out, link, into = self._network.parts(self.src, self.dst)
        self.latency_s = out.latency_s + link.latency_s + into.latency_s
        self._jitter_s = out.jitter_s + link.jitter_s + into.jitter_s
        self.loss = 1 - (1 - out.loss) * (1 - link.loss) * (1 - into.loss)
        self._timeout_s = max(TIMEOUT_MIN_S, 4 * (self.latency_s + self._jitter_s))
        self._up, self._down = self._network.lines(self.src)[0], self._network.lines(self.dst)[1]
        bps = self._bandwidth(link)
        self._queue = Queue(Rate(bps, link.trace, link.period_s)) if bps is not None else None

    def _bandwidth(self, link: LinkModel) -> float | None:
        """Return the bandwidth of one connection over the link.

        With loss, congestion control limits it to one packet for each round trip, times 1.22 over the root of the loss
        (Mathis, Semke, Mahdavi and Ott, "The macroscopic behavior of the TCP congestion avoidance algorithm", 1997,
        eq. 3).
        """
        trip_s = 2 * self.latency_s + self._jitter_s
        if not self.loss or not trip_s:
            return link.bandwidth_bps
        allowed = PACKET_BYTES * 8 / trip_s * MATHIS / sqrt(self.loss)
        return allowed if link.bandwidth_bps is None else min(allowed, link.bandwidth_bps)

    @property
    def in_flight_bytes(self) -> int:
        """The product of bandwidth and latency: how many bytes fill the way."""
        narrowest = min((queue.bps for queue in (self._up, self._queue, self._down) if queue is not None), default=0.0)
        return int(narrowest * self.latency_s / 8)

    @property
    def cut(self) -> bool:
        """Whether a cut blocks this direction."""
        if self._version != self._network.version:
            self._update_cut()
        return self._cut

    def _update_cut(self) -> None:
        self._version, self._cut = self._network.version, self._network.blocked(self.src, self.dst)

    def deliver_at(self, size_bytes: int, now_s: float) -> float | None:
        """Return when a message sent now arrives, never before an earlier one; None while a cut blocks it."""
        if self._version != self._network.version:
            self._update_cut()
        if self._cut:
            return None
        at_s = now_s + self.latency_s
        if self._up is not None or self._queue is not None or self._down is not None:
            at_s = self._queued(size_bytes * 8, now_s)
        if self._jitter_s:
            at_s += self._draw() * self._jitter_s
        if self.loss:
            at_s += self._resent_s(size_bytes)
        if at_s < self._last_s:
            at_s = self._last_s
        self._last_s = at_s
        return at_s

    def _queued(self, bits: int, now_s: float) -> float:
        """Return when the last bit arrives; each stretch forwards the first bits before it has the last."""
        begin_s = end_s = now_s
        for queue in (self._up, self._queue):
            if queue is not None:
                begin_s, done_s = queue.reserve(begin_s, bits, now_s)
                end_s = max(end_s, done_s)
        begin_s, end_s = begin_s + self.latency_s, end_s + self.latency_s
        if self._down is not None:
            end_s = max(end_s, self._down.reserve(begin_s, bits, now_s)[1])
        return end_s

    def _resent_s(self, size_bytes: int) -> float:
        """Return the delay of a message by retransmissions of its last packets."""
        packets = min(ceil(size_bytes / PACKET_BYTES), TAIL_PACKETS)
        chance, late_s, timeout_s = 1 - (1 - self.loss) ** packets, 0.0, self._timeout_s
        for _ in range(TIMEOUTS_MAX):
            if self._draw() >= chance:
                break
            late_s, timeout_s, chance = late_s + timeout_s, 2 * timeout_s, self.loss
        return late_s

    def _draw(self) -> float:
        """Return the next random number of this pair in [0, 1), which no other traffic changes (splitmix64)."""
        if self._key < 0:
            self._key = self._network.key(self.src, self.dst)
        self._count += 1
        z = (self._key + self._count * 0x9E3779B97F4A7C15) & _MASK
        z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
        return ((z ^ (z >> 31)) >> 11) / (1 << 53)


# ------------------------------------------------------------------------------------------------------------- network


class _Medium(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Fields of links and access lines.

    `latency_s` is one way; each message takes up to `jitter_s` more, uniformly. `loss` is the share of packets that are
    sent again. `trace` scales the bandwidth from each time on (seconds), and repeats after `period_s` if given.
    """

    latency_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    trace: Trace = ()
    period_s: float | None = None

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value, where = getattr(self, name), f"{type(self).__name__}.{name}"
            if name.endswith("_bps") and value is not None and not value > 0:
                hint = "Give bits per second; omit it for no limit"
                raise ConfigError(where, f"it is {value}", hint=hint)
            if name in ("latency_s", "jitter_s", "loss") and not value >= 0:
                raise ConfigError(where, f"it is {value}", hint="Give 0 or more")
            if name == "loss" and value >= 1:
                raise ConfigError(where, f"it is {value}", hint="Give a fraction below 1; `cut` loses everything")


class LinkModel(_Medium, frozen=True, kw_only=True):
    """The link between the access lines of two nodes, in one direction; without `bandwidth_bps` it has no limit."""

    bandwidth_bps: float | None = None


class AccessLine(_Medium, frozen=True, kw_only=True):
    """The network link of one node, used by all its messages; without `up_bps` or `down_bps` it has no limit."""

    up_bps: float | None = None
    down_bps: float | None = None


class _Cut(msgspec.Struct, frozen=True):
    """A cut between pairs of nodes, or between groups; nodes in no group are one more."""

    pairs: frozenset[tuple[str, str]] = frozenset()
    groups: dict[str, int] = {}

    def blocks(self, src: str, dst: str) -> bool:
        """Return whether messages from `src` to `dst` are blocked."""
        return (src, dst) in self.pairs or self.groups.get(src) != self.groups.get(dst)

    def concerns(self, nodes: set[str]) -> bool:
        """Return whether healing these nodes undoes the cut."""
        alone = len(nodes) == 1 and nodes == self.groups.keys()
        return not nodes or alone or any(nodes <= set(pair) for pair in self.pairs)


class NetworkModel:
    """Nodes with their access lines, and the links between them.

    `default` is the link between every two nodes, or a function that returns it for two names.
    """

    def __init__(self, seed: int = 0, default: LinkModel | Callable[[str, str], LinkModel] | None = None) -> None:
        self.seed, self._default = seed, default or LinkModel()
        self.version = 0
        """Changes with each cut and each healing."""
        self._access: dict[str, AccessLine] = {}
        self._lines: dict[str, tuple[Queue | None, Queue | None]] = {}
        self._pairs: dict[str, dict[str, Pair]] = {}
        self._cuts: dict[int, _Cut] = {}
        self._tokens = 0

    # ------------------------------------------------------------------------------------------------ layout

    def attach(self, node: str, access: AccessLine) -> None:
        """Set the access line of a node; messages under way are not affected."""
        self._access[node] = access
        up, down = (
            Queue(Rate(bps, access.trace, access.period_s)) if bps is not None else None
            for bps in (access.up_bps, access.down_bps)
        )
        if up is None and down is None:
            self._lines.pop(node, None)
        else:
            self._lines[node] = up, down
        self._configure(node)

    def _configure(self, node: str) -> None:
        for pairs in self._pairs.values():
            if node in pairs:
                pairs[node].configure()
        for pair in self._pairs.get(node, {}).values():
            pair.configure()

    def begin(self) -> None:
        """Forget the traffic of an earlier simulation, whose clock began at 0 as well."""
        self._pairs.clear()
        for node, access in self._access.items():
            self.attach(node, access)

    def parts(self, src: str, dst: str) -> tuple[AccessLine, LinkModel, AccessLine]:
        """Return the access line of `src`, the link to `dst`, and the access line of `dst`."""
        link = self._default if isinstance(self._default, LinkModel) else self._default(src, dst)
        return self._access.get(src, _DIRECT), link, self._access.get(dst, _DIRECT)

    def lines(self, node: str) -> tuple[Queue | None, Queue | None]:
        """Return the queues of a node's access line, out and in; None where its bandwidth has no limit."""
        return self._lines.get(node, (None, None))

    def key(self, src: str, dst: str) -> int:
        """Return the seed of the random numbers of a pair."""
        told = f"{self.seed} {src} {dst}".encode()
        return int.from_bytes(hashlib.blake2b(told, digest_size=8).digest())

    # ----------------------------------------------------------------------------------------------- sending

    def pair(self, src: str, dst: str) -> Pair:
        """Return one direction between two nodes."""
        pairs = self._pairs.setdefault(src, {})
        found = pairs.get(dst)
        if found is None:
            found = pairs[dst] = Pair(self, src, dst)
        return found

    def deliver_at(self, src: str, dst: str, size_bytes: int, now_s: float) -> float | None:
        """Return when a message of `src` reaches `dst`, or None while a cut blocks it; see `Pair.deliver_at`."""
        return self.pair(src, dst).deliver_at(size_bytes, now_s)

    def round_trip_s(self, a: str, b: str) -> float:
        """Return the shortest round trip."""
        return self.pair(a, b).latency_s + self.pair(b, a).latency_s

    # -------------------------------------------------------------------------------------------------- cuts

    def cut(self, a: str, b: str, *, both: bool = True) -> int:
        """Block messages between two nodes, or only from `a` to `b`; return a token for `mend`."""
        return self._add(_Cut(pairs=frozenset({(a, b), (b, a)} if both else {(a, b)})))

    def isolate(self, node: str) -> int:
        """Block all messages to and from a node; return a token for `mend`."""
        return self.partition([[node]])

    def partition(self, groups: Iterable[Iterable[str]]) -> int:
        """Block messages between groups of nodes; unnamed nodes form one more group. Return a token for `mend`.

        Raises:
            ConfigError: a node is in two groups.
        """
        group_of: dict[str, int] = {}
        for number, group in enumerate(groups):
            for node in group:
                if group_of.setdefault(node, number) != number:
                    raise ConfigError("partition", f"node {node!r} is in two groups", hint="Name each node once")
        return self._add(_Cut(groups=group_of))

    def mend(self, token: int) -> None:
        """Undo one cut, isolation or partition; the others stay."""
        if self._cuts.pop(token, None) is not None:
            self.version += 1

    def heal(self, a: str | None = None, b: str | None = None) -> None:
        """Undo every cut between two nodes, or every cut and isolation of one node, or everything.

        Only healing everything undoes a partition.
        """
        nodes = {node for node in (a, b) if node is not None}
        self._cuts = {token: cut for token, cut in self._cuts.items() if not cut.concerns(nodes)}
        self.version += 1

    def blocked(self, src: str, dst: str) -> bool:
        """Return whether a cut blocks messages from one node to another."""
        return any(cut.blocks(src, dst) for cut in self._cuts.values())

    def _add(self, cut: _Cut) -> int:
        self._tokens += 1
        self._cuts[self._tokens] = cut
        self.version += 1
        return self._tokens


_DIRECT: Final = AccessLine()
