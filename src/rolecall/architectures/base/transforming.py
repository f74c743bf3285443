"""How roles apply the option `transforms`."""

from __future__ import annotations

import math
import threading
from collections import Counter
from contextlib import nullcontext
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

import msgspec
import numpy as np
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.host import merging, warn_of_lost_state, warn_once
from rolecall.core import notices
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.randomness import is_packaged
from rolecall.core.role import OptionalState
from rolecall.core.tensor_casts import KEEP_FLOAT32, cast_to_float32, cast_to_spec, has_half_precision
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Update
from rolecall.learn.transforms import Stage, Transform, TransformContext
from rolecall.learn.user_parts import call_part, watch_attributes

Sent = TypeVar("Sent", Update, Gradient)
_TURNS = WeakKeyDictionary[type[Transform], threading.RLock]()
"""A lock for each class of the user's: large models are transformed in threads, and its calls may share a module."""


class TransformState(msgspec.Struct):
    """The `context.state` of each transform and stage; `params` says that it is no model."""

    params: None = None
    tensors: dict[str, dict[str, Tensors]] = {}
    numbers: dict[str, dict[str, bool | int | float]] = {}
    announced: tuple[int, str] | None = None
    """In an aggregator, the round in progress and the name of its model, which a move must not lose."""


class Transforming(rc.Extension):
    """Extends a role whose class lists `transform_stages`: holds the transforms, and their state."""

    update_transforms: list[Transform] = rc.element()
    absent_stages: list[str] | None = rc.element(optional=True)
    """The stages that no role has, and those of the roles that the builder has not given the transforms."""
    transform_state = OptionalState(TransformState)

    def _check_elements(self) -> None:
        super()._check_elements()
        for each in self.update_transforms:
            if added := set(each.list_stages()).intersection(self.absent_stages or ()):
                problem = f"the stage `{min(added)}` of {type(each).__name__} was chosen after building"
                raise ConfigError("transforms", problem, hint="Build the application again")

    def _apply_transforms(self, stage: Stage, change: Tensors, step: int, is_own: bool, **known: Any) -> Tensors:
        mark_applied(self, stage)
        kept, first, culprit = self.transform_state, change, None
        is_common = stage == "on_result" and not is_own  # the members of a group share one result
        # A role that trains several models names that of each client, to keep them apart.
        model = getattr(self, "_transformed_models", {}).get(known["client"], "")
        if kept.announced is not None and stage == "on_result":
            step, model = kept.announced
            known["round"] = step
        for label, transform in self._label_transforms(stage).items():
            key, where = f"{label} {model} {stage}", f"{self.id}: {type(transform).__name__}.{stage}"
            state: dict[str, Any] = {**kept.tensors.get(key, {}), **kept.numbers.get(key, {})}
            draw = self.common_rng if is_common else self.rng
            rng = draw(f"transform {label}{model} {stage} {known['client']}", step)
            context = TransformContext(state=state, rng=rng, **known)
            given, change = change, _call_transform(transform, stage, change, context, where)
            if change is not given and not change.isfinite() and given.isfinite():
                culprit = type(transform).__name__
            state = {name: value.item() if isinstance(value, np.generic) else value for name, value in state.items()}
            if odd := [name for name in state if not isinstance(cast(object, name), str)]:
                raise CallerError(f"{where}: context.state has the key {odd[0]!r}, which cannot be kept. Use a string.")
            if odd := [name for name, value in state.items() if not isinstance(value, Tensors | int | float)]:
                raise CallerError(f"{where}: context.state[{odd[0]!r}] cannot be kept. Store rc.Tensors or a number.")
            if state and not (given.isfinite() and change.isfinite()) and not all(map(_is_finite, state.values())):
                continue  # one bad batch must not spoil all later rounds
            if state or key in kept.tensors:
                kept.tensors[key] = {name: value for name, value in state.items() if isinstance(value, Tensors)}
                kept.numbers[key] = {name: value for name, value in state.items() if not isinstance(value, Tensors)}
        if culprit is None or change.isfinite():
            return change
        problem = f"`{stage}` of {culprit} returned NaN or infinite values in round {known['round']}"
        hint = "If it divides by a norm, note that a change can be zero"
        if is_common:
            raise CallerError(f"{self.id}: {problem}. {hint}.")
        # The receiver of an update excludes it, but cannot name the transform.
        warn_once(self, stage, "%s%s. %s.", problem, ", which count as no change" if is_own else "", hint)
        return first * 0 if is_own else change

    def _label_transforms(self, stage: Stage) -> dict[str, Transform]:
        """Return the transforms of a stage, by a label that outlasts the addition of other classes."""
        found: dict[str, Transform] = {}
        counts = Counter[str]()
        for transform in self.update_transforms:
            if stage in transform.list_stages():
                counts[name := type(transform).__name__] += 1
                found[f"{name}#{counts[name]}"] = transform
        for key in list(self.transform_state.tensors):
            if key.endswith(stage) and (label := key.partition(" ")[0]) not in found:
                warn_once(self, label, "the saved context.state of %s is not used: transforms= has changed", label)
        return found


def _call_transform(
    transform: Transform, stage: Stage, change: Tensors, context: TransformContext, where: str
) -> Tensors:
    """Return a transform's result with the spec of `change`; `change` itself if it is returned."""
    is_users = not is_packaged(type(transform))
    # A user's code would read raw bits of bfloat16, which numpy lacks, and squares of float16 underflow.
    given = cast_to_float32(change) if is_users else change
    with _TURNS.setdefault(type(transform), threading.RLock()) if is_users else nullcontext():
        warn_of_changes = watch_attributes(transform)
        found: object = call_part(transform, "Use context.rng", getattr(transform, stage), given, context)
        warn_of_changes()
    hint = "Return rc.Tensors of the same names and shapes, as change.like(vector) does."
    if not isinstance(found, Tensors):
        hint += " A transform cannot exclude an update; a rule (rule=) can." if found is None else ""
        raise CallerError(f"{where} returned a {type(found).__name__}. {hint}")
    if found is given:
        return change
    expected, shapes = ({entry.name: list(entry.shape) for entry in each.spec} for each in (change, found))
    for name in expected | shapes:
        if (one := expected.get(name)) != (other := shapes.get(name)):
            raise CallerError(f"{where}: expected {name!r} of shape {one}, found {other}. {hint}")
    return cast_to_spec(found, change.spec)


def _is_finite(value: Tensors | float) -> bool:
    return value.isfinite() if isinstance(value, Tensors) else math.isfinite(value)


def has_transforms(role: rc.Role, stage: Stage) -> bool:
    """Return whether a role has a transform that acts in a stage."""
    if not isinstance(role, Transforming) or stage not in getattr(role, "transform_stages", ()):
        return False
    return any(stage in transform.list_stages() for transform in role.update_transforms)


async def transform_change(
    role: rc.Role,
    stage: Stage,
    values: Tensors,
    start: Tensors | None = None,
    *,
    round: int,
    samples: int,
    client: rc.RoleId | None = None,
    is_gradient: bool = False,
    step: int | None = None,
    is_own: bool = False,
) -> Tensors:
    """Return `values` after the role's transforms of a stage; the same object if there are none, or none changes it.

    Args:
        values: a change or a gradient; or, with `start`, a model whose difference from `start` is transformed.
        client: whose values they are; in `on_client`, the role's own.
        step: tells apart the random numbers of several calls in one round.
        is_own: the change goes only into the role's own model, so it is dropped if a transform makes it NaN.
    """
    if not isinstance(role, Transforming) or not has_transforms(role, stage):
        return values
    source = role.id if stage == "on_client" else client
    known = {"round": round, "client": source and source.home, "samples": samples, "is_gradient": is_gradient}

    def apply() -> Tensors:
        origin = None if start is None else start.only("trained")
        whole = values if start is None else values.of_spec(start.spec, f"{role.id}: the model to transform")
        before = whole.only("trained") if origin is None else whole.only("trained") - origin
        after = role._apply_transforms(stage, before, round if step is None else step, is_own, **known)  # pyright: ignore[reportPrivateUsage]
        return values if after is before else whole.replace(after if origin is None else _add_change(origin, after))

    transformed = await merging(role, values, apply)
    if stage != "on_result" or is_own:  # a worker of a group downloads the state of a common result
        warn_of_lost_state(role, keeps_state(role, stage))
    return transformed


def _add_change(origin: Tensors, change: Tensors) -> Tensors:
    moved = origin + change
    if has_half_precision(origin) and (moved - origin).distance(change) > change.norm() / 2:
        problem = "rounding to the model's half precision alters a transformed change by more than half"
        notices.warn_once(f"transforms: {problem}. {KEEP_FLOAT32}.")
    return moved


async def transform_result(
    role: rc.Role, stage: Stage, result: Sent, start: Tensors, round: int, client: rc.RoleId | None = None
) -> Sent:
    """Return an update or a gradient that was computed from the model `start`, after the transforms of a stage."""
    known: dict[str, Any] = {"round": round, "samples": result.samples, "client": client}
    if isinstance(result, Gradient):
        values = await transform_change(role, stage, result.values, is_gradient=True, **known)
        return result if values is result.values else structs.replace(result, values=values)
    params = await transform_change(role, stage, result.params, start, **known)
    return result if params is result.params else structs.replace(result, params=params)


def keeps_state(role: rc.Role, stage: Stage) -> bool:
    """Return whether a transform has kept anything in its `context.state` of a stage."""
    return isinstance(role, Transforming) and any(key.endswith(stage) for key in role.transform_state.tensors)


def forget_state(role: rc.Role, stage: Stage) -> None:
    """Remove what the transforms have kept in a stage."""
    kept = cast(Transforming, role).transform_state
    for key in [key for key in kept.tensors if key.endswith(stage)]:
        del kept.tensors[key], kept.numbers[key]


def require_transformed(role: rc.Role, *stages: Stage, reset: bool = False) -> None:
    """Raise `ConfigError` if a role has done work without the transforms of these stages, as an override can.

    With `reset`, the next call looks only at the work after this one.
    """
    applied: set[str] = vars(role).setdefault("_applied_stages", set())
    for stage in stages:
        if has_transforms(role, stage) and stage not in applied:
            problem = f"an override bypasses `{stage}` of {role.id}"
            raise ConfigError("transforms", problem, hint="Call the overridden method with super(), or remove it")
    applied -= set(stages if reset else ())


def mark_applied(role: rc.Role, stage: Stage) -> None:
    """Record for `require_transformed` that a role has passed through a stage."""
    vars(role).setdefault("_applied_stages", set()).add(stage)
