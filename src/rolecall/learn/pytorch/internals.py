"""The private parts of torch that `TorchModel` uses. Check them before raising torch's upper version bound.

Those in the second half only save time. If torch no longer has one, its function gives the answer that leads to the
slower, public way.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial, wraps
from typing import Any, TypeAlias

import torch
from torch import nn
from torch._functorch import eager_transforms
from torch.nn.modules.batchnorm import _BatchNorm as BatchNorm
from torch.nn.modules.batchnorm import _NormBase as NormBase
from torch.nn.utils import parametrize
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only
from torch.utils.data._utils import worker
from torch.utils.data.dataloader import _SingleProcessDataLoaderIter

__all__ = ("BatchNorm", "NormBase", "TorchDispatchMode", "tree_leaves", "tree_map", "tree_map_only")

Table: TypeAlias = MutableMapping[str, torch.Tensor | None]

_SETTERS = (
    *("_set_default_dtype", "_set_default_tensor_type", "_set_deterministic_", "_set_float32_", "_set_fp32_"),
    *("_set_sdp_", "_set_math_sdp_", "_set_cudnn_", "_set_cublas_", "_set_mkldnn_", "_set_onednn_", "_set_nnpack_"),
)
"""How the names begin of the functions in `torch._C` that change what all threads compute."""

_LIBRARY = torch.library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
"""Its kernels last as long as it does."""


def is_rectangular_orthogonal(layer: nn.Module) -> bool:
    """Return whether a layer is the parametrization of `orthogonal` that truncates its diagonal to integers."""
    own = vars(layer)
    return getattr(own.get("orthogonal_map"), "name", None) == "householder" and len(set(own["shape"][-2:])) == 2


def count_writes(tensor: torch.Tensor) -> int:
    """Return the number of in-place writes to a tensor, except those through `.data` or `numpy()`."""
    return tensor._version


def has_summed_states(metric: Any) -> bool:
    """Return whether `metric` is of torchmetrics, wraps no other, and has only states that are sums from zero."""
    if not (reductions := getattr(metric, "_reductions", None)):
        return False
    return sum(hasattr(part, "_reductions") for part in metric.modules()) == 1 and all(
        getattr(reduction, "__name__", None) == "dim_zero_sum"
        and isinstance(default := metric._defaults[name], torch.Tensor)
        and not default.any()
        for name, reduction in reductions.items()
    )


def load_metric_states(metric: Any, states: Mapping[str, torch.Tensor]) -> None:
    """Replace the states of a metric of torchmetrics, as if it had been updated."""
    metric.reset()
    metric._update_count = 1
    for name, value in states.items():
        setattr(metric, name, value)


def list_non_persistent_buffers(layer: nn.Module) -> list[torch.Tensor | None]:
    """Return the layer's own buffers that are not in its `state_dict()`."""
    return [layer._buffers.get(name) for name in sorted(layer._non_persistent_buffers_set)]


def list_forward_hooks(layer: nn.Module) -> list[Any]:
    """Return the hooks that run before and after the layer's `forward`."""
    return [*layer._forward_pre_hooks.values(), *layer._forward_hooks.values()]


def list_hook_tables(layer: nn.Module) -> list[dict[int, Any]]:
    """Return the dicts in which a layer registers its forward and backward hooks."""
    return [layer._forward_pre_hooks, layer._forward_hooks, layer._backward_pre_hooks, layer._backward_hooks]


def has_step_hooks(optimizer: object) -> bool:
    """Return whether an optimizer of torch has hooks of its own."""
    if not isinstance(optimizer, torch.optim.Optimizer):
        return False
    # A wrapper that skips the constructor of its base class has neither table.
    return any(getattr(optimizer, f"_optimizer_step_{when}_hooks", None) for when in ("pre", "post"))


def has_gradient_hooks(parameter: torch.Tensor) -> bool:
    """Return whether `register_hook` or `register_post_accumulate_grad_hook` has added a hook to a parameter."""
    return any(getattr(parameter, name, None) for name in ("_backward_hooks", "_post_accumulate_grad_hooks"))


def find_uncompiled(module: nn.Module) -> nn.Module | None:
    """Return the module inside the wrapper of `torch.compile`, whose class is slow to import, or None."""
    return next((child for name, child in module.named_children() if name == "_orig_mod"), None)


def identify_generator(generator: Any) -> int:
    """Return what the Python objects for one generator have in common."""
    return int(generator._cdata)


def list_cpu_overloads(name: str) -> Iterator[tuple[Any, int | None]]:
    """Yield the overloads of an ATen operator that draw in a CPU kernel of their own, and where they take a generator.

    That is its position among the arguments, or None for a keyword.
    """
    packet = getattr(torch.ops.aten, name)
    for overload in (getattr(packet, each) for each in packet.overloads()):
        for place, argument in enumerate(overload._schema.arguments):
            if argument.name == "generator" and torch._C._dispatch_has_kernel_for_dispatch_key(overload.name(), "CPU"):
                yield overload, None if argument.kwarg_only else place


def add_kernel(overload: Any, kernel: Callable[..., Any], *given: Any) -> None:
    """Have `kernel(*given, keys, *args, **kwargs)` run in front of an ATen operator's backend, in all threads."""
    _never_compile(kernel)
    _LIBRARY.impl(overload, partial(kernel, *given), "BackendSelect", with_keyset=True)  # type: ignore[no-untyped-call]


def call_backend(overload: Any, keys: Any, args: Iterable[Any], kwargs: dict[str, Any]) -> Any:
    """Continue the call of an operator from a kernel of `add_kernel`."""
    return overload.redispatch(keys.remove(torch._C.DispatchKey.BackendSelect), *args, **kwargs)


def wrap_batch_reads(around: Callable[[], AbstractContextManager[None]]) -> None:
    """Have each `DataLoader` without workers read each batch within `around()`, also one that a library has rebuilt."""
    read: Any = _SingleProcessDataLoaderIter._next_data

    def read_within(self: Any) -> Any:
        with around():
            return read(self)

    _SingleProcessDataLoaderIter._next_data = read_within  # type: ignore[method-assign]


@contextmanager
def as_only_worker() -> Iterator[None]:
    """In a worker of a `DataLoader`, have `get_worker_info` say that there is no other."""
    if (info := worker.get_worker_info()) is not None:
        worker._worker_info = alone = copy.copy(info)
        object.__setattr__(alone, "id", 0)
        object.__setattr__(alone, "num_workers", 1)
    try:
        yield
    finally:
        worker._worker_info = info


def announce_settings(notify: Callable[[], None]) -> None:
    """Have `notify` called before a thread changes a setting of torch that holds for all threads."""

    def announce(owner: Any, name: str) -> None:
        change = getattr(owner, name)

        @wraps(change)
        def notify_and_change(*args: Any, **kwargs: Any) -> Any:
            if not _is_compiling():
                notify()
            return change(*args, **kwargs)

        _never_compile(notify_and_change)
        setattr(owner, name, notify_and_change)

    def announce_entry(steps: Callable[[], Iterator[Any]]) -> Callable[[], Iterator[Any]]:
        def notify_and_enter() -> Iterator[Any]:  # `torch.compile` traces a manager only if this is a generator
            if not _is_compiling():
                notify()
            yield from steps()

        return notify_and_enter

    for name in dir(torch._C):
        if name.startswith(_SETTERS):
            announce(torch._C, name)
    announce(torch.backends.ContextProp, "__set__")
    announce(torch.backends.mha, "set_fastpath_enabled")
    announce(torch.autograd.forward_ad, "enter_dual_level")
    for manager in (parametrize.cached, eager_transforms.jvp_increment_nesting):
        for cell in manager.__closure__ or ():  # its generator function: other code holds the manager itself
            cell.cell_contents = announce_entry(cell.cell_contents)


def announce_default_generator(notify: Callable[[], None]) -> None:
    """Have `notify` called when `torch.default_generator` is looked up; `torch.compile` would refuse a proxy."""
    generator, find_other = vars(torch).pop("default_generator"), vars(torch)["__getattr__"]

    def find(name: str) -> Any:
        is_torch = sys._getframe(1).f_globals.get("__name__", "").startswith("torch.")
        if is_torch and (replacement := vars(torch).get("_deprecated_attrs", {}).get(name)):
            return replacement()  # torch ignores its own warning by the caller's module, which would be this one
        if name != "default_generator":
            return find_other(name)
        if not _is_compiling() and not is_torch:
            notify()  # not for the parts of torch that an optimizer imports
        return generator

    _never_compile(find)
    vars(torch)["__getattr__"] = find


def _is_compiling() -> bool:
    """Return whether this thread is within `torch.compile`'s compiler, which saves and restores many settings."""
    if torch.compiler.is_dynamo_compiling():
        return True
    lock = getattr(sys.modules.get("torch._dynamo.convert_frame"), "compile_lock", None)
    return lock is not None and bool(lock._is_owned())


def _never_compile(function: Callable[..., Any]) -> None:
    """Keep `torch.compile` from tracing a function that torch calls back, and its callees, without importing it."""
    frames: Any = torch._C._dynamo.eval_frame
    skip = frames._FrameAction.SKIP
    frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))


# ------------------------------------------------------------------------------------------------------- optimizations


def find_tables(layer: nn.Module) -> tuple[Table, Table] | None:
    """Return the layer's tables of parameters and buffers, if its state is read from and loaded into just those."""
    kind, plain = type(layer), nn.Module
    if kind.state_dict is not plain.state_dict or "state_dict" in vars(layer):
        return None
    if getattr(kind, "_save_to_state_dict", None) is not getattr(plain, "_save_to_state_dict", False):
        return None
    if getattr(layer, "_state_dict_pre_hooks", True) or getattr(layer, "_state_dict_hooks", True):
        return None
    if getattr(layer, "_load_state_dict_pre_hooks", True) or getattr(layer, "_load_state_dict_post_hooks", True):
        return None
    parameters, buffers = getattr(layer, "_parameters", None), getattr(layer, "_buffers", None)
    return None if parameters is None or buffers is None else (parameters, buffers)


def list_own_tables(layer: nn.Module) -> list[Mapping[str, Any]] | None:
    """Return the dicts that hold a layer's attributes, parameters, buffers and children; None if that is unknown."""
    tables: list[Any] = [vars(layer), *(getattr(layer, name, None) for name in ("_parameters", "_buffers", "_modules"))]
    return None if None in tables else tables


def find_state_prefix(layer: str) -> str:
    """Return how the entries of a named layer begin in `state_dict()`, from which `checkpoint_wrapper` hides itself."""
    return f"{layer}.".replace("_checkpoint_wrapped_module.", "")


def name_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return `dict(module.named_parameters())`, in a third of its time."""
    if type(module).named_parameters is not nn.Module.named_parameters or "named_parameters" in vars(module):
        return dict(module.named_parameters())
    found: dict[int, tuple[str, nn.Parameter]] = {}
    for prefix, layer in module.named_modules():
        if (table := getattr(layer, "_parameters", None)) is None:
            return dict(module.named_parameters())
        for key, value in table.items():
            if value is not None:
                found.setdefault(id(value), (f"{prefix}.{key}" if prefix else key, value))
    return dict(found.values())


def count_gradient_hooks(parameter: torch.Tensor) -> int | None:
    """Return the number of hooks on a parameter's gradient, or None if that is unknown."""
    hooks: Any = getattr(parameter, "_backward_hooks", False)
    return None if hooks is False else len(hooks or ())


def make_use_counter(tensor: torch.Tensor) -> Callable[[], object] | None:
    """Return a function that counts the tensors over this one's present memory, and its hooks; None if unknown."""
    count, storage = getattr(getattr(torch, "_C", None), "_storage_Use_Count", None), tensor.untyped_storage()
    if count is None or not hasattr(storage, "_cdata") or not hasattr(tensor, "_post_accumulate_grad_hooks"):
        return None
    return lambda: (count(storage._cdata), count_gradient_hooks(tensor), bool(tensor._post_accumulate_grad_hooks))


def may_be_compiled(layer: nn.Module) -> bool:
    """Return False if the layer is known to run eagerly."""
    return find_uncompiled(layer) is not None or getattr(layer, "_compiled_call_impl", True) is not None
