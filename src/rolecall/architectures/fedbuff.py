"""FedBuff, federated learning with buffered asynchronous aggregation (Nguyen et al. 2022).

Clients train at their own pace and send the change `d` of the model that they received. The server adds
`(1 + staleness)^-0.5 d` to a buffer. After K arrivals it takes one step along the sum divided by K, and empties the
buffer. It never divides by the sum of the discounts, which would undo them.
"""

from __future__ import annotations

from typing import Unpack

import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.host import merging, resume_optimizer
from rolecall.architectures.base.server.clocks import Clocks
from rolecall.architectures.base.server.parameter_server import blend_statistics
from rolecall.architectures.base.server.worker import Push
from rolecall.architectures.fedasync import DISCOUNTING_OPTIONS, FEDASYNC, DiscountingServer
from rolecall.core.tensors import Tensors
from rolecall.learn import OptimizerState, Rule, ServerOptimizer, Update
from rolecall.learn.merging import count_needed_updates
from rolecall.learn.model import NO_TENSORS

__all__ = ("FedBuffServer", "app")


class UpdateBuffer(msgspec.Struct, frozen=True):
    """The updates since the last step.

    Attributes:
        senders: the client of each.
        total: the sum of their discounted changes, as one vector of at least single precision.
        statistics: the mean of their running statistics.
        optimizer: the state of the server optimizer.
        updates: their sample counts and losses. With a rule, each also has the model plus its discounted change.
    """

    senders: tuple[rc.RoleId, ...] = ()
    total: Tensors = NO_TENSORS
    statistics: Tensors = NO_TENSORS
    optimizer: OptimizerState = OptimizerState()
    updates: tuple[Update, ...] = ()


class FedBuffServer(DiscountingServer, takes=f"{DISCOUNTING_OPTIONS} buffer_size server_lr distinct fraction"):
    """Takes a step whenever `buffer_size` updates have arrived, and a final one with any remaining updates."""

    builder_rule: Rule | None = rc.element(optional=True)
    optimizer: ServerOptimizer | None = rc.element(optional=True)
    buffer = rc.State(UpdateBuffer)
    receives = "change"

    buffer_size: int = rc.option(10, "K, the number of updates in one step of the server", minimum=1)
    server_lr: float = rc.option(1.0, "the learning rate of that step", above=0)
    distinct: bool = rc.option(False, "a client whose update is in the buffer waits, so a step has K different clients")

    @property
    def builder_optimizer(self) -> ServerOptimizer | None:  # type: ignore[override]  # pyright: ignore[reportIncompatibleVariableOverride]
        """The element `optimizer`, which this server has in place of its base's."""
        return self.optimizer

    async def _prepare(self) -> None:
        # First, since the base class records the present optimizer and does not know of this state.
        state = resume_optimizer(self, self.progress, self.buffer.optimizer)
        self.buffer = msgspec.structs.replace(self.buffer, optimizer=state)
        await super()._prepare()
        if self.buffer.senders and (self.builder_rule is None) != bool(self.buffer.total):
            self.logger.warning("rule= has been added or removed since the checkpoint, so its buffer is discarded.")
            self.buffer = UpdateBuffer(optimizer=self.buffer.optimizer)
        if not self.distinct and 0 < (updates := self.rounds * len(self.trainers)) < self.buffer_size:
            text = "buffer_size=%d exceeds the run's %d updates, so its only step is a short one at the end. %s."
            self.logger.warning(text, self.buffer_size, updates, "Raise rounds, or lower buffer_size")

    def may_start(self, worker: rc.RoleId, clocks: Clocks) -> bool:
        return not self.distinct or worker not in self.buffer.senders

    async def on_update(self, worker: rc.RoleId, update: Push, staleness: int) -> None:
        if weight := self.weigh(worker, staleness):
            self.buffer = await merging(self, self.params, self._add, self.buffer, worker, update, weight)

    async def after_job(self) -> None:
        if len(self.buffer.senders) >= self.buffer_size or self._is_stuck():
            await self.flush()

    async def _begin_round(self) -> None:
        await super()._begin_round()
        if self.buffer.senders and self._is_stuck():  # the others have left, or the run has resumed with `distinct`
            await self.flush()

    def _is_stuck(self) -> bool:
        clocks = self.clocks
        return self.distinct and not clocks.busy and not any(self.may_start(worker, clocks) for worker in clocks.idle)

    async def finish_round(self) -> None:
        if self.buffer.senders and self.state.round + 1 >= self.rounds:
            await self.flush()

    def _count_model_updates(self, round: int) -> int:
        return self.version

    def count_combined(self, workers: int) -> int:
        return min(self.buffer_size, workers) if self.distinct else self.buffer_size

    async def flush(self) -> None:
        """Take a step with the updates in the buffer, if any, and empty it."""
        if self.buffer.senders:
            self.buffer = UpdateBuffer(optimizer=await self._apply_buffer(self.buffer))

    async def _apply_buffer(self, buffer: UpdateBuffer) -> OptimizerState:
        params, count = self.params, len(buffer.senders)
        size = self.count_combined(len(self.clocks) + len({who for who in buffer.senders if who not in self.clocks}))
        total, statistics = buffer.total, buffer.statistics
        if self.builder_rule is not None:
            expected = self.count_combined(len(self.progress.clocks))
            if count < size and count < count_needed_updates(self.builder_rule) <= expected:
                self.logger.warning("the last %d updates are too few for the rule, and are not applied.", count)
                return buffer.optimizer
            combined = await self._apply_rule(self.builder_rule, buffer.updates, count if count < size else expected)
            if combined is None:
                return buffer.optimizer
            total = (combined.only("trained") - params.only("trained")) * count
            statistics = combined.only("statistics", "counter")
        if statistics and count < size and self.version:  # else one client could decide those of the final model
            statistics = blend_statistics(params, statistics, size / count - 1)
        moved = await merging(self, params, _step, params, total, statistics, self.server_lr / size)
        samples = sum(update.samples for update in buffer.updates)
        return await self._move_to(moved, samples, buffer.optimizer)

    def _add(self, buffer: UpdateBuffer, sender: rc.RoleId, update: Push, weight: float) -> UpdateBuffer:
        change, statistics, senders = update.values.only("trained"), update.buffers, (*buffer.senders, sender)
        if self.builder_rule is not None:
            model = self.params.replace(self.params.only("trained") + change * weight).replace(statistics)
            updates = (*buffer.updates, Update(model, update.samples, update.loss))
            return UpdateBuffer(senders, optimizer=buffer.optimizer, updates=updates)
        total = change.flat.astype(np.result_type(change.flat, np.float32), copy=False) * weight
        if buffer.senders:
            total += buffer.total.flat
            statistics = Tensors.mean([buffer.statistics, statistics], [len(buffer.senders), 1])
        updates = (*buffer.updates, Update(NO_TENSORS, update.samples, update.loss))
        return UpdateBuffer(senders, Tensors({"total": total}), statistics, buffer.optimizer, updates)


def _step(params: Tensors, total: Tensors, statistics: Tensors, factor: float) -> Tensors:
    trained = params.only("trained")
    return params.replace(trained.like(trained.flat + total.flat * factor)).replace(statistics)


FEDBUFF = FEDASYNC.variant(
    "fedbuff",
    coordinator=FedBuffServer,
    defaults={"mu": 0.0},
    fixed={"pushes": "change"},
    refuses={"rule": None},
    on_request=["mu"],
)


@FEDBUFF.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.FedBuff]) -> rc.App:
    """Build an application from a model and data, as `fedavg.app` does. A round is as many updates as clients."""
    return FEDBUFF.build(model, data, given)
