"""Read a site's table, to summarize it or to encode it with a `Preprocessing`."""

from __future__ import annotations

import logging
import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.access import hiding_causes, quote
from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.data.table_checks import remove_totals
from rolecall.learn.data.table_files import MISSING, TableFile, make_table, read_file
from rolecall.learn.data.table_names import MIN_COUNT, fold_value, list_frequent
from rolecall.learn.data.table_options import make_file_options
from rolecall.learn.data.table_statistics import GIVE_FIXED, ColumnMoments, TableStatistics
from rolecall.learn.data.table_values import find_decimal, parse_names, require_numbers
from rolecall.learn.data.tables import find_tables

if TYPE_CHECKING:
    from rolecall.learn.data.preprocessing import Preprocessing
    from rolecall.learn.data.site_tables import SiteTable

logger = logging.getLogger(__name__)

_ABSENT: Final = -1
_UNKNOWN: Final = -2
_FAR_DEVIATIONS: Final = 4
_WHOLE: Final = re.compile(r"(-?\d+)([.,]0{1,2})?")


class _Columns:
    """The declared columns of one file, or of rows in memory."""

    def __init__(self, source: Any, spec: SiteTable | Preprocessing, given: Mapping[str, Any], has_label: bool) -> None:
        label = [spec.label] if has_label else []
        names = [*label, *spec.numeric, *spec.categorical]
        options = make_file_options("Preprocessing", names, given)
        is_file = isinstance(source, Path)
        self.table: TableFile = read_file(source, names[0], options) if is_file else make_table(source, options)
        self._spelled = {name: self.table.require(name) for name in names}
        numeric = [self._spelled[name] for name in (*spec.numeric, *(label if spec.classes == [] else ()))]
        self._decimal = options.decimal or find_decimal(self.table, numeric)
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
        """Return the position of each row's value in `known`, or `_ABSENT` or `_UNKNOWN`."""
        values, codes = parse_names(self.table, self._spelled[name])
        positions = {value: at for names in (_normalize(known), known) for at, value in enumerate(names)}
        alike: dict[str, set[int]] = {}
        for value, at in positions.items():
            alike.setdefault(fold_value(value), set()).add(at)
        found = []
        for code, value in enumerate(values):
            if value in positions:
                found.append(positions[value])
            elif _is_missing(value):
                found.append(_ABSENT)
            elif len(similar := alike.get(fold_value(_normalize([value])[0]), set())) == 1:
                found.extend(similar)
            else:
                self._check_spelling(name, value, codes, code)
                found.append(_UNKNOWN)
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


def _normalize(values: Sequence[str]) -> list[str]:
    """Spell alike what exports spell differently: true and TRUE, and 1 and 1.0 in a column of whole numbers."""
    if all(_WHOLE.fullmatch(value) or _is_missing(value) for value in values):
        return [_WHOLE.sub(r"\1", value) for value in values]
    return [
        each.lower() if each.lower() in ("true", "false") else unicodedata.normalize("NFC", each) for each in values
    ]


@hiding_causes("SiteTable")
def summarize_files(table: SiteTable, place: Path) -> TableStatistics:
    """Return what the site may tell about those columns of its table that are to be fitted.

    Each column counts by itself. If a gap in one removed a row from the others, two requests could single out that row.
    """
    policy = get_site_policy()
    if policy.requires_protection:
        problem = "this site sends only masked or noisy results, so it sends no statistics"
        raise disclose(ConfigError(table.where, problem, hint=GIVE_FIXED))
    if policy.is_private and table.min_count < MIN_COUNT:
        problem = f"min_count is {table.min_count}, and a private site requires at least {MIN_COUNT}"
        raise disclose(ConfigError(table.where, problem, hint="Raise it, and list rare categories yourself"))
    files = [_Columns(path, table, table.options, has_label=True) for path in find_tables(place, None)]
    found = TableStatistics()
    for name in [name for name, given in table.numeric.items() if given is None]:
        numbers = np.concatenate([file.read_numbers(name) for file in files])
        if len(numbers := numbers[~np.isnan(numbers)]) >= table.min_count:
            found.moments[name] = ColumnMoments(len(numbers), float(numbers.mean()), float(numbers.var()))
    for name in [name for name, given in (table.categorical | {table.label: table.classes}).items() if given is None]:
        counts = sum((file.count_values(name) for file in files), Counter[str]())
        if values := list_frequent(files[0].table.require(name), counts, table.min_count):
            found.values[name] = values
    return found


@hiding_causes("Preprocessing.transform")
def encode_rows(fitted: Preprocessing, source: Any, options: Mapping[str, Any]) -> Array:
    """Return the inputs for all rows of a file or in memory."""
    columns = _Columns(source, fitted, options, has_label=False)
    x, gaps, _ = _encode_features(fitted, columns)
    for name in () if fitted.missing == "fill" else gaps:
        columns.refuse(name, gaps[name], "is missing", "Fill it in: the model was trained on complete rows")
    return x


@hiding_causes("SiteTable")
def encode_files(fitted: Preprocessing, place: Path, options: Mapping[str, Any]) -> ArrayDataset:
    """Return the inputs and labels of the rows of one site."""
    xs, ys, unusual = [], [], list[str]()
    for path in find_tables(place, None):
        columns = _Columns(path, fitted, options, has_label=True)
        x, gaps, odd = _encode_features(fitted, columns)
        y, gaps[fitted.label] = _encode_labels(fitted, columns)
        for name in gaps if fitted.missing == "error" else ():
            columns.refuse(name, gaps[name], "is missing", "Fill it in, or set missing='fill' or 'drop'")
        dropped = gaps[fitted.label] if fitted.missing == "fill" else np.logical_or.reduce(list(gaps.values()))
        if dropped.all():
            raise DataError(path, "every row has a missing value", "Check the label, and remove empty columns")
        if dropped.any():
            logger.warning("%s: dropped %d of %d rows for missing values.", path, dropped.sum(), len(dropped))
        xs.append(x[~dropped])
        ys.append(y[~dropped])
        unusual += odd
    data = ArrayDataset(np.concatenate(xs), np.concatenate(ys), len(fitted.classes), name="table")
    named = {"feature": fitted.features, "class": fitted.classes}
    if unusual and not get_site_policy().requires_protection:
        named["unusual"] = unusual
    data.legend = {kind: {name: at for at, name in enumerate(names)} for kind, names in named.items()}
    return data


def _encode_features(fitted: Preprocessing, columns: _Columns) -> tuple[Array, dict[str, Array], list[str]]:
    """Return the inputs, the rows without a value by column, and the columns most of whose values are unexpected."""
    parts, gaps, odd = list[Array](), dict[str, Array](), dict[str, int]()
    for name, (mean, deviation) in fitted.numeric.items():
        scores = (columns.read_numbers(name) - mean) / deviation
        columns.refuse(name, np.abs(scores) > np.finfo(np.float32).max, "is too large", "Correct the value")
        gaps[name], odd[name] = np.isnan(scores), int((np.abs(scores) > _FAR_DEVIATIONS).sum())
        parts.append(np.where(gaps[name], 0, scores).astype(np.float32)[:, None])
    for name, categories in fitted.categorical.items():
        codes = columns.read_codes(name, categories)
        gaps[name], odd[name] = codes == _ABSENT, int((codes == _UNKNOWN).sum())
        parts.append(codes[:, None] == np.arange(len(categories)))
        if odd[name]:
            text = "%s: the column %r has categories that the preprocessing lacks; they are encoded as zeros."
            logger.warning(text, columns.table.path, name)
    unusual = [name for name, count in odd.items() if count >= MIN_COUNT and 2 * count > (~gaps[name]).sum()]
    return np.concatenate(parts, axis=1, dtype=np.float32), gaps, unusual


def _encode_labels(fitted: Preprocessing, columns: _Columns) -> tuple[Array, Array]:
    """Return the label of each row, and the rows that have none."""
    if not fitted.classes:
        targets = columns.read_numbers(fitted.label).astype(np.float32)
        return targets, np.isnan(targets)
    codes = columns.read_codes(fitted.label, fitted.classes)
    hint = "Correct it, or list all classes in classes=; sites do not list rare ones"
    columns.refuse(fitted.label, codes == _UNKNOWN, f"is not among the {len(fitted.classes)} classes", hint)
    return codes, codes == _ABSENT
