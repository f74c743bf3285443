"""The worker: trains on shard after shard, and pushes its model when the gate opens."""

from __future__ import annotations

import math
from typing import Final

import anyio
import msgspec

import rolecall as rc
from rolecall import learn
from rolecall.architectures.base.host import measure_free_memory, merging, warn_once
from rolecall.architectures.base.server.worker import Job, Push, PushWorker
from rolecall.architectures.base.transforming import has_transforms
from rolecall.architectures.hermes.allocation import RoundTiming, WorkerLoad
from rolecall.architectures.hermes.data import VALIDATION, DataServer, SamplePool, ShardReply, split_validation
from rolecall.architectures.hermes.gate import GateState, PushGate
from rolecall.architectures.hermes.shards import measure_sample_bytes, unpack
from rolecall.core.endpoints import TaskHandle
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn.model import NO_TENSORS, computation

GATE_FRACTION: Final = 0.15
"""The part of each shard that is held out for the gate's loss."""
PROBE_SIZE: Final = 16
"""The number of samples on which the size of one is measured."""


class HermesJob(Job, frozen=True, kw_only=True):
    """A local round. Its sizes are None until the allocator has chosen some."""

    shard_size: int | None = None
    max_shard_size: int | None = None


class HermesPush(Push, frozen=True, kw_only=True):
    """The report of a local round; `values` has the model only if the gate has opened.

    `timing` is None for a worker's first round, which includes warming up. `batch_size` is the worker's own setting,
    and `available` the number of samples that it can draw and has memory for. `settings` identifies its options.
    """

    timing: RoundTiming | None
    batch_size: int
    available: int
    settings: str = ""


class ShardRequest(msgspec.Struct, frozen=True):
    """The shard for the job with this clock, and the batch size that was allocated with it."""

    clock: int
    shard_size: int | None
    batch_size: int
    max_shard_size: int | None = None


class HermesWorkerState(msgspec.Struct):
    """The gate's state, the shard that is being prefetched and, for a codec or a transform, the model pulled last."""

    gate: GateState = GateState()
    prefetched: ShardRequest | None = None
    pulled: Tensors | None = None


class HermesWorker(
    PushWorker,
    takes="epochs batch_size lr keep_optimizer shard_size gate prefetch validation client loss_weights shard_memory",
):
    """Trains its own model on a new shard in each job.

    Shards come from the relationship `data_servers`, or from the element `data` if that has no member. Each job is
    logged with `clock`, `shard_size`, `batch_size`, `compute_s`, `shard_wait_s` and, with the gate, `gate_loss`.

    The role must be named `trainer`.
    """

    data: learn.Dataset = rc.element(optional=True)
    push_gate: PushGate = rc.element(default=PushGate)
    data_servers: rc.Group[DataServer] = rc.many()
    me: HermesWorker = rc.one("trainer")
    hermes = rc.State(HermesWorkerState)
    _pool: SamplePool | None = None
    _fetching: TaskHandle[ShardReply, None] | None = None
    _capacity: int | None = None
    _is_warm = False

    pushes = "model"
    shard_size: int | None = rc.option(
        None, "the initial size of a shard; by default that of the worker's partition, up to 2,500 samples", minimum=2
    )
    gate: bool = rc.option(True, "push only when the element `push_gate` opens")
    prefetch: bool = rc.option(True, "fetch the next shard from the data server while training")
    validation: float = VALIDATION
    client: int = rc.option(0, "the worker's index, from 0")
    loss_weights: bool = rc.option(True, "the server's option; without it, no samples are reserved for validation")
    shard_memory: float | None = rc.option(
        None,
        "the fraction of a worker's free memory that its shards may take; by default unlimited",
        above=0,
        maximum=1,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        self.validation = self.validation if self.loss_weights else 0.0

    async def compute_push(self, params: Tensors, job: Job) -> Push:
        """Run one local round."""
        if job.pull:
            self.hermes.pulled = params if self._encodes_model_pushes or has_transforms(self, "on_client") else None
        if self.shard_memory and not self._is_warm:
            self._capacity = await self._measure_capacity(self.shard_memory, job)
        asked_s = anyio.current_time()
        shard, batch_size, available = await self._next_shard(job)
        began_s = anyio.current_time()
        data = learn.hold_out(shard, GATE_FRACTION, self.seed("gate", job.clock)) if self.gate else shard
        update = await self.train_model(params, msgspec.structs.replace(job, batch_size=batch_size), data)
        loss = await self._measure_loss(update.params, data) if self.gate else math.nan
        timing = RoundTiming(anyio.current_time() - began_s, self.epochs, WorkerLoad(len(shard), batch_size))

        # The server rejects a model that has diverged, and sends its own with the next job.
        should_push = not self.gate or not await merging(self, params, update.params.isfinite)
        if should_push:
            self.hermes.gate = GateState(relaxed=self.hermes.gate.relaxed)
        else:
            should_push = self._ask_gate(loss)
        self.training.local = update.params
        measured = {**msgspec.structs.asdict(timing.workload), **({"gate_loss": loss} if self.gate else {})}
        self.log(round=job.round, clock=job.clock, compute_s=timing.seconds, shard_wait_s=began_s - asked_s, **measured)
        push = HermesPush(
            values=update.params if should_push else NO_TENSORS,
            samples=update.samples,
            loss=update.loss,
            metrics=update.metrics,
            timing=timing if self._is_warm else None,
            batch_size=self._batch_size(Job()),
            available=min(available, self._capacity or available),
            settings=f"{self.epochs} {self.shard_size} {self._batch_size(Job())}",
        )
        self._is_warm = True
        return push

    def _choose_reference(self, job: Job, start: Tensors) -> Tensors | None:
        return self.hermes.pulled

    async def _measure_loss(self, params: Tensors, data: learn.Dataset) -> float:
        held_out: learn.Dataset = getattr(data, "held_out", None) or data  # a single sample cannot be split
        evaluate = computation(self.model.evaluate, self.model, held_out)
        return (await self.compute(evaluate, self.personal(params), held_out, cost=len(held_out) / 3)).loss

    def _ask_gate(self, loss: float) -> bool:
        if not math.isfinite(loss):
            cure = "Give it labelled samples, let evaluate= return a loss, or give gate=False"
            warn_once(self, None, "the held-out loss is %s, so the gate stays closed. %s.", loss, cure)
        is_open, self.hermes.gate = self.push_gate.decide(self.hermes.gate, loss)
        return is_open

    # ------------------------------------------------------------------------------------------ shards

    async def _measure_capacity(self, fraction: float, job: Job) -> int | None:
        """Return the size of the largest shard that fits in a fraction of the free memory; None if all do."""
        if (free_bytes := await measure_free_memory(self)) is None:
            return None
        request = ShardRequest(0, PROBE_SIZE, PROBE_SIZE)
        if self.data_servers:
            probe = await self.compute(unpack, (await self.fetch(request)).samples, self.data, cost=0)
        else:
            probe, _, _ = await self._draw_own_shard(request)
        sample_bytes = max(await self.compute(measure_sample_bytes, probe, cost=0), 1)
        copies = 1 + self.gate + bool(self.prefetch and self.data_servers)  # the gate's split copies the shard
        capacity = int(fraction * free_bytes / (copies * sample_bytes))
        if capacity < 2:
            problem = f"{fraction:g} of its {free_bytes:,} free bytes hold no shard of {sample_bytes:,.0f}-byte samples"
            raise ConfigError(self.id, problem, hint="Raise shard_memory, or give the worker more memory")
        self.log(round=job.round, free_bytes=free_bytes, max_shard_size=capacity)
        return capacity

    async def _next_shard(self, job: Job) -> tuple[learn.Dataset, int, int]:
        """Return the shard of a job, its batch size, and the number of samples that it was drawn from."""
        allocated = job if isinstance(job, HermesJob) else HermesJob()
        shard_size = allocated.shard_size or self.shard_size
        limit = min(filter(None, (allocated.max_shard_size, self._capacity)), default=None)
        wanted = ShardRequest(job.clock, shard_size, self._batch_size(job), limit)
        if not self.data_servers:
            return await self._draw_own_shard(wanted)
        request, fetching = self.hermes.prefetched, self._fetching
        self._fetching = None
        if request is None or request.clock != job.clock or (self._capacity and request.max_shard_size != limit):
            request, fetching = wanted, None
        reply = await (self.fetch(request) if fetching is None else fetching.result())
        if self.prefetch:
            self.hermes.prefetched = msgspec.structs.replace(wanted, clock=job.clock + 1)
            self._fetching = await self.me.fetch.start(self.hermes.prefetched)
        return await self.compute(unpack, reply.samples, self.data, cost=0), request.batch_size, reply.available

    @rc.task(concurrent=True)
    async def fetch(self, request: ShardRequest) -> ShardReply:
        """Fetch a shard from a data server. This is the worker's own task, so starting it needs no round trip."""
        server = self.data_servers.choice(request.clock)
        seed = self.seed("shard", request.clock)
        if request.max_shard_size is None:  # a subclass of the server may not take a limit
            return await server.fetch(self.client, request.shard_size, seed)
        return await server.fetch(self.client, request.shard_size, seed, request.max_shard_size)

    async def _draw_own_shard(self, request: ShardRequest) -> tuple[learn.Dataset, int, int]:
        if self._pool is None:
            if self.data is None:  # pyright: ignore[reportUnnecessaryComparison]
                raise ConfigError(self.id, "it has neither data nor a data server", hint="Give it the element `data`")
            self._pool = SamplePool([(await self.compute(split_validation, self.data, self.validation, cost=0))[0]])
        seed = self.seed("shard", request.clock)
        [shard] = await self.compute(self._pool.draw, 0, request.shard_size, seed, request.max_shard_size, cost=0)
        return shard, request.batch_size, self._pool.count_available(0)
