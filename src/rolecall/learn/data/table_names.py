"""Match and list the names of columns, classes and categories."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable
from itertools import islice


def find_name(name: str, names: Iterable[str]) -> str | None:
    """Return `name` if it is among `names`, or else the only one that differs from it in case and spacing alone."""
    if name in names:
        return name
    found = [other for other in names if fold_name(other) == fold_name(name)]
    return found[0] if len(found) == 1 else None


def fold_name(name: str) -> str:
    """Return a name without differences of case, spacing and Unicode form."""
    return " ".join(unicodedata.normalize("NFC", name).casefold().split())


def list_names(names: Iterable[object]) -> str:
    """Return the first names for a message."""
    first = [repr(name)[:60] for name in islice(names, 13)]
    return ", ".join([*first[:12], "..."] if len(first) > 12 else first)
