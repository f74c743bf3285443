"""How a module is run forwards and backwards: its precision, the parts of a batch, the norm of gradients."""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, Literal, NamedTuple

import numpy as np
import torch
from torch import nn

from rolecall.core.errors import ConfigError
from rolecall.learn.data.dataset import Indices
from rolecall.learn.pytorch.internals import tree_map_only
from rolecall.learn.pytorch.layout import run_channels_last
from rolecall.learn.pytorch.reading import NO_REPAIRS, InputRepairs, Inputs, run

Precision = Literal["bfloat16"]

_PRECISIONS: Final = {"bfloat16": torch.bfloat16}


class Technique(NamedTuple):
    """The options `clip_norm`, `accumulate` and `autocast` of `TorchModel`; `part_size` is the size of a batch."""

    clip_norm: float | None = None
    accumulate: int = 1
    autocast: Precision | None = None
    part_size: int = 32
    repairs: InputRepairs = NO_REPAIRS
    channels_last: bool = False
    """Whether convolutions use that memory format; for tests without `autocast`."""
    weighs_parts: bool = True
    """Whether the loss of a part is multiplied by its count; Opacus needs the mean, and divides the sum by itself."""

    def parts(self, batch: Indices) -> list[Indices]:
        """Return the parts of a step's samples that are computed one after the other, none larger than a batch.

        They are of about equal size, so that none has a single sample, which batch normalisation could not train on.
        """
        if self.accumulate == 1:
            return [batch]
        count = math.ceil(len(batch) / self.part_size)
        return np.array_split(batch, min(count, max(1, len(batch) // 2)) if self.part_size > 1 else count)

    def run(self, module: nn.Module, inputs: Inputs) -> Any:
        """Return what the module makes of a batch, numbers of less precision as float32."""
        inputs = self.repairs.apply(inputs)
        if self.autocast is None:
            return run_channels_last(module, inputs) if self.channels_last else run(module, inputs)
        with self.casting(module):
            found = run(module, inputs)
        half = _PRECISIONS[self.autocast]
        return tree_map_only(torch.Tensor, lambda value: value.float() if value.dtype == half else value, found)

    def casting(self, module: nn.Module, *, cache: bool | None = None) -> AbstractContextManager[Any]:
        """Return the context in which the module computes with mixed precision, if it does.

        With `cache=False`, weights are converted for each use, as code needs that changes them between two passes.
        """
        if self.autocast is None:
            return nullcontext()
        device = next((parameter.device.type for parameter in module.parameters()), "cpu")
        return torch.autocast(device, _PRECISIONS[self.autocast], cache_enabled=cache)

    def clip(self, parameters: Iterable[torch.Tensor]) -> None:
        """Scale the gradients down together, where their norm is larger than `clip_norm`."""
        if self.clip_norm is not None:
            clipped = [*parameters]
            for parameter in clipped:
                if parameter.grad is not None and parameter.grad.is_sparse:  # nn.Embedding(sparse=True)
                    parameter.grad = parameter.grad.to_dense()
            nn.utils.clip_grad_norm_(clipped, self.clip_norm)


def technique(clip_norm: float | None, accumulate: int, autocast: str | None) -> Technique:
    """Return the technique with these options; raise `ConfigError` for values that none has."""
    if clip_norm is not None and not 0 < clip_norm < math.inf:
        raise ConfigError("TorchModel", f"clip_norm is {clip_norm}", hint="Give a number above 0, or leave it out")
    if accumulate < 1:
        raise ConfigError(
            "TorchModel", f"accumulate is {accumulate}", hint="Give the number of batches per step, from 1"
        )
    if autocast is not None and autocast not in _PRECISIONS:
        hint = "Give 'bfloat16', which has the range of float32, so that no gradient has to be scaled"
        raise ConfigError("TorchModel", f"autocast is {autocast!r}", hint=hint)
    return Technique(clip_norm, accumulate, "bfloat16" if autocast else None)
