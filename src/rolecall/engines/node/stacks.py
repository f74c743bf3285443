"""Where the threads of a silent node are, in words, even while C code keeps its GIL.

A node registers `faulthandler` for a signal. Its handler is written in C and needs neither the event loop nor the GIL.
It writes the stacks to a `memfd`, which a process of the same user and machine reads by way of /proc.
"""

from __future__ import annotations

import faulthandler
import os
import re
import signal
import time
from functools import cache
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Final, TypeAlias

from rolecall.wire.transport.memory_files import create_memory_file

_NAME: Final = "rolecall-stacks"
_SIGNAL: Final = signal.SIGRTMIN + 9 if hasattr(signal, "SIGRTMIN") else None  # programs use SIGUSR1 and SIGUSR2
_WRITTEN_S: Final = 0.5
_DUMP_BYTES: Final = 1 << 20
_THREAD: Final = re.compile(r"^(?:Current thread|Thread) ", re.MULTILINE)
_FRAME: Final = re.compile(r'^  File "(.*)", line (\d+) in (.+)$', re.MULTILINE)
_NOT_OWN: Final = ("site-packages", "/lib/python", str(Path(__file__).parents[2]), "<")

Frame: TypeAlias = tuple[str, str, str]


@cache
def offer_stacks() -> None:
    """Let others find out where this process is; for its main thread, which runs the event loop."""
    if _SIGNAL is None:
        return
    try:
        import fcntl

        descriptor = create_memory_file(_NAME)
    except ImportError, OSError:  # the node runs all the same, and is reported as silent without the place
        return
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_APPEND)
    faulthandler.register(_SIGNAL, descriptor, all_threads=True)


def blocked_at(pid: int) -> str:
    """Return what keeps the event loop of a process from running, "" if that is unknown; takes up to 0.5 s."""
    try:
        loop, *others = _threads(_dump(pid)) or [[]]
    except OSError:  # it has ended, or belongs to another user
        return ""
    handler = list(takewhile(lambda frame: "/asyncio/" not in frame[0], loop))
    if own := _own(handler):
        return f"{_place(own[0])} blocks its event loop"
    at_work = [_place(own[0]) for own in map(_own, others) if own]
    return f"its event loop waits for the GIL, which C code holds; running: {', '.join(at_work)}" if at_work else ""


def _dump(pid: int) -> str:
    """Have a process write its stacks, and return them; "" for a process that does not offer them."""
    if _SIGNAL is None:
        return ""
    for path in Path(f"/proc/{pid}/fd").iterdir():
        if os.readlink(path).startswith(f"/memfd:{_NAME} "):
            break
    else:
        return ""
    with path.open("r+b", buffering=0) as file:
        file.truncate(0)
        os.kill(pid, _SIGNAL)
        found, until_s = b"", time.monotonic() + _WRITTEN_S
        while time.monotonic() < until_s:
            time.sleep(_WRITTEN_S / 10)
            file.seek(0)
            before, found = found, file.read(_DUMP_BYTES)
            if found and found == before:
                break
    return found.decode(errors="replace")


def _threads(dump: str) -> list[list[Frame]]:
    """Return the frames of each thread, innermost first; the main thread, which takes the signal, is the first."""
    begins = [*(match.start() for match in _THREAD.finditer(dump)), len(dump)]
    stacks = sorted((dump[begin:end] for begin, end in pairwise(begins)), key=lambda stack: stack[0] != "C")
    return [_FRAME.findall(stack) for stack in stacks]


def _own(frames: list[Frame]) -> list[Frame]:
    """Return the frames of code that is neither Python's, nor a package's, nor this one's."""
    return [frame for frame in frames if not any(part in frame[0] for part in _NOT_OWN)]


def _place(frame: Frame) -> str:
    file, line, function = frame
    return f"{file}:{line} in {function}"
