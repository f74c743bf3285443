"""A tensor in a role's state that is part of an autograd graph is saved by its values."""

from __future__ import annotations

import msgspec
import pytest
import torch

import rolecall as rc


class Progress(msgspec.Struct):
    round: int = 0
    losses: list[torch.Tensor] = []


class Keeper(rc.Role):
    state = rc.State(Progress)
    rounds: int = rc.option(2, "the number of rounds")

    async def main(self):
        weight = torch.ones(1, requires_grad=True)
        while self.state.round < self.rounds:
            await self.safe_point()
            self.state.round += 1
            self.state.losses.append(weight * self.state.round)


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_loss_that_is_not_detached_is_saved_and_returned(engine, tmp_path):
    for rounds in (2, 3):
        app = rc.App(name="x", nodes={"a": rc.NodeSpec()}, roles={"a": {"r": rc.RoleSpec(Keeper, {"rounds": rounds})}})
        history = rc.run_sync(app, engine=engine, checkpoints=tmp_path, resume="last")
    assert history.resumed_round == 2
    assert torch.cat(history.states["a/r"].losses).tolist() == [1, 2, 3]
