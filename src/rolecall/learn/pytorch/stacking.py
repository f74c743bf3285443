"""`batched=True`: the models of many clients, stacked along a new first dimension, train in one pass by `vmap`.

The step of a small model is mostly Python and torch's dispatcher, which then run once for all clients.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from operator import itemgetter
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from msgspec.structs import replace
from torch import nn
from torch.func import functional_call, vmap

from rolecall.core.errors import CallerError, ConfigError, summary_of
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged
from rolecall.core.tensor_buffers import layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn.data.dataset import Dataset
from rolecall.learn.data.items import ItemDataset
from rolecall.learn.model import NO_TENSORS, Trained, TrainingContext, Update, personal, select_state, stop_if_cancelled
from rolecall.learn.pytorch import stack_checks
from rolecall.learn.pytorch.batching import Batching
from rolecall.learn.pytorch.devices import Device, device_here
from rolecall.learn.pytorch.entries import Entries
from rolecall.learn.pytorch.internals import has_step_hooks, tree_map
from rolecall.learn.pytorch.losses import Criterion
from rolecall.learn.pytorch.measuring import Metrics, accumulators
from rolecall.learn.pytorch.minimizing import Minimization
from rolecall.learn.pytorch.module_pool import PLAIN, ModulePool
from rolecall.learn.pytorch.optimizers import SGD, OptimizerFactory, Resumed, Steering, Steps
from rolecall.learn.pytorch.reading import BatchReader, Inputs, run, set_mode
from rolecall.learn.pytorch.technique import Technique
from rolecall.learn.pytorch.training import Batch, one_thread, sample_batch

STACK_BYTES: Final = 16 << 20
"""Size of the parameters of one stack at most: larger ones leave the processor's cache, and gain nothing."""
STACK_SAMPLES: Final = 4096
"""Samples in one step of a stack at most, which bounds the memory of activations."""
STEP_RATIO: Final = 4
"""How many times the steps of one client another of its stack may make: the optimizer steps all rows to the end."""
_ELEMENTWISE: Final = (SGD, torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.RMSprop)


class StackableModel(NamedTuple):
    """The parts of a `TorchModel` that training needs."""

    module: nn.Module
    copies: ModulePool
    entries: Entries
    batching: Batching
    loss: Criterion
    optimizer: OptimizerFactory
    technique: Technique
    metrics: Metrics
    device: Device

    def check(self, has_own_training: bool, is_lightning: bool) -> None:
        """Raise `ConfigError` for options with which a stack would give other results than single models."""
        optimizer = self.optimizer([*self.module.parameters()], 0.1)
        is_half = any(parameter.element_size() < 4 for parameter in self.module.parameters())
        obstacles = {
            "a function or method `train` of your own, which trains one module": has_own_training,
            "Lightning, which trains one module": is_lightning,
            "accumulate=": self.technique.accumulate != 1,
            "half or mixed precision, whose results would differ": is_half or self.technique.autocast is not None,
            f"{type(optimizer).__name__}, only with SGD, Adam, AdamW and RMSprop": type(optimizer) not in _ELEMENTWISE,
            "hooks of the optimizer, which would see all clients at once": has_step_hooks(optimizer),
        }
        if obstacle := next((name for name, is_there in obstacles.items() if is_there), None):
            raise ConfigError("TorchModel", f"batched=True does not work with {obstacle}", hint="Leave one of them out")


class ClientTraining:
    """One call of `rolecall.learn.train` that may become part of a stack."""

    def __init__(self, model: StackableModel, params: Tensors, data: Dataset, settings: Mapping[str, Any]) -> None:
        self.model, self.data, self.settings = model, data, settings
        memory: Tensors | None = settings["memory"]
        if settings["objective"] or select_state(memory):
            raise CallerError("an objective works on the module of one client")
        self.state = model.copies.completed(personal(params, memory))
        self.memory = memory if settings["keep_optimizer"] and memory else None
        self.control: Tensors | None = settings["control"]
        self.is_whole = not isinstance(settings["steps"], range)
        """Whether it trains for epochs, and not on a few batches."""
        size = model.batching.batch_size(data, settings["batch_size"])
        self.batches = [*model.batching.batches(data, settings["epochs"], settings["steps"], size, settings["seed"])]
        self.sizes = tuple(len(batch) for _, batch, _ in self.batches)

    def key(self) -> Hashable:
        """Return a value that is equal for trainings that can share a stack, if their `sizes` allow it."""
        counts = tuple(value.item() for name, value in (self.memory or {}).items() if _is_common(name))
        specs = tuple(None if found is None else found.spec for found in (self.state, self.memory, self.control))
        settings = tuple(self.settings[name] for name in ("lr", "mu", "keep_optimizer"))
        return _kind_of(self.model), settings, self.is_whole, specs, counts


def train_together(calls: Sequence[partial[Trained]]) -> list[Trained | None]:
    """Make calls of `rolecall.learn.train` in as few stacks as possible.

    Returns None for a call that has to be made by itself: it has no equal, or its stack has failed. So an error reaches
    the client that causes it, and no other.
    """
    one_thread()
    groups: dict[Hashable, dict[int, ClientTraining]] = {}
    for at, call in enumerate(calls):
        model, params, data = call.args
        try:
            if not (isinstance(model.train, MethodType) and is_packaged(model.train)):  # as in a wrapper
                raise CallerError("the model has a method `train` of your own, which trains one module")
            model.check(data)
            training = ClientTraining(model.stackable, params, data, call.keywords)
            groups.setdefault(training.key(), {})[at] = training
        except Exception as error:
            _warn_once(model.stackable, error)
    results: dict[int, Trained] = {}
    for group in (group for group in groups.values() if len(group) > 1):
        try:
            _require_stackable(next(iter(group.values())))
            for places in _plan_stacks(group):
                try:
                    results.update(zip(places, _train_stack([group[at] for at in places]), strict=True))
                except Exception as error:
                    _warn_once(group[places[0]].model, error)
        except Exception as error:
            _warn_once(next(iter(group.values())).model, error)
    return [results.get(at) for at in range(len(calls))]


def _require_stackable(client: ClientTraining) -> None:
    model = client.model
    if client.batches[0][2].may_draw:
        raise CallerError("the module draws random numbers, as dropout does, or has hooks or shared variables")
    if model.batching.writes_constants(client.data):
        raise CallerError("`forward` writes to frozen parameters, which the clients of a stack share")
    if model.loss.is_causal:
        raise CallerError("the module is a language model")


def _plan_stacks(group: Mapping[int, ClientTraining]) -> Iterator[list[int]]:
    """Yield the places of the trainings in each stack, those with the most steps first."""
    order = sorted(group, key=lambda at: (len(group[at].sizes), group[at].sizes), reverse=True)
    longest = group[order[0]]
    may_pad = longest.sizes != group[order[-1]].sizes and _may_pad(longest)
    alike: list[list[int]] = []
    for at in reversed(order):
        sizes, shortest = group[at].sizes, group[alike[-1][0]].sizes if alike else ()
        if sizes != shortest and not (may_pad and len(sizes) <= STEP_RATIO * len(shortest)):
            alike.append([])
        alike[-1].append(at)
    for places in (each[::-1] for each in alike if len(each) > 1):
        most = min(STACK_BYTES // longest.state.nbytes, STACK_SAMPLES // max(group[at].sizes[0] for at in places))
        if most < 2:
            raise CallerError("the model or its batches are too large to gain anything")
        yield from (places[at : at + most] for at in range(0, len(places), most))


def _may_pad(client: ClientTraining) -> bool:
    """Return whether short batches may be filled up, since the other samples of a batch change no output or buffer."""
    model, known = client.model, _kind_of(client.model).may_pad
    if len(client.data) < 3 or any(entry.part in ("statistics", "counter") for entry in client.state.spec):
        return False
    if type(client.data) not in known:
        known[type(client.data)] = False
        with suppress(Exception), model.copies.trial_copy(device_here(model.device)) as module:
            inputs = sample_batch(client.data, module, count=5)[0]
            known[type(client.data)] = stack_checks.treats_samples_alone(module, inputs)
    return known[type(client.data)]


def _train_stack(clients: Sequence[ClientTraining]) -> list[Trained]:
    """Train a copy of the module each of whose changing tensors has one row for each client."""
    first, model, results = clients[0], clients[0].model, list[Trained]()
    device, mu = device_here(model.device), first.settings["mu"]
    borrow = partial(model.copies.borrowed, first.state, device, reuse=False)
    needs_spare = any(client.sizes != first.sizes for client in clients) and _has_own_code(model.module)
    with borrow() as module, borrow() if needs_spare else nullcontext() as spare:
        parameters = [*module.parameters()]
        reader = partial(BatchReader, module=module, parameters=parameters, for_function=model.loss.is_function)
        readers = [reader(client.data) for client in clients]
        optimizer = model.optimizer(parameters.copy(), first.settings["lr"])  # its maker may look at shapes
        tensors = module.state_dict(keep_vars=True)
        state = {name: tensors[name] for name in first.state}
        for name, tensor in state.items():
            rows = torch.from_numpy(np.array([client.state[name] for client in clients]))
            tensor.data = rows.to(device)
        memory, control = _stacked([c.memory for c in clients]), _stacked([c.control for c in clients])
        resumed = Resumed(optimizer, memory) if first.settings["keep_optimizer"] else None
        settings = TrainingContext.of(first.data, None, device, round=0, epochs=1, lr=first.settings["lr"], seed=0)
        proximal = Minimization((), mu, module, model.module, model.entries, first.state, settings, 0) if mu else None
        steering = Steering(module, proximal, control) if mu or control is not None else None
        for done, losses, metrics in _descend(module, spare, state, clients, readers, optimizer, steering):
            params = _rows(model.entries.state(module), done)
            memories = _rows((resumed.state() if resumed else NO_TENSORS) | model.entries.personal(module), done)
            means = _rows(steering.mean() if steering else NO_TENSORS, done)
            samples = [len(clients[at].data) if first.is_whole else sum(clients[at].sizes) for at in done]
            updates, steps = map(Update, params, samples, losses, metrics, means), len(clients[done[0]].sizes)
            results[:0] = [Trained(update, kept, steps) for update, kept in zip(updates, memories, strict=True)]
    if model.entries.local:
        layers = results[0].memory.select({name: name for name in model.entries.local})
        model.entries.warn_of_frozen_layers(model.module, layers)
    return results


def _has_own_code(module: nn.Module) -> bool:
    """Return whether a layer is the user's, so that one trial does not tell how it treats all batches."""
    return not all(is_packaged(kind) or kind.__module__.startswith("torch.") for kind in map(type, module.modules()))


def _descend(
    module: nn.Module,
    spare: nn.Module | None,
    state: dict[str, torch.Tensor],
    clients: Sequence[ClientTraining],
    readers: Sequence[BatchReader],
    optimizer: Steps,
    steering: Steering | None,
) -> Iterator[tuple[range, list[float], list[dict[str, float]]]]:
    """Make all steps. After the last one of some clients, yield their rows, and loss and metrics of their last epoch.

    Their rows have to be read then, since further steps of the optimizer may move them. `spare` is a copy of the module
    that repeats each padded step with another padding.
    """

    def forward(net: nn.Module, own: dict[str, torch.Tensor], inputs: Inputs) -> Any:
        by_place, by_name = ((), inputs) if isinstance(inputs, dict) else (inputs, None)
        after = dict(own)
        outputs = functional_call(net, after, by_place, by_name)
        if assigned := next((name for name in own if after[name] is not own[name]), None):
            raise CallerError(f"`forward` reassigns {assigned!r}. Change it in place, with `copy_`")
        return outputs

    first, model, parameters = clients[0], clients[0].model, [*module.parameters()]
    loss, metrics = model.loss.on(parameters[0].device), accumulators(model.metrics) if first.is_whole else {}
    measurements = [model.batching.prepare_metrics(metrics, model.loss, each.data)() for each in clients if metrics]
    totals, samples = [0.0] * len(clients), [0] * len(clients)
    stream = model.batching.stream(first.data, seed=0)  # only to notice draws: each client would need its own
    module.train()
    if spare is not None:
        spare.train()
    for step, (inputs, targets) in enumerate(_steps(clients, readers)):
        stop_if_cancelled()
        sizes = [client.sizes[step] for client in clients if step < len(client.sizes)]
        active = state if len(sizes) == len(clients) else {name: rows[: len(sizes)] for name, rows in state.items()}
        refilled, is_padded = None, min(sizes) != max(sizes)
        if spare is not None and is_padded:
            with torch.no_grad():
                copies = tree_map(torch.clone, active)  # `forward` may write to a parameter
                refilled = vmap(partial(forward, spare))(copies, stack_checks.refill_padding(inputs, sizes))
        given = inputs if step else tree_map(torch.clone, inputs)  # it may write to them
        with stream.drawing():
            with stack_checks.CheckedLookups(is_padded):
                outputs = vmap(partial(forward, module))(active, given)
            losses = _losses(loss, outputs, targets, sizes)
        if stream.has_drawn:
            raise CallerError("the loss draws random numbers")
        for parameter in parameters:
            parameter.grad = None
        losses.sum().backward()  # type: ignore[no-untyped-call]
        if not step:
            at = min(reversed(range(len(sizes))), key=lambda at: (sizes[at] == 1, sizes[at]))  # the most padded
            _require_same(clients[at], loss, state, at, *_row((inputs, targets), at, sizes))
        if refilled is not None:
            stack_checks.require_idle_padding(outputs, refilled, sizes)
        if model.technique.clip_norm is not None:
            _clip(parameters, model.technique.clip_norm)
        if steering is not None:
            steering.add(parameters)
        optimizer.step()
        for at, value in enumerate(losses.tolist()):
            if clients[at].batches[step][0] == clients[at].batches[-1][0]:
                totals[at], samples[at] = totals[at] + value * sizes[at], samples[at] + sizes[at]
                if metrics:
                    measurements[at].add(*_row((outputs, targets), at, sizes))
        if done := range(sum(len(client.sizes) > step + 1 for client in clients), len(sizes)):
            means = [totals[at] / samples[at] for at in done]
            if any(map(math.isnan, means)):  # of a batch without labels that count, which a single training excludes
                raise CallerError("the loss of a batch is not a number")
            yield done, means, [measurements[at].values() if metrics else {} for at in done]


def _require_same(
    client: ClientTraining, loss: Criterion, state: dict[str, torch.Tensor], at: int, inputs: Inputs, targets: Any
) -> None:
    """Raise `CallerError` unless the first step has given the client in row `at` the gradients that it gets alone.

    `vmap` refuses much, and not all: a parameter that a module also keeps in a list is the whole stack there.
    """
    with client.model.copies.lend(client.state, next(iter(state.values())).device) as lent:
        module, parameters = lent.module, lent.list_parameters()
        loss(run(set_mode(module, training=True), inputs), targets).backward()  # type: ignore[no-untyped-call]
        lent.warn_of_new_parameters(parameters)
        lent.warn_of_counters(client.model.module, None)
        alone = {name: value.grad.to_dense() for name, value in module.named_parameters() if value.grad is not None}
        largest = max(gradient.abs().max() for gradient in alone.values())
        for name, gradient in alone.items():
            stacked = state[name].grad
            if stacked is None or (stacked[at] - gradient).abs().max() > 1e-4 * largest:
                raise CallerError(f"a stack gives {name!r} another gradient than a single module does")


def _steps(clients: Sequence[ClientTraining], readers: Sequence[BatchReader]) -> Iterator[tuple[Any, Any]]:
    """Yield the stacked inputs and targets of each step; a short batch is filled up with its first sample.

    Arrays are read for many steps at once: a read for each client and step would take as long as the steps.
    """
    count = 1
    if not any(isinstance(client.data, ItemDataset) for client in clients):
        largest = max(client.sizes[0] for client in clients)
        count = max(1, STACK_BYTES // (len(clients) * largest * np.asarray(clients[0].data.x[:1]).nbytes))
    for at in range(0, len(clients[0].sizes), count):
        some, active = slice(at, at + count), [client for client in clients if at < len(client.sizes)]
        read = [_read(reader, client.batches[some]) for reader, client in zip(readers, active, strict=False)]
        table = [client.sizes[some] for client in active]
        if count == 1 and len(set(table)) == 1:
            inputs, targets = (_joined(part, torch.stack) for part in zip(*read, strict=True))
            yield inputs, targets
            continue
        for batch, row in zip(read, table, strict=True):
            stack_checks.require_rows(batch, sum(row))
        inputs, targets = (_joined(part, torch.cat) for part in zip(*read, strict=True))
        starts = np.cumsum([0, *map(sum, table)])
        for step in range(len(table[0])):
            sizes = np.array([row[step] for row in table if step < len(row)])
            columns = np.arange(sizes.max())
            places = starts[: len(sizes), None] + columns * (columns < sizes[:, None])
            starts[: len(sizes)] += sizes
            yield tree_map(itemgetter(torch.from_numpy(places)), (inputs, targets))


def _read(reader: BatchReader, batches: Sequence[Batch]) -> tuple[Inputs, Any]:
    with batches[0][2].reading():
        return reader.read(np.concatenate([indices for _, indices, _ in batches]))


def _losses(loss: Criterion, outputs: Any, targets: Any, sizes: Sequence[int]) -> torch.Tensor:
    """Return the loss of each client, on the first of its samples that `sizes` counts."""
    if min(sizes) != max(sizes):
        label = loss.ignored_label
        if label is None or outputs.ndim != 3 or getattr(targets, "ndim", 0) != 2 or targets.is_floating_point():
            rows = enumerate(zip(outputs.unbind(), sizes, strict=True))  # each index would need a gradient of all rows
            return torch.stack([loss(row[:size], _row(targets, at, sizes)).reshape(()) for at, (row, size) in rows])
        is_padding = torch.arange(max(sizes)) >= torch.tensor(sizes)[:, None]
        targets = targets.masked_fill(is_padding.to(targets.device), label)
    try:
        with stack_checks.CheckedLookups(is_padded=False):
            found: torch.Tensor = vmap(loss)(outputs, targets)
    except RuntimeError, ValueError, CallerError:  # it looks at values, as that of `bce` does, or has no targets
        found = torch.stack([loss(*_row((outputs, targets), at, sizes)) for at in range(len(sizes))])
    return found.reshape(len(sizes))


def _clip(parameters: Sequence[nn.Parameter], limit: float) -> None:
    """Do for each client what `clip_grad_norm_` does."""
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    squares = torch.stack([gradient.reshape(len(gradient), -1).square().sum(1) for gradient in gradients])
    factors = (limit / (squares.sum(0).sqrt() + 1e-6)).clamp(max=1.0)
    for gradient in gradients:
        gradient.movedim(0, -1).mul_(factors)


# ----------------------------------------------------------------------------------------------------- stacks and rows


def _joined(values: Sequence[Any], join: Callable[[Any], torch.Tensor]) -> Any:
    """Join tensors, or those in tuples and dicts."""
    if isinstance(values[0], torch.Tensor):
        return join(values)
    return None if values[0] is None else tree_map(lambda *leaves: join(leaves), *values)


def _row(values: Any, at: int, sizes: Sequence[int]) -> Any:
    """Return one client's part of a step, without its padding."""
    index = at if sizes[at] == max(sizes) else (at, slice(sizes[at]))
    return tree_map(lambda value: value[index] if isinstance(value, torch.Tensor) else value, values)


def _is_common(name: str) -> bool:
    """Return whether an entry of a memory is one number for the whole stack, as Adam's count of steps is."""
    return name.startswith("optimizer.") and name.endswith((".step", "="))


def _stacked(values: Sequence[Tensors | None]) -> Tensors | None:
    found = [value for value in values if value is not None]
    if not found:
        return None
    rows = {name: [each[name] for each in found] for name in found[0]}
    return Tensors({name: arrays[0] if _is_common(name) else np.stack(arrays) for name, arrays in rows.items()})


def _rows(stacked: Tensors, rows: range) -> list[Tensors]:
    if not stacked:
        return [stacked] * len(rows)
    own = {name for name in stacked if not _is_common(name)}
    layout = layout_of(
        tuple(replace(each, shape=each.shape[1:]) if each.name in own else each for each in stacked.spec)
    )
    arrays = [(name, array, name in own) for name, array in stacked.items()]
    values = ({name: array[at] if is_own else array for name, array, is_own in arrays} for at in rows)
    return [Tensors._of(layout, layout.filled(each)) for each in values]


# -------------------------------------------------------------------------------------------------------- equal models


class _ModelKind:
    """Stands for all models that compute the same function of their changing tensors, and train in the same way."""

    def __init__(self, description: object) -> None:
        self.description = description
        self.may_pad: dict[type, bool] = {}  # by the class of the data


_KINDS: Final = WeakKeyDictionary[ModulePool, _ModelKind]()


def _kind_of(model: StackableModel) -> _ModelKind:
    """Return the kind of a model. Each role may have made its own model, so that only their contents can tell."""
    if model.copies not in _KINDS:
        tensors = model.module.state_dict(keep_vars=True)
        seen: dict[int, object] = {id(tensors[name]): name for name in model.entries.changing}
        description = _described(model._replace(copies=None, batching=None), seen)  # type: ignore[arg-type]
        equal = (kind for kind in [*_KINDS.values()] if kind.description == description)
        _KINDS[model.copies] = next(equal, None) or _ModelKind(description)
    return _KINDS[model.copies]


def _described(value: Any, seen: dict[int, object]) -> object:
    """Return the content of a value, to be compared; a value that shows none equals only itself."""
    if isinstance(value, PLAIN) and not isinstance(value, FunctionType | MethodType):
        return value
    if id(value) in seen:
        return seen[id(value)]
    seen[id(value)] = len(seen)
    if isinstance(value, torch.Tensor | np.ndarray):
        return Tensors({"": value}).digest()
    if isinstance(value, FunctionType):
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        parts = [id(value.__code__), value.__defaults__, value.__kwdefaults__, *cells]
    elif isinstance(value, MethodType):
        parts = [value.__func__, value.__self__]
    elif isinstance(value, partial):
        parts = [value.func, value.args, value.keywords]
    elif isinstance(value, dict):
        parts = [*value, *value.values()]
    elif isinstance(value, list | tuple | set | frozenset):
        parts = [*value]
    elif hasattr(value, "__dict__") and not isinstance(value, ModuleType | logging.Logger):
        parts = [vars(value)]
    else:
        parts = [id(value)]
    return type(value), [_described(part, seen) for part in parts]


def _warn_once(model: StackableModel, error: Exception) -> None:
    subject = f"{type(model.module).__name__}: batched=True"
    warn_once(f"{subject}: clients train one by one: {summary_of(error)}", key=subject)
