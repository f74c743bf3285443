"""When the elements of a role get the contents in a snapshot, so that what `setup()` does to them happens once.

A resumed or restarted role is set up with newly built elements, as at its first start, and then gets its later changes.
A moved role is set up with the contents that it has brought, and gets them again if that changes them.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from rolecall.core.randomness import is_packaged
from rolecall.runtime.hosting.baselines import ITERATOR_HINT, Baseline, compute_plain_digest, has_hidden_position
from rolecall.runtime.hosting.contents import is_private, kind_of
from rolecall.runtime.hosting.elements import ElementOwner, ElementSource, loaded_elements, restore_elements
from rolecall.runtime.hosting.snapshot import ElementContents, RoleElements


def may_prepare_elements(instance: ElementOwner) -> bool:
    """Return whether code of the user's runs between building the elements of a role and its start."""
    made = type(instance.role)
    return bool(instance.declared.elements) and not (is_packaged(made.setup) and is_packaged(made.restore))


class Restoration:
    """Restores the elements of one role around its `setup()`; `admitted` is as for `restore_elements`."""

    def __init__(
        self,
        instance: ElementOwner,
        sources: Mapping[str, ElementSource],
        contents: ElementContents | None,
        admitted: Mapping[str, Any],
    ) -> None:
        self._instance, self._sources = instance, sources
        self._contents, self._admitted = contents, admitted
        self._load = partial(instance.node.computing.load, instance.id)
        self._brought: dict[str, bytes] | None = None
        """The checksums of the elements of a moved role that has its contents before `setup()`."""

    @property
    def _elements(self) -> RoleElements:
        return loaded_elements(self._instance, self._sources)

    async def arrive(self) -> None:
        """Restore a moved role before `setup()`, unless that creates the layers or objects that take the contents."""
        if self._contents is None:
            return
        if self._contents.needs_setup:
            await self._load(self._elements.require_same_data, (self._contents,))
            return
        await self._restore()
        self._brought = {}
        if may_prepare_elements(self._instance):
            self._brought = await self._load(self._elements.compute_digests, ())
        else:
            self._contents = ElementContents(blocks=[], spans=[], elements=[], plain=self._contents.plain)

    async def finish(self) -> None:
        """Complete the elements after `setup()`."""
        instance, contents = self._instance, self._contents
        if self._brought is None:
            prepared = await self._load(self._track_setup, ()) if may_prepare_elements(instance) else []
            await self._restore()
            left_out = [] if contents is None or contents.needs_setup else contents.prepared
            for name in sorted(set(left_out).difference(prepared)):
                self._warn(f"the element {name!r} is reset: `setup()` changed it at the first start, but not now")
        elif may_prepare_elements(instance):
            elements = self._elements
            for name in elements.own:
                baseline = instance.baselines.setdefault(name, Baseline(name, None))
                baseline.set_anchors(elements.values[name])
            digests = await self._load(elements.compute_digests, ())
            if any(digests.get(name) != digest for name, digest in self._brought.items()):
                await self._restore()
            if contents is not None:
                await self._load(self._track_prepared, ([n for n in contents.prepared if n in elements.own],))
        for name, digest in contents.plain.items() if contents is not None else ():
            value = self._elements.values.get(name)
            if has_hidden_position(value):
                self._warn(f"the element {name!r} is an iterator, and begins again. {ITERATOR_HINT}")
            elif digest != await self._load(compute_plain_digest, (value,)):
                self._warn(f"the element {name!r} had changed, and is reset. Give it `snapshot()` and `restore()`")

    async def _restore(self) -> None:
        if self._contents is not None:
            await restore_elements(self._instance, self._sources, self._contents, self._admitted)

    def _track_setup(self) -> list[str]:
        """Take the elements as they are now for their baselines, and return those that `setup()` may have changed."""
        instance, elements = self._instance, self._elements
        prepared = elements.list_changed() if instance.node.cache.takes_snapshots else elements.own
        for name in elements.own:
            value, built = elements.values[name], instance.baselines.get(name) or Baseline(name, None)
            instance.baselines[name] = built.after_setup(value)
            instance.baselines[name].set_anchors(value)
        self._track_prepared(prepared)
        return prepared

    def _track_prepared(self, names: list[str]) -> None:
        """Record the contents of elements that only `setup()` has changed, and keep a copy for rollbacks."""
        instance, values = self._instance, self._elements.values
        is_tracking = instance.node.cache.takes_snapshots
        for name in names:
            with_checksums = is_tracking or is_packaged(type(values[name]))
            instance.baselines[name].track_prepared(values[name], with_checksums=with_checksums)
            instance.baselines[name].is_prepared = is_tracking
        kept = [name for name in names if kind_of(values[name]) and not is_private(name, values[name])]
        if is_tracking and kept and (contents := self._elements.capture_copy(kept)) is not None:
            instance.prepared.append((kept, contents))

    def _warn(self, text: str) -> None:
        self._instance.node.log("warning", self._instance.id, text)
