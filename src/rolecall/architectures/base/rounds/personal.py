"""What architectures share whose purpose is a model for each client."""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

import rolecall as rc
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.rounds.coordinators import Coordinator
from rolecall.architectures.base.training.local import train_locally
from rolecall.architectures.base.training.trainers import Trainer
from rolecall.core.records import Loggable
from rolecall.core.scores import RUN_MODEL
from rolecall.core.tensors import Tensors
from rolecall.learn import Dataset, PlanStep, Score, Trained
from rolecall.learn.metrics import numbers


class PersonalState(msgspec.Struct):
    """A client's own model, and the memory of its training if that is not the trainer's usual one."""

    params: Tensors | None = None
    own_memory: Tensors | None = None


class PersonalTrainer(Trainer):
    """A trainer that is tested with its own model. With `tests_on_client`, it also gets the builder's `test`."""

    has_personal_model: ClassVar[bool] = True
    tests_on_client: ClassVar[bool] = False
    test_data: Dataset | None = rc.element(optional=True)
    own = rc.State(PersonalState)

    def personal(self, params: Tensors) -> Tensors:
        return super().personal(self.own.params or params)

    async def train_extra(
        self, params: Tensors, step: PlanStep, epochs: int, memory: Tensors | None, **settings: Any
    ) -> Trained:
        """Train what stays on the client, without the user's objective; the samples count as work of this round."""
        settings.setdefault("objective", None)
        settings |= {"lr": step.lr, "round": self.round, "keep_optimizer": self.keep_optimizer, "memory": memory}
        size, seed = step.batch_size, self.seed("personal", self.round)
        found = await train_locally(
            self, self.model, params, self.data, epochs=epochs, batch_size=size, seed=seed, **settings
        )
        self._extra_samples += found.samples_read
        return found

    async def keep(self, params: Tensors, memory: Tensors | None = None) -> None:
        """Store the client's own model, unless training has diverged, which would spoil all later rounds."""
        if await merging(self, params, lambda: params.isfinite() and (not memory or memory.isfinite())):
            self.own = msgspec.structs.replace(self.own, params=params, own_memory=memory or None)
        else:
            self.logger.warning("round %d: its own model has NaN or infinite values and is discarded", self.round)

    @rc.service
    async def evaluate(self, params: Tensors, round: int) -> Score:
        if self.test_data is not None:
            named = {f"{name}_": data for name, data in getattr(self.test_data, "test_sets", {}).items()}
            for prefix, data in {"": self.test_data, **named}.items():
                score = await self.compute(self.model.evaluate, self.personal(params), data, cost=len(data) / 3)
                values = {prefix + name: value for name, value in numbers(score).items()}
                self.log(**values, round=round, **{RUN_MODEL: False})
        return await super().evaluate(params, round)


class PersonalCoordinator(Coordinator):
    """Ranks rounds by the clients' own models, even if the server tests its model too; see `SCORED_METRICS`."""

    def log(self, **values: Loggable) -> None:
        super().log(**values)
        if hasattr(self, "test_data") and ("client_loss" in values or "client_accuracy" in values):
            scores = {f"personal_{name}": values.get(f"client_{name}") for name in ("accuracy", "loss")}
            self.log(**{name: score for name, score in scores.items() if score is not None}, round=values["round"])
