"""What servers share that choose among their workers, or combine their pushes: `fraction`, `rule` and `optimizer`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from typing import ClassVar, Final

import numpy as np

import rolecall as rc
from rolecall.architectures.base.building import options
from rolecall.architectures.base.host import merging, resume_optimizer, warn_once
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.base.tolerance import choose_rule, require_updates
from rolecall.architectures.base.transforming import transform_change
from rolecall.core.errors import QuorumMissed
from rolecall.core.groups import count_share
from rolecall.core.options import added_later, with_default
from rolecall.core.tensors import Tensors
from rolecall.learn import OptimizerState, Rule, ServerOptimizer, Update
from rolecall.learn.merging import apply_rule, step_trained
from rolecall.learn.transforms import Stage

_SHUFFLED: Final = 1_000
"""Up to this many workers, shuffling all is as fast as drawing a few."""


class SamplingServer(ParameterServer):
    """Base class of servers that keep only a `fraction` of their workers busy, and draw the next one at random."""

    _given_fraction = 1.0

    fraction: float = added_later(with_default(options.FRACTION, 1.0, "the share of the clients that train at a time"))

    def candidates(self) -> Iterable[rc.RoleId]:
        limit = self._limit_busy_workers()
        return super().candidates() if limit is None else self._draw_workers(limit)

    def _draw_workers(self, limit: int) -> Iterator[rc.RoleId]:
        workers = self.trainers.ids  # unlike the order of the idle ones, theirs is the same after a resume
        order = _draw_order(self.rng(f"select {self.jobs_done}", self.state.round), len(workers))
        for index in takewhile(lambda _: len(self.clocks.busy) < limit, order):
            if (worker := workers[index]) in self.clocks.idle:
                self._busy_limits[worker] = limit
                yield worker

    def _limit_busy_workers(self) -> int | None:
        return None if self._given_fraction == 1 else count_share(self._given_fraction, len(self.clocks))

    def _admits_within_rounds(self) -> bool:
        limit = self._limit_busy_workers()
        return limit is not None and limit < len(self.progress.clocks)

    def count_combined(self, workers: int) -> int:
        """Return how many updates the smallest step combines if there are this many workers, and none fails."""
        return count_share(self._given_fraction, workers)

    async def _apply_rule(self, rule: Rule, updates: Sequence[Update], expected: int) -> Tensors | None:
        """Return what a rule makes of the updates that have arrived of `expected`; None if the step is skipped.

        Raises:
            QuorumMissed: more updates are missing than the rule tolerates, and the quorum is not 0.
        """
        name = type(rule).__name__
        require_updates(rule, expected, self.id)
        try:
            adapted = choose_rule(self, rule, len(updates), expected)
        except QuorumMissed:
            if self.quorum:
                raise
            warn_once(self, None, "%s got %d of %d updates, so such steps are skipped.", name, len(updates), expected)
            self._has_skipped_step = True
            return None
        merged = await self.compute(apply_rule, adapted, updates)
        return merged.of_spec(updates[0].params.spec, f"the result of {name}")


def _draw_order(rng: np.random.Generator, count: int) -> Iterator[int]:
    """Yield the numbers below `count` in random order. If there are many, only those that are read cost time."""
    drawn: set[int] = set()
    while count > _SHUFFLED and len(drawn) < count // 8:
        if (index := int(rng.integers(count))) not in drawn:
            drawn.add(index)
            yield index
    yield from (index for index in map(int, rng.permutation(count)) if index not in drawn)


class MergingServer(SamplingServer):
    """Base class of servers that combine trained models or their changes, and may have a server optimizer."""

    builder_optimizer: ServerOptimizer | None = rc.element(optional=True)
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_server", "on_result")
    _has_moved = False

    async def _prepare(self) -> None:
        await super()._prepare()
        self.progress.optimizer = resume_optimizer(self, self.progress, self.progress.optimizer)

    async def round(self, round: int, params: Tensors) -> Tensors:
        version, params = self.version, await super().round(round, params)
        if self.version > version and not self._has_moved:
            for name, part in ("rule", getattr(self, "builder_rule", None)), ("optimizer", self.builder_optimizer):
                if part is not None:
                    warn_once(self, name, "%s= has no effect unless the code that calls `set_model` applies it.", name)
        return params

    async def _move_to(self, combined: Tensors, samples: int, state: OptimizerState) -> OptimizerState:
        """Make the next model from a combined one, by the transforms and the optimizer; return the latter's state."""
        params, round, self._has_moved = self.params, self.state.round + 1, True
        combined = await transform_change(
            self, "on_result", combined, params, round=round, samples=samples, step=self.version
        )
        if (optimizer := self.builder_optimizer) is not None:
            combined, state = await merging(self, params, step_trained, optimizer, params, combined, state)
        self.set_model(combined)
        return state
