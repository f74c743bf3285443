"""Log lines and printed text of a process, as lines of the log of a run."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TextIO, TypeAlias, cast

import anyio

from rolecall.core.context import HERE, context_of
from rolecall.core.records import LogLine, sound_text

LEVELS: Final = ("debug", "info", "warning", "error")
"""The levels of lines, the least first."""
LINE_CHARACTERS: Final = 65_536
OnLine: TypeAlias = Callable[[LogLine], object]


@contextlib.contextmanager
def logged(on_record: Callable[[logging.LogRecord, str], object]) -> Iterator[None]:
    """Call `on_record` with each record that Python's logging handles and its text, in the thread that logs.

    The handler is at a parent of the root logger, so that `logging.basicConfig` has its effect in a role: it does
    nothing once the root logger has handlers. Records that a handler made by a role prints are left out: they come as
    printed lines.
    """
    above = logging.Logger("rolecall.run")
    above.addHandler(_Handler(on_record))
    above.parent, logging.root.parent = logging.root.parent, above
    try:
        yield
    finally:
        logging.root.parent = above.parent


class _Handler(logging.Handler):
    def __init__(self, on_record: Callable[[logging.LogRecord, str], object]) -> None:
        super().__init__()
        self._on_record = on_record

    def emit(self, record: logging.LogRecord) -> None:
        if _is_printed(record):
            return
        try:
            text = sound_text(self.format(record))
        except Exception:
            self.handleError(record)
        else:
            self._on_record(record, text)


def _is_printed(record: logging.LogRecord) -> bool:
    """Return whether a handler prints a record to the standard streams as they are during the run."""
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            prints = getattr(handler, "stream", None) in (sys.stdout, sys.stderr)
            if prints and record.levelno >= handler.level and handler.filter(record):
                return True
        logger = logger.parent if logger.propagate else None
    return False


def _is_shown() -> bool:
    """Return whether the program has set up logging to the terminal by itself."""
    standard = {sys.__stdout__, sys.__stderr__}
    return any(getattr(handler, "stream", None) in standard for handler in logging.root.handlers)


class _Printed:
    """A standard stream that also passes each whole line to `on_line`, so a role need not fail if the stream does.

    With `unfinished`, the stream gets whole lines only, and `unfinished` the text of a line so far.
    """

    def __init__(
        self, stream: TextIO, on_line: Callable[[str], None], unfinished: Callable[[str], None] | None
    ) -> None:
        self._stream, self._on_line, self._unfinished = stream, on_line, unfinished
        self._begun: dict[int, str] = {}
        """What each thread has begun a line with: `print` writes text and newline one after the other."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        """Write to the stream, and pass on the lines that are complete now."""
        if self._unfinished is None:
            with contextlib.suppress(OSError):
                self._stream.write(text)
        thread = threading.get_ident()
        *lines, rest = (self._begun.pop(thread, "") + text).split("\n")
        if rest:
            self._begun[thread] = rest if len(rest) <= LINE_CHARACTERS else last_state(rest)[-LINE_CHARACTERS:]
        for line in map(last_state, lines):
            self._end(line)
        if self._unfinished is not None and rest:
            with contextlib.suppress(OSError):
                self._unfinished(last_state(rest))
        return len(text)

    def _end(self, line: str) -> None:
        if self._unfinished is not None:
            with contextlib.suppress(OSError):
                self._unfinished("")
                self._stream.write(f"{line}\n")
        if line.strip():
            self._on_line(line)

    def flush(self) -> None:
        """Flush the stream, if that is possible."""
        with contextlib.suppress(OSError):
            self._stream.flush()

    def finish(self) -> None:
        """End unfinished lines."""
        while self._begun:
            self._end(last_state(self._begun.popitem()[1]))

    def writelines(self, lines: Iterable[str]) -> None:
        """Write some texts, one after the other."""
        for line in lines:
            self.write(line)


def last_state(line: str) -> str:
    """Return what is to be seen of a line in the end: progress bars begin it anew with carriage returns."""
    return line.rstrip("\r").rpartition("\r")[2]


@contextlib.contextmanager
def captured(
    on_line: OnLine, clock: Callable[[], float] = lambda: 0.0, unfinished: Callable[[str], None] | None = None
) -> Iterator[None]:
    """Call `on_line` with each line that is printed while the body runs, or logged at INFO or above.

    It is called on the event loop that runs now, if one does. `clock` returns the time of a line. `unfinished` is
    called with the text of a printed line before its end, such as a progress bar; without it the standard streams get
    that as usual. Records of nodes are left out: observers have them already.
    """
    deliver = _on_running_loop(on_line)

    def on_record(record: logging.LogRecord, text: str) -> None:
        if record.name != "rolecall.node":
            level = next(
                (name for name in LEVELS[:0:-1] if record.levelno >= logging.getLevelName(name.upper())), "debug"
            )
            deliver(LogLine(clock(), level, record.name.removeprefix("rolecall.role."), text, printed=_is_shown()))

    def on_printed(text: str) -> None:
        source = HERE.get() or "stdout"
        deliver(LogLine(clock(), "info", source, sound_text(text.removeprefix(f"{source}: ").rstrip()), printed=True))

    root = logging.root
    level, streams = root.level, (sys.stdout, sys.stderr)
    if level in (logging.NOTSET, logging.WARNING):
        root.setLevel(logging.INFO)
    printed = [_Printed(stream, on_printed, unfinished) for stream in streams]
    sys.stdout, sys.stderr = printed
    try:
        with logged(on_record):
            yield
    finally:
        sys.stdout, sys.stderr = streams
        for stream in printed:
            stream.finish()
        if root.level == logging.INFO:
            root.setLevel(level)


def _on_running_loop(on_line: OnLine) -> OnLine:
    """Return a function that calls `on_line` on the running event loop, from any thread."""
    loop, thread = asyncio._get_running_loop(), threading.get_ident()

    def deliver(line: LogLine) -> None:
        if loop is None or threading.get_ident() == thread:
            on_line(line)
        else:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(on_line, line)

    return deliver


# -------------------------------------------------------------------------------------------------------------- output

_LAST_WORDS: Final = 5
_UNFINISHED_S: Final = 0.1
"""How long the beginning of a line waits for its end, until it is passed on as it is."""
_LABEL_END: Final = "\x1f"


class _Labelled:
    """A standard stream that puts the name of the printing node before each line; all else is that of the stream."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> None:
        """Write a line or the beginning of one, over the beginning written before."""
        self._stream.write(f"\r{HERE.get() or ''}{_LABEL_END}{text}")
        self._stream.flush()


def label_output() -> None:
    """Make this process print each line with the name of the node that prints it, for the `Output` at the other end."""
    for name in ("stdout", "stderr"):
        stream = _Labelled(getattr(sys, name))
        setattr(sys, name, _Printed(cast(TextIO, stream), lambda line: None, stream.write))


class Output:
    """The standard output and error of a worker, passed on to those of this process with the names of its nodes."""

    def __init__(self, worker: str, nodes: Iterable[str], host: str = "") -> None:
        self._worker, self._nodes, self._host = worker, frozenset(nodes), host
        self._pipes: list[_Pipe] = []
        self.last_words: deque[str] = deque(maxlen=_LAST_WORDS)
        """The last lines that came from standard error; after a crash of the interpreter, those that say where."""
        self._crashed = False

    async def open(self) -> tuple[int, int]:
        """Return the descriptors to write to; close them when the node has them."""
        return await self._open("stdout"), await self._open("stderr")

    async def _open(self, stream: str) -> int:
        reading, writing = os.pipe()
        pipe = _Pipe(self, stream)
        self._pipes.append(pipe)
        await asyncio.get_running_loop().connect_read_pipe(lambda: pipe, os.fdopen(reading, "rb", 0))
        return writing

    def reader(self, stream: str) -> asyncio.Protocol:
        """Return what takes a stream that comes by another way than a pipe; its connection ends with the stream."""
        self._pipes.append(pipe := _Pipe(self, stream))
        return pipe

    async def ended(self) -> None:
        """Wait until nobody is left who could write."""
        for pipe in self._pipes:
            await pipe.over.wait()

    def close(self) -> None:
        """Read no more."""
        for pipe in self._pipes:
            pipe.close()

    def write(self, stream: str, line: bytes, *, whole: bool = True) -> None:
        """Pass on a line, or what there is of it: the next then takes its place, as that of a progress bar does."""
        text = last_state(line.decode(errors="backslashreplace"))
        node, labelled, rest = text.partition(_LABEL_END)
        if labelled and (node in self._nodes or node in ("", self._host, self._worker)):
            text = rest
        if not labelled or node not in self._nodes:
            node = self._worker
        if stream == "stderr" and whole:
            if text.startswith("Fatal Python error"):  # the lines after it say where, and the last of them do not
                self.last_words, self._crashed = deque(), True
            if text.strip() and not (self._crashed and len(self.last_words) == _LAST_WORDS):
                self.last_words.append(text)
        if not text and not whole:
            return
        before = _unfinished.pop(stream, "")
        shown = f"{node}: {text}".ljust(len(before))
        if not whole:
            _unfinished[stream] = shown
        with contextlib.suppress(OSError, ValueError):  # nobody reads any more, which must not end the node
            # In a file, a line that only grew is continued: a carriage return would not erase its beginning.
            is_continued = not before or (shown.startswith(before) and not _is_terminal(stream))
            written = (shown[len(before) :] if is_continued else f"\r{shown}") + ("\n" if whole else "")
            context_of(node).run(_write, stream, written)


_unfinished: Final[dict[str, str]] = {}
"""The line that stands unfinished on a standard stream, whichever node began it."""


def _is_terminal(stream: str) -> bool:
    return bool(getattr(getattr(sys, stream), "isatty", bool)())  # a replacement may have only `write` and `flush`


def _write(stream: str, text: str) -> None:
    out = getattr(sys, stream)  # looked up now: it may have been redirected
    out.write(text)
    out.flush()


class _Pipe(asyncio.Protocol):
    """The reading end of a pipe, cut into lines; a line that is too long is cut as well."""

    def __init__(self, output: Output, stream: str) -> None:
        self._output, self._stream = output, stream
        self._rest = b""
        self._waiting: asyncio.TimerHandle | None = None
        self._transport: asyncio.BaseTransport | None = None
        self.over = anyio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            self._output.write(self._stream, line)
        if lines and self._waiting is not None:  # the line that it waited for has ended
            self._waiting.cancel()
            self._waiting = None
        if len(self._rest) > LINE_CHARACTERS:
            self._rest = self._rest[self._rest.rstrip(b"\r").rfind(b"\r") + 1 :]  # what is before was written over
        if len(self._rest) > LINE_CHARACTERS:
            self._flush()
        if self._rest and self._waiting is None:
            self._waiting = asyncio.get_running_loop().call_later(_UNFINISHED_S, self._show)

    def _show(self) -> None:
        """Pass on the beginning of a line whose end has not come soon."""
        self._waiting = None
        if self._rest:
            self._output.write(self._stream, self._rest, whole=False)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._waiting is not None:
            self._waiting.cancel()
        self._flush()
        self.over.set()

    def close(self) -> None:
        """Read no more."""
        if self._transport is not None:
            self._transport.close()

    def _flush(self) -> None:
        if self._rest:
            self._output.write(self._stream, self._rest)
            self._rest = b""
