"""Peers that download the model of a peer that is ahead, after they have missed an all-reduce."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, ClassVar

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.collectives_elastic import ElasticAllReduce
from rolecall.architectures.base.matchmaking import PATIENCE
from rolecall.architectures.base.replicas import Peer
from rolecall.architectures.base.tolerance import merging
from rolecall.core.errors import CallerError
from rolecall.core.tensors import Tensors
from rolecall.learn.model import NO_TENSORS

__all__ = ("CatchUpPeer", "CommonModel")


class CommonModel(msgspec.Struct, frozen=True):
    """The model after a number of rounds, and what else all peers share: the optimizer's state, or plain data."""

    round: int
    params: Tensors
    memory: Tensors = NO_TENSORS
    extra: Any = None


class CatchUpPeer(ElasticAllReduce, Peer):
    """A peer that calls `catch_up` when it has missed an all-reduce, because it was late or has restarted.

    So even a peer that is always late ends with the others' model, and at most one of its rounds after them.
    """

    replicas: rc.Group[CatchUpPeer] = rc.many("members")
    always_meets_all: ClassVar[bool] = True
    """Whether each round has an all-reduce of all peers, so that a round that one has finished is over for all."""
    _changed: anyio.Event | None = None
    _reachable: tuple[rc.RoleId, ...] = ()
    _checked_round: int | None = None
    _has_warned_of_rounding = False

    async def average_or_catch_up(self, params: Tensors, round: int) -> Tensors:
        """Return the mean of all peers' models in a round, from 0, or else the result of `catch_up`."""
        mean = await self.average_models(params, round)
        return await self.catch_up(params, round) if mean is None else mean

    async def average_models(
        self, params: Tensors, step: int, among: Iterable[rc.RoleId] | None = None
    ) -> Tensors | None:
        """Return the mean of a group's models in the current round, or None if this peer is too late."""
        round = self.state.round + 1
        average = await self.average_with_group(params, step, among=among, round=round)
        if self.codec is not None and not self._has_warned_of_rounding:
            await self._warn_of_rounding(params, round)
        return None if average is None else average.values

    async def _warn_of_rounding(self, params: Tensors, round: int) -> None:
        """Compare the codec's error with the change of the model, in the first average and then in tested rounds."""
        if self._checked_round == round or not (self._checked_round is None or self.is_test_round(round)):
            return
        self._checked_round = round
        trained, before, rng = params.only("trained"), self.params.only("trained"), self.rng("rounding", round)

        def is_rounded_away() -> bool:
            return 0 < trained.distance(before) < trained.distance(self.unpack(self.pack(trained, rng)))

        if await merging(self, params, is_rounded_away):
            self._has_warned_of_rounding = True
            text = "the codec rounds the model by more than round %d has changed it, so training may stall. %s"
            self.logger.warning(text, round, "Leave codec out, or make more local steps")

    async def catch_up(self, params: Tensors, round: int) -> Tensors:
        """Return the model of a peer that has finished a round, from 0, and skip the rounds that this model includes.

        Logs the round of that model as the metric `caught_up`. Returns `params` if no other peer is left.

        Raises:
            CallerError: no peer has sent its model within ten times `deadline_s`.
        """
        deadline_s = None if self.deadline_s is None else PATIENCE * self.deadline_s
        unfit = {self.id}
        for _ in range(len(self.replicas)):  # a source may be lost between the two calls
            others = self.replicas.only(who for who in self.replicas if who not in unfit)
            others = others.within(quorum=0, enough=1, deadline_s=deadline_s)
            ahead = await others.call(CatchUpPeer.wait_for_round, round + 1)
            for source, found in (await others.only(list(ahead)[:1]).call(CatchUpPeer.send_model)).items():
                if found.params.spec == params.spec:
                    last_round = await self._find_last_round_to_skip(found)
                    self.adopt_model(found)
                    self.state.downloaded_round = last_round
                    self.log(round=round + 1, caught_up=found.round)
                    return found.params
                unfit.add(source)
            if unfit.issuperset(self.replicas):
                return params
        problem = f"{self.id} has missed round {round + 1}, and no peer sent the model within {deadline_s} s"
        raise CallerError(f"{problem}. Raise deadline_s.")

    async def _find_last_round_to_skip(self, found: CommonModel) -> int:
        if self.always_meets_all:
            return found.round
        # A peer that is still in an earlier round would wait for this one until the deadline, or forever.
        rounds = await self.replicas.others.within(quorum=0, deadline_s=self.deadline_s).call(CatchUpPeer.tell_round)
        return min([found.round, *(round for round in rounds.values() if round is not None)])

    @property
    def _model_round(self) -> int:
        return max(self.state.round, self.state.downloaded_round)

    def describe_model(self) -> CommonModel:
        """Return what a peer that is behind needs; subclasses add to it."""
        return CommonModel(self._model_round, self.params)

    def adopt_model(self, found: CommonModel) -> None:
        """Take over what another peer's `describe_model` has returned, apart from the parameters."""

    @rc.service(concurrent=True, allow="replicas")
    async def tell_round(self) -> int | None:
        """Return how many rounds this peer has finished or will skip; None if it is too slow to be waited for."""
        return None if self._was_late and self.deadline_s is not None else self._model_round

    @rc.service(concurrent=True, allow="replicas")
    async def wait_for_round(self, round: int) -> None:
        """Return when this peer has the model after a round, from 1."""
        await self.wait_until(lambda: self.state.round >= round)

    @rc.service(concurrent=True, allow="replicas")
    async def send_model(self) -> CommonModel:
        """Return the newest model, without personal layers."""
        return self.describe_model()

    async def report_round(self, round: int, params: Tensors) -> None:
        self.notify()
        self._note_lost_peers(round)
        await super().report_round(round, params)

    def _note_lost_peers(self, round: int) -> None:
        """Count the peers that are left, by which the run's model is chosen; the first of them reports the lost."""
        replicas = self.replicas
        if replicas.ids[0] == self.id:
            lost = [who for who in self._reachable if who not in replicas]
            self.leave_out({who: rc.errors.RoleLost(who, "it has left the group", "unknown") for who in lost}, round)
        self._reachable = tuple(replicas.ids)
        self.state.reachable_peers = len(replicas)

    def notify(self) -> None:
        """Wake the tasks in `wait_until`, after a change of the state."""
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition on the state, which is checked after each round and each `notify`."""
        while not condition():
            self._changed = self._changed or anyio.Event()
            await self._changed.wait()
