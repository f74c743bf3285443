"""Moshpit SGD (Ryabinin, Gorbunov, Plokhotnyuk and Pekhimenko 2021).

The peers occupy the cells of a d-dimensional grid with side M. After its local steps, a peer averages its model with
the peers whose cells differ only along one axis; the axis changes each time. The group then shuffles its positions
along that axis. On a full grid, d averages give the exact mean of all models; with empty cells, the models approach it.

The paper finds groups through a distributed hash table. Here every peer derives the whole grid from the common seed,
and matchmaking determines which members of a group are alive and ready.
"""

from __future__ import annotations

from typing import Unpack

import numpy as np

import rolecall as rc
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.ranges import check_at_least
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.collectives.parts import refer_to_codec
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import peers_app, refer_to_training
from rolecall.architectures.base.peers.changing_graphs import name_members
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.core.ids import natural_key
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate
from rolecall.learn.codecs import Codec

__all__ = ("MoshpitState", "MoshpitWorker", "app", "list_planned_peers")


class MoshpitState(PeerState):
    """A peer's state, and the grid: its side, and the peer in each cell in row-major order, or None."""

    side: int = 0
    cells: list[rc.RoleId | None] = []


class MoshpitWorker(CatchUpPeer):
    """Takes `local_steps` steps, then averages `averages` times, each time in a group of at most `group_size`."""

    state = rc.State(MoshpitState)
    grid_peers: rc.Group[MoshpitWorker] = rc.many("members")
    planned_peers: list[rc.RoleId] | None = rc.element(optional=True)
    """All peers of the application, including those absent at the start, so that every peer builds the same grid."""

    def __init__(
        self,
        rounds: int = 100,
        local_steps: int = 1,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        deadline_s: float | None = 30.0,
        group_size: int = 4,
        averages: int = 1,
    ) -> None:
        super().__init__(rounds, local_steps, batch_size, lr, test_every, deadline_s)
        _check_options(type(self).__name__, group_size, averages)
        self.group_size = group_size
        self.averages = averages

    async def setup(self) -> None:
        await super().setup()
        peers = sorted({*self.members, *(self.planned_peers or ())}, key=natural_key)
        side = max(2, min(self.group_size, len(peers)))
        if self.state.side != side:
            self.state.side = side
            self.state.cells = [*peers, *[None] * (side ** _count_dimensions(side, len(peers)) - len(peers))]

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        params = await self.run_local_steps(params, round)
        mean = None
        for step in range(round * self.averages, (round + 1) * self.averages):
            mean = await self.average_models(params, step, self.enter_group(step))
            params = params if mean is None else mean
        # Only now, because the other groups of this round wait for this peer.
        return await self.catch_up(params, round) if mean is None else params

    async def skip_round(self) -> None:
        for step in range(self.state.round * self.averages, (self.state.round + 1) * self.averages):
            self.enter_group(step)  # the grid moves on
        await super().skip_round()

    async def agree_on_skipping(self, model_round: int) -> int:
        # A group that is still in an earlier round would wait for this peer until the deadline, or forever.
        others = self.grid_peers.others.within(quorum=0, deadline_s=self.deadline_s)
        rounds = await others.call(MoshpitWorker.tell_round)
        return min([model_round, *(round for round in rounds.values() if round is not None)])

    @rc.service(concurrent=True, allow="members")
    async def tell_round(self) -> int | None:
        """Return how many rounds this peer has finished or will skip; None if it is too slow to be waited for."""
        return None if self._was_late and self.deadline_s is not None else self.model_round

    def enter_group(self, step: int) -> list[rc.RoleId]:
        """Return this peer's group in an averaging step (counted from 0), and shuffle the positions in all groups."""
        side, cells = self.state.side, self.state.cells
        grid = np.arange(len(cells)).reshape([side] * _count_dimensions(side, len(cells)))
        axis = step % grid.ndim
        lines = np.moveaxis(grid, axis, -1).reshape(-1, side)
        line: list[int] = lines[(lines == cells.index(self.id)).any(axis=1)].ravel().tolist()
        dealt = self.common_rng("positions", step).permuted(grid, axis=axis)
        self.state.cells = [cells[cell] for cell in dealt.ravel().tolist()]
        return [who for cell in line if (who := cells[cell]) is not None]


def list_planned_peers(count: int) -> list[rc.RoleId]:
    """Return the element `planned_peers` for the nodes that the builder creates."""
    return name_members("worker", count)


def _count_dimensions(side: int, peers: int) -> int:
    dimensions = 1
    while side**dimensions < peers:
        dimensions += 1
    return dimensions


def _check_options(who: str, group_size: int, averages: int) -> None:
    check_at_least(who, 2, group_size=group_size)
    check_at_least(who, 1, averages=averages)


def app(
    model: AnyModel,
    data: AnyData,
    *,
    group_size: int = 4,
    averages: int = 1,
    epochs: int | None = None,
    keep_optimizer: bool = True,
    codec: Codec | str | None = None,
    deadline_s: float | None = 30.0,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model, data, epochs, keep_optimizer: as for `dpsgd.app`.
        group_size: the side M of the grid, which gets as many dimensions d as it needs for all nodes.
        averages: the number of group averages after the local steps of a round. With d, a full grid is in sync.
        codec: a dense codec for the models, such as `"half"`. Changes below its precision are lost.
        deadline_s: how long a group waits for late members, or None for no limit.
        common: see `rolecall.architectures.base.peers.peer.Common`.
    """
    _check_options("moshpit", group_size, averages)
    parameters = BuilderParameters("moshpit", rounds=100, lr=0.3)
    elements = refer_to_codec(codec, parameters) | refer_to_training(epochs, keep_optimizer, common, parameters)
    planned = rc.ElementSpec(factory=list_planned_peers, options={"count": "$count"})
    return peers_app(
        "moshpit",
        MoshpitWorker,
        model,
        data,
        common,
        options=parameters.refer(group_size=group_size, averages=averages, deadline_s=deadline_s),
        elements={**elements, "planned_peers": planned},
        related={"worker": {"members": "node*/worker"}},
        parameters=parameters,
    )
