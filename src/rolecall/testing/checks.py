"""The conditions of a test in a simulation: those that always hold, and those that must become true."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable
from typing import TypeAlias

import anyio

from rolecall.core.errors import ConfigError, RolecallError
from rolecall.sim.loop.loop import VirtualLoop

Check: TypeAlias = Callable[[], object]
"""A condition: false if it returns a false value other than None, or raises `AssertionError`."""


class InvariantViolated(RolecallError):
    """Raised when a condition is violated, with the virtual time of the violation."""

    def __init__(self, time_s: float, what: str, why: str = "") -> None:
        super().__init__(f"at {time_s:.6g} s: {what}{': ' if why else ''}{why}")
        self.time_s, self.what = time_s, what


class Eventually:
    """A condition that must become true; `kept` is set when it has."""

    def __init__(self, check: Check, name: str) -> None:
        self.check, self.name, self.kept = check, name, anyio.Event()


class Checks:
    """Evaluates conditions after every event and at the end of every instant; `on_violation` gets the errors."""

    def __init__(self, loop: VirtualLoop, on_violation: Callable[[Exception], None]) -> None:
        self._loop, self._on_violation = loop, on_violation
        self._always: list[tuple[Check, str]] = []
        self._promises: list[Eventually] = []
        self._warned: list[Check] = []
        self._looking = False

    def always(self, check: Check, name: str = "") -> None:
        """Require a condition from now on."""
        self._always.append((check, name or _name(check)))
        self.look()

    def eventually(self, check: Check, within_s: float, name: str = "") -> Eventually:
        """Require a condition to become true within a time."""
        promise = Eventually(check, name or _name(check))
        self._promises.append(promise)
        self._loop.at(self._loop.now_s() + within_s, None, self._due, promise, within_s)
        self.look()
        return promise

    @property
    def open(self) -> list[Eventually]:
        """The conditions that have not become true yet."""
        return [promise for promise in self._promises if not promise.kept.is_set()]

    def look(self) -> None:
        """Evaluate all conditions now."""
        if self._looking:  # a check has caused an event itself
            return
        self._looking = True
        try:
            for check, name in self._always:
                self._require(check, name)
            for promise in self.open:
                if self._holds(promise):
                    promise.kept.set()
        except Exception as error:
            self._on_violation(error)
        finally:
            self._looking = False

    def _evaluate(self, check: Check, name: str) -> bool:
        found = check()
        if inspect.isawaitable(found):
            if inspect.iscoroutine(found):
                found.close()
            hint = "Give a plain function, which may read `sim.role(...)` and `sim.metrics`"
            raise ConfigError(f"condition `{name}`", "its result would have to be awaited", hint=hint)
        if found is None and getattr(check, "__name__", "") == "<lambda>" and check not in self._warned:
            self._warned.append(check)
            text = f"`{name}` returned None, which counts as true. Return a bool, or use `def` for one that asserts"
            warnings.warn(text, RuntimeWarning, stacklevel=1)
        return found is None or bool(found)

    def _require(self, check: Check, name: str) -> None:
        try:
            holds = self._evaluate(check, name)
        except AssertionError as error:
            raise InvariantViolated(self._loop.now_s(), f"{name} does not hold", str(error)) from error
        if not holds:
            raise InvariantViolated(self._loop.now_s(), f"{name} does not hold")

    def _holds(self, promise: Eventually) -> bool:
        try:
            return self._evaluate(promise.check, promise.name)
        except AssertionError:
            return False

    def _due(self, promise: Eventually, within_s: float) -> None:
        self.look()
        if not promise.kept.is_set():
            self._on_violation(
                InvariantViolated(
                    self._loop.now_s(), f"{promise.name} did not become true", f"the limit was {within_s:g} s"
                )
            )


def _name(check: Check) -> str:
    """Return the name of a check, or the source line of a lambda."""
    name = getattr(check, "__name__", type(check).__name__)
    if name != "<lambda>":
        return name.replace("_", " ")
    try:
        return inspect.getsource(check).strip()
    except OSError:
        return "a check"
