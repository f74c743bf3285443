"""Which samples are in each batch, and where what is computed with them draws its random numbers from."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

import numpy as np
import torch
from torch import nn

from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import PrivateRandom
from rolecall.learn.data.dataset import BatchOrder, Dataset, Indices, batches_of_epoch, epochs_of_batches
from rolecall.learn.data.items import ItemDataset, loader_batch_size
from rolecall.learn.model import resolve_batch_size
from rolecall.learn.pytorch.devices import CPU, Device, device_here
from rolecall.learn.pytorch.drawing import DrawPolicy, DrawStream, exclude_others
from rolecall.learn.pytorch.heads import HeadWatch
from rolecall.learn.pytorch.internals import list_forward_hooks, tree_leaves, tree_map_only
from rolecall.learn.pytorch.layout import may_gain, try_channels_last
from rolecall.learn.pytorch.losses import Criterion, Numbers, scores
from rolecall.learn.pytorch.measuring import Measurement, Metrics
from rolecall.learn.pytorch.metric_inputs import (
    Scale,
    has_other_training_outputs,
    is_of_library,
    probe_scale,
    takes_scores,
)
from rolecall.learn.pytorch.module_pool import ModulePool, checksums_of_constants, constants_of, draws
from rolecall.learn.pytorch.reading import NO_REPAIRS, InputRepairs, Inputs, run_with_repairs, set_mode
from rolecall.learn.pytorch.shared_state import find_shared_state
from rolecall.learn.pytorch.training import Batch, has_batch_norm, needs_pairs, sample_batch

T = TypeVar("T")
Epoch: TypeAlias = Callable[[int], Sequence[Indices]]
"""Gives the batches of an epoch, from 0."""

_TRAINING: Final = 1  # a purpose of a seed; 0 is the initial weights
_OBJECTIVES: Final = 2**40  # a purpose that no step has


class Batching:
    """Makes batches of any data for one module, of which it finds out what it needs when that matters.

    Args:
        uses_rng: whether the module draws random numbers, where that is known.
        own: the user's function, or Lightning module, that computes in training (True) or testing (False), if any.
        device: where the module is tried.
    """

    pool: ModulePool
    """Lends the copies that are tried; the model sets it."""
    known_repairs = NO_REPAIRS
    """What changes in all batches, before any trial; the model sets it."""
    parts = 1
    """How many of the loader's batches make one here, because the built-in loop accumulates them; the model sets it."""

    def __init__(self, module: nn.Module, uses_rng: bool | None, own: Mapping[bool, object], device: Device) -> None:
        self._module, self._order, self._device = module, BatchOrder(), device
        self.settings = (uses_rng, tuple(own))
        self._draws: dict[bool | str, DrawPolicy] = {}
        self._unscanned: set[bool] = set()
        for training in (True, False):
            subject = self._name_job(training)
            if uses_rng is not None:
                self._draws[training] = DrawPolicy(subject, "turns" if uses_rng else "none", shares_state=uses_rng)
                continue
            code, policy = own.get(training), None
            if has_hooks(module):
                policy = DrawPolicy(subject, "turns", "runs hooks, which may write to global variables")
            elif code is module:
                policy = DrawPolicy(subject, "turns", "uses Lightning, which is not thread-safe")
            if code is not None and code is not module:
                policy = _choose_policy(policy or DrawPolicy(subject, "trial"), module, code)
            else:
                self._unscanned.add(training)
            if policy is not None:
                self._draws[training] = policy
        self._repairs: dict[str, InputRepairs] = {}
        self._needs_pairs = has_batch_norm(module) if True in own else None
        self._changes_outputs: bool | None = None
        self._allows_channels_last: bool | None = None
        self._writes_constants: bool | None = None
        self._scale: Scale | None = None
        self._found_head: str | None = None
        self._flops: dict[tuple[tuple[int, ...], ...], float | None] = {}

    def batch_size(self, data: Dataset, given: int | None) -> int:
        """Return the batch size of rolecall's own loop.

        A `DataLoader` that was given no batch size says 1, with which batch normalisation cannot train.
        """
        size = resolve_batch_size(data, given)
        if size == 1 == loader_batch_size(data) and has_batch_norm(self._module):
            problem = "the DataLoader's batch size is 1, and batch normalisation may need more"
            cure = "Give it a larger batch_size. To train on single images, give its dataset and batch_size=1"
            warn_once(f"{type(self._module).__name__} trains on batches of 32: {problem}. {cure}.")
            return 32
        return size

    def batches(
        self, data: Dataset, epochs: int, steps: int | range | None, batch_size: int, seed: int
    ) -> Iterator[Batch]:
        """Yield the batches of whole epochs, or so many of them, or those of some numbers in an endless sequence.

        These draw from a stream each, so that it does not matter with which of them a call begins.
        """
        if isinstance(steps, range):
            for step in steps:
                yield 0, self.batch(data, batch_size, step, seed), self.stream(data, seed, step)
            return
        order, stream = self._shuffling(data, batch_size), self.stream(data, seed)
        for epoch, batch in epochs_of_batches(
            len(data), epochs=epochs, steps=steps, batch_size=batch_size, seed=seed, **order
        ):
            yield epoch, batch, stream

    def epochs(self, data: Dataset, steps: int | range | None, batch_size: int, seed: int) -> Epoch | list[Indices]:
        """Return what gives the same batches by epoch; with `steps`, a list of those."""
        if steps is None:
            order = self._shuffling(data, batch_size)
            return lambda epoch: batches_of_epoch(len(data), batch_size=batch_size, seed=seed, epoch=epoch, **order)
        numbers = range(steps) if isinstance(steps, int) else steps
        return [self.batch(data, batch_size, step, seed) for step in numbers]

    def batch(self, data: Dataset, batch_size: int, step: int, seed: int) -> Indices:
        """Return the batch that comes `step`-th, from 0."""
        order = self._shuffling(data, batch_size)
        return self._order.nth(len(data), step=step, batch_size=batch_size, seed=seed, **order)

    def _shuffling(self, data: Dataset, batch_size: int) -> dict[str, Any]:
        """Return what `batches_of_epoch` has to know of data and module."""
        if not isinstance(data, ItemDataset):
            return {"join_lone": self._joins_lone(data, batch_size)}
        data.warn_of_other_length()
        init = data.loading.get("worker_init_fn") if data.loading.get("num_workers") else None
        if init and "seed" not in getattr(init, "__name__", "") and True not in self.settings[1]:
            cure = "If it does more than set seeds, do that in the dataset, or give train="
            warn_once(f"dataset {data.name!r}: the built-in loop has no workers, and calls no worker_init_fn. {cure}.")
        window = data.window if data.loading.get("shuffle", True) else 1
        if data.loading.get("drop_last"):
            return {"drop_last": True, "window": window, "parts": self.parts}
        return {"join_lone": self._joins_lone(data, batch_size), "window": window}

    def _joins_lone(self, data: Dataset, batch_size: int) -> bool:
        """Return whether a last batch of one sample is added to the one before, since the module cannot train on it."""
        if batch_size < 2 or len(data) % batch_size != 1:
            return False
        if self._needs_pairs is None:
            with self._trial_copy() as module:
                self._needs_pairs = needs_pairs(module, self._sample(data, module, count=1))
        return self._needs_pairs

    def stream(self, data: Dataset, seed: int, step: int = 0, *, training: bool = True) -> DrawStream:
        """Return where training or testing draws from; batches numbered apart have a stream each."""
        if training not in self._draws:
            used = self._try(data, lambda module, inputs: draws(set_mode(module, training=training), inputs))
            policy = DrawPolicy.from_trial_pass(self._name_job(training), used)
            self._draws.setdefault(training, _choose_policy(policy, self._module) if used else policy)
        policy, has_items = self._draws[training], isinstance(data, ItemDataset)
        on_cpu = self._device == CPU or device_here(self._device) == CPU
        return DrawStream(policy, seed, _TRAINING + step, has_items=has_items, on_cpu=on_cpu)

    def stream_for_objectives(self, objectives: Sequence[object], seed: int) -> DrawStream:
        """Return where objectives draw from, so that they do not change the batches or the dropout of training."""
        policy = self._choose_for_objectives(objectives)
        return DrawStream(policy, seed, _OBJECTIVES, on_cpu=device_here(self._device) == CPU)

    def _choose_for_objectives(self, objectives: Sequence[object]) -> DrawPolicy:
        subject = f"The objective {' or '.join(type(each).__name__ for each in objectives)}"
        if subject not in self._draws:
            policy = DrawPolicy.for_shared_state(subject) if self.settings[0] else DrawPolicy(subject, "trial")
            is_declared = self.settings[0] is not None
            self._draws.setdefault(subject, policy if is_declared else _choose_policy(policy, None, *objectives))
        return self._draws[subject]

    def exclude_others(
        self, code: Iterable[object], objectives: Sequence[object] = (), *, training: bool
    ) -> AbstractContextManager[None]:
        """Return the context of a whole training or test; `code` is what it calls beside the module."""
        if training in self._unscanned:
            classes = dict.fromkeys(map(type, self._module.modules()))
            if (reason := find_shared_state(*code, *classes, only_writes=True)) is not None:
                self._draws[training] = DrawPolicy.for_shared_state(self._name_job(training), reason)
            self._unscanned.discard(training)
        policies = [self._draws[training]] if training in self._draws else []
        return exclude_others([*policies, self._choose_for_objectives(objectives)] if objectives else policies)

    def _name_job(self, training: bool) -> str:
        return f"{'Training' if training else 'Testing'} {type(self._module).__name__}"

    def writes_constants(self, data: Dataset) -> bool:
        """Return whether a forward pass writes to frozen parameters or to buffers outside the state.

        The teacher of a moving average does. Torch does not count writes to `.data`, so the values are compared.
        """
        if self._writes_constants is None and (True in self.settings[1] or not constants_of(self._module)):
            self._writes_constants = False
        if self._writes_constants is None:
            self._writes_constants = self._try(data, _changes_constants)
        return self._writes_constants

    def find_repairs(self, data: Dataset) -> InputRepairs:
        """Return what has to change in batches of such data before the module takes them."""
        if not isinstance(data, ItemDataset) and getattr(data.x, "dtype", None) in (np.float32, np.float64):
            return NO_REPAIRS
        kind = "items" if isinstance(data, ItemDataset) else "arrays"
        if kind not in self._repairs:
            self._repairs[kind] = self._try_inputs(data)
        return self._repairs[kind]

    def _try_inputs(self, data: Dataset) -> InputRepairs:
        def run_once(module: nn.Module, inputs: Inputs) -> InputRepairs:
            with PrivateRandom(0).drawing(once=True), torch.no_grad():
                return run_with_repairs(set_mode(module, training=True), inputs, self.known_repairs)[1]

        with suppress(Exception):  # training reports the error, with its own batch
            first = self._sample(data, self._module, count=1)
            if not (isinstance(first, torch.Tensor) and first.is_floating_point()):
                return self._try(data, run_once)
        return self.known_repairs

    def allows_channels_last(self, data: Dataset) -> bool:
        """Return whether the module can be tested in that memory format.

        A batch that fails in it is computed again, which hooks and random number generators would notice.
        """
        if device_here(self._device) != CPU or self.stream(data, seed=0, training=False).may_draw:
            return False
        if self._allows_channels_last is None:
            if not may_gain(self._module) or has_hooks(self._module):
                self._allows_channels_last = False
            else:
                self._allows_channels_last = self._try(data, try_channels_last)
        return self._allows_channels_last

    def prepare_metrics(self, metrics: Metrics, loss: Criterion, data: Dataset) -> Callable[[], Measurement]:
        """Return what starts a measurement. Where the loss does not say what the outputs are, a trial does."""
        is_open = type(loss) in (Criterion, Numbers)
        if is_open and self._scale is None and len(data) and any(map(takes_scores, metrics.values())):
            try:
                self._scale = self._try_batch(data, partial(probe_scale, loss))
            except Exception:  # such as outputs that are no tensor
                self._scale = "unknown"
        return partial(Measurement, metrics, loss, scale=self._scale if is_open else None)

    def select_training_metrics(self, metrics: Metrics, loss: Criterion, data: Dataset) -> Metrics:
        """Return the metrics that can take the outputs of training, which have more parts with deep supervision."""
        known = [name for name, metric in metrics.items() if is_of_library(metric)] if loss.is_function else []
        if known and self._changes_outputs is None and len(data):
            try:
                self._changes_outputs = self._try(data, has_other_training_outputs)
            except Exception:  # training reports the error, with its own batch
                self._changes_outputs = False
        if not known or not self._changes_outputs:
            return metrics
        problem = "the module returns other outputs in training than in tests"
        warn_once(f"Training does not measure {', '.join(map(repr, known))}, since {problem}.")
        return {name: metric for name, metric in metrics.items() if name not in known}

    def count_flops(self, data: Dataset) -> float | None:
        """Return the operations of training on one sample, counted once for each shape; None if none can be counted."""
        from rolecall.learn.pytorch.flops import count_flops

        with suppress(Exception):  # such as a module that only a function of the user's can call
            inputs = self._sample(data, self._module, count=2)
            shapes = tuple(tuple(leaf.shape) for leaf in tree_leaves(inputs) if isinstance(leaf, torch.Tensor))
            if shapes not in self._flops:
                self._flops[shapes] = None
                # The fused kernels of GPUs count as 0. On a CPU, the second attempt outlasts a transient error.
                for device in (CPU, device_here(self._device)):
                    with suppress(Exception), self.pool.trial_copy(device) as module:
                        moved = tree_map_only(torch.Tensor, partial(torch.Tensor.to, device=device), inputs)
                        with PrivateRandom(0).drawing(once=True):
                            self._flops[shapes] = count_flops(module, moved) / 2 or None
                        break
            return self._flops[shapes]
        return None

    def check_head(self, data: Dataset, head: str, *, trains_forward: bool) -> None:
        """Raise `ConfigError` unless the layer that was taken for the head produces the module's outputs."""
        if self._found_head is None:
            hint = "Name the head, as in TorchModel(Net, local='fc.*')"
            with self._trial_copy() as module:
                try:
                    watch, inputs = HeadWatch(set_mode(module, training=False)), self._sample(data, module, count=2)
                    with PrivateRandom(0).drawing(once=True), torch.enable_grad():
                        outputs = run_with_repairs(module, inputs)[0]
                except Exception:  # such as a module that only a function of the user's can call
                    pass
                else:
                    if trains_forward or not watch.has_later_layer(scores(outputs)):
                        self._found_head = watch.find(outputs, hint)
            if self._found_head is None:
                warn_once(f"{type(module).__name__}: the head is assumed to be its last layer, {head!r}. {hint}.")
                self._found_head = head
        if self._found_head != head:
            problem = f"its last trained layer is {head!r}, but {self._found_head!r} produces the outputs"
            hint = f"Name the trained layers that are personal, such as TorchModel(Net, local='{self._found_head}.*')"
            raise ConfigError(type(self._module).__name__, problem, hint=hint)

    def _try(self, data: Dataset, trial: Callable[[nn.Module, Inputs], T]) -> T:
        return self._try_batch(data, lambda module, inputs, _: trial(module, inputs))

    def _try_batch(self, data: Dataset, trial: Callable[[nn.Module, Inputs, Any], T]) -> T:
        """Return the result of a trial with a copy of the module and a few samples, or raise its first error.

        Samples of different sizes, and modules that are written for one at a time, work only in smaller batches.
        Others need the batch size of their `DataLoader`.
        """

        def attempt(count: int) -> T:
            with self._trial_copy() as module:
                inputs, targets = sample_batch(data, module, count)
                return trial(module, self.known_repairs.apply(inputs), targets)

        try:
            return attempt(2)  # more may need several times the memory of the user's batches
        except Exception:
            for count in (1, 8, resolve_batch_size(data, None)):
                with suppress(Exception):
                    return attempt(count)
            raise

    def _sample(self, data: Dataset, module: nn.Module, count: int) -> Inputs:
        return self.known_repairs.apply(sample_batch(data, module, count)[0])

    def _trial_copy(self) -> AbstractContextManager[nn.Module]:
        """Give a copy of the module on the chosen device: some layers have no kernel for the processor."""
        return self.pool.trial_copy(device_here(self._device))


def _changes_constants(module: nn.Module, inputs: Inputs) -> bool:
    before = checksums_of_constants(module)
    draws(set_mode(module, training=True), inputs)
    return checksums_of_constants(module) != before


def _choose_policy(policy: DrawPolicy, module: nn.Module | None, *code: object) -> DrawPolicy:
    """Return a policy of turns if the classes of a module or other code share state between calls; else `policy`."""
    classes = dict.fromkeys(map(type, module.modules())) if module is not None else ()
    reason = find_shared_state(*code, *classes)
    return policy if reason is None else DrawPolicy.for_shared_state(policy.subject, reason)


def has_hooks(module: nn.Module) -> bool:
    """Return whether a module has forward hooks other than torch's own, such as those of `weight_norm`."""
    hooks = (hook for part in module.modules() for hook in list_forward_hooks(part))
    return any(not str(getattr(hook, "__module__", "")).startswith("torch.") for hook in hooks)
