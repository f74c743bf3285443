"""Makes nodes dormant again that have long been idle, so that memory follows the clients at work.

The object of each role is kept, with its state and attributes. Its node, agent, mailboxes and tasks are released, and
so are the elements that are cheap to build again. A node stays open if anything could tell the difference.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from operator import is_
from typing import Any, Final

from rolecall.core.role import State
from rolecall.runtime.hosting.contents import SCALARS, kind_of
from rolecall.runtime.hosting.elements import list_attributes
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.runtime.hosting.run_cache import ClosedRole
from rolecall.runtime.hosting.unsaved import warn_of_unsaved

OPEN_NODES: Final = 4_096
"""How many of the nodes that were dormant stay open when they are idle."""
_PLAIN_ITEMS: Final = 1_000


class IdleNodes:
    """The nodes that were opened when they were needed; `on_closed` is called with each that is dormant again.

    `may_close` is asked before a node is closed, for what only the engine knows of it.
    """

    def __init__(self, on_closed: Callable[[str], None], may_close: Callable[[str], bool] = lambda node: True) -> None:
        self._on_closed, self._may_close = on_closed, may_close
        self._nodes = OrderedDict[str, Node]()
        self._opened = 0

    def add(self, node: Node) -> None:
        """Add a node that has just been opened. Others are closed later, since a caller may just have looked one up."""
        self._nodes[node.name] = node
        if len(self._nodes) > OPEN_NODES:
            self._opened += 1
            if self._opened == 1:
                node.loop.call_soon(self._close_oldest)

    def keep_open(self, name: str) -> None:
        """Never close a node."""
        self._nodes.pop(name, None)

    def close_all(self) -> None:
        """Close all nodes that can be."""
        for node in list(self._nodes.values()):
            self._try_to_close(node)

    def _close_oldest(self) -> None:
        attempts, self._opened = 2 * self._opened, 0  # so nodes that stay open cost no more than those that are opened
        while attempts and len(self._nodes) > OPEN_NODES:
            attempts -= 1
            if not self._try_to_close(oldest := next(iter(self._nodes.values()))):
                self._nodes.move_to_end(oldest.name)

    def _try_to_close(self, node: Node) -> bool:
        if node.directory.closing or node.errors or node.dead_letters or node.checker or node.has_changed:
            return False
        instances = node.instances
        if not instances or not all(instance.is_idle for instance in instances):
            return False
        if not self._may_close(node.name) or not all(map(_can_continue, instances[1:])):
            return False
        node.cache.closed.update((instance.id, _release_elements(instance)) for instance in instances[1:])
        node.close_idle()
        del self._nodes[node.name]
        self._on_closed(node.name)
        return True


def _can_continue(instance: RoleInstance) -> bool:
    """Return whether no attribute can refer to what is released, and a checkpoint would need no element."""
    declared, options, made = instance.declared.elements, instance.hosting.options, type(instance.role)
    if instance.was_saved and instance.declared.state is None and not instance.draws:
        return False  # closed, it would have no snapshot to replace the earlier one
    has_others = False
    for name, value in vars(instance.role).items():
        if name in declared:
            if declared[name].load != "eager":
                return False
            is_constant = value is None or kind_of(value) == "fingerprint" or _is_as_built(instance, name, value)
            has_others |= not is_constant
            continue
        is_own = name == "_host" or value is options.get(name)
        if not (is_own or _is_plain(value) or isinstance(getattr(made, name, None), State)):
            return False
    return instance.hosting.snapshot is None and not (has_others and instance.elements.list_changed())


def _is_plain(value: Any) -> bool:
    if type(value) in (tuple, list, set, frozenset, dict):
        items = value.values() if type(value) is dict else value
        return len(value) <= _PLAIN_ITEMS and all(isinstance(item, SCALARS) for item in (*value, *items))
    return isinstance(value, SCALARS)


def _is_as_built(instance: RoleInstance, name: str, value: Any) -> bool:
    """Return whether an element is cheap to build again, and neither it nor an attribute has been replaced."""
    before = instance.rebuildable.get(name)
    if before is None or before[0] is not value:
        return False
    now = list_attributes(value)
    return len(now) == len(before) and all(map(is_, now, before))


def _release_elements(instance: RoleInstance) -> ClosedRole:
    if instance.node.cache.takes_snapshots:
        warn_of_unsaved(instance.role, instance.marks)
    held = vars(instance.role)
    for name in instance.rebuildable:
        if _is_as_built(instance, name, held.get(name)):
            del held[name], instance.baselines[name]
    return ClosedRole(instance.role, instance.draws or None, instance.baselines or None)
