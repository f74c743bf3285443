"""The text of an error as others may read it: in a message, a metric, or the failure to read data."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from rolecall.core.disclosure import withhold_message, withhold_text
from rolecall.core.errors import RolecallError, summary_of, traceback_of
from rolecall.core.site_policy import get_site_policy

T = TypeVar("T")


def summarize_for_others(error: BaseException) -> str:
    """Return the type and the text of an error for a message or a metric; on a private site, its type and an id."""
    return f"{type(error).__name__}: {withhold_message(error)}" if get_site_policy().is_private else summary_of(error)


def guard_reader(read: Callable[..., T]) -> Callable[..., T]:
    """Return a function that reads data, whose errors stay in a site's log: libraries quote what they cannot parse.

    On any node it replaces a `StopIteration`, which a loop over batches would take for their end.
    """
    policy = get_site_policy()

    def guarded(*args: Any, **options: Any) -> T:
        try:
            return read(*args, **options)
        except RolecallError, OSError, ImportError, IndexError, MemoryError:
            raise
        except Exception as error:
            if not policy.is_site or policy.is_private:  # a private site withholds every error
                if not isinstance(error, StopIteration):
                    raise
                raise RolecallError("reading the data raised StopIteration. Give `next` a default.") from error
            kind, text = type(error).__name__, withhold_text(summary_of(error), traceback_of(error), site="site")
        raise RolecallError(f"reading the data raised {kind}: {text}")

    return guarded
