"""Uses the `channels_last` memory format, which is faster on a CPU, without a module's `forward` seeing it.

Tests use it for convolutions and the layers that follow them. Training uses it for max pooling only, which is exact:
convolutions round differently in it, and that can move the weights by 1e-3 within an epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from rolecall.core.randomness import PrivateRandom
from rolecall.learn.pytorch.internals import add_kernel, call_backend, may_be_compiled, tree_leaves, tree_map_only
from rolecall.learn.pytorch.module_pool import memories
from rolecall.learn.pytorch.reading import Inputs, run, set_mode

_ANY_LAYOUT: Final = frozenset(
    getattr(owner, name)
    for owner, names in (
        (functional, "relu relu6 leaky_relu elu gelu silu hardtanh hardswish hardsigmoid batch_norm"),
        (functional, "max_pool2d avg_pool2d adaptive_avg_pool2d"),
        (torch, "relu relu_ sigmoid tanh add mul cat max_pool2d"),
        (Tensor, "relu relu_ sigmoid tanh add add_ mul mul_"),
    )
    for name in names.split()
)
"""Functions that give the same values in any layout, and return a new tensor or their argument, never a view."""

_METADATA: Final = frozenset(
    (Tensor.dim, Tensor.size, *(getattr(Tensor, name).__get__ for name in ("shape", "ndim", "dtype", "device")))
)

_TOLERANCE: Final = 1e-3
"""How far the outputs of a trial pass may differ, relative to the largest: far more than rounding."""

_POOLED_CHANNELS: Final = 16
"""Channels from which vectorised pooling saves more than the conversion costs."""


class _ChannelsLast(TorchFunctionMode):
    """Makes the convolutions of this thread return `channels_last` tensors.

    Such a tensor is made contiguous, in place, before any other function than those above gets it, and when the mode
    ends. So `view`, `stride`, `numpy` and dropout masks behave as they do in plain torch.
    """

    def __init__(self, is_trial: bool) -> None:
        super().__init__()
        self._is_trial = is_trial
        self._converted = WeakValueDictionary[int, Tensor]()

    def __exit__(self, *details: Any) -> None:
        super().__exit__(*details)  # type: ignore[no-untyped-call]
        self._restore([*self._converted.values()])

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        is_convolution = func is torch.conv2d and len(args) >= 2
        if is_convolution and not self._is_trial:  # the few samples of a trial stand for a batch of any size
            is_convolution = args[0].numel() >= args[1].numel()  # converting larger weights costs more than it saves
        if func in _METADATA or not (is_convolution or self._converted):
            return func(*args, **kwargs)
        tensors = [*_find_tensors((*args, *kwargs.values()))]
        others = [value for value in tensors if id(value) not in self._converted]
        keeps_layout = func in _ANY_LAYOUT and len(others) < len(tensors)
        if not (is_convolution or keeps_layout) or torch.is_grad_enabled() or not all(map(_is_plain, others)):
            self._restore(tensors)
            return func(*args, **kwargs)
        if is_convolution and args[0].ndim == 4:
            args = (*(value.to(memory_format=torch.channels_last) for value in args[:2]), *args[2:])
        result = func(*args, **kwargs)
        if not any(result is value for value in others):
            self._converted[id(result)] = result
        return result

    def _restore(self, tensors: Iterable[Tensor]) -> None:
        for value in tensors:
            if self._converted.pop(id(value), None) is not None:
                value.data = value.clone(memory_format=torch.contiguous_format)


def _find_tensors(arguments: Iterable[Any]) -> Iterator[Tensor]:
    for value in arguments:  # `tree_leaves` would take a tenth of a test's time
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from _find_tensors(value)


def _is_plain(value: Tensor) -> bool:
    """Return whether a tensor is float32 on the CPU with default strides, so that results would have those, too."""
    if type(value) not in (Tensor, nn.Parameter) or value.layout != torch.strided or value.is_nested:
        return False
    # `is_contiguous` ignores dimensions of size 1, whose strides also decide the layout of a convolution's result.
    return value.is_cpu and value.dtype == torch.float32 and value.stride() == _default_strides(value.shape)


def _default_strides(shape: torch.Size) -> tuple[int, ...]:
    return tuple(shape[dimension + 1 :].numel() for dimension in range(len(shape)))


def _run_converted(module: nn.Module, inputs: Inputs, *, is_trial: bool = False) -> Any:
    copied = tree_map_only(Tensor, Tensor.clone, inputs)  # `forward` may write to its inputs, and then run again
    with _ChannelsLast(is_trial):
        return run(module, copied)


def run_channels_last(module: nn.Module, inputs: Inputs) -> Any:
    """Return the module's outputs, computed in `channels_last`, or in the default layout if that fails."""
    try:
        return _run_converted(module, inputs)
    except Exception:  # an error that has another cause is raised again
        return run(module, inputs)


def may_gain(module: nn.Module) -> bool:
    """Return whether a module has convolutions, and no layers that are compiled or would lose their fused kernels."""
    parts = [*module.modules()]
    if any(isinstance(part, torch.jit.ScriptModule | nn.MultiheadAttention) for part in parts):
        return False
    if any(map(may_be_compiled, parts)):
        return False
    return any(isinstance(part, nn.Conv2d) for part in parts) and torch.backends.mkldnn.is_available()  # type: ignore[no-untyped-call]


def try_channels_last(module: nn.Module, inputs: Inputs) -> bool:
    """Return whether a module gives the same outputs in both layouts and keeps no state; may change `module`.

    This finds code that the mode cannot intercept, such as TorchScript functions and C++ extensions.
    """
    before = memories(set_mode(module, training=False))
    try:
        with PrivateRandom(0).drawing(once=True), torch.no_grad():
            found = tree_leaves(_run_converted(module, inputs, is_trial=True))
            expected = tree_leaves(run(module, inputs))
        are_close = all(_are_close(*pair) for pair in zip(found, expected, strict=True))
    except Exception:  # if the layout is not the cause, the test itself reports the error
        return False
    return are_close and before is not None and memories(module) == before


def _are_close(found: Any, expected: Any) -> bool:
    if not isinstance(expected, Tensor) or not expected.is_floating_point():
        return True  # such as predicted classes, which rounding may change
    largest = float(expected.nan_to_num(0.0, 0.0, 0.0).abs().max())
    return torch.allclose(found, expected, rtol=0.0, atol=_TOLERANCE * largest, equal_nan=True)


_POOLS: Final = ContextVar("rolecall_pools_channels_last", default=False)
_MAX_POOL: Final = torch.ops.aten.max_pool2d_with_indices.default


@contextmanager
def pool_channels_last(is_enabled: bool) -> Iterator[None]:
    """Have max pooling in this thread search in `channels_last`; outputs, indices and gradients stay equal."""
    token = _POOLS.set(is_enabled)
    try:
        yield
    finally:
        _POOLS.reset(token)


def _max_pool(keys: Any, input: Tensor, *args: Any, **kwargs: Any) -> Any:
    """Run below autograd and `vmap`, which therefore see the default layout, as does the backward pass."""
    if not _POOLS.get() or input.ndim != 4 or not _is_plain(input) or input.shape[1] < _POOLED_CHANNELS:
        return call_backend(_MAX_POOL, keys, (input, *args), kwargs)
    found = call_backend(_MAX_POOL, keys, (input.contiguous(memory_format=torch.channels_last), *args), kwargs)
    return tuple(each.clone(memory_format=torch.contiguous_format) for each in found)


add_kernel(_MAX_POOL, _max_pool)
