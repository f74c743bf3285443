"""Read the ratings of MovieLens (Harper and Konstan 2015), in the layouts that GroupLens has published."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from rolecall.core.errors import ConfigError, DataError
from rolecall.core.scalars import python_number
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.access import data_path, quote
from rolecall.learn.data.dataset import ArrayDataset

if TYPE_CHECKING:
    from rolecall.learn.data.table_files import TableFile

__all__ = ("read_movielens",)

_FILES: Final = ("ratings.csv", "ratings.dat", "u.data")
_COLUMNS: Final = ("userId", "movieId", "rating", "timestamp")
"""Those of the files without a header."""


def read_movielens(
    path: str | os.PathLike[str], *, test_fraction: float = 0.3, seed: int = 0
) -> tuple[ArrayDataset, ArrayDataset]:
    """Return the training and the test ratings.

    A sample is (user, movie), each numbered from 0 in ascending order of its id; the target is the rating. Both parts
    know the user of each sample, so `partition="users"` gives whole users to the clients.

    Args:
        path: `ratings.csv` with the columns `userId`, `movieId` and `rating`, `ratings.dat` (1M and 10M), `u.data`
            (100K), or the directory that holds one of them.
        test_fraction: the fraction of each user's ratings that is tested on, rounded down.
        seed: decides which ratings those are.

    Raises:
        DataError: the file is missing or damaged, or holds an invalid id or rating.
    """
    from rolecall.learn.data.table_files import read_file  # pyarrow is an extra

    if not 0 < test_fraction < 1:
        raise ConfigError("read_movielens", f"test_fraction is {test_fraction}", hint="It must be in (0, 1)")
    table = read_file(_find_file(data_path(path)), "rating", None, _COLUMNS)
    users, movies = (np.unique(_read_ids(table, name), return_inverse=True)[1] for name in ("userId", "movieId"))
    ratings = _read_ratings(table)
    order = np.lexsort((movies, users))  # so that the order of the rows does not decide the split
    users, movies, ratings = users[order], movies[order], ratings[order]
    counts = np.bincount(users)
    shuffled = np.lexsort((np.random.default_rng(python_number(seed) % 2**64).random(len(users)), users))
    rank = np.empty(len(users), np.int64)
    rank[shuffled] = np.arange(len(users)) - np.repeat(np.cumsum(counts) - counts, counts)
    is_test = rank < np.floor(counts * test_fraction + 1e-9)[users]
    whole = ArrayDataset(np.stack([users, movies], axis=1), ratings, 0, users=users, name="movielens")
    return whole.subset(np.flatnonzero(~is_test)), whole.subset(np.flatnonzero(is_test))


def _find_file(place: Path) -> Path:
    if not place.is_dir():
        return place
    for file in (place / (name + suffix) for name in _FILES for suffix in ("", ".gz")):
        if file.is_file():
            return file
    raise DataError(place, f"it holds none of {', '.join(_FILES)}", "Give the directory of the unpacked dataset")


def _read_ids(table: TableFile, name: str) -> Array:
    values = _read_numbers(table, name)
    _require(table, name, (values >= 0) & (values < 2**53) & (values == np.floor(values)), "a non-negative integer")
    return values.astype(np.int64)


def _read_ratings(table: TableFile) -> Array:
    values = _read_numbers(table, "rating")
    _require(table, "rating", (values >= 0.5) & (values <= 5), "a rating from 0.5 to 5")
    return values.astype(np.float32)


def _read_numbers(table: TableFile, name: str) -> Array:
    from rolecall.learn.data.table_values import find_decimal, parse_numbers

    columns = [table.require(each) for each in ("userId", "movieId", "rating")]
    return parse_numbers(table, table.require(name), find_decimal(table, columns))[0]


def _require(table: TableFile, name: str, is_valid: Array, expected: str) -> None:
    if not is_valid.all():
        row, column = int(is_valid.argmin()), table.require(name)
        found = quote(table.columns[column][row].as_py(), "another value")
        raise table.error(row, column, f"found {found}, expected {expected}", "Correct the value, or remove the row")
