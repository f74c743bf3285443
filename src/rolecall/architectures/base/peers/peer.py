"""The peer: a node without a server that runs rounds at its own pace."""

from __future__ import annotations

from abc import abstractmethod
from typing import ClassVar

import rolecall as rc
from rolecall.architectures.base.host import align_with_checkpoints
from rolecall.architectures.base.peers.catching_up import RejoiningReplica
from rolecall.architectures.base.peers.exchange import RoundExchange
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import median


class Peer(RejoiningReplica, RoundExchange):
    """Base class of nodes without a server, which run rounds at their own pace. Subclasses implement `one_round`.

    `exchange` sends a value to other peers and waits for theirs. A peer that restarts, joins late or was cut off
    downloads the model of one of its `peer_replicas`, and continues in that peer's round.
    """

    skips_rounds: ClassVar[bool] = True
    """Delays checkpoints while a role that has returned is still behind the others."""

    async def main(self) -> None:
        while self.state.round < self.rounds:
            if self.lockstep and self.has_met_again():
                align_with_checkpoints(self, self.state.round)
            await self.safe_point()  # in skipped rounds too, because a checkpoint waits for equally many at all peers
            await self.rejoin_peers()
            if self.state.round < self.state.downloaded_round:
                await self.skip_round()
            else:
                await self.finish_round(await self.one_round(self.params, self.state.round))

    @abstractmethod
    async def one_round(self, params: Tensors, round: int) -> Tensors:
        """Return the node's next model, given its current one; rounds are counted from 0."""

    def is_out_of_step(self, who: rc.RoleId, round: int) -> bool:
        is_about_to_skip = any(finished > round + 1 for finished in self._absences.ahead.values())
        return is_about_to_skip or round < self.state.rejoined.get(who, 0)

    def has_met_again(self) -> bool:
        return bool(self.state.rejoined)

    @property
    def _next_round(self) -> int:
        return max(self.model_round, self._sent_round + 1)

    def resume_exchange(self, who: rc.RoleId, round: int) -> None:
        super().resume_exchange(who, round)
        if self._wait is not None:
            self._wait.cancel()  # it may be for a message that will not come


def carried(current: Tensors, before: Tensors, after: Tensors) -> Tensors:
    """Return a model that moved while it was trained, with what training has made of it: `current + (after - before)`.

    Running statistics stay between those of `current` and `after`: else a variance could fall below zero.
    """
    moved = current.add_difference(after, before)
    if not any(entry.part in ("statistics", "counter") for entry in current.spec):
        return moved
    return moved.replace(median([model.only("statistics", "counter") for model in (moved, current, after)]))
