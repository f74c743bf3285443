"""The files that are sent to every container or pod: the user's own modules, and certificates."""

from __future__ import annotations

import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

import msgspec

from rolecall.app.spec import Containers
from rolecall.core.errors import ConfigError
from rolecall.engines.code.sources import find_root, find_roots
from rolecall.engines.launchers.docker.settings import mounted
from rolecall.engines.node.process import WorkerConfig

_MODULES_MAX_BYTES: Final = 64 << 20
_CERTS: Final = ".rolecall-certs"
PROJECT_HINT: Final = (
    "Put the project in the image with `rolecall image --with-project`, and set `containers.project_dir` to /app"
)


class WorkerFiles:
    """The files of a run's workers. The constructor and `encode` read from disk.

    Modules are read once: a container that starts later runs the same code, whatever has been edited meanwhile.
    """

    def __init__(self, application: dict[str, Any], spec: Containers) -> None:
        self._links = {".": spec.project_dir} if spec.project_dir else _find_relative_mounts(spec)
        self.modules: dict[str, bytes] = {} if spec.project_dir else own_modules(application, self._links)

    def encode(self, config: WorkerConfig, listen: str = "0.0.0.0") -> bytes:
        """Return a worker's configuration with its certificates and the modules, as `main_of_container` reads it."""
        files = self.modules | {f"{_CERTS}/{name}": content for name, content in config.read_certificates().items()}
        config = msgspec.structs.replace(config, listen=listen, certs=_CERTS, files=files, links=self._links)
        return msgspec.msgpack.encode(config)


def _find_relative_mounts(spec: Containers) -> dict[str, str]:
    """Return where the mounts at or below the working directory are in a container, by their relative paths."""
    places = {Path(mount["Source"]): mount["Target"] for mount in map(mounted, spec.mounts)}
    here = Path.cwd()
    below = {path for path in places if path.is_relative_to(here)}
    return {path.relative_to(here).as_posix(): places[path] for path in below if below.isdisjoint(path.parents)}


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
        hint = f"{PROJECT_HINT}. Or move data files out of the package and mount them: `containers: {{mounts: [...]}}`"
        where = ", ".join(sorted(map(str, roots)))
        raise ConfigError(
            where, f"the modules to send to the containers exceed {_MODULES_MAX_BYTES >> 20} MB", hint=hint
        )
    return {name: file.read_bytes() for name, file in there.items()}
