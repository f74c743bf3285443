"""The one exit of a client's results: whichever channel returns an update, it passes `_release` first.

So no override of a trainer or of its coordinator can omit the client's transforms, its noise or its masks.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from dataclasses import fields, is_dataclass
from typing import Any, Final, cast

import msgspec

import rolecall as rc
from rolecall.architectures.base.host import warn_once
from rolecall.architectures.base.transforming import Sent, Transforming, transform_result
from rolecall.core.channels import Channel
from rolecall.core.errors import ConfigError
from rolecall.core.signatures import Signature, accepted_classes
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Update
from rolecall.learn.codecs import Encoded

_RELEASING_CHANNELS: Final = ("work_compressed", "train_securely")
"""The channels that call `_release` themselves, since they encode its result."""


class ReleasingClient(rc.Role):
    """Base of the roles whose channels return updates or gradients."""

    async def _release(self, result: Sent, params: Tensors, round: int, *, is_masked: bool = False) -> Sent:
        """Return a result that was computed from `params` as it may leave the client; extensions add to this."""
        return await transform_result(self, "on_client", result, params, round)

    def _name_protection(self) -> str | None:
        """Return the keyword under which the client sends no plain tensors, if there is one."""
        return None

    def _guard_handler(self, channel: Channel[Any, Any], handler: Callable[..., Any]) -> Callable[..., Any]:
        may_protect = type(self)._name_protection is not ReleasingClient._name_protection
        if channel.name in _RELEASING_CHANNELS or not (may_protect or isinstance(self, Transforming)):
            return handler

        async def call(*args: Any, **kwargs: Any) -> Any:
            result = await handler(*args, **kwargs)
            if not isinstance(result, Update | Gradient):
                return self._require_no_tensors(channel.name, result)
            signature = channel.signature(type(self))
            if self._name_protection() == "privacy" and not declares_result(signature, Update):
                text = "%s returns an update without declaring it, so epsilon may not count it. Add `-> Update`."
                warn_once(self, channel.name, text, channel.name)
            names = [parameter.name for parameter in signature.parameters]
            given = dict(zip(names, args, strict=False)) | {name: kwargs[name] for name in names if name in kwargs}
            params = next((value for value in given.values() if isinstance(value, Tensors)), None)
            round = given.get("round", next((value for value in given.values() if type(value) is int), None))
            if params is None or round is None:
                problem = "it returns an update, but does not get the model and the round that it was computed from"
                raise ConfigError(f"{self.id}.{channel.name}", problem, hint="Add the arguments `params` and `round`")
            return await self._release(cast(Any, result), params, round)

        async def stream(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
            async with aclosing(handler(*args, **kwargs)) as items:
                async for item in items:
                    yield self._require_no_tensors(channel.name, item)

        return stream if channel.kind == "stream" else call

    def _require_no_tensors(self, channel: str, value: object) -> object:
        if (word := self._name_protection()) is not None and holds_tensors(value):
            problem = f"{self.id}.{channel} would send tensors that {word}= does not protect"
            hint = f"Return a model as the update of `train`, return statistics as a list, or remove {word}="
            raise ConfigError(word, problem, hint=hint)
        return value


def declares_result(channel: Signature, *kinds: type) -> bool:
    """Return whether a channel is annotated to return one of some classes, by which a coordinator counts updates."""
    return any(issubclass(each, kinds) for each in accepted_classes(channel.promised))


def holds_tensors(value: Any, size: float = math.inf, masked: tuple[type, ...] = ()) -> bool:
    """Return whether a message has tensors, an array of floats or a list of a model's `size`, outside of `masked`."""
    if isinstance(value, masked):
        return False
    if isinstance(value, Tensors | Encoded):
        return bool(value)
    if isinstance(value, msgspec.Struct):
        return any(holds_tensors(item, size, masked) for item in msgspec.structs.astuple(value))
    if is_dataclass(value):
        return any(holds_tensors(getattr(value, field.name), size, masked) for field in fields(value))
    if isinstance(value, Mapping | list | tuple):
        items = cast(Any, value).values() if isinstance(value, Mapping) else cast(Any, value)
        return len(items) >= size or any(holds_tensors(item, size, masked) for item in items)
    return getattr(value, "ndim", 0) > 0 and "float" in str(value.dtype)
