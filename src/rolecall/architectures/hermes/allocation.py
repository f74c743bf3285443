"""Straggler detection, and the allocation of shard and batch sizes that levels the workers' round times."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import cast

import msgspec
import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_integer


class WorkerLoad(msgspec.Struct, frozen=True):
    """The size of a worker's shard, and of its batches."""

    shard_size: int
    batch_size: int


class RoundTiming(msgspec.Struct, frozen=True):
    """A worker's compute time in a round, and the workload that it was measured on."""

    seconds: float
    epochs: int
    workload: WorkerLoad

    @property
    def step_s(self) -> float:
        """The paper's K, in `seconds = K * epochs * shard_size / batch_size`."""
        return self.seconds * self.workload.batch_size / (self.epochs * self.workload.shard_size)


class AllocationState(msgspec.Struct):
    """Each worker's latest round time, its K for each batch size that it has used, and the target round time."""

    seconds: dict[str, float] = {}
    step_s: dict[str, dict[int, float]] = {}
    target_s: float | None = None


def is_outlier(seconds: float, others: Sequence[float]) -> bool:
    """Return whether a time is 1.5 interquartile ranges or more outside the quartiles of the others."""
    if not others:
        return False
    low, high = map(float, np.percentile(others, [25, 75]))
    margin = 1.5 * (high - low)
    return seconds >= high + margin or seconds <= low - margin


def predict_step_s(measured: Mapping[int, float], latest: RoundTiming, size: int) -> float:
    """Return K for a batch size: as measured, or on the line through the latest size and the one nearest to `size`.

    With one size measured, K is the paper's constant. Noise cannot make it fall with the size, or outgrow it.
    """
    known = latest.workload.batch_size
    others = [other for other, step_s in measured.items() if other != known and step_s]
    if size == known or not others or not latest.step_s:
        return latest.step_s
    other = min(others, key=lambda other: abs(math.log(other / size)))
    if other == size:
        return measured[size]
    growing = (measured[other] / latest.step_s - 1) / (other / known - 1)  # the part of K that grows with the size
    return latest.step_s * (1 + min(max(growing, 0.0), 1.0) * (size / known - 1))


@dataclass(frozen=True)
class Allocator:
    """Gives a worker whose round time is an outlier a workload that takes the median time.

    Args:
        tolerance: how far a round time may be from the target, as a fraction of it.
        batch_sizes: the candidates in addition to the builder's `batch_size`. With `()`, only shard sizes change.
            The default candidates do not apply to a `batch_size` of 1, whose samples may not fit in one batch.
        max_shard_size: a limit for all workers' shards. The builder's `shard_memory` sets one for each worker.
        freeze_target: compute the median once, when all workers have reported, as the authors' code does. With False
            it follows the latest times.
    """

    tolerance: float = 0.05
    batch_sizes: Sequence[int] = (2, 4, 8, 16, 32, 64)
    max_shard_size: int | None = None
    freeze_target: bool = True

    def __post_init__(self) -> None:
        if not 0 < self.tolerance < 1:
            raise ConfigError("Allocator", f"tolerance is {self.tolerance}", hint="Give a fraction between 0 and 1")
        if not isinstance(cast(object, self.batch_sizes), Collection):
            hint = "Give a list of sizes, or () to keep the builder's batch_size"
            raise ConfigError("Allocator", f"batch_sizes is {self.batch_sizes!r}", hint=hint)
        for size in self.batch_sizes:
            check_integer(self, "batch_sizes", size, 1)
        if self.max_shard_size is not None:
            check_integer(self, "max_shard_size", self.max_shard_size, 2)

    def record(self, state: AllocationState, worker: str, timing: RoundTiming, workers: Collection[str]) -> bool:
        """Add a round to `state`; return whether its worker needs a new workload. `workers` are the live workers."""
        state.seconds[worker] = timing.seconds
        state.step_s.setdefault(worker, {})[timing.workload.batch_size] = timing.step_s
        others = [state.seconds[other] for other in workers if other != worker and other in state.seconds]
        has_all = all(other in state.seconds for other in workers)
        if has_all and (state.target_s is None or not self.freeze_target):
            state.target_s = median([timing.seconds, *others])
        if not state.target_s or not timing.seconds:  # simulated nodes without a device take no time
            return False
        is_on_target = abs(timing.seconds - state.target_s) <= self.tolerance * state.target_s
        return not is_on_target and is_outlier(timing.seconds, others)

    def choose(
        self, state: AllocationState, worker: str, timing: RoundTiming, *, batch_size: int, available: int
    ) -> WorkerLoad:
        """Return the workload whose predicted time is within the tolerance of the target, or else closest to it.

        If several qualify, the one whose batch size is closest to `batch_size` is chosen, since the learning rate is
        tuned for that size. A shard has at least one batch, and at most `available` samples.
        """
        target_s = state.target_s or timing.seconds
        most = min(available, self.max_shard_size or available)

        def fit(size: int) -> tuple[int, float, WorkerLoad]:
            sample_s = predict_step_s(state.step_s[worker], timing, size) * timing.epochs / size
            shard_size = min(max(round(target_s / sample_s), size, 2), most)
            misses = int(abs(shard_size * sample_s - target_s) / (self.tolerance * target_s))
            return misses, abs(math.log(size / batch_size)), WorkerLoad(shard_size, size)

        is_fixed = batch_size == 1 and tuple(self.batch_sizes) == Allocator.batch_sizes
        sizes = [batch_size, *(size for size in self.batch_sizes if size <= most and not is_fixed)]
        return min(map(fit, sizes), key=lambda found: found[:2])[2]
