"""Merge the updates of many into one: validation, weighted averages, and rules that tolerate faulty updates."""

from __future__ import annotations

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Literal, Protocol, SupportsFloat, TypeAlias, TypeVar, cast, runtime_checkable

import msgspec
import numpy as np
from msgspec import structs

from rolecall.core.annotations import type_name
from rolecall.core.errors import CallerError, ConfigError, WrongType, nearest
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensor_casts import KEEP_FLOAT32, cast_to_float32, cast_to_spec, has_half_precision
from rolecall.core.tensors import Tensors, find_not_finite
from rolecall.learn.metrics import mean_metrics, metrics_fault
from rolecall.learn.model import Gradient, Update
from rolecall.learn.user_parts import call_part

__all__ = (
    "Bulyan", "FedAdagrad", "FedAdam", "FedAvgM", "FedYogi", "InvalidUpdate", "Krum", "Median", "OptimizerState",
    "Rule", "ServerOptimizer", "TrimmedMean", "WeightedMean", "discount", "mean_gradient", "split_updates",
    "validate_updates", "weighted_mean",
)  # fmt: skip

_OWN_GENERATOR: Final = "Use a generator of your own, with a seed"

K = TypeVar("K", bound=str)
U = TypeVar("U", Update, Gradient)


class InvalidUpdate(CallerError):
    """Raised when an update cannot be averaged; names the role it came from."""

    def __init__(self, role: str, problem: str) -> None:
        super().__init__(f"{role}: its update cannot be averaged: {problem}")
        self.role = role


def validate_updates(updates: Mapping[K, U], like: Tensors) -> dict[K, U]:
    """Return the updates if all can be averaged with the model `like`; otherwise raise `InvalidUpdate`."""
    valid, invalid = split_updates(updates, like)
    for role in invalid:
        raise invalid.pop(role)  # a variable that kept it would form a cycle with this frame
    return valid


def split_updates(updates: Mapping[K, U], like: Tensors) -> tuple[dict[K, U], dict[K, InvalidUpdate]]:
    """Return the updates that can be averaged with the model `like`, and an error for each of the others.

    An update is invalid if it has another type or spec, an infinite or NaN value, or no samples. Valid updates get the
    parts of `like`, which a client's own code may have dropped.
    """
    valid, invalid = dict[K, U](), dict[K, InvalidUpdate]()
    for role, update in updates.items():
        if (problem := update_fault(update, like)) is not None:
            invalid[role] = InvalidUpdate(role, problem)
            continue
        params: Tensors = getattr(update, "params", like)  # a gradient is added to a model that knows its parts
        same = params.spec == like.spec
        valid[role] = update if same else structs.replace(update, params=params.of_spec(like.spec, "its tensors"))
    return valid, invalid


def update_fault(update: Update | Gradient, like: Tensors) -> str | None:
    """Return why an update cannot be averaged, or None."""
    problem = _wrong_type(update)
    if problem is not None:
        return problem
    values, buffers = (update.params, None) if isinstance(update, Update) else (update.values, update.buffers)
    try:
        values.require_spec(like.spec, "its tensors")
        if buffers:
            buffers.require_spec(tuple(entry for entry in like.spec if entry.name in buffers), "its buffers")
    except WrongType as error:
        return str(error)
    if not update.samples >= 1:
        return f"it has {update.samples} samples"
    for found in (values, update.extra if isinstance(update, Update) else buffers):
        if found and not found.isfinite():
            name = find_not_finite(found)
            is_float16 = found[name].dtype == np.float16
            hint = " (float16 overflows easily, especially with Adam; try bfloat16 or float32)" if is_float16 else ""
            if name in like.only("statistics") and np.isinf(like.select({name: name}).flat).all():
                hint = " (it was infinite before, as in an unused observer; leave it out of exchange=)"
            return f"tensor {name!r} holds values that are infinite or not a number{hint}"
    if update.loss is not None and not math.isfinite(update.loss):
        cause = " (training on batches without labels can cause that; see Objective.needs_labels)"
        hint = cause if math.isnan(update.loss) else ""
        return f"its loss is {update.loss}{hint}"
    return metrics_fault(update.metrics) if isinstance(update, Update) else None


def _wrong_type(update: object) -> str | None:
    """Return what is not of its declared type: between roles of one process nothing else checks it."""
    if not isinstance(update, (Update, Gradient)):
        return f"it is of type {type_name(type(update))}, not an Update or a Gradient"
    is_update = isinstance(update, Update)
    tensors = ("params", "extra") if is_update else ("values", "buffers")
    number = (int, float, SupportsFloat)  # the protocol last: it takes longer than all the rest
    wanted: dict[str, Any] = {**dict.fromkeys(tensors, Tensors), "samples": number, "loss": (type(None), *number)}
    odd = [name for name, kind in wanted.items() if not isinstance(getattr(update, name), kind)]
    if not odd:
        return None
    expected = "rc.Tensors" if odd[0] in tensors else "a number"
    return f"expected {expected} as its `{odd[0]}`, found {type_name(type(getattr(update, odd[0])))}"


# ------------------------------------------------------------------------------------------------------------ averages


def weighted_mean(updates: Iterable[Update]) -> Tensors:
    """Return the mean of the updates' parameters, weighted by their samples (FedAvg; McMahan et al. 2017).

    It sums in the given order, so the result is reproducible. Raises `CallerError` if there are no updates, and
    `WrongType` if they belong to different models.
    """
    if not (items := list(updates)):
        cure = "If a rule has rejected all updates, filter them in the aggregator's `merged`, which can return `params`"
        raise CallerError(f"weighted_mean: there is nothing to average. {cure}.")
    return Tensors.mean((item.params for item in items), [item.samples for item in items])


def mean_gradient(gradients: Iterable[Gradient], *, equal: bool = False) -> Gradient:
    """Return the mean of gradients and their buffers, weighted by samples unless `equal` is set.

    It sums in the given order. The loss is the mean over all samples.
    """
    items = list(gradients)
    samples = [item.samples for item in items]
    weights = None if equal else samples
    return Gradient(
        values=Tensors.mean((item.values for item in items), weights),
        samples=sum(samples),
        loss=mean_metrics(items).get("loss"),
        buffers=Tensors.mean((item.buffers for item in items), weights),
    )


# ----------------------------------------------------------------------------------------------------------- staleness

Discount: TypeAlias = Literal["constant", "polynomial", "hinge"]
DISCOUNT_A: Final = 0.5
DISCOUNT_B: Final = 4


def discount(
    staleness: int, how: Discount | str = "polynomial", *, a: float = DISCOUNT_A, b: int = DISCOUNT_B
) -> float:
    """Return the factor, 1 for a fresh update, for one that is `staleness` versions old.

    `constant` is 1; `polynomial` is (1 + staleness)^-a; `hinge` is 1 up to `b` and 1 / (a (staleness - b) + 1)
    beyond (FedAsync, section 5.2).
    """
    if staleness < 0:
        raise CallerError(f"staleness is {staleness}: an update cannot start from a future version of the model.")
    match how:
        case "constant":
            return 1.0
        case "polynomial":
            return float((1 + staleness) ** -a)
        case "hinge":
            return 1.0 if staleness <= b else 1.0 / (a * (staleness - b) + 1)
        case other:
            hint = f"Choose one of constant, polynomial, hinge.{nearest(other, ('constant', 'polynomial', 'hinge'))}"
            raise ConfigError("staleness", f"there is no discount {other!r}", hint=hint)


# --------------------------------------------------------------------------------------------------------------- rules

Weighting: TypeAlias = Literal["samples", "equal", "loss"]
_WEIGHTINGS = ("samples", "equal", "loss")


@runtime_checkable
class Rule(Protocol):
    """An aggregation rule: it merges updates of equal spec into one model, in the given order."""

    def __call__(self, updates: Sequence[Update]) -> Tensors: ...


class WeightedMean:
    """The mean, weighted by samples (FedAvg), equally, or by the inverse of the training loss.

    Weighting by loss raises `CallerError` for a negative loss. It ignores the number of samples, so a tiny client that
    fits its data perfectly gets nearly all the weight.
    """

    def __init__(self, weighting: Weighting = "samples") -> None:
        if weighting not in _WEIGHTINGS:
            hint = f"Choose one of {', '.join(_WEIGHTINGS)}.{nearest(weighting, _WEIGHTINGS)}"
            raise ConfigError("WeightedMean", f"there is no weighting {weighting!r}", hint=hint)
        self.weighting: Weighting = weighting

    def __call__(self, updates: Sequence[Update]) -> Tensors:
        return Tensors.mean([update.params for update in updates], map(self.weight, updates))

    def weight(self, update: Update) -> float:
        """Return the weight of an update in the mean."""
        if self.weighting != "loss":
            return update.samples if self.weighting == "samples" else 1.0
        loss = update.loss
        if loss is None or loss < 0:
            raise CallerError(f"WeightedMean('loss'): a loss is {loss}, and only losses of 0 or more give weights.")
        return 1.0 / max(loss, 1e-8)


class Median:
    """The coordinate-wise median (Yin et al. 2018), which tolerates fewer than half of the updates being faulty.

    Raises `ConfigError` for fewer than three updates.
    """

    def __call__(self, updates: Sequence[Update]) -> Tensors:
        _require_three("Median", updates)
        return median([update.params for update in updates])


class TrimmedMean:
    """The coordinate-wise mean without the largest and the smallest fraction `share` of the values (Yin et al. 2018).

    A fraction above 0 trims at least one value at each end. Raises `ConfigError` if no value is left.
    """

    def __init__(self, share: float = 0.1) -> None:
        if not 0 <= share < 0.5:
            raise ConfigError("TrimmedMean", f"share is {share}", hint="It must be at least 0 and below 0.5")
        self.share = share

    def __call__(self, updates: Sequence[Update]) -> Tensors:
        if self.share:
            _require_three("TrimmedMean", updates)
        return trimmed_mean([update.params for update in updates], self.share)


class Krum:
    """The update nearest to its neighbours (Blanchard et al. 2017), or the mean of the `chosen` nearest (Multi-Krum).

    It tolerates `faulty` of n updates if n >= 2 * faulty + 3. Raises `ConfigError` for fewer updates, or if `chosen` is
    so large that it must include a faulty one. Distances use only trained tensors; buffers, such as running statistics,
    are the median of all updates.
    """

    def __init__(self, faulty: int = 1, chosen: int = 1) -> None:
        if faulty < 0 or chosen < 1:
            raise ConfigError("Krum", f"faulty={faulty}, chosen={chosen}", hint="Give faulty >= 0 and chosen >= 1")
        self.faulty, self.chosen = faulty, chosen

    def __call__(self, updates: Sequence[Update]) -> Tensors:
        models = [update.params for update in updates]
        scores = krum_scores(models, self.faulty)
        if self.chosen > (most := len(models) - self.faulty):
            problem = f"{self.chosen} chosen of {len(models)} updates include a faulty one"
            raise ConfigError("Krum", problem, hint=f"Choose {most} at most")
        best = sorted(np.argsort(scores, kind="stable")[: self.chosen])
        buffers = median([model.only("statistics", "counter") for model in models])
        return Tensors.mean([models[at] for at in best]).replace(buffers)


class Bulyan:
    """Repeated Krum, followed by the mean of the values nearest to the median (El Mhamdi et al. 2018).

    It tolerates `faulty` of n updates if n >= 4 * faulty + 3, and raises `ConfigError` for fewer. Krum selects n - 2 *
    faulty updates; for each coordinate, the n - 4 * faulty values nearest to their median are averaged. Buffers are
    treated as in `Krum`. In the last selections, the two nearest updates can tie, and the earlier one is chosen.
    """

    def __init__(self, faulty: int = 1) -> None:
        if faulty < 0:
            raise ConfigError("Bulyan", f"faulty is {faulty}", hint="Give 0 or more")
        self.faulty = faulty

    def __call__(self, updates: Sequence[Update]) -> Tensors:
        models = [update.params for update in updates]
        _require_count("Bulyan", len(models), self.faulty, 4 * self.faulty + 3)
        squares = Tensors._squared_distances(models)
        left, picked = list(range(len(models))), list[Tensors]()
        while len(left) > 2 * self.faulty:
            scores = _sum_nearest(squares[np.ix_(left, left)], max(1, len(left) - self.faulty - 2))
            picked.append(models[left.pop(int(np.argmin(scores)))])
        buffers = median([model.only("statistics", "counter") for model in models])
        return _reduce(picked, self._average_near_median).replace(buffers)

    def _average_near_median(self, rows: Array) -> Array:
        nearest_first = np.argsort(np.abs(rows - np.median(rows, axis=0)), axis=0, kind="stable")
        return np.asarray(np.take_along_axis(rows, nearest_first[: len(rows) - 2 * self.faulty], axis=0).mean(axis=0))


def apply_rule(rule: Rule, updates: Sequence[Update], like: Tensors | None = None) -> Tensors:
    """Return the result of a rule; raise `CallerError` if a user's rule turns finite updates into NaN or infinity.

    `like` is the model, if the updates may have other dtypes.
    """
    models = [update.params for update in updates]
    result = call_part(rule, _OWN_GENERATOR, rule, updates)
    if not is_packaged(rule):
        result = match_layout(result, like or models[0]) if models else result
        _require_finite(rule, result, models)
        who, known = getattr(rule, "__name__", type(rule).__name__), [like or (), *models]
        warn_of_changed_constants(who, result, models)
        if added := [name for name in result if not any(name in each for each in known)]:
            cure = "Return only the updates' names, without frozen or personal layers and tied copies"
            warn_once(f"{who} returns {added[0]!r}, which no update has. {cure}.", key=f"names of {who}")
    return keep_parts(result, models[0] if models else None)


def match_layout(model: Tensors, like: Tensors) -> Tensors:
    """Return a user's model in the order and dtypes of `like`, if it has the same names and shapes."""
    if not isinstance(cast(object, model), Tensors) or model.spec == like.spec:
        return model
    own, wanted = ([entry.signature for entry in each.spec] for each in (model, like))
    shapes = [{entry.name: entry.shape for entry in each.spec} for each in (model, like)]
    return cast_to_spec(model, like.spec) if own != wanted and shapes[0] == shapes[1] else model


def keep_parts(model: Tensors, earlier: Tensors | None) -> Tensors:
    """Return a model with the parts of an earlier one if it has none, as after `Tensors(net.state_dict())`.

    Its running statistics would otherwise be clipped, compressed and stepped like weights.
    """
    if earlier is None or not isinstance(cast(object, model), Tensors) or model.spec == earlier.spec:
        return model
    is_lost = {entry.part for entry in model.spec} == {"trained"} != {entry.part for entry in earlier.spec}
    shapes = [{entry.name: entry.signature for entry in each.spec} for each in (model, earlier)]
    return earlier.replace(model) if is_lost and shapes[0] == shapes[1] else model


def warn_of_changed_constants(who: str, result: Tensors, models: Sequence[Tensors]) -> None:
    """Warn if a rule changes a mask or indices. They cannot be restored: a rule that prunes does so on purpose."""
    for name in (entry.name for entry in result.spec if "float" not in entry.dtype):
        if name.endswith("num_batches_tracked") or not models or not all(name in model for model in models):
            continue
        first = models[0][name]
        if not np.array_equal(result[name], first) and all(np.array_equal(each[name], first) for each in models):
            cure = "Sums and products round integers and booleans; if that is the cause, average with Tensors.mean"
            warn_once(f"{who} changes {name!r}, which is equal in all updates. {cure}.", key=f"constants of {who}")


def _require_finite(part: object, result: Tensors, inputs: Sequence[Tensors]) -> Tensors:
    name = getattr(part, "__name__", type(part).__name__)
    if not isinstance(cast(object, result), Tensors):
        cure = "Return the model as rc.Tensors, as weighted_mean(updates) and rc.Tensors(state_dict) do"
        raise CallerError(f"{name} returned a value of type {type(result).__name__}. {cure}.")
    if result.isfinite() or not all(each.isfinite() for each in inputs):
        return result
    hint = "If it divides by a norm or a distance, note that these can be zero"
    hint = "Lower its learning rate" if is_packaged(part) else hint
    raise CallerError(f"{name} returned NaN or infinite values. {hint}.")


def count_needed_updates(rule: Rule) -> int:
    """Return the fewest updates that a rule merges; 1 for rules that are not known to need more."""
    if isinstance(rule, Krum):
        return max(2 * rule.faulty + 3, rule.chosen + rule.faulty)
    if isinstance(rule, Bulyan):
        return 4 * rule.faulty + 3
    return 3 if type(rule) is Median or (type(rule) is TrimmedMean and rule.share) else 1


def count_tolerated(rule: Rule, count: int) -> int:
    """Return how many faulty updates of `count` a rule tolerates; 0 for rules that are not known to be robust."""
    if isinstance(rule, Krum | Bulyan):
        return rule.faulty
    if isinstance(rule, TrimmedMean):
        return _count_trimmed(count, rule.share)
    return (count - 1) // 2 if isinstance(rule, Median) else 0


def adapt_rule(rule: Rule, count: int, expected: int) -> Rule | None:
    """Return the rule for the `count` updates that have arrived of `expected`.

    It tolerates as many faulty updates as `rule` does among all, or else as many as `count` allows. Returns None if
    too few are left for `rule`, and more are missing than it tolerates.
    """
    tolerated, is_short = count_tolerated(rule, expected), count < count_needed_updates(rule)
    if is_short and expected - count > tolerated:
        return None
    adapted = copy.copy(rule) if isinstance(rule, Krum | Bulyan | TrimmedMean) else rule
    if isinstance(adapted, Krum) and is_short:
        adapted.faulty = min((count - 3) // 2, count - adapted.chosen)
    elif isinstance(adapted, Bulyan) and is_short:
        adapted.faulty = (count - 3) // 4
    elif is_short:
        return WeightedMean("equal")  # the median of two values is their mean
    elif isinstance(adapted, TrimmedMean) and tolerated > count_tolerated(rule, count):
        adapted.share = min(tolerated, (count - 1) // 2) / count
    else:
        return rule
    return adapted


def median(models: Sequence[Tensors]) -> Tensors:
    """Return the median of every value; of an even number of models, the mean of the middle two."""
    return _reduce(models, lambda rows: np.median(rows, axis=0))


def trimmed_mean(models: Sequence[Tensors], share: float) -> Tensors:
    """Return the mean of every value without the `floor(share * n)` smallest and as many largest of them.

    For a share above 0 that is one at least, of three and more.
    """
    cut = _count_trimmed(len(models), share)
    return _reduce(models, lambda rows: np.sort(rows, axis=0)[cut : len(rows) - cut].mean(axis=0))


def _reduce(models: Sequence[Tensors], average: Callable[[Array], Array]) -> Tensors:
    """Like `Tensors.reduce`, but keep the -0.0 that marks an unused parameter's gradient; numpy's means drop it."""

    def average_with_sign(rows: Array) -> Array:
        found = np.array(average(rows))
        zeros = np.flatnonzero(found == 0)
        found[zeros[np.signbit(rows[:, zeros]).all(axis=0)]] = -0.0
        return found

    return Tensors.reduce(models, average_with_sign)


def _count_trimmed(count: int, share: float) -> int:
    exact = share * count
    cut = round(exact) if math.isclose(exact, round(exact)) else math.floor(exact)  # 0.29 * 100 is 28.999...
    return min(max(cut, 1 if share else 0), (count - 1) // 2)


def krum_scores(models: Sequence[Tensors], faulty: int) -> list[float]:
    """Return for each model the sum of its squared distances to the n - faulty - 2 nearest others.

    Raises `ConfigError` for fewer than 2 * faulty + 3 models: they prove nothing.
    """
    _require_count("Krum", len(models), faulty, 2 * faulty + 3)
    return _sum_nearest(Tensors._squared_distances(models), len(models) - faulty - 2)


def _sum_nearest(squares: Array, neighbours: int) -> list[float]:
    nearest_first = np.sort(squares, axis=1)[:, 1:]  # the first is the model itself
    return [float(total) for total in nearest_first[:, :neighbours].sum(axis=1)]


def _require_count(rule: str, count: int, faulty: int, least: int) -> None:
    if count < least:
        raise ConfigError(rule, f"{count} updates cannot tolerate {faulty} faulty ones", hint=f"Give {least}")


def _require_three(rule: str, updates: Sequence[Update]) -> None:
    if 0 < len(updates) < 3:
        hint = "Select three or more clients in each round, or use WeightedMean"
        raise ConfigError(rule, f"a single faulty update of {len(updates)} would decide", hint=hint)


# ---------------------------------------------------------------------------------------------------- server optimizers


_NORM_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


class OptimizerState(msgspec.Struct, frozen=True):
    """The state of a server optimizer: the steps taken, the momentum and the second moment."""

    steps: int = 0
    momentum: Tensors | None = None
    second: Tensors | None = None


@runtime_checkable
class ServerOptimizer(Protocol):
    """Computes the next global model from the current one and the aggregate of the clients' models."""

    def step(self, params: Tensors, mean: Tensors, state: OptimizerState) -> tuple[Tensors, OptimizerState]:
        """Return the next model and state; `params` and `mean` have the same spec."""
        ...


def step_trained(
    optimizer: ServerOptimizer, params: Tensors, mean: Tensors, state: OptimizerState
) -> tuple[Tensors, OptimizerState]:
    """Step only the trained tensors; a user's optimizer could otherwise make a running variance negative."""
    trained = params.only("trained"), mean.only("trained")
    if has_half_precision(trained[0]):
        problem = "gets the mean after it is rounded to the model's half precision, so it misses small changes"
        warn_once(f"{type(optimizer).__name__} {problem}. {KEEP_FLOAT32}.")
    found: object = call_part(optimizer, _OWN_GENERATOR, optimizer.step, *trained, state)
    where = f"{type(optimizer).__name__}.step"
    if not isinstance(found, tuple | list) or len(found) != 2:
        raise CallerError(f"{where} returned a value of type {type(found).__name__}. Return the model and the state.")
    moved, state = found
    if type(state) not in (OptimizerState, type(None)):
        cure = "Keep further values in attributes, and give the optimizer state_dict() and load_state_dict()"
        warn_once(f"{where} returns a {type(state).__name__}, but checkpoints hold only an OptimizerState. {cure}.")
    if isinstance(moved, Tensors) and moved.spec != trained[0].spec:
        # The optimizer has not seen the statistics of BatchNorm, so those in its module's `state_dict()` are outdated.
        names = {name: name for name in moved if name in trained[0] or not name.endswith(_NORM_STATISTICS)}
        moved = match_layout(moved.select(names), mean.select(names))
    return mean.replace(_require_finite(optimizer, moved, [params, mean])), state


class _Optimizer(ABC):
    """Leaves to derived classes what is trained."""

    def step(self, params: Tensors, mean: Tensors, state: OptimizerState) -> tuple[Tensors, OptimizerState]:
        """Return the next model and state."""
        mean = mean.of_spec(params.spec, f"{type(self).__name__}: the mean")
        trained = params.only("trained")
        # In half precision, moments underflow or stall. Older checkpoints hold them that way.
        momentum, second = (each and cast_to_float32(each) for each in (state.momentum, state.second))
        state = msgspec.structs.replace(state, momentum=momentum, second=second)
        moved, state = self._step(cast_to_float32(trained), cast_to_float32(mean.only("trained")), state)
        return mean.replace(cast_to_spec(moved, trained.spec)), state

    @abstractmethod
    def _step(self, params: Tensors, mean: Tensors, state: OptimizerState) -> tuple[Tensors, OptimizerState]: ...


class FedAvgM(_Optimizer):
    """Momentum on the server (Hsu et al. 2019): `m = beta m + (mean - w)`, `w = w + lr m`."""

    def __init__(self, lr: float = 1.0, beta: float = 0.9) -> None:
        _require_rate("FedAvgM", lr, beta)
        self.lr, self.beta = lr, beta

    def _step(self, params: Tensors, mean: Tensors, state: OptimizerState) -> tuple[Tensors, OptimizerState]:
        change = mean - params
        momentum = change if state.momentum is None else state.momentum * self.beta + change
        return params + momentum * self.lr, OptimizerState(state.steps + 1, momentum)


class _Adaptive(_Optimizer):
    """Base of FedAdagrad, FedAdam and FedYogi, which differ in how the second moment moves."""

    def __init__(self, lr: float = 0.1, beta1: float = 0.9, beta2: float = 0.99, tau: float = 1e-3) -> None:
        _require_rate(type(self).__name__, lr, beta1, beta2)
        if not tau > 0:
            raise ConfigError(type(self).__name__, f"tau is {tau}", hint="It must be positive")
        self.lr, self.beta1, self.beta2, self.tau = lr, beta1, beta2, tau

    def _step(self, params: Tensors, mean: Tensors, state: OptimizerState) -> tuple[Tensors, OptimizerState]:
        change = mean - params
        momentum = change * (1 - self.beta1)
        if state.momentum is not None:
            momentum = state.momentum * self.beta1 + momentum
        before = state.second or params * 0.0 + self.tau**2
        second = Tensors.reduce([before, change], self._second)
        moved = Tensors.reduce([params, momentum, second], self._moved)
        return moved, OptimizerState(state.steps + 1, momentum, second)

    def _moved(self, rows: Array) -> Array:
        params, momentum, second = rows
        return np.asarray(params + self.lr * momentum / (np.sqrt(second) + self.tau))

    @abstractmethod
    def _second(self, rows: Array) -> Array: ...


class FedAdagrad(_Adaptive):
    """Adagrad on the server: `v = v + d^2` where d is the change of the round (`beta1` 0 in the paper)."""

    def __init__(self, lr: float = 0.1, beta1: float = 0.0, tau: float = 1e-3) -> None:
        super().__init__(lr, beta1, 0.0, tau)

    def _second(self, rows: Array) -> Array:
        return np.asarray(rows[0] + rows[1] ** 2)


class FedAdam(_Adaptive):
    """Adam on the server, without bias correction: `v = beta2 v + (1 - beta2) d^2`."""

    def _second(self, rows: Array) -> Array:
        return np.asarray(self.beta2 * rows[0] + (1 - self.beta2) * rows[1] ** 2)


class FedYogi(_Adaptive):
    """Yogi on the server: `v = v - (1 - beta2) d^2 sign(v - d^2)`, which moves more slowly than Adam's."""

    def _second(self, rows: Array) -> Array:
        square = rows[1] ** 2
        return np.asarray(rows[0] - (1 - self.beta2) * square * np.sign(rows[0] - square))


def _require_rate(name: str, lr: float, *betas: float) -> None:
    if not 0 < lr < float("inf"):
        raise ConfigError(name, f"lr is {lr}", hint="It must be positive and finite")
    for beta in betas:
        if not 0 <= beta < 1:
            raise ConfigError(name, f"a beta is {beta}", hint="It must be at least 0 and below 1")
