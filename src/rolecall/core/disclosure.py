"""Which errors of a private site other machines may read."""

from __future__ import annotations

from typing import TypeVar

E = TypeVar("E", bound=BaseException)


def disclose(error: E) -> E:
    """Mark an error whose message holds nothing of the site's data, so that the message may leave a private node.

    Use it as `raise disclose(ConfigError(...))`. Never mark a message that quotes an error of unknown origin.
    """
    vars(error)["_is_disclosed"] = True
    return error


def is_disclosed(error: BaseException) -> bool:
    """Return whether `disclose` has marked an error."""
    return vars(error).get("_is_disclosed") is True
