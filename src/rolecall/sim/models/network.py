"""A model of a network: latency, jitter, bandwidth and queueing between each two nodes.

A message passes the access line of its sender, the link between the two nodes, and the access line of its receiver.
Each adds latency and jitter, and has a bandwidth for each direction. The connections of a node share its access line
equally; a link belongs to its pair. Delivery is reliable and in order, as over TCP: loss shows as delay.
"""

from __future__ import annotations

import hashlib
import logging
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable
from heapq import heappop, heappush
from itertools import islice
from math import ceil, inf, nextafter, sqrt
from typing import Any, Final, TypeAlias

import msgspec

from rolecall.core.errors import ConfigError
from rolecall.core.scalars import convert_numbers

Trace: TypeAlias = tuple[tuple[float, float], ...]
"""Pairs of a time in seconds and the share of the nominal bandwidth from then on."""

logger = logging.getLogger(__name__)


class Rate:
    """A bandwidth of `bps` bits a second, times the current share of `trace`.

    Before the first entry of the trace the share is 1. With `period_s` the trace repeats after so many seconds; without
    it, the last share stays, and must not be 0, or nothing would ever arrive. Its times count from `began_s`.
    """

    __slots__ = ("_began_s", "_period_s", "_shares", "_times_s", "bps")

    def __init__(self, bps: float, trace: Trace = (), period_s: float | None = None, began_s: float = 0.0) -> None:
        check_trace(trace, period_s)
        self.bps, self._began_s = bps, began_s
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
        rounds_s = self._began_s
        if self._period_s is not None:
            rounds_s += (now_s - self._began_s) // self._period_s * self._period_s
        index = bisect_right(self._times_s, max(now_s - rounds_s, 0.0)) - 1
        last = index + 1 >= len(self._times_s)
        until_s = (self._period_s or inf) if last else self._times_s[index + 1]
        if rounds_s + until_s <= now_s:  # the difference is lost in rounding
            return self._piece(nextafter(now_s, inf))
        return self.bps * self._shares[index], rounds_s + until_s


def check_trace(trace: Trace, period_s: float | None) -> None:
    """Raise `ConfigError` for an invalid trace."""
    times_s = [at_s for at_s, _ in trace]
    if times_s != sorted(set(times_s)) or not all(at_s >= 0 for at_s in times_s):
        raise ConfigError("trace", f"its times are {times_s}", hint="Give increasing times of 0 or more")
    if not all(share >= 0 for _, share in trace):
        raise ConfigError("trace", "a fraction is negative or NaN", hint="Give fractions of the bandwidth, such as 0.5")
    stays = [share for _, share in trace] if period_s is not None else [share for _, share in trace[-1:]]
    begins_full = period_s is not None and 0 not in times_s
    if trace and not any(stays) and not begins_full:
        raise ConfigError("trace", "it ends without any bandwidth", hint="End it with a fraction above 0")
    if period_s is not None and (period_s <= 0 or (times_s and times_s[-1] >= period_s)):
        raise ConfigError("period_s", f"{period_s:g} s does not reach past the last time of the trace")


class Line:
    """One direction of an access line. Transfers get equal shares of its rate; single packets go ahead of them.

    All transfers advance at the same speed, so one counter of the bits served to each tells when any of them ends, and
    an operation takes logarithmic time. The caller collects `finished` at `next_s`, and `now_s` never decreases.
    """

    __slots__ = ("_active", "_ends", "_number", "_served", "_spent_s", "rate")

    def __init__(self, rate: Rate) -> None:
        self.rate = rate
        self._spent_s = 0.0  # the capacity up to this time has been given out
        self._served = 0.0
        self._active: dict[Any, tuple[float, int, Any]] = {}
        self._ends: list[tuple[float, int, Any]] = []  # a heap by the final value of `_served`
        self._number = 0

    def send_ahead(self, bits: float, now_s: float) -> float:
        """Send bits ahead of the transfers, after others that were sent this way; return when they have passed."""
        if now_s > self._spent_s:
            self._advance(now_s)
        self._spent_s = self.rate.finish(self._spent_s, bits)
        return self._spent_s

    def join(self, transfer: Any, bits: float, now_s: float) -> None:
        """Start a transfer of so many bits."""
        self._advance(now_s)
        if not self._active:
            self._served = 0.0
        self._number += 1
        entry = self._active[transfer] = (self._served + bits, self._number, transfer)
        heappush(self._ends, entry)

    def leave(self, transfer: Any, now_s: float) -> None:
        """Abandon a transfer, unless it has finished."""
        self._advance(now_s)
        self._active.pop(transfer, None)
        self._drop_abandoned()

    def remaining_bits(self, transfer: Any, now_s: float) -> float:
        """Return how many bits of a transfer have not passed."""
        entry = self._active.get(transfer)
        if entry is None:
            return 0.0
        lately = self.rate.bits(self._spent_s, now_s) / len(self._active) if now_s > self._spent_s else 0.0
        return entry[0] - self._served - lately

    @property
    def next_s(self) -> float:
        """When the next transfer ends if nothing changes; infinite without transfers."""
        if not self._ends:
            return inf
        return self.rate.finish(self._spent_s, max(self._ends[0][0] - self._served, 0.0) * len(self._active))

    def finished(self, now_s: float) -> list[Any]:
        """Remove and return the transfers that have ended."""
        done = []
        while (end_s := self.next_s) <= now_s:
            self._spent_s = end_s
            self._served, _, transfer = heappop(self._ends)
            del self._active[transfer]
            self._drop_abandoned()
            done.append(transfer)
        return done

    def _advance(self, now_s: float) -> None:
        if now_s > self._spent_s:
            if self._active:
                self._served += self.rate.bits(self._spent_s, now_s) / len(self._active)
            self._spent_s = now_s

    def _drop_abandoned(self) -> None:
        ends = self._ends
        while ends and self._active.get(ends[0][2]) is not ends[0]:
            heappop(ends)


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
        "_cut", "_free_s", "_jitter_s", "_key", "_last_s", "_network", "_timeout_s", "_version", "draws", "dst",
        "latency_s", "lines", "loss", "rate", "src",
    )  # fmt: skip

    def __init__(self, network: NetworkModel, src: str, dst: str, draws: int = 0) -> None:
        self._network, self.src, self.dst = network, src, dst
        self._key, self._free_s = -1, 0.0
        self._version, self._last_s, self._cut = -1, 0.0, False
        self.draws = draws
        """How many random numbers it has drawn."""
        self.configure()

    def configure(self) -> None:
        """Read the lines and the link from the network model."""
        out, link, into = self._network.parts(self.src, self.dst)
        self.latency_s = out.latency_s + link.latency_s + into.latency_s
        self._jitter_s = out.jitter_s + link.jitter_s + into.jitter_s
        self.loss = 1 - (1 - out.loss) * (1 - link.loss) * (1 - into.loss)
        self._timeout_s = max(TIMEOUT_MIN_S, 4 * (self.latency_s + self._jitter_s))
        up, down = self._network.lines(self.src)[0], self._network.lines(self.dst)[1]
        self.lines = tuple(line for line in (up, down) if line is not None)
        """The lines with a limited bandwidth that the pair shares with others."""
        bps = self._bandwidth(link)
        self.rate = Rate(bps, link.trace, link.period_s, self._network.began_s) if bps is not None else None
        """The limit of one connection, whatever the lines allow."""

    def _bandwidth(self, link: LinkModel) -> float | None:
        """Return the bandwidth of one connection over the link.

        With loss, congestion control limits it to one packet for each round trip, times 1.22 over the root of the loss
        (Mathis, Semke, Mahdavi and Ott, "The macroscopic behavior of the TCP congestion avoidance algorithm", 1997,
        eq. 3).
        """
        trip_s = 2 * self.latency_s
        if not self.loss or not trip_s:
            return link.bandwidth_bps
        allowed = PACKET_BYTES * 8 / trip_s * MATHIS / sqrt(self.loss)
        return allowed if link.bandwidth_bps is None else min(allowed, link.bandwidth_bps)

    @property
    def bps(self) -> float:
        """The nominal bandwidth of one connection without other traffic; infinite without a limit."""
        return min([line.rate.bps for line in self.lines] + [self.rate.bps if self.rate is not None else inf])

    @property
    def in_flight_bytes(self) -> int:
        """The product of bandwidth and latency: how many bytes fill the way."""
        return int(bps * self.latency_s / 8) if (bps := self.bps) < inf else 0

    @property
    def cut(self) -> bool:
        """Whether a cut blocks this direction."""
        if self._version != self._network.version:
            self._update_cut()
        return self._cut

    def _update_cut(self) -> None:
        self._version, self._cut = self._network.version, self._network.blocked(self.src, self.dst)

    def deliver_at(self, size_bytes: int, now_s: float) -> float | None:
        """Return when a message sent now arrives, never before an earlier one; None while a cut blocks it.

        The answer is final, so the lines serve such messages in turn. Simulated connections share them instead.
        """
        if self.cut:
            return None
        bits, sent_s = size_bytes * 8, now_s
        if self.rate is not None:
            sent_s = self._free_s = self.rate.finish(max(now_s, self._free_s), bits)
        for line in self.lines:
            sent_s = max(sent_s, line.send_ahead(bits, now_s))
        self._last_s = max(self._last_s, sent_s + self.delay_s(size_bytes))
        return self._last_s

    def delay_s(self, size_bytes: int, *, followed: bool = False) -> float:
        """Draw the time from sending the last bit of a message to its arrival.

        If it is `followed` by more data, a loss is noticed without a timeout, and only lowers the bandwidth.
        """
        delay_s = self.latency_s
        if self._jitter_s:
            delay_s += self._draw() * self._jitter_s
        if self.loss:
            resent_s = self._resent_s(size_bytes)  # always drawn, so that other traffic does not shift the draws
            if not followed:
                delay_s += resent_s
        return delay_s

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
        self.draws += 1
        z = (self._key + self.draws * 0x9E3779B97F4A7C15) & _MASK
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
        convert_numbers(self)
        for name in self.__struct_fields__:
            value, where = getattr(self, name), f"{type(self).__name__}.{name}"
            if name.endswith("_bps") and value is not None and not value > 0:
                hint = "Give bits per second; omit it for no limit"
                raise ConfigError(where, f"it is {value}", hint=hint)
            if name in ("latency_s", "jitter_s", "loss") and not value >= 0:
                raise ConfigError(where, f"it is {value}", hint="Give 0 or more")
            if name == "loss" and value >= 1:
                raise ConfigError(where, f"it is {value}", hint="Give a fraction below 1; `cut` loses everything")
        try:
            trace = tuple((float(at_s), float(share)) for at_s, share in self.trace)
        except TypeError, ValueError:
            raise ConfigError("trace", "it is not a list of pairs", hint="Give (seconds, fraction) in each") from None
        msgspec.structs.force_setattr(self, "trace", trace)
        check_trace(trace, self.period_s)
        if trace and not any(getattr(self, name) for name in self.__struct_fields__ if name.endswith("_bps")):
            logger.warning("%s.trace has no effect without a bandwidth to scale. Give one.", type(self).__name__)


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

    @property
    def nodes(self) -> set[str]:
        """The nodes that it names."""
        return {*self.groups, *(node for pair in self.pairs for node in pair)}

    def blocks(self, src: str, dst: str) -> bool:
        """Return whether messages from `src` to `dst` are blocked."""
        return (src, dst) in self.pairs or self.groups.get(src) != self.groups.get(dst)

    def concerns(self, nodes: set[str]) -> bool:
        """Return whether healing these nodes undoes the cut."""
        alone = len(nodes) == 1 and nodes == self.groups.keys()
        return not nodes or alone or any(nodes <= set(pair) for pair in self.pairs)


class _Port:
    """A node that is in use: its access line with both directions, and its pairs by the other node."""

    __slots__ = ("access", "lines", "pairs")

    def __init__(self, access: AccessLine, began_s: float) -> None:
        self.access = access
        up, down = (
            Line(Rate(bps, access.trace, access.period_s, began_s)) if bps is not None else None
            for bps in (access.up_bps, access.down_bps)
        )
        self.lines = up, down
        self.pairs: dict[str, Pair] = {}


class NetworkModel:
    """Nodes with their access lines, and the links between them.

    `default` is the link between every two nodes, or a function that returns it for two names. `access` returns the
    line of a node that has none attached; it is called whenever that is needed, and must always return the same.
    """

    def __init__(
        self,
        seed: int = 0,
        default: LinkModel | Callable[[str, str], LinkModel] | None = None,
        access: Callable[[str], AccessLine] = lambda node: _DIRECT,
    ) -> None:
        self.seed, self._default, self._find_access = seed, default or LinkModel(), access
        self.version = 0
        """Changes with each cut and each healing."""
        self.began_s = 0.0
        """The time on the loop's clock from which traces count."""
        self._attached: dict[str, AccessLine] = {}
        self._ports: dict[str, _Port] = {}
        self._drawn: dict[tuple[str, str], int] = {}  # by released pairs, which continue their random numbers
        self._cuts: dict[int, _Cut] = {}
        self._cuts_of: dict[str, dict[int, _Cut]] = {}
        self._tokens = 0

    # ------------------------------------------------------------------------------------------------ layout

    def attach(self, node: str, access: AccessLine) -> None:
        """Set the access line of a node; messages under way are not affected."""
        self._attached[node] = access
        if (before := self._ports.pop(node, None)) is not None:
            self._port(node).pairs = before.pairs
            for peer, pair in before.pairs.items():
                pair.configure()
                self._ports[peer].pairs[node].configure()

    @property
    def attached(self) -> Collection[str]:
        """The nodes to which a line has been attached."""
        return self._attached.keys()

    def begin(self, now_s: float = 0.0) -> None:
        """Start the traces, and forget the traffic of an earlier simulation."""
        self.began_s = now_s
        self._ports.clear()
        self._drawn.clear()

    def release(self, node: str) -> tuple[Line | None, Line | None]:
        """Free the lines and pairs of a node without connections, and return the lines; they are made again on use."""
        port = self._ports.get(node)
        if port is None:
            return None, None
        for peer, there in list(port.pairs.items()):
            for pair in (there, self._ports[peer].pairs.pop(node)):
                if pair.draws:
                    self._drawn[pair.src, pair.dst] = pair.draws
        del self._ports[node]
        return port.lines

    def _access(self, node: str) -> AccessLine:
        port = self._ports.get(node)
        return port.access if port is not None else self._attached.get(node) or self._find_access(node)

    def _port(self, node: str) -> _Port:
        port = self._ports.get(node)
        if port is None:
            port = self._ports[node] = _Port(self._access(node), self.began_s)
        return port

    def parts(self, src: str, dst: str) -> tuple[AccessLine, LinkModel, AccessLine]:
        """Return the access line of `src`, the link to `dst`, and the access line of `dst`."""
        link = self._default if isinstance(self._default, LinkModel) else self._default(src, dst)
        return self._access(src), link, self._access(dst)

    def lines(self, node: str) -> tuple[Line | None, Line | None]:
        """Return the directions of a node's access line, out and in; None where its bandwidth has no limit."""
        return self._port(node).lines

    def key(self, src: str, dst: str) -> int:
        """Return the seed of the random numbers of a pair."""
        told = f"{self.seed} {src} {dst}".encode()
        return int.from_bytes(hashlib.blake2b(told, digest_size=8).digest())

    # ----------------------------------------------------------------------------------------------- sending

    def pair(self, src: str, dst: str) -> Pair:
        """Return one direction between two nodes."""
        pairs = self._port(src).pairs
        if dst not in pairs:
            self._port(dst).pairs[src] = Pair(self, dst, src, self._drawn.pop((dst, src), 0))
            pairs[dst] = Pair(self, src, dst, self._drawn.pop((src, dst), 0))
        return pairs[dst]

    def deliver_at(self, src: str, dst: str, size_bytes: int, now_s: float) -> float | None:
        """Return when a message of `src` reaches `dst`, or None while a cut blocks it; see `Pair.deliver_at`."""
        return self.pair(src, dst).deliver_at(size_bytes, now_s)

    def round_trip_s(self, a: str, b: str) -> float:
        """Return the shortest round trip."""
        there, back = self.parts(a, b), self.parts(b, a)
        return sum(part.latency_s for part in there) + sum(part.latency_s for part in back)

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
        if (cut := self._cuts.pop(token, None)) is not None:
            self.version += 1
            for node in cut.nodes:
                del self._cuts_of[node][token]
                if not self._cuts_of[node]:
                    del self._cuts_of[node]

    def heal(self, a: str | None = None, b: str | None = None) -> None:
        """Undo every cut between two nodes, or every cut and isolation of one node, or everything.

        Only healing everything undoes a partition.
        """
        nodes = {node for node in (a, b) if node is not None}
        for token in [token for token, cut in self._cuts.items() if cut.concerns(nodes)]:
            self.mend(token)
        self.version += 1

    def blocked(self, src: str, dst: str) -> bool:
        """Return whether a cut blocks messages from one node to another."""
        cuts = self._cuts_of
        return any(cut.blocks(src, dst) for node in (src, dst) if node in cuts for cut in cuts[node].values())

    def distinguish(self, nodes: Collection[str]) -> list[str]:
        """Return one node for each way in which the cuts treat some nodes."""
        kinds = {
            tuple((token, cut.groups.get(node, node)) for token, cut in cuts.items()): node
            for node, cuts in self._cuts_of.items()
            if node in nodes
        }
        return [*islice((node for node in nodes if node not in self._cuts_of), 1), *kinds.values()]

    def _add(self, cut: _Cut) -> int:
        self._tokens += 1
        self._cuts[self._tokens] = cut
        for node in cut.nodes:
            self._cuts_of.setdefault(node, {})[self._tokens] = cut
        self.version += 1
        return self._tokens


_DIRECT: Final[AccessLine] = AccessLine()
