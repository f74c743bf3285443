"""AD-PSGD, asynchronous decentralised parallel SGD (Lian et al. 2018, algorithm 1).

Every worker computes a step from its model while it averages that model with one neighbour's; the step is then applied
to the averaged model. A worker that is averaging refuses other requests, which prevents deadlocks on any graph.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, ClassVar, Literal, Unpack, cast

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import PEERS, TrainingSettings, assemble_peers, neighbours
from rolecall.architectures.base.host import is_newcomer, merging
from rolecall.architectures.base.peers.catching_up import CommonModel, RejoiningReplica
from rolecall.architectures.base.peers.changing_graphs import present_among
from rolecall.architectures.base.peers.exchange import PeerCaller
from rolecall.architectures.base.peers.peer import carried
from rolecall.architectures.base.peers.sharing import (
    Merge,
    SharingRole,
    SharingSettings,
    check_method,
    sharing_elements,
)
from rolecall.architectures.base.tolerance import ask_optional, has_own_hook, overrides
from rolecall.architectures.base.transforming import require_transformed
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.options import Configurable, with_default
from rolecall.core.scores import NO_PROGRESS
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs import Encoded
from rolecall.learn.sharing import Sharing, SharingState

__all__ = ("ADPSGDWorker", "ExchangeAggregator", "ExchangeState", "app")

Mode = Literal["both", "active", "passive"]


class ExchangeState(msgspec.Struct):
    """A node's model, and how many exchanges with neighbours it has started and completed.

    `added` counts the worker's rounds, and `merged` the exchanges of both sides.
    """

    params: Tensors | None = None
    asked: int = 0
    averaged: int = 0
    added: int = 0
    merged: int = 0
    sharing_state: SharingState | None = None
    sharing_name: str = ""
    _uses_memory_of_node: ClassVar[bool] = True  # the worker has the personal layers of this model


class ExchangeAggregator(SharingRole, PeerCaller):
    """Holds a node's model, and averages it with that of one neighbour at a time.

    The active side sends requests and the passive side answers them; `mode` selects one side, or `both`. A node refuses
    requests while it is averaging. When refused, it tries another neighbour, up to `tries` times in total, after a
    random back-off that avoids repeated collisions. It skips a neighbour that fails or does not reply within
    `deadline_s` after the transfer last made progress.
    """

    on_failure = "continue"
    neighbours: rc.Group[ExchangeAggregator] = rc.many()
    state = rc.State(ExchangeState)
    exchange_sharing: Sharing | None = rc.element(optional=True)
    transform_stages: ClassVar = ("on_server", "on_result")
    _sharing_element = "exchange_sharing"
    averaging = False
    _has_answered: bool | None = None  # None until it has accepted a request
    _has_failed = False  # the last exchange; only a refusal is worth a pause
    _outdated: Tensors | None = None  # the model that a restart has restored

    mode: Mode = rc.option("both", "the side that the node takes")
    tries: int = rc.option(4, "how many neighbours are tried in turn when some refuse", minimum=0)
    deadline_s: float | None = with_default(
        options.DEADLINE_S, 5.0, "how long an exchange waits for a neighbour, which replies at once unless overloaded"
    )

    async def setup(self) -> None:
        self.changing = anyio.Lock(fast_acquire=True)  # held while a new model is made of the present one
        self._outdated = self.state.params if is_newcomer(self) else None
        check_method(self.exchange_sharing, "sharing")
        self._check_parts()
        if self.exchange_sharing is not None and overrides(self, ExchangeAggregator, ("exchange", "merge")):
            problem = f"{type(self).__name__} overrides `exchange` or `merge`, which a sharing method replaces"
            raise ConfigError("sharing", problem, hint="Keep both, or send whole models")

    async def teardown(self) -> None:
        is_unasked = self.mode == "passive" and self._has_answered is None and type(self.state) is ExchangeState
        if is_unasked and self.state.added and not self.state.merged:
            self.logger.warning("has averaged with no neighbour. A passive node must be asked by an active one.")

    @rc.service
    async def start(self, params: Tensors) -> None:
        if self.exchange_sharing is not None:  # first, since a node with a model answers requests
            await self._start_sharing(params if self.state.params is None else self.state.params)
        if self.state.params is None:
            self.state.params = params

    @rc.service
    async def overwrite(self, params: Tensors) -> None:
        """Replace the node's model with the one that its worker has downloaded."""
        async with self.changing:
            self.state.params = params

    @rc.service
    async def value(self) -> Tensors:
        return self.params

    @rc.service
    async def _is_unmixed(self) -> bool:
        """Return whether the node has tried exchanges, on either side, and none has succeeded."""
        if type(self.state) is not ExchangeState:  # a subclass counts in its own way
            return False
        has_tried = self.state.asked or self._has_answered is False
        return bool(has_tried) and not (self.state.averaged or self.state.merged or self._has_answered)

    @rc.service
    async def add(self, before: Tensors, after: Tensors) -> Tensors:
        """Add the change from training, which started from the node's model `before`."""
        async with self.changing:
            self.state.params = await merging(self, before, carried, self.params, before, after)
            self.state.added += 1
            return self.state.params

    @rc.service(concurrent=True, allow="neighbours")
    async def exchange(self, theirs: Tensors) -> Tensors:
        return cast(Tensors, await self._answer_exchange(theirs, is_encoded=False))

    @rc.service(concurrent=True, allow="neighbours")
    async def exchange_encoded(self, theirs: Encoded) -> Encoded:
        """Like `exchange`, with the messages of a sharing method."""
        return cast(Encoded, await self._answer_exchange(theirs, is_encoded=True))

    async def _answer_exchange(self, theirs: Tensors | Encoded, *, is_encoded: bool) -> Tensors | Encoded:
        async with self.changing:
            if self.averaging or self.mode == "active" or self.state.params is None:
                raise rc.Refused("averaging with another" if self.averaging else f"not answering: {self.mode}")
            if self.state.params is self._outdated:
                raise rc.Refused("its model is outdated until its worker has caught up")
            self._has_answered = bool(self._has_answered)
            mine = await self._encode_shared(self.params, self.state.merged) if is_encoded else self.params
            if not await self._merge_if_valid(rc.caller(), theirs, is_encoded):
                raise rc.Refused("the model cannot be averaged")
            self._has_answered = True
            return mine

    @rc.task
    async def average(self) -> bool:
        """Average with a neighbour that is free; return whether there was one."""
        for attempt in range(self.tries if self.mode != "passive" else 0):
            if not self.neighbours.others:
                break
            self.state.asked += 1
            began_s = anyio.current_time()
            if await self.averaged_with(self.neighbours.choice(self.state.asked)):
                self.state.averaged += 1
                return True
            took_s = anyio.current_time() - began_s or 1e-6  # on a simulated `direct` line, all would retry at once
            longest_s = (attempt + 1) * took_s
            await anyio.sleep(0 if self._has_failed else longest_s * self.rng("pause", self.state.asked).uniform(0, 2))
        return False

    async def averaged_with(self, neighbour: ExchangeAggregator) -> bool:
        self.averaging = True
        try:
            asked = present_among(self.neighbours, [neighbour.id]).within(wait_for_transfers=True)
            channel: Any = ExchangeAggregator.exchange
            mine: Tensors | Encoded = self.params
            if is_encoded := self.exchange_sharing is not None:
                channel = ExchangeAggregator.exchange_encoded
                async with self.changing:
                    mine = await self._encode_shared(self.params, self.state.merged)
            theirs: rc.Replies[Any] = await self.call_peers(asked, self.state.asked, channel, mine)
            self._has_failed = not all(isinstance(error, rc.Refused) for error in theirs.failures.values())
            if not theirs:
                return False
            async with self.changing:
                return await self._merge_if_valid(neighbour.id, theirs[neighbour.id], is_encoded)
        finally:
            self.averaging = False

    async def merge(self, other: rc.RoleId, theirs: Tensors) -> None:
        """Average the node's model with another node's, which does the same; both results are bitwise identical."""
        own = self.params
        await self._store_merged({other: theirs}, lambda found: Tensors.mean([own, found[other]]))

    async def _merge_if_valid(self, other: rc.RoleId, theirs: Any, is_encoded: bool) -> bool:
        if is_encoded:
            if decoded := await self._decode_shared({other: theirs}, self.params, self.state.asked):
                await self._store_merged(decoded, partial(self._merge_shared, self.params, [0.5]))
            return bool(decoded)
        if valid := await self.averageable({other: theirs}, self.params, self.state.asked):
            await self.merge(other, theirs)
            require_transformed(self, "on_server", "on_result")
        return bool(valid)

    async def _store_merged(self, theirs: Mapping[rc.RoleId, Any], merge: Merge) -> None:
        state = self.state
        state.params = await self._merge_received(self.params, theirs, merge, state.added, state.merged)
        state.merged += 1

    @property
    def params(self) -> Tensors:
        """The node's model, available once its worker has started."""
        if self.state.params is None:
            raise rc.errors.LifecycleError(f"{self.id} has no model yet. Call `start` with one first.")
        return self.state.params


class ADPSGDWorker(RejoiningReplica):
    """Computes steps while its aggregator, which holds the model, averages; the steps apply when both have finished.

    It averages once more after the last step, so that its final model reflects more than its own last step.
    """

    lockstep = False
    skips_rounds: ClassVar[bool] = True
    aggregator: ExchangeAggregator = rc.one()
    latest: Tensors | None = None  # as the aggregator held it last

    @property
    def tested_params(self) -> Tensors | None:
        """The model that the logged scores refer to; the aggregator's may have been averaged again since."""
        return self.latest

    @property
    def current_params(self) -> Tensors:
        return self.model.parameters() if self.latest is None else self.latest

    def describe_model(self) -> CommonModel:
        return msgspec.structs.replace(super().describe_model(), params=self.latest)  # None just after a restart

    async def adopt_model(self, found: CommonModel) -> None:
        await super().adopt_model(msgspec.structs.replace(found, params=None))  # the aggregator holds the model
        self.latest = found.params
        await self.aggregator.start(self.current_params)
        await self.aggregator.overwrite(self.current_params)

    async def main(self) -> None:
        if has_own_hook(type(self), "one_round", "finish_round"):
            warn_once("adpsgd does not call `one_round` or `finish_round`. Override `run_local_steps` instead.")
        if is_newcomer(self) and not self.model_round:
            await self.rejoin_peers()  # first, or its aggregator would answer with the untrained model
        await self.aggregator.start(self.model.parameters())
        if self.state.round and self.latest is None:  # a peer that is added at a resume downloads it at once
            self.latest = await self.aggregator.value()
        was_finished = 0 < self.rounds <= self.state.round
        while self.state.round < self.rounds:
            await self.safe_point()
            await self.rejoin_peers()
            if self.state.round < self.state.downloaded_round:
                await self.skip_round()
                continue
            params = await self.aggregator.value()
            averaging = await self.aggregator.average.start()
            trained = await self.run_local_steps(params, self.state.round)
            await averaging
            self.state.round += 1
            self._require_parts_used(self.state.round)
            self.latest = await self.aggregator.add(params, trained)
            await self.report_round(self.state.round, self.latest)
        if not was_finished:
            await self.aggregator.average()
        self.latest = await self.aggregator.value()
        if await ask_optional(lambda: self.aggregator._is_unmixed()):  # pyright: ignore[reportPrivateUsage]
            self.log(**{NO_PROGRESS: "it has merged no other peer's model"})

    async def teardown(self) -> None:
        if self.latest is not None:
            self.model.load(self.personal(self.latest))


class _Graph(Configurable):
    topology: str = rc.option(
        "regular(4)", "the graph of the nodes; see `rolecall.app.topologies`. A `complete` graph includes late joiners"
    )
    bipartite: bool = rc.option(
        False, "nodes are alternately active and passive, as in the paper; edges should connect the two kinds"
    )


def _assemble(build: Build) -> rc.App:
    mode: dict[str, Any] = {"mode": {"$cycle": ["active", "passive"]}} if build["bipartite"] else {}
    aggregator = build.role("aggregator", {"exchange_sharing": sharing_elements(build)["sharing_method"]}, **mode)
    related = {"aggregator": {"neighbours": neighbours(build["topology"], "node*/aggregator", build.parameters)}}
    return assemble_peers(build, related, beside={"aggregator": aggregator})


ADPSGD = PEERS.variant(
    "adpsgd",
    _assemble,
    trainer=ADPSGDWorker,
    aggregator=ExchangeAggregator,
    settings=[TrainingSettings, SharingSettings, _Graph],
    defaults={"rounds": 200, "lr": 0.3, "deadline_s": 5.0},
    fixed={"mode": "both"},
    withholds={"trainer": ["deadline_s"]},
    refuses={"rule": "an exchange has only two models, too few for anything but their mean. Use dpsgd"},
)


@ADPSGD.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.ADPSGD]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does."""
    return ADPSGD.build(model, data, given)
