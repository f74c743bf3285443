"""Finds the layer that produces a module's outputs, which the order of its attributes does not tell."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.learn.pytorch.internals import tree_leaves, tree_map_only
from rolecall.learn.pytorch.language import is_seq2seq
from rolecall.learn.pytorch.losses import scores
from rolecall.learn.pytorch.modules import duplicate
from rolecall.learn.pytorch.reading import Inputs, run


def list_layers(module: nn.Module) -> dict[str, nn.Module]:
    """Return by name the innermost submodules with a weight matrix; a parametrization belongs to its layer."""
    if not any(value.ndim > 1 for value in module.parameters()):
        return {}
    children = (each for each in module.named_children() if each[0] != "parametrizations")
    inner = {f"{name}.{key}".rstrip("."): part for name, child in children for key, part in list_layers(child).items()}
    return inner or {"": module}


class HeadWatch:
    """Finds a module's head in its next forward pass, unless that is named, and keeps the head's input."""

    def __init__(self, module: nn.Module, head: str | None = None) -> None:
        try:
            layers = list_layers(module) if head is None else {head: module.get_submodule(head)}
        except AttributeError:
            raise ConfigError("head", f"there is no layer {head!r}", hint="Give one of named_modules()") from None
        self._module = module
        self._head = head
        self._inputs: dict[str, Any] = {}
        self._kept: dict[int, tuple[dict[str, Any], set[str]]] = {}
        self._producers: dict[object, str] = {}
        self._is_time_major: bool | None = None
        self._repeated: set[str] = set()
        self._hooks = {name: self._watch(name, layer) for name, layer in layers.items()}
        self._reset_hook = module.register_forward_pre_hook(lambda *_: self._inputs.clear())

    def _watch(self, name: str, layer: nn.Module) -> torch.utils.hooks.RemovableHandle:
        def record(_: nn.Module, args: Any, kwargs: Any, outputs: Any) -> None:
            (self._repeated.add if name in self._inputs else self._repeated.discard)(name)
            self._inputs[name] = next(iter((*args, *kwargs.values())), None)
            if self._head is None:
                self._producers |= dict.fromkeys(_list_nodes(outputs), name)

        return layer.register_forward_hook(record, with_kwargs=True)

    def find(self, outputs: Any, hint: str) -> str:
        """Return the name of the one layer that no other follows on a path to `outputs`; else raise `ConfigError`."""
        if self._head is not None:
            return self._head
        matrices = {value: name for name, value in self._module.named_parameters() if value.ndim > 1}
        waiting, seen, found = _list_nodes(scores(outputs)), set[object](), set[str]()
        while waiting:
            if (node := waiting.pop()) in seen:
                continue
            seen.add(node)
            if node in self._producers:
                found.add(self._producers[node])
            elif type(node).__name__ == "CheckpointFunctionBackward":
                problem = "its outputs come from a reentrant checkpoint, which hides the layers that produce them"
                hint = f"Give checkpoint() use_reentrant=False. If no layer is inside it: {hint[:1].lower()}{hint[1:]}"
                raise ConfigError(type(self._module).__name__, problem, hint=hint)
            elif hasattr(node, "variable") and node.variable in matrices:  # used without a layer, as in `F.linear`
                found.add(matrices[node.variable])
            else:
                waiting += [each for each, _ in node.next_functions if each is not None]
        if len(found) != 1 or not found <= self._hooks.keys():
            problem = f"its outputs do not come from a single layer, but from {sorted(found) or 'none with weights'}"
            raise ConfigError(type(self._module).__name__, problem, hint=hint)
        [self._head] = found
        for name in self._hooks.keys() - found:
            self._hooks[name].remove()
            self._inputs.pop(name, None)
        self._producers.clear()
        return self._head

    def has_later_layer(self, outputs: Any) -> bool:
        """Return whether a layer that the last pass has not called could take `outputs`, as a head takes embeddings."""
        widths = {each.shape[-1] for each in tree_leaves(outputs) if isinstance(each, torch.Tensor) and each.ndim}
        uncalled = (self._module.get_submodule(name) for name in self._hooks.keys() - self._inputs.keys())
        return any(getattr(layer, "in_features", None) in widths for layer in uncalled)

    def keep_pass(self, outputs: Any) -> None:
        """Remember that the last forward pass has given `outputs`, since other penalties may make further passes."""
        self._kept = {id(outputs): (dict(self._inputs), set(self._repeated))}

    def read_input(self, outputs: Any) -> torch.Tensor:
        """Return the input of the head in the forward pass that has given `outputs`."""
        hint = "Give head= the layer whose input is the representation; if there is none, add an nn.Identity for it"
        inputs, repeated = self._kept.pop(id(outputs), (self._inputs, self._repeated))
        features = inputs.get(self.find(outputs, hint))
        if not isinstance(features, torch.Tensor):
            raise ConfigError("head", f"`forward` does not call {self._head!r} with a tensor in each batch", hint=hint)
        if self._head in repeated:
            cure = "Pass the whole representation through an nn.Identity, and give that as head="
            warn_once(f"MOON: `forward` calls {self._head!r} several times, and only its last input counts. {cure}.")
        return features

    def compute_input(self, other: nn.Module, inputs: Inputs) -> torch.Tensor:
        """Run a copy of the module, and return the input of its head. Call `read_input` first."""
        features = self._run_to_head(other, inputs)
        if self._is_time_major is None and features.ndim > 2:
            self._is_time_major = self._probe_time_major(other, inputs, features)
        return features

    def _probe_time_major(self, other: nn.Module, inputs: Inputs, features: torch.Tensor) -> bool | None:
        """Return whether the second dimension of `features` counts the samples; None if it has another size."""
        samples = next((len(each) for each in tree_leaves(inputs) if torch.is_tensor(each) and each.ndim), None)
        if features.shape[1] != samples:
            return None
        size = 3 if samples == 2 else 2  # another batch size tells the dimensions apart
        probe = tree_map_only(torch.Tensor, lambda x: x[[0] * size] if x.shape[:1] == (samples,) else x, inputs)
        try:
            return self._run_to_head(duplicate(other), probe).shape[:2] == (len(features), size)
        except Exception:  # such as a module with a fixed batch size
            return len(features) != samples

    def _run_to_head(self, other: nn.Module, inputs: Inputs) -> torch.Tensor:
        watch = HeadWatch(other, self._head)
        try:  # `forward` may change its inputs in place
            return watch.read_input(run(other, tree_map_only(torch.Tensor, torch.clone, inputs)))
        finally:
            for hook in (*watch._hooks.values(), watch._reset_hook):
                hook.remove()

    def flatten(self, features: torch.Tensor, masks: Sequence[torch.Tensor]) -> torch.Tensor:
        """Return a row for each sample, with zeros outside the first mask that fits. Call `compute_input` first."""
        features = features.transpose(0, 1) if self._is_time_major else features
        if isinstance(self._module.get_submodule(self._head or ""), nn.Conv1d):
            features = features.transpose(1, -1)
        for mask in masks:
            if mask.shape == features.shape[:-1]:
                return features.masked_fill(mask[..., None] == 0, 0).flatten(1)
        has_positions = features.ndim == 3 and features.shape[1] > 1
        if any((has_positions or len(mask) < len(features) == mask.numel()) and not mask.all() for mask in masks):
            cure = "Give the head a tensor of the shape (sample, position, feature), with the positions of the mask"
            warn_once(f"MOON: the mask does not fit the head's input; unless that is pooled, padding counts. {cure}.")
        return features.flatten(1)

    def list_masks(self, inputs: Inputs, targets: Any, ignored: int | None) -> list[torch.Tensor]:
        """Return which positions count by the `attention_mask`, and by the labels: all up to the last that counts."""
        if isinstance(inputs, tuple):
            inputs = dict(zip(signature_of(self._module.forward).parameters, inputs, strict=False))
        mask = inputs.get("attention_mask") if isinstance(inputs, Mapping) and not is_seq2seq(self._module) else None
        masks = [mask] if isinstance(mask, torch.Tensor) else []
        if isinstance(targets, torch.Tensor) and targets.ndim == 2 and targets.dtype == torch.int64:
            is_counted = targets != (-100 if ignored is None else ignored)
            masks.append(is_counted.flip(1).cumsum(1).flip(1) > 0)  # the labels of a prompt are ignored too
        return masks


def _list_nodes(outputs: Any) -> list[Any]:
    """Return the nodes of the autograd graph that have computed these outputs."""
    return [each.grad_fn for each in tree_leaves(outputs) if getattr(each, "grad_fn", None) is not None]
