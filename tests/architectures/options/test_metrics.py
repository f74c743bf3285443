"""Metrics of a user's own trainers and models: their means, their spread, and those of each client."""

from __future__ import annotations

import math
from typing import Any

import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import etree, fedavg
from rolecall.learn import Score, TorchModel, Update
from tests.architectures.small import regression, shares


class Measuring(fedavg.Trainer):
    """Measures no loss, but something of its own."""

    async def fitted(self, params: rc.Tensors, step: Any, seed: int) -> Update:
        number = int(self.id.home[-1])
        odd = {"odd": math.nan if number == 2 else 1.0}
        return Update(params, samples=number, metrics={"energy_j": 10 * number, **odd})


class Judging(TorchModel):
    def evaluate(self, params: rc.Tensors, data: Any) -> Score:
        return structs.replace(super().evaluate(params, data), metrics={"size": len(data)})


def judging(seed: int = 0) -> TorchModel:
    return Judging(regression(seed).module)


class Placed(Update, frozen=True):
    place: str = ""


class PlacedTrainer(fedavg.Trainer):
    async def fitted(self, params: rc.Tensors, step: Any, seed: int) -> Update:
        return Placed(params, samples=1, extra=params, place=self.id.home)


class Reading(fedavg.Aggregator):
    """Reads the fields that the trainers' updates have beside those of an `Update`."""

    @rc.service
    async def aggregate(self, updates: dict[rc.RoleId, Update], params: rc.Tensors) -> rc.Tensors:
        self.log(places=" ".join(update.place for update in updates.values() if isinstance(update, Placed)))
        assert all(update.extra == params for update in updates.values())
        return await super().aggregate(updates, params)


@pytest.mark.integration
def test_an_update_with_fields_of_its_own_arrives_in_another_process() -> None:
    app = fedavg.app(regression(), shares(2), rounds=2, trainer=PlacedTrainer, aggregator=Reading, seed=1)
    history = rc.run_sync(app, engine="processes")
    assert history.last("places") == "client1 client2"


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_trainers_own_metrics_are_averaged_and_kept_for_each(engine: str, caplog: Any) -> None:
    app = fedavg.app(rc.ElementSpec(factory=judging), shares(3), rounds=2, trainer=Measuring, seed=1)
    history = rc.run_sync(app, engine=engine)
    assert history.curve("train_energy_j") == [(1, pytest.approx(140 / 6)), (2, pytest.approx(140 / 6))]
    assert history.last("train_energy_j_std") == pytest.approx(math.sqrt((1 * 40**2 + 2 * 10**2 + 3 * 20**2) / 9 / 6))
    assert history.curve("train_energy_j", role="client3/*") == [(1, 30), (2, 30)]
    assert history.last("train_energy_j", role="client*/trainer") == 20
    assert history.last("train_loss") is None and history.last("train_odd") == 1
    assert "client2/trainer: its metric 'odd' is nan in round 1" in caplog.text and "in round 2" not in caplog.text
    sizes = [len(share) for share in shares(3)]
    assert history.last("client_size") == pytest.approx(sum(n * n for n in sizes) / sum(sizes))
    assert history.curve("client_size", role="client2/trainer")[-1] == (2, sizes[1])
    assert len(history.curve("client_accuracy", role="client2/trainer")) == 2
    with pytest.raises(
        rc.errors.CallerError, match=r"'client9/\*' is not among the roles that .* 'train_odd': client1"
    ):
        history.curve("train_odd", role="client9/*")


def test_a_tree_hands_them_up() -> None:
    history = rc.run_sync(etree.app(regression(), shares(4), rounds=1, steps=(1,), trainer=Measuring, seed=1))
    assert history.last("train_energy_j", role="*/coordinator") == pytest.approx(300 / 10)
    assert history.last("train_loss") is None
