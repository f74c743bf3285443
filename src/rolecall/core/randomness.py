"""Reproducible randomness: keyed generators, and private process-wide generators for each computation.

Initial weights, dropout and much of what users write draw from generators that all threads share. `PrivateRandom` puts
states of its own into them for as long as one computes, by one thread at a time, and then puts back what was there.
Computations that are expected to leave them alone run in parallel, each within a `Watch` that finds out if one did not.
"""

from __future__ import annotations

import ctypes
import hashlib
import math
import os
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache, partial, wraps
from operator import call
from types import coroutine
from typing import TYPE_CHECKING, Any, Final, NamedTuple, ParamSpec, Self, TypeVar

import anyio

from rolecall.core.context import stop_if_cancelled
from rolecall.core.python_internals import mark_random_state
from rolecall.core.scalars import python_number

if TYPE_CHECKING:
    import numpy as np

P = ParamSpec("P")
T = TypeVar("T")

_POLL_S: Final = 0.05
_SLICE_S: Final = 0.02
"""How long a thread draws before it lends its turn: changing the states takes 0.2 ms."""
_MT19937_BYTES: Final = 4 * (624 + 1)
"""The words of a Mersenne Twister, and the position in them."""


class _Generator(NamedTuple):
    """How the state of a generator is read and written, how it is seeded, and how it becomes that of a new process.

    `mark` quickly returns a value that changes whenever the state does.
    """

    get: Callable[[], Any]
    set: Callable[[Any], object]
    seed: Callable[[int], object]
    renew: Callable[[], object]
    mark: Callable[[], object]


_PYTHON: Final = _Generator(random.getstate, random.setstate, random.seed, random.seed, mark_random_state)


def _numpy() -> _Generator | None:
    numpy = getattr(sys.modules.get("numpy"), "random", None)
    return None if numpy is None else _make_numpy_generator(numpy)


@cache
def _make_numpy_generator(numpy: Any) -> _Generator:
    """Wrap numpy's generator, whose `get_state` and `set_state` take 0.1 ms, since they copy word by word."""
    without_normal: bytes | None = None  # the last words with which no second normal number was in store
    known: tuple[Any, Any] = (None, None)  # a bit generator, and its memory

    def mark() -> object:
        nonlocal known, without_normal
        bits, memory = known
        if bits is not numpy.get_bit_generator():
            bits = numpy.get_bit_generator()
            if type(bits) is not numpy.MT19937:
                return repr(numpy.get_state(legacy=False))
            memory = (ctypes.c_char * _MT19937_BYTES).from_address(bits.ctypes.state_address)
            known = bits, memory
        words = memory.raw
        if words != without_normal and not numpy.get_state()[3]:
            without_normal = words
        return words, words == without_normal

    def restore(state: Any) -> None:
        numpy.set_state((state[0], state[1].tolist(), *state[2:]) if isinstance(state, tuple) else state)

    return _Generator(numpy.get_state, restore, lambda seed: numpy.seed(seed % 2**32), numpy.seed, mark)


def _torch() -> _Generator | None:
    torch: Any = sys.modules.get("torch")
    return _make_torch_generator(torch) if hasattr(torch, "set_rng_state") else None  # it may be half imported


@cache
def _make_torch_generator(torch: Any) -> _Generator:
    shared = getattr(torch.random.default_generator, "__wrapped__", torch.random.default_generator)  # see `redirecting`
    read, seed = shared.get_state, shared.manual_seed
    return _Generator(
        read, shared.set_state, seed, lambda: seed(torch.Generator().initial_seed()), lambda: read().numpy().tobytes()
    )


def find_accelerator_type() -> str | None:
    """Return the type of GPU that the imported torch is built for, such as "cuda", without starting its driver."""
    torch: Any = sys.modules.get("torch")
    if not hasattr(torch, "set_rng_state") or not hasattr(torch, "accelerator"):
        return None
    found = torch.accelerator.current_accelerator()
    return None if found is None else str(found.type)


def _accelerator() -> _Generator | None:
    """Return the generators of all GPUs."""
    kind = find_accelerator_type()
    return None if kind is None else _make_gpu_generator(kind)


@cache
def _make_gpu_generator(kind: str) -> _Generator | None:
    """Wrap the generators of a back end such as `torch.cuda`, without starting it.

    A back end starts with its first tensor. Until then it has no state to read, but remembers a seed. The state None
    stands for that, and is restored as the seed of the CPU's generator: `torch.manual_seed` gives both the same one.
    """
    torch: Any = sys.modules["torch"]
    backend: Any = getattr(torch, kind, None)
    seed = getattr(backend, "manual_seed_all", None) or getattr(backend, "manual_seed", None)
    if seed is None or not hasattr(backend, "set_rng_state"):
        return None
    if kind == "cuda" and not backend.device_count():  # torch's default build; remembering a seed takes time
        return None
    suffix = "_all" if hasattr(backend, "set_rng_state_all") else ""
    read, write = getattr(backend, f"get_rng_state{suffix}"), getattr(backend, f"set_rng_state{suffix}")
    has_started = getattr(backend, "is_initialized", lambda: True)

    def restore(state: Any) -> object:
        return seed(torch.initial_seed()) if state is None else write(state)

    def get() -> Any:
        return read() if has_started() else None

    return _Generator(get, restore, seed, partial(restore, None), lambda: _comparable(get()))


_KNOWN: Final[dict[str, Callable[[], _Generator | None]]] = {
    "random": lambda: _PYTHON,
    "numpy": _numpy,
    "torch": _torch,
    "accelerator": _accelerator,  # after "torch", whose seed it may read
}
GENERATORS: Final = tuple(_KNOWN)


def _generators(names: Collection[str]) -> dict[str, _Generator]:
    """Return the generators of these names that there are in this process."""
    return {name: found for name, find in _KNOWN.items() if name in names and (found := find()) is not None}


def states() -> dict[str, str]:
    """Return a text for the state of each generator, to find out which ones have been drawn from."""
    return {name: repr(_comparable(generator.get())) for name, generator in _generators(GENERATORS).items()}


def _comparable(state: Any) -> Any:
    if isinstance(state, tuple | list):
        return [_comparable(part) for part in state]
    return state.tolist() if hasattr(state, "tolist") else state


def is_packaged(function: Any) -> bool:
    """Say whether a function or class is one of rolecall, which draw from generators of their own, or of Python."""
    return not hasattr(function, "__module__") or str(function.__module__).startswith(("rolecall.", "builtins"))


class PrivateRandom:
    """Draws that a seed decides; they go on where they stopped.

    `of` names the generators that are concerned, all by default.
    """

    def __init__(self, seed: int, of: Collection[str] = GENERATORS) -> None:
        self.seed, self._of = seed, of
        self._own: dict[str, Any] = {}
        self._outer: list[dict[str, Any]] = []

    @classmethod
    def of_purpose(cls, seed: int, purpose: int, of: Collection[str] = GENERATORS) -> Self:
        """Return the draws for one of several purposes of a seed."""
        import numpy as np  # not needed to write a role

        entropy = [python_number(seed) % 2**64, purpose]
        return cls(int(np.random.SeedSequence(entropy).generate_state(1, np.uint64)[0]), of)

    @contextmanager
    def drawing(self, timeout_s: float = math.inf, *, once: bool = False) -> Iterator[None]:
        """Have all draws come from here, once no other thread draws from a `PrivateRandom`.

        After `timeout_s` they come from wherever the other thread draws. With `once`, nothing is kept to go on from.
        """
        watch = _here.watch
        with unwatched():
            if watch is not None and watch.is_exact:
                if not _turns.take(watch.owner.patience_s):
                    watch.owner.give_up()
            elif not _turns.take(timeout_s):
                yield
                return
            try:
                self._enter()
                try:
                    yield
                finally:
                    self._exit(keep=not once)
            finally:
                _turns.give()

    async def running(self, function: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function whose draws come from here; others draw from elsewhere while it waits."""
        return await _stepwise(function(), self)

    def _enter(self) -> None:
        self._outer.append({})
        _turns.inside.append(self)
        self.catch_up()

    def catch_up(self) -> None:
        """Draw from here, within `drawing()`, what packages draw that have been imported since."""
        outer = self._outer[-1]
        for name, generator in _generators(self._of).items():
            if name in outer:
                continue
            outer[name] = generator.get()
            if name in self._own:
                generator.set(self._own[name])
            else:
                generator.seed(self.seed)

    def _exit(self, *, keep: bool = True) -> None:
        _turns.inside.pop()
        outer = self._outer.pop()
        for name, generator in _generators(self._of).items():
            if keep:
                self._own[name] = generator.get()
            if name in outer:
                generator.set(outer[name])
            else:
                generator.renew()
        if _turns.inside:  # a package may have been imported since the outer block began
            _turns.inside[-1].catch_up()


class TurnLock:
    """A lock that its thread may take again, given to the thread that has waited longest; or that threads share."""

    def __init__(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._thread: int | None = None
        self.sharing: set[int] = set()
        self.count = 0
        """How often a turn has begun or ended."""
        self.depth = 0
        self.since_s = 0.0
        self.waiting: deque[object] = deque()
        """A ticket for each thread that waits, in order."""
        self.inside: list[PrivateRandom] = []
        """Whose draws are in place, the innermost last."""

    @property
    def is_mine(self) -> bool:
        """Whether it is the turn of this thread."""
        return self._thread == threading.get_ident()

    @property
    def is_of_another(self) -> bool:
        """Whether it is the turn of another thread."""
        return self._thread not in (None, threading.get_ident())

    def take(self, timeout_s: float = math.inf, *, shield: bool = False) -> bool:
        """Wait for the turn; return whether it has come. Without `shield`, a worker thread can be cancelled."""
        thread = threading.get_ident()
        with self._changed:
            if self._thread != thread:
                if not self._wait(lambda: self._thread is None and self.sharing <= {thread}, timeout_s, shield):
                    return False
                self._thread, self.since_s = thread, time.monotonic()
                self.count += 1
            self.depth += 1
            return True

    def give(self) -> None:
        """Undo one `take`; with the last one it is the next thread's turn."""
        with self._changed:
            self.depth -= 1
            if not self.depth:
                self.count += 1
                self._thread = None
                self._changed.notify_all()

    def share(self, timeout_s: float) -> bool:
        """Wait until it is no other thread's turn, and keep it so until `unshare`; return whether that has come."""
        with self._changed:
            is_free = self.is_mine or (self._thread is None and not self.waiting)
            if not is_free and not self._wait(lambda: self._thread is None, timeout_s):
                return False
            self.sharing.add(threading.get_ident())
            return True

    def unshare(self) -> None:
        """Undo `share`."""
        with self._changed:
            self.sharing.discard(threading.get_ident())
            if self.waiting:
                self._changed.notify_all()

    def _wait(self, is_free: Callable[[], bool], timeout_s: float, shield: bool = False) -> bool:
        ticket, end_s = object(), time.monotonic() + timeout_s
        self.waiting.append(ticket)
        try:
            while not is_free() or self.waiting[0] is not ticket:
                if time.monotonic() >= end_s:
                    return False
                self._changed.wait(min(_POLL_S, end_s - time.monotonic()))
                if not shield:
                    stop_if_cancelled()
            return True
        finally:
            self.waiting.remove(ticket)
            self._changed.notify_all()


class Watch:
    """Finds out which of the generators `of` are used, by any thread, while this thread is within it.

    Args:
        exact: keep other threads from taking their turn meanwhile, since that would hide a use.
        owner: what `find_watch_owner` returns within it. If an exact watch has waited `owner.patience_s` to go on or
            to take a turn, `owner.give_up()` raises `StrayDraw`.
    """

    def __init__(self, of: tuple[str, ...], *, exact: bool = False, owner: Any = None) -> None:
        self._markers, self.is_exact, self.owner = _prepare_watching(of), exact, owner
        self._marks: list[object] = []
        self._outer: Watch | None = None
        self._turns: int | None = None
        self.used: set[str] = set()

    def __enter__(self) -> Self:
        self._outer = _here.watch
        if self._outer is not None:
            self._outer._pause()
        self._resume(is_first=True)
        return self

    def __exit__(self, *raised: object) -> None:
        self._pause()
        if self._outer is not None:
            self._outer._resume()

    def _resume(self, *, is_first: bool = False) -> None:
        if self.is_exact and not _turns.share(math.inf if is_first else self.owner.patience_s):
            self.owner.give_up()
        count = _turns.count
        self._turns = None if _turns.is_of_another else count
        self._marks = [*map(call, self._markers.values())]
        _here.watch = self
        _watches.add(self)

    def _pause(self) -> None:
        if self not in _watches:  # its role was cancelled while it waited to resume
            return
        self._check()
        _watches.remove(self)
        _here.watch = None
        if self.is_exact:
            _turns.unshare()

    def _check(self) -> None:
        turns, before = self._turns, self._marks
        marks = [*map(call, self._markers.values())]
        if marks != before and (self.is_exact or turns == _turns.count):
            self.used.update(name for name, old, new in zip(self._markers, before, marks, strict=True) if old != new)


class _Here(threading.local):
    watch: Watch | None = None
    after_job: set[Callable[[], None]] | None = None
    jobs = 0
    """How many `repeatable` functions this thread is within."""


_turns = TurnLock()
_exclusive = TurnLock()
_here = _Here()
_watches: set[Watch] = set()


def _forget_threads() -> None:
    """Begin anew in a forked process, which has one thread and generators of its own."""
    _turns.__init__()  # type: ignore[misc]
    _exclusive.__init__()  # type: ignore[misc]
    _watches.clear()
    _here.watch = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_threads)


@cache
def _prepare_watching(names: tuple[str, ...]) -> dict[str, Callable[[], object]]:
    """Return the `mark` of each of these generators; their packages are imported by the time of the first watch."""
    _check_before_restoring()
    return {name: generator.mark for name, generator in _generators(names).items()}


def mark_generators() -> list[object]:
    """Return a value that changes whenever a shared generator is used."""
    return [generator.mark() for generator in _generators(GENERATORS).values()]


@cache
def _check_before_restoring() -> None:
    """Have all watches look before a state is set: code that saves it, draws and restores it leaves no other trace."""
    import numpy as np  # not needed to write a role

    def wrap(module: Any, name: str) -> None:
        restore = getattr(module, name)

        @wraps(restore)
        def check_and_restore(*args: Any, **kwargs: Any) -> None:
            for watch in tuple(_watches):
                watch._check()
            restore(*args, **kwargs)

        check_and_restore.__module__, check_and_restore.__qualname__ = module.__name__, name  # where pickle finds it
        setattr(module, name, check_and_restore)

    wrap(random, "setstate")
    wrap(np.random, "set_state")


class StrayDraw(BaseException):
    """A job needs a turn but runs beside others, so its result is void. A user's code must not catch it."""


def repeatable(job: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function so that it is called again after `StrayDraw`, when its policy has changed to turns."""

    @wraps(job)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        outer = _here.after_job
        _here.jobs += 1
        try:
            while True:
                calls = _here.after_job = set()
                try:
                    result = job(*args, **kwargs)
                except StrayDraw:
                    continue
                for function in calls:
                    function()
                return result
        finally:
            _here.after_job = outer
            _here.jobs -= 1

    return run


def after_job(function: Callable[[], None]) -> None:
    """Call a function once, when the `repeatable` function that this thread runs has succeeded."""
    if _here.after_job is not None:
        _here.after_job.add(function)


def watch_imported() -> Watch:
    """Return a `Watch` of the generators on the CPU whose packages have been imported."""
    return Watch(tuple(_generators(("random", "numpy", "torch"))))


def find_watch_owner() -> Any:
    """Return the `owner` of the `Watch` that this thread is within, or None."""
    return None if _here.watch is None else _here.watch.owner


def must_wait() -> bool:
    """Return whether it is the turn of another thread."""
    return _turns.is_of_another or _exclusive.is_of_another


@contextmanager
def unwatched() -> Iterator[None]:
    """Leave the `Watch` that this thread is within, if any, for a while."""
    watch = _here.watch
    if watch is None:
        yield
        return
    watch._pause()
    try:
        yield
    finally:
        if not isinstance(sys.exc_info()[1], StrayDraw):  # a void job has nothing to wait for
            watch._resume()


@contextmanager
def taking_turns() -> Iterator[None]:
    """Run while no other thread does so, or draws from a `PrivateRandom`."""
    with unwatched():
        _turns.take()
        try:
            yield
        finally:
            _turns.give()


@contextmanager
def holding(lock: TurnLock, *, waits: bool = True) -> Iterator[None]:
    """Hold a lock, or without `waits` only if it is free. Its holder may need to draw, so waiting lends the turn."""
    with ExitStack() as stack:
        if lock.take(0):
            stack.callback(lock.give)
        elif waits:
            with lent():
                lock.take()
                stack.callback(lock.give)
        yield


def running_alone() -> AbstractContextManager[None]:
    """Run while no other thread does so, for code that shares variables. Unlike a turn, this is never lent.

    A job within another does not wait: the outer one may hold a lock that the other thread needs.
    """
    return holding(_exclusive, waits=_here.jobs <= 1)


@contextmanager
def lent() -> Iterator[None]:
    """Let other threads draw, if this one keeps them from it: for waiting until one of them has done something."""
    with unwatched():
        if not _turns.is_mine:
            yield
            return
        inside, depth = list(_turns.inside), _turns.depth
        for private in reversed(inside):
            private._exit()
        for _ in range(depth):
            _turns.give()
        try:
            yield
        finally:
            for _ in range(depth):
                _turns.take(shield=True)  # the blocks around this one need the turn to end
            for private in inside:
                private._enter()


def catch_up() -> None:
    """Have what draws in this thread also draw from generators of packages that it has imported."""
    if _turns.inside and _turns.is_mine:
        _turns.inside[-1].catch_up()


def seed_process(seed: int) -> None:
    """Seed all generators of a process that is rolecall's own, unless a job of another node relies on them just now."""
    if _turns.take(0):
        try:
            for generator in _generators(GENERATORS).values():
                generator.seed(seed)
        finally:
            _turns.give()


def lend() -> None:
    """Let those threads draw now that wait for it; for who draws for long."""
    if not _turns.waiting:
        return
    if time.monotonic() - _turns.since_s > _SLICE_S if _turns.is_mine else threading.get_ident() in _turns.sharing:
        with lent():
            pass


@coroutine
def _stepwise(run: Coroutine[Any, Any, T], own: PrivateRandom) -> Generator[Any, Any, T]:
    """Drive a coroutine as `await` does, each of its steps with draws of its own."""
    value: Any = None
    error: BaseException | None = None
    while True:
        while not _turns.take(0):  # never blocks the event loop
            try:
                yield from anyio.sleep(_POLL_S / 10).__await__()
            except BaseException as raised:
                error = raised
        try:
            with own.drawing():
                waited_for = run.send(value) if error is None else run.throw(error)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            _turns.give()
        value = error = None
        try:
            value = yield waited_for
        except BaseException as raised:
            error = raised


# ---------------------------------------------------------------------------------------------------------- randomness


ELEMENT_SEED: ContextVar[int | None] = ContextVar("rolecall_element_seed", default=None)
"""The seed of the element that is being built, for models that its factory constructs without one."""

DRAW_KEY: ContextVar[tuple[int, ...]] = ContextVar("rolecall_draw_key", default=())
"""Distinguishes the random numbers of trainings with the same seed and steps; it does not change their batch order."""


def apply_draw_key(seed: int) -> int:
    """Return the seed of a training's random numbers, other than its batch order."""
    return seed_for(seed, *key) if (key := DRAW_KEY.get()) else seed


@contextmanager
def building_element(seed: int, draws: AbstractContextManager[None]) -> Iterator[None]:
    """Set `ELEMENT_SEED` for as long as `draws` is entered."""
    token = ELEMENT_SEED.set(seed)
    try:
        with draws:
            yield
    finally:
        ELEMENT_SEED.reset(token)


def seed_for(application_seed: int, *key: object) -> int:
    """Return a 63-bit seed derived from the application's seed and a key; equal on every machine."""
    text = "\x1f".join(str(part) for part in (application_seed, *key))
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big") >> 1


class ShortSeed(int):
    """The low 32 bits of a seed, which every library accepts.

    Remainders are those of the `full` seed, so that batches and torch models, which take `seed % 2**64`, draw the same.
    """

    full: int

    def __new__(cls, seed: int) -> Self:
        short = super().__new__(cls, python_number(seed) % 2**32)
        short.full = getattr(seed, "full", python_number(seed))
        return short

    def __mod__(self, modulus: int) -> int:
        return self.full % modulus


def generator(application_seed: int, *key: object) -> np.random.Generator:
    """Return a generator of its own for a key."""
    import numpy as np  # not needed to write a role, and half of what importing rolecall would cost

    return np.random.Generator(np.random.PCG64(seed_for(application_seed, *key)))
