"""Errors of user code as errors of its role, and errors as they travel between nodes."""

from __future__ import annotations

import asyncio
import builtins
import hashlib
import opcode
import signal
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import update_wrapper
from types import TracebackType
from typing import Any, Final, TypeGuard, TypeVar

from msgspec.structs import replace

from rolecall.core import errors
from rolecall.core.disclosure import disclose, is_disclosed, withhold_message
from rolecall.core.error_kinds import describe_causes
from rolecall.core.scalars import python_number
from rolecall.core.site_policy import get_site_policy
from rolecall.wire.link.frames import WireError, fitting_error

T = TypeVar("T")

_RAISE: Final = opcode.opmap["RAISE_VARARGS"]


def failure_of(error: BaseException, where: str) -> Exception | None:
    """Return the error of a role whose code has raised `error` in `where`.

    None stands for what is not the role's: a cancellation, the close of its coroutine, its safe point, or Ctrl-C.
    """
    if isinstance(error, Exception):
        return error
    if is_foreign_cancellation(error):
        return errors.RemoteError("CancelledError", "something it awaited was cancelled", where)
    if isinstance(error, asyncio.CancelledError) or errors.is_parked(error) or _is_closing(error) or _is_ctrl_c(error):
        return None
    if isinstance(error, SystemExit | KeyboardInterrupt):
        return errors.ExitCalled.by(error, where)
    return errors.RemoteError.of(error, where)


def is_bug(error: object) -> TypeGuard[Exception]:
    """Return whether an error shows a fault in the code, unlike those that a correct role meets when others fail."""
    if isinstance(error, ExceptionGroup):
        return any(map(is_bug, error.exceptions))
    if isinstance(error, errors.UnknownRole | errors.RelationshipError | errors.LifecycleError | errors.NotAllowed):
        return False  # the other role may just have gone
    is_misuse = isinstance(error, errors.CallerError | errors.ExitCalled)
    return is_misuse or (isinstance(error, Exception) and not isinstance(error, errors.RolecallError))


def is_foreign_cancellation(error: BaseException) -> bool:
    """Say whether something that the running task has awaited was cancelled, and not the task itself."""
    if not isinstance(error, asyncio.CancelledError) or asyncio._get_running_loop() is None:
        return False
    task = asyncio.current_task()
    return task is not None and not task.cancelling()


@contextmanager
def of_a_task() -> Iterator[None]:
    """Raise the error of a role whose own task has ended an event loop by `sys.exit()`, as asyncio has it."""
    try:
        yield
    except SystemExit as error:
        *_, (frame, line) = traceback.walk_tb(error.__traceback__)
        raise errors.ExitCalled.by(error, f"a task of a role ({frame.f_code.co_filename}:{line})") from error


def contained(function: Callable[..., T], where: str) -> Callable[..., T]:
    """Return a function that raises what `failure_of` makes of its errors; for those that the event loop calls.

    The function itself is its `__wrapped__`.
    """

    def call(*args: Any, **options: Any) -> T:
        try:
            return function(*args, **options)
        except Exception:
            raise
        except BaseException as error:
            failure = failure_of(error, where)
            if failure is None:
                raise
            raise failure from error

    return update_wrapper(call, function, assigned=(), updated=())


def _is_closing(error: BaseException) -> bool:
    """Say whether a coroutine is being closed where it waits, and not that its code has a `raise GeneratorExit`."""
    step = _origin(error)
    return isinstance(error, GeneratorExit) and (step is None or step.tb_frame.f_code.co_code[step.tb_lasti] != _RAISE)


def _origin(error: BaseException) -> TracebackType | None:
    """Return where an error comes from."""
    step = error.__traceback__
    while step is not None and step.tb_next is not None:
        step = step.tb_next
    return step


def _is_ctrl_c(error: BaseException) -> bool:
    """Say whether a signal has raised this, and not the code that it passed through."""
    if not isinstance(error, KeyboardInterrupt) or threading.current_thread() is not threading.main_thread():
        return False
    step = _origin(error)
    handlers = ("_on_sigint", "_received")  # of `asyncio.Runner`, and `Interrupts`
    by_handler = step is not None and step.tb_frame.f_code.co_name in handlers
    return by_handler or signal.getsignal(signal.SIGINT) is signal.default_int_handler


# --------------------------------------------------------------------------------------------------------- wire errors

_NEVER: Final = (StopIteration, StopAsyncIteration, BaseExceptionGroup, asyncio.CancelledError)
"""These have a meaning to asyncio, or hold other errors."""
_ARGS: Final = "args"
"""The key of an error's `args` among its facts; no attribute has that name."""
_DECIDING_FACTS: Final = (
    (errors.RoleLost, ("role", "effect")),
    (errors.QuorumMissed, ("needed", "answered")),
    (errors.RemoteError, ("type_name",)),
)


def is_portable(error: BaseException) -> TypeGuard[Exception]:
    """Return whether the type of an error is known on every node: one of rolecall, one derived from it, or Python's."""
    kind = type(error)
    plain = getattr(builtins, kind.__name__, None) is kind and isinstance(error, Exception)
    return (plain or isinstance(error, errors.RolecallError)) and not isinstance(error, _NEVER)


def portable(error: BaseException, where: str) -> Exception:
    """Return the error as any caller would see it: known types as they are, others as `RemoteError`."""
    if not is_portable(error):
        return errors.RemoteError.of(error, where)
    if not isinstance(error, errors.Refused):
        add_note_once(error, f"raised by {where}")
    return error


def add_note_once(error: BaseException, note: str) -> None:
    """Add a note to an error that does not have it; leave alone a class that has made something else of its notes."""
    notes = getattr(error, "__notes__", [])
    if isinstance(notes, list) and note not in notes:
        error.add_note(note)


def to_wire(error: BaseException, where: str) -> WireError:
    """Return what travels of an error that `portable` has passed. Every error leaves a node through here."""
    if get_site_policy().is_private:
        return _withhold(error, where)
    kind, message = type(error), errors.message_of(error)
    trace = "" if isinstance(error, errors.Refused) else errors.traceback_of(error)
    try:
        facts = {**_facts(error, message), **describe_causes(error)}
    except BaseException as problem:  # of a class that has made something else of its attributes
        errors.pass_interrupt(problem)
        facts = {}
    made = fitting_error(f"{kind.__module__}:{kind.__qualname__}", message, facts, trace, where)
    return _replace_tracebacks(made, _deposit)


def _replace_tracebacks(error: WireError, change: Callable[[dict[str, str], str], str]) -> WireError:
    """In a simulation, exchange tracebacks and their keys, so that paths and source lines take no virtual time."""
    if (kept := getattr(asyncio._get_running_loop(), "tracebacks", None)) is None:
        return error
    inner = error.facts.get("traceback")  # that of a `RemoteError`
    facts = error.facts | {"traceback": change(kept, inner)} if inner and isinstance(inner, str) else error.facts
    return replace(error, facts=facts, traceback=error.traceback and change(kept, error.traceback))


def _deposit(kept: dict[str, str], text: str) -> str:
    key = hashlib.blake2b(text.encode(errors="replace"), digest_size=16).hexdigest()
    kept[key] = text
    return key


def _withhold(error: BaseException, where: str) -> WireError:
    """Return an error of a private site: its type, an id, and the attributes by which callers decide what to do."""
    kind, message = type(error), withhold_message(error)
    facts: dict[str, Any] = dict.fromkeys(name for name in vars(error) if not name.startswith("_"))
    facts |= describe_causes(error)
    for base, names in _DECIDING_FACTS:
        if isinstance(error, base):
            facts |= {name: vars(error).get(name) for name in names}
    if isinstance(error, errors.RoleLost):
        facts["why"] = message
    if isinstance(error, errors.RemoteError):
        facts |= {"where": where, "traceback": ""}
        message = f"{facts['type_name']} in {where}: {message}"
    elif not is_disclosed(error):
        message = f"{where}: {message}"
    if kind is UnicodeDecodeError or kind is UnicodeEncodeError:  # these cannot be made of a message alone
        facts[_ARGS] = ["", b"" if kind is UnicodeDecodeError else "", 0, 0, message]
        message = str(kind(*facts[_ARGS]))
    return fitting_error(f"{kind.__module__}:{kind.__qualname__}", message, facts, "", where)


def _facts(error: BaseException, message: str) -> Mapping[str, Any]:
    """Return the attributes of an error, and its `args` where they are more than its message."""
    args: tuple[Any, ...]
    if isinstance(error, errors.RolecallError):
        facts, args = error.facts, error.args
    else:
        reduced: Any = error.__reduce__()  # which has what OSError and ImportError keep elsewhere
        args, state = reduced[1], reduced[2] if len(reduced) > 2 else {}
        facts = {name: value for name, value in state.items() if not name.startswith("_")}
    facts = {name: python_number(value) for name, value in facts.items()}
    if len(args) == 1 and type(args[0]) is str and args[0] == message:
        return facts
    return {**facts, _ARGS: args}


def from_wire(error: WireError) -> Exception:
    """Return the error to raise at the caller, with the traceback of the other node as a note.

    Only types that are known here already are rebuilt: nothing is imported because a peer says so.
    """
    error = _replace_tracebacks(error, lambda kept, key: kept.get(key, key))
    rebuilt = _rebuilt(error)
    if error.traceback and not isinstance(rebuilt, errors.RemoteError):
        add_note_once(rebuilt, f"raised by {error.where}; traceback there:\n{error.traceback}")
    return disclose(rebuilt) if get_site_policy().is_private else rebuilt  # its text comes from outside


def _rebuilt(error: WireError) -> Exception:
    facts = {name: value for name, value in error.facts.items() if not name.startswith("_")}
    args = facts.pop(_ARGS, None)
    make = _maker(error, facts)
    if make is not None:
        # MessagePack does not tell a tuple from a list. The message does, where it shows them.
        candidates = [tuple(args), _as_tuple(args)] if isinstance(args, list) else []
        for given in (*candidates, (error.message,)):
            made = _made(make, given)
            if made is not None and errors.message_of(made) == error.message:
                return made
        made = _made(make, (_Shown(error.message),))
        if made is not None:
            return made
    return errors.RemoteError(error.type.replace(":", "."), error.message, error.where, error.traceback)


def _maker(error: WireError, facts: Mapping[str, Any]) -> Callable[[tuple[Any, ...]], Exception] | None:
    """Return a function from `args` to an error of the type that is named, or None where that is not known here."""
    module, _, name = error.type.partition(":")
    known = errors.RolecallError.portable.get(error.type)
    plain = getattr(builtins, name, None) if module == "builtins" else None
    if known is not None and not issubclass(known, _NEVER):
        return lambda args: known.rebuilt(error.message, facts, args)
    if not isinstance(plain, type) or not issubclass(plain, Exception) or issubclass(plain, _NEVER):
        return None

    def make(args: tuple[Any, ...]) -> Exception:
        made: Exception = plain(*args)
        for key, value in facts.items():
            setattr(made, key, value)
        return made

    return make


def _made(make: Callable[[tuple[Any, ...]], Exception], args: tuple[Any, ...]) -> Exception | None:
    """Return an error that can be made and shown; None where its class wants other arguments, or attributes."""
    try:
        made = make(args)
        str(made)
    except Exception:  # user code
        return None
    return made


def _as_tuple(value: Any) -> Any:
    return tuple(map(_as_tuple, value)) if isinstance(value, list) else value


class _Shown(str):
    """The text of an error that stands for its `args`: `KeyError` would put it in quotation marks again."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str.__str__(self)
