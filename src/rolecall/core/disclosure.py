"""What other machines may read of a private site's errors: their type, and an id that the site's log explains."""

from __future__ import annotations

import hmac
import logging
import os
from functools import lru_cache
from typing import Final, TypeVar

from rolecall.core.error_kinds import causes
from rolecall.core.errors import Refused, RoleLost, message_of, summary_of, traceback_of

E = TypeVar("E", bound=BaseException)

logger = logging.getLogger("rolecall.private")

_KEY: Final = os.urandom(32)  # without it, an id would confirm a guess at the text
_MARK: Final = "_disclosed_message"


def disclose(error: E, message: str | None = None) -> E:
    """Mark an error whose message holds nothing of the site's data, so that the message may leave a private node.

    Use it as `raise disclose(ConfigError(...))`. Never mark a message that quotes an error of unknown origin.
    A `message` leaves in place of the error's own.
    """
    vars(error)[_MARK] = message or message_of(error)  # not what a handler may add to it later
    return error


def is_disclosed(error: BaseException) -> bool:
    """Return whether `disclose` has marked an error."""
    return _MARK in vars(error)


def withhold_text(text: str, details: str = "", *, is_routine: bool = False, site: str = "private site") -> str:
    """Log a text under an id, and return a sentence with only the id. A routine text is not logged again."""
    id = hmac.digest(_KEY, text.encode(errors="backslashreplace"), "sha256").hex()[:12]
    if is_routine:
        _log_once(id, text)
    else:
        logger.error("error %s: %s", id, f"{text}\n{details}".rstrip())
    return f"error {id} of a {site}, whose log has the details"


@lru_cache(maxsize=1024)
def _log_once(id: str, text: str) -> None:
    logger.warning("error %s: %s", id, text)


def withhold_message(error: BaseException) -> str:
    """Return an error's disclosed message; or else log it, and return its id with what a cause has disclosed."""
    told = next((str(vars(cause)[_MARK]) for cause in causes(error) if is_disclosed(cause)), None)
    if told is None:
        return _log_error(error)
    return told if is_disclosed(error) else f"{told} ({_log_error(error)})"


def _log_error(error: BaseException) -> str:
    if isinstance(error, Refused | RoleLost):  # some algorithms get these in every round
        return withhold_text(summary_of(error), is_routine=True)
    return withhold_text(summary_of(error), traceback_of(error) if error.__traceback__ or error.__cause__ else "")
