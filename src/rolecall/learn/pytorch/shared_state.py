"""Finds what a user's code shares between its calls, so that these must not run in parallel or be repeated.

It follows the global and enclosing names of functions, their attributes, and the user's functions and classes that they
lead to. It does not see aliases, caches, or what installed packages do; `uses_rng=True` is for those.
"""

from __future__ import annotations

import dis
import inspect
import random
import sysconfig
import threading
from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice, takewhile
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, Literal, TypeAlias, TypeGuard

import numpy as np
import torch
from torch import nn

from rolecall.core.annotations import list_codes
from rolecall.core.python_internals import resolve_lazy
from rolecall.core.randomness import is_packaged

_Write: TypeAlias = Literal["write", "possible"] | None

_STATEFUL: Final = (
    *(torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler, torch.Generator, Iterator),
    *(random.Random, np.random.RandomState, np.random.Generator),
    *(type(threading.Lock()), type(threading.RLock()), threading.Semaphore, threading.Condition),
)
_LOGGING_METHODS: Final = ("add", "append", "appendleft", "extend")
_WRITING_METHODS: Final = ("clear", "fill", "insert", "pop", "popleft", "remove", "reset", "setdefault", "update")
_VIEWING_METHODS: Final = ("detach", "flatten", "get", "numpy", "reshape", "view")
_WRITES: Final = ("STORE_SUBSCR", "STORE_SLICE", "STORE_ATTR", "DELETE_SUBSCR")
_NOT_CALLED: Final = ("init__", "__annotate_func__")
_LIBRARY: Final = sysconfig.get_path("stdlib")
_VISITS_MAX: Final = 2_000
_ITEMS_MAX: Final = 20
_MISSING: Final = object()


def find_shared_state(*roots: object, only_writes: bool = False) -> str | None:
    """Return what these functions, objects or classes do to something that all their calls share; None if nothing.

    With `only_writes`, neither the mere use of an object that has a state counts, such as a frozen teacher in a loss,
    nor appending to a log, nor a write to the result of a method that is not known to return a view.
    """
    waiting = deque[tuple[object, object]]((root, None) for root in roots)
    seen: dict[int, object] = {}
    while waiting and len(seen) < _VISITS_MAX:
        value, owner = waiting.popleft()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, FunctionType):
            waiting.append((vars(value).get("__wrapped__"), owner))
            for name, found, write in _list_uses(value, owner) if _is_users(value) else ():
                if write == "write" or (write == "possible" and not only_writes):
                    return f"writes to `{name}`, which all clients share"
                if not only_writes and _is_stateful(found):
                    return f"uses `{name}`, whose state all clients share"
                waiting.append((found, None))
        elif isinstance(value, MethodType):
            waiting.append((value.__func__, value.__self__))
        elif isinstance(value, partial):
            arguments = (*value.args, *value.keywords.values())
            if stateful := [each for each in arguments if not only_writes and _is_stateful(each)]:
                return f"is given one {type(stateful[0]).__name__} for all clients"
            waiting.extend((each, None) for each in (value.func, *arguments))
        else:
            kind, owner = (value, None) if isinstance(value, type) else (type(value), value)
            members = (item for base in kind.__mro__ for item in vars(base).items())
            methods = (getattr(each, "__func__", each) for name, each in members if _is_method(name, each))
            waiting.extend((each, owner) for each in methods if _is_users(each))
    return None


def is_accumulated(attribute: str, module: nn.Module, function: object) -> bool:
    """Return whether a module's own methods and `function` compute an attribute only from its earlier value."""
    classes = {base for layer in module.modules() for base in type(layer).__mro__}
    methods = (each for base in classes for name, each in vars(base).items() if _is_method(name, each))
    found = {pair for each in (function, *methods) if _is_users(each) for pair in _list_assigned(each.__code__)}
    return (attribute, True) in found and (attribute, False) not in found


@lru_cache(maxsize=256)
def _list_assigned(own: CodeType) -> frozenset[tuple[str, bool]]:
    """Return the attributes that are assigned, each with whether its line also reads it, as `self.step += 1` does."""
    steps = [(step, _start(step)[0]) for code in list_codes(own) for step in dis.get_instructions(code)]
    read = {(step.argval, line) for step, line in steps if step.opname == "LOAD_ATTR"}
    return frozenset((step.argval, (step.argval, line) in read) for step, line in steps if step.opname == "STORE_ATTR")


def _is_method(name: str, member: object) -> bool:
    return isinstance(member, FunctionType | staticmethod | classmethod) and not name.endswith(_NOT_CALLED)


def _is_users(function: object) -> TypeGuard[FunctionType]:
    if not isinstance(function, FunctionType) or is_packaged(function):
        return False
    file = function.__code__.co_filename
    return not file.startswith((_LIBRARY, "<frozen")) and "site-packages" not in file and "dist-packages" not in file


def _list_uses(function: FunctionType, owner: object) -> Iterator[tuple[str, object, _Write]]:
    """Yield the dotted names by which a function reaches outside, each with its value and how it is written."""
    own = function.__code__
    local = dict(zip(reversed(own.co_varnames[: own.co_argcount]), reversed(function.__defaults__ or ()), strict=False))
    local = {name: value for name, value in (local | (function.__kwdefaults__ or {})).items() if value is not None}
    for name, cell in zip(own.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it is still empty
            local[name] = cell.cell_contents
    if owner is not None and own.co_argcount:
        local[own.co_varnames[0]] = owner
    for code in list_codes(own):
        steps = list(_list_steps(code))
        expressions = defaultdict[object, list[dis.Instruction]](list)
        for step in steps:
            expressions[_start(step)].append(step)  # an expression starts where its first name does
        for index, step in enumerate(steps):
            name = step.argval
            if step.opname == "STORE_GLOBAL" or (step.opname == "STORE_DEREF" and name in own.co_freevars):
                yield name, None, "write"
            is_local = step.opname.startswith(("LOAD_FAST", "LOAD_DEREF"))
            known = function.__globals__ if step.opname == "LOAD_GLOBAL" else local if is_local else None
            if known is None or name not in known:
                continue
            value = resolve_lazy(known[name])
            yield name, value, None
            for attribute in takewhile(lambda each: each.opname == "LOAD_ATTR", islice(steps, index + 1, None)):
                if (inner := resolve_lazy(inspect.getattr_static(value, attribute.argval, _MISSING))) is _MISSING:
                    break
                is_method = inspect.ismethoddescriptor(inner) and not isinstance(inner, partial)
                if is_method and not isinstance(value, ModuleType | type):
                    break
                name, value = f"{name}.{attribute.argval}", inner
                yield name, value, None
            if not (isinstance(value, ModuleType) or inspect.isroutine(value)):
                yield name, value, _find_write(expressions[_start(step)], value)


def _list_steps(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of some code, and two for each that Python has fused, as in `self.best = value`.

    Fusing loses the position of the second name. The step that uses its value has it, unless it starts at another name.
    """
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    starts: set[object] = set()
    for index, step in enumerate(steps):
        starts.add(_start(step))
        if "_LOAD_FAST" not in step.opname:
            yield step
            continue
        user = _find_user(steps[index + 1 :]) or step
        first, second = step.argval
        yield step._replace(argval=first)
        yield step._replace(
            opname="LOAD_FAST", argval=second, positions=None if _start(user) in starts else user.positions
        )


def _find_user(steps: list[dis.Instruction]) -> dis.Instruction | None:
    """Return the step that takes the value on top of the stack; of an `if`, the first branch counts."""
    depth = resumed_at = 0
    for step in steps:
        if step.offset < resumed_at:
            continue
        depth += dis.stack_effect(step.opcode, step.arg, jump=False)
        if step.opname == "JUMP_FORWARD":
            resumed_at = step.argval
        elif depth < 0 or (depth == 0 and not step.opname.startswith(("POP_", "NOT_TAKEN"))):
            return step
    return None


def _start(step: dis.Instruction) -> tuple[int | None, int | None]:
    return (step.positions.lineno, step.positions.col_offset) if step.positions else (None, None)


def _find_write(expression: list[dis.Instruction], value: object) -> _Write:
    """Return how an expression changes the `value` that it starts with; a method's result may be a part of it."""
    method = ""
    kind: _Write = "write"
    for step in expression:
        if step.opname in _WRITES:
            return kind
        if step.opname == "LOAD_ATTR":
            method = step.argval
        elif step.opname.startswith("CALL"):
            if method in _WRITING_METHODS or (method.endswith("_") and not method.endswith("__")):  # torch's, in place
                return kind
            if method in _LOGGING_METHODS and not torch.is_tensor(value):
                return "possible"
            if method not in _VIEWING_METHODS:
                if callable(value):
                    return None
                kind = "possible"
    return None


def _is_stateful(value: Any, *, is_item: bool = False) -> bool:
    if type(value) in (list, tuple, dict) and not is_item:
        items = value.values() if type(value) is dict else value
        return any(_is_stateful(item, is_item=True) for item in islice(items, _ITEMS_MAX))
    if isinstance(value, nn.Module):  # a loss of torch keeps nothing; a metric of torchmetrics has `update`
        is_loss = type(value).__module__ == nn.CrossEntropyLoss.__module__
        return not is_loss and (hasattr(value, "update") or any(True for _ in value.state_dict()))
    if isinstance(value, type):  # Lightning's trainer replaces methods of `DataLoader` while it runs
        return value.__name__ == "Trainer" and "lightning" in value.__module__
    return isinstance(value.__self__ if inspect.isroutine(value) and hasattr(value, "__self__") else value, _STATEFUL)
