"""Where a job takes its random numbers from: a generator of its own, or in turns from those that the process shares.

Both give the same numbers. Only torch's generator for the CPU can be replaced for one thread (see `redirecting`), so
jobs take turns if they use `random`, `np.random` or that of a GPU. So do jobs that change torch's settings for the
process, or read their data set without a `DataLoader`.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cached_property, partial, wraps
from inspect import isfunction
from typing import Any, Final, Literal, Self, TypeAlias

import torch
from torch.utils.data import Dataset

from rolecall.core.errors import CallerError
from rolecall.core.notices import warn_once
from rolecall.core.randomness import (
    GENERATORS,
    PrivateRandom,
    StrayDraw,
    Watch,
    after_job,
    apply_draw_key,
    find_watch_owner,
    must_wait,
    running_alone,
    unwatched,
)
from rolecall.learn.pytorch.internals import announce_default_generator, announce_settings, wrap_batch_reads
from rolecall.learn.pytorch.redirecting import SHARED

Mode: TypeAlias = Literal["none", "unlikely", "trial", "parallel", "turns"]

logger = logging.getLogger(__name__)

PATIENCE_S: Final = 10.0
"""How long a parallel job waits for others, which may in turn wait for a lock of the user's that it holds."""

_NAMES: Final = {
    "random": "`random`",
    "numpy": "`np.random`",
    "torch": "torch's shared generator",
    "accelerator": "the generator of a GPU",
}
_OF_HOST: Final = ("random", "numpy")
_READS: Final = ("__getitem__", "__getitems__", "__iter__")
_WATCHED: Final = {"none": (), "unlikely": _OF_HOST, "trial": (*_OF_HOST, "accelerator"), "parallel": GENERATORS}


class DrawPolicy:
    """What is known of the random numbers that some code uses, and so how its jobs run; copies of a model share it.

    | mode | jobs run | if one uses a shared generator |
    |---|---|---|
    | `none` | in parallel; the user has said that they draw nothing | nothing happens |
    | `unlikely` | in parallel; a trial pass drew nothing | a warning, since other code may use them meanwhile |
    | `trial` | in turns, until one has ended | `turns` follows |
    | `parallel` | in parallel, but not during a turn | `turns` follows, and the job is repeated |
    | `turns` | one at a time | |

    Args:
        subject: the code, as a message names it.
        reason: why it takes turns, unless the user has asked for that.
        shares_state: the code may share variables between its jobs, which must then not interrupt each other.
    """

    def __init__(self, subject: str, mode: Mode, reason: str = "", *, shares_state: bool = False) -> None:
        self.subject, self.mode, self.reason, self.shares_state = subject, mode, reason, shares_state
        self.has_stalled = False

    def __deepcopy__(self, memo: object) -> Self:
        return self

    @classmethod
    def from_trial_pass(cls, subject: str, used: Collection[str]) -> Self:
        """Return the policy for a module whose forward pass has used these generators."""
        if shared := [name for name in used if name in _OF_HOST]:
            return cls(subject, "turns", f"uses {_describe(shared)}")
        return cls(subject, "parallel" if used else "unlikely")

    @classmethod
    def for_shared_state(cls, subject: str, reason: str = "") -> Self:
        """Return the policy for code whose jobs may share variables."""
        return cls(subject, "turns", reason, shares_state=True)

    def end_trial(self) -> None:
        """Let further jobs run in parallel, unless one has used a shared generator."""
        if self.mode == "trial":
            self.mode = "parallel"

    def take_turns(self, reason: str) -> None:
        """Have all further jobs take turns."""
        self.reason, self.mode = reason, "turns"


_reported = threading.Lock()
"""Held once this run has said that it takes turns."""


class DrawStream:
    """The random numbers of one job, which a seed and a purpose decide.

    Args:
        has_items: the job reads a data set of the user's. That always takes turns: its transforms may use any
            generator, and its files and tokenizers may not be thread-safe.
        on_cpu: whether the job computes on the CPU.
    """

    def __init__(
        self, policy: DrawPolicy, seed: int, purpose: int, *, has_items: bool = False, on_cpu: bool = True
    ) -> None:
        self._policy, self._key = policy, (apply_draw_key(seed), purpose)
        self._mode, self._reason = policy.mode, policy.reason
        self.may_draw = self._mode not in ("none", "unlikely")
        self._unseeded: tuple[str, ...] = ()
        if self._mode in ("trial", "parallel") and not on_cpu:
            if self._mode == "parallel" and not has_items:  # setting their states for each batch takes 0.3 ms
                self._unseeded = _OF_HOST
            self._mode, self._reason = "turns", f"may use {_NAMES['accelerator']}"
        self._reads_apart = has_items and self._mode != "turns"
        self._is_drawing = False

    @cached_property
    def _private(self) -> PrivateRandom:
        return PrivateRandom.of_purpose(*self._key, [name for name in GENERATORS if name not in self._unseeded])

    @cached_property
    def generator(self) -> torch.Generator:
        """The generator that stands for torch's default one within `drawing()`."""
        return SHARED if self._mode in ("none", "trial") else torch.Generator().manual_seed(self._private.seed)

    @property
    def has_drawn(self) -> bool:
        """Whether `drawing()` has given out numbers of torch, from a generator of this stream's own."""
        if (generator := vars(self).get("generator", SHARED)) is SHARED:
            return False
        return not torch.equal(generator.get_state(), torch.Generator().manual_seed(self._private.seed).get_state())

    def drawing(self) -> AbstractContextManager[None]:
        """Have all that this thread computes draw from this stream."""
        is_idle = self._is_drawing or (self._mode == "none" and not self._reads_apart)
        return nullcontext() if is_idle else self._draw()

    def reading(self) -> AbstractContextManager[None]:
        """Have what is read draw from this stream; to be called within `drawing()`."""
        if not self._reads_apart:
            return nullcontext()
        return {"none": self._private.drawing, "trial": unwatched}.get(self._mode, self._read)()

    @contextmanager
    def _draw(self) -> Iterator[None]:
        policy, self._is_drawing = self._policy, True
        try:
            if self._mode == "turns":
                if must_wait():
                    _report_turns(policy.subject, self._reason)
                with self._private.drawing(), Watch(self._unseeded) as watch:
                    yield
            elif self._mode == "trial":
                with self._private.drawing(), Watch(_WATCHED["trial"], owner=self) as watch:
                    yield
                if watch.used:
                    policy.take_turns(f"uses {_describe(watch.used)}")
                after_job(policy.end_trial)
            else:
                with Watch(_WATCHED[self._mode], exact=self.may_draw, owner=self) as watch:
                    yield
            if watch.used and self._mode != "trial":
                self._handle_stray(watch.used)
        except Exception as error:
            if self._mode == "parallel" and not isinstance(error, CallerError):
                error.add_note("Clients ran in parallel threads. If they share state, give TorchModel uses_rng=True.")
            raise
        finally:
            self._is_drawing = False

    def require_turn(self, reason: str) -> None:
        """Have this job and all further ones take turns; to be called before it does what needs one."""
        if self._mode == "trial":
            self._policy.take_turns(reason)
        elif self._mode == "parallel":  # waiting for a turn here could deadlock, if the user's code holds a lock
            self._repeat(f"{self._policy.subject} {reason}", reason)

    @property
    def patience_s(self) -> float:
        """How long this parallel job waits for others; once one has given up, the next to get its lock does so too."""
        return 0.0 if self._policy.has_stalled else PATIENCE_S

    def give_up(self) -> None:
        """Have this parallel job repeated in a turn, which releases the locks that it holds."""
        self._policy.has_stalled = True
        self.require_turn("has waited long for other clients, perhaps while it held a lock")

    def _handle_stray(self, used: Collection[str]) -> None:
        problem = f"{self._policy.subject}, or code in another thread, has used {_describe(used)}"
        if not self.may_draw:
            cure = "If it is the module or its loss, give TorchModel uses_rng=True; in a role, use self.rng()"
            warn_once(f"{problem}, so the run's seed may not reproduce the results. {cure}.")
            return
        self._repeat(problem, f"uses {_describe(used)}")

    def _repeat(self, problem: str, reason: str) -> None:
        if self._policy.mode != "turns":
            self._policy.take_turns(reason)
            cure = "Give TorchModel uses_rng=True if they must not run twice, as when they count their calls"
            logger.warning("%s. The calls that were running are repeated, one at a time. %s.", problem, cure)
        raise StrayDraw

    @contextmanager
    def _read(self) -> Iterator[None]:
        with self._private.drawing():
            torch.set_rng_state(self.generator.get_state())
            try:
                yield
            finally:
                self.generator.set_state(torch.get_rng_state())


def exclude_others(policies: Iterable[DrawPolicy]) -> AbstractContextManager[None]:
    """Return the context of a whole job with these policies. Enter it first: its holder may wait for other locks."""
    if (policy := next((each for each in policies if each.shares_state), None)) is None:
        return nullcontext()
    if must_wait():
        _report_turns(policy.subject, policy.reason)
    return running_alone()


def _reading_here() -> AbstractContextManager[None]:
    stream: DrawStream | None = find_watch_owner()
    return nullcontext() if stream is None else stream.reading()


def _require_turn(reason: str) -> None:
    if (stream := find_watch_owner()) is not None:
        stream.require_turn(reason)


wrap_batch_reads(_reading_here)
announce_settings(partial(_require_turn, "changes a setting of torch that all threads share"))
announce_default_generator(partial(_require_turn, "uses `torch.default_generator`"))


def guard_reads(dataset: object, depth: int = 4) -> None:
    """Have jobs take turns that call the methods of a data set, or of one within it, outside a `DataLoader`.

    The methods are wrapped in their classes, since a user's function gets the data set itself and not a proxy.
    """
    for kind in type(dataset).__mro__:
        if kind.__module__ == "torch.utils.data.dataset":  # these only index what they hold
            continue
        for name, method in [*vars(kind).items()]:
            may_read = name in _READS or (isinstance(dataset, Dataset) and not name.startswith("__"))
            if may_read and isfunction(method) and not hasattr(method, "_takes_turns"):
                setattr(kind, name, _guard(method))
    for value in [*getattr(dataset, "__dict__", {}).values()] if depth else ():
        is_group = type(value) in (list, tuple) and value and isinstance(value[0], Dataset)
        for part in value if is_group else (value,):
            if isinstance(part, Dataset):
                guard_reads(part, depth - 1)


def _guard(method: Any) -> Any:
    @wraps(method)
    def read(*args: Any, **kwargs: Any) -> Any:
        if find_watch_owner() is None:
            return method(*args, **kwargs)
        _require_turn("reads its dataset without a DataLoader")
        with _reading_here():
            return method(*args, **kwargs)

    vars(read)["_takes_turns"] = True
    return read


def _describe(generators: Collection[str]) -> str:
    return " and ".join(text for name, text in _NAMES.items() if name in generators)


def _report_turns(subject: str, reason: str) -> None:
    level = logging.WARNING if reason else logging.INFO
    if _reported.acquire(blocking=False):
        cause = f"{subject} {reason}" if reason else "TorchModel has uses_rng=True"
        cure = 'Their wait counts against `deadline_s`. With engine="processes" they run in parallel'
        logger.log(level, "%s, so the clients of a process take turns. %s.", cause, cure)


def forget_turns() -> None:
    """Let the next run report again that it takes turns."""
    with suppress(RuntimeError):
        _reported.release()
