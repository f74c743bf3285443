"""A table that every site has under one name, and the factories of the elements that depend on its preprocessing."""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

from rolecall.core.data_layout import needs_fitted
from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.options import require
from rolecall.core.site_policy import get_site_policy
from rolecall.learn.data.access import data_path
from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.data.preprocessing import Preprocessing
from rolecall.learn.data.table_names import MIN_COUNT, fold_name
from rolecall.learn.data.table_options import make_file_options
from rolecall.learn.data.tables import as_tuple

__all__ = ("SiteTable", "read_site_table")

_Path: TypeAlias = str | os.PathLike[str] | None
_SHARED: Final = ("label", "numeric", "categorical", "classes", "regression", "missing")
"""The arguments that decide the preprocessing."""


class SiteTable:
    """A table of which each site has its own rows; builders take it as `data` and as `test`.

    Before training, the sites' statistics are combined into one `Preprocessing`: numbers are standardized, and
    categories are one-hot encoded. Columns are matched by name, and those not listed are ignored.

    Args:
        name: what sites call their file or folder in `rolecall node --data NAME=PATH`.
        label: the column to predict.
        numeric: the columns of numbers; or a dict with the (mean, standard deviation) of each, or None to fit them.
        categorical: the columns of categories; or a dict with the categories of each, or None to fit them.
        classes: all labels, in the order of their numbers; by default those that the sites list, sorted.
        regression: the label is a number, which is used as it is.
        missing: "fill" uses the mean, or no category, and drops rows without a label; "drop" drops incomplete rows;
            "error" refuses them.
        min_count: a site withholds a category, a class or a statistic that fewer of its rows have. A private site
            refuses less than 10.
        path: the file for nodes without `--data`, as on the engine `local`; `$node` stands for the node's name.
        options: `columns`, `separator`, `decimal` and `encoding`, as for `read_tables`.

    Raises:
        ConfigError: an argument is invalid.
    """

    def __init__(
        self,
        name: str,
        label: str,
        *,
        numeric: Sequence[str] | Mapping[str, tuple[float, float] | None] = (),
        categorical: Sequence[str] | Mapping[str, Sequence[Any] | None] = (),
        classes: Sequence[Any] | None = None,
        regression: bool = False,
        missing: Literal["fill", "drop", "error"] = "fill",
        min_count: int = MIN_COUNT,
        path: _Path = None,
        **options: Any,
    ) -> None:
        self.where = f"SiteTable({name!r})"
        self._require("name", name, bool(name) and isinstance(name, str), "a name such as 'patients'")
        self.name, self.label, self.path = name, str(label), None if path is None else os.fspath(path)
        self.regression, self.missing, self.min_count = regression, missing, min_count
        numbers, categories = _list_pairs(numeric), _list_pairs(categorical)
        self.numeric = {column: self._check_scale(column, given) for column, given in numbers}
        self.categorical = {column: self._check_names(f"categorical[{column!r}]", each) for column, each in categories}
        self._require("regression", regression, isinstance(regression, bool), "True or False")
        self._require("classes", classes, not (regression and classes), "none for a regression")
        self.classes = [] if regression else self._check_names("classes", classes)
        self._require("missing", missing, missing in ("fill", "drop", "error"), "'fill', 'drop' or 'error'")
        self._require("min_count", min_count, type(min_count) is int and min_count > 0, "a whole number from 1")
        used = [self.label, *(column for column, _ in numbers + categories)]
        is_valid = 1 < len(used) == len(set(map(fold_name, used)))
        self._require("the list of columns", used, is_valid, "numeric= or categorical= columns, and each column once")
        names = make_file_options(self.where, used, options).columns
        self.options: dict[str, Any] = options if names is None else {**options, "columns": list(names)}

    def with_source(self, name: str, *, path: _Path = None, **options: Any) -> SiteTable:
        """Return a table with the same columns and preprocessing under another name, such as the test data."""
        return SiteTable(**{**self.list_arguments(), "name": name, "path": path, **options})

    def list_arguments(self) -> dict[str, Any]:
        """Return the arguments as plain data. Dicts become pairs, since application files reserve keys with `$`."""
        found = {key: getattr(self, key) for key in ("name", *_SHARED, "min_count", "path")} | self.options
        for key in "numeric", "categorical":
            found[key] = [name if given is None else [name, list(given)] for name, given in found[key].items()]
        return found

    @property
    def is_fixed(self) -> bool:
        """Whether everything is given, so that no site sends statistics."""
        return None not in (self.classes, *self.numeric.values(), *self.categorical.values())

    def require_same(self, saved: Preprocessing) -> None:
        """Raise `ConfigError` unless an earlier preprocessing has these columns, and all values that are given."""
        fits = {
            "label": self.label == saved.label,
            "missing": self.missing == saved.missing,
            "classes": bool(saved.classes) if self.classes is None else self.classes == saved.classes,
        }
        for key in "numeric", "categorical":
            own, old = getattr(self, key), getattr(saved, key)
            fits[key] = own.keys() == old.keys() and all(own[name] in (None, old[name]) for name in own)
        if changed := next((key for key, is_same in fits.items() if not is_same), None):
            problem = f"the model was trained with {changed}={getattr(saved, changed)!r}"
            raise ConfigError(self.where, problem, hint="Declare the table as in that run, or start a new run")

    def __repr__(self) -> str:
        return self.where

    def _require(self, name: str, value: Any, holds: bool, expected: str) -> None:
        require(self.where, name, value, holds, f"Give {expected}")

    def _check_scale(self, column: str, given: Any) -> tuple[float, float] | None:
        if given is None:
            return None
        try:
            mean, deviation = map(float, as_tuple(given))
        except TypeError, ValueError:
            mean = deviation = math.nan
        is_valid = math.isfinite(mean) and 0 < deviation < math.inf
        self._require(f"numeric[{column!r}]", given, is_valid, "a mean and a positive standard deviation")
        return mean, deviation

    def _check_names(self, option: str, given: Any) -> list[str] | None:
        if given is None:
            return None
        names = [str(each) for each in _in_order(given)]
        self._require(option, given, 0 < len(names) == len(set(names)), "one or more, each once")
        return names


def _in_order(given: Any) -> Sequence[Any]:
    return sorted(given, key=str) if isinstance(given, set | frozenset) else as_tuple(given)


def _list_pairs(columns: Any) -> list[tuple[str, Any]]:
    items = columns.items() if isinstance(columns, Mapping) else _in_order(columns)
    pairs = (each if isinstance(each, list | tuple) and len(each) == 2 else (each, None) for each in items)
    return [(str(name), given) for name, given in pairs]


def _locate(table: SiteTable) -> Path:
    if table.path is None and not get_site_policy().data:
        hint = f"Start the node with --data {table.name}=PATH, or give the table a path= such as 'data/$node.csv'"
        raise disclose(DataError(table.name, "the node has no data of this name", hint))
    return data_path(table.name, table.path)


def parse_fitted(fitted: str | None) -> Preprocessing:
    """Return the preprocessing that a run has passed to a factory."""
    if fitted is None:
        hint = "Outside a run, read the files with Preprocessing.read"
        raise ConfigError("SiteTable", "its preprocessing has not been fitted for this node", hint=hint)
    return Preprocessing.from_json(fitted)


@needs_fitted
def read_site_table(name: str, label: str, *, fitted: str | None = None, **options: Any) -> ArrayDataset:
    """Return this node's rows of a `SiteTable` with these arguments; the factory for application files.

    The run provides `fitted`. Elements named `test_data` or `validation_data` do not contribute statistics.
    """
    table = SiteTable(name, label, **options)
    return parse_fitted(fitted).read(_locate(table), **table.options)


def _table_of(source: Any) -> SiteTable:
    return SiteTable(**{key: value for key, value in source.options.items() if key != "fitted"})


def require_alike(first: SiteTable, other: SiteTable) -> None:
    """Raise `ConfigError` unless two tables declare the same preprocessing."""
    if key := next((key for key in _SHARED if getattr(first, key) != getattr(other, key)), None):
        hint = "A run has one preprocessing; derive one table from the other with with_source"
        raise ConfigError(other.where, f"its {key}= differs from that of {first.where}", hint=hint)


def find_common_table(sources: Iterable[Any]) -> tuple[SiteTable, str | None]:
    """Return the table of a run from the sources of its elements, and the preprocessing if they bring one."""
    reading = [source for source in sources if source.make is read_site_table]
    if not reading:
        raise ConfigError("model", "it takes its size from a SiteTable, but no role has one", hint="Give it inputs=")
    first, *others = map(_table_of, reading)
    for other in others:
        require_alike(first, other)
    return first, reading[0].options.get("fitted")


def list_training_tables(elements: Iterable[tuple[str, Any]]) -> dict[Path, SiteTable]:
    """Return the training tables among the named sources of a node's elements, each path once."""
    trained = (source for slot, source in elements if slot not in ("test_data", "validation_data"))
    return {_locate(table): table for table in (_table_of(each) for each in trained if each.make is read_site_table)}
