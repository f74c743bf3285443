"""The options of `read_tables`, checked."""

from __future__ import annotations

import codecs
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rolecall.core.errors import ConfigError, nearest
from rolecall.core.options import require


@dataclass(frozen=True)
class TableOptions:
    """What `read_tables` was given beside its files; raises `ConfigError` for values that cannot be meant."""

    label: str
    client: str | None
    features: tuple[str, ...] | None
    ignore: tuple[str, ...]
    classes: tuple[Any, ...] | None
    missing: str | float
    separator: str | None
    decimal: str | None
    encoding: str | None
    header: bool | None
    columns: tuple[str, ...] | None = None
    caller: str = "read_tables"
    regression: bool = False

    def __post_init__(self) -> None:
        is_number = isinstance(self.missing, int | float) and not isinstance(self.missing, bool)
        is_fill = is_number and not math.isinf(float(self.missing))
        self._require("missing", is_fill or self.missing in ("error", "drop"), "'error', 'drop' or a number")
        self._require("decimal", self.decimal in (None, ".", ","), "'.' or ','")
        separator = "," if self.separator is None else str(self.separator)
        is_character = len(separator) == 1 and separator.isascii() and separator not in '"\r\n\0'
        self._require("separator", is_character, "one character, such as ';'")
        self._require("encoding", self.encoding is None or _is_encoding(self.encoding), "a name such as 'cp1252'")
        self._require("header", self.header is None or isinstance(self.header, bool), "True or False")
        self._require("columns", not (self.columns and self.header), "it only without header=True")
        self._require("regression", self.regression in (True, False), "True or False")
        self._require("classes", not (self.classes and self.regression), "it only without regression=True")
        self._require("client", self.client != self.label, "another column than the label")
        for name in "features", "classes", "columns":
            given = getattr(self, name)
            self._require(name, given is None or 0 < len(given) == len(set(given)), "one or more, each once")
        excluded = {self.label, *self.ignore}
        self._require("features", excluded.isdisjoint(self.features or ()), "neither the label nor ignored columns")

    def _require(self, name: str, holds: bool, expected: str) -> None:
        require(self.caller, name, getattr(self, name), holds, f"Give {expected}")


def make_file_options(caller: str, names: Sequence[str], given: Mapping[str, Any]) -> TableOptions:
    """Return the options for reading the columns `names`; `given` says how the files are written."""
    form: dict[str, Any] = dict.fromkeys(("columns", "separator", "decimal", "encoding"))
    for key in sorted(given.keys() - form.keys()):
        hint = nearest(key, [*form, "numeric", "categorical", "min_count"]) + f" Files take {', '.join(form)}"
        raise ConfigError(caller, f"it has no option {key!r}", hint=hint.strip())
    form |= given
    if (columns := form["columns"]) is not None:
        is_list = isinstance(columns, Iterable) and not isinstance(columns, str)
        require(caller, "columns", columns, is_list, "Give a list of names")
        form["columns"] = tuple(map(str, columns))
    return TableOptions(names[0], None, tuple(names[1:]) or None, (), None, "error", header=None, caller=caller, **form)


def _is_encoding(name: str) -> bool:
    try:
        codecs.lookup(name)
    except LookupError, TypeError:
        return False
    return True
