"""The values of a table's columns as numbers or as names, without guessing where a spelling is ambiguous."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from rolecall.core.errors import DataError
from rolecall.learn.data.access import quote
from rolecall.learn.data.table_files import MISSING, TableFile

_GROUP_MARKS: Final = {".": "[, '\xa0\u202f\u2019]", ",": "[. '\xa0\u202f\u2019]"}
"""What may stand between thousands, by decimal mark."""


def find_decimal(table: TableFile, names: Sequence[str], *, may_group: bool = False) -> str:
    """Return the decimal mark of some columns; raise `DataError` where a value could be read in two ways.

    With `may_group`, points may mark thousands also in a file without commas or semicolons.
    """
    texts = {name: table.columns[name] for name in names if pa.types.is_string(table.columns[name].type)}
    if not may_group and table.separator != ";" and not any(_contains(each, ",") for each in texts.values()):
        return "."
    certain: dict[str, tuple[int, str]] = {}  # by mark, the first value in which it can only be the decimal mark
    unclear: dict[str, tuple[int, str]] = {}  # the same for values such as 1,234
    has_groups = False
    for name, column in texts.items():
        if not any(_contains(column, mark) for mark in ".," if mark not in certain):
            continue
        fits = {mark: _matches(column, _number_pattern(mark)) for mark in ".,"}
        for mark, other in ".,", ",.":
            only = fits[mark] & ~fits[other]
            either = fits[mark] & fits[other] & _matches(column, f"[{mark}]")
            has_groups = has_groups or bool((only & _matches(column, f"[{other}]")).any())
            for found, rows in (certain, only), (unclear, either):
                if rows.any():
                    found.setdefault(mark, (int(rows.argmax()), name))
    if len(certain) == 2:
        row, name = certain["."]
        value = quote(texts[name][row].as_py(), "a value")
        problem = f"has a decimal comma, but {value} in column {table.show(name)} has a point"
        raise _value_error(table, *certain[","], problem, "Use one decimal mark in a file")
    decimal = next(iter(certain), None)
    for mark, place in unclear.items():
        if mark != decimal and not has_groups:
            hint = table.advise("Write numbers without marks for thousands", "decimal='.' or decimal=','")
            raise _value_error(table, *place, f"is ambiguous: {mark!r} could mark decimals or thousands", hint)
    return decimal or "."


def parse_numbers(table: TableFile, name: str, decimal: str) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.bool_]]:
    """Return a column as numbers, with NaN for missing values, and which of its values are neither.

    A column of true and false is one of 1 and 0.
    """
    column = table.columns[name]
    nothing_wrong = np.zeros(len(column), np.bool_)
    if not pa.types.is_string(column.type):
        kinds = (pa.types.is_integer, pa.types.is_floating, pa.types.is_boolean, pa.types.is_decimal)
        if not any(is_kind(column.type) for is_kind in kinds):
            return np.full(len(column), np.nan), ~nothing_wrong
        return _to_floats(column), nothing_wrong
    if decimal == "." or not _contains(column, "."):
        try:
            return _to_floats(column if decimal == "." else pc.replace_substring(column, ",", ".")), nothing_wrong
        except pa.ArrowInvalid:
            pass  # some value needs a closer look
    is_missing = _matches(column, MISSING.pattern)
    if (is_missing | _matches(column, "(?i)^(true|false)$")).all():
        return np.where(is_missing, np.nan, _matches(column, "(?i)^true$")), nothing_wrong
    is_number = _matches(column, _number_pattern(decimal))
    plain = pc.replace_substring_regex(column, _GROUP_MARKS[decimal], "")
    plain = pc.replace_substring(pc.replace_substring(plain, ",", "."), "\u2212", "-")
    return _to_floats(pc.if_else(pa.array(is_number), plain, "nan")), ~is_number & ~is_missing


def parse_names(table: TableFile, name: str) -> tuple[list[str], npt.NDArray[np.int64]]:
    """Return the distinct values of a column as text, and for each row the position of its value among them."""
    try:
        encoded = table.columns[name].cast(pa.string()).fill_null("").dictionary_encode()
    except pa.ArrowException:
        problem = f"column {table.show(name)} holds {table.columns[name].type}"
        raise DataError(table.path, problem, "Give a column of numbers or text") from None
    names = [unicodedata.normalize("NFC", text) for text in encoded.dictionary.to_pylist()]
    return names, np.asarray(encoded.indices, np.int64)


def require_numbers(table: TableFile, name: str, decimal: str, hint: str) -> npt.NDArray[np.float64]:
    """Return a column as numbers that float32 can hold, with NaN for missing values; raise `DataError` for others."""
    numbers, is_wrong = parse_numbers(table, name, decimal)
    if is_wrong.any():
        raise _value_error(table, int(is_wrong.argmax()), name, "is not a number", hint)
    if (is_huge := np.abs(numbers) > np.finfo(np.float32).max).any():
        raise _value_error(table, int(is_huge.argmax()), name, "is infinite or too large", "Correct the value")
    return numbers


def _value_error(table: TableFile, row: int, name: str, problem: str, hint: str) -> DataError:
    return table.error(row, name, f"{quote(str(table.columns[name][row].as_py()))} {problem}", hint)


def _number_pattern(decimal: str) -> str:
    whole = rf"(\d+|[1-9]\d{{0,2}}({_GROUP_MARKS[decimal]}\d{{3}})+)"
    return rf"^[-+{chr(0x2212)}]?({whole}([{decimal}]\d*)?|[{decimal}]\d+)([eE][-+]?\d+)?$"


def _contains(column: Any, text: str) -> bool:
    return bool(pc.any(pc.match_substring(column, text)).as_py())


def _matches(column: Any, pattern: str) -> npt.NDArray[np.bool_]:
    return np.asarray(pc.match_substring_regex(column, pattern), np.bool_)


def _to_floats(column: Any) -> npt.NDArray[np.float64]:
    return np.asarray(column.cast(pa.float64(), safe=False).fill_null(np.nan), np.float64)
