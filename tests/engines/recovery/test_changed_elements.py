"""Elements that change in ways which their `state_dict()` does not show, and files of runs that never began."""

from __future__ import annotations

import itertools

import anyio
import msgspec
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import SequentialLR, StepLR
from torch.utils.data import Dataset

import rolecall as rc


class Rates(msgspec.Struct):
    rates: list[float] = []


def make_net():
    return nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))


def make_app(**roles):
    specs = {node: {"r": spec} for node, spec in roles.items()}
    return rc.App(name="test", seed=1, nodes={node: rc.NodeSpec() for node in roles}, roles=specs)


class Thawing(rc.Role):
    rounds: int = rc.option(6, "how many")
    is_nested: bool = rc.option(False, "whether the scheduler consists of others")
    model: nn.Module = rc.element(default=make_net)
    optimizer: torch.optim.SGD | None = rc.element(optional=True)
    scheduler: object = rc.element(optional=True)
    state = rc.State(Rates)

    async def setup(self) -> None:
        self.optimizer = torch.optim.SGD(self.model[1].parameters(), 1.0)
        self.scheduler = StepLR(self.optimizer, 1, 0.5)
        if self.is_nested:
            self.scheduler = SequentialLR(self.optimizer, [self.scheduler, StepLR(self.optimizer, 1, 0.1)], [100])

    async def main(self) -> None:
        while len(self.state.rates) < self.rounds:
            await self.safe_point()
            if len(self.state.rates) == 1:
                self.optimizer.add_param_group({"params": self.model[0].parameters()})
            self.state.rates.append(self.optimizer.param_groups[0]["lr"])
            self.optimizer.step()
            self.scheduler.step()


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_scheduler_stays_bound_to_an_optimizer_that_has_gained_a_group(is_nested, tmp_path):
    for rounds in (3, 5, 6):
        app = make_app(a=rc.RoleSpec(Thawing, {"rounds": rounds, "is_nested": is_nested}))
        history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")
    assert history.states["a/r"].rates == [0.5**round for round in range(6)]


class Replay(Dataset):
    def __init__(self):
        self.items = []

    def __len__(self):
        return len(self.items)


def make_rates():
    return itertools.repeat(0.1)


def make_feed():
    return (number for number in range(99))


class Feeding(rc.Role):
    replay: Replay = rc.element(default=Replay)
    unchanged: Replay = rc.element(default=Replay)
    feed: object = rc.element(default=make_feed)
    unchanged_rates: object = rc.element(default=make_rates)
    state = rc.State(Rates)

    async def main(self) -> None:
        for _ in range(3):
            await self.safe_point()
            self.replay.items.append(next(self.feed))


def test_the_log_names_an_iterator_and_a_dataset_that_has_grown(tmp_path, caplog):
    rc.run_sync(make_app(a=rc.RoleSpec(Feeding)), engine="sim", checkpoints=tmp_path)
    assert ["feed" in caplog.text, "replay" in caplog.text, "unchanged" in caplog.text] == [True, True, False]


class Moving(Feeding):
    async def main(self) -> None:
        if not self.state.rates:
            self.state.rates.append(1.0)
            self.replay.items.append(next(self.feed))
            await anyio.sleep(5)
        await self.safe_point()


class Mover(rc.Role):
    node: rc.NodeRole = rc.one()

    async def main(self) -> None:
        await anyio.sleep(1)
        await self.node.move(rc.RoleId("a/r"), "b")


def test_a_move_names_an_iterator_and_a_dataset_that_has_grown(caplog):
    app = make_app(a=rc.RoleSpec(Moving), b=rc.RoleSpec(Mover))
    related = {"b/r": {"node": "a/node"}, "a/node": {"manager": "b/r"}}
    rc.run_sync(msgspec.structs.replace(app, relationships=related), engine="sim")
    assert ["feed" in caplog.text, "replay" in caplog.text, "unchanged" in caplog.text] == [True, True, False]


class Training(rc.Role):
    model: nn.Module = rc.element()

    async def main(self) -> None:
        nn.init.constant_(self.model[0].weight, 5)


@pytest.mark.parametrize("engine", ["sim", "local", pytest.param("processes", marks=pytest.mark.integration)])
def test_a_run_that_fails_to_start_keeps_saved_files(engine, tmp_path):
    def run(**other):
        saving = rc.ElementSpec(factory=make_net, save=str(tmp_path / "model.safetensors"))
        roles = {"a": saving, "b": rc.ElementSpec(factory=make_net, **other)}
        app = make_app(**{node: rc.RoleSpec(Training, elements={"model": spec}) for node, spec in roles.items()})
        rc.run_sync(app, engine=engine)

    run()
    with pytest.raises(rc.errors.RolecallError, match="typo"):
        run(restore=str(tmp_path / "typo"))
    assert (rc.Tensors.load(tmp_path / "model.safetensors")["0.weight"] == 5).all()


def test_two_roles_of_a_node_that_save_to_one_file_get_a_warning(tmp_path, caplog):
    def saving():
        return rc.RoleSpec(Training, elements={"model": rc.ElementSpec(factory=make_net, save=str(tmp_path / "m"))})

    rc.expand(rc.App(name="test", nodes={"a": rc.NodeSpec()}, roles={"a": {"x": saving(), "y": saving()}}))
    assert "overwrite each other" in caplog.text
