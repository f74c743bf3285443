"""The message and the exit code for an error, the same in every output.

`docs/reference/errors.md` lists the codes.
"""

from __future__ import annotations

from enum import IntEnum

from rolecall.core import errors
from rolecall.core.error_kinds import causes as causes
from rolecall.core.error_kinds import find_kinds
from rolecall.core.records import sound_text
from rolecall.core.tracebacks import first_user_traceback, format_short_traceback
from rolecall.observe.events import Failure


class ExitCode(IntEnum):
    """The exit codes of `rolecall`."""

    OK = 0
    FAILED = 1
    USAGE = 2
    DATA = 3
    MISSING = 4
    STOPPED = 5
    INTERNAL = 70
    ABORTED = 130
    OUTPUT_CLOSED = 141
    TERMINATED = 143


SHORT: dict[ExitCode, str] = {
    ExitCode.OK: "ok",
    ExitCode.FAILED: "application failed",
    ExitCode.USAGE: "usage or configuration",
    ExitCode.DATA: "data",
    ExitCode.MISSING: "missing dependency",
    ExitCode.STOPPED: "stopped early",
    ExitCode.ABORTED: "aborted",
}


def exit_code_of(error: BaseException) -> ExitCode:
    """Return the exit code for an error and its causes.

    A missing data file fails an element, which fails the application, but the user has to see to the file.
    """
    kinds = find_kinds(error)
    if "dependency" in kinds:
        return ExitCode.MISSING
    if "data" in kinds or {"file", "element"} <= kinds:
        return ExitCode.DATA
    if kinds & {"configuration", "element"} or (isinstance(error, OSError) and error.filename is not None):
        return ExitCode.USAGE
    if isinstance(error, ImportError):
        return ExitCode.MISSING
    is_expected = any(isinstance(cause, errors.RolecallError) for cause in causes(error))
    return ExitCode.FAILED if is_expected else ExitCode.INTERNAL


def failure_of(error: BaseException) -> Failure:
    """Return the message, the exit code and the traceback of an error."""
    error = _first(error)
    if isinstance(error, (KeyboardInterrupt, errors.Aborted)):
        code = error.exit_code if isinstance(error, errors.Aborted) else ExitCode.ABORTED
        return Failure(
            status="aborted", error=str(error) or "aborted by Ctrl-C", error_type="Aborted", exit_code=int(code)
        )
    return Failure(
        status="failed",
        error=sound_text(_message(error)),
        error_type=type(error).__name__,
        exit_code=int(exit_code_of(error)),
        traceback=errors.traceback_of(error, whole=True),
        user_traceback=_user_traceback(error),
    )


def _user_traceback(error: BaseException) -> str:
    """Return where the user's code has failed, on this node or another; "" if the message says it all."""
    chain = list(causes(error))
    if exit_code_of(error) not in (ExitCode.FAILED, ExitCode.USAGE) or isinstance(chain[-1], errors.ConfigError):
        return ""
    remote = [cause.traceback for cause in chain if isinstance(cause, errors.RemoteError)]
    try:
        text = format_short_traceback(error, errors.RolecallError)
    except Exception:  # of an attribute of the user's error
        text = ""
    return first_user_traceback("\n".join([*remote, text]), only_users=exit_code_of(error) is ExitCode.USAGE)


def _first(error: BaseException) -> BaseException:
    """Return the error itself, or the first one within an error group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _message(error: BaseException) -> str:
    """Return the message of an error, with its type and a hint if the error was not expected."""
    if isinstance(error, errors.RolecallError):
        return errors.message_of(error)
    if isinstance(error, OSError) and error.filename is not None:
        return f"{error.filename}: {error.strerror}."
    if isinstance(error, ImportError):
        return f"{errors.summary_of(error)}. Install the package, or repair its installation."
    return f"{errors.summary_of(error)}. rolecall did not expect this; --debug prints the traceback."
