"""Transforms: what happens to an update on its client, on the server, and to the result of a round."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final, Literal, TypeAlias, get_args

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_number, option
from rolecall.core.tensors import Tensors
from rolecall.learn.fields import WithFields

__all__ = ("ClipNorm", "Scale", "SignFlip", "Transform", "TransformContext")

Stage: TypeAlias = Literal["on_client", "on_server", "on_result"]
STAGES: Final[tuple[Stage, ...]] = get_args(Stage)


@dataclasses.dataclass(frozen=True)
class TransformContext:
    """What a transform knows about the change that it gets.

    Attributes:
        round: the round, from 1.
        client: the name of the node that computed the change, such as "client3"; None for the result of a round.
        samples: the weight of the change in a mean by samples: the size of a gradient's batch, or usually of the data.
        is_gradient: whether the change is a gradient, which points against the direction of the step.
        state: `Tensors` and numbers that the transform keeps for this stage on this role. They are checkpointed.
            If the state and the given or returned change hold NaN or infinite values, the earlier state is kept.
        rng: the transform's own generator for the run's seed, the stage, the client, the round and the receiver.
            Workers that hold one common model draw the same numbers in `on_result`.
    """

    round: int
    client: str | None
    samples: int
    is_gradient: bool
    state: dict[str, Tensors | float]
    rng: np.random.Generator


class Transform(WithFields):
    """Base class of transforms. Override any of the three methods; annotated attributes become arguments.

    Each method gets the change of the model's trained tensors, or their gradient, and returns one with the same names
    and shapes, in any dtypes; half precision is passed as float32. It may run in a worker thread. Keep values between
    calls in `context.state`, not in the object.
    """

    def on_client(self, change: Tensors, context: TransformContext) -> Tensors:
        """Return what a client sends, before privacy noise, masks and codecs are applied."""
        return change

    def on_server(self, change: Tensors, context: TransformContext) -> Tensors:
        """Return what the receiver combines, given one client's valid and decoded change."""
        return change

    def on_result(self, change: Tensors, context: TransformContext) -> Tensors:
        """Return the combined change that the server optimizer gets, or that is added to the model."""
        return change

    def list_stages(self) -> list[Stage]:
        """Return the stages in which the transform acts: by default, those whose methods it overrides."""
        return [stage for stage in STAGES if getattr(type(self), stage) is not getattr(Transform, stage)]


class ClipNorm(Transform):
    """Scales a change down to a Euclidean norm of at most `limit`, on the "server", the "client" or the "result"."""

    limit: float = option(1.0, above=0)
    on: Literal["client", "server", "result"] = option("server", choices=("client", "server", "result"))

    def on_server(self, change: Tensors, context: TransformContext) -> Tensors:
        norm = change.norm()
        return change if norm <= self.limit else change * (self.limit / norm)

    on_client = on_result = on_server

    def list_stages(self) -> list[Stage]:
        return [stage for stage in STAGES if stage == f"on_{self.on}"]


class _Attack(Transform):
    """Multiplies the changes of chosen clients by a factor."""

    clients: Sequence[str | int]
    factor: float = 1.0
    sign: ClassVar[int] = 1

    def __post_init__(self) -> None:
        given: Any = self.clients
        given = given.tolist() if hasattr(given, "tolist") else given  # as from rng.choice
        if isinstance(given, str | int) or not given:
            hint = 'Give a list of names or of numbers from 1, such as ["client1", "client2"] or [1, 2]'
            raise ConfigError(type(self).__name__, f"clients is {given!r}", hint=hint)
        self.clients = list(given)
        check_number(self, "factor", self.factor, "Give a finite number")

    def on_client(self, change: Tensors, context: TransformContext) -> Tensors:
        is_chosen = any(is_same_client(chosen, context.client or "") for chosen in self.clients)
        if not is_chosen:
            return change
        scaled = change * (self.sign * self.factor)
        if context.is_gradient and self.sign * self.factor < 0:  # -0.0 marks the gradient of an unused parameter
            return Tensors.reduce([change, scaled], lambda rows: np.where(rows[0] == 0, rows[0], rows[1]))
        return scaled


class SignFlip(_Attack):
    """An attack: these `clients`, given by name or by position from 1, send their change times `-factor`."""

    sign: ClassVar[int] = -1


class Scale(_Attack):
    """An attack: these `clients`, given by name or by position from 1, send their change times `factor`."""

    factor: float = 10.0


def is_same_client(chosen: str | int, node: str) -> bool:
    """Return whether a name or a number stands for a node such as "client3"."""
    return chosen == node or (not isinstance(chosen, str) and node[len(node.rstrip("0123456789")) :] == str(chosen))


def name_chosen_clients(transform: Transform, names: Sequence[str]) -> Transform:
    """Return a transform whose packaged attacks have each number replaced by the name at that position."""
    by_number = dict(enumerate(names, 1))

    def name(attack: _Attack) -> _Attack:
        for chosen in attack.clients:
            if not isinstance(chosen, str) and chosen not in by_number:
                hint = f"Give a site's name, or its position in clients=, from 1 to {len(names)}"
                raise ConfigError("transforms", f"there is no client {chosen!r}", hint=hint)
        named = copy.copy(attack)
        named.clients = [chosen if isinstance(chosen, str) else by_number[chosen] for chosen in attack.clients]
        return named

    return _replace_attacks(transform, name) if names else transform


def list_chosen_clients(transforms: Sequence[Transform]) -> list[str | int]:
    """Return the clients that the packaged attacks among these transforms, or in their attributes, name."""
    chosen: list[str | int] = []

    def note(attack: _Attack) -> _Attack:
        chosen.extend(attack.clients)
        return attack

    _replace_attacks([*transforms], note)
    return chosen


def _replace_attacks(value: Any, replace: Callable[[_Attack], _Attack], outer: tuple[int, ...] = ()) -> Any:
    """Return a value with each attack in it replaced; only the transforms and containers that change are copied."""
    if isinstance(value, _Attack):
        return replace(value)
    if id(value) in outer or not (isinstance(value, Transform) or type(value) in (dict, list, tuple)):
        return value
    given: Any = vars(value) if isinstance(value, Transform) else value
    parts: dict[Any, Any] = given if type(given) is dict else dict(enumerate(given))
    found = {key: _replace_attacks(part, replace, (*outer, id(value))) for key, part in parts.items()}
    if all(found[key] is part for key, part in parts.items()):
        return value
    if not isinstance(value, Transform):
        return found if parts is value else type(value)(found.values())
    changed = copy.copy(value)
    vars(changed).update(found)
    return changed
