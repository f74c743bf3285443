"""Every error that crosses the public API, in one flat place; messages are made here, from facts."""

from __future__ import annotations

import difflib
import signal
import traceback
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self

if TYPE_CHECKING:
    from rolecall import History

from rolecall.core.tracebacks import format_short_traceback

__all__ = (
    "Aborted", "ApplicationFailed", "CallCycle", "CallerError", "ConfigError", "DataError", "DeadlineExceeded",
    "DeclarationError", "ElementError", "ExitCalled", "InvalidName", "LifecycleError", "MissingDependency", "NodeLost",
    "NotAChannel", "NotAllowed", "NotEncodable", "Overloaded", "QuorumMissed", "Refused", "RelationshipError",
    "RemoteError", "RoleLost", "RolecallError", "Superseded", "UnknownRole", "ValueChanged", "WrongArgument",
    "WrongType",
)  # fmt: skip

NAMED: Final = 5
"""How many names a message lists."""


def nearest(name: str, candidates: Iterable[str]) -> str:
    """Return a sentence naming the candidate closest to `name`, or nothing when none is close."""
    others = [candidate for candidate in candidates if candidate != name]
    close = difflib.get_close_matches(str(name), others, n=1, cutoff=0.6)
    return f" Did you mean {str(close[0])!r}?" if close else ""


def list_some(names: Sequence[str], limit: int = NAMED) -> str:
    """Return the first names for a message, and how many others there are."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")


def pass_interrupt(error: BaseException) -> None:
    """Raise Ctrl-C again. Everything else that user code raises is a failure of the one message that it was run for."""
    if isinstance(error, KeyboardInterrupt):
        raise error


def message_of(error: BaseException) -> str:
    """Return the text of an error, whose own `__str__` may fail."""
    if isinstance(error, BaseExceptionGroup):
        return f"{error.message}: " + "; ".join(map(summary_of, error.exceptions))
    try:
        return str.__str__(str(error))  # which may be of a subclass of str
    except BaseException as problem:
        pass_interrupt(problem)
        return f"(its message cannot be shown: {type(problem).__name__})"


def summary_of(error: BaseException) -> str:
    """Return the type and the text of an error, whose own `__str__` may fail."""
    if type(error) is RolecallError:  # its name says nothing, and its text may be the summary of another error
        return message_of(error)
    return f"{type(error).__name__}: {message_of(error)}"


def traceback_of(error: BaseException, *, whole: bool = False) -> str:
    """Return the traceback of an error as text, with those of its causes; `whole` keeps the runtime's frames."""
    try:
        return "".join(traceback.format_exception(error)) if whole else format_short_traceback(error, RolecallError)
    except BaseException as problem:  # of an attribute that it looks at
        pass_interrupt(problem)
        return "".join(traceback.format_tb(error.__traceback__))


class RolecallError(Exception):
    """Base class of all errors that rolecall raises.

    An error of a subclass keeps its type when it is raised at a caller on another node. Derive your own errors from it,
    or from `Refused`, so that callers can catch them.
    """

    portable: ClassVar[dict[str, type[RolecallError]]] = {}

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        RolecallError.portable[f"{cls.__module__}:{cls.__qualname__}"] = cls

    @property
    def facts(self) -> dict[str, Any]:
        """The error's attributes, which are sent along with its message."""
        return {key: value for key, value in self.__dict__.items() if not key.startswith("_")}

    @classmethod
    def rebuilt(cls, message: str, facts: Mapping[str, Any], args: tuple[Any, ...] | None = None) -> Self:
        """Recreate an error of this class from its message and attributes, without calling its constructor.

        `args` defaults to `(message,)`.
        """
        args = (message,) if args is None else args
        error = cls.__new__(cls, *args)
        Exception.__init__(error, *args)
        error.__dict__.update(facts)
        return error

    def copied(self) -> Self:
        """Return a copy of the error without its traceback and cause, so that it can be raised again."""
        return self.rebuilt(message_of(self), self.facts)

    def __str__(self) -> str:
        return str(self.args[0]) if self.args else ""


RolecallError.portable["rolecall.core.errors:RolecallError"] = RolecallError


class CallerError(RolecallError):
    """Base class of mistakes by the caller, which a retry cannot fix."""


# ------------------------------------------------------------------------------------------- what users write


class DeclarationError(CallerError, TypeError):
    """Raised when a role class is declared in a way that cannot work."""

    def __init__(self, role_class: str, problem: str, *, hint: str = "") -> None:
        super().__init__(_sentence(f"{role_class}: {problem}", hint))


class ConfigError(CallerError):
    """Raised when an application, its file or its parameters are wrong."""

    def __init__(self, where: str, problem: str, *, hint: str = "") -> None:
        super().__init__(_sentence(f"{where}: {problem}", hint))
        self.where = where


class InvalidName(CallerError, ValueError):
    """Raised for an invalid name of a node or role, or a malformed pattern or range of names."""

    def __init__(self, problem: str) -> None:
        super().__init__(_sentence(problem, ""))


class DataError(CallerError):
    """Raised when a data file is missing, unreadable, truncated or of another format."""

    def __init__(self, path: object, problem: str, hint: str = "") -> None:
        super().__init__(_sentence(f"{path}: {problem}", hint))
        self.path = str(path)


class MissingDependency(CallerError, ImportError):
    """Raised when something needs a package that is an optional extra."""

    def __init__(self, what: str, *, needed_for: str, extra: str) -> None:
        super().__init__(
            f"{needed_for} needs {what}, which is not installed. Install it with: pip install 'rolecall[{extra}]'"
        )
        self.what, self.extra = what, extra


class ElementError(CallerError):
    """Raised when an element of a role is missing, of the wrong type, or fails to load."""

    def __init__(self, role: str, element: str, problem: str, *, hint: str = "") -> None:
        super().__init__(_sentence(f"{role}: element {element!r}: {problem}", hint))
        self.role, self.element = str(role), element


class RelationshipError(CallerError):
    """Raised when a relationship is not configured, empty where a role is needed, or names no role."""

    def __init__(self, role: str, relationship: str, problem: str, *, hint: str = "") -> None:
        super().__init__(_sentence(f"{role}: relationship {relationship!r}: {problem}", hint))
        self.role, self.relationship = str(role), relationship


class LifecycleError(CallerError):
    """Raised when a role or a node is asked for something that its status does not allow."""


# ---------------------------------------------------------------------------------------------- calling


class NotAChannel(CallerError, AttributeError):
    """Raised when an attribute of a related role is accessed that is not a channel."""

    def __init__(self, role: str, name: str, channels: Iterable[str]) -> None:
        known = sorted(channels)
        listed = ", ".join(known) if known else "none"
        super().__init__(f"{name!r} is not a channel of {role}.{nearest(name, known)} Its channels: {listed}.")
        self.channel = name


class UnknownRole(CallerError):
    """Raised when a message names a role that does not exist."""

    def __init__(self, role: str, known: Iterable[str], elsewhere: str = "") -> None:
        where = f" here. It is on node {elsewhere!r}." if elsewhere else f".{nearest(role, known)}"
        super().__init__(f"There is no role {str(role)!r}{where}")
        self.role = str(role)


class WrongArgument(CallerError, TypeError):
    """Raised when a channel is called with arguments that do not fit its signature."""

    def __init__(self, channel: str, problem: str, signature: str) -> None:
        super().__init__(f"{channel}: {problem}. Its signature is {signature}.")
        self.channel = channel


class WrongType(CallerError, TypeError):
    """Raised when a value that arrived is not of the declared type."""

    def __init__(self, where: str, expected: str, found: str) -> None:
        super().__init__(f"{where}: expected {expected}, found {found}.")


class NotEncodable(CallerError, TypeError):
    """Raised when a value has a type that cannot be serialized."""

    def __init__(self, where: str, found: str, hint: str = "") -> None:
        advice = hint or (
            "Send numbers, text, bytes, lists, dicts, msgspec.Struct, dataclasses, numpy arrays or rc.Tensors"
        )
        super().__init__(_sentence(f"{where}: a value of type {found} cannot be serialized", advice))


class NotAllowed(CallerError):
    """Raised when the caller does not belong to the relationship a channel is restricted to."""

    def __init__(self, caller: str, channel: str, relationship: str) -> None:
        super().__init__(
            f"{caller} may not call {channel}: it is open only to the members of the relationship {relationship!r}."
        )


class ValueChanged(CallerError):
    """Raised when a value was changed after it was sent, returned or emitted (found by `verify_messages`)."""

    def __init__(self, channel: str, what: str, owner: str) -> None:
        super().__init__(
            f"{channel}: {what} was changed after it was sent by {owner}. A value must not change once it "
            "is passed, returned, yielded or emitted: send a copy, or build a new value instead of changing it."
        )


class Refused(RolecallError):
    """Raise this in a handler to refuse a request. It is an expected reply, without a traceback or dead letter."""

    def __init__(self, reason: str = "refused") -> None:
        super().__init__(reason)


class DeadlineExceeded(RolecallError, TimeoutError):
    """Raised when no answer came before the deadline; the handler has been cancelled."""

    def __init__(self, channel: str, deadline_s: float, detail: str = "") -> None:
        super().__init__(_sentence(f"{channel} did not answer within {deadline_s:g} s", detail))


class Overloaded(RolecallError):
    """Raised when the mailbox of a channel declared `overflow="fail"` is full."""

    def __init__(self, channel: str, waiting: int, waiting_bytes: int) -> None:
        super().__init__(
            f"The mailbox of {channel} is full ({waiting} messages, {waiting_bytes:,} bytes). Call more slowly, "
            'raise its `mailbox=`, or declare overflow="wait".'
        )


class Superseded(RolecallError):
    """Raised at a caller whose waiting call was displaced by a newer one (`latest`, `drop_oldest`)."""

    def __init__(self, channel: str, policy: str) -> None:
        super().__init__(f"{channel}: this call was displaced by a newer one (overflow={policy!r}).")


class CallCycle(CallerError):
    """Raised when a call would wait for a handler that is itself waiting for that call."""

    def __init__(self, chain: Iterable[str]) -> None:
        path = " -> ".join(chain)
        super().__init__(
            f"The call would never return: {path}. Declare the channel `concurrent=True`, or start a task instead of "
            "waiting for the answer."
        )


class RoleLost(RolecallError):
    """Raised when the called role ended before it answered; `effect` is "none" or "unknown"."""

    def __init__(self, role: str, why: str, effect: str) -> None:
        super().__init__(f"{role} was lost: {why} (effect of the call: {effect}).")
        self.role, self.why, self.effect = str(role), why, effect


class NodeLost(RoleLost):
    """Raised when the node of the called role is gone; `effect` is "none" or "unknown"."""


class RoleMoved(RoleLost):
    """Answers a message that reaches a node which its role has left; no role gets it: the sender's node sends it on."""


class RemoteError(RolecallError):
    """Raised for an error of a type the caller does not know; keeps its type, message and traceback."""

    def __init__(self, type_name: str, message: str, where: str, traceback: str = "") -> None:
        super().__init__(f"{type_name} in {where}: {message}")
        self.type_name, self.where, self.traceback = type_name, where, traceback

    @classmethod
    def of(cls, error: BaseException, where: str) -> Self:
        """Wrap an error that user code raised in `where`; the original becomes the cause."""
        kind = type(error)
        name = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
        made = cls(name, message_of(error), where, traceback_of(error))
        made.__cause__ = error
        return made


class ExitCalled(RemoteError):
    """Raised instead of a `SystemExit` or `KeyboardInterrupt` in a role's code, which would end the process."""

    @classmethod
    def by(cls, error: BaseException, where: str) -> Self:
        """Return the error for a `SystemExit` or `KeyboardInterrupt` that was raised in `where`."""
        called = f"sys.exit({error.code!r})" if isinstance(error, SystemExit) else "KeyboardInterrupt()"
        made = cls.of(error, where)
        made.args = (f"{where} raised {called}. A role cannot exit the process: return, or call `self.leave()`.",)
        return made


class Aborted(Exception):
    """Raised when a signal has aborted a run; `exit_code` is 128 plus its number."""

    def __init__(self, signal_number: int) -> None:
        self.exit_code = 128 + signal_number
        super().__init__(
            f"aborted by {'Ctrl-C' if signal_number == signal.SIGINT else signal.Signals(signal_number).name}"
        )


class QuorumMissed(RolecallError):
    """Raised when too few roles answered a group call; `failures` has the error of each other one."""

    def __init__(
        self,
        channel: str,
        needed: int,
        answered: int,
        failures: Mapping[Any, BaseException],
        *,
        hint: str | None = None,
    ) -> None:
        reasons = _reasons(failures) or "The group has too few members"
        if hint is None:
            hint = (
                "To accept fewer, lower `quorum=` of the builder or of `group.within`"
                if answered > 0 or not failures
                else ""
            )
        problem = f"{channel}: {answered} of the {needed} required replies arrived. {reasons}"
        super().__init__(_sentence(problem, hint))
        self.needed, self.answered = needed, answered
        self._failures = dict(failures)

    @property
    def failures(self) -> dict[Any, BaseException]:
        """The error of each role that did not answer (empty when the error came from another node)."""
        found: dict[Any, BaseException] = self.__dict__.get("_failures", {})
        return found


class TooFewClients(RolecallError):
    """Raised when a run has fewer clients left than its option `min_clients` demands."""


class ApplicationFailed(RolecallError):
    """Raised when a role's failure ended the application; the role's error is its cause."""

    _history: History | None = None

    def __init__(self, role: str, phase: str, cause: BaseException) -> None:
        super().__init__(f"{role} failed in {phase}: {summary_of(cause)}")
        self.role = str(role)

    @property
    def history(self) -> History | None:
        """The metrics, states and parameters of the run up to its failure, or None if it had not started."""
        return self._history

    @history.setter
    def history(self, history: History) -> None:
        self._history = history


def _reasons(failures: Mapping[Any, BaseException], limit: int = 5) -> str:
    """Return the errors of some roles as text: each different one once, with the first of the roles that had it."""
    by_reason: dict[str, list[Any]] = {}
    for who, error in failures.items():
        by_reason.setdefault(summary_of(error).rstrip("."), []).append(who)
    shown = [
        f"{roles[0]}{f' and {len(roles) - 1} more' if len(roles) > 1 else ''}: {reason}"
        for reason, roles in list(by_reason.items())[:limit]
    ]
    left = sum(map(len, list(by_reason.values())[limit:]))
    return "; ".join([*shown, *([f"and {left} more"] if left else [])])


def _sentence(text: str, addition: str) -> str:
    """Join a statement and an optional piece of advice; each ends with a full stop, if not as a question."""
    parts = [part for part in (text.strip(), addition.strip()) if part]
    return " ".join(part if part.endswith("?") else f"{part.rstrip('.')}." for part in parts)


# --------------------------------------------------------------------------------------------------------- safe points


class Parked(BaseException):
    """Unwinds a resumable task or a main routine at its safe point; no `Exception`, so that nobody catches it."""


def is_parked(error: BaseException) -> bool:
    """Whether a routine was left at its safe point, from within task groups or not."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(Parked)[1] is None
    return isinstance(error, Parked)
