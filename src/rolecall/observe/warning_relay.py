"""Pass on the warnings that rolecall logs where no run's observers get them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from rolecall.core.records import sound_text


class _Relay(logging.Handler):
    def __init__(self, send: Callable[[str], None]) -> None:
        super().__init__(logging.WARNING)
        self._send = send

    def emit(self, record: logging.LogRecord) -> None:
        try:
            with suppress(OSError):  # the next regular output reports that
                self._send(sound_text(record.getMessage()))
        except Exception:  # a mistake in a role's call of its logger must not fail the role
            self.handleError(record)


@contextmanager
def relayed_warnings(send: Callable[[str], None]) -> Iterator[None]:
    """Call `send` with the text of each warning, in the thread that logs it."""
    logger, relay = logging.getLogger("rolecall"), _Relay(send)
    logger.addHandler(relay)
    try:
        yield
    finally:
        logger.removeHandler(relay)
