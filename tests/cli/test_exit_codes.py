from __future__ import annotations

import re
from pathlib import Path

import pytest

from rolecall.core.errors import (
    ApplicationFailed,
    ConfigError,
    DataError,
    DeadlineExceeded,
    ElementError,
    MissingDependency,
    NotEncodable,
    Refused,
    RelationshipError,
    UnknownRole,
    ValueChanged,
)
from rolecall.observe.failures import SHORT, ExitCode, exit_code_of

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "errors.md"
DATA = DataError("train.gz", "truncated")
MISSING = MissingDependency("scikit-learn", needed_for="the data set 'digits'", extra="data")


def caused(error: BaseException, cause: BaseException) -> BaseException:
    error.__cause__ = cause
    return error


def failed(cause: BaseException) -> BaseException:
    return caused(ApplicationFailed("client1/trainer", "setup", cause), cause)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("app.yaml:3", "no"), ExitCode.USAGE),
        (RelationshipError("a/b", "peers", "names no role"), ExitCode.USAGE),
        (UnknownRole("a/b", []), ExitCode.FAILED),
        (ValueChanged("a/b.run", "params", "a/b"), ExitCode.FAILED),
        (DATA, ExitCode.DATA),
        (MISSING, ExitCode.MISSING),
        (Refused("no"), ExitCode.FAILED),
        (DeadlineExceeded("a/b.run", 3), ExitCode.FAILED),
        (failed(ValueError("boom")), ExitCode.FAILED),
        (failed(NotEncodable("args.plan", "socket")), ExitCode.FAILED),
        (failed(caused(ElementError("a/b", "data", "failed to load"), DATA)), ExitCode.DATA),
        (failed(caused(ElementError("a/b", "data", "failed to load"), MISSING)), ExitCode.MISSING),
        (failed(caused(ElementError("a/b", "data", "failed"), FileNotFoundError(2, "No", "own.csv"))), ExitCode.DATA),
        (failed(caused(ElementError("a/b", "data", "failed"), FileNotFoundError("own.csv not found."))), ExitCode.DATA),
        (failed(ElementError("a/b", "data", "is missing")), ExitCode.USAGE),
        (ExceptionGroup("several", [ValueError("boom"), failed(DATA)]), ExitCode.DATA),
        (ValueError("boom"), ExitCode.INTERNAL),
        (MemoryError(), ExitCode.INTERNAL),
    ],
)
def test_what_caused_an_error_decides_its_code(error: BaseException, code: ExitCode) -> None:
    assert exit_code_of(error) == code


def test_a_ring_of_causes_ends() -> None:
    error = ValueError("a")
    caused(error, caused(ValueError("b"), error))
    assert exit_code_of(error) == ExitCode.INTERNAL


def test_every_code_is_explained() -> None:
    assert set(SHORT) < set(ExitCode)
    page = PAGE.read_text(encoding="utf-8")
    steps = {int(code): step for code, step in re.findall(r"^\| (\d+) \| [^|]+ \|([^|]*)\|$", page, re.M)}
    assert set(steps) == set(ExitCode)
    assert [code for code, step in steps.items() if not step.strip()] == [ExitCode.OK]
