"""The statistics that a site sends about its table, and how those of all sites become one preprocessing."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Final, TypeAlias

import msgspec
import numpy as np

from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.ids import natural_key
from rolecall.core.site_policy import get_site_policy
from rolecall.learn.data.access import hiding_causes
from rolecall.learn.data.preprocessing import Preprocessing
from rolecall.learn.data.site_tables import SiteTable
from rolecall.learn.data.table_names import MAX_CATEGORIES, MIN_COUNT, fold_category, list_frequent, list_names
from rolecall.learn.data.tables import find_tables

GIVE_FIXED: Final = (
    "Give all values, as in numeric={'age': (50, 15)}, categorical={'sex': ['f', 'm']} and classes=['ill', 'well']"
)


class ColumnMoments(msgspec.Struct, frozen=True):
    """The values of a numeric column that are not missing; the bounds are those of float32."""

    count: Annotated[int, msgspec.Meta(gt=0, lt=2**53)]
    mean: Annotated[float, msgspec.Meta(gt=-1e39, lt=1e39)]
    variance: Annotated[float, msgspec.Meta(ge=0, lt=1e78)]


class TableStatistics(msgspec.Struct, frozen=True):
    """All that leaves a site, by column; a column that it withholds is absent."""

    moments: dict[str, ColumnMoments] = {}
    values: dict[str, Annotated[list[str], msgspec.Meta(max_length=MAX_CATEGORIES)]] = {}


_Sites: TypeAlias = Sequence[tuple[str, TableStatistics]]
_Warn: TypeAlias = Callable[[str], None]


@hiding_causes("SiteTable")
def summarize_files(table: SiteTable, place: Path) -> TableStatistics:
    """Return what the site may tell about those columns of its table that are to be fitted.

    Each column counts by itself. If a gap in one removed a row from the others, two requests could single out that row.
    """
    from rolecall.learn.data.table_columns import TableColumns  # which imports pyarrow

    policy = get_site_policy()
    if policy.requires_protection:
        problem = "this site sends only masked or noisy results, so it sends no statistics"
        raise disclose(ConfigError(table.where, problem, hint=GIVE_FIXED))
    if policy.is_private and table.min_count < MIN_COUNT:
        problem = f"min_count is {table.min_count}, and a private site requires at least {MIN_COUNT}"
        raise disclose(ConfigError(table.where, problem, hint="Raise it, and list rare categories yourself"))
    files = [TableColumns(path, table, table.options, has_label=True) for path in find_tables(place, None)]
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


def decode_statistics(node: str, encoded: bytes) -> TableStatistics:
    """Return the statistics that a node has sent; raise `DataError` if they cannot be right."""
    try:
        return msgspec.json.decode(encoded, type=TableStatistics)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DataError(f"node {node}", f"its statistics are invalid: {error}", "Check its release") from None


def combine_statistics(table: SiteTable, sites: _Sites, warn: _Warn) -> Preprocessing:
    """Return the preprocessing of the pooled rows, whatever the order of the sites; values of `table` are kept."""
    if not sites and not table.is_fixed:
        raise ConfigError(table.where, "no site with this table is present at the start", hint=GIVE_FIXED)
    if len(sites) > 1 and sites[0][1].moments and all(each == sites[0][1] for _, each in sites):
        warn(f"{table.where}: all sites have the same statistics. If they read one file, put $node into path=.")
    numeric = {name: given or _pool(table, name, sites, warn) for name, given in table.numeric.items()}
    categorical = {name: given or _unite(table, name, sites, warn) for name, given in table.categorical.items()}
    classes = _unite(table, table.label, sites, warn) if table.classes is None else table.classes
    return Preprocessing(
        label=table.label,
        numeric=numeric,
        categorical=categorical,
        classes=classes,
        missing=table.missing,
        decimal=table.options.get("decimal"),
    )


def _pool(table: SiteTable, name: str, sites: _Sites, warn: _Warn) -> tuple[float, float]:
    """Return the mean and the standard deviation of a column; the latter is 1 if the column is constant."""
    parts = [(each.moments[name], site) for site, each in sites if name in each.moments]
    if not parts:
        problem = f"no site has {table.min_count} values in the column {name!r}"
        raise ConfigError(table.where, problem, hint=f"Remove it, or give numeric={{{name!r}: (MEAN, DEVIATION), ...}}")
    if silent := [site for site, each in sites if name not in each.moments]:
        warn(f"the column {name!r} is standardized without {list_names(silent)}: too few values.")
    (low, one), (high, other) = (choose(parts, key=lambda part: part[0].mean) for choose in (min, max))
    if 0 < 3 * (math.sqrt(low.variance) + math.sqrt(high.variance)) < high.mean - low.mean:
        warn(f"the values of the column {name!r} at {one} and at {other} hardly overlap. Check their units.")
    count = sum(part.count for part, _ in parts)
    mean = math.fsum(part.count * part.mean for part, _ in parts) / count
    deviation = math.sqrt(
        math.fsum(part.count * (part.variance + (part.mean - mean) ** 2) for part, _ in parts) / count
    )
    varies_within = max(part.variance for part, _ in parts) > (1e-14 * mean) ** 2
    rounding = 1e-14 if varies_within else 1e-7  # one site may export a constant as float32
    return mean, deviation if deviation > rounding * abs(mean) else 1.0


def _unite(table: SiteTable, name: str, sites: _Sites, warn: _Warn) -> list[str]:
    """Return the sorted categories or classes that any site lists."""
    option = "classes=[...]" if name == table.label else f"categorical={{{name!r}: [...], ...}}"
    values = sorted(sorted({value for _, each in sites for value in each.values.get(name, ())}), key=natural_key)
    why = f"they have fewer than {table.min_count} rows each, are too many, or may be identifiers"
    if not values:
        hint = f"List them in {option}" + (", or set regression=True" if name == table.label else "")
        raise ConfigError(table.where, f"no site lists the values of the column {name!r}: {why}", hint=hint)
    if len(set(map(fold_category, values))) < len(values):
        hint = f"List them in {option}: one spelling to merge them, or each to keep them apart"
        problem = f"values of the column {name!r} differ only in case, spacing, punctuation or zeros"
        raise ConfigError(table.where, problem, hint=hint)
    if silent := [site for site, each in sites if name not in each.values]:
        warn(f"the values of the column {name!r} at {list_names(silent)} are withheld: {why}.")
    lists = [(site, set(each.values[name])) for site, each in sites if len(each.values.get(name, ())) > 1]
    if apart := [site for site, own in lists if own.isdisjoint(lists[0][1])]:
        warn(f"{lists[0][0]} and {apart[0]} have no value of the column {name!r} in common. Check their spelling.")
    return values
