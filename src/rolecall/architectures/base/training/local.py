"""The calls with which every role trains its model or computes a gradient."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, cast

import msgspec

import rolecall as rc
from rolecall import learn
from rolecall.architectures.base.host import merging, warn_of_lost_state, warn_once
from rolecall.architectures.base.training.model_needs import OBJECTIVES, ModelNeed
from rolecall.architectures.base.training.releasing import ReleasingClient
from rolecall.core.channels import Channel
from rolecall.core.declarations import name_without_extensions
from rolecall.core.errors import ConfigError
from rolecall.core.role import OptionalState
from rolecall.core.tensors import Tensors, find_not_finite
from rolecall.learn.model import computation, resolve_batch_size, training
from rolecall.learn.objectives import ObjectiveCall, check_methods, list_objectives

_USED_IN_JOB = ContextVar[set[rc.RoleId]]("used_in_job")
"""The roles that have used their objectives in the running task."""


class ObjectiveState(msgspec.Struct):
    """The `context.state` of gradient computations, which have no memory; `params` says that it is no model."""

    params: None = None
    kept: Tensors | None = None


class Minimizing(rc.Extension):
    """Extends a role that trains: holds the objective of its architecture, and those of the option `objective`."""

    algorithm_objective: learn.Objective | list[learn.Objective] = rc.element(default=list)
    local_objective: list[learn.Objective] = rc.element(default=list)
    objective_state = OptionalState(ObjectiveState)
    has_used_objectives = False

    def _list_model_needs(self) -> list[ModelNeed]:
        return [OBJECTIVES, *cast(Any, super())._list_model_needs()]

    async def report(self, round: int, samples: int, *args: Any, **kwargs: Any) -> None:
        if samples > vars(self).pop("_restored_samples", 0):  # a peer may report only work from before its restart
            require_objectives_used(self)
        await cast(Any, super()).report(round, samples, *args, **kwargs)

    async def _release(self, *args: Any, **kwargs: Any) -> Any:
        require_objectives_used(self)
        return await cast(Any, super())._release(*args, **kwargs)

    def _guard_handler(self, channel: Channel[Any, Any], handler: Callable[..., Any]) -> Callable[..., Any]:
        guarded = super()._guard_handler(channel, handler)

        async def call(*args: Any, **kwargs: Any) -> Any:
            _USED_IN_JOB.set(set())
            result = await guarded(*args, **kwargs)
            if getattr(result, "samples", 0) and not isinstance(result, learn.Score):
                require_objectives_used(self)
            return result

        return call if channel.kind == "task" else guarded


def list_user_objectives(role: rc.Role) -> list[learn.Objective]:
    """Return the objectives of the option `objective`, and then the role's `own_objective`."""
    own = list_objectives(getattr(role, "own_objective", None))
    for each in own:
        check_methods(each)
    return [*role.local_objective, *own] if isinstance(role, Minimizing) else own


def use_objectives(role: rc.Role) -> list[learn.Objective]:
    """Return the objectives of a role, which the caller has to apply.

    Those of the algorithm come last, since a user's may replace the gradients, or change the weights that are sent.
    """
    own = list_user_objectives(role)
    if not isinstance(role, Minimizing):
        return own
    role.has_used_objectives = True
    _USED_IN_JOB.get(set()).add(role.id)
    return [*own, *list_objectives(role.algorithm_objective)]


def require_objectives_used(role: rc.Role) -> None:
    """Raise `ConfigError` if a role has trained without its objectives, as an override can."""
    used = _USED_IN_JOB.get(None) if isinstance(role, ReleasingClient) else None  # others may train between jobs
    if isinstance(role, Minimizing) and not (role.has_used_objectives if used is None else role.id in used):
        problem = f"an override in {name_without_extensions(type(role))} trains without it"
        raise ConfigError("objective", problem, hint="Call the overridden method with super(), or remove the objective")


class SampleCounts(NamedTuple):
    """How many samples a model reads in a full step, in an epoch, and in each full batch that a step takes."""

    step: int
    epoch: int
    batch: int

    @property
    def steps_per_epoch(self) -> int:
        return math.ceil(self.epoch / max(1, self.step))

    def count_in(self, steps: range) -> int:
        """Return the samples of these steps, of which the last of each epoch may be short."""
        if self.epoch % max(1, self.batch) < 2:  # with BatchNorm, a lone sample may join the batch before it
            return len(steps) * self.step
        per_epoch, per_step = math.ceil(self.epoch / self.batch), self.step // self.batch
        short = steps.stop * per_step // per_epoch - steps.start * per_step // per_epoch
        return len(steps) * self.step - short * (-self.epoch % self.batch)


def count_samples(model: object, data: learn.Dataset, batch_size: int) -> SampleCounts:
    """Return the counts, which `accumulate=` of a torch model and `drop_last` of a `DataLoader` change."""
    count, size = getattr(model, "_count_samples", None), resolve_batch_size(data, batch_size)
    batch = min(size, len(data))
    return SampleCounts(batch, len(data), batch) if count is None else SampleCounts(*count(data, size))


class LocallyTrained(learn.Trained, frozen=True):
    """A result of training, and how many samples it has read; after epochs, `update.samples` is the data's size."""

    samples_read: int = 0


async def train_locally(
    role: rc.Role,
    model: learn.Parametric,
    params: Tensors,
    data: learn.Dataset,
    *,
    batch_size: int,
    epochs: int = 1,
    steps: range | None = None,
    also: learn.Objective | None = None,
    **settings: Any,
) -> LocallyTrained:
    """Train in a worker thread, for `epochs` or on the batches `steps`; `settings` are those of `learn.train`.

    The role's objectives apply, and after them `also`, unless `settings` has an `objective`.
    """
    if "objective" not in settings:
        objectives = [*use_objectives(role), *list_objectives(also)]
        start = getattr(role, "_training_start", None) if objectives else None
        settings["objective"] = ObjectiveCall(objectives, received=start)
    size, counts = min(batch_size, len(data)), count_samples(model, data, batch_size)
    samples = epochs * counts.epoch if steps is None else counts.count_in(steps)
    train = training(model, params, data, epochs=epochs, steps=steps, batch_size=batch_size, **settings)
    found = await role.compute(train, cost=rc.Batches(samples, size))
    warn_of_lost_state(role, found.memory or getattr(role, "has_personal_model", False))
    read = samples if steps is None else found.update.samples  # a model may batch in its own way
    return LocallyTrained(found.update, found.memory, found.steps, found.layer_steps, read)


async def may_keep_memory(role: rc.Role, found: learn.Trained, round: int) -> bool:
    """Return whether the memory after a training is finite; else one bad batch would spoil all later rounds."""
    memory, params = found.memory, found.update.params
    if not memory or await merging(role, memory, memory.isfinite):
        return True
    if await merging(role, params, params.isfinite):  # so its receiver has nothing to report
        text = (
            "round %d: %r is not finite, so personal layers and optimizer state stay as they were in each such round. "
            "Lower lr or, if it is a constant buffer, register it with persistent=False."
        )
        warn_once(role, "memory", text, round, await merging(role, memory, find_not_finite, memory))
    return False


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
    cost = rc.Batches(count_samples(model, data, size).count_in(range(step, step + 1)) or 1, size)
    objectives = use_objectives(role)
    if not objectives:
        return await role.compute(computation(gradient, model, data), model, params, data, cost=cost)
    memory = role.objective_state.kept if isinstance(role, Minimizing) else None
    call = ObjectiveCall(objectives, round=round, lr=lr, memory=memory, received=getattr(role, "_training_start", None))
    found = await role.compute(partial(gradient, objective=call), model, params, data, cost=cost)
    if not isinstance(role, Minimizing):
        if call.memory:
            problem = f"{role.id} computes gradients, and has no place to keep `context.state`"
            raise ConfigError("own_objective", problem, hint="Also give objective=Objective()")
        return found
    warn_of_lost_state(role, call.memory)
    if call.memory is not None and call.memory.isfinite():  # else one bad batch would spoil all later steps
        role.objective_state = ObjectiveState(kept=call.memory or None)
    return found


def copy_states(role: rc.Role, *names: str) -> dict[str, Any]:
    """Return copies of those of these states that a role has, so that it can forget work that is discarded."""
    return {name: copy.deepcopy(getattr(role, name)) for name in names if hasattr(role, name)}


def restore_states(role: rc.Role, states: dict[str, Any]) -> None:
    """Return a role to the result of `copy_states`."""
    for name, state in states.items():
        setattr(role, name, copy.deepcopy(state))
