"""The rule that says which roles never leave their node by a policy or a planner."""

from __future__ import annotations

from rolecall.core.declarations import declarations
from rolecall.core.role import Role


def is_pinned(role: Role | type[Role]) -> bool:
    """Return whether a role is tied to its node.

    That is so if its class says `movable = False` or has an element `data`, or if the role has loaded another element
    that is known by its `fingerprint()`. `test_data` does not count: every node can read it again.
    """
    role_class = role if isinstance(role, type) else type(role)
    elements = declarations(role_class).elements
    if not role_class.movable or "data" in elements:
        return True
    loaded = {} if isinstance(role, type) else vars(role)
    return any(callable(getattr(loaded.get(name), "fingerprint", None)) for name in elements if name != "test_data")
