"""Coordinators: run the rounds of an architecture with a server.

A round is this sequence, which `ClientCoordinator.round` runs:

    select > download > train > on_client > upload > on_server > combine > on_result > server optimizer > test

Codecs act in `download` and `upload`. Local noise and masks are added on the client, after `on_client`; a secure sum
and central noise replace the running mean between `on_server` and `combine`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, ClassVar, Generic, NamedTuple

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.needs import Need, find_needs
from rolecall.architectures.base.deferred import DeferredWork
from rolecall.architectures.base.host import awaiting_return, get_work_ahead_check, warn_once
from rolecall.architectures.base.rounds.aggregators import CollectiveAggregator, GradientAggregator, check_own_merge
from rolecall.architectures.base.rounds.selectors import ClientSelector
from rolecall.architectures.base.tolerance import (
    RETURN_WAIT_S,
    UPDATE_HOOKS,
    RoundHooks,
    Sent,
    ask_optional,
    has_own_hook,
    is_packaged_role,
    overrides,
)
from rolecall.architectures.base.training.trainers import GradientTrainer, Learner, Worker
from rolecall.architectures.base.transforming import has_transforms
from rolecall.core.endpoints import GroupCall
from rolecall.core.groups import Within
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Parametric, Update, WeightedMean
from rolecall.learn.merging import keep_parts
from rolecall.learn.stopping import StoppingState
from rolecall.learn.transforms import Stage

_HOOK_NEEDS: Mapping[str, Need] = {"ask": "own_calls", "merged": "all_updates", **UPDATE_HOOKS}
_FEW_CLIENTS = 1_000


class FederationState(msgspec.Struct):
    """The number of completed rounds and the global model; `stopping` is set only with early stopping."""

    round: int = 0
    params: Tensors | None = None
    stopping: StoppingState | None = None


class RoundCoordinator(RoundHooks):
    """Runs rounds, each starting from the previous round's model; subclasses define a round."""

    model: Parametric = rc.element()
    state = rc.State(FederationState)
    _most_clients = _skipped_in_a_row = 0
    _round_start: Tensors | None = None
    """The model of the running round, before any override has rebuilt it."""
    _kept_in_snapshots: ClassVar[tuple[str, ...]] = ("_most_clients", "_skipped_in_a_row")

    rounds: int = options.ROUNDS

    @classmethod
    def _counts_rounds(cls, task: str) -> bool:
        """Return whether a task keeps the round of checkpoints in the state; a user's own loop may not."""
        return getattr(cls, "keeps_privacy_account", False) or (task == "run" and not has_own_hook(cls, "run"))

    @rc.task(resumable=True)
    async def run(self) -> None:
        """Run the remaining rounds."""
        params = self.state.params or self.model.parameters()
        self._forget_stop(self.state)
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
        empty_rounds = self._empty_rounds
        await self._await_lost_clients(round)
        self._round_start = params
        try:
            params = keep_parts(await self.round(round, params), params)
        finally:
            self._round_start = None
        self._skipped_in_a_row = self._skipped_in_a_row + 1 if self._empty_rounds > empty_rounds else 0
        return params

    async def _await_lost_clients(self, round: int) -> None:
        """Wait for lost clients that a round needs; the remaining rounds would otherwise be used up in no time."""
        if (clients := self._get_all_clients()) is None:
            return
        self._most_clients = max(self._most_clients, count := len(clients))
        if count >= (needed := min(self._count_needed_clients(count), self._most_clients)):
            return
        if not count:
            await self._await_member(clients, round)
            return
        self.logger.warning("round %d waits up to %g s for lost clients to return", round, RETURN_WAIT_S)
        with awaiting_return(self, RETURN_WAIT_S) as wait:
            await clients.wait(needed)
        if wait.cancelled_caught:
            self._most_clients = len(self._get_all_clients() or ())

    def _get_all_clients(self) -> rc.Group[Any] | None:
        """Return the live roles that train, if the coordinator knows them."""
        return None

    def _count_needed_clients(self, live: int) -> int:
        """Return how many clients the next round waits for; one skipped round may have had another cause."""
        return live + 1 if self._skipped_in_a_row >= 2 else 0

    def _may_repeat_round(self, round: int) -> bool:
        """Return whether a round whose secure sum has failed can run again without exposing a client."""
        return False

    def _is_packaged(self) -> bool:
        """Return whether the role has no class of the user's, and none that reads what it logs."""
        return is_packaged_role(self) and not overrides(self, rc.Role, ("log",))

    async def teardown(self) -> None:
        """Load the parameters of the last round into the element `model`, so that they are saved."""
        if self.state.params is not None:
            self.model.load(self.state.params)

    @abstractmethod
    async def round(self, round: int, params: Tensors) -> Tensors:
        """Return the model after round `round` (from 1), which begins with `params`."""


class Collected(NamedTuple, Generic[Sent]):
    """What a round combines, which may be one mean, and the clients' measurements, unless they have been logged."""

    sent: dict[rc.RoleId, Sent]
    measured: Collection[Sent] | None


class ClientCoordinator(RoundCoordinator, Generic[Sent]):
    """Calls a selection of clients in each round, and merges their results.

    Results are added to a running mean as they arrive, and then released. They are all kept in memory only if they are
    needed together: by a rule such as `Median`, or by a subclass that overrides a method that receives them. One that
    overrides only `merged` can declare `needs = ()` to get their mean instead.
    """

    selector: ClientSelector = rc.one()
    clients: rc.Group[Worker] = rc.many("trainers")
    quorum: int | float = options.QUORUM
    deadline_s: float | None = options.DEADLINE_S
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_server",)
    _has_watched_aggregator = False
    _most_called = 0
    """The largest number of clients that a round has called."""
    _has_called: bool = False
    _clients_at_start = 0
    _kept_in_snapshots = ("_most_called",)
    _kept_in_moves = ("_has_called",)
    _listed: tuple[tuple[rc.RoleId, ...], list[rc.RoleId], list[rc.RoleId]] | None = None

    async def round(self, round: int, params: Tensors) -> Tensors:
        """Select clients, call them, merge their results, and test the new model."""
        if not self.quorum and not self.clients:
            await self._await_member(self.clients, round)
            await self._await_lost_clients(round)
        chosen = await self._select(round)  # select
        params = keep_parts(params, self._round_start)
        params = keep_parts(await self.prepare_download(params, round), params)  # download
        self._selected = self._drop_departed(chosen)
        with self._skipping_empty_round(round):
            sent, measured = await self._collect(self._selected, round, params)  # train > ... > on_server
            params = await self.merged(sent, params)  # combine > on_result > server optimizer
            check_own_merge(self, sent, params)
            if measured is not None:
                self.log_means(round, "train", measured, clients=len(measured))
        await self.after_round(round, params)  # test
        return params

    async def _select(self, round: int) -> list[rc.RoleId]:
        """Return the selector's choice, and warn of any part of it that the round cannot follow."""
        offered = self.clients
        chosen = await self.selector.select(round, self._list_clients())
        if unknown := [who for who in chosen if who not in offered and who not in self.clients]:
            text = "round %d: the selector chose %r, which is not a client. Return ids from its argument `clients`."
            warn_once(self, "unknown", text, round, str(unknown[0]))
        if len(set(chosen)) < len(chosen):
            warn_once(self, "twice", "round %d: the selector chose a client twice; it trains and counts once.", round)
        return chosen

    def _get_all_clients(self) -> rc.Group[Any] | None:
        return self.clients

    def _list_clients(self) -> list[rc.RoleId]:
        """Return the clients; a long list is made again only if they have changed, or a selector has changed it."""
        ids = self.clients.ids
        if len(ids) <= _FEW_CLIENTS:
            return list(ids)
        if self._listed is None or self._listed[0] is not ids or self._listed[1] != self._listed[2]:
            self._listed = ids, list(ids), list(ids)  # comparing them reads no id, unlike copying
        return self._listed[1]

    async def _collect(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> Collected[Sent]:
        """Return the valid results of the selected clients: as their running mean where nothing needs them all."""
        averaged = None if find_needs(self) else await self._average(chosen, round, params)
        if averaged is not None:
            return Collected({self.id: averaged[0]}, averaged[1].values())
        sent = await self.usable(self._ask_watched(self._drop_departed(chosen), round, params), params, round)
        return Collected(sent, sent.values())

    async def _ask_watched(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Sent]:
        """Call `ask`, and warn if an override seems to ignore the quorum or the deadline."""
        text = "`ask` %s. An override gets quorum= and deadline_s= by self.call_round(clients, channel, params, round)."
        self._was_patient, began_s = False, anyio.current_time()
        try:
            return await self.ask(chosen, round, params)
        except rc.errors.QuorumMissed as missed:
            if not self._was_patient and missed.needed > Within(quorum=self.quorum).least(len(chosen)):
                warn_once(self, "quorum", text, "needs more replies than the quorum")
            raise
        finally:
            if not self._was_patient and self.deadline_s and anyio.current_time() - began_s > 2 * self.deadline_s:
                warn_once(self, "deadline_s", text, "took more than twice the deadline")

    async def _average(
        self, chosen: list[rc.RoleId], round: int, params: Tensors
    ) -> tuple[Sent, dict[rc.RoleId, Sent]] | None:
        """Return the clients' mean, and their results without tensors; None if the aggregator needs them all."""
        return None

    def _drop_departed(self, chosen: list[rc.RoleId]) -> list[rc.RoleId]:
        """Return the clients that are still members; one may leave during any `await`."""
        clients = self.clients
        return [who for who in chosen if who in clients]

    async def _run_round(self, round: int, params: Tensors) -> Tensors:
        """Run a round, and report the transforms, the rule or the optimizer that an override has bypassed."""
        is_watched = has_transforms(self, "on_result") or not self._has_watched_aggregator
        is_watched &= hasattr(self._aggregator, "_announce_round")
        empty_rounds = self._empty_rounds
        self._clients_at_start = len(self.clients)
        if is_watched:
            await self._tell_aggregator(lambda: self._aggregator._announce_round(round))
        merged = await super()._run_round(round, params)
        if self._empty_rounds == empty_rounds and self._selected != []:  # a Poisson sample may be empty
            self._require_server_transforms()
            if is_watched and merged is not params:  # an aggregator may wait for more updates
                applies_rule = "on_server" in self.transform_stages
                await self._tell_aggregator(lambda: self._aggregator._check_used_parts(applies_rule))
                self._has_watched_aggregator = True
        return merged

    async def _tell_aggregator(self, call: Callable[[], Awaitable[None]]) -> None:
        await (call() if has_transforms(self, "on_result") else ask_optional(call))

    @property
    def _aggregator(self) -> Any:
        return getattr(self, "aggregator", None)

    def _close_round(self, good: Mapping[rc.RoleId, Any], failures: dict[rc.RoleId, Exception], round: int) -> None:
        called = len(good) + len(failures)
        if not self._has_called:  # a resumed run may select fewer on purpose
            absent = self._most_clients - min(self._clients_at_start, len(self.clients))
            self._most_called = min(self._most_called, called + absent)
        self._most_called, self._has_called = max(self._most_called, called), True
        super()._close_round(good, failures, round)

    async def _announce_failures(self, sent: Mapping[rc.RoleId, Sent]) -> None:
        if len(sent) < self._most_called and self.id not in sent:  # else they are all there, or already averaged
            await ask_optional(lambda: self._aggregator.expect_updates(self._most_called))

    async def _find_aggregator_needs(self) -> dict[str, str]:
        has_channel = hasattr(self._aggregator, "list_needs")
        return (await ask_optional(lambda: self._aggregator.list_needs()) if has_channel else None) or {}

    async def _find_merging_needs(self) -> dict[str, str]:
        return {**find_needs(self), **await self._find_aggregator_needs()}

    @abstractmethod
    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Sent]:
        """Return the results of the selected clients. Override this to pass different arguments to each."""

    @abstractmethod
    async def merged(self, sent: dict[rc.RoleId, Sent], params: Tensors) -> Tensors:
        """Return the next model."""


class Coordinator(ClientCoordinator[Update]):
    """Trains the model on the selected clients, and averages their updates."""

    aggregator: CollectiveAggregator = rc.one()
    trainers: rc.Group[Learner] = rc.many()
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_server", "on_result")
    _hook_needs: ClassVar[Mapping[str, Need]] = _HOOK_NEEDS

    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Update]:
        return await self._call_trainers(chosen, round, params)

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        await self._announce_failures(sent)
        return await self.aggregator.aggregate(sent, params)

    def _call_trainers(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> GroupCall[Update]:
        return self.call_round(self.trainers.only(self._drop_departed(chosen)), Learner.train, params, round)

    async def _average(
        self, chosen: list[rc.RoleId], round: int, params: Tensors
    ) -> tuple[Update, dict[rc.RoleId, Update]] | None:
        if (weighting := await ask_optional(lambda: self.aggregator.streamed_weighting())) is None:
            return None
        call = self._call_trainers(chosen, round, params)
        return await self.average_updates(call, params, round, WeightedMean(weighting))


class GradientCoordinator(ClientCoordinator[Gradient]):
    """Collects gradients from the selected clients; the aggregator applies their mean."""

    aggregator: GradientAggregator = rc.one()
    trainers: rc.Group[GradientTrainer] = rc.many()
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_server", "on_result")
    _hook_needs: ClassVar[Mapping[str, Need]] = _HOOK_NEEDS

    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Gradient]:
        return await self._call_trainers(chosen, round, params)

    async def merged(self, sent: dict[rc.RoleId, Gradient], params: Tensors) -> Tensors:
        await self._announce_failures(sent)
        return await self.aggregator.apply(sent, params, self.state.round + 1)

    def _call_trainers(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> GroupCall[Gradient]:
        called = self.trainers.only(self._drop_departed(chosen))
        return self.call_round(called, GradientTrainer.gradient, params, round)

    async def _average(
        self, chosen: list[rc.RoleId], round: int, params: Tensors
    ) -> tuple[Gradient, dict[rc.RoleId, Gradient]] | None:
        if not await ask_optional(lambda: self.aggregator.accepts_mean()):
            return None
        return await self.average_gradients(self._call_trainers(chosen, round, params), params, round)
