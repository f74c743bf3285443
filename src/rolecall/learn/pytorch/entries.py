"""Which entries of a module's state travel, which stay with each client, and which are the same everywhere."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import nn
from torch.nn.utils.prune import BasePruningMethod
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from rolecall.core.errors import CallerError, ConfigError, nearest
from rolecall.core.notices import warn_once
from rolecall.core.tensor_buffers import Part
from rolecall.core.tensors import Tensors
from rolecall.learn.model import LOCAL, NO_TENSORS
from rolecall.learn.pytorch.frozen_weights import CURE
from rolecall.learn.pytorch.internals import NormBase, list_forward_hooks
from rolecall.learn.pytorch.residence import capture

Patterns: TypeAlias = str | Sequence[str]
_SHOWN = 6


class Entries(NamedTuple):
    """The names of a module's entries, with their parts; of entries that share a tensor, the first stands for all.

    `whole` has every name in `state_dict()`. `shared` travel, `local` are personal layers. `own` is what training may
    change beside them, such as counters that do not travel: it is as at the start in each training. `frozen_norms`
    names the normalization layers that were given frozen and in evaluation mode, and whose statistics may still change.
    `ties` maps each further name of a shared tensor to its first. `masks` are constant buffers with infinities.
    `frozen_dropouts` names the dropout layers of the children that were given frozen and in evaluation mode.
    """

    whole: dict[str, Part]
    shared: dict[str, Part]
    local: dict[str, Part]
    own: dict[str, Part]
    frozen_norms: tuple[str, ...]
    ties: Mapping[str, str] = {}
    masks: tuple[str, ...] = ()
    frozen_dropouts: tuple[str, ...] = ()

    @property
    def changing(self) -> frozenset[str]:
        """The names of all that training may change."""
        return frozenset((*self.shared, *self.local, *self.own))

    def state(self, module: nn.Module, parts: Mapping[str, Part] | None = None) -> Tensors:
        """Return a copy of what travels of the module's state, or of the entries that `parts` names."""
        parts = self.shared if parts is None else parts
        return capture(select_entries(module, parts), parts)

    def personal(self, module: nn.Module) -> Tensors:
        """Return a copy of the module's personal layers, under their names in the memory of a client."""
        names = {name: LOCAL + name for name in self.local}
        return self.state(module, self.local).select(names) if names else NO_TENSORS

    def warn_of_frozen_layers(self, initial: nn.Module, trained: Tensors) -> None:
        """Warn if all personal layers are frozen, and nothing has written to them, as a moving average would."""
        if set(self.local.values()) == {"frozen"} and trained == self.personal(initial):
            problem = "local= names only frozen entries, and training has not changed them"
            warn_once(f"{type(initial).__name__}: {problem}. For personal models, give them requires_grad=True.")

    def derive_weights(self, module: nn.Module, *, is_frozen: bool = False) -> None:
        """Compute each pruned or normalized `weight` from the values just loaded, as the next forward pass would.

        `spectral_norm` is applied only if the module `is_frozen`, in evaluation mode. Otherwise training would change
        for a module that reads a layer's weight and never calls the layer, as attention does with `out_proj`.
        """
        if not [name for name in self.whole if name.endswith(("_orig", "_g"))]:  # faster than a generator
            return
        kinds: Any = (BasePruningMethod, WeightNorm, *([SpectralNorm] if is_frozen else []))
        uncalled = {layer.out_proj for layer in module.modules() if isinstance(layer, nn.MultiheadAttention)}
        for layer in module.modules():
            for hook in list_forward_hooks(layer):
                if isinstance(hook, kinds) and not (isinstance(hook, SpectralNorm) and layer in uncalled):
                    with torch.no_grad():
                        hook(layer, ())

    def fit(self, module: nn.Module, found: Tensors) -> bool:
        """Return whether `found` has all that travels, and nothing that is no entry of the module."""
        values = {name: (str(value.dtype)[6:], tuple(value.shape)) for name, value in module.state_dict().items()}
        known = (values.get(entry.name) == (entry.dtype, entry.shape) for entry in found.spec)
        return all(name in found for name in self.shared) and all(known)


def select_entries(module: nn.Module, names: Iterable[str]) -> dict[str, Any]:
    """Return entries of a module's state in the order of `names`, without copying or detaching them."""
    values = module.state_dict(keep_vars=True)
    try:
        return {name: values[name] for name in names}
    except KeyError as error:
        problem = f"{type(module).__name__}: {error} is no longer in its state_dict() after training"
        cure = "Prune or parametrize the module before the run, or undo that when training ends, as prune.remove() does"
        raise CallerError(f"{problem}. {cure}.") from None


def entries(module: nn.Module, exchange: Patterns | None, local: Patterns, *, may_unfreeze: bool = True) -> Entries:
    """Divide the entries of a module; freeze the parameters that neither travel nor stay with a client.

    Layers whose running statistics do neither stay in evaluation mode: a test normalises with those of the beginning.

    A frozen parameter that `exchange` names is averaged, because it may change. It counts as trained if the user's
    training code `may_unfreeze` it. Otherwise only `forward` can write to it, as to a running statistic.

    Raises `ConfigError` for a pattern that fits no entry, and where nothing is left that travels.
    """
    whole, names, masks = _parts(module), _names(module), _masks(module)
    norms, dropouts = _find_frozen_layers(module)  # before `exchange` freezes more
    personal = _chosen("local", local, names) - masks
    named = _chosen("local", local, {name: [name] for name in whole})
    _warn_of_personal_ties(module, [name for first in sorted(personal) for name in names[first] if name not in named])
    if exchange is None:
        shared = {first for first in names if whole[first] != "frozen"} - personal - masks
    else:
        shared = _chosen("exchange", exchange, names) - personal - masks
        for name, parameter in module.named_parameters():
            if name not in shared and name not in personal:
                parameter.requires_grad_(False)
        whole = _parts(module)
        values = module.state_dict()
        for first in shared:
            if whole[first] == "frozen" and values[first].is_floating_point():
                whole.update(dict.fromkeys(names[first], "trained" if may_unfreeze else "statistics"))
    if not shared and (personal or exchange is not None):
        problem = f"exchange={exchange!r} and local={local!r} leave nothing to send"
        raise ConfigError("TorchModel", problem, hint="Share at least one layer between the clients")
    # A wrapper or a hook may give the entries of a layer other names than the layer has.
    firsts = {id(value): name for name, value in select_entries(module, names).items()}
    rest = {first for first in names if whole[first] in ("statistics", "counter")} - shared - personal
    for table in (each for each in module.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)):
        # It rescales each row before it uses it, so only another reader of the table misses that change.
        name = firsts.get(id(table.weight), "") if table.max_norm else ""
        if names.get(name) == [name] and name not in shared | personal:
            rest.add(name)
            problem = f"{name!r} is frozen, so the rows that max_norm rescales are reset for each training and test"
            warn_once(f"{type(module).__name__}: {problem}. That matters only if other code reads the weight. {CURE}.")
    fixed = set[str]()
    for prefix, layer in module.named_modules():
        if isinstance(layer, NormBase) and firsts.get(id(layer.running_mean), f"{prefix}.running_mean") in rest:
            fixed.add(prefix)
            layer.eval()
            layer.train = _stay  # type: ignore[method-assign, assignment]
    sent, kept, own = ({name: whole[name] for name in names if name in kind} for kind in (shared, personal, rest))
    ties = {name: first for first, all_of in names.items() for name in all_of[1:]}
    frozen_norms = tuple(name for name in norms if name not in fixed)
    return Entries(whole, sent, kept, own, frozen_norms, ties, tuple(sorted(masks)), tuple(dropouts))


def _warn_of_personal_ties(module: nn.Module, unnamed: Sequence[str]) -> None:
    """Warn of personal entries that `local` has not named, unless they belong to one layer with two names."""
    for name, value in select_entries(module, unnamed).items() if unnamed else ():
        if sum(any(each is value for each in layer.parameters(recurse=False)) for layer in module.modules()) > 1:
            problem = f"{name!r} is personal too, and is not sent, since it is tied to a weight that local= names"
            warn_once(f"{type(module).__name__}: {problem}. Untie them, or add it to local=.")


def _find_frozen_layers(module: nn.Module) -> tuple[list[str], list[str]]:
    """Return the normalization and dropout layers that are frozen and in evaluation mode, while others are training.

    If no layer is, as after `from_pretrained`, the mode says nothing about what the user wants.
    """
    layers = dict(module.named_modules())
    computing = (layer for layer in layers.values() if [*layer.parameters(recurse=False)] or not [*layer.children()])
    if not any(layer.training for layer in computing):
        return [], []
    norms = (name for name, layer in layers.items() if isinstance(layer, NormBase) and layer.running_mean is not None)
    idle = (name for name, layer in layers.items() if _has_dropout(layer) and not layer.training)
    children = {name: [each.requires_grad for each in child.parameters()] for name, child in module.named_children()}
    dropouts = [name for name in idle if (flags := children.get(name.partition(".")[0])) and not any(flags)]
    return [name for name in norms if not layers[name].training and _is_frozen(layers, name)], dropouts


def _has_dropout(layer: nn.Module) -> bool:
    rate = vars(layer).get("p" if "Dropout" in type(layer).__name__ else "dropout")  # as attention and LSTM call it
    return isinstance(rate, float) and rate > 0


def _is_frozen(layers: dict[str, nn.Module], name: str) -> bool:
    flags = [parameter.requires_grad for parameter in layers[name].parameters()]
    return not any(flags) if flags or not name else _is_frozen(layers, name.rpartition(".")[0])  # affine=False has none


def _masks(module: nn.Module) -> set[str]:
    """Return the buffers that are infinite in places, such as causal masks: constants, of which there is no mean.

    Those that are infinite throughout are none: a running minimum begins so.
    """
    infinite = ((name, value.isinf()) for name, value in module.named_buffers() if value.is_floating_point())
    return {name for name, places in infinite if places.any() and not places.all()}


def _stay(mode: bool = True) -> None:
    """Leave a layer in evaluation mode, also when a function calls `train()` of the module around it."""


def _names(module: nn.Module) -> dict[str, list[str]]:
    """Return for each tensor of the state its first name, and all that it has: tied weights have several."""
    found: dict[int, list[str]] = {}
    values: dict[str, Any] = module.state_dict(keep_vars=True)
    for name, value in values.items():
        found.setdefault(id(value), []).append(name)
    return {names[0]: names for names in found.values()}


def _chosen(option: str, patterns: Patterns, names: Mapping[str, Iterable[str]]) -> set[str]:
    """Return the tensors, by their first names, one of whose names fits a pattern."""
    chosen: set[str] = set()
    for pattern in [patterns] if isinstance(patterns, str) else patterns:
        fitting = {first for first, all_of in names.items() if any(fnmatchcase(name, pattern) for name in all_of)}
        if not fitting:
            some = ", ".join([*names][:_SHOWN]) + (", ..." if len(names) > _SHOWN else "")
            hint = f"Available: {some}.{nearest(pattern, names)} `*` stands for any characters, as in 'head.*'"
            raise ConfigError("TorchModel", f"{option}: no entry of the module matches {pattern!r}", hint=hint)
        chosen |= fitting
    return chosen


def _parts(module: nn.Module) -> dict[str, Part]:
    """Return what each entry of the module's state is to it.

    Raises `ConfigError` for extra state (`get_extra_state`) that is no tensor: it can be neither averaged nor sent.
    """
    trained = {name: value.requires_grad for name, value in module.named_parameters(remove_duplicate=False)}
    values: dict[str, Any] = module.state_dict()
    for name, value in values.items():
        if "_packed_params" in name or getattr(value, "is_quantized", False):
            hint = "Give the module as it was before `convert` or `quantize_dynamic`, and convert the trained one"
            raise ConfigError("TorchModel", f"entry {name!r} of the module is quantized", hint=hint)
        if not isinstance(value, torch.Tensor):
            problem = f"entry {name!r} of the module's state_dict() is a {type(value).__name__}, expected a tensor"
            hint = "Return a tensor from get_extra_state(), or remove that method if training never changes the value"
            raise ConfigError("TorchModel", problem, hint=hint)
    return {name: _part(value, trained.get(name)) for name, value in values.items()}


def _part(value: torch.Tensor, trained: bool | None) -> Part:
    if trained is None:
        return "statistics" if value.is_floating_point() else "counter"
    return "trained" if trained else "frozen"
