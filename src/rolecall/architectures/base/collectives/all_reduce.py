"""All-reduce among members that the caller names. `ElasticAllReduce` is one that finds its members by itself."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import Any

import anyio
import msgspec
import numpy as np
import numpy.typing as npt

import rolecall as rc
from rolecall.architectures.base.host import merging, offer, record_wait
from rolecall.architectures.base.peers.changing_graphs import present_among
from rolecall.architectures.base.peers.exchange import drop_messages
from rolecall.architectures.base.tolerance import has_own_hook, without_waiting
from rolecall.core.endpoints import SentMessage
from rolecall.core.errors import CallerError, WrongType
from rolecall.core.tensors import Tensors

Vector = npt.NDArray[Any]


class PartialSum(msgspec.Struct, frozen=True, omit_defaults=True):
    """A chunk of a sum in transit, with its step, its hop, and the length of the whole vector.

    `formation` distinguishes the attempts at a step; see `AllReduceAggregator.reform`.
    """

    step: int
    hop: int
    of: int
    data: Vector
    formation: int = 0


def _make_key(step: int, hop: int, formation: int) -> tuple[int, ...]:
    return (step, hop, formation) if formation else (step, hop)


class _Sending:
    """The chunks that one sum has sent. Waiting for each acknowledgement would double the latency of a hop."""

    def __init__(self) -> None:
        self.scope = anyio.CancelScope()
        self.deliveries: list[SentMessage] = []
        self.error: BaseException | None = None

    def add(self, delivery: SentMessage) -> None:
        self.deliveries.append(delivery)
        delivery.on_error(self._fail)

    def _fail(self, error: BaseException) -> None:
        if not self.scope.cancel_called:  # else the members would wait for each other
            self.error = error
            self.scope.cancel()


class AllReduceAggregator(rc.Role):
    """Sums vectors with the other members, with bitwise identical results; subclasses define the algorithm.

    The members are those present at the first sum, unless a step names its own. When one is lost, `reduce` fails on all
    others with a `RoleLost` that names it. So it does when only one member has lost another, because their link is
    broken. They can continue after `reform`, or with a different `among`.
    """

    members: rc.Group[AllReduceAggregator] = rc.many()
    parts = rc.Inbox(PartialSum, key=lambda part: _make_key(part.step, part.hop, part.formation))
    _among: rc.Group[AllReduceAggregator] | None = None
    _formation: int = 0
    _formed: list[rc.RoleId] | None = None
    _summing: tuple[int, int] | None = None  # the formation and the step
    _aborted: tuple[tuple[int, int], rc.RoleId, rc.RoleId] | None = None  # likewise, a lost member, and who lost it
    _partner: rc.RoleId | None = None  # of the last hop
    _sending: _Sending | None = None
    _kept_in_moves = ("_formation", "_formed")

    def _pack_for_move(self) -> dict[str, Any]:
        ring = self._formed or getattr(self, "all", None)  # a member that has joined late is not in it
        return vars(self) | {"_formed": None if ring is None else list(ring)}

    async def setup(self) -> None:
        self.all: rc.Group[AllReduceAggregator] | None = None
        self.lost: rc.RoleId | None = None
        self.reducing = anyio.CancelScope()

    @rc.service
    async def reduce(
        self, mine: Tensors, step: int, among: list[rc.RoleId] | None = None, weight: float | None = None
    ) -> Tensors:
        """Return the mean of all members' tensors for a step, summed in float32 or a wider dtype.

        Counters and frozen tensors keep their local values.

        Args:
            among: the aggregators that take part in this step, including this one. All must pass the same list.
            weight: this member's weight in the mean. Either all members pass one, or none does.
        """
        self.all = self.all or self.members
        among = self._formed if among is None else among
        if among is not None:  # the parts of earlier steps and formations
            await drop_messages(self.parts, lambda key: (key[2] if key[2:] else 0, key[0]) < (self._formation, step))
        if among is not None and self.id not in among:
            raise CallerError(f"{self.id}: `among` of step {step} lacks the member itself. Add it.")
        ring = self.all.ids if among is None else among
        lost = next((who for who in ring if who not in self.members), None)
        summing = self._summing = (self._formation, step)
        if lost is None and self._aborted is not None and self._aborted[0] == summing and self._aborted[1] in ring:
            lost = self._aborted[1]
        sending = _Sending()
        # An algorithm of the user's may write to a chunk once `send` has returned.
        self._sending = None if has_own_hook(type(self), "total", "butterfly", "send") else sending
        try:
            with sending.scope as self.reducing:
                if lost is None:
                    self._among = None if among is None else self.members.only(among)
                    mean = await self._average(mine, step, weight)
                    for delivery in sending.deliveries:
                        await delivery.wait()
                    return mean
            if sending.error is not None:
                raise sending.error
            who = rc.RoleId(str(lost or self.lost))
            by = self._aborted[2] if self._aborted is not None and who in self.members else self.id
            cause = f"it has ended, or the link between {by.home} and {who.home} is broken"
            raise rc.errors.RoleLost(who, f"{self.id} cannot continue step {step} without it; {cause}", "unknown")
        except rc.errors.RoleLost as error:
            self._summing = None
            if error.role not in self.members:  # the others may still reach it, and would wait for this member
                told = without_waiting(present_among(self.members.others, ring))
                await told.call(AllReduceAggregator.abort_sum, summing[0], step, rc.RoleId(error.role))
            raise
        finally:
            self._sending = None
            for delivery in sending.deliveries:
                delivery.withdraw()

    @rc.service(concurrent=True, allow="members")
    async def abort_sum(self, formation: int, step: int, lost: rc.RoleId) -> None:
        """Fail the sum of a step, also if it has yet to begin here, because the caller has lost a member."""
        self._aborted = ((formation, step), lost, rc.caller())
        if self._summing == (formation, step):
            await self.gone(lost)

    @rc.service(concurrent=True)
    async def find_unreachable(self, deadline_s: float | None) -> list[rc.RoleId]:
        """Return the members that this one has lost, and the partner of its last hop if that does not answer."""
        members = self.members
        asked = members.only(who for who in members if who == self._partner)
        asked = asked.within(quorum=0, deadline_s=deadline_s, wait_for_transfers=True)
        silent = (await asked.call(AllReduceAggregator.answer_ping)).failures
        return [who for who in self._formed or self.all or () if who in silent or who not in self.members]

    @rc.service(concurrent=True, allow="members")
    async def answer_ping(self) -> None:
        """Return at once, to show that the link works."""

    @rc.service(concurrent=True)
    async def reform(self, among: list[rc.RoleId], formation: int) -> None:
        """Set the members of future sums. All must pass the same `formation`, larger than any earlier one.

        Chunks that were sent in earlier formations are ignored, so a failed step can be repeated.
        """
        self._formed = among
        self._formation = formation

    async def _average(self, mine: Tensors, step: int, weight: float | None) -> Tensors:
        if weight is None:
            if (vector := _view_averaged(mine)) is None:
                vector = await merging(self, mine, vector_of, mine)
            chunks = await self._total_in_chunks(vector, step)
            return await merging(self, mine, _mean_of_chunks, mine, chunks, len(self.ring))
        check_weight(self.id, step, weight)
        total = await self.total(await merging(self, mine, _append_weight, mine, weight), step)
        if not total[-1]:
            raise CallerError(f"{self.id}: all weights of step {step} are zero. At least one must be positive.")
        return await merging(self, mine, mean_of, mine, total[:-1], float(total[-1]))

    async def _total_in_chunks(self, vector: Vector, step: int) -> list[Vector]:
        """Return `total` in consecutive chunks, so that a kind that ends with several need not join them."""
        return [await self.total(vector, step)]

    @abstractmethod
    async def total(self, vector: Vector, step: int) -> Vector:
        """Return the sum of the vectors of all members."""

    @members.on_leave
    async def gone(self, who: rc.RoleId) -> None:
        if self.all and who in self.ring:
            self.lost = who
            self.reducing.cancel()

    @property
    def ring(self) -> rc.Group[AllReduceAggregator]:
        """The members whose vectors are summed, in an order that is the same on all of them."""
        return self._among or self.all or self.members

    @property
    def rank(self) -> int:
        """This member's index in `ring`."""
        return self.ring.rank(self.id)

    async def send(self, rank: int, step: int, hop: int, data: Vector, of: Vector) -> None:
        """Send a chunk of a sum to the member of this rank; `of` is the whole vector."""
        self._partner = self.ring.ids[rank % len(self.ring)]
        part = PartialSum(step, hop, of.size, data, self._formation)
        delivery = offer(self.ring.only([self._partner]), AllReduceAggregator.parts, part)
        if self._sending is None:
            await delivery.wait()
        else:
            self._sending.add(delivery)

    async def receive(self, rank: int, step: int, hop: int, of: Vector) -> Vector:
        """Wait for the chunk from the member of this rank; raise `WrongType` if its vector has another length."""
        source = self._partner = self.ring.ids[rank % len(self.ring)]
        with record_wait(self, lambda: [source], step + 1, "all-reduce"):
            part = await self.parts.take(_make_key(step, hop, self._formation), source=source)
        if part.of != of.size:
            raise WrongType(f"all-reduce of step {step}: what {source} gives", f"{of.size:,} values", f"{part.of:,}")
        return part.data

    async def added(self, mine: Vector, theirs: Vector) -> Vector:
        """Return the sum of two chunks."""
        return await merging(self, mine, _add, mine, theirs)


def check_weight(who: rc.RoleId, step: int, weight: float) -> None:
    """Raise `CallerError` for a weight that is negative or not finite."""
    if not 0 <= weight < math.inf:
        raise CallerError(f"{who}: the weight of step {step} is {weight}. It must be finite and not negative.")


def vector_of(model: Tensors) -> Vector:
    """Return what is averaged of a model."""
    vector = model.only("trained", "statistics").flat
    return vector.astype(np.result_type(vector, np.float32), copy=False)


def _add(mine: Vector, theirs: Vector) -> Vector:
    with np.errstate(over="ignore"):  # see `_keep_masks`
        return mine + theirs


def _keep_masks(mine: Tensors, mean: Tensors) -> Tensors:
    """Return a mean with the member's own value for buffers whose sum has overflowed, such as a mask of -3.4e38."""
    if (buffers := mean.only("statistics")).isfinite():
        return mean
    own = mine.only("statistics").flat
    return mean.replace(buffers.like(np.where(np.isinf(buffers.flat) & (np.abs(own) > 1e30), own, buffers.flat)))


def _append_weight(model: Tensors, weight: float) -> Vector:
    """Return the weighted vector with the weight as its last value, so that one sum adds up both."""
    vector = vector_of(model)
    weighted = np.empty(vector.size + 1, vector.dtype)
    with np.errstate(over="ignore"):
        np.multiply(vector, weight, out=weighted[:-1])
    weighted[-1] = weight
    return weighted


def mean_of(model: Tensors, total: Vector, count: float) -> Tensors:
    """Return a model with the mean in it, given the sum of the vectors of so many."""
    return _keep_masks(model, model.replace(model.only("trained", "statistics").like(total / count)))


def _view_averaged(model: Tensors) -> Vector | None:
    """Return `vector_of(model)` without a copy where it is one whole buffer, as in most models, and otherwise None."""
    averaged = {entry.dtype for entry in model.spec if entry.part in ("trained", "statistics")}
    others = {entry.dtype for entry in model.spec if entry.part not in ("trained", "statistics")}
    if averaged not in ({"float32"}, {"float64"}) or averaged & others or not model.size:
        return None
    [dtype] = averaged
    return np.frombuffer(dict(model.buffers())[dtype], dtype)


def _mean_of_chunks(model: Tensors, chunks: Sequence[Vector], count: int) -> Tensors:
    """Return `mean_of` the joined chunks, in a single pass over them where `_view_averaged` has a view."""
    like = _view_averaged(model)
    fits = like is not None and sum(chunk.size for chunk in chunks) == like.size
    if like is None or not fits or any(chunk.dtype != like.dtype or chunk.ndim != 1 for chunk in chunks):
        return mean_of(model, chunks[0] if len(chunks) == 1 else np.concatenate(chunks), count)
    mean, start = np.empty_like(like), 0
    for chunk in chunks:
        np.divide(chunk, count, out=mean[start : start + chunk.size])
        start += chunk.size
    buffers = [(dtype, mean.data if dtype == mean.dtype.name else raw) for dtype, raw in model.buffers()]
    return _keep_masks(model, Tensors.from_buffers(model.spec, buffers))
