"""Data as sites have it: a CSV or Parquet file for each client, or one file with a column that names the client."""

from __future__ import annotations

import glob
import logging
import os
import re
import threading
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias, overload

import numpy as np

from rolecall.core.errors import ConfigError, DataError
from rolecall.core.ids import natural_key
from rolecall.core.notices import warn_once
from rolecall.core.site_policy import get_site_policy
from rolecall.learn.data.access import data_path, require_allowed, reveal
from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.data.loading import shard
from rolecall.learn.data.partitioning import Partition
from rolecall.learn.data.table_options import TableOptions

__all__ = ("Tables", "read_tables", "table_shard", "table_test_set")

File: TypeAlias = str | os.PathLike[str]
Files: TypeAlias = File | Sequence[File]

SUFFIXES: Final = (".csv", ".tsv", ".csv.gz", ".tsv.gz", ".parquet", ".pq")
"""The files of a folder that are tables."""

_OTHER_SUFFIXES: Final = (".txt", ".dat", ".data", ".xls", ".xlsx", ".xlsm", ".ods", ".json", ".jsonl", ".zip", ".gz")
_TEST_NAME: Final = re.compile(r"\b(test(ing)?|hold ?out|held ?out|val(id(ation)?)?|eval(uation)?)(set|data)?\b")

logger = logging.getLogger(__name__)
_reading = threading.Lock()


class Tables(Sequence[ArrayDataset]):
    """The dataset of each client, as `read_tables` returns them; builders take it as `data`.

    Attributes:
        clients: the name of each client: that of its file, or its value in the client column.
        features: the names of the columns of `x`.
        classes: what each label stands for; None where labels are the numbers of the files.
        held_out: the data of the test file, which builders test the global model on; or None.
    """

    def __init__(
        self,
        data: Mapping[str, ArrayDataset],
        features: tuple[str, ...],
        classes: tuple[Any, ...] | None,
        held_out: ArrayDataset | None,
    ) -> None:
        self._data = tuple(data.values())
        self.clients = tuple(data)
        self.features = features
        self.classes = classes
        self.held_out = held_out

    def __len__(self) -> int:
        return len(self._data)

    @overload
    def __getitem__(self, index: int) -> ArrayDataset: ...
    @overload
    def __getitem__(self, index: slice) -> Tables: ...
    def __getitem__(self, index: int | slice) -> ArrayDataset | Tables:
        if not isinstance(index, slice):
            return self._data[index]
        chosen = dict(zip(self.clients[index], self._data[index], strict=True))
        return Tables(chosen, self.features, self.classes, self.held_out)

    def pool(self) -> ArrayDataset:
        """Return the rows of all clients as one dataset, to partition it or to train on it centrally."""
        x = np.concatenate([each.x for each in self])
        y = np.concatenate([each.y for each in self])
        users = np.repeat(np.arange(len(self)), [len(each) for each in self])
        pooled = ArrayDataset(x, y, self[0].classes, users=users, name="tables", held_out=self.held_out)
        pooled.legend = self[0].legend
        return pooled

    def __repr__(self) -> str:
        return f"Tables({len(self):,} clients, {sum(map(len, self)):,} rows of {len(self.features):,} features)"


def pool_single_table(data: Any, clients: object) -> Any:
    """Return the only table of `data` as a dataset to partition, if there are several clients; else `data`."""
    return data.pool() if isinstance(data, Tables) and len(data) == 1 and clients not in (None, 1) else data


def read_tables(
    files: Files,
    label: str | int,
    *,
    client: str | int | None = None,
    test: File | None = None,
    features: Sequence[str | int] | None = None,
    ignore: Sequence[str | int] = (),
    classes: Sequence[Any] | None = None,
    missing: Literal["error", "drop"] | float = "error",
    separator: str | None = None,
    decimal: str | None = None,
    encoding: str | None = None,
    header: bool | None = None,
    columns: Sequence[str] | None = None,
    regression: bool = False,
) -> Tables:
    """Read CSV or Parquet files into a dataset for each client, with float32 features.

    Columns are matched by name, and each class has one number at all clients and in the test file. The separator,
    decimal mark and encoding are detected for each file. Title lines above the header and empty rows are skipped.

    Args:
        files: a file, a folder, a glob pattern, or a list of them. Each file is one client, unless `client` is given.
        label: the column to predict. Numbers are kept as they are; text is numbered from 0 in sorted order.
        client: the column that says which client a row belongs to.
        test: the file to test the global model on. It is not a client, even if `files` matches it.
        features: the columns of the samples, in order; by default all others, in the order of the first file.
        ignore: columns that are not features, such as identifiers.
        classes: all labels, in the order in which they are numbered.
        missing: what a missing value does: raise an "error", "drop" its row, or a number to use for missing features.
        separator: the character between values, if it is not a comma, semicolon, tab, bar or space.
        decimal: "." or ",", for files in which a value such as 1,234 is ambiguous.
        encoding: that of the files that are not UTF-8 or UTF-16; Windows-1252 by default.
        header: False for CSV files without one; columns are then given by position, from 0, or from -1 for the last.
            True if the header consists of numbers and would be taken for data.
        columns: the names of all columns of the CSV files that have no header, in order.
        regression: the label is a float32 target, and never a class, even if all its values are whole numbers.

    Raises:
        DataError: a file is missing or malformed, or a value is missing or not a number. It names the file and line.
        ConfigError: an option is invalid.
        MissingDependency: pyarrow is not installed.
    """
    options = TableOptions(
        label=str(label),
        client=None if client is None else str(client),
        features=None if features is None else tuple(map(str, as_tuple(features))),
        ignore=tuple(map(str, as_tuple(ignore))),
        classes=None if classes is None else as_tuple(classes),
        missing=missing,
        separator=separator,
        decimal=decimal,
        encoding=encoding,
        header=header,
        columns=None if columns is None else tuple(map(str, as_tuple(columns))),
        regression=regression,
    )
    from rolecall.learn.data.table_sites import read_sites  # which imports pyarrow

    test_path = None if test is None else data_path(test)
    paths = find_tables(files, test_path)
    for path in find_test_files(paths)[:10]:
        logger.warning("%s is trained on. If it is the test file, give it as test= or move it elsewhere.", path)
    sites = read_sites(paths, test_path, options)
    return Tables(sites.data, sites.features, sites.classes, sites.test)


def table_shard(
    files: Files,
    label: str | int,
    index: int = 0,
    of: int = 1,
    *,
    partition: Partition | None = None,
    seed: int = 0,
    **options: Any,
) -> ArrayDataset:
    """Return the data of client `index`, of `of` clients in all; the factory for application files.

    `options` are those of `read_tables`. With `partition`, the rows of all files are pooled and split as `shard` does.
    A site that reads only its own file must be given `features`, and `classes` if its labels are text.
    """
    tables = _read_once(files, label, options)
    if partition is not None:
        return shard(_pool_once(tables), partition, index, of, seed)
    if len(tables) != of or not 0 <= index < of:
        problem = f"index is {index} and of is {of}, but the data have {len(tables)} clients"
        hint = "Run one node for each, with index: $ordinal and of: $count, or set client or partition"
        raise ConfigError("table_shard", problem, hint=hint)
    if of == 1 and (options.get("features") is None or (tables.classes and options.get("classes") is None)):
        problem = "with one file alone, columns and classes may be numbered differently from those of other sites"
        found = f"features: {list(tables.features)}" + (f", classes: {list(tables.classes)}" if tables.classes else "")
        raise ConfigError(
            "table_shard",
            problem,
            hint="Give all sites the same lists" + reveal(f"; this file has {found}", " in features and classes"),
        )
    return tables[index]


def table_test_set(files: Files, label: str | int, test: File, **options: Any) -> ArrayDataset:
    """Return the data of the file `test`, with the columns and class numbers that `table_shard` gives to `files`.

    With `features` and `classes`, `files` may be the test file itself, so that no client's file is needed. Otherwise
    `test` must not be among `files`.
    """
    if isinstance(files, str | os.PathLike) and Path(files) == Path(test):
        return table_shard(test, label, **dict[str, Any](options, client=None))
    if data_path(test).resolve() in (path.resolve() for path in find_tables(files, None)):
        problem = f"{test} is among the files of the clients, so table_shard would train on it"
        raise ConfigError("table_test_set", problem, hint="Move it elsewhere, or give files a pattern without it")
    held_out = _read_once(files, label, {**options, "test": test}).held_out
    assert held_out is not None
    return held_out


def as_tuple(values: Any) -> tuple[Any, ...]:
    return tuple(values) if isinstance(values, Iterable) and not isinstance(values, str) else (values,)


def find_tables(files: Files, test: Path | None) -> list[Path]:
    """Return the files of the clients: those of a list in its order, those of a folder or pattern in natural order."""
    paths: dict[Path, Path] = {}
    tested = None if test is None else test.resolve()
    for given in as_tuple(files):
        path = data_path(given)
        if path.is_dir():
            found = [each for each in path.iterdir() if each.name.lower().endswith(SUFFIXES)]
            _warn_of_skipped(path)
        else:
            found = [path] if path.exists() else [*map(Path, glob.glob(_as_pattern(path), recursive=True))]
        found = [each for each in found if each == path or not (each.is_dir() or each.name.startswith((".", "~$")))]
        if not found:
            problem = "it holds no CSV or Parquet file" if path.is_dir() else "there is no such file"
            raise DataError(given, problem, f"Relative paths start from {Path.cwd()}")
        for each in sorted(found, key=lambda each: natural_key(each.as_posix())):
            require_allowed(each)
            if each.resolve() in paths:
                raise DataError(each, "it is given twice", "Give each file once")
            if each.resolve() != tested:
                paths[each.resolve()] = each
    if not paths:
        raise ConfigError("read_tables", "there is no file of a client", hint="Give one or more beside the test file")
    return list(paths.values())


def _as_pattern(path: Path) -> str:
    """Return a pattern in which the directory of `--data` is literal, whatever characters it has."""
    root = next((root for root in get_site_policy().data.values() if path.is_relative_to(root)), None)
    return str(path if root is None else glob.escape(root) / path.relative_to(root))


def find_test_files(paths: Sequence[Path]) -> list[Path]:
    """Return the files whose name or folder sets them apart from the others as test data."""
    shared = set.intersection(*(set(path.absolute().parent.parts) for path in paths))
    names = (" ".join(part for part in path.absolute().parts if part not in shared) for path in paths)
    words = (re.sub(r"[\W\d_]+|(?<=[a-z])(?=[A-Z])", " ", name).lower() for name in names)
    found = [path for path, each in zip(paths, words, strict=True) if _TEST_NAME.search(each)]
    is_any_plain = any(_TEST_NAME.fullmatch(path.name.lower().partition(".")[0]) for path in found)
    if len(found) < len(paths) or (is_any_plain and len({path.name for path in found}) > 1):  # else as in blood_test_1
        return found
    return []


def _warn_of_skipped(folder: Path) -> None:
    names = {path.name for path in folder.iterdir() if not path.name.lower().startswith((".", "~$", "readme"))}
    skipped = {name for name in names if name.lower().endswith(_OTHER_SUFFIXES) and not name.lower().endswith(SUFFIXES)}
    if skipped:
        listed = ", ".join(map(repr, sorted(skipped)[:10]))
        warn_once(f"{folder.absolute()}: skipped {listed}. If they are clients, save them as .csv or .parquet.")


def _read_once(files: Files, label: str | int, options: Mapping[str, Any]) -> Tables:
    """Return `read_tables`, which all roles of a process share for as long as the files are unchanged."""
    test = None if options.get("test") is None else data_path(options["test"])
    paths = tuple(find_tables(files, test))
    stats = [(path.resolve(), path.stat()) for path in (*paths, test) if path is not None and path.exists()]
    versions = tuple((path, stat.st_mtime_ns, stat.st_size) for path, stat in stats)
    given = {name: tuple(value) if isinstance(value, list) else value for name, value in sorted(options.items())}
    with _reading:
        return _read_cached(paths, label, versions, **given)


@lru_cache(maxsize=2)  # with and without the test file
def _read_cached(paths: tuple[Path, ...], label: str | int, versions: object, **options: Any) -> Tables:
    return read_tables(paths, label, **options)


_pool_once = lru_cache(maxsize=1)(Tables.pool)
