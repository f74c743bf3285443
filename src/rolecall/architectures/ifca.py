"""IFCA (Ghosh et al. 2020, algorithm 1 with model averaging): federated averaging within clusters of similar clients.

The server keeps `clusters` models. Each selected client trains the one with the lowest loss on its training data. The
paper starts them from different random weights. Here they start equal, so that a pretrained model works too, and ties
are broken in turn. The model of the run is that of the cluster in which most clients have trained last.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Unpack

import msgspec
from msgspec import structs

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.host import merging, warn_once
from rolecall.architectures.base.rounds.compression import UplinkState
from rolecall.architectures.base.rounds.personal import PersonalCoordinator, PersonalState, PersonalTrainer
from rolecall.architectures.base.training.testers import PeriodicTests
from rolecall.architectures.fedavg import FEDAVG, assemble_variant
from rolecall.core.tensors import Tensors
from rolecall.learn import Dataset, PlanStep, Scorable, Update, personal
from rolecall.learn.merging import count_needed_updates

__all__ = ("ClusterCoordinator", "ClusterTrainer", "app")


class Clusters(msgspec.Struct):
    """The model of each cluster, and the cluster in which each client has trained last."""

    models: list[Tensors] = []
    of: dict[rc.RoleId, int] = {}


class ClusterChoice(PersonalState):
    """The model that a client has chosen, and in which round.

    `cluster` is the index of that model, and `trained_cluster` that of the one which the client has trained last.
    """

    chosen_in: int = 0
    cluster: int | None = None
    trained_cluster: int | None = None


class ClusterTrainer(PersonalTrainer):
    """Trains its cluster's model. The update is that change added to `params`, as codecs and transforms expect."""

    own = rc.State(ClusterChoice)

    @rc.task
    async def choose_in_round(self, round: int, models: list[Tensors], preferred: int) -> int:
        """Choose, and note the round: a restart may bring back an earlier choice."""
        before, index = self.own.params, await self.choose(models, preferred)
        if any(self.own.params is each for each in (before, *models)):  # else an override has made its own
            self.own.params = models[index % len(models)]
        self.own.chosen_in, self.own.cluster = round, index % len(models)
        return index

    @rc.task
    async def choose(self, models: list[Tensors], preferred: int) -> int:
        """Keep the model with the lowest loss, and return its index; ties go to `preferred` or the next."""
        arguments = self.model, self.data, models, self.training.memory, preferred
        if (index := await self.compute(choose_cluster, *arguments, cost=len(models) * len(self.data) / 3)) is None:
            problem = "no cluster's model has a loss. Check the data for NaN, and let an evaluate= return `loss`."
            raise rc.errors.CallerError(f"{self.id}: {problem}")
        self.own.params = models[index]
        return index

    async def fitted(self, params: Tensors, step: PlanStep, seed: int) -> Update:
        if (start := self.own.params) is None or self.own.chosen_in not in (0, self.round):
            cause = "Unless it has just restarted, an override of `ask` must call super().ask"
            raise rc.errors.CallerError(f"{self.id}: it has chosen no cluster in this round. {cause}.")
        has_switched = self.own.trained_cluster not in (None, self.own.cluster)
        if has_switched and isinstance(uplink := getattr(self, "uplink", None), UplinkState):
            uplink.codec = None  # its residual is a change of the other cluster's model
        self.own.trained_cluster = self.own.cluster
        update = await super().fitted(start, step, seed)
        return structs.replace(update, params=await merging(self, params, _move, update.params, start, params))


class ClusterCoordinator(PersonalCoordinator):
    """Lets clients choose a cluster before they train or test, and merges the updates of each cluster separately."""

    trainers: rc.Group[ClusterTrainer] = rc.many()  # pyright: ignore[reportIncompatibleVariableOverride]
    clustering = rc.State(Clusters)
    _choices: Mapping[rc.RoleId, int] = {}
    _outdated: tuple[int, Collection[rc.RoleId]] = (0, ())
    """The last round whose models were offered for a test, and the clients that have missed them."""

    clusters: int = rc.option(2, "the number of models", minimum=1)
    least_updates: int = rc.option(1, "the number of updates that the aggregation rule needs", minimum=1)

    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Update]:
        state = self.clustering
        if dropped := [who for who, index in state.of.items() if index >= self.clusters]:  # after a resume
            self.logger.warning("clusters=%d discards the saved models of %d clients", self.clusters, len(dropped))
            state.of = {who: index for who, index in state.of.items() if index < self.clusters}
        state.models = [*state.models, *[params] * self.clusters][: self.clusters]
        choices = await self._offer(self.patient(self.trainers.only(chosen)), round)
        self._choices = {who: index % self.clusters for who, index in choices.items()}
        self._transformed_models = {who.home: f"cluster{index}" for who, index in self._choices.items()}
        try:
            replies = await super().ask([who for who in chosen if who in choices], round, params)
        except rc.errors.QuorumMissed:
            self.leave_out(choices.failures, round)
            raise
        return rc.Replies[Update](dict(replies), {**choices.failures, **replies.failures}, replies.late)

    async def merged(self, sent: dict[rc.RoleId, Update], params: Tensors) -> Tensors:
        state, models, round = self.clustering, list(self.clustering.models), self.state.round + 1
        state.of |= {who: index for who, index in self._choices.items() if who in sent}
        groups = [{who: sent[who] for who in sent if state.of[who] == index} for index in range(self.clusters)]
        least = min(self.least_updates, max(map(len, groups)))  # with too few selected, the rule raises its error
        if least < self.least_updates:
            problem = f"no cluster has the {self.least_updates} updates that rule= needs in round {round}"
            hint = f"Select at least {self.clusters * (self.least_updates - 1) + 1} clients, and more if some fail"
            expected = len(self._selected) + max(0, self._most_clients - self._clients_at_start)
            if expected > len(sent) and expected >= self.least_updates:
                raise rc.errors.QuorumMissed(f"after failures, {problem}", self.least_updates, least, {}, hint=hint)
            if len(sent) >= self.least_updates:  # skipping could repeat for ever
                raise rc.errors.ConfigError("ifca", f"with {len(sent)} clients taking part, {problem}", hint=hint)
        for index, updates in enumerate(groups):
            if len(updates) >= least:
                await self.aggregator._announce_round(round, f"cluster{index}")  # pyright: ignore[reportPrivateUsage]
                if self.least_updates > 1:  # a robust rule keeps its tolerance when clients fail
                    missing = self._count_missing(sent, index) if len(updates) >= self.least_updates else 0
                    await self.aggregator._expect_exactly(len(updates) + missing)  # pyright: ignore[reportPrivateUsage]
                trained = await merging(self, params, _move_back, updates, params, models[index])
                models[index] = await self.aggregator.aggregate(trained, models[index])
                del trained
            elif updates:
                self.logger.warning("round %d: cluster %d has too few updates for the rule; unchanged", round, index)
        state.models, self._outdated = models, (0, ())  # the round may be a repetition
        if isinstance(self, PeriodicTests) and self.is_test_due(round):  # clients are tested with their choice
            await self._prepare_testers(round)
        sizes = [*map([*state.of.values()].count, range(self.clusters))]
        if 0 in sizes and (len(state.of) >= len(self.trainers) or round in (1, self.rounds)):
            text = "round %d: a cluster has no client (sizes: %s), and may stay empty. Vary seed, clusters or fraction."
            warn_once(self, "empty", text, round, sizes)
        return models[sizes.index(max(sizes))]

    def get_client_model(self, who: rc.RoleId) -> Tensors | None:
        """Return the model of the cluster in which a client has trained last, if any."""
        return self.clustering.models[self.clustering.of[who]] if who in self.clustering.of else None

    def _count_missing(self, sent: Collection[rc.RoleId], index: int) -> int:
        """Return how many clients that may belong to a cluster have failed, or would be selected but are lost."""
        of, selected = {**self.clustering.of, **self._choices}, self._selected
        failed = sum(who not in sent and of.get(who, index) == index for who in selected)
        lost = sum(of[who] == index and who not in self.trainers for who in of.keys() - selected)
        return failed + min(lost, lost * len(selected) // max(1, len(self.trainers)))

    async def _offer(self, clients: rc.Group[ClusterTrainer], round: int) -> rc.Replies[int]:
        models, turns = self.clustering.models, {who: turn for turn, who in enumerate(clients)}
        call = clients.call_each(lambda who: ClusterTrainer.choose_in_round.bind(round, models, turns[who]))
        return await self.answers(call, round)

    async def _prepare_testers(self, round: int) -> Collection[rc.RoleId]:
        if self._outdated[0] != round:
            replies = await self._offer(self.trainers.within(quorum=0, deadline_s=self.deadline_s), round)
            self.leave_out(replies.failures, round)
            self._outdated = round, {*replies.failures}
        return self._outdated[1]


def choose_cluster(
    model: Scorable, data: Dataset, models: list[Tensors], memory: Tensors | None, preferred: int = 0
) -> int | None:
    """Return the index of the model with the lowest loss, given the personal layers in `memory`, or None."""
    losses = [model.evaluate(personal(each, memory), data).loss for each in models]
    known = [index for index, loss in enumerate(losses) if not math.isnan(loss)]
    return min(known, key=lambda index: (losses[index], (index - preferred) % len(models)), default=None)


def _move(model: Tensors, origin: Tensors, target: Tensors) -> Tensors:
    """Return `target` plus the change from `origin` to `model`, with the running statistics of `model`."""
    return model.replace(target.only("trained") + (model.only("trained") - origin.only("trained")))


def _move_back(updates: dict[rc.RoleId, Update], params: Tensors, model: Tensors) -> dict[rc.RoleId, Update]:
    """Return updates as changes of their cluster's `model`, since a rule may depend on the weights themselves."""
    if model == params:
        return updates
    return {who: structs.replace(each, params=_move(each.params, params, model)) for who, each in updates.items()}


def _assemble(build: Build) -> rc.App:
    built = assemble_variant(build)
    least = count_needed_updates(build["rule"])
    return built if least == 1 else rc.replace(built, "server/coordinator", least_updates=least)


_REVEALS = "the server learns each client's cluster, which depends on its data. Use ditto or fedrep"
IFCA = FEDAVG.variant(
    "ifca",
    _assemble,
    coordinator=ClusterCoordinator,
    trainer=ClusterTrainer,
    fixed={"least_updates": 1},
    refuses={
        "secure": _REVEALS,
        "privacy": _REVEALS,
        "download": "a codec follows one model, and clients receive those of all clusters. Compress with upload=",
        "optimizer": "a server optimizer has the state of one model, and each cluster has its own. Remove it",
    },
)


@IFCA.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.Ifca]) -> rc.App:
    """Build an application as `fedavg.app` does. `client_accuracy` is that of each client's cluster."""
    return IFCA.build(model, data, given)
