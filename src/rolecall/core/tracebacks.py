"""Tracebacks that start at the user's code and omit the runtime's frames."""

from __future__ import annotations

import os
import re
import sysconfig
import traceback
from collections.abc import Sequence
from functools import cache
from types import TracebackType

_OWN = os.path.dirname(os.path.dirname(__file__)) + os.sep
_RUNTIME = re.compile(
    r"^<frozen |(^|[/\\])(anyio|asyncio|uvloop|importlib|concurrent[/\\]futures)[/\\]|[/\\](contextlib|threading)\.py$"
)
_INSTALLED = re.compile(r"[/\\](site|dist)-packages[/\\]")
_BLOCK = re.compile(r'^Traceback \(most recent call last\):\n  File "(.*?)".*\n(?: .*\n)*.*', re.MULTILINE)


def is_runtime(file: str) -> bool:
    """Return whether a file belongs to rolecall, or to the event loop and the threads below it."""
    return file.startswith(_OWN) or (not is_users(file) and _RUNTIME.search(file) is not None)


def is_users(file: str) -> bool:
    """Return whether a file belongs neither to Python nor to an installed package."""
    return not file.startswith((_OWN, _standard_library(), "<frozen ", "uvloop")) and not _INSTALLED.search(file)


@cache
def _standard_library() -> str:
    return sysconfig.get_path("stdlib") + os.sep


def _select_frames(files: Sequence[str], *, is_expected: bool) -> list[int]:
    """Return the indices of the frames to show: from the user's first, or else a library's, without the runtime's.

    The runtime's frames at the end are kept for an error that is not expected, since it may be a bug in rolecall.
    """
    others = [index for index, file in enumerate(files) if not is_runtime(file)]
    first = next((index for index in others if is_users(files[index])), 0)
    shown = [index for index in others if index >= first]
    return shown if is_expected else [*shown, *range(shown[-1] + 1 if shown else 0, len(files))]


def shorten_traceback(error: BaseException, *, is_expected: bool) -> TracebackType | None:
    """Return a copy of an error's traceback with only the frames to show; errors of rolecall are expected."""
    steps, step = [], error.__traceback__
    while step is not None:
        steps.append(step)
        step = step.tb_next
    shortened = None
    for index in reversed(_select_frames([s.tb_frame.f_code.co_filename for s in steps], is_expected=is_expected)):
        step = steps[index]
        shortened = TracebackType(shortened, step.tb_frame, step.tb_lasti, step.tb_lineno)
    return shortened


def format_short_traceback(error: BaseException, expected: type[BaseException]) -> str:
    """Return the tracebacks of an error and its causes as text, each with only the frames to show."""
    whole = traceback.TracebackException.from_exception(error, compact=True)
    waiting: list[tuple[traceback.TracebackException | None, BaseException | None]] = [(whole, error)]
    while waiting:
        described, one = waiting.pop()
        if described is None or one is None:
            continue
        shown = _select_frames([frame.filename for frame in described.stack], is_expected=isinstance(one, expected))
        described.stack[:] = [described.stack[index] for index in shown]
        waiting += [(described.__cause__, one.__cause__), (described.__context__, one.__context__)]
        waiting += zip(described.exceptions or (), getattr(one, "exceptions", ()), strict=False)
    return "".join(whole.format())


def first_user_traceback(text: str, *, only_users: bool = False) -> str:
    """Return the first traceback in a text that starts in the user's code; "" if there is none.

    Unless `only_users`, one that starts in a library will do, since the user's package may be installed.
    It works on text because that is all that arrives of the frames on another node.
    """
    blocks = [block for block in _BLOCK.finditer(text) if not is_runtime(block[1])]
    block = next((block for block in blocks if is_users(block[1])), blocks[0] if blocks and not only_users else None)
    return "" if block is None else block[0] + "\n"
