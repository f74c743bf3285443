"""Describes the Python objects of an application, so that a stored result is not reused after they have changed."""

from __future__ import annotations

import copyreg
import hashlib
import inspect
import logging
from collections import deque
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from typing import Any, ClassVar
from weakref import WeakValueDictionary

from rolecall.app.population import sample_roles
from rolecall.app.spec import App
from rolecall.core.annotations import list_captured
from rolecall.core.randomness import is_packaged
from rolecall.core.tensors import Tensors
from rolecall.wire.serialization.codec import encode
from rolecall.wire.serialization.objects import NotPortable, ObjectPacker, name_in_torch

logger = logging.getLogger(__name__)


class Fingerprint(ObjectPacker):
    """Collects in `table` what objects hold, and in `modules` where their code is. Unreadable parts count by type."""

    def __init__(self) -> None:
        super().__init__()
        self.modules: set[str] = set()

    def digest(self) -> str:
        """Return a hash of all objects so far."""
        return hashlib.blake2b(repr(self.table).encode()).hexdigest()

    def reference(self, value: Any, *, inline: bool = True) -> Any:
        return value.digest() if isinstance(value, Tensors) else super().reference(value, inline=inline)

    def entry_of(self, value: Any) -> list[Any]:
        if inspect.isfunction(value):
            held = list_captured(value)
            return [self.name_of(value), *self._all([held, value.__defaults__, value.__kwdefaults__])]
        if inspect.ismethod(value):
            return self._all([value.__func__, value.__self__])
        if isinstance(value, set | frozenset):  # the order of strings differs between processes
            return self._all(sorted(value, key=repr))
        with suppress(NotPortable, RecursionError):
            return super().entry_of(value)
        with suppress(Exception):  # a function rebuilds it, as for a DataFrame; that is named here and never called
            reduce: Any = copyreg.dispatch_table.get(type(value), self.reduce)
            return self._all(reduce(value)[:3])
        return [self.name_of(type(value))]

    def _array(self, value: Any) -> list[Any]:
        digest = hashlib.blake2b()
        for segment in encode(super()._array(value), where="an array"):
            digest.update(segment)
        return [digest.hexdigest()]

    def name_of(self, value: Any) -> str:
        self.modules.update(str(getattr(each, "__module__", "")) for each in getattr(value, "__mro__", [value]))
        return name_in_torch(value) or f"{getattr(value, '__module__', '')}:{value.__qualname__}"


def hash_contents(value: object, fingerprint: Fingerprint | None = None) -> str:
    """Return a text that is equal for objects with equal contents."""
    fingerprint = fingerprint or Fingerprint()
    return f"{fingerprint.reference(value)} {fingerprint.digest()}"


class SharedParts:
    """Warns of a transform or objective whose attributes a run has changed, when a later run starts from them.

    Copies for each run would be silently wrong where a hook or another part refers to the original.
    """

    # Both outlast a comparison. The hashes find a new part that holds the values of a changed one.
    _changed: ClassVar[WeakValueDictionary[int, object]] = WeakValueDictionary()
    _left: ClassVar[deque[str]] = deque(maxlen=4_096)

    def __init__(self) -> None:
        self._warned: set[str] = set()

    @contextmanager
    def watch(self, app: App) -> Generator[None]:
        """Check the parts of the run in the block, and note those that it changes."""
        parts = [(part, _try_hash(part)) for part in _list_own_parts(app)]
        names = {type(part).__name__ for part, before in parts if id(part) in self._changed or before in self._left}
        for name in sorted(names - self._warned):
            self._warned.add(name)
            problem = f"an earlier run has changed the attributes of {name}, which may affect later ones"
            logger.warning("compare: %s. Keep values that affect training in context.state.", problem)
        try:
            yield
        finally:
            for part, before in parts:
                if (after := _try_hash(part)) and after != before:
                    self._changed[id(part)] = part
                    self._left.append(after)


def _try_hash(part: object) -> str | None:
    with suppress(Exception):  # it is only for a warning
        return hash_contents(part, _WithoutModes())
    return None


class _WithoutModes(Fingerprint):
    """Ignores whether a module is in training mode: an objective calls `eval()` on its teacher in each run."""

    def entry_of(self, value: Any) -> list[Any]:
        is_module_state = type(value) is dict and "_modules" in value
        return super().entry_of({**value, "training": None} if is_module_state else value)


def _list_own_parts(app: App) -> Iterable[object]:
    parts: dict[int, object] = {}
    for spec in (spec for specs in sample_roles(app).values() for spec in specs.values()):
        for element in filter(None, map(spec.elements.get, ("update_transforms", "local_objective"))):
            held = element.options.get("objectives", element.value)
            parts |= {id(each): each for each in (held if isinstance(held, list) else ()) if not is_packaged(each)}
    return parts.values()
