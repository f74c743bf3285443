"""The elements for a `SiteTable`."""

from __future__ import annotations

from typing import Any, cast

import rolecall as rc
from rolecall.architectures.base.training.testers import make_test_sets
from rolecall.core.data_layout import needs_fitted
from rolecall.core.errors import ConfigError
from rolecall.learn import Dataset, SiteTable, read_site_table
from rolecall.learn.data.classes import name_test_sets
from rolecall.learn.data.site_tables import require_alike


def table_element(table: SiteTable) -> rc.ElementSpec:
    """Return the element with which a node reads its rows of a table."""
    return rc.ElementSpec(factory=read_site_table, options=_list_options(table))


def table_test_element(table: SiteTable, test: Any) -> rc.ElementSpec:
    """Return the element for the test data of a table; raise `ConfigError` unless they get its preprocessing."""
    named = name_test_sets(test)
    hint = "Give test=table.with_source('holdout', path='test.csv')"
    for each in named.values():
        if not isinstance(each, SiteTable):
            raise ConfigError("test", f"a {type(each).__name__} would lack the preprocessing of {table}", hint=hint)
        if each.name == table.name or (each.path is not None and each.path == table.path):
            raise ConfigError("test", "it has the name or the path of the training data", hint=hint)
        require_alike(table, each)
    if "" in named:
        return table_element(test)
    options = {"names": list(named), "tables": [_list_options(each) for each in named.values()]}
    return rc.ElementSpec(factory=read_test_tables, options=options)


@needs_fitted
def read_test_tables(names: list[str], tables: list[dict[str, Any]], fitted: str | None = None) -> Dataset:
    """Return the element `test_data` for several tables."""
    return make_test_sets(names, [read_site_table(**each, fitted=fitted) for each in tables])


def _list_options(table: SiteTable) -> dict[str, Any]:
    return {key: value if key == "path" else _escape(value) for key, value in table.list_arguments().items()}


def _escape(value: Any) -> Any:
    """Keep the application from reading a column such as `cost $node` as a reference."""
    if isinstance(value, list):
        return [_escape(each) for each in cast("list[object]", value)]
    return value.replace("$", "$$") if isinstance(value, str) else value
