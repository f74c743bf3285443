"""Output to a terminal that has been closed."""

from __future__ import annotations

import errno
import io
import os
import sys
from functools import partial


def tolerate_closed_terminal() -> None:
    """From now on, discard what is printed to a closed terminal instead of raising `OSError`.

    Writes fail before SIGHUP arrives, so a `print` in a role would fail a run that is about to stop gracefully.
    """
    for stream in (sys.__stdout__, sys.__stderr__):
        buffer = getattr(stream, "buffer", None)
        file = getattr(buffer, "raw", buffer)
        if isinstance(file, io.FileIO) and not file.closed and file.isatty():
            # Changed in place, since log handlers and progress bars already refer to the stream.
            vars(file)["write"] = partial(_write, file)
    discard_closed_terminal()  # one that is closed already is no longer recognized as a terminal


def _write(file: io.FileIO, data: bytes) -> int:
    try:
        return io.FileIO.write(file, data)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        discard_closed_terminal()
        return len(data)


def discard_closed_terminal() -> None:
    """Redirect the standard streams of a closed terminal to the null device."""
    for descriptor in (1, 2):
        try:
            os.write(descriptor, b"")
        except OSError as error:
            if error.errno == errno.EIO:
                with open(os.devnull, "wb") as nowhere:
                    os.dup2(nowhere.fileno(), descriptor)
