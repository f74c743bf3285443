"""Coordinators: run the rounds of an architecture with a server."""

from __future__ import annotations

from abc import abstractmethod
from typing import Generic

import msgspec

import rolecall as rc
from rolecall.architectures.base.building import options
from rolecall.architectures.base.deferred import DeferredWork
from rolecall.architectures.base.host import get_work_ahead_check
from rolecall.architectures.base.rounds.aggregators import CollectiveAggregator
from rolecall.architectures.base.rounds.selectors import ClientSelector
from rolecall.architectures.base.tolerance import UPDATE_HOOKS, RoundHooks, Sent, ask_optional, overrides
from rolecall.architectures.base.training.trainers import Learner, Worker
from rolecall.core.randomness import is_packaged
from rolecall.core.tensors import Tensors
from rolecall.learn import Parametric, Update, WeightedMean
from rolecall.learn.stopping import StoppingState

__all__ = ("ClientCoordinator", "Coordinator", "FederationState", "RoundCoordinator")


class FederationState(msgspec.Struct):
    """The number of completed rounds and the global model; `stopping` is set only with early stopping."""

    round: int = 0
    params: Tensors | None = None
    stopping: StoppingState | None = None


class RoundCoordinator(RoundHooks):
    """Runs rounds, each starting from the previous round's model; subclasses define a round."""

    model: Parametric = rc.element()
    state = rc.State(FederationState)

    rounds: int = options.ROUNDS

    @rc.task(resumable=True)
    async def run(self) -> None:
        """Run the remaining rounds."""
        params = self.state.params or self.model.parameters()
        self._deferred = DeferredWork(get_work_ahead_check(self)) if self._is_packaged() else None
        while self.state.round < self.rounds:
            if self._deferred is not None and not get_work_ahead_check(self)():
                await self._deferred.finish()  # before a checkpoint, a pause or a move
            await self.safe_point()
            next_round = self._run_round(self.state.round + 1, params)
            params = await (next_round if self._deferred is None else self._deferred.beside(next_round))
            self.state = msgspec.structs.replace(self.state, round=self.state.round + 1, params=params)
        if self._deferred is not None:
            await self._deferred.finish()

    async def _run_round(self, round: int, params: Tensors) -> Tensors:
        """Run a round; packaged extensions wrap this to act outside of all overrides of `round`."""
        return await self.round(round, params)

    def _is_packaged(self) -> bool:
        """Return whether the role has no class of the user's, and none that reads what it logs."""
        bases = [base for base in type(self).__mro__ if issubclass(base, rc.Role)]
        return all(map(is_packaged, bases)) and not overrides(self, rc.Role, ("log",))

    async def teardown(self) -> None:
        """Load the parameters of the last round into the element `model`, so that they are saved."""
        if self.state.params is not None:
            self.model.load(self.state.params)

    @abstractmethod
    async def round(self, round: int, params: Tensors) -> Tensors:
        """Return the model after round `round` (from 1), which begins with `params`."""


class ClientCoordinator(RoundCoordinator, Generic[Sent]):
    """Calls a selection of clients in each round, and merges their results.

    `quorum` is how many of the selected clients a round needs, and `deadline_s` how long it waits; see `Tolerant`.
    """

    selector: ClientSelector = rc.one()
    clients: rc.Group[Worker] = rc.many("trainers")

    quorum: int | float = options.QUORUM
    deadline_s: float | None = options.DEADLINE_S

    async def round(self, round: int, params: Tensors) -> Tensors:
        """Select clients, call them, and merge their results."""
        if not self.quorum and not self.clients:
            await self._await_member(self.clients, round)
        chosen = await self.selector.select(round, list(self.clients))
        params = await self.prepare_download(params, round)
        self._selected = present = self._drop_departed(chosen)
        params = await self._train_round(present, round, params)
        await self.after_round(round, params)
        return params

    def _drop_departed(self, chosen: list[rc.RoleId]) -> list[rc.RoleId]:
        """Return the clients that are still members; one may leave during any `await`."""
        clients = self.clients
        return [who for who in chosen if who in clients]

    async def _train_round(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> Tensors:
        with self._skipping_empty_round(round):
            sent = await self.usable(self.ask(chosen, round, params), params, round)
            params = await self.merged(sent, params)
            self.log_means(round, "train", sent.values(), clients=len(sent))
        return params

    @abstractmethod
    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Sent]:
        """Return the results of the selected clients. Override this to pass different arguments to each."""

    @abstractmethod
    async def merged(self, sent: dict[rc.RoleId, Sent], params: Tensors) -> Tensors:
        """Return the next model."""


class Coordinator(ClientCoordinator[Update]):
    """Trains the model on the selected clients, and averages their updates.

    Updates are added to a running mean as they arrive, and then released. They are all kept in memory only if they are
    needed together: by a rule such as `Median`, or by a subclass that overrides a method that receives them.
    """

    aggregator: CollectiveAggregator = rc.one()
    trainers: rc.Group[Learner] = rc.many()

    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Update]:
        return await self.call_round(self.trainers.only(chosen), Learner.train, params, round)

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        if len(sent) < self._most_called and self.id not in sent:  # else they are all there, or already averaged
            await ask_optional(lambda: self.aggregator.expect_updates(self._most_called))
        return await self.aggregator.aggregate(sent, params)

    async def _train_round(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> Tensors:
        needs_all = overrides(self, Coordinator, ("ask", "merged", *UPDATE_HOOKS))
        weighting = None if needs_all else await ask_optional(lambda: self.aggregator.streamed_weighting())
        chosen = self._drop_departed(chosen)
        if weighting is None:
            return await super()._train_round(chosen, round, params)
        call = self.call_round(self.trainers.only(chosen), Learner.train, params, round)
        with self._skipping_empty_round(round):
            mean, sent = await self.average_updates(call, params, round, WeightedMean(weighting))
            params = await self.merged({self.id: mean}, params)
            self.log_means(round, "train", sent.values(), clients=len(sent))
        return params
