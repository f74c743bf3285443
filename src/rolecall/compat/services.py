"""Services that are added to packaged roles, and their callers. They are imported with those roles: keep this light."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from rolecall.compat.members import inherited_method, resolve
from rolecall.core.deprecation import warn_deprecated
from rolecall.core.errors import message_of
from rolecall.core.ids import RoleId
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import InvalidUpdate

# --------------------------------------------------------------------------------------------------------- bad="fail"

_FATAL: Final = "(the option `bad` is 'fail')"
"""Ends the message of an `InvalidUpdate` that no role above may tolerate; the message is what crosses nodes."""


async def fails_on_invalid(self: Any) -> bool:
    """Return whether the deprecated option `bad` is set to "fail"."""
    return _is_set_to_fail(self)


def _is_set_to_fail(role: Any) -> bool:
    value = vars(role).get("bad", getattr(type(role), "bad", None))  # on the class, the default is no string
    return isinstance(value, str) and value == "fail"


def _as_fatal(error: InvalidUpdate) -> InvalidUpdate:
    error.args = (f"{error.args[0]} {_FATAL}",)
    return error


def fail_if_set(role: Any, failures: Mapping[RoleId, BaseException]) -> None:
    """Raise for an invalid update if this role, or one below it, has `bad="fail"`."""
    for error in failures.values():
        if _FATAL in message_of(error):
            raise error
        if isinstance(error, InvalidUpdate) and _is_set_to_fail(role):
            raise _as_fatal(error)


async def fail_if_aggregator_says(role: Any, failures: Mapping[RoleId, BaseException]) -> None:
    """Raise for an invalid update if the role's aggregator has `bad="fail"`."""
    invalid = next((error for error in failures.values() if isinstance(error, InvalidUpdate)), None)
    ask = getattr(getattr(role, "aggregator", None), "fails_on_invalid", None) if invalid else None
    if invalid is not None and ask is not None and await ask():
        raise _as_fatal(invalid)


async def screen(role: Any, updates: Any, params: Tensors) -> Any:
    """Return the updates that an aggregator merges: with the option `bad`, the valid ones, or else all."""
    if not isinstance(vars(role).get("bad", getattr(type(role), "bad", None)), str):
        return updates
    valid = await role.compute(resolve("rolecall.compat.roles:screened"), updates, params, role.bad)
    for who in updates:
        if who not in valid:
            role.log(left_out=who)
            role.logger.warning("The update of %s is invalid and is excluded", who)
    return valid


# -------------------------------------------------------------------------------------------------------------- WAGMA


class GroupSum(msgspec.Struct, frozen=True):
    """The sum of a group's models, and after which of its steps each member's was."""

    params: Tensors
    steps: dict[RoleId, int]


def to_sum(mean: Any) -> GroupSum:
    """Return the sum for a `GroupMean`."""
    return GroupSum(mean.params * len(mean.steps), mean.steps)


async def total(self: Any, step: int, group: list[RoleId]) -> GroupSum:
    """Deprecated: use `mean`."""
    warn_deprecated("GroupAggregator.total", "use `mean`")
    return to_sum(await inherited_method(self, "mean")(step, group))
