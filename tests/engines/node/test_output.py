from __future__ import annotations

import io
import logging
import sys
import threading
from pathlib import Path

import anyio
import pytest

from rolecall.core.records import LogLine
from rolecall.engines.node.output import Output, captured


@pytest.fixture
def lines() -> list[LogLine]:
    return []


def terminal(monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    """Return what stands for the terminal from now on."""
    out = io.StringIO()
    monkeypatch.setattr(sys, "stdout", out)
    return out


def test_log_records_are_lines_except_those_of_nodes(lines: list[LogLine]) -> None:
    with captured(lines.append, lambda: 1.5):
        for name, level in (("rolecall.role.n1/trainer", 30), ("rolecall.wire.link", 20), ("rolecall.node", 20)):
            logging.getLogger(name).log(level, "hello %s", "you")
        logging.getLogger("a").critical("\udc80")
        logging.getLogger("a").setLevel(5)
        logging.getLogger("a").log(5, "detail")
    assert lines == [
        LogLine(1.5, "warning", "n1/trainer", "hello you"),
        LogLine(1.5, "info", "rolecall.wire.link", "hello you"),
        LogLine(1.5, "error", "a", "\\udc80"),
        LogLine(1.5, "debug", "a", "detail"),
    ]


def test_a_role_can_log_to_a_file(lines: list[LogLine], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.root, "handlers", [])
    with captured(lines.append):
        logging.basicConfig(filename=tmp_path / "role.log", format="%(message)s", level="INFO")
        logging.getLogger("library").info("both")
        logging.root.handlers[0].close()
    assert (tmp_path / "role.log").read_text() == "both\n"
    assert [line.text for line in lines] == ["both"]


def test_what_is_printed_is_told_line_by_line(monkeypatch: pytest.MonkeyPatch, lines: list[LogLine]) -> None:
    screen = terminal(monkeypatch)
    with captured(lines.append):
        print("one\ntwo", end="")  # noqa: T201
        thread = threading.Thread(target=print, args=("meanwhile",))
        thread.start()
        thread.join()
        print(" and a half")  # noqa: T201
        sys.stdout.write("\r 1/2\r 2/2")
        sys.stdout.writelines(["\n", "no end"])
    assert [line.text for line in lines] == ["one", "meanwhile", "two and a half", " 2/2", "no end"]
    assert screen.getvalue() == "one\ntwomeanwhile\n and a half\n\r 1/2\r 2/2\nno end"
    assert sys.stdout is screen


def test_a_live_display_gets_whole_lines_and_what_the_last_has_come_to(
    monkeypatch: pytest.MonkeyPatch, lines: list[LogLine]
) -> None:
    begun: list[str] = []
    screen = terminal(monkeypatch)
    with captured(lines.append, unfinished=begun.append):
        for done in range(3):
            sys.stdout.write(f"\r{done}/2")
        assert screen.getvalue() == ""
        sys.stdout.write("\n")
    assert begun == ["0/2", "1/2", "2/2", ""]
    assert screen.getvalue() == "2/2\n"


def test_what_the_program_shows_by_itself_is_not_shown_again(lines: list[LogLine]) -> None:
    own = logging.StreamHandler(sys.__stderr__)
    logging.root.addHandler(own)
    own.setLevel(logging.CRITICAL)
    try:
        with captured(lines.append):
            logging.getLogger("library").warning("once")
    finally:
        logging.root.removeHandler(own)
    assert lines == [LogLine(0.0, "warning", "library", "once", printed=True)]


def test_what_a_handler_made_meanwhile_prints_is_told_once(lines: list[LogLine]) -> None:
    library = logging.getLogger("library")
    with captured(lines.append):
        library.addHandler(handler := logging.StreamHandler())
        handler.setLevel(logging.WARNING)
        try:
            library.warning("printed")
            library.info("only logged")
        finally:
            library.removeHandler(handler)
    assert [line.text for line in lines] == ["printed", "only logged"]


@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        ([b"loading", b" ...", b" done\n"], "a: loading ... done\n"),
        ([b"no newline"], "a: no newline\n"),
        ([b"\ra\x1fhello", b"\ra\x1f", b"\ra\x1fhello\n"], "a: hello\n"),  # `print` in a worker
        ([b"\r100 left", b"\r9 left", b"\n"], "a: 100 left\ra: 9 left  \n"),
    ],
)
async def test_a_line_that_a_worker_writes_slowly_is_not_repeated(capsys, monkeypatch, pieces, expected):
    monkeypatch.setattr("rolecall.engines.node.output._UNFINISHED_S", 0)
    reader = Output("a", ["a"]).reader("stdout")
    for piece in pieces:
        reader.data_received(piece)
        await anyio.sleep(0.001)  # ends after the timer that shows an unfinished line
    reader.connection_lost(None)
    assert capsys.readouterr().out == expected
