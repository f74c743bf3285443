"""Finds routines that fast-forward an element although the snapshot has restored it.

Code that fast-forwards cannot be told from code that changes an element on purpose without running it twice. So the
change is reported, and never undone.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from rolecall.core.randomness import is_packaged
from rolecall.runtime.hosting.baselines import compute_plain_digest
from rolecall.runtime.hosting.contents import content_methods, is_module


class RestoredElements(NamedTuple):
    """Checksums of a role's progress and of its restored elements, from before its routine began."""

    progress: bytes
    digests: dict[str, bytes]


def record_restored(instance: Any) -> RestoredElements | None:
    """Return the checksums of a role that has been set up from a snapshot; None if nothing can be fast-forwarded."""
    snapshot = instance.hosting.snapshot
    if snapshot is None or snapshot.elements is None or instance.is_dormant or not _has_own_routine(instance):
        return None
    with suppress(Exception):  # of a `snapshot()` that works only later
        elements = instance.elements
        restored = [name for name in elements.own if name in snapshot.elements.elements]
        # Loading parameters into a model at the start of a routine is common, and harmless.
        if names := [name for name in restored if not any(map(_is_model, elements.parts[name].values()))]:
            return RestoredElements(_compute_progress(instance), elements.compute_digests(names))
    return None


def warn_of_fast_forward(instance: Any, before: RestoredElements, routine: str) -> None:
    """Warn if a routine has changed restored elements on the way to its first safe point, and has done no round."""
    method = routine.rpartition(".")[2]
    if any(mailbox.handled for name, mailbox in instance.mailboxes.items() if name != method):
        return  # a handler may have changed them
    changed: list[str] = []
    with suppress(Exception):  # the next checkpoint reports an element that cannot be read
        if _compute_progress(instance) == before.progress:
            now = instance.elements.compute_digests(before.digests)
            changed = [name for name, digest in before.digests.items() if now[name] != digest]
    if changed:
        text = (
            f"`{method}()` has changed the restored element{'s' if len(changed) > 1 else ''} "
            f"{', '.join(map(repr, changed))} before its first safe point. Elements resume where they were saved, so "
            "a fast-forward advances them twice and changes the results. Remove that code, or move it to `setup()`"
        )
        instance.node.log("warning", instance.id, text)


def _has_own_routine(instance: Any) -> bool:
    tasks = [channel.handler for channel in instance.declared.channels.values() if channel.options.resumable]
    return not all(map(is_packaged, (type(instance.role).main, *tasks)))


def _is_model(part: Any) -> bool:
    return is_module(part) or (hasattr(part, "parameters") and content_methods(part) is not None)


def _compute_progress(instance: Any) -> bytes:
    return compute_plain_digest((instance.state_value(), instance.role.snapshot()))
