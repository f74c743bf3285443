"""The text of an error that a role puts into a message or a metric."""

from __future__ import annotations

from rolecall.core.disclosure import withhold_message
from rolecall.core.errors import summary_of
from rolecall.core.site_policy import get_site_policy


def summarize_for_others(error: BaseException) -> str:
    """Return the type and the text of an error for a message or a metric; on a private site, its type and an id."""
    return f"{type(error).__name__}: {withhold_message(error)}" if get_site_policy().is_private else summary_of(error)
