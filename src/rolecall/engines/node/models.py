"""Finds the parameters in the state of a role. `conductor.model_role` decides whose are the run's model."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from rolecall.core.ids import RoleId
from rolecall.core.role import CombinedStates
from rolecall.core.tensors import Tensors


class StateSummary(msgspec.Struct, frozen=True):
    """What a state says about a model.

    Attributes:
        declares_params: it has a field `params` for tensors, which may still be None.
        has_params: `params_of` finds some.
        is_ambiguous: it has no such field, and several `Tensors`.
        reachable_peers: its field of that name, 0 if it has none.
        is_cut_off, round: likewise.
        has_personal_layers: its memory has some.
    """

    declares_params: bool
    has_params: bool
    is_ambiguous: bool = False
    reachable_peers: int = 0
    is_cut_off: bool = False
    round: int = 0
    has_personal_layers: bool = False

    @classmethod
    def of(cls, state: Any) -> StateSummary:
        """Summarize a state."""
        declares, has = _declares_params(state), params_of(state) is not None
        is_ambiguous = has and not declares and len(list(tensors_in(state))) > 1
        reachable_peers = _field(state, "reachable_peers", int) or 0
        is_cut_off = bool(_field(state, "is_cut_off", bool))
        has_layers = has and _select_personal(memory_of(state)) is not None
        return cls(declares, has, is_ambiguous, reachable_peers, is_cut_off, round_of(state) or 0, has_layers)


class HeldModel(msgspec.Struct, frozen=True):
    """The parameters of a role at one moment, and the memory that has its personal layers."""

    params: Tensors
    memory: Tensors | None = None

    @classmethod
    def of(cls, state: Any) -> HeldModel | None:
        """Return the model in a state, None if it has none. Nothing is copied, since tensors are immutable."""
        params = params_of(state)
        return None if params is None else cls(params, memory_of(state))

    @classmethod
    def among(cls, states: Mapping[RoleId, Any], role: RoleId) -> HeldModel | None:
        """Return the model of a role, whose personal layers may be with another role of its node."""
        params = params_of(states.get(role))
        return None if params is None else cls(params, find_memory(states, role))

    def drop_personal(self, checksums: Mapping[str, int]) -> dict[str, int]:
        """Return checksums without those of personal buffers, which pass for frozen until the role has trained."""
        from rolecall.learn.model import LOCAL  # numpy is slow to import

        return {name: crc for name, crc in checksums.items() if LOCAL + name not in (self.memory or ())}

    def drop_optimizer_state(self) -> HeldModel:
        """Return the model with only the personal layers in its memory."""
        return HeldModel(self.params, _select_personal(self.memory)) if self.memory else self


def params_of(state: Any) -> Tensors | None:
    """Return the parameters in a state: its `params`, or its first tensors if it has no such field.

    If `params` is None, other tensors are not the parameters: they are those of an optimizer, for instance.
    """
    if _declares_params(state):
        params: Tensors | None = _field(state, "params", Tensors)
        return params
    return next(tensors_in(state), None)


def memory_of(state: Any) -> Tensors | None:
    """Return the field `memory` of a state, which has the optimizer's state and the personal layers."""
    memory: Tensors | None = _field(state, "memory", Tensors)
    return memory


def find_memory(states: Mapping[RoleId, Any], role: RoleId) -> Tensors | None:
    """Return the memory of a role, or the personal layers of its node if its state declares `_uses_memory_of_node`."""
    if not _field(states[role], "_uses_memory_of_node", bool):
        return memory_of(states[role])
    beside = (_select_personal(memory_of(state)) for other, state in states.items() if other.home == role.home)
    return next(filter(None, beside), None)


def round_of(state: Any) -> int | None:
    """Return the field `round` of a state, None if it has none."""
    round: int | None = _field(state, "round", int)
    return round


def whole_model(held: HeldModel, elements: Iterable[Any]) -> Tensors | None:
    """Return the model with its frozen and personal layers; None if it has none, or no element knows them.

    An element knows them if it has a method `whole` and takes these parameters.
    """
    for element in elements:
        from rolecall.learn.model import personal  # numpy is slow to import

        if hasattr(element, "whole") and element.parameters().spec == held.params.spec:
            whole: Tensors = element.whole(personal(held.params, held.memory))
            return None if whole.spec == held.params.spec else whole
    return None


def own_model(
    states: Mapping[RoleId, Any], role: RoleId, final: Tensors | None, ties: Mapping[str, str]
) -> Tensors | None:
    """Return the model of a role: `final` with its parameters and its personal layers; None without either."""
    from rolecall.learn.model import personal  # numpy is slow to import

    params: Tensors | None = _field(states[role], "params", Tensors)
    if final is None:
        return params
    own = personal(Tensors({}) if params is None else params, find_memory(states, role))
    if params is None and not own:
        return None
    return final | with_tied_names(own, ties) if params is None or params.keys() < final.keys() else own


def with_tied_names(tensors: Tensors, ties: Mapping[str, str]) -> Tensors:
    """Return tensors with each tied weight under all its names, of which `load_state_dict` applies the last."""
    while missing := {first: name for name, first in ties.items() if first in tensors and name not in tensors}:
        tensors |= tensors.select(missing)
    return tensors


def declared_params(state: Any) -> Iterator[Tensors]:
    """Yield each field `params` of a state that holds tensors."""
    return (part.params for part in _parts(state) if isinstance(getattr(part, "params", None), Tensors))


def tensors_in(value: Any) -> Iterator[Tensors]:
    """Yield every `Tensors` in a value, in the order of fields and items."""
    if isinstance(value, Tensors):
        yield value
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            yield from tensors_in(getattr(value, name))
    elif isinstance(value, dict):
        for part in value.values():
            yield from tensors_in(part)
    elif isinstance(value, (list, tuple)):
        for part in value:
            yield from tensors_in(part)


def _select_personal(memory: Tensors | None) -> Tensors | None:
    if not memory:
        return None
    from rolecall.learn.model import select_personal_layers  # numpy is slow to import

    return select_personal_layers(memory)


def _parts(state: Any) -> list[Any]:
    """Return a state and the structs in it; a role with several states has one struct with a field for each."""
    values = [getattr(state, name) for name in getattr(state, "__struct_fields__", ())]
    if isinstance(state, CombinedStates):
        return values
    if isinstance(getattr(state, "params", ...), Tensors | None) or any(isinstance(one, Tensors) for one in values):
        return [state]  # parameters deeper in it are copies, or messages
    return [state, *(value for value in values if isinstance(value, msgspec.Struct))]


def _field(state: Any, name: str, kind: type) -> Any:
    return next((value for part in _parts(state) if isinstance(value := getattr(part, name, None), kind)), None)


def _declares_params(state: Any) -> bool:
    return any(isinstance(getattr(part, "params", ...), Tensors | None) for part in _parts(state))
