"""How a replica that was away gets back in step: it downloads a peer's model and skips the rounds that this includes.

A replica learns that it is behind in one of two ways. Every peer that sees it join or return greets it with its own
round, or a group tells it that it is too late for a step. Neither costs a message while nobody is away.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from typing import Any, ClassVar, Final

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.host import awaiting_return, is_newcomer, is_restarted, may_return
from rolecall.architectures.base.peers.changing_graphs import present_among
from rolecall.architectures.base.peers.matchmaking import PATIENCE, Matchmaker
from rolecall.architectures.base.peers.replicas import Replica
from rolecall.architectures.base.tolerance import RETURN_WAIT_S, without_waiting
from rolecall.core.errors import CallerError
from rolecall.core.tensors import Tensors
from rolecall.learn.model import NO_TENSORS, split_memory
from rolecall.learn.stopping import StoppingState

MAJORITY_POLL_S: Final = 0.05
GREETING_WAIT_S: Final = 5.0
"""How long a peer that joins late waits for the answers to its greeting."""


class CommonModel(msgspec.Struct, frozen=True):
    """The model after a number of rounds, with any other state that all peers share.

    Attributes:
        params: None if the peer must not disclose its model, or has none yet.
        memory: the optimizer state, if all peers take identical steps.
        extra: architecture-specific plain data.
        origin: identifies the all-reduce group that has made the model, if its peers track that.
    """

    round: int
    params: Tensors | None
    memory: Tensors = NO_TENSORS
    extra: Any = None
    stopping: StoppingState | None = None
    origin: str = ""


class PeerGreeting(msgspec.Struct, frozen=True):
    """How many rounds a peer has finished, and the first round, from 0, in which it can exchange with the other."""

    finished: int
    earliest: int


@dataclass
class _Absences:
    """What a replica knows about the peers that have left or returned.

    Attributes:
        missing: those that have left, until they have been greeted again.
        outlasted: those that left while most others stayed. They are the ones who were away, not this replica.
        ahead: the rounds of those whose model this replica is to download.
        has_waited: whether it has waited for their restart in vain.
    """

    missing: set[rc.RoleId] = field(default_factory=set[rc.RoleId])
    outlasted: set[rc.RoleId] = field(default_factory=set[rc.RoleId])
    ahead: dict[rc.RoleId, int] = field(default_factory=dict[rc.RoleId, int])
    has_waited: bool = False


class RejoiningReplica(Replica):
    """A replica that catches up with its `peer_replicas` when it has restarted, joined late, or been cut off.

    It logs the round of the downloaded model as the metric `caught_up`. Of the skipped rounds, only the last one is
    reported and tested. Without the relationship `peer_replicas`, it never catches up.
    """

    peer_replicas: rc.Group[RejoiningReplica] = rc.many(  # pyright: ignore[reportIncompatibleVariableOverride]
        optional=True
    )
    reconnects: ClassVar[bool] = True
    """Whether the node keeps trying to reconnect to unreachable nodes."""
    shares_optimizer: ClassVar[bool] = False
    """Whether all replicas take identical steps, so that the optimizer state is downloaded with the model."""
    _changed: anyio.Event | None = None
    _has_greeted = False
    _has_old_model = False
    """Whether the replica has restarted or joined late, and has downloaded no model since."""

    # ------------------------------------------------------------------------------------------- the one that is behind

    async def rejoin_peers(self) -> None:
        """Download the model of a peer that is ahead, if this replica was absent. Call this before each round.

        A replica that is cut off from most of its peers first waits while its node tries to reconnect.
        """
        absences = self._absences
        if not (self._has_greeted and self.model_round) and is_newcomer(self):
            self._has_greeted = self._has_old_model = True  # their greetings would come after it has begun an old round
            others = self.peer_replicas.others.within(quorum=0, deadline_s=GREETING_WAIT_S, late="ignore")
            call = others.call_each(lambda who: RejoiningReplica.answer_greeting.bind(self._make_greeting(who)))
            for who, greeting in (await call).items():
                self._note_greeting(who, greeting)
        if absences.missing and not await self._can_follow_group():
            await wait_for_majority(self, self._find_unreachable, self._count_reachable)
        if not absences.has_waited:
            await wait_for_restarts(self, self._is_alone)
        absences.has_waited = self._is_alone()
        if self.state.round >= self.state.downloaded_round:  # a skipped round leaves the model as it is
            self.state.is_cut_off = bool(absences.missing) and self._count_reachable() < max(2, len(absences.missing))
        downloaded = 0  # the replica may skip to an earlier round than that of the model
        while absences.ahead:
            source = max(absences.ahead, key=absences.ahead.__getitem__)
            finished = absences.ahead.pop(source)
            if finished >= self.state.round and finished > max(downloaded, self.state.downloaded_round):
                downloaded = downloaded if await self.download_model(source) is None else finished

    async def _can_follow_group(self) -> bool:
        """Return whether the peers that it lacks for a majority are in a group that continues, and may wait for it."""
        lost = sorted(self._find_unreachable())
        if not isinstance(self, Matchmaker) or len(lost) <= self._count_reachable():
            return False
        return len(await self.find_broken_links(lost)) > 1

    async def catch_up(self, params: Tensors, round: int) -> Tensors:
        """Return the model of a peer that has finished `round` (counted from 0), which this replica missed.

        Returns `params` if no other peer is left.

        Raises:
            CallerError: no peer has sent its model within ten times `deadline_s`, and none is still averaging.
        """
        deadline_s = None if self.deadline_s is None else PATIENCE * self.deadline_s
        failed = {self.id}
        while others := self.peer_replicas.only(who for who in self.peer_replicas if who not in failed):
            others = others.within(quorum=0, enough=1, deadline_s=deadline_s)
            ahead = await others.call(RejoiningReplica.wait_for_round, round + 1)
            if not ahead and any(who in self.peer_replicas for who in others) and not await self._is_group_averaging():
                problem = f"{self.id} has missed round {round + 1}, and no peer sent the model within {deadline_s} s"
                raise CallerError(f"{problem}. Raise deadline_s.")
            for source in list(ahead)[:1]:
                if (downloaded := await self.download_model(source)) is not None:
                    return downloaded
                failed.add(source)
        return params

    async def _is_group_averaging(self) -> bool:
        return False

    async def download_model(self, source: rc.RoleId) -> Tensors | None:
        """Download, load and return a peer's model; return None if the peer fails or its model is incompatible."""
        peers = self.peer_replicas
        deadline_s = None if self.deadline_s is None else PATIENCE * self.deadline_s
        asked = present_among(peers, [source]).within(quorum=0, deadline_s=deadline_s, wait_for_transfers=True)
        replies = await asked.call(RejoiningReplica.provide_model)
        round = self.state.round + 1
        self.leave_out(replies.failures, round)
        if (found := replies.get(source)) is None:
            return None
        params = self.current_params if found.params is None else found.params
        if not await self.averageable({source: params}, self.current_params, round):
            return None
        if found.params is None and found.round and not self.model_round and getattr(self, "secure", None):
            text = "under secure= it skips to round %d with its initial model, which sets its neighbours back. %s."
            self.logger.warning(text, found.round, 'With on_failure="rerun", a restart restores its latest snapshot')
        if found.params is None and found.round > self.model_round:
            self.state.is_cut_off = True  # until it has mixed again, its old model must not be the result of the run
        last_round = await self.agree_on_skipping(found.round)
        await self.adopt_model(msgspec.structs.replace(found, params=params))
        self.state.downloaded_round = last_round
        self.log(round=round, caught_up=found.round)
        if self._has_old_model:
            self._has_old_model = False
            await without_waiting(self.peer_replicas.others).call(RejoiningReplica._note_caught_up, found.round)
        return params

    @rc.service(concurrent=True, allow="peer_replicas")
    async def _note_caught_up(self, finished: int) -> None:
        """Learn that the caller has caught up. If they restarted together, this replica may have met nobody ahead."""
        if self._has_old_model and finished > self.state.round:
            self._absences.ahead[rc.caller()] = finished

    async def agree_on_skipping(self, model_round: int) -> int:
        """Return the round that this replica skips to, given the round of the downloaded model."""
        return model_round

    async def adopt_model(self, found: CommonModel) -> None:
        """Load the model and state that another peer's `describe_model` returned."""
        state = self.state
        state.params = found.params
        # A judge keeps its own verdict if that is newer, since the others wait for it.
        if found.stopping is not None and (state.stopping is None or found.stopping.round >= state.stopping.round):
            state.stopping = found.stopping
        if self.shares_optimizer:
            state.memory = found.memory | split_memory(state.memory)[0]
        elif state.memory and found.round > 2 * self.model_round:  # early momentum would throw a late model off
            optimizer = split_memory(state.memory)[1]
            if names := {name: name for name in optimizer if name.endswith((".momentum_buffer", ".exp_avg"))}:
                state.memory = state.memory.replace(optimizer.select(names) * 0)

    async def skip_round(self) -> None:
        """Advance by one round without training, because the downloaded model already includes it."""
        self.state.round += 1
        if self.state.round >= min(self.state.downloaded_round, self.rounds):
            await self.report_round(self.state.round, self.current_params)

    # -------------------------------------------------------------------------------------------- the one that is ahead

    @property
    def current_params(self) -> Tensors:
        """The node's model, wherever it is held."""
        return self.params

    @property
    def model_round(self) -> int:
        """The number of rounds that the node's model includes."""
        return max(self.state.round, self.state.downloaded_round)

    def describe_model(self) -> CommonModel:
        """Return the model and state that a lagging peer downloads; subclasses can add to it."""
        memory = split_memory(self.state.memory)[1] if self.shares_optimizer else NO_TENSORS
        return CommonModel(self.model_round, self.current_params, memory, stopping=self.state.stopping)

    @rc.service(concurrent=True, allow="peer_replicas")
    async def provide_model(self) -> CommonModel:
        """Return the newest model, without personal layers."""
        return self.describe_model()

    @rc.service(concurrent=True, allow="peer_replicas")
    async def wait_for_round(self, round: int) -> None:
        """Wait until this replica has finished `round` (counted from 1)."""
        await self.wait_until(lambda: self.state.round >= round)

    async def report_round(self, round: int, params: Tensors) -> None:
        self.wake_waiters()
        if round >= min(self.state.downloaded_round, self.rounds):  # else the model is that of a later round
            await super().report_round(round, params)

    def wake_waiters(self) -> None:
        """Wake the tasks in `wait_until`, after a change of the state."""
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition on the state, which is checked after each round and each `wake_waiters`."""
        while not condition():
            self._changed = self._changed or anyio.Event()
            await self._changed.wait()

    # --------------------------------------------------------------------------------------------------------- greeting

    @cached_property
    def _absences(self) -> _Absences:
        return _Absences()

    def _count_reachable(self) -> int:
        return len({self.id, *self.peer_replicas} - self._absences.missing)

    def _is_alone(self) -> bool:
        return len(self._absences.missing) > 1 and self._count_reachable() == 1

    def _find_unreachable(self) -> list[rc.RoleId]:
        peers = self.peer_replicas
        return [who for who in self._absences.missing if who in peers or may_return(self, who)]

    @peer_replicas.on_leave
    async def note_absent_peer(self, who: rc.RoleId) -> None:
        absences = self._absences
        absences.missing.add(who)
        absences.outlasted.add(who)
        if self._count_reachable() <= len(absences.missing):
            absences.outlasted.clear()

    @peer_replicas.on_late_join
    async def greet_peer(self, who: rc.RoleId) -> None:
        if who != self.id and self._next_round > 0:
            with suppress(rc.errors.RolecallError):  # it is lost again
                self._note_greeting(who, await self.peer_replicas[who].answer_greeting(self._make_greeting(who)))
        self._absences.missing.discard(who)

    @rc.service(concurrent=True)
    async def answer_greeting(self, greeting: PeerGreeting) -> PeerGreeting:
        """Agree with the caller on the first round that neither has started; they resume exchanging in that round."""
        self._note_greeting(rc.caller(), greeting)
        self.resume_exchange(rc.caller(), self._next_round)
        return self._make_greeting(rc.caller())

    def _make_greeting(self, who: rc.RoleId) -> PeerGreeting:
        return PeerGreeting(self.model_round, max(self._next_round, self.state.rejoined.get(who, 0)))

    def _note_greeting(self, who: rc.RoleId, greeting: PeerGreeting) -> None:
        if who not in self._absences.outlasted and greeting.finished >= max(1, self.state.round):
            self._absences.ahead[who] = greeting.finished
        self.resume_exchange(who, greeting.earliest)

    @property
    def _next_round(self) -> int:
        """The first round, from 0, in which this replica has sent nothing."""
        return self.model_round

    def resume_exchange(self, who: rc.RoleId, round: int) -> None:
        """Record that the exchange with a peer resumes in `round` (counted from 0)."""
        self.state.rejoined[who] = max(round, self.state.rejoined.get(who, 0))


async def wait_for_majority(
    role: rc.Role, find_unreachable: Callable[[], Collection[rc.RoleId]], count_reachable: Callable[[], int]
) -> None:
    """Wait while more roles are unreachable than reachable; a minority would otherwise run ahead with its own model."""
    if len(unreachable := find_unreachable()) > count_reachable():
        role.logger.warning("is cut off from %d of its peers, and waits for them to return", len(unreachable))
        await _wait_while(role, lambda: len(find_unreachable()) > count_reachable())


async def wait_for_restarts(role: rc.Role, is_alone: Callable[[], bool]) -> None:
    """Wait for a while if a single worker is left, and a policy restarts the others; they would adopt its model."""
    if is_alone() and is_restarted(role):
        role.logger.warning("one worker is left, and waits up to %g s for another to be restarted", RETURN_WAIT_S)
        await _wait_while(role, is_alone, RETURN_WAIT_S)


async def _wait_while(role: rc.Role, condition: Callable[[], bool], limit_s: float = inf) -> None:
    with awaiting_return(role, limit_s):
        while condition():  # noqa: ASYNC110 - giving up on a node is no event
            await anyio.sleep(MAJORITY_POLL_S)
