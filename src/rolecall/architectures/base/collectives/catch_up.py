"""Peers that average their models by all-reduce, and catch up when they have missed one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import ClassVar

from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.collectives.elastic import ElasticAllReduce, GroupAverage, compute_fingerprint
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.catching_up import CommonModel, RejoiningReplica
from rolecall.architectures.base.peers.matchmaking import JoinRequest, Matchmaker
from rolecall.architectures.base.peers.peer import Peer
from rolecall.architectures.base.peers.replicas import NotFinite
from rolecall.architectures.base.training.local import list_user_objectives
from rolecall.core.tensors import Tensors
from rolecall.learn.model import split_memory
from rolecall.learn.objectives import overrides


class CatchUpPeer(ElasticAllReduce, Peer):
    """A peer that calls `catch_up` when it has missed an all-reduce.

    Even a peer that is always late therefore ends with the common model, at most one of its rounds after the others.
    """

    peer_replicas: rc.Group[RejoiningReplica] = rc.many("members")
    _needs_common_model: ClassVar[bool] = False
    """Whether differences between the peers' models would outlast an average, as they do an average of gradients.

    After a short fault, two groups can make the same step. When they meet again, one of them has to catch up.
    """
    _kept_in_snapshots = ("_model_origin",)
    _next_model_origin = ""  # stored with the model, when the round ends
    _reachable: tuple[rc.RoleId, ...] = ()
    _checked_round: int | None = None
    _has_warned_of_rounding = False
    _training_start: Tensors | None = None
    """The model that objectives see as `received`, while the role trains in several calls."""

    async def average_or_catch_up(self, params: Tensors, round: int) -> Tensors:
        """Return the mean of all peers' models in a round (counted from 0); if too late for it, call `catch_up`."""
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

    async def _attempt_until_done(self, mine: Tensors, request: JoinRequest) -> GroupAverage | None:
        average = await super()._attempt_until_done(mine, request)
        if self._needs_common_model and request.among is None:
            self._next_model_origin = "" if average is None else compute_fingerprint(list(map(str, average.weights)))
        return average

    async def finish_round(self, params: Tensors) -> None:
        self._model_origin, self._next_model_origin = self._next_model_origin, ""
        await super().finish_round(params)

    def describe_model(self) -> CommonModel:
        return structs.replace(super().describe_model(), origin=self._model_origin)

    async def adopt_model(self, found: CommonModel) -> None:
        self._model_origin = self._next_model_origin = found.origin
        await super().adopt_model(found)

    async def _train_stepwise(
        self, train: Callable[[Tensors, int], Awaitable[Tensors]], params: Tensors, round: int
    ) -> Tensors:
        """Run a round's training of many calls; the optimizer, objectives and transforms see it as one."""
        settings, memory, first = self.local_training, self.state.memory, len(self.unreported)
        if memory and not settings.keep_optimizer:
            self.state.memory, _ = split_memory(memory)
        self.local_training, self.transforms_each_call = structs.replace(settings, keep_optimizer=True), False
        self._training_start = self.personal(params)
        try:
            trained = await train(params, round)
        finally:
            self.local_training, self.transforms_each_call, self._training_start = settings, True, None
        is_split = round == 0 and len(self.unreported) > first + 1
        objectives = list_user_objectives(self) if is_split else ()
        if any(overrides(each, hook) for each in objectives for hook in ("on_start", "on_end")):
            text = "`on_start` and `on_end` of its objective run at each step. %s"
            self.logger.warning(text, "To run them once in a round, use prsgd without budget_s")
        samples = sum(update.samples for update in self.unreported[first:])
        try:
            return await self.transform_trained(trained, params, round, samples)
        except NotFinite as error:
            self._discard_round(error, round)
            self.state.memory = memory
            return params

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
            text = "the codec's rounding error is larger than the model's change in round %d, so training may stall. %s"
            self.logger.warning(text, round, "Remove codec, or use more local steps")

    async def _is_group_averaging(self) -> bool:
        others = self.members.others.within(quorum=0, deadline_s=self.deadline_s, wait_for_transfers=True)
        return any(status.is_held_up for status in (await others.call(Matchmaker.tell_status, 0)).values())

    async def report_round(self, round: int, params: Tensors) -> None:
        await self._note_lost_peers(round)
        await super().report_round(round, params)

    async def _note_lost_peers(self, round: int) -> None:
        """Count the peers that are left, by which the run's model is chosen; the first of them reports the lost."""
        replicas = self.peer_replicas
        if replicas.ids[0] == self.id:
            before = self._reachable or sorted(self._absences.missing)  # some may have left in the first round
            for who in [who for who in before if who not in replicas]:
                await self._report_lost_role(rc.errors.RoleLost(who, "it has left the group", "unknown"), round)
        self._reachable = tuple(replicas.ids)
        self.state.reachable_peers = len(replicas) if round > self.state.downloaded_round else 0
