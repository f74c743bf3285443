"""Rows, columns and files that are read without error, but are not meant as samples: totals, identifiers, test data."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from rolecall.learn.data.access import quote, reveal
from rolecall.learn.data.table_files import TableFile
from rolecall.learn.data.table_names import list_names
from rolecall.learn.data.table_values import parse_numbers

logger = logging.getLogger(__name__)

_TOTAL: Final = r"((grand|sub)[ -]?)?totals?|totale|gesamt(summe)?|summe|totaal|итого|合计|合計|总计"
_SUMMARY: Final = re.compile(rf"(?i)\W*({_TOTAL}|sum|mean|average|avg|median)\W*(\(.*\))?")
_SUM: Final = re.compile(rf"(?i)\W*({_TOTAL}|sum)\W*(\(.*\))?")
_IDENTIFIER: Final = re.compile(r"(.* )?(id|uid|uuid|mrn|identifier)|id .*|(patient|subject|user|record|row|case)id")
_MAYBE_IDENTIFIER: Final = re.compile(r"(.* )(no|nr|nbr|num|number|key)|no|nr|#|idx|index|row|patient|subject|record")
_DISTINCT_ROWS: Final = 5
_COUNTED_ROWS: Final = 30
"""From this many rows on, a column that counts them is reported whatever its name."""
_MOST_CLASSES: Final = 20
"""With more distinct numbers than this, labels may be the targets of a regression."""

Floats = npt.NDArray[np.floating[Any]]


def remove_totals(table: TableFile, numeric: Sequence[str], decimal: str, classes: Collection[Any]) -> None:
    """Remove a last row that is named as a total, and whose numbers are all the sums of the others.

    Raises:
        DataError: another row is named as a total or a mean. It is only a warning if the row holds no such numbers,
            and the name is in a column that is not read, or is "average" among other names of classes.
    """
    if not (found := list(_find_summaries(table, classes))):
        return
    values = np.column_stack([parse_numbers(table, each, decimal)[0] for each in numeric])
    last = next((name for row, _, name in found if row == len(values) - 1 and _SUM.fullmatch(name)), None)
    if last is not None and _ends_with_sums(values):
        text = "%s: skipped the last row, %s, which holds the sums of the others."
        logger.warning(text, table.path, quote(last, "a total"))
        for columns in table.columns, table.row_names:
            columns.update({key: each[:-1] for key, each in columns.items()})
        found, values = list(_find_summaries(table, classes)), values[:-1]
    client = table.find(table.options.client) if table.options and table.options.client else None
    for row, column, name in found:
        is_text = column in numeric and np.isnan(values[:, numeric.index(column)]).all()
        may_be_class = is_text and name.casefold() == "average"
        if (column in (*numeric, client) and not may_be_class) or _is_summary(values, row, name):
            hint = "Remove the row, or change this value if the row is a sample"
            raise table.error(row, column, f"{quote(name)} looks like a row of totals", hint)
    for row, column, name in found:
        problem = f"{quote(name)} may name a row of totals, but the row holds no sums or means and is used as a sample"
        logger.warning("%s", table.error(row, column, problem, "Remove it if it is not one"))


def _find_summaries(table: TableFile, classes: Collection[Any]) -> Iterator[tuple[int, str, str]]:
    """Yield the row, column and text of cells that name a summary, and are not just values of their column."""
    for key, column in (table.columns | table.row_names).items():
        if not pa.types.is_string(column.type):
            continue
        last, end = column[-1].as_py(), len(column)
        if _SUMMARY.fullmatch(last) and last not in classes and pc.sum(pc.equal(column, last)).as_py() == 1:
            end -= 1
            yield end, key, last
        is_total = pc.match_substring_regex(column, rf"(?i)^({_TOTAL}):?$")
        if 0 <= (row := pc.index(is_total, True).as_py()) < end and column[row].as_py() not in classes:
            others = column.filter(pc.invert(is_total))
            if len(others) == len(others.unique()) >= _DISTINCT_ROWS:  # names of rows, and not categories
                yield row, key, column[row].as_py()


def _is_summary(values: Floats, row: int, name: str) -> bool:
    """Return whether a row holds what its name says: of all others, or of those above, less a last summary."""
    groups = np.delete(values, row, axis=0), values[:row], values[: max(row - 1, 0)]
    return any(
        _find_sums(np.vstack([rows, values[row]])).any() if _SUM.fullmatch(name) else _holds_means(rows, values[row])
        for rows in groups
        if len(rows) > 1
    )


def _ends_with_sums(values: Floats) -> bool:
    """Return whether every number of the last row is the sum of its column."""
    sums = np.nan_to_num(values[:-1], posinf=0, neginf=0).sum(axis=0, dtype=np.float64)
    is_sum = np.isclose(sums, values[-1], rtol=1e-4, atol=0) | np.isnan(values[-1])
    return bool(is_sum.all() and _find_sums(values).any())


def _holds_means(rows: Floats, row: Floats) -> bool:
    """Return whether most values of a row are the rounded means of those columns of `rows` that vary."""
    columns = [(each[np.isfinite(each)].astype(np.float64), value) for each, value in zip(rows.T, row, strict=True)]
    varying = [(each, value) for each, value in columns if np.isfinite(value) and len(each) and np.ptp(each)]
    return bool(2 * sum(abs(each.mean() - value) <= 0.05 * each.std() for each, value in varying) > len(varying))


def _find_sums(values: Floats) -> npt.NDArray[np.bool_]:
    """Return for each column whether its last value is the sum of two or more others that are not 0."""
    above = np.nan_to_num(values[:-1], posinf=0, neginf=0)
    is_sum = np.isclose(above.sum(axis=0, dtype=np.float64), values[-1], rtol=1e-4, atol=0)
    found: npt.NDArray[np.bool_] = is_sum & (np.count_nonzero(above, axis=0) > 1) & (values[-1] != 0)
    return found


def warn_of_sums(table: TableFile, x: Floats, y: Floats) -> None:
    """Warn if the last row holds the sums of all features and of the label, without a name that says so."""
    if len(x) > 3 and _find_sums(y[:, None]).all() and (_find_sums(x) | (x[-1] == 0)).all() and x[-1].any():
        logger.warning("%s: the last row holds the sums of the others, and is used as a sample. Remove it.", table.path)


def warn_of_identifiers(features: Sequence[str], tables: Sequence[Floats], ignored: Sequence[str]) -> None:
    """Warn of features that look like identifiers, from which a model can learn the site or the order of the rows."""
    found = [name for at, name in enumerate(features) if _is_identifier(name, [x[:, at] for x in tables])]
    if found:
        text = "Columns that look like identifiers are used as features. Set ignore=%r, or list them in features=."
        logger.warning(text, [*ignored, *found])


def _is_identifier(name: str, columns: Sequence[Floats]) -> bool:
    words = " ".join(re.findall(r"[^\W_]+|#", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))
    longest = max(columns, key=len)
    if len(longest) >= _COUNTED_ROWS and longest[1] - longest[0] == 1 and (np.diff(longest) == 1).all():
        return True
    if (np.abs(longest - longest.round()) > 0).any():
        return False
    if _MAYBE_IDENTIFIER.fullmatch(words) and len(np.unique(longest)) == len(longest) >= _DISTINCT_ROWS:
        return True
    return _IDENTIFIER.fullmatch(words) is not None


def warn_of_untrained(
    test: TableFile, tested: npt.NDArray[Any], trained: Sequence[npt.NDArray[Any]], classes: Sequence[Any] | None
) -> None:
    """Warn of classes of the test file that no client has."""
    known = np.unique(np.concatenate(trained))
    if not classes and (known.dtype.kind == "f" or len(known) > _MOST_CLASSES):
        return
    if len(unknown := tested[~np.isin(tested, known)]):
        names = [[classes[at] if classes else at for at in np.unique(each).tolist()] for each in (unknown, known)]
        listed = reveal(": {}. The clients have {}".format(*map(list_names, names)))
        text = "%s: %d of %d rows have a label that no client has%s. Check the spelling."
        logger.warning(text, test.path, len(unknown), len(tested), listed)
