"""HeteroFL (Diao et al. 2021), without its scaler: weak clients train a narrower part of the global model."""

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import PlanStep, TorchModel, Update


def make_model(width: int = 64, seed: int = 0) -> TorchModel:
    return TorchModel(
        lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10)), seed=seed
    )


def corner(array: NDArray[np.float32]) -> tuple[slice, ...]:
    """Return the index of the first rows and columns of a larger array that has the shape of this one."""
    return tuple(slice(size) for size in array.shape)


class NarrowTrainer(fedavg.Trainer):
    """Trains and tests the part of the global model that its own model has room for."""

    def narrow(self, params: rc.Tensors) -> rc.Tensors:
        own = self.model.parameters()
        return own.replace(rc.Tensors({name: params[name][corner(own[name])] for name in own}))

    def personal(self, params: rc.Tensors) -> rc.Tensors:
        return super().personal(self.narrow(params))

    async def fitted(self, params: rc.Tensors, step: PlanStep, seed: int) -> Update:
        return await super().fitted(self.narrow(params), step, seed)


class CornerAggregator(fedavg.Aggregator):
    """Averages each weight over the clients that have trained it."""

    needs = ("other_shapes",)

    async def merged(self, updates: Mapping[rc.RoleId, Update], params: rc.Tensors) -> rc.Tensors:
        merged: dict[str, NDArray[np.float32]] = {}
        for name, before in params.items():
            total, samples = np.zeros(before.shape), np.zeros(before.shape)
            for update in updates.values():
                total[corner(update.params[name])] += update.samples * update.params[name]
                samples[corner(update.params[name])] += update.samples
            merged[name] = np.where(samples > 0, total / np.maximum(samples, 1), before).astype(before.dtype)
        return params.replace(rc.Tensors(merged))  # which keeps buffers marked as such


def build(rounds: int = 20) -> rc.App:
    model = rc.ElementSpec(factory=make_model)
    app = fedavg.app(
        model,
        "digits",
        trainer=NarrowTrainer,
        aggregator=CornerAggregator,
        clients=9,
        rounds=rounds,
        epochs=2,
        lr=0.2,
        seed=1,
    )
    for clients, width in ("client[1-3]", 16), ("client[4-6]", 32):
        app = rc.replace(app, f"{clients}/trainer", model=rc.ElementSpec(factory=make_model, options={"width": width}))
    return app


if __name__ == "__main__":
    print(f"accuracy {rc.run_sync(build()).last('accuracy'):.3f}")
