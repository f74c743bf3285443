"""Data sets from the tables of several sites, with one order of columns and one numbering of classes."""

from __future__ import annotations

import logging
import os
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from rolecall.core.disclosure import disclose
from rolecall.core.errors import DataError, nearest
from rolecall.core.ids import natural_key
from rolecall.core.site_policy import get_site_policy
from rolecall.learn.data.access import hides_values, hiding_causes, quote, reveal
from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.data.table_checks import remove_totals, warn_of_identifiers, warn_of_sums, warn_of_untrained
from rolecall.learn.data.table_files import MISSING, TableFile, read_file
from rolecall.learn.data.table_names import MIN_COUNT, find_name, fold_value, list_frequent, list_names
from rolecall.learn.data.table_options import TableOptions
from rolecall.learn.data.table_values import find_decimal, parse_names, parse_numbers, require_numbers

logger = logging.getLogger(__name__)

_NUMERIC: Final = re.compile(r"(?i)[\W\d]*\d(e[-+]?\d+)?\.?|true|false")
_WHOLE_NUMBER: Final = re.compile(r"(-?\d+)[.,]0{1,2}")  # 1,000 may be a thousand


@dataclass
class SiteDatasets:
    """The data set of each site by its name, the test data, and what columns and labels stand for."""

    data: dict[str, ArrayDataset]
    test: ArrayDataset | None
    features: tuple[str, ...]
    classes: tuple[Any, ...] | None


@dataclass
class _Names:
    """A column of names, such as classes or clients: row `i` has `names[codes[i]]`."""

    table: TableFile
    column: str
    names: list[str]
    codes: npt.NDArray[np.int64]

    def error(self, name: str, problem: str, hint: str) -> DataError:
        row = int((self.codes == self.names.index(name)).argmax())
        return self.table.error(row, self.column, f"{quote(name)} {problem}", hint)


class _Rows:
    """The values of one file. `kept` says which rows remain once those with missing values are dropped."""

    def __init__(self, path: Path, options: TableOptions, first: _Rows | None, *, is_test: bool = False) -> None:
        self.table = table = read_file(path, options.label, options)
        self._options = options
        label = table.require(options.label)
        self.features = self._find_features(first)
        decimal = options.decimal or find_decimal(table, [*self.features, label])
        remove_totals(table, [*self.features, label], decimal, options.classes or ())
        self.kept = np.ones(len(table.columns[label]), np.bool_)
        self._incomplete: list[str] = []
        self.x = np.empty((len(self.kept), len(self.features)), np.float32)
        for at, name in enumerate(self.features):
            ignore = reveal([*options.ignore, name])
            omit = "remove it from features=" if options.features else f"omit it with ignore={ignore}"
            hint = f"Correct it, encode the column as numbers, or {omit}"
            self.x[:, at] = self._fill(name, require_numbers(table, name, decimal, hint))
        self.clients = self._read_clients(options.client) if options.client and not is_test else None
        self.numbers, self.is_text = parse_numbers(table, label, decimal)
        self.labels = self._read_labels(label)
        self.is_text |= ~(np.abs(self.numbers) <= np.finfo(np.float32).max)
        if not self.kept.any():
            raise DataError(path, "every row has a missing value", "Leave out empty columns with ignore=")
        if self.kept[-1]:
            warn_of_sums(table, self.x, self.numbers)
        if not self.kept.all():
            text = "%s: dropped %d of %d rows for missing values in %s."
            columns = reveal(list_names(self._incomplete), ", ".join(map(table.show, self._incomplete[:12])))
            logger.warning(text, path, (~self.kept).sum(), len(self.kept), columns)

    def _find_features(self, first: _Rows | None) -> list[str]:
        table, options = self.table, self._options
        if options.features is not None:
            listed = [table.require(name) for name in options.features]
            if table.find(options.label) in listed:  # by another spelling or position
                raise DataError(table.path, f"the label {options.label!r} is a feature too", "Remove it from features=")
            return listed
        others = {table.find(name) for name in (options.label, options.client, *options.ignore) if name}
        own = [name for name in table.columns if name not in others and name not in table.index]
        if not own:
            raise DataError(table.path, "it has no column of features", "Check separator= and ignore=")
        is_named_by_file = table.separator and not table.is_numbered
        if get_site_policy().is_private and is_named_by_file and any(map(_NUMERIC.fullmatch, own)):
            problem = "its header holds numbers and may be a record, so its names may not leave a private site"
            raise DataError(table.path, problem, "List the columns in features=")
        if first is None:
            return own
        if hides_values() and (lacking := [name for name in first.features if not table.find(name)]):
            problem = f"it lacks the column {first.table.show(lacking[0])} of {first.table.path}"
            raise DataError(table.path, problem, "Check both headers")
        ordered = [table.require(name) for name in first.features]
        if extra := [name for name in own if name not in ordered]:
            problem = f"its column {table.show(extra[0])} is not in {first.table.path}"
            raise DataError(table.path, problem, f"Leave it out with ignore={reveal([*options.ignore, *extra])}")
        return ordered

    def _fill(self, name: str, numbers: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        if not isinstance(self._options.missing, str):
            return np.where(np.isnan(numbers), self._options.missing, numbers)
        self._drop(name, np.isnan(numbers), "Set missing='drop' to skip such rows, or missing= to a number to fill in")
        return numbers

    def _drop(self, name: str, is_missing: npt.NDArray[np.bool_], hint: str) -> None:
        if is_missing.any() and self._options.missing != "drop":
            problem = f"the value is missing ({is_missing.sum():,} of {len(is_missing):,} in this column are)"
            raise self.table.error(int(is_missing.argmax()), name, problem, hint)
        self._incomplete += [name] if is_missing.any() else []
        self.kept &= ~is_missing

    def _read_clients(self, column: str) -> _Names:
        """Return the column of clients, in which 1.0 is 1. Only an empty cell is missing: NA may be North America."""
        column = self.table.require(column)
        names, codes = parse_names(self.table, column)
        names = [match[1] if (match := _WHOLE_NUMBER.fullmatch(name)) else name for name in names]
        distinct, positions = np.unique(names, return_inverse=True)
        found = _Names(self.table, column, distinct.tolist(), positions[codes])
        for name in found.names:
            if name and MISSING.match(name):
                text = "%s: %s is taken as the name of a client. If it stands for a missing value, empty these cells."
                logger.warning(text, self.table.path, quote(name, "a value such as N/A"))
        is_missing = np.array([not name for name in found.names])
        self._drop(column, is_missing[found.codes], "Fill it in, or set missing='drop' to skip such rows")
        return self._check_names(found)

    def _read_labels(self, column: str) -> _Names:
        """Return the column of labels; those in `classes` do not count as missing, such as a class `None`."""
        classes = self._options.classes or ()
        found = _Names(self.table, column, *parse_names(self.table, column))
        unclear = next((name for name in found.names if name.lower() == "none"), None)
        if unclear is not None and not classes and not self._options.regression and self.is_text.any():
            hint = "List all classes in classes=; without it there, missing='drop' skips these rows"
            raise found.error(unclear, "could be a class or a missing value", hint)
        kept = classes or (("-",) if "+" in found.names else ())
        is_missing = np.array([bool(MISSING.match(name)) and name not in kept for name in found.names])
        hint = "Fill it in, or set missing='drop' to skip such rows. "
        self._drop(column, is_missing[found.codes], hint + "If it is the name of a class, list all classes in classes=")
        return self._check_names(found)

    def _check_names(self, found: _Names) -> _Names:
        if broken := next((name for name in found.names if "\n" in name), None):
            raise found.error(broken, "spans several lines", "Check the quotation marks")
        return found

    def names_in_use(self, column: _Names) -> list[str]:
        """Return the names that the kept rows have."""
        return [column.names[code] for code in np.unique(column.codes[self.kept])]


@hiding_causes("read_tables")
def read_sites(paths: Sequence[Path], test: Path | None, options: TableOptions) -> SiteDatasets:
    """Read the files of all sites and the test file; raise `DataError` where they do not fit together."""
    files: list[_Rows] = []
    for path in paths:
        files.append(_Rows(path, options, files[0] if files else None))
    every = files if test is None else [*files, _Rows(test, options, files[0], is_test=True)]
    for name in options.ignore:
        if not any(rows.table.find(name) for rows in every):
            files[0].table.require(name)  # a misspelt name would leave its column among the features
    classes = None if options.regression else options.classes or _find_classes(files)
    labels = [_number_labels(rows, classes, options.regression) for rows in every]
    is_whole = not options.regression and all((y == y.round()).all() and np.abs(y).max() < 2**53 for y in labels)
    labels = [y.astype(np.int64 if is_whole else np.float32) for y in labels]
    if options.features is None:
        warn_of_identifiers(files[0].features, [rows.x for rows in files], options.ignore)
    if test is not None:
        warn_of_untrained(every[-1].table, labels[-1], labels[:-1], classes)
    count = len(classes) if classes else max(0, *(int(y.max()) + 1 for y in labels)) if is_whole else 0
    names = _name_files(paths) + ([] if test is None else [test.stem])
    data = [
        ArrayDataset(rows.x[rows.kept], y, count, name=name) for rows, y, name in zip(every, labels, names, strict=True)
    ]
    tested = None if test is None else data.pop()
    sites = _split_by_client(files, data) if options.client else {each.name: each for each in data}
    named = {"feature": files[0].features, "class": classes or ()}
    legend = {kind: {str(name): at for at, name in enumerate(names)} for kind, names in named.items()}
    if options.regression:
        legend["regression"] = {}
    for each in filter(None, (*sites.values(), tested)):
        each.legend = legend
    return SiteDatasets(sites, tested, tuple(files[0].features), classes)


def _find_classes(files: Sequence[_Rows]) -> tuple[str, ...] | None:
    """Return the sorted names of the classes of all sites, or None where labels are numbers."""
    texts = [rows for rows in files if (rows.is_text & rows.kept).any()]
    if not texts:
        return None
    if any((~rows.is_text & rows.kept).any() for rows in files):
        labels, row = texts[0].labels, int((texts[0].is_text & texts[0].kept).argmax())
        hint = "Correct it, or list all classes in classes="
        raise labels.error(labels.names[labels.codes[row]], "is not a number, but other labels are", hint)
    if get_site_policy().is_private:  # the names are compared with other sites', and kept in checkpoints
        counts = Counter(rows.labels.names[code] for rows in files for code in rows.labels.codes[rows.kept])
        if len(list_frequent(files[0].labels.column, counts, MIN_COUNT)) < len(counts):
            problem = f"a private site does not list classes with fewer than {MIN_COUNT} rows, or possible identifiers"
            raise disclose(DataError("read_tables", problem, "List all classes in classes="))
    return tuple(sorted(_collect_names((rows, rows.labels) for rows in files)))


def _collect_names(columns: Iterable[tuple[_Rows, _Names]]) -> list[str]:
    """Return the names in some columns; raise `DataError` where two of them might be spellings of one."""
    found: dict[str, str] = {}
    for rows, column in sorted(columns, key=lambda pair: pair[0].table.is_encoding_guessed):
        for name in rows.names_in_use(column):
            key = fold_value(name)
            known = found.get(key)
            if known is None and rows.table.is_encoding_guessed and not name.isascii():
                hint = "If it is right, set encoding='cp1252'; else set the encoding of the file, or save it as UTF-8"
                raise column.error(name, "was read as Windows-1252, since the file is not UTF-8", hint)
            if known not in (None, name):
                hint = "Use one spelling" + (", or list each class once in classes=" if column is rows.labels else "")
                other = quote(known, "another")
                raise column.error(name, f"differs from {other} only in case, spacing, punctuation or zeros", hint)
            found[key] = name
    return list(found.values())


def _number_labels(rows: _Rows, classes: tuple[Any, ...] | None, regression: bool) -> npt.NDArray[Any]:
    """Return the label of each kept row: the position of its class, or without classes its own number."""
    labels = rows.labels
    if classes is None:
        if (is_text := rows.is_text & rows.kept).any():
            name = labels.names[labels.codes[is_text.argmax()]]
            reason = "regression=True" if regression else "the labels of the clients are"
            raise labels.error(name, f"is not a number, but {reason}", "Correct it")
        return rows.numbers[rows.kept]
    positions = {name: at for at, name in enumerate(classes)}
    texts = {str(name): at for name, at in positions.items()}
    numbered = np.zeros(len(labels.names), np.int64)
    codes, firsts = np.unique(labels.codes[rows.kept], return_index=True)
    for code, number in zip(codes, rows.numbers[rows.kept][firsts], strict=True):
        name = labels.names[code]
        spelled = find_name(name, texts) or find_name(name.removesuffix("."), texts)  # as in the census test data
        if spelled is None and number not in positions:
            hint = f"{reveal(nearest(name, texts))} Correct it, or if it is another class, list all classes in classes="
            raise labels.error(name, "is not among the classes" + reveal(f" {list_names(classes)}"), hint.strip())
        numbered[code] = positions[number] if spelled is None else texts[spelled]
    return numbered[labels.codes[rows.kept]]


def _name_files(paths: Sequence[Path]) -> list[str]:
    """Return a name for each file: its stem, or as much of its path as tells it from the others."""
    stems = [Path(path.name.removesuffix(".gz")).stem for path in paths]
    if len(set(stems)) == len(stems):
        return stems
    root = os.path.commonpath([path.absolute() for path in paths])
    return [path.absolute().relative_to(root).as_posix() for path in paths]


def _split_by_client(files: Sequence[_Rows], data: Sequence[ArrayDataset]) -> dict[str, ArrayDataset]:
    columns = [(rows, rows.clients) for rows in files if rows.clients is not None]
    names = sorted(_collect_names(columns), key=natural_key)
    positions = {name: at for at, name in enumerate(names)}
    owners = np.concatenate(
        [
            np.array([positions.get(name, -1) for name in column.names])[column.codes[rows.kept]]
            for rows, column in columns
        ]
    )
    x = np.concatenate([each.x for each in data])
    y = np.concatenate([each.y for each in data])
    parts = np.split(np.argsort(owners, kind="stable"), np.cumsum(np.bincount(owners))[:-1])
    return {
        name: ArrayDataset(x[at], y[at], data[0].classes, name=reveal(name, "table"))
        for name, at in zip(names, parts, strict=True)
    }
