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

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.groups import GROUPS, NO_COMMON_MODEL, GroupCodec, assemble_groups
from rolecall.architectures.base.families.peers import TrainingSettings, prepare_peers
from rolecall.architectures.base.host import derive_data_seed, merging, warn_once
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.architectures.base.tolerance import has_own_hook
from rolecall.architectures.base.training.local import count_samples, list_user_objectives
from rolecall.architectures.base.training.model_needs import GRADIENTS, ModelNeed
from rolecall.architectures.cosgd import CooperativeWorker
from rolecall.core.errors import summary_of
from rolecall.core.options import Configurable
from rolecall.core.randomness import DRAW_KEY
from rolecall.core.tensors import Tensors
from rolecall.learn import Dataset, apply_gradient, gradient_at, lr_at
from rolecall.learn.model import computation
from rolecall.learn.objectives import overrides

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

    delta: float = rc.option(0.3, "the smoothed relative change at which a worker requests an average", minimum=0)
    window: int = rc.option(
        25,
        "how many squared norms, and changes, are smoothed; until there are so many, each step is averaged",
        minimum=1,
    )
    smoothing: float | None = rc.option(
        None, "the factor of the exponential smoothing; by default the number of workers over 100", above=0, maximum=1
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        self._wants_average = False
        self._averages = 0
        self._chunk: tuple[int, Dataset] | None = None

    def _list_model_needs(self) -> list[ModelNeed]:
        return [GRADIENTS]

    def snapshot(self) -> Any:
        return super().snapshot(), self._averages

    def restore(self, snapshot: Any) -> None:
        unreported, self._averages = snapshot
        super().restore(unreported)

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        return await self._train_stepwise(self._run_tracked_steps, params, round)

    async def _run_tracked_steps(self, params: Tensors, round: int) -> Tensors:
        state, epochs = self.state, self.local_training.epochs
        earlier = round * self.local_steps if epochs is None else len(state.squared_norms)
        self._wants_average = earlier + 1 < self.window  # the window is not full at the first step
        smoothing = self.smoothing or min(1.0, len(self.members) / 100)
        left = self.local_steps if epochs is None else epochs  # an epoch is a pass over one chunk
        while left > 0:
            params, norm = await self._step_on_usable_chunk(params, round)
            if epochs is None or state.batch == 0:
                left -= 1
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

    async def _step_on_usable_chunk(self, params: Tensors, round: int) -> tuple[Tensors, float | None]:
        """Take the next step, and skip chunks of others on which it fails; one would otherwise end all workers.

        An error that the data have not caused recurs on the worker's own chunk, and is raised there.
        """
        skipped: dict[int, str] = {}
        first, count = (0, 1) if self.chunks is None else (self.chunks.first, self.chunks.count)
        while True:
            place = (turn := self.state.turn) % count
            token = DRAW_KEY.set((place,) if place else ())  # all chunks of a rotation have the same batch numbers
            try:
                result = await self._step(params, round, *await self._next_batch())
            except Exception as error:
                if not place:
                    raise
                skipped[(first + place) % count + 1] = summary_of(error)
                self.state.turn, self.state.batch = turn + 1, 0
                continue
            finally:
                DRAW_KEY.reset(token)
            text = "skips chunk %d of %d whenever it fails. Repair its data, or give rotate=False. The error: %s"
            for number, why in skipped.items():
                warn_once(self, number, text, number, count, why)
            return result

    async def _step(self, params: Tensors, round: int, chunk: Dataset, batch: int) -> tuple[Tensors, float | None]:
        """Return the model after one step, and the norm of the gradient; None if the step was discarded."""
        lr = lr_at(self.lr, round + 1)
        has_gradient = not any(getattr(self.model, name, False) for name in ("has_own_training", "has_personal_layers"))
        if not has_gradient or self._has_step_hooks():
            trained = await self.run_steps(params, round, range(batch, batch + 1), chunk)
            if trained is params:
                return params, None
            if not has_gradient:
                return trained, await merging(self, params, trained.distance, params) / (lr or 1.0)
            settings = {"step": batch, "seed": self.seed("batches"), **self._batch_settings(chunk, round)}
            measure = partial(gradient_at, self.model, params, chunk, **settings)
            measured = await self.compute(computation(measure, self.model, chunk), cost=0)
            norm = await merging(self, params, measured.values.norm)
            return trained, norm if math.isfinite(norm) else None
        if (gradient := await self.try_gradient(params, batch, chunk)) is None:
            return params, None
        step = partial(apply_gradient, self.model, params, gradient, lr=lr, memory=self.state.memory)
        found = await self.compute(computation(step, self.model, chunk), cost=0)
        self.state.memory = found.memory
        return found.update.params, await merging(self, params, gradient.values.norm)

    def _has_step_hooks(self) -> bool:
        """Return whether the user's code makes a step more than a gradient and its application."""
        hooks = ("on_start", "on_end", *(["adjust_gradients"] if getattr(self.model, "clip_norm", None) else []))
        objectives = list_user_objectives(self)
        has_hook = any(overrides(each, hook) for each in objectives for hook in hooks)
        has_own_steps = has_own_hook(type(self), "run_steps")
        if not has_own_hook(type(self), "gradient", "try_gradient"):
            return has_hook or has_own_steps
        if has_hook:
            warn_once(self, None, "its override of `gradient` is not called, since an objective acts around each step.")
        elif has_own_steps:
            warn_once(self, None, "its override of `run_steps` is not called, since it steps along its own `gradient`.")
        return has_hook

    async def _next_batch(self) -> tuple[Dataset, int]:
        """Return the data of the next step, and the number of its batch in their sequence of epochs."""
        state = self.state
        chunk = await self._read_chunk(state.turn)
        batches = count_samples(self.model, chunk, self.batch_size).steps_per_epoch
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


class Rotation(Configurable):
    """The keyword that becomes the workers' element `chunks`."""

    rotate: bool = rc.option(
        True, "every worker reads every chunk, so the data must be readable on all nodes; with False, only its own"
    )


def _assemble(build: Build) -> rc.App:
    if build["window"] == 1 and (smoothing := build["smoothing"]) is not None:
        warn_of_no_effect("selsync", f"smoothing={smoothing}", "window is 1", "Raise window, or remove smoothing")
    workload = prepare_peers(build)
    own = workload.data
    options = {key: value for key, value in own.options.items() if key not in ("index", "given")}
    if "given" in own.options:
        options["parts"] = own.options["given"]["$cycle"]
    options |= {"first": "$ordinal", "count": "$count", "factory": own.factory}
    elements = {"chunks": rc.ElementSpec(ChunkRotation, options=options)} if build["rotate"] else {}
    return assemble_groups(build, elements=elements, workload=workload)


SELSYNC = GROUPS.variant(
    "selsync",
    _assemble,
    trainer=SelSyncWorker,
    settings=[Rotation, TrainingSettings, GroupCodec],
    defaults={"rounds": 200, "lr": 0.3},
    refuses=NO_COMMON_MODEL,
)


@SELSYNC.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.SelSync]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does. The workers vote once in each round."""
    return SELSYNC.build(model, data, given)
