"""The build context of an image: its Dockerfile, this package, its requirements, and optionally the user's project."""

from __future__ import annotations

import io
import json
import logging
import os
import posixpath
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import PackageNotFoundError, metadata, requires, version
from importlib.resources import files
from pathlib import Path
from typing import Final

from packaging.requirements import InvalidRequirement, Requirement

from rolecall.app.spec import Containers
from rolecall.core.errors import ConfigError, nearest

PROJECT_DIRECTORY: Final = "/app"
_PROJECT_MAX_BYTES: Final = 1 << 30
_GENERATED: Final = ("pyvenv.cfg", "conda-meta", "needed/requirements.txt")
"""Files that mark a directory as a Python environment or an earlier build context."""

logger = logging.getLogger(__name__)


def read_context(spec: Containers, project: Sequence[Path] = ()) -> dict[str, bytes]:
    """Return the files of the build context by name.

    Args:
        project: the directory to copy into the image, followed by others in it that modules are imported from.
    """
    package = Path(str(files("rolecall")))
    wheels = sorted(Path(spec.wheels).glob("*.whl")) if spec.wheels else []
    if spec.wheels and not wheels:
        hint = "Fetch them with `pip download`"
        raise ConfigError("containers.wheels", f"no wheels found in {spec.wheels}", hint=hint)
    dockerfile = (package / "engines" / "launchers" / "docker" / "Dockerfile").read_text(encoding="utf-8")
    dockerfile = dockerfile.replace("ARG BASE", f"ARG BASE={_quote(spec.base)}")
    paths = {f"needed/wheels/{path.name}": path for path in wheels}
    for path in sorted(package.rglob("*")):
        if path.is_file() and "__pycache__" not in path.parts:
            paths[f"rolecall/{path.relative_to(package).as_posix()}"] = path
    if project:
        dockerfile += _project_instructions(project, spec.project_dir or PROJECT_DIRECTORY)
        own = sorted(set(_list_project(project[0])).difference(wheels))
        if not own or sum(path.stat().st_size for path in own) > _PROJECT_MAX_BYTES:
            problem = f"the project exceeds {_PROJECT_MAX_BYTES >> 30} GB" if own else "the project has no files"
            hint = "List only data files in .dockerignore, and mount them with `containers.claims` or `mounts`"
            raise ConfigError(str(project[0]), problem, hint=hint)
        paths |= {f"project/{path.relative_to(project[0]).as_posix()}": path for path in own}
    return {
        "Dockerfile": dockerfile.encode(),
        "needed/requirements.txt": "\n".join(sorted(_requirements(spec))).encode(),
        "needed/wheels/.keep": b"",
        **{name: path.read_bytes() for name, path in paths.items()},
    }


def pack_context(context: Mapping[str, bytes]) -> bytes:
    """Return a build context as a tar archive, which depends only on the names and contents of its files."""
    written = io.BytesIO()
    with tarfile.open(fileobj=written, mode="w") as tar:
        for name, content in context.items():
            info = tarfile.TarInfo(name)
            info.size, info.mode = len(content), _choose_mode(content)
            tar.addfile(info, io.BytesIO(content))
    return written.getvalue()


def write_context(context: Mapping[str, bytes], directory: Path) -> None:
    """Write a build context to a directory; raise `ConfigError` unless that is new or empty."""
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise ConfigError(str(directory), "it exists and is not an empty directory", hint="Choose a new directory")
    for name, content in context.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        path.chmod(_choose_mode(content))  # whatever the umask: containers run as another user
    for path in filter(Path.is_dir, directory.rglob("*")):
        path.chmod(0o755)


def _choose_mode(content: bytes) -> int:
    return 0o755 if content.startswith((b"#!", b"\x7fELF")) else 0o644


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False).replace("$", "\\$")


def _project_instructions(project: Sequence[Path], target: str) -> str:
    root = project[0]
    if outside := next((path for path in project if not path.is_relative_to(root)), None):
        hint = "Move it into the project, or install it with `containers.packages`"
        raise ConfigError("import_from", f"{outside} is outside the project {root}", hint=hint)
    search = ":".join(posixpath.normpath(f"{target}/{path.relative_to(root).as_posix()}") for path in project)
    return f"COPY project {target}\nENV PYTHONPATH=$PYTHONPATH:{_quote(search)}\n"


def _list_project(root: Path) -> Iterator[Path]:
    """Yield a project's files, except for hidden and ignored ones, runs, environments and private keys."""
    rules = _read_ignore_rules(root)
    for top, directories, names in os.walk(root):
        for name in [*directories, *names]:
            path = Path(top, name)
            is_ignored = max(rules.get(each, (0, False)) for each in (path, *path.parents))[1]
            if path.is_dir():
                is_generated = name == "__pycache__" or any(os.path.exists(path / mark) for mark in _GENERATED)
                if name.startswith(".") or is_generated or path == root / "runs":
                    directories.remove(name)
                elif path.is_symlink() and not is_ignored:
                    logger.warning("%s is a link to a directory, and is not copied into the image", path)
            elif path.is_file() and not (is_ignored or name.startswith(".") or _is_private_key(path)):
                yield path


def _read_ignore_rules(root: Path) -> dict[Path, tuple[int, bool]]:
    """Return for each path the last line of .dockerignore that matches it, and whether that line excludes it."""
    file, rules = root / ".dockerignore", dict[Path, tuple[int, bool]]()
    try:
        lines = file.read_text(encoding="utf-8-sig").splitlines() if file.is_file() else []
        for number, line in enumerate(map(str.strip, lines), 1):
            pattern = posixpath.normpath(line.removeprefix("!").strip().strip("/")).replace("[^", "[!")
            if pattern != "." and not line.startswith("#"):
                rules |= dict.fromkeys(root.glob(pattern), (number, not line.startswith("!")))
    except ValueError as error:
        raise ConfigError(str(file), str(error), hint="Write one pattern per line in UTF-8, such as **/*.csv") from None
    return rules


def _is_private_key(path: Path) -> bool:
    with path.open("rb") as file:
        start = file.read(1 << 14)
    return start.startswith(b"-----BEGIN") and b"PRIVATE KEY-----" in start


def _requirements(spec: Containers) -> set[str]:
    """Return the packages of the image; raise `ConfigError` for unknown extras and malformed requirements."""
    known = metadata("rolecall").get_all("Provides-Extra") or []
    if unknown := next((extra for extra in spec.extras if extra not in known), None):
        problem = f"rolecall has no extra {unknown!r}.{nearest(unknown, known)}"
        raise ConfigError("containers.extras", problem, hint="List other packages in `containers.packages`")
    try:
        own = [Requirement(text) for text in spec.packages]
    except InvalidRequirement as error:
        raise ConfigError("containers.packages", str(error), hint="Write them as for `pip install`") from None
    extras = [{"extra": extra} for extra in ("", *spec.extras)]
    wanted = [Requirement(text) for text in requires("rolecall") or ()]
    needed = [wish for wish in wanted if wish.marker is None or any(map(wish.marker.evaluate, extras))]
    return {*map(_pinned, needed), *(_pinned(wish) if str(wish) == wish.name else str(wish) for wish in own)}


def _pinned(wish: Requirement) -> str:
    """Return a requirement in the version that is installed here, of any build; as it is where none is."""
    try:
        return f"{wish.name}=={version(wish.name).partition('+')[0]}"
    except PackageNotFoundError:
        return f"{wish.name}{wish.specifier}"
