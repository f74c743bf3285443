"""SelSync, selective synchronization (Tyagi and Swany 2023, algorithm 1).

Every worker always takes its local step, and tracks the relative change of its smoothed squared gradient norm,
`D = |E(t) - E(t-1)| / E(t-1)`. The workers then exchange one bit each. If any has `D >= delta`, all average their
parameters (adapt-then-combine). With `delta` 0 they do so after every step, which for plain SGD is BSP.

As in the authors' code, `D` is smoothed like the norm, and every step is averaged until the window is full. That code
sums the norms of the tensors and averages before the step; there we follow the paper.

The data layout is the paper's: the data are split into one chunk for each worker, and each worker reads all chunks in
turn, starting with its own. We average by all-reduce, where the paper uses a parameter server.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Unpack

import numpy as np
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.ranges import check_at_least, check_positive, warn_of_no_effect
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.collectives.parts import refer_to_codec
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import peers_app
from rolecall.architectures.base.host import derive_data_seed, merging
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.architectures.cosgd import CooperativeWorker
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, Dataset, LearningRate, apply_gradient, lr_at
from rolecall.learn.codecs import Codec
from rolecall.learn.model import computation, resolve_batch_size

__all__ = ("ChunkRotation", "SelSyncWorker", "app", "relative_change")

_FLAG = Tensors({"flag": np.ones(1, np.float32)})
_CHANGE_MAX = 1e30  # the change from a norm of 0 is infinite, which cannot be weighted by 0


class ChunkRotation:
    """Reads the chunks of all workers in turn, one at a time.

    Args:
        first: the index of this worker's own chunk.
        count: the number of chunks.
        factory, options: those of the workers' element `data`; the option `parts` is a list of all chunks instead.
    """

    def __init__(self, first: int, count: int, factory: Callable[..., Dataset], **options: Any) -> None:
        self.first = first
        self.count = count
        self._factory = factory
        self._options = options

    def read(self, turn: int, seed: int) -> Dataset:
        """Return the chunk of a turn, from 0; `seed` is that of the element `data`."""
        index = (self.first + turn) % self.count
        if "parts" in self._options:
            return self._factory(self._options["parts"][index])
        return self._factory(**self._options, index=index, seed=seed)


class SelSyncState(PeerState):
    """A peer's state, the chunks that it has finished, its batch in the current one, its last norms and changes."""

    turn: int = 0
    batch: int = 0
    squared_norms: list[float] = []
    changes: list[float] = []


class SelSyncWorker(CatchUpPeer, CooperativeWorker):
    """Takes local steps, and averages with all others when any worker's gradient has changed by `delta` or more.

    Each report logs `synchronized`, the number of averages since the previous report.
    """

    state = rc.State(SelSyncState)
    chunks: ChunkRotation | None = rc.element(optional=True)

    def __init__(
        self,
        rounds: int = 100,
        local_steps: int = 1,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        deadline_s: float | None = None,
        delta: float = 0.3,
        window: int = 25,
        smoothing: float | None = None,
    ) -> None:
        super().__init__(rounds, local_steps, batch_size, lr, test_every, deadline_s)
        _check_threshold(delta, window, smoothing)
        self.delta = delta
        self.window = window
        self.smoothing = smoothing
        self._wants_average = False
        self._averages = 0
        self._chunk: tuple[int, Dataset] | None = None

    def snapshot(self) -> Any:
        return super().snapshot(), self._averages

    def restore(self, snapshot: Any) -> None:
        unreported, self._averages = snapshot
        super().restore(unreported)

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        state = self.state
        self._wants_average = round * self.local_steps + 1 < self.window  # the window is not full at the first step
        smoothing = self.smoothing or min(1.0, len(self.members) / 100)
        for _ in range(self.local_steps):
            params, norm = await self._step(params, round, *await self._next_batch())
            if norm is None:
                continue
            state.squared_norms = [*state.squared_norms[-self.window :], norm**2]
            change = min(relative_change(state.squared_norms, self.window, smoothing), _CHANGE_MAX)
            state.changes = [*state.changes, change][-self.window :]
            self._wants_average |= _smooth(state.changes, smoothing) >= self.delta
        return params

    async def mix(self, params: Tensors, round: int) -> Tensors:
        # The bit is the worker's weight in the group, which every member learns.
        flags = await self.average_with_group(_FLAG, 2 * round, weight=float(self._wants_average), round=round + 1)
        if flags is None:
            return await self.catch_up(params, round)
        if not any(flags.weights.values()):
            return params
        mean = await self.average_models(params, 2 * round + 1, flags.weights)
        if mean is None:
            return await self.catch_up(params, round)
        self._averages += 1
        return mean

    async def report_round(self, round: int, params: Tensors) -> None:
        if self.is_test_round(round):
            self.log(round=round, synchronized=self._averages)
            self._averages = 0
        await super().report_round(round, params)

    async def _step(self, params: Tensors, round: int, chunk: Dataset, batch: int) -> tuple[Tensors, float | None]:
        """Return the model after one step, and the norm of the gradient; None if the step was discarded."""
        lr = lr_at(self.lr, round + 1)
        if getattr(self.model, "has_own_training", False) or getattr(self.model, "has_personal_layers", False):
            trained = await self.run_steps(params, round, range(batch, batch + 1), chunk)  # these give no gradient
            if trained is params:
                return params, None
            return trained, await merging(self, params, trained.distance, params) / (lr or 1.0)
        if (gradient := await self.try_gradient(params, batch, chunk)) is None:
            return params, None
        step = partial(apply_gradient, self.model, params, gradient, lr=lr, memory=self.state.memory)
        found = await self.compute(computation(step, self.model, chunk), cost=0)
        self.state.memory = found.memory
        return found.update.params, await merging(self, params, gradient.values.norm)

    async def _next_batch(self) -> tuple[Dataset, int]:
        """Return the data of the next step, and the number of its batch in their sequence of epochs."""
        state = self.state
        chunk = await self._read_chunk(state.turn)
        batches = math.ceil(len(chunk) / resolve_batch_size(chunk, self.batch_size))
        epoch = state.turn if self.chunks is None else state.turn // self.chunks.count
        number = epoch * batches + state.batch
        state.batch += 1
        if state.batch >= batches:
            state.turn += 1
            state.batch = 0
        return chunk, number

    async def _read_chunk(self, turn: int) -> Dataset:
        if self.chunks is None or turn % self.chunks.count == 0:
            return self.data
        if self._chunk is None or self._chunk[0] != turn:
            seed = derive_data_seed(self)
            self._chunk = turn, await self.compute(self.chunks.read, turn, seed, cost=0)
        return self._chunk[1]


def relative_change(values: Sequence[float], window: int, smoothing: float) -> float:
    """Return the relative change of the smoothed mean that the last value caused; 0 for the first value.

    The mean is over the last `window` values, weighted by `(1 - smoothing) ** age`.
    """
    if len(values) < 2:
        return 0.0
    before, now = (_smooth(part[-window:], smoothing) for part in (values[:-1], values))
    if before == now:
        return 0.0
    return abs(now - before) / before if before else math.inf


def _smooth(values: Sequence[float], smoothing: float) -> float:
    return float(np.average(values[::-1], weights=(1 - smoothing) ** np.arange(len(values))))


def _check_threshold(delta: float, window: int, smoothing: float | None) -> None:
    check_at_least("selsync", 0, delta=delta)
    check_at_least("selsync", 1, window=window)
    check_positive("selsync", at_most=1, smoothing=smoothing)


def app(
    model: AnyModel,
    data: AnyData,
    *,
    delta: float = 0.3,
    window: int = 25,
    smoothing: float | None = None,
    rotate: bool = True,
    codec: Codec | str | None = None,
    deadline_s: float | None = None,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `dpsgd.app`. With `train=` or personal layers, the length of a step divided by the learning rate
            is used as the gradient norm.
        data: one chunk per worker; or a single dataset, or its name, which `partition` splits.
        delta: the smoothed relative change at which a worker requests an average.
        window: the number of squared gradient norms, and of their changes, that are smoothed. Until there are so many,
            every step is averaged.
        smoothing: the factor of the exponential smoothing; by default the number of workers divided by 100.
        rotate: **every worker reads every chunk**, so the data must be readable on all nodes. With False, each worker
            reads only its own.
        codec: a dense codec for the models, such as `"half"`. Changes below its precision are lost.
        deadline_s: how long a step waits for late workers, or None for no limit.
        common: see `rolecall.architectures.base.peers.peer.Common`. Workers vote every `local_steps` steps (default 1).
    """
    _check_threshold(delta, window, smoothing)
    if window == 1 and smoothing is not None:
        warn_of_no_effect("selsync", f"smoothing={smoothing}", "window is 1", "Raise window, or remove smoothing")
    parameters = BuilderParameters("selsync", rounds=200, lr=0.3)
    built = peers_app(
        "selsync",
        SelSyncWorker,
        model,
        data,
        common,
        options=parameters.refer(delta=delta, window=window, smoothing=smoothing, deadline_s=deadline_s),
        elements=refer_to_codec(codec, parameters),
        related={"worker": {"members": "node*/worker"}},
        parameters=parameters,
    )
    return _with_rotation(built) if rotate else built


def _with_rotation(built: rc.App) -> rc.App:
    ((nodes, roles),) = built.roles.items()
    worker = roles["worker"]
    own = worker.elements["data"]
    options = {key: value for key, value in own.options.items() if key not in ("index", "given")}
    if "given" in own.options:
        options["parts"] = own.options["given"]["$cycle"]
    chunks = rc.ElementSpec(
        ChunkRotation, options={**options, "first": "$ordinal", "count": "$count", "factory": own.factory}
    )
    worker = structs.replace(worker, elements={**worker.elements, "chunks": chunks})
    return structs.replace(built, roles={nodes: {**roles, "worker": worker}})
