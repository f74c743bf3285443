"""Runs of one test with one seed: a second run to compare, and fewer faults if it fails."""

from __future__ import annotations

import shlex
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import Any, Final

import msgspec

from rolecall.core.errors import RolecallError
from rolecall.sim.faults.faults import Fault, Partition
from rolecall.sim.faults.schedule import Schedule, Timed
from rolecall.sim.loop.loop import simulate, virtual_loop
from rolecall.sim.loop.tasks import Threads


class Diverged(RolecallError):
    """Raised when two runs with the same seed differ."""

    def __init__(self, seed: int, first: str, second: str) -> None:
        super().__init__(
            f"seed {seed} gave two different runs (digests {first} and {second}): something in it depends on what is "
            "not simulated, such as the real time, the address of an object, or the order of a set of objects."
        )


class SeedRunRecord(msgspec.Struct):
    """One run of a test with a seed. Simulations inside it add to it, and use the `forced` faults, if any."""

    forced: Schedule | None = None
    digests: list[str] = []
    schedules: list[Schedule] = []


RECORD: Final[ContextVar[SeedRunRecord | None]] = ContextVar("rolecall_seed_run", default=None)
"""The record of the running test."""


# ----------------------------------------------------------------------------------------------------------- shrinking


class Shrunk(msgspec.Struct, frozen=True):
    """A schedule that still fails, the number of runs it took, and whether the search was complete."""

    schedule: Schedule
    runs: int
    is_minimal: bool


class _OutOfRuns(Exception):
    """Raised when the budget of runs is spent."""


def shrink(schedule: Schedule, fails: Callable[[Schedule], bool], *, runs_max: int = 200) -> Shrunk:
    """Return a schedule with fewer, shorter and rounder faults for which `fails` still returns True.

    First whole faults are left out, by delta debugging (Zeller and Hildebrandt, "Simplifying and isolating
    failure-inducing input", 2002: ddmin), then those that are left are simplified one by one.

    Args:
        schedule: one that fails.
        fails: runs the test with a schedule and the same seed; returns whether it fails in the same way.
        runs_max: the limit of calls of `fails`; the best schedule found by then is returned.
    """
    search = _Search(schedule, fails, runs_max)
    try:
        search.leave_out()
        while search.simplify():
            search.leave_out()
    except _OutOfRuns:
        return Shrunk(search.best, search.runs, is_minimal=False)
    return Shrunk(search.best, search.runs, is_minimal=True)


class _Search:
    def __init__(self, schedule: Schedule, fails: Callable[[Schedule], bool], runs_max: int) -> None:
        self.best, self.runs = schedule, 0
        self._fails, self._runs_max = fails, runs_max
        self._known: dict[str, bool] = {}

    def leave_out(self) -> None:
        """Leave out as many faults as possible: all, then halves of them, then smaller parts."""
        if self._try(Schedule()):
            return
        parts = 2
        while len(self.best.faults) >= 2:
            faults = self.best.faults
            parts = min(parts, len(faults))
            bounds = [len(faults) * i // parts for i in range(parts + 1)]
            chunks = [(bounds[i], bounds[i + 1]) for i in range(parts)]
            if any(self._try(Schedule((*faults[:start], *faults[end:]))) for start, end in chunks):
                parts = max(parts - 1, 2)
            elif parts == len(faults):
                return
            else:
                parts *= 2

    def simplify(self) -> bool:
        """Try simpler forms of each fault; return whether one was found."""
        found = False
        for index in range(len(self.best.faults)):
            if index < len(self.best.faults):
                found = self._simplify_one(index) or found
        return found

    def _simplify_one(self, index: int) -> bool:
        faults = self.best.faults
        for simpler in _simpler(faults[index]):
            if self._try(Schedule((*faults[:index], simpler, *faults[index + 1 :]))):
                return True
        return False

    def _try(self, schedule: Schedule) -> bool:
        """Run a schedule, unless its result is known; keep it if it fails."""
        key = schedule.to_json()
        if key not in self._known:
            if self.runs >= self._runs_max:
                raise _OutOfRuns
            self.runs += 1
            self._known[key] = self._fails(schedule)
        if self._known[key]:
            self.best = schedule
        return self._known[key]


def _simpler(timed: Timed) -> Iterator[Timed]:
    """Yield simpler forms of a fault, the simplest first; none of them leads back to it."""
    for digits in (0, 1, 2):
        rounded = round(timed.at_s, digits)
        if rounded != timed.at_s:
            yield Timed(rounded, timed.fault)
    for fault in _plainer(timed.fault):
        yield Timed(timed.at_s, fault)


def _plainer(fault: Fault) -> Iterator[Fault]:
    for_s = getattr(fault, "for_s", None)
    if for_s is not None:
        for shorter_s in (round(for_s, 1), round(for_s / 2, 2)):
            if 0 < shorter_s < for_s:
                yield msgspec.structs.replace(fault, for_s=shorter_s)
    if isinstance(fault, Partition) and len(fault.groups) == 2 and len(fault.groups[0]) > 1:
        alone, others = fault.groups
        for node in alone:  # always towards the second group, so that the search ends
            left = tuple(each for each in alone if each != node)
            yield msgspec.structs.replace(fault, groups=(left, tuple(sorted((*others, node)))))


# -------------------------------------------------------------------------------------------------------------- trying


class SeedRun:
    """A test with a seed.

    `node` is its pytest id; `faults` replace those of its simulations. An `Exception` or a `failure` fails it: the
    exceptions of pytest itself are no `Exception`.
    """

    def __init__(
        self,
        test: Callable[[], Coroutine[Any, Any, None]],
        *,
        seed: int,
        order: str,
        threads: Threads,
        node: str,
        twice: bool,
        faults: str | None,
        runs_max: int,
        failure: type[BaseException] = Exception,
    ) -> None:
        self._test, self._seed, self._order, self._threads, self._node = test, seed, order, threads, node
        self._twice, self._runs_max, self._failures = twice, runs_max, (Exception, failure)
        self._faults = Schedule.from_json(faults, "--sim-faults") if faults is not None else None

    def run(self) -> None:
        """Run the test; a note on its error has the command to replay it, with the fewest faults that make it fail.

        Raises:
            Diverged: the test runs twice, and the runs differ.
        """
        record = SeedRunRecord(forced=self._faults)
        try:
            self._once(record)
        except self._failures as error:
            error.add_note(self._told(record, error))
            raise
        if self._twice:
            self._compare(record)

    def _once(self, record: SeedRunRecord) -> None:
        async def test() -> None:
            try:
                await self._test()
            finally:
                if (loop := virtual_loop()) is not None:
                    record.digests.append(f"{loop.scheduler.steps} steps, {loop.now_s()!r} s")

        token = RECORD.set(record)
        try:
            simulate(test, seed=self._seed, order=self._order, threads=self._threads)
        finally:
            RECORD.reset(token)

    def _compare(self, first: SeedRunRecord) -> None:
        second = SeedRunRecord(forced=self._faults)
        try:
            self._once(second)
        except self._failures as error:
            error.add_note("Only the second run raised this: the test, or the tested code, keeps state between runs.")
            raise
        if first.digests != second.digests:
            diverged = Diverged(self._seed, " + ".join(first.digests), " + ".join(second.digests))
            diverged.add_note(self._replay(None))
            raise diverged

    # ------------------------------------------------------------------------------------------ failures

    def _told(self, record: SeedRunRecord, error: BaseException) -> str:
        """Return the command to replay a failure."""
        faults = [schedule for schedule in record.schedules if schedule.faults]
        if not faults:
            return self._replay(self._faults)
        if len(record.schedules) != 1:
            return self._replay(self._faults) + "\n(it has several simulations, so its faults were not shrunk)"
        found = shrink(faults[0], lambda schedule: self._fails(schedule, error), runs_max=self._runs_max)
        return f"{self._replay(found.schedule)}\n{_listed(found, len(faults[0].faults))}"

    def _fails(self, schedule: Schedule, error: BaseException) -> bool:
        """Return whether the test fails in the same way with other faults."""
        try:
            self._once(SeedRunRecord(forced=schedule))
        except self._failures as other:
            return _identify(other) == _identify(error)
        return False

    def _replay(self, faults: Schedule | None) -> str:
        command = ["pytest", self._node, "--sim-seed", str(self._seed)]
        if faults is not None:
            command += ["--sim-faults", faults.to_json()]
        return f"replay: {shlex.join(command)}"


def _identify(error: BaseException) -> tuple[object, ...]:
    """Return what tells failures apart: the type, the violated condition, and the lines of the user's code."""
    lines = [
        (frame.f_code.co_filename, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if frame.f_globals.get("__name__", "").partition(".")[0] not in ("rolecall", "asyncio", "anyio")
    ]
    return type(error), getattr(error, "what", None), lines, type(error.__cause__)


def _listed(found: Shrunk, before: int) -> str:
    count = len(found.schedule.faults)
    lines = "".join(f"\n  {timed}" for timed in found.schedule.faults) or "\n  (it fails without any)"
    minimal = "" if found.is_minimal else ", and there may be fewer"
    return f"{count} of {before} faults are enough ({found.runs} runs{minimal}):{lines}"
