"""Match and list the names of columns, classes and categories."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

WHOLE: Final = re.compile(r"(-?\d+)([.,]0{1,2})?")
MIN_COUNT: Final = 10
"""The fewest rows behind a value or a statistic that leaves a private site, and the default elsewhere."""
MAX_CATEGORIES: Final = 50
_MAX_RARE: Final = 10
_MAX_CHARACTERS: Final = 100
_IDENTIFYING: Final = re.compile(
    r"(.* )?((patient|subject|user|record|case|u|uu)?id|(sur|first|last|full|user|patient)?name"
    r"|identifier|mrn|ssn|e?mail|phone|address)|id .*|(patient|subject|person)( (no|nr|nbr|num|number|key|code))?"
)


def fold_category(value: str) -> str:
    """Return what all spellings of a category have in common, those of a whole number too."""
    return fold_value(whole[1] if (whole := WHOLE.fullmatch(value)) else value)


def list_frequent(column: str, counts: Mapping[str, int], min_count: int) -> list[str]:
    """Return the sorted values of a column that a site may list; none if they may identify people.

    A count alone does not show that, since one person may have many rows.
    """
    rare = [value for value, count in counts.items() if count < min_count]
    if len(counts) > MAX_CATEGORIES or len(rare) > _MAX_RARE or any(len(value) > _MAX_CHARACTERS for value in counts):
        return []
    for name in column, *rare:  # with `columns=`, the true header may have been read as a value
        words = re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())
        if _IDENTIFYING.fullmatch(" ".join(words)):
            return []
    return sorted(counts.keys() - rare)


def find_name(name: str, names: Iterable[str]) -> str | None:
    """Return `name` if it is among `names`, or else the only one that differs from it in case and spacing alone."""
    if name in names:
        return name
    found = [other for other in names if fold_name(other) == fold_name(name)]
    return found[0] if len(found) == 1 else None


def fold_name(name: str) -> str:
    """Return a name without differences of case, spacing and Unicode form."""
    return " ".join(unicodedata.normalize("NFC", name).casefold().split())


def fold_value(value: str) -> str:
    """Return a class or category without differences of case, spacing, width, final punctuation and leading zeros."""
    key = fold_name(unicodedata.normalize("NFKC", value)).rstrip(".,; ")
    return key.lstrip("0") or "0" if key.isdecimal() else key


def list_names(names: Iterable[object]) -> str:
    """Return the first names for a message."""
    first = [repr(name)[:60] for name in islice(names, 13)]
    return ", ".join([*first[:12], "..."] if len(first) > 12 else first)
