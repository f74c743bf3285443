"""The calls with which every role trains its model or computes a gradient."""

from __future__ import annotations

from functools import partial
from typing import Any

import rolecall as rc
from rolecall import learn
from rolecall.core.tensors import Tensors
from rolecall.learn.model import computation, training


async def train_locally(
    role: rc.Role,
    model: learn.Parametric,
    params: Tensors,
    data: learn.Dataset,
    *,
    batch_size: int,
    epochs: int = 1,
    steps: range | None = None,
    **settings: Any,
) -> learn.Trained:
    """Train in a worker thread, for `epochs` or on the batches `steps`; `settings` are those of `learn.train`."""
    size = min(batch_size, len(data))
    samples = epochs * len(data) if steps is None else len(steps) * size
    train = training(model, params, data, epochs=epochs, steps=steps, batch_size=batch_size, **settings)
    return await role.compute(train, cost=rc.Batches(samples, size))


async def compute_gradient(
    role: rc.Role,
    model: learn.Differentiable,
    params: Tensors,
    data: learn.Dataset,
    *,
    step: int,
    batch_size: int,
    lr: float,
    round: int,
) -> learn.Gradient:
    """Compute in a worker thread the gradient of the role's batch number `step`, counted from 0."""
    size = min(batch_size, max(1, len(data)))
    gradient = partial(learn.gradient_at, step=step, batch_size=size, lr=lr, seed=role.seed("batches"), round=round)
    return await role.compute(computation(gradient, model, data), model, params, data, cost=rc.Batches(size, size))
