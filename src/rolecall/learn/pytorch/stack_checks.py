"""Checks that a stack computes what its clients would alone. After an error, they train one by one."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from rolecall.core.errors import CallerError
from rolecall.learn.pytorch.internals import tree_leaves, tree_map
from rolecall.learn.pytorch.reading import Inputs, run, set_mode


class CheckedLookups(TorchFunctionMode):
    """Checks indices under `vmap`, which joins the tables of all clients, so that a wrong index reaches another's."""

    def __init__(self, is_padded: bool) -> None:
        super().__init__()
        self._is_padded = is_padded

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is nn.functional.embedding or func is nn.functional.embedding_bag:
            if kwargs.get("padding_idx") is not None:
                raise CallerError("in a stack, torch would train the row `padding_idx` of an embedding")
            if kwargs.get("scale_grad_by_freq") and self._is_padded:
                raise CallerError("in a stack, `scale_grad_by_freq` would count the padding of short batches")
            _require_below(args[0], len(args[1]))
        elif func is torch.embedding:
            raise CallerError("in a stack, `torch.embedding` does not check its indices. Use `F.embedding`")
        elif func is nn.functional.one_hot:
            _require_below(*args, *(kwargs[name] for name in ("input", "num_classes") if name in kwargs))
        return func(*args, **kwargs)


def _require_below(indices: torch.Tensor, count: int = -1) -> None:
    if count >= 0:  # `vmap` allows no branch on values, but `gather` checks them
        torch.empty((), device=indices.device).expand(count).gather(0, indices.flatten().long())


def require_rows(batch: tuple[Inputs, Any], samples: int) -> None:
    """Raise `CallerError` unless each tensor has a row for each sample, since batches are joined and cut by those."""
    if any(isinstance(leaf, torch.Tensor) and leaf.shape[:1] != (samples,) for leaf in tree_leaves(batch)):
        raise CallerError("a batch does not have one row for each sample, and the clients' batches differ in size")


@torch.no_grad()
def treats_samples_alone(module: nn.Module, inputs: Inputs) -> bool:
    """Return whether two samples get the same outputs with three others as without; changes the module."""
    if any(len(leaf) != 5 for leaf in tree_leaves(inputs)):
        return False
    generator = torch.Generator().manual_seed(0)
    for parameter in (each for each in module.parameters() if each.requires_grad):  # weights of 0 would hide a layer
        parameter.add_(torch.randn(parameter.shape, generator=generator).to(parameter), alpha=0.1)
    two = run(set_mode(module, training=True), tree_map(lambda leaf: leaf[:2].clone(), inputs))
    five = run(module, inputs)
    if not isinstance(five, torch.Tensor) or len(five) != 5 or five[:2].shape != two.shape:
        return False
    return bool((five[:2] - two).abs().max() <= 1e-5 * two.abs().max())


def refill_padding(inputs: Inputs, sizes: Sequence[int]) -> Inputs:
    """Return a copy of stacked inputs whose padding is each batch in reverse, and not its first sample."""
    columns, counts = torch.arange(max(sizes)), torch.tensor(sizes)[:, None]
    places = torch.where(columns < counts, columns, counts - 1 - columns % counts)
    refilled: Inputs = tree_map(lambda leaf: leaf[torch.arange(len(sizes))[:, None], places], inputs)
    return refilled


def require_idle_padding(outputs: torch.Tensor, refilled: torch.Tensor, sizes: Sequence[int]) -> None:
    """Raise `CallerError` if the outputs with another padding differ for a real sample."""
    is_real = torch.arange(max(sizes)) < torch.tensor(sizes)[:, None]
    if not torch.allclose(outputs.detach()[is_real], refilled[is_real], atol=1e-6, equal_nan=True):
        raise CallerError("short batches cannot be padded: the outputs depend on other samples, or on earlier calls")
