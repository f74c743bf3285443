"""Services that are added to packaged roles, and their callers. They are imported with those roles: keep this light."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, Final

import msgspec

from rolecall.compat.members import inherited_method
from rolecall.core.deprecation import warn_deprecated
from rolecall.core.errors import message_of
from rolecall.core.ids import RoleId
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import InvalidUpdate

# --------------------------------------------------------------------------------------------------------- bad="fail"

_FATAL: Final = "(the option `bad` is 'fail')"
"""Ends the message of an `InvalidUpdate` that no role above may tolerate; the message is what crosses nodes."""

_invalid: Final[ContextVar[list[InvalidUpdate] | None]] = ContextVar("rolecall_invalid_updates", default=None)


async def fails_on_invalid(self: Any) -> bool:
    """Return whether the deprecated option `bad` is set to "fail"."""
    return _is_set_to_fail(self)


def _is_set_to_fail(role: Any) -> bool:
    value = vars(role).get("bad", getattr(type(role), "bad", None))  # on the class, the default is no string
    return isinstance(value, str) and value == "fail"


def _as_fatal(error: InvalidUpdate) -> InvalidUpdate:
    error.args = (f"{error.args[0]} {_FATAL}",)
    return error


def leave_out(method: Any, role: Any, failures: Mapping[RoleId, BaseException], *args: Any, **kwargs: Any) -> None:
    """Report failed members; raise for an invalid update if this role, or one below it, has `bad="fail"`."""
    method(role, failures, *args, **kwargs)
    for error in failures.values():
        if _FATAL in message_of(error):
            raise error
        if isinstance(error, InvalidUpdate):
            if _is_set_to_fail(role):
                raise _as_fatal(error)
            if (invalid := _invalid.get()) is not None:
                invalid.append(error)


async def collect_updates(method: Any, role: Any, *args: Any, **kwargs: Any) -> Any:
    """Collect the updates of a round; raise for an invalid one if the role's aggregator has `bad="fail"`."""
    invalid: list[InvalidUpdate] = []
    token = _invalid.set(invalid)
    try:
        result = await method(role, *args, **kwargs)
    finally:
        _invalid.reset(token)
    ask = getattr(role.aggregator, "fails_on_invalid", None) if invalid else None
    if ask is not None and await ask():
        raise _as_fatal(invalid[0])
    return result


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
