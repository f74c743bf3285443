"""Count the floating-point operations of training, by the formulas of `torch.utils.flop_counter`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import flop_registry

from rolecall.learn.pytorch.internals import TorchDispatchMode, tree_leaves
from rolecall.learn.pytorch.reading import Inputs, run_with_repairs, set_mode


class _FlopCounter(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Does what `FlopCounterMode` does, whose first use imports torch's compiler and takes two seconds."""

    flops = 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if func.overloadpacket is torch.ops.aten.convolution_backward:
            self.flops += _count_convolution_backward(*args)
        elif (formula := flop_registry.get(func.overloadpacket)) is not None:
            self.flops += formula(*args, **(kwargs or {}), out_val=result)
        return result


def _count_convolution_backward(grad: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, *settings: Any) -> int:
    """Return one forward pass for each gradient. torch's formula for that of the weights ignores `groups`."""
    is_transposed, wanted = settings[4], settings[7]
    positions = len(x) * math.prod((x if is_transposed else grad).shape[2:])
    return 2 * positions * weight.numel() * int(sum(wanted[:2]))


def count_flops(module: nn.Module, inputs: Inputs) -> int:
    """Return the operations of a forward and a backward pass in matrix products, convolutions and attention.

    The module is changed, so give a copy. Fused kernels of attention and recurrent layers, which have no formulas on a
    CPU, are turned off meanwhile.
    """
    was_enabled = torch.backends.mkldnn.enabled
    torch.backends.mkldnn.enabled = False  # type: ignore[assignment]
    counter = _FlopCounter()  # type: ignore[no-untyped-call]
    try:
        with torch.enable_grad(), sdpa_kernel(SDPBackend.MATH), counter:
            outputs = run_with_repairs(set_mode(module, training=True), inputs)[0]
            tensors = [leaf for leaf in tree_leaves(outputs) if isinstance(leaf, torch.Tensor) and leaf.requires_grad]
            if tensors:
                torch.autograd.backward([tensor.sum() for tensor in tensors])
    finally:
        torch.backends.mkldnn.enabled = was_enabled
    return counter.flops
