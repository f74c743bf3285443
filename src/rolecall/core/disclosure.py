"""What other machines may read of a private site's errors: their type, and an id that the site's log explains."""

from __future__ import annotations

import hmac
import logging
import os
from functools import lru_cache
from typing import Final, TypeVar

from rolecall.core.errors import Refused, RoleLost, message_of, summary_of, traceback_of

E = TypeVar("E", bound=BaseException)

logger = logging.getLogger("rolecall.private")

_KEY: Final = os.urandom(32)  # without it, an id would confirm a guess at the text
_MARK: Final = "_disclosed_message"
_CAUSES_MAX: Final = 50


def disclose(error: E) -> E:
    """Mark an error whose message holds nothing of the site's data, so that the message may leave a private node.

    Use it as `raise disclose(ConfigError(...))`. Never mark a message that quotes an error of unknown origin.
    """
    vars(error)[_MARK] = message_of(error)  # not what a handler may add to it later
    return error


def is_disclosed(error: BaseException) -> bool:
    """Return whether `disclose` has marked an error."""
    return _MARK in vars(error)


def withhold_text(text: str, details: str = "", *, is_routine: bool = False) -> str:
    """Log a text under an id, and return a sentence with only the id. A routine text is not logged again."""
    id = hmac.digest(_KEY, text.encode(errors="backslashreplace"), "sha256").hex()[:12]
    if is_routine:
        _log_once(id, text)
    else:
        logger.error("error %s: %s", id, f"{text}\n{details}".rstrip())
    return f"error {id} of a private site, whose log has the details"


@lru_cache(maxsize=1024)
def _log_once(id: str, text: str) -> None:
    logger.warning("error %s: %s", id, text)


def withhold_message(error: BaseException) -> str:
    """Return the disclosed message of an error or of one of its causes, or else log the error and return its id."""
    cause: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if cause is None:
            break
        if is_disclosed(cause):
            return str(vars(cause)[_MARK])
        cause = cause.__cause__
    if isinstance(error, Refused | RoleLost):  # some algorithms get these in every round
        return withhold_text(summary_of(error), is_routine=True)
    return withhold_text(summary_of(error), traceback_of(error) if error.__traceback__ or error.__cause__ else "")
