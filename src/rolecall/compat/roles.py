"""Adapters for the roles of architectures: the old form of each hook, in terms of today's roles."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import rolecall as rc
from rolecall import learn
from rolecall.architectures import base, gossip, hfl, wagma
from rolecall.architectures.base.peers.replicas import require_finite
from rolecall.compat.members import inherited_method, is_overridden
from rolecall.compat.services import GroupSum, to_sum
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Update
from rolecall.learn.model import NO_TENSORS

K = TypeVar("K", bound=str)
U = TypeVar("U", Update, Gradient)

# ------------------------------------------------------------------------------------------------------ invalid updates


def screened(updates: Mapping[K, U], like: Tensors, bad: str = "fail") -> dict[K, U]:
    """Return the valid updates; raise for the first invalid one, unless `bad` is "drop" and others remain."""
    _check_bad(bad)
    valid, invalid = learn.split_updates(updates, like)
    if invalid and (bad == "fail" or not valid):
        raise next(iter(invalid.values()))
    return valid


def alike(params: Tensors, like: Tensors, source: str) -> Tensors:
    """Return a model from `source`; raise `InvalidUpdate` if it cannot be averaged with `like`."""
    return screened({source: Update(params, 1, 0.0)}, like)[source].params


def _check_bad(bad: str) -> None:
    if bad not in ("fail", "drop"):
        raise ConfigError("bad", f"found {bad!r}", hint="Write 'fail' or 'drop'")


def set_bad(role: Any, bad: str) -> None:
    """Apply the option `bad`."""
    _check_bad(bad)
    role.bad = bad


# -------------------------------------------------------------------------------------------------- servers and clients


def step(role: Any, gradients: Mapping[rc.RoleId, Gradient], params: Tensors) -> Tensors:
    """Implement `stepped(gradients, params)`: one step of plain SGD."""
    valid = screened(gradients, params, getattr(role, "bad", "fail"))
    mean = learn.mean_gradient(valid.values(), equal=isinstance(role, hfl.Cell))
    moved: Tensors = (params - mean.values * role.lr).replace(mean.buffers)
    return moved


async def apply(role: Any, gradients: Mapping[rc.RoleId, Gradient], params: Tensors) -> Any:
    """Implement `GradientAggregator.apply(gradients, params)`."""
    if callable(role.lr):
        raise ConfigError(f"{role.id}.apply", "the learning rate depends on the round", hint="Pass `round`")
    return await role.stepped(gradients, params, 1)


async def evaluate(role: Any, params: Tensors) -> Any:
    """Implement `Trainer.evaluate(params)`, which tests on the training data."""
    return await role.compute(role.model.evaluate, role.personal(params), role.data, cost=len(role.data) / 3)


def set_steps(coordinator: Any, steps: int) -> None:
    """Apply `ETreeCoordinator(steps=...)`."""
    coordinator.cluster = {**coordinator.cluster, "steps": steps}


class LegacyClientTester(base.RoundHooks):
    """Extends a coordinator: every trainer tests the global model on its training data."""

    trainers: rc.Group[base.Trainer] = rc.many()

    async def after_round(self, round: int, params: Tensors) -> None:
        """Log the accuracy and loss of the round."""
        old_form: Any = base.Trainer.evaluate
        score = learn.weighted_metrics((await self.trainers.call(old_form, params)).values())
        accuracy = {} if math.isnan(score.accuracy) else {"client_accuracy": score.accuracy}
        self.log(round=round, **accuracy, client_loss=score.loss)
        await super().after_round(round, params)


class LegacyPlannedTrainer(base.PlannedTrainer):
    """A planned trainer that takes the options of `Trainer`, although its plan decides them."""

    def __init__(self, epochs: int = 1, batch_size: int = 32, lr: float = 0.1) -> None:
        base.Trainer.__init__(self, epochs, batch_size, lr)


class LegacyLayeredPlannedTrainer(LegacyPlannedTrainer):
    """The same for a layer of a tree."""

    def __init__(self, layer: int = 0, epochs: int = 1, batch_size: int = 32, lr: float = 0.1) -> None:
        super().__init__(epochs, batch_size, lr)
        self.layer = layer


# ---------------------------------------------------------------------------------------------------------------- peers


class LegacyReplica(base.Replica):
    """A replica whose `gradient` returns tensors instead of a `Gradient`."""

    @classmethod
    def __subclasshook__(cls, other: type) -> Any:
        # A relationship declared as `Group[Replica]` accepts the packaged workers, as it did.
        current = {LegacyReplica: base.Replica, LegacyPeer: base.Peer}.get(cls)
        return True if current in other.__mro__ else NotImplemented

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if hasattr(vars(cls).get("gradient"), "bridges_to"):  # that bridge would return a `Gradient`
            del cls.gradient

    async def gradient(self, params: Tensors, step: int) -> Any:  # type: ignore[override]
        """Return the mean gradient at `params` of batch number `step`."""
        compute = batch_gradient if is_overridden(self, "batch") else base.Replica.gradient
        return (await compute(self, params, step)).values


class LegacyPeer(LegacyReplica, base.Peer):
    """A peer whose `gradient` returns tensors instead of a `Gradient`."""


def batch(role: Any, params: Tensors, step: int) -> Any:
    """Implement `Replica.batch`."""
    return role.model.gradient(params, role.data, batch_size=role.batch_size, step=step, seed=role.seed("batches"))


def steps(role: Any, params: Tensors, steps: range) -> tuple[Tensors, list[tuple[int, float]]]:
    """Implement `Replica.steps`: plain SGD along the gradients of `batch`."""
    done = []
    for step in steps:
        found = role.batch(params, step)
        lr = learn.lr_at(role.lr, step // role.local_steps + 1)
        params = (params - found.values * lr).replace(found.buffers)
        done.append((found.samples, found.loss))
    return params, done


async def batch_gradient(role: Any, params: Tensors, step: int) -> Gradient:
    """Implement `Replica.gradient` with an override of `batch`."""
    with role.busy():
        found: Gradient = await role.compute(role.batch, params, step, cost=min(role.batch_size, len(role.data)))
    role.unreported.append(Update(NO_TENSORS, found.samples, found.loss))
    require_finite(found.values, f"{role.id}: the gradient of step {step}")
    return found


async def descend(role: Any, params: Tensors, round: int) -> Any:
    """Implement `Replica.descend`, with the overrides of `steps` and `batch` if there are any."""
    if not is_overridden(role, "steps") and not is_overridden(role, "batch"):
        return await inherited_method(role, "run_local_steps")(params, round)
    numbers = range(round * role.local_steps, (round + 1) * role.local_steps)
    with role.busy():
        cost = min(role.batch_size, len(role.data)) * len(numbers)
        params, done = await role.compute(role.steps, params, numbers, cost=cost)
    role.unreported += [Update(NO_TENSORS, samples, loss) for samples, loss in done]
    return require_finite(params, f"{role.id}: the model after the steps of round {round}")


async def received(role: Any, round: int) -> Any:
    """Implement `DPSGDNode.received(round)`."""
    found = await role.collected(round)
    valid = await role.averageable({who: shared.params for who, shared in found.items()}, role.params, round + 1)
    return {who: found[who] for who in valid}


def merge_aged(role: Any, params: Tensors, received: Mapping[rc.RoleId, gossip.AgedModel]) -> Tensors:
    """Implement `GossipNode.merge` as a plain function."""
    for who, other in received.items():
        alike(other.params, params, who)
    result = gossip.merged(gossip.AgedModel(params, role.state.age), list(received.values()))
    role.state.age = result.age
    return result.params


def merge_pair(role: Any, other: rc.RoleId, theirs: Tensors) -> None:
    """Implement `ExchangeAggregator.merge` as a plain function."""
    role.state.params = Tensors.mean([role.params, alike(theirs, role.params, other)])


async def add_change(role: Any, change: Tensors) -> Any:
    """Implement `ExchangeAggregator.add(change)`."""
    async with role.changing:
        role.state.params = role.params + change
        return role.state.params


def call_with_change(add: Callable[..., Any], before: Tensors, after: Tensors | None = None) -> Any:
    """Call an override of `add(change)`; an old caller has passed the change as `before`."""
    return add(before if after is None else after - before)


async def sum_group(role: Any, group: list[rc.RoleId]) -> GroupSum:
    """Implement `GroupAggregator.summed`."""
    return to_sum(await inherited_method(role, "averaged")(group))


async def mean_of_total(role: Any, step: int, group: list[rc.RoleId]) -> wagma.GroupMean:
    """Implement `GroupAggregator.mean` with an override of `total`."""
    total = await role.total(step, group)
    return wagma.GroupMean(total.params / len(total.steps), total.steps)


async def average_group(role: Any, group: list[rc.RoleId]) -> wagma.GroupMean:
    """Implement `GroupAggregator.averaged` with an override of `summed`."""
    total = await role.summed(group)
    return wagma.GroupMean(total.params / len(total.steps), total.steps)


def merge_sum(role: Any, trained: Tensors, total: GroupSum | wagma.GroupMean, round: int) -> Tensors:
    """Implement `WAGMAWorker.merge` as a plain function of the group's sum."""
    total = to_sum(total) if isinstance(total, wagma.GroupMean) else total
    if total.steps[role.group.id] == round:
        return total.params / len(total.steps)
    return (total.params + trained) / (len(total.steps) + 1)


def call_with_sum(merge: Callable[..., Any], trained: Tensors, mean: wagma.GroupMean, round: int) -> Any:
    """Call an override of `WAGMAWorker.merge` that takes the group's sum."""
    return merge(trained, to_sum(mean), round)
