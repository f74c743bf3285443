"""Read the declared columns of a site's table as numbers or as categories."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.access import quote
from rolecall.learn.data.table_checks import remove_totals
from rolecall.learn.data.table_files import MISSING, TableFile, make_table, read_file
from rolecall.learn.data.table_names import WHOLE, fold_category
from rolecall.learn.data.table_options import make_file_options
from rolecall.learn.data.table_values import find_decimal, parse_names, require_numbers


class TableColumns:
    """The declared columns of one file, or of rows in memory; `spec` is a `SiteTable` or a `Preprocessing`."""

    absent: Final = -1
    unknown: Final = -2

    def __init__(self, source: Any, spec: Any, given: Mapping[str, Any], has_label: bool) -> None:
        label = [spec.label] if has_label else []
        names = [*label, *spec.numeric, *spec.categorical]
        options = make_file_options("Preprocessing", names, given)
        is_file = isinstance(source, Path)
        self.table: TableFile = read_file(source, names[0], options) if is_file else make_table(source, options)
        self._spelled = {name: self.table.require(name) for name in names}
        numeric = [self._spelled[name] for name in (*spec.numeric, *(label if spec.classes == [] else ()))]
        may_group = is_file and getattr(spec, "decimal", None) == "," and self.table.separator != ","
        self._decimal = options.decimal or find_decimal(self.table, numeric, may_group=may_group)
        if has_label and numeric:
            listed = [value for values in (spec.classes, *spec.categorical.values()) for value in values or ()]
            remove_totals(self.table, numeric, self._decimal, listed)

    def read_numbers(self, name: str) -> Array:
        """Return a column as float64, with NaN where a value is missing."""
        hint = "Correct it, or declare the column as categorical"
        return require_numbers(self.table, self._spelled[name], self._decimal, hint)

    def count_values(self, name: str) -> Counter[str]:
        """Return how many rows have each category of a column."""
        values, codes = parse_names(self.table, self._spelled[name])
        found = Counter[str]()
        for code, (value, count) in enumerate(zip(_normalize(values), np.bincount(codes).tolist(), strict=True)):
            self._check_spelling(name, value, codes, code)
            found[value] += 0 if _is_missing(value) else count
        return +found

    def read_codes(self, name: str, known: Sequence[str]) -> Array:
        """Return the position of each row's value in `known`, or `absent` or `unknown`."""
        values, codes = parse_names(self.table, self._spelled[name])
        positions = {value: at for names in (_normalize(known), known) for at, value in enumerate(names)}
        alike: dict[str, set[int]] = {}
        for value, at in positions.items():
            alike.setdefault(fold_category(value), set()).add(at)
        found = []
        for code, value in enumerate(map(_drop_midnight, values)):
            if value in positions:
                found.append(positions[value])
            elif _is_missing(value):
                found.append(self.absent)
            elif len(similar := alike.get(fold_category(value), set())) == 1:
                found.extend(similar)
            else:
                self._check_spelling(name, value, codes, code)
                found.append(self.unknown)
        return np.array(found, np.int64)[codes]

    def refuse(self, name: str, is_wrong: Array, problem: str, hint: str) -> None:
        """Raise `DataError` for the first row that is wrong, if any."""
        if is_wrong.any():
            row, column = int(is_wrong.argmax()), self._spelled[name]
            raise self.table.error(row, column, f"{quote(self.table.columns[column][row].as_py())} {problem}", hint)

    def _check_spelling(self, name: str, value: str, codes: Array, code: int) -> None:
        if "\n" in value:
            self.refuse(name, codes == code, "spans several lines", "Check the quotation marks")
        if self.table.is_encoding_guessed and not value.isascii():
            self.refuse(name, codes == code, "is not UTF-8", "Save the file as UTF-8, or set encoding=")


def _is_missing(value: str) -> bool:
    return value.lower() not in ("none", "-") and bool(MISSING.match(value))  # these two are often real categories


def _drop_midnight(value: str) -> str:
    """Return a date without the time that Parquet adds to it."""
    return re.sub(r"^(\d{4}-\d\d-\d\d)[ T]00:00:00(\.0+)?$", r"\1", value)


def _normalize(values: Sequence[str]) -> list[str]:
    """Spell alike what exports spell differently: true and TRUE, dates, and 1 and 1.0, unless both may be codes."""
    values = list(map(_drop_midnight, values))
    if all(WHOLE.fullmatch(value) or _is_missing(value) for value in values):
        return [WHOLE.sub(r"\1", value) for value in values]
    given = set(values)
    values = [each[:-2] if re.fullmatch(r"-?\d+[.,]0", each) and each[:-2] not in given else each for each in values]
    return [
        each.lower() if each.lower() in ("true", "false") else unicodedata.normalize("NFC", each) for each in values
    ]
