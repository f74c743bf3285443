"""Moshpit SGD (Ryabinin, Gorbunov, Plokhotnyuk and Pekhimenko 2021).

The peers occupy the cells of a d-dimensional grid with side M. After its local steps, a peer averages its model with
the peers whose cells differ only along one axis; the axis changes each time. The group then shuffles its positions
along that axis. On a full grid, d averages give the exact mean of all models; with empty cells, the models approach it.

The paper finds groups through a distributed hash table. Here every peer derives the whole grid from the common seed,
and matchmaking determines which members of a group are alive and ready.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Unpack

import numpy as np

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.collectives.catch_up import CatchUpPeer
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.groups import GROUPS, NO_COMMON_MODEL, GroupCodec, assemble_groups
from rolecall.architectures.base.families.peers import TrainingSettings
from rolecall.architectures.base.peers.changing_graphs import name_members
from rolecall.architectures.base.peers.replicas import PeerState
from rolecall.core.ids import natural_key
from rolecall.core.tensors import Tensors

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
    _common_options = ("group_size", "averages")
    _is_downloading = False

    deadline_s: float | None = 30.0
    group_size: int = rc.option(4, "the side M of the grid, which gets as many dimensions d as it needs", minimum=2)
    averages: int = rc.option(1, "the number of group averages in a round; with d, a full grid is in sync", minimum=1)

    async def setup(self) -> None:
        await super().setup()
        peers = sorted({*self.members, *(self.planned_peers or ())}, key=natural_key)
        side = max(2, min(self.group_size, len(peers)))
        if self.state.side == side and {*self.state.cells} >= {*(self.planned_peers or ())}:
            peers = sorted(filter(None, self.state.cells), key=natural_key)
        self.state.side = side
        self.state.cells = [*peers, *[None] * (side ** _count_dimensions(side, len(peers)) - len(peers))]
        for step in range(self.state.round * self.averages):  # a saved grid may be from the middle of a round
            self.enter_group(step)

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

    async def download_model(self, source: rc.RoleId) -> Tensors | None:
        self._is_downloading = True
        try:
            return await super().download_model(source)
        finally:
            self._is_downloading = False

    async def agree_on_skipping(self, model_round: int) -> int:
        # A group that is still in an earlier round would wait for this peer until the deadline, or forever.
        others = self.grid_peers.others.within(quorum=0, deadline_s=self.deadline_s)
        rounds = await others.call(MoshpitWorker.tell_round)
        return min([model_round, *(round for round in rounds.values() if round is not None)])

    @rc.service(concurrent=True, allow="members")
    async def tell_round(self) -> int | None:
        """Return how many rounds this peer has finished or will skip; None if it is too far behind to be waited for."""
        if self._is_downloading or any(finished > self.model_round + 1 for finished in self._absences.ahead.values()):
            return None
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


def list_planned_peers(count: int, names: Sequence[str] = ()) -> list[rc.RoleId]:
    """Return the element `planned_peers` for the nodes that the builder creates."""
    return name_members("worker", count, names)


def _count_dimensions(side: int, peers: int) -> int:
    dimensions = 1
    while side**dimensions < peers:
        dimensions += 1
    return dimensions


def _assemble(build: Build) -> rc.App:
    planned = rc.ElementSpec(factory=list_planned_peers, options={"count": "$count"})
    return assemble_groups(build, elements={"planned_peers": planned})


MOSHPIT = GROUPS.variant(
    "moshpit",
    _assemble,
    trainer=MoshpitWorker,
    settings=[TrainingSettings, GroupCodec],
    defaults={"rounds": 100, "lr": 0.3},
    refuses=NO_COMMON_MODEL,
)


@MOSHPIT.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.Moshpit]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does."""
    return MOSHPIT.build(model, data, given)
