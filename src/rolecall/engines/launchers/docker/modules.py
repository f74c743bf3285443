"""The user's own modules, which are sent to every container."""

from __future__ import annotations

import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

from rolecall.core.errors import ConfigError
from rolecall.engines.code.sources import find_root, find_roots

_MODULES_MAX_BYTES: Final = 64 << 20


def own_modules(application: dict[str, Any], mounts: Collection[str]) -> dict[str, bytes]:
    """Return the files of the application's modules that are not installed, and of their sibling modules.

    Sibling packages are included if they have been imported. Files under `mounts`, which are relative paths, are
    excluded, unless the mount is the whole working directory.

    Raises:
        ConfigError: the files are too large to send to every container.
    """
    roots = find_roots(application)
    there = {file.name: file for root in roots for file in root.glob("*.py")}
    for root, top in {found for found in map(find_root, list(sys.modules)) if found is not None and found[0] in roots}:
        files = (path for path in (root / top).rglob("*") if path.is_file() and "__pycache__" not in path.parts)
        there |= {path.relative_to(root).as_posix(): path for path in files}
    linked = [mount for mount in mounts if mount != "."]
    there = {name: file for name, file in there.items() if not any(map(Path(name).is_relative_to, linked))}
    if sum(file.stat().st_size for file in there.values()) > _MODULES_MAX_BYTES:
        hint = "Move data files out of the package and mount them: `containers: {mounts: [...]}`"
        where = ", ".join(sorted(map(str, roots)))
        raise ConfigError(
            where, f"the modules to send to the containers exceed {_MODULES_MAX_BYTES >> 20} MB", hint=hint
        )
    return {name: file.read_bytes() for name, file in there.items()}
