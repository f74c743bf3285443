"""The differences between the code of a site and that of the conductor."""

from __future__ import annotations

import sys
from typing import Final

import msgspec

from rolecall.core.errors import list_some
from rolecall.engines.code.sources import hash_modules

_NAMED: Final = 5
_hashes: Final[dict[str, dict[str, str]]] = {}
"""The hashes of the packages of this process, as they were when it imported them."""


class SiteCode(msgspec.Struct, frozen=True):
    """A site's release of rolecall, the packages that it allows, and its `--accept-code` and `--min-secure-sum`."""

    release: str
    packages: tuple[str, ...]
    accepts_code: bool
    min_secure_sum: int = 0


def compare_package(package: str, expected: dict[str, str]) -> str | None:
    """Return how a package differs from the conductor's hashes, without naming the site's own files; blocks."""
    on_disk = hash_modules(package)
    if package not in _hashes or package not in sys.modules:
        _hashes[package] = on_disk
    own = _hashes[package]
    if own == on_disk == expected:
        return None
    if not own:
        return f"it allows the package {package!r}, but does not have its sources. Install it there"
    if own != on_disk:
        return f"its package {package!r} has changed since the node imported it. Restart the node"
    changed = sorted(name for name in expected if own.get(name, expected[name]) != expected[name])
    parts = [f"its {_name_modules(changed)} not the conductor's version"] if changed else []
    if missing := sorted(expected.keys() - own.keys()):
        parts.append(f"the {_name_modules(missing)} missing")
    if extra := len(own.keys() - expected.keys()):
        parts.append(f"the conductor lacks {extra:,} of its modules")
    return f"{'; '.join(parts)}. Install the same {package!r} on both, and restart the node"


def _name_modules(names: list[str]) -> str:
    listed = list_some([*map(repr, names)], _NAMED)
    return f"module {listed} is" if len(names) == 1 else f"modules {listed} are"
