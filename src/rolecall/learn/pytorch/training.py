"""Training and testing a torch module: loops over batches that any thread may run."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext, suppress
from itertools import chain, groupby, islice
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import nn

from rolecall.core.errors import CallerError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import PrivateRandom
from rolecall.core.tensor_buffers import Array, Part
from rolecall.core.tensors import Tensors
from rolecall.core.vector_math import initialize_vector_math
from rolecall.learn.data.dataset import Dataset, Indices
from rolecall.learn.data.items import ItemDataset, loader_batch_size
from rolecall.learn.model import Score, stop_if_cancelled
from rolecall.learn.pytorch.drawing import DrawStream
from rolecall.learn.pytorch.entries import select_entries
from rolecall.learn.pytorch.internals import BatchNorm, count_writes, tree_leaves, tree_map_only
from rolecall.learn.pytorch.language import needs_small_batches
from rolecall.learn.pytorch.losses import Criterion, scores
from rolecall.learn.pytorch.measuring import Measurement
from rolecall.learn.pytorch.minimizing import Minimization
from rolecall.learn.pytorch.module_pool import WorkingCopy, memories
from rolecall.learn.pytorch.opacus_noise import warn_of_penalties
from rolecall.learn.pytorch.optimizers import Steering, Stepper
from rolecall.learn.pytorch.reading import TOO_FEW, BatchReader, Inputs, run_trial, set_mode
from rolecall.learn.pytorch.residence import capture, copy_values
from rolecall.learn.pytorch.technique import Technique
from rolecall.runtime.hosting.computing import usable_cores

TEST_BATCH = 250
"""Samples that are tested at a time: with more, the activations of a small convolutional network need new pages."""
TEXT_TEST_BATCH = 8
"""The same for language models, which give a score for each position and each word of their vocabulary."""
TEST_THREADS = 4
"""Threads of one test at most, each with a copy of the module."""
RECURRENT_BATCHES = 32
"""Batches for which a recurrent module with dropout keeps a GPU's random generator before other threads get it."""
THREADED_S = 0.005
"""Time of a batch from which further threads pay."""

Borrow: TypeAlias = Callable[[], AbstractContextManager[nn.Module]]
_threaded = threading.Lock()
"""Held by the one test of this process that has further threads."""

# glibc keeps freed blocks for reuse up to the size of the largest that was ever freed (32 MiB at most), and gives
# larger ones back. Without this one, the activations of each batch get new pages: a third of the time of a test.
np.empty(31 << 20, np.uint8)

_threads: list[int] = []
"""How many threads torch had before."""


def one_thread() -> None:
    """Let torch compute with one thread: two sum in another order, and so give other bits."""
    initialize_vector_math()  # this thread may have imported torch only now, or belong to no run
    if (before := torch.get_num_threads()) != 1:  # the setting is per thread once a thread has used it
        _threads[:] = [before]
        torch.set_num_threads(1)


def give_back_threads() -> None:
    """Let torch compute with as many threads as before, in this thread and in new ones."""
    with suppress(IndexError):  # it is used once, since the user may choose one thread before the next run
        torch.set_num_threads(_threads.pop())


def buffers(module: nn.Module, parts: Mapping[str, Part]) -> Tensors:
    """Return a copy of the module's persistent buffers."""
    kept = {name: part for name, part in parts.items() if part in ("statistics", "counter")}
    return capture(select_entries(module, kept) if kept else {}, kept)


def has_batch_norm(module: nn.Module) -> bool:
    """Return whether the module has a layer of batch normalisation."""
    return any(isinstance(part, BatchNorm) for part in module.modules())


def needs_pairs(module: nn.Module, sample: Inputs) -> bool:
    """Return whether the module needs two samples in a batch to train; tries it with one, which may change it."""
    if has_batch_norm(module):
        return True
    try:
        with PrivateRandom(0).drawing(once=True):
            run_trial(set_mode(module, training=True), sample)
    except ValueError as error:  # it normalises by a function, not by a layer
        return TOO_FEW in str(error)
    return False


Batch: TypeAlias = tuple[int, Indices, DrawStream]
"""Which epoch a batch is of, the samples in it, and where what it computes draws from."""


def train(
    lent: WorkingCopy,
    data: Dataset,
    batches: Iterable[Batch],
    *,
    loss: Criterion,
    optimizer: Stepper,
    measure: Callable[[], Measurement],
    technique: Technique,
    steering: Steering | None = None,
) -> tuple[int, int, float | None, dict[str, float]]:
    """Train the module in place on batch after batch; return steps, samples, and loss and metrics of the last epoch.

    These are of the outputs that training has computed anyway, while the module changed.
    """
    minimization = None if steering is None else steering.minimization
    if (private := optimizer.private) is not None:
        warn_of_penalties(minimization.penalizing if minimization is not None else ())
        technique = technique._replace(weighs_parts=False)
    set_training_mode(lent, minimization)
    module, parameters = lent.module, lent.list_parameters()
    reader = BatchReader(data, module, parameters=parameters, for_function=loss.is_function)
    mean, measurement, steps, samples, current = _Mean(), measure(), 0, 0, 0
    is_on_gpu = bool(parameters) and not parameters[0].is_cpu

    def adjust_gradients() -> None:
        technique.clip(private or module.parameters())
        if steering is not None:
            steering.add(private or parameters)

    with closing(_hold_generators(module, batches)) if is_on_gpu else nullcontext(batches) as held:
        for epoch, batch, stream in held:
            stop_if_cancelled()
            if epoch != current:
                mean, measurement, current = _Mean(), measure(), epoch
            samples += len(batch)
            optimizer.zero_grad()
            mean.add(*_backward(module, reader, batch, loss, stream, technique, minimization, measurement))
            _require_gradients(module, parameters)
            if private is None:
                adjust_gradients()
            with stream.drawing() if optimizer.is_custom else nullcontext():
                optimizer.step(None if private is None else adjust_gradients)
            steps += 1
    lent.warn_of_new_parameters(parameters)
    return steps, samples, _choose_loss(mean.value, mean.count, minimization), measurement.values()


def _choose_loss(mean: float, count: float, minimization: Minimization | None) -> float | None:
    """Return the loss to report. Without labels it is NaN, which servers exclude, unless an objective needs none."""
    return None if not count and minimization is not None and not minimization.needs_labels else mean


def _hold_generators(module: nn.Module, batches: Iterable[Batch]) -> Generator[Batch]:
    """Yield the batches, those of a recurrent module with dropout on a GPU within one `drawing()` for many.

    cuDNN rebuilds its dropout state whenever the generator has been set, which is slow. The number of batches is
    fixed, not a time, because a rebuild also decides the masks that follow.
    """
    if not any(isinstance(part, nn.RNNBase) and part.dropout for part in module.modules()):
        yield from batches
        return
    for stream, group in groupby(batches, lambda batch: batch[2]):
        while some := [*islice(group, RECURRENT_BATCHES)]:
            with stream.drawing():
                yield from some


def set_training_mode(lent: WorkingCopy, minimization: Minimization | None) -> None:
    """Call `module.train()`, unless that would do nothing: it takes as long as a small forward pass."""
    for part in lent.list_layers():
        if not part.training or getattr(part.train, "__func__", None) is not nn.Module.train:
            lent.module.train()
            break
    for layer in minimization.evaluating if minimization else ():
        layer.training = False


def compute_gradients(
    lent: WorkingCopy,
    data: Dataset,
    batch: Indices,
    *,
    loss: Criterion,
    stream: DrawStream,
    technique: Technique,
    minimization: Minimization | None,
) -> float | None:
    """Leave the batch's mean gradient in the module; return its loss."""
    set_training_mode(lent, minimization)
    module, parameters = lent.module, lent.list_parameters()
    reader = BatchReader(data, module, parameters=parameters, for_function=loss.is_function)
    value, count = _backward(module, reader, batch, loss, stream, technique, minimization)
    _require_gradients(module, parameters)
    lent.warn_of_new_parameters(parameters)
    return _choose_loss(value, count, minimization)


def warn_of_lost_writes(
    module: nn.Module, parameters: Sequence[nn.Parameter], writes: Sequence[int], *, in_on_end: bool = False
) -> None:
    """Warn if a trained parameter has been written to since `writes` were counted: a gradient does not carry that."""
    for parameter, before in zip(parameters, writes, strict=True):
        if count_writes(parameter) != before and parameter.requires_grad:
            name = next((name for name, each in module.named_parameters() if each is parameter), "a parameter")
            cause = f"training changes {name!r} in place, as nn.Embedding(max_norm=) does"
            cause = f"an objective's on_end writes to {name!r}" if in_on_end else cause
            warn_once(
                f"{type(module).__name__}: {cause}. Only gradients are sent, so that change is lost. "
                "Use an architecture that sends models, such as fedavg."
            )
            return


def read_gradients(module: nn.Module, parts: Mapping[str, Part]) -> Tensors:
    """Return a copy of the module's gradients by the names of `parts`, with zeros for what has none."""
    found = dict(module.named_parameters(remove_duplicate=False))
    found = {name: parameter for name, parameter in found.items() if parts.get(name) == "trained"}
    values = {name: _gradient_of(found.get(name), like) for name, like in select_entries(module, parts).items()}
    return capture(values, parts)


def is_unused(gradient: torch.Tensor) -> bool:
    """Return whether a gradient stands for None: all its values are -0.0.

    `x + -0.0` is `x` for every `x`, also for 0.0. So a sum or mean stays -0.0 only if no worker has used the parameter,
    and no further message is needed. A gradient that is just zero, as in LoRA's first step, still gets its step.
    """
    if not gradient.is_floating_point() or not gradient.numel():
        return False
    first = gradient[(0,) * gradient.ndim].item()  # settles nearly all cases without a pass over the tensor
    return first == 0 and math.copysign(1, first) < 0 and bool(gradient.signbit().all()) and not gradient.any()


def _is_unused_on_device(gradient: torch.Tensor) -> torch.Tensor:
    """Return `is_unused` as a tensor, without waiting for the device."""
    return (gradient.signbit() & (gradient == 0)).all()


def drop_unused(gradients: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the gradients that do not stand for None; a GPU is waited for once."""
    unused = {name: is_unused(value) for name, value in gradients.items() if value.is_cpu or not value.numel()}
    if others := [name for name in gradients if name not in unused]:
        unused |= zip(
            others, torch.stack([_is_unused_on_device(gradients[name]) for name in others]).tolist(), strict=True
        )
    return {name: value for name, value in gradients.items() if not unused[name]}


def put_gradients(module: nn.Module, values: Tensors) -> None:
    """Make `values` the gradients of what is trained, as if the module had been run backwards."""
    found = drop_unused(copy_values(values))
    trained = {entry.name for entry in values.spec if entry.part == "trained"}
    for name, parameter in module.named_parameters():
        parameter.grad = None
        if name in trained:
            parameter.requires_grad_(True)  # a worker may have unfrozen it
        if parameter.requires_grad and name in found:
            value = found[name]  # already a copy, which needs another only for a different device or layout
            fits = all(getattr(value, key) == getattr(parameter, key) for key in ("dtype", "device", "shape"))
            is_usable = fits and value.stride() == parameter.stride()
            parameter.grad = value if is_usable else torch.empty_like(parameter).copy_(value)


def _backward(
    module: nn.Module,
    reader: BatchReader,
    batch: Indices,
    loss: Criterion,
    stream: DrawStream,
    technique: Technique,
    minimization: Minimization | None,
    measurement: Measurement | None = None,
) -> tuple[float, float]:
    """Add the batch's gradients to the module; return its mean loss, and how much that counts."""
    parts = technique.parts(batch)
    if len(parts) == 1:
        return _backward_part(module, reader, batch, loss, stream, technique, minimization, measurement)
    total, weight, lacks_labels = 0.0, 0.0, False  # of all parts: known after the last
    for part in parts:
        share, earlier = len(part) / len(batch), None if part is parts[0] else weight
        value, counted = _backward_part(
            module, reader, part, loss, stream, technique, minimization, measurement, share, earlier
        )
        total, weight = total + (value * counted if counted else 0.0), weight + counted
        lacks_labels |= not counted
    if loss.is_sum:
        return total, len(batch)
    if weight and lacks_labels and technique.weighs_parts and minimization and not minimization.needs_labels:
        warn_once(
            "accumulate= weights a step's batches by their labels, so the penalty is lost for those that have none. "
            "To train on them, use a larger batch_size instead of accumulate=."
        )
    for parameter in module.parameters():
        if parameter.grad is not None:
            parameter.grad /= weight or 1.0
    return (total / weight, len(batch)) if weight else (math.nan, 0)


def _backward_part(
    module: nn.Module,
    reader: BatchReader,
    batch: Indices,
    loss: Criterion,
    stream: DrawStream,
    technique: Technique,
    minimization: Minimization | None,
    measurement: Measurement | None,
    share: float = 1.0,
    earlier: float | None = None,
) -> tuple[float, float]:
    """Add the gradients of a batch, or of a `share` of one times what that counts; return the loss and what it counts.

    The penalty of a step is the mean of those of its parts, also where their losses are summed. `earlier` is what
    the step's previous parts have counted, if there are any.
    """
    is_part = share < 1
    with stream.drawing():
        with stream.reading() if reader.may_draw else nullcontext():
            inputs, targets = reader.read(batch)
        read_unchanged = _keep_inputs(inputs) if minimization and minimization.penalizing else lambda: inputs
        outputs = technique.run(module, inputs)
        loss = loss.for_batch(inputs, targets)
        value = loss(outputs, targets)
        weight = loss.weigh(value, outputs, targets, len(batch)) if is_part and not loss.is_sum else 1
        total, factor = value, weight
        if minimization is not None:
            with technique.casting(module, cache=False):
                given, wanted = technique.repairs.apply(read_unchanged()), reader.narrow(targets)
                minimization.context._ignored_label = loss.ignored_label  # pyright: ignore[reportPrivateUsage]
                total = minimization.add_penalties(value, given, outputs, wanted, share if loss.is_sum else 1.0)
            if minimization.penalizing and is_part and technique.weighs_parts and not earlier:
                if weight and earlier is not None:
                    module.zero_grad()  # the step has labels after all, and parts without any do not count
                factor = weight or share
        if total.requires_grad:
            (total * factor if factor != 1 and technique.weighs_parts else total).backward()  # type: ignore[no-untyped-call]
    if measurement is not None:
        measurement.add(outputs, targets, loss)
    mean = value.item()
    if not is_part:  # a mean over no labels is NaN
        weight = loss.weigh(value, outputs, targets, len(batch)) if math.isnan(mean) else len(batch)
    return mean, weight


def _keep_inputs(inputs: Any) -> Callable[[], Any]:
    """Return a function that gives the inputs as they are now, even if `forward` changes them in place.

    Those that require gradients stay the same objects, so that a penalty can differentiate with respect to them.
    """
    leaves = [inputs] if isinstance(inputs, torch.Tensor) else tree_leaves(inputs)  # which is slow for a small batch
    kept = [(x, count_writes(x), x.clone()) for x in leaves if isinstance(x, torch.Tensor) and not x.is_inference()]

    def read() -> Any:
        changed = {id(x): copy for x, writes, copy in kept if count_writes(x) != writes}
        return tree_map_only(torch.Tensor, lambda each: restore(each, changed), inputs) if changed else inputs

    def restore(x: torch.Tensor, changed: dict[int, torch.Tensor]) -> torch.Tensor:
        if id(x) in changed and x.requires_grad:
            warn_once(
                "`forward` changes an input in place that requires gradients, so `penalty` gets the changed values, "
                "and a second model would change them again. Use an out-of-place operation."
            )
            return x
        return changed.get(id(x), x)

    return read


def _require_gradients(module: nn.Module, parameters: list[nn.Parameter]) -> None:
    """Raise `CallerError` if no parameter has a gradient; `forward` may have replaced those that it began with."""
    for parameter in chain(parameters, module.parameters()):
        if parameter.grad is not None:
            return
    raise _untrained(module)


def _untrained(module: nn.Module) -> CallerError:
    """Return the error for a module none of whose parameters got a gradient."""
    name = type(module).__name__
    if not any(parameter.requires_grad for parameter in module.parameters()):
        cure = "Leave `requires_grad` True for those to be trained, such as the last layer's"
        return CallerError(f"{name}: there is nothing to train: it has no parameters, or all are frozen. {cure}.")
    cure = "Look in `forward` and the loss for `detach()`, `no_grad()` and `argmax()`"
    return CallerError(f"{name}: no parameter got a gradient, since the loss does not depend on any. {cure}.")


@torch.no_grad()
def score(
    module: nn.Module,
    data: Dataset,
    *,
    loss: Criterion,
    stream: DrawStream,
    measurement: Measurement,
    technique: Technique,
    borrow: Borrow,
) -> Score:
    """Test the module on all samples, in order; `borrow` lends further copies of it, for further threads."""
    losses, hits = _Mean(), _Mean()

    def add(inputs: Inputs, outputs: Any, targets: Any, samples: int) -> None:
        of_batch = loss.for_batch(inputs, targets)
        computed = of_batch(outputs, targets)
        value, counted = computed.item(), of_batch.weigh(computed, outputs, targets, samples)
        losses.add(value / counted if loss.is_sum and counted else value, counted)
        found = of_batch.hits(outputs, targets)
        hits.add(found.cpu().to(torch.float64).mean().item(), found.numel())  # Apple's GPUs have no float64
        measurement.add(outputs, targets, of_batch)

    reader = BatchReader(data, module, for_function=loss.is_function)
    module.eval()
    _test_batches(module, data, reader, stream, technique, borrow, add)
    metrics = measurement.values()
    labels = int(hits.count) if hits.count == losses.count != len(data) else None
    classified = int(hits.count) if labels is None and hits.count not in (0, len(data)) else None
    accuracy = metrics.pop("accuracy", hits.value)
    return Score(accuracy, losses.value, len(data), metrics, labels, measurement.states(), classified)


def _test_batches(
    module: nn.Module,
    data: Dataset,
    reader: BatchReader,
    stream: DrawStream,
    technique: Technique,
    borrow: Borrow,
    add: Callable[[Inputs, Any, Any, int], None],
) -> None:
    """Pass the inputs, outputs, targets and size of each batch to `add`, in order.

    All clients wait while a server tests. So slow batches are computed side by side, each by one thread as ever, which
    gives the same bits unless the module draws or remembers anything.
    """

    @torch.no_grad()
    def forward(copy: nn.Module, inputs: Inputs) -> Any:
        return technique.run(copy, inputs)

    def test(batches: list[Indices], copies: list[nn.Module], apply: Callable[..., Iterable[Any]] = map) -> None:
        for some in (batches[at : at + len(copies)] for at in range(0, len(batches), len(copies))):
            stop_if_cancelled()
            with stream.drawing():
                with stream.reading() if reader.may_draw else nullcontext():
                    inputs, targets = zip(*map(reader.read, some), strict=True)
                for found in zip(inputs, apply(forward, copies, inputs), targets, map(len, some), strict=True):
                    add(*found)

    usual = TEXT_TEST_BATCH if needs_small_batches(module) else TEST_BATCH
    size = min(TEST_BATCH, loader_batch_size(data) or usual)  # a user's may be all that memory has room for
    first, *rest = in_order(len(data), size, module)
    threads = min(TEST_THREADS, usable_cores(), len(rest) // 2)
    may_spread = threads > 1 and not stream.may_draw and asyncio._get_running_loop() is None
    before = memories(module) if may_spread and all(value.is_cpu for value in module.parameters()) else None
    began_s = time.perf_counter()
    test([first], [module])
    pays = before is not None and time.perf_counter() - began_s > THREADED_S and memories(module) == before
    with ExitStack() as stack:
        if pays and _threaded.acquire(blocking=False):
            stack.callback(_threaded.release)
            copies = [module, *(set_mode(stack.enter_context(borrow()), training=False) for _ in range(threads - 1))]
            test(rest, copies, stack.enter_context(ThreadPoolExecutor(threads, initializer=one_thread)).map)
        else:
            test(rest, [module])


@torch.no_grad()
def outputs(module: nn.Module, data: Dataset, *, stream: DrawStream, technique: Technique) -> Array:
    """Return what the module makes of all samples, in order."""
    module.eval()
    reader = BatchReader(data, module)
    parts: list[torch.Tensor] = []
    for batch in in_order(len(data), TEST_BATCH, module):
        stop_if_cancelled()
        with stream.drawing():
            parts.append(scores(technique.run(module, reader.read(batch)[0])).cpu())
    found = torch.cat(parts)
    return (found.float() if found.dtype == torch.bfloat16 else found).numpy()


def sample_batch(data: Dataset, module: nn.Module, count: int) -> tuple[Inputs, Any]:
    """Return the first inputs and targets, some of them again where there are fewer, to try a module with."""
    with PrivateRandom(0).drawing(once=True) if isinstance(data, ItemDataset) else nullcontext():
        return BatchReader(data, module).read(np.arange(count) % len(data))


class _Mean:
    """A mean of batch means, weighted by the sizes of the batches; NaN where all are empty."""

    def __init__(self) -> None:
        self._sum, self.count = 0.0, 0.0

    def add(self, value: float, count: float) -> None:
        if count:  # the mean of nothing is NaN
            self._sum += value * count
            self.count += count

    @property
    def value(self) -> float:
        return self._sum / self.count if self.count else float("nan")


def in_order(samples: int, batch_size: int, module: nn.Module) -> list[Indices]:
    """Return all samples in batches, as they are tested: BatchNorm without running statistics needs two in each."""
    batches = [np.arange(at, min(at + batch_size, samples)) for at in range(0, samples, batch_size)]
    is_last_alone = samples > batch_size and samples % batch_size == 1
    if is_last_alone and any(isinstance(part, BatchNorm) and part.running_mean is None for part in module.modules()):
        batches[-2:] = [np.concatenate(batches[-2:])]
    return batches


def _gradient_of(parameter: nn.Parameter | None, like: torch.Tensor) -> torch.Tensor:
    """Return a parameter's gradient as a dense tensor."""
    if parameter is None:
        return torch.zeros_like(like)
    if parameter.grad is None:
        return torch.full_like(like, -0.0)  # see `is_unused`
    gradient = parameter.grad.to_dense()  # nn.Embedding(sparse=True)
    if not gradient.is_cpu:
        return gradient.masked_fill(_is_unused_on_device(gradient), 0.0)
    return torch.zeros_like(gradient) if is_unused(gradient) else gradient
