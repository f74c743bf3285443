"""An all-reduce that re-forms without members that are lost or late.

Each step has two phases. Matchmaking fixes the group. Then every member cuts its tensors into parts and sends each to
the role that reduces it, which answers with the mean of that part: a reduce-scatter and an all-gather in one round
trip. The parts are arguments of calls, so an attempt that is abandoned leaves nothing behind.

After a failed attempt, some members may hold the result already. The others fetch it from them, and form a new group
only if nobody does. That is how survivors agree. A member whose attempt fails tells the others, who may be waiting for
its parts without having lost anybody.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.collectives.all_reduce import check_weight
from rolecall.architectures.base.collectives.parts import (
    PackedValues,
    PartReducer,
    TensorPart,
    cut_tensors,
    drop_frozen,
    join_slices,
)
from rolecall.architectures.base.host import find_last_transfer, merging
from rolecall.architectures.base.peers.changing_graphs import present_among
from rolecall.architectures.base.peers.matchmaking import JoinRequest, Matchmaker, Roster, join_layout
from rolecall.architectures.base.tolerance import without_waiting
from rolecall.core.error_summary import summarize_for_others
from rolecall.core.errors import CallerError, summary_of
from rolecall.core.ids import natural_key
from rolecall.core.tensors import Tensors

ATTEMPTS: Final = 3
"""How often the same group may fail at one step."""
_WAVES_MAX: Final = 8
_PIECE_BYTES_MIN: Final = 270_000
"""Just above 256 KiB: a link joins smaller messages, which would then arrive together."""


class GroupAverage(msgspec.Struct, frozen=True):
    """The mean of a group, and the weight of each member in it."""

    values: Tensors
    weights: dict[rc.RoleId, float]


class _Abandoned(Exception):
    """Raised when the exchange has failed at another member."""


def compute_fingerprint(value: object) -> str:
    """Return 16 characters that identify plain data in every process."""
    return hashlib.blake2b(msgspec.msgpack.encode(value), digest_size=8).hexdigest()


def _describe_abandonment(why: str | None) -> Exception:
    return TimeoutError() if why is None else _Abandoned(why)


def _describe_loss(who: rc.RoleId) -> rc.errors.RoleLost:
    return rc.errors.RoleLost(who, "it left during an all-reduce", "unknown")


def _count_waves(mine: Tensors, roster: Roster) -> int:
    """Return in how many pieces each part is sent, so that the first means return while later pieces are sent.

    A wave is one piece for each reducer. Equal parts need only one: they already use both directions of a line.
    """
    if roster.fractions.keys() == roster.weights.keys() and len(set(roster.fractions.values())) == 1:
        return 1
    largest = drop_frozen(mine).nbytes * max(roster.fractions.values()) / sum(roster.fractions.values())
    return max(1, min(_WAVES_MAX, int(largest // _PIECE_BYTES_MIN)))


@dataclass
class _Exchange:
    """The exchange of parts in one group, and the error that has ended it."""

    roster: Roster
    scope: anyio.CancelScope
    error: Exception | None = None

    def fail(self, error: Exception) -> None:
        self.error = self.error or error
        self.scope.cancel()


class ElasticAllReduce(PartReducer, Matchmaker):
    """Adds `all_reduce` to a role: a mean over its relationship `members` that tolerates lost and late members.

    Derive a worker from it, as in `class MyWorker(ElasticAllReduce, Peer)`, and set `members` to all such workers.
    The role's `deadline_s` limits the wait for the group's members, and separately the time for which the exchange of
    the tensors may make no progress.
    The optional element `codec` compresses the tensors in both directions.
    """

    reducers: rc.Group[PartReducer] = rc.many("members")
    survivors: rc.Group[ElasticAllReduce] = rc.many("members")
    _was_late = False
    _model_origin = ""
    """The fingerprint of the group that has made the role's model, if that is known and all must have the same."""
    _last_average: GroupAverage | None = None
    _exchange: _Exchange | None = None

    async def all_reduce(
        self,
        mine: Tensors,
        step: int,
        *,
        among: Iterable[rc.RoleId] | None = None,
        weight: float = 1.0,
        round: int | None = None,
    ) -> Tensors:
        """Return the weighted mean of the members' tensors for a step, or `mine` if this member is too late.

        All members get a bitwise identical result: that of `Tensors.mean` in member order. Counters take their maximum,
        and frozen tensors are not sent. If all weights are zero, each member keeps its own values.

        Args:
            step: must be the same on all members, and increase with each call.
            among: the expected members, including this one; by default all. All must pass the same list.
            weight: this member's weight. With zero, it contributes nothing but still receives the mean.
            round: the round (counted from 1) for which excluded members are reported; by default `step + 1`.

        Raises:
            CallerError: `mine` is not finite, or the same group has failed three times.
        """
        average = await self.average_with_group(mine, step, among=among, weight=weight, round=round)
        return mine if average is None else average.values

    async def average_with_group(
        self,
        mine: Tensors,
        step: int,
        *,
        among: Iterable[rc.RoleId] | None = None,
        weight: float = 1.0,
        round: int | None = None,
    ) -> GroupAverage | None:
        """Like `all_reduce`, but also return the contributing members. Return None if this member is too late."""
        expected = None if among is None else tuple(sorted(set(among), key=natural_key))
        await self._check_arguments(mine, step, expected, weight)
        layout = join_layout(compute_fingerprint(mine.spec), self._model_origin if among is None else "")
        round = step + 1 if round is None else round
        request = JoinRequest(step, 0, expected, float(weight), layout, round, self.bandwidth)
        average = await self._attempt_until_done(mine, request)
        self._was_late = average is None
        if average is not None:
            self.finished_step = step
            self._last_average = average
        return average

    async def _check_arguments(
        self, mine: Tensors, step: int, among: Sequence[rc.RoleId] | None, weight: float
    ) -> None:
        check_weight(self.id, step, weight)
        if self.id not in self.members or (among is not None and self.id not in among):
            raise CallerError(f"{self.id}: `members` or `among` of step {step} lacks the member itself. Add it.")
        if self.finished_step is not None and step <= self.finished_step:
            raise CallerError(
                f"{self.id}: step {step} follows step {self.finished_step}. Give each call a larger step."
            )
        if weight and not await merging(self, mine, mine.isfinite):
            raise CallerError(f"{self.id}: its tensors for step {step} are not finite. The step size may be too large.")

    async def _attempt_until_done(self, mine: Tensors, request: JoinRequest) -> GroupAverage | None:
        failed = Counter[tuple[rc.RoleId, ...]]()
        while True:
            with self._waiting_for_group(request):
                while (verdict := await self.ask_to_join(request)) == "wait":
                    if failed and (average := await self._fetch_average(mine, request.step, failed)):
                        return average
            if isinstance(verdict, Roster):
                try:
                    return GroupAverage(await self._exchange_parts(mine, request.step, verdict), verdict.weights)
                except (rc.errors.QuorumMissed, rc.errors.RoleLost, TimeoutError, _Abandoned) as error:
                    self.logger.info("the group of step %d re-forms: %s", request.step, summary_of(error))
                    await self._announce_failure(verdict, error)
                    request = msgspec.structs.replace(request, attempt=request.attempt + 1)
                    roles = (*verdict.weights, *verdict.fractions)
                    failed[roles] += 1
                    if failed[roles] == ATTEMPTS:
                        raise self._explain_failure(request.step, error) from error
            if failed and (average := await self._fetch_average(mine, request.step, failed)):
                return average
            if verdict == "late":
                return None

    @contextmanager
    def _exchanging(self) -> Generator[None]:
        self._is_exchanging = True
        try:
            yield
        finally:
            self._is_exchanging = False

    def _explain_failure(self, step: int, error: Exception) -> CallerError:
        problem = f"{self.id}: the all-reduce of step {step} failed {ATTEMPTS} times with the same members"
        if isinstance(error, TimeoutError):
            return CallerError(f"{problem}: it stalls for longer than deadline_s={self.deadline_s}. Raise deadline_s.")
        return CallerError(f"{problem}: {summary_of(error)}")

    def _may_send_pieces(self) -> bool:
        """Return whether the reducers treat each value by itself, so that a part may be sent in several pieces."""
        return False

    async def _exchange_parts(self, mine: Tensors, step: int, roster: Roster) -> Tensors:
        weight = roster.weights[self.id]
        if len(roster.weights) == 1 or not any(roster.weights.values()) or not mine.size:
            return mine
        rank = list(roster.weights).index(self.id)

        def make_waves() -> list[dict[rc.RoleId, TensorPart]]:
            rng = None if self.codec is None else self.rng("part", step)
            count = _count_waves(mine, roster) if self._may_send_pieces() else 1
            waves = [dict[rc.RoleId, TensorPart]() for _ in range(count)]
            fractions = {(wave, who): part for wave in range(count) for who, part in roster.fractions.items()}
            for (wave, who), piece in cut_tensors(mine, fractions).items():
                name = f"{roster.name}/{wave}" if wave else roster.name
                values = self.pack(piece, rng) if weight else None
                waves[wave][who] = TensorPart(name, len(roster.weights), step, rank, weight, values)
            return waves

        def join_means(means: Sequence[PackedValues]) -> Tensors:
            return join_slices(mine, [self.unpack(mean) for mean in means])

        waves = await merging(self, mine, make_waves)
        return await merging(self, mine, join_means, await self._collect_means(roster, waves))

    async def _collect_means(
        self, roster: Roster, waves: Sequence[Mapping[rc.RoleId, TensorPart]]
    ) -> list[PackedValues]:
        """Send all parts, one wave after the other, and return their means in that order."""
        if lost := self._list_lost(roster):
            raise _describe_loss(lost[0])
        if roster.name in self._abandoned:
            raise _describe_abandonment(self._abandoned[roster.name])
        reducers, means = self.reducers.within(wait_for_transfers=True), dict[int, Mapping[rc.RoleId, PackedValues]]()
        tasks = anyio.create_task_group()
        exchange = _Exchange(roster, tasks.cancel_scope)

        # It gets itself as an argument: in its own closure, it would keep all parts until a garbage collection.
        async def collect(wave: int, again: Callable[..., Coroutine[Any, Any, None]]) -> None:
            parts = waves[wave]
            if wave + 1 < len(waves):  # started from here, so that all members send in the same order
                tasks.start_soon(again, wave + 1, again)
            try:
                means[wave] = await reducers.only(parts).call_each(lambda who: PartReducer.reduce_part.bind(parts[who]))
            except rc.errors.RolecallError as error:
                exchange.fail(error)
            if len(means) == len(waves):
                tasks.cancel_scope.cancel()

        try:
            self._exchange = exchange
            with self._exchanging():
                async with tasks:
                    if self.deadline_s is not None:
                        tasks.start_soon(self._watch_progress, exchange, self.deadline_s)
                    await collect(0, collect)
        finally:
            self._exchange = None
        if len(means) < len(waves):
            raise exchange.error or TimeoutError
        return [means[wave][who] for wave, parts in enumerate(waves) for who in parts]

    async def _watch_progress(self, exchange: _Exchange, deadline_s: float) -> None:
        """End an exchange once no transfer in its group has made progress for `deadline_s`.

        A mean may wait for a transfer between two other roles, so the members are asked after half of that time.
        """
        roles = list({**exchange.roster.weights, **exchange.roster.fractions})
        active_s = anyio.current_time()
        while anyio.current_time() < active_s + deadline_s:
            await anyio.sleep_until(active_s + deadline_s / 2)
            if (latest_s := find_last_transfer(self, roles)) <= active_s:
                reported_s = await self._ask_for_progress(roles, deadline_s / 2)
                await anyio.sleep_until(active_s + deadline_s)
                latest_s = max([find_last_transfer(self, roles), *reported_s])
            active_s = max(active_s, latest_s)
        exchange.fail(TimeoutError())

    async def _ask_for_progress(self, roles: list[rc.RoleId], deadline_s: float) -> list[float]:
        """Return when the other members' transfers last made progress. Those that do not answer become suspects."""
        asked_s, others, reported_s = anyio.current_time(), self.survivors.others, list[float]()

        # One call for each, since the exchange may be cancelled while a single answer is missing.
        async def ask(who: rc.RoleId) -> None:
            self._suspects.setdefault(who, asked_s)
            asked = others.only([who]).within(quorum=0, deadline_s=deadline_s, wait_for_transfers=True)
            for idle_s in (await asked.call(ElasticAllReduce.tell_idle_time, roles)).values():
                self._suspects.pop(who, None)
                reported_s.append(asked_s - idle_s)

        async with anyio.create_task_group() as tasks:
            for who in [who for who in roles if who in others]:
                tasks.start_soon(ask, who)
        return reported_s

    @rc.service(concurrent=True, allow="survivors")
    async def tell_idle_time(self, roles: list[rc.RoleId]) -> float:
        """Return the seconds since a transfer between this member and any of these roles last made progress."""
        return anyio.current_time() - find_last_transfer(self, roles)

    def _list_lost(self, roster: Roster) -> list[rc.RoleId]:
        reducers = self.reducers
        return [who for who in (*roster.weights, *roster.fractions) if who not in reducers]

    async def _announce_failure(self, roster: Roster, error: Exception) -> None:
        self._suspects.update(dict.fromkeys(self._list_lost(roster), anyio.current_time()))
        others = present_among(self.survivors.others, roster.weights)
        why = None if isinstance(error, TimeoutError) else summarize_for_others(error)
        await without_waiting(others).call(ElasticAllReduce.abandon_group, roster.name, why)

    @cached_property
    def _abandoned(self) -> dict[str, str | None]:
        """The last groups that others have abandoned, possibly before this member has heard of them."""
        return {}

    @rc.service(concurrent=True, allow="survivors")
    async def abandon_group(self, name: str, why: str | None) -> None:
        """Stop the exchange of a group, which has failed at the caller; `why` is None for a timeout."""
        self._abandoned.setdefault(name, why)
        if len(self._abandoned) > ATTEMPTS:
            del self._abandoned[next(iter(self._abandoned))]
        if self._exchange is not None and self._exchange.roster.name == name:
            self._exchange.fail(_describe_abandonment(why))

    @survivors.on_leave
    async def abandon_exchange(self, who: rc.RoleId) -> None:
        """Stop waiting for a mean that depends on a member that has left."""
        if self._exchange is not None and who in self._exchange.roster.weights:
            self._exchange.fail(_describe_loss(who))

    async def _fetch_average(
        self, mine: Tensors, step: int, failed: Iterable[Sequence[rc.RoleId]]
    ) -> GroupAverage | None:
        """Return the result of a failed attempt from a member that has completed it, if there is one."""
        others = self.survivors.others.within(quorum=0, deadline_s=self.deadline_s, wait_for_transfers=True)
        former = set[rc.RoleId]().union(*failed).difference(self._list_unreachable())
        with self._exchanging():
            steps = await present_among(others, former).call(ElasticAllReduce.tell_finished_step)
            for who in [who for who, finished in steps.items() if finished == step]:
                average = (await others.only([who]).call(ElasticAllReduce.recall_average, step)).get(who)
                if average is not None and self.id in average.weights:
                    values = await merging(self, mine, lambda found: mine.replace(drop_frozen(found)), average.values)
                    return GroupAverage(values, average.weights)
        return None

    @rc.service(concurrent=True, allow="survivors")
    async def recall_average(self, step: int) -> GroupAverage | None:
        """Return the result of a step if it is the last one that this member completed."""
        return self._last_average if step == self.finished_step else None
