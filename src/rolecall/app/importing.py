"""Names of Python objects, `module:QualName`: import them, find them again, and restrict which a node imports."""

from __future__ import annotations

import ast
import hashlib
import importlib
import importlib.util
import os
import pkgutil
import sys
import sysconfig
import threading
import traceback
import types
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from functools import lru_cache
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from typing import Any, Final

import msgspec

from rolecall.app.admitted_names import is_reflective, is_standard, may_be_standard
from rolecall.app.conversion import is_packed, leaves
from rolecall.app.spec import KeyPath, SourceMap
from rolecall.core.disclosure import disclose
from rolecall.core.elements import factories
from rolecall.core.errors import ConfigError, nearest, summary_of
from rolecall.core.files import find_module, script_name
from rolecall.core.import_guard import check_import, set_import_guard
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tracebacks import is_runtime, is_users
from rolecall.runtime.hosting.contents import SCRATCH
from rolecall.wire.serialization.objects import names_in

_imported: ContextVar[str | None] = ContextVar("rolecall_imported", default=None)
_importing: Final = threading.RLock()
"""Held while a module is imported: Python gives up where two threads import a package from two of its ends."""


_STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))


class NotFound(Exception):
    """Raised by `find`: why a name leads to nothing, and what to do."""

    def __init__(self, problem: str, hint: str = "") -> None:
        super().__init__(problem)
        self.problem, self.hint = problem, hint


def reference(value: Any) -> str | None:
    """Return the name under which a class or function can be imported again, or nothing when it cannot.

    What was defined in the script that is run has the name under which others import that script; what was defined
    in a notebook or inside a function has none.
    """
    module, qualname = getattr(value, "__module__", None), getattr(value, "__qualname__", None)
    if isinstance(owner := getattr(value, "__self__", None), type):  # of a class method, which it may have inherited
        module, qualname = owner.__module__, f"{owner.__qualname__}.{value.__name__}"
    if not isinstance(module, str) or not isinstance(qualname, str):
        return None
    try:
        found = _attribute(sys.modules[module], qualname)
    except KeyError, AttributeError:
        return None
    if found != value:  # a class method is another object each time
        return None
    name = script() if module == "__main__" else module
    return f"{name}:{qualname}" if name is not None else None


def script() -> str | None:
    """Return the name under which other processes can import the script that is run, or nothing; looks at files."""
    main = sys.modules["__main__"]
    if getattr(main, "__spec__", None) is not None:  # python -m package.module
        return None if (name := script_name()) == "__main__" else name  # a directory that is run has no other name
    file = getattr(main, "__file__", None)
    return None if file is None else _name_of(file, tuple(sys.path))


@lru_cache(maxsize=16)
def _name_of(file: str, path: tuple[str, ...]) -> str | None:
    """Return the name under which a file is imported with this `sys.path`, or nothing."""
    try:
        spec = importlib.util.find_spec(Path(file).stem)
    except ImportError, ValueError:
        return None
    return spec.name if spec is not None and spec.origin is not None and Path(spec.origin).samefile(file) else None


def home_of(file: Path) -> tuple[Path, str]:
    """Return the directory that a module's file is imported from, and the module's name there.

    A file in a package belongs to that package: it is imported from above it.
    """
    directory, name = file.resolve().parent, file.stem
    while (directory / "__init__.py").is_file():
        directory, name = directory.parent, f"{directory.name}.{name}"
    return directory, name


def _search_in(directories: Sequence[str]) -> None:
    """Let modules be imported from these directories first, as a script's own directory is."""
    for directory in reversed(directories):
        if directory not in sys.path:
            sys.path.insert(0, directory)


def load(name: Any, where: str, search: Sequence[str] = ()) -> Any:
    """Return the object of a name, as `find` does.

    Raises:
        ConfigError: it leads to nothing; `where` (file, line and key) begins the message.
    """
    try:
        return find(name, search)
    except NotFound as error:
        raise ConfigError(where, error.problem, hint=error.hint) from error.__cause__


def find(name: Any, search: Sequence[str] = ()) -> Any:
    """Return the object of a name; an object that is there already is returned as it is.

    Args:
        name: `module:QualName`, the name of a registered factory, or the object.
        search: directories in which modules are looked up first.

    Raises:
        NotFound: there is no such module or no such name in it, or the module fails when it is imported.
        ConfigError: this process is a node that does not allow the name.
    """
    if not isinstance(name, str):
        return name
    check_import(name)
    return _find(name, search)


def _find(name: str, search: Sequence[str] = ()) -> Any:
    module_name, colon, qualname = name.partition(":")
    if not colon and name in factories():
        return factories()[name]
    if not module_name or not qualname:
        head, _, tail = name.rpartition(".")
        hint = f"Did you mean {head}:{tail}?" if head and not colon else nearest(name, factories())
        raise NotFound(f"found {name!r}, expected module:name", hint)
    _search_in(search)
    module = _module(module_name, search)
    try:
        return _attribute(module, qualname)
    except AttributeError:
        if _is_defined_inside(module, qualname):
            hint = 'Move its definition to the top level: an import skips what is under `if __name__ == "__main__":`'
        else:
            own = _own_names(module)
            near = nearest(qualname, own) or nearest(qualname, vars(module))  # which has what it imports, too
            hint = near or f"It has {', '.join(own[:12]) or 'nothing'}"
        raise NotFound(f"the module {module_name} has no {qualname!r}", hint) from None


def _is_defined_inside(module: types.ModuleType, name: str) -> bool:
    """Return whether the file of a module defines a class or function under a condition."""
    try:
        body = ast.parse(Path(module.__file__ or "").read_bytes()).body
    except AttributeError, OSError, SyntaxError, ValueError:
        return False
    nodes = (node for part in body if isinstance(part, ast.If) for node in ast.walk(part))
    return any(getattr(node, "name", None) == name and not isinstance(node, ast.alias) for node in nodes)


def _attribute(module: types.ModuleType, qualname: str) -> Any:
    found: Any = module
    for part in qualname.split("."):
        found = getattr(found, part)
    return found


def adopt_arguments(arguments: Sequence[str], script: str | None) -> None:
    """Have modules that are imported from now on find the command line of another process.

    `script` is the module that is a script there. If it was imported here for a run with other arguments, it is
    imported again.
    """
    if list(arguments) != sys.argv:
        sys.argv[:] = arguments
        if script is not None:
            sys.modules.pop(script, None)


def script_line() -> int | None:
    """Return the line of the script that is being executed in this thread, or nothing outside of a script."""
    frame, names = sys._getframe(), vars(sys.modules["__main__"])
    while frame.f_back is not None and not (frame.f_code.co_name == "<module>" and frame.f_globals is names):
        frame = frame.f_back
    return frame.f_lineno if frame.f_globals is names and "__file__" in names else None


def require_guarded(line: int, engine: str) -> None:
    """Raise `ConfigError` if a line of the script is executed whenever the script is imported; reads the file."""
    file = Path(sys.modules["__main__"].__file__ or "")
    try:
        nodes = ast.walk(ast.parse(file.read_bytes()))
    except OSError, SyntaxError, ValueError:  # such as a program that is no text
        return
    conditions = (node for node in nodes if isinstance(node, ast.If | ast.Match))
    if not any(node.lineno <= line <= (node.end_lineno or line) for node in conditions):
        raise ConfigError(
            f"{file.name}:{line}",
            f"with the engine `{engine}`, other processes import this script, and would start the run again",
            hint='Put this line below `if __name__ == "__main__":`',
        )


def require_no_import() -> None:
    """Raise `ConfigError` in a module that is just being imported for an application."""
    name = _imported.get()
    if name is not None:
        raise ConfigError(
            f"module {name}", "it starts a run when it is imported, as nodes do",
            hint='Put what a script does under `if __name__ == "__main__":`',
        )  # fmt: skip


def module_at(path: Path) -> types.ModuleType:
    """Import a Python file, under its own name if no other module has that; other processes find its classes by it.

    Raises:
        NotFound: the file fails.
    """
    directory, name = home_of(path)
    _search_in([str(directory)])
    if (beside := str(path.resolve().parent)) not in sys.path:
        sys.path.append(beside)  # a file in a package may import others as `python` lets it, without the package
    try:
        spec = importlib.util.find_spec(name)
    except Exception as error:  # of a package that the file is in
        raise NotFound(f"importing {name} failed: {summary_of(error)}") from error
    if spec is not None and spec.origin is not None and Path(spec.origin).resolve() == path.resolve():
        return _module(name)
    name = f"{path.stem}_{hashlib.blake2b(str(path.resolve()).encode(), digest_size=4).hexdigest()}"
    if name not in sys.modules:
        sys.meta_path.insert(0, finder := _Finder(name, path.resolve()))
        try:
            return _module(name)
        finally:
            sys.meta_path.remove(finder)
    return sys.modules[name]


class _Finder:
    """Finds one file as the module of another name."""

    def __init__(self, name: str, file: Path) -> None:
        self._name, self._file = name, file

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name != self._name:
            return None
        loader = SourceFileLoader(name, str(self._file))  # Python would find none for APP.PY
        return importlib.util.spec_from_file_location(name, self._file, loader=loader)


def _module(name: str, search: Sequence[str] = ()) -> types.ModuleType:
    """Import a module; that of the script that is run is there already: a second one would have other objects."""
    if name == script_name() and name == script():
        return sys.modules["__main__"]
    before = _imported.set(name)
    try:
        with _importing:
            module = importlib.import_module(name)
    except ConfigError as error:
        raise NotFound(str(error)) from None
    except ModuleNotFoundError as error:
        if error.name is not None and (name == error.name or name.startswith(f"{error.name}.")):
            raise NotFound(f"there is no module {error.name}", _similar(error.name, search)) from None
        raise NotFound(f"the module {name} needs {error.name}, which is not installed", _packages_hint()) from error
    except (Exception, SystemExit) as error:
        lines = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
        own = [at for at in lines if is_users(at[0])] or [at for at in lines if not is_runtime(at[0])]
        place = f" ({own[-1][0]}:{own[-1][1]})" if own else ""
        raise NotFound(f"importing the module {name} failed: {summary_of(error)}{place}", _files_hint(error)) from error
    finally:
        _imported.reset(before)
    _check_origin(module, search)
    return module


def _check_origin(module: types.ModuleType, search: Sequence[str]) -> None:
    """Refuse a module of the same name that came from the directory of another application."""
    name, loaded = module.__name__.partition(".")[0], getattr(module, "__file__", None)
    for directory in search:
        for candidate in (Path(directory, f"{name}.py"), Path(directory, name, "__init__.py")):
            if loaded is not None and candidate.is_file():
                if candidate.resolve().parent not in Path(loaded).resolve().parents:
                    raise NotFound(
                        f"the module {name} was imported from {loaded}, and not from {candidate}",
                        "Rename one of them, or run the two applications in separate processes",
                    )
                return


def _files_hint(error: BaseException) -> str:
    if not isinstance(error, FileNotFoundError) or SCRATCH not in os.environ:
        return ""
    return (
        "Containers receive only modules and packages. Put other files in the image with `rolecall image "
        "--with-project` and set `containers.project_dir` to /app, or use `containers.claims` (with Docker, `mounts`)"
    )


def _packages_hint() -> str:
    return "Add it to the image: `containers: {packages: [...]}`" if SCRATCH in os.environ else ""


def _similar(name: str, search: Sequence[str]) -> str:
    """Return the nearest module beside the missing one, and where was looked."""
    parent, _, last = name.rpartition(".")
    places = list(getattr(sys.modules.get(parent), "__path__", ())) if parent else [*search, "."]
    siblings = {found.name for found in pkgutil.iter_modules(places)} | (set() if parent else {"rolecall"})
    close = nearest(last, sorted(siblings))
    if close:
        return close.replace("'", f"'{parent}.", 1) if parent else close
    if parent:
        return f"Modules in {parent}: {', '.join(sorted(siblings)[:12]) or 'no modules'}"
    if get_site_policy().is_site:
        return "Install it for this node, add its directory to the node's PYTHONPATH, or use --accept-code"
    return "Is it installed, or beside the application's file?"


def _own_names(module: types.ModuleType) -> list[str]:
    """Return the public names of what a module defines, without what it imports."""
    own = getattr(module, "__all__", None)
    if own is not None:
        return sorted(own)
    there = {name: value for name, value in vars(module).items() if not name.startswith("_")}
    inside = f"{module.__name__}."
    return sorted(name for name, value in there.items() if f"{getattr(value, '__module__', '')}.".startswith(inside))


# ------------------------------------------------------------------------------------------------ names in applications

_FACTORIES_OF_TEXT: Final = (
    "rolecall.learn.codecs:make_codec",
    "rolecall.learn.codecs.names:make_codec",
    "rolecall.learn.sharing:make_sharing",
    "rolecall.learn.sharing.names:make_sharing",
)
"""Factories that import the classes which their option names, as in `mymodule:MyCodec(0.1)`."""


def references(tree: dict[str, Any], node: str | None = None) -> Iterator[tuple[KeyPath, str]]:
    """Yield the names that a node, or any, imports for an application that `portable` encoded, with their key paths."""
    for home, roles in tree.get("roles", {}).items():
        if node in (None, home):
            for name, spec in roles.items():
                yield from _references(spec, ("roles", home, name))
    started = tree.get("start") or ()
    for index, call in enumerate(started if isinstance(started, list) else [started]):
        if isinstance(call, dict) and (node is None or call.get("call", "").startswith(f"{node}/")):
            yield from _references(call, ("start", index))


def _references(spec: dict[str, Any], path: KeyPath) -> Iterator[tuple[KeyPath, str]]:
    """Yield the names in a role, an element or a call."""
    for slot, element in spec.get("elements", {}).items():
        yield from _references(element, (*path, "elements", slot))
    for key, value in spec.items():
        for inner, item in leaves(value, (*path, key)) if key != "elements" else ():
            if isinstance(item, str) and key in ("class", "factory", "initialize", "extensions"):
                yield inner, item
            elif is_packed(item):
                yield from ((inner, name) for name in names_in(item["$object"]))
            elif isinstance(item, dict) and "$import" in item:
                yield inner, str(item["$import"])
            elif isinstance(item, str) and key == "options" and spec.get("factory") in _FACTORIES_OF_TEXT:
                from rolecall.learn.codecs.text import imported_names  # which most applications do not need

                yield from ((inner, name) for name in imported_names(item))


def modules(tree: dict[str, Any]) -> list[str]:
    """Return the modules that an application names, each once."""
    return sorted({name.partition(":")[0] for _, name in references(tree) if ":" in name})


def own_file(name: str) -> Path | None:
    """Return the file of an imported module that is no part of an installed package, of Python or of rolecall."""
    found = getattr(find_module(name), "__file__", None)
    if found is None or name.partition(".")[0] == "rolecall":
        return None
    file = Path(found).absolute()
    return None if is_installed(file) else file


def is_installed(path: Path) -> bool:
    """Return whether an absolute path belongs to an installed package or to Python."""
    return not {"site-packages", "dist-packages"}.isdisjoint(path.parts) or path.is_relative_to(_STANDARD_LIBRARY)


def sources(names: Iterable[str]) -> dict[str, str]:
    """Return a hash for each module that has a file of its own, as it was when this process first asked."""
    return {name: found for name in names if (found := _source(name)) is not None}


@lru_cache(maxsize=4_096)
def _source(name: str) -> str | None:
    file = own_file(name)
    return None if file is None else hashlib.blake2b(file.read_bytes(), digest_size=8).hexdigest()


_ALLOW_HINT: Final = "Start the node with `--allow PACKAGE` to permit it"


class ImportPolicy(msgspec.Struct, frozen=True):
    """The modules that applications may import on a node, and where they may save elements. Set by its operator.

    `packages` are module names, each including its submodules; `directories` are where modules may be looked up. With
    `strict`, an object must also be defined in these packages (`mine:os.system` does not belong to `mine`), and
    elements may be saved and restored only in the directory `files`.
    """

    packages: tuple[str, ...] = ("rolecall",)
    directories: tuple[str, ...] = ()
    strict: bool = False
    files: str | None = None

    @classmethod
    def of(cls, tree: dict[str, Any]) -> ImportPolicy:
        """Return a policy that allows everything an application names, for the nodes of its own run."""
        own = {module.partition(".")[0] for module in modules(tree)}
        return cls(tuple(sorted(own | {"rolecall"})), tuple(tree.get("import_from", ())))

    def check(self, tree: dict[str, Any], node: str, source: str | None = None) -> None:
        """Raise `ConfigError` if an application names something that the node may not import.

        `source` is the name of the application in the message.
        """
        keys = SourceMap(source or f"app {tree.get('name')!r}")
        for path, name in references(tree, node):
            if not self._allows(name):
                raise keys.error(
                    path,
                    f"node {node!r} does not import {name!r}, only {', '.join(self.packages)} and their submodules",
                    _ALLOW_HINT,
                )
        for directory in tree.get("import_from", ()):
            if directory not in self.directories:
                raise keys.error(("import_from",), f"node {node!r} does not import from {directory!r}")
        if self.strict and self.files is None:
            for path, _ in leaves(tree.get("roles", {}).get(node, {}), ("roles", node)):
                if path[3:4] == ("elements",) and path[5:] in (("save",), ("restore",)):
                    problem = f"node {node!r} is not allowed to save or restore elements"
                    raise keys.error(path, problem, "Start the node with --save-dir DIR")

    def check_origins(self, tree: dict[str, Any], node: str, source: str | None = None) -> None:
        """Import what an application names for a node, and raise `ConfigError` if it is defined in another package."""
        if not self.strict:
            return
        keys = SourceMap(source or f"app {tree.get('name')!r}")
        for path, name in references(tree, node):
            self._check_name(name, keys.where(path), f"node {node!r}")

    def guard_process(self) -> None:
        """Apply this policy to every import by name in this process, wherever the name comes from."""

        def guard(name: str) -> None:
            if ":" in name and _imported.get() is None:  # an allowed module may import what it likes
                self._check_name(name, "import", "this node")

        set_import_guard(guard)

    def _check_name(self, name: str, where: str, who: str) -> None:
        """Raise `ConfigError` if a name or its object is refused. Its module is imported only if that is allowed."""
        packages = ", ".join(self.packages)
        if not self._allows(name):
            problem = f"{who} does not import {name!r}, only {packages} and their submodules"
            raise disclose(ConfigError(where, problem, hint=_ALLOW_HINT))
        try:
            found = _find(name)
        except NotFound as error:
            raise ConfigError(where, error.problem, hint=error.hint) from error.__cause__
        if ":" not in name or is_standard(name, found):
            return
        origin = getattr(found, "__module__", None)
        if not isinstance(origin, str) or not self._includes(origin):
            whence = f"is defined in {origin}" if origin else "is a module, or of unknown origin"
            problem = f"{name!r} {whence}, and {who} allows only objects from {packages}"
            raise disclose(ConfigError(where, problem, hint=_ALLOW_HINT))
        if is_reflective(name, found):
            problem = f"{name!r} is internal to rolecall, and {who} does not run it"
            raise disclose(ConfigError(where, problem, hint="Name a public class or function"))

    def _allows(self, name: str) -> bool:
        module, colon, _ = name.partition(":")
        return (self._includes(module) or (self.strict and may_be_standard(name))) if colon else name in factories()

    def _includes(self, module: str) -> bool:
        return any(module == package or module.startswith(f"{package}.") for package in self.packages)
