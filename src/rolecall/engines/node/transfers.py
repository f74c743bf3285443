"""Calls of agents whose arguments or results may have any size, and the limits of all other messages."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import cached_property
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from rolecall.core.channels import service, stream
from rolecall.core.declarations import declarations
from rolecall.core.errors import CallerError
from rolecall.core.role import Role
from rolecall.core.signatures import Signature
from rolecall.engines.node.shipments import Pieces, SegmentCollector, split_segments
from rolecall.wire import ArgsCodec, WireLimits, decode, encode
from rolecall.wire.serialization.limits import ANY_SIZE

if TYPE_CHECKING:
    from rolecall.runtime.hosting.role_host import RoleInstance
    from rolecall.wire.link.manager import LinkManager

CALLED_IN_PARTS: Final = frozenset(
    {
        "best_model",
        "hold",
        "host_again",
        "restore_roles",
        "roll_back",
        "snapshots",
        "states",
        "take_result",
        "whole_model",
    }
)
"""The services of agents that carry states, models or objects of the application."""
_STREAMED_BYTES: Final = 8 << 20
"""Bytes of one part of a result; a stream has 16 of them in flight."""
_numbers: Final = count()


class TransferAgent(Role):
    """Serves the calls of `call_in_parts`."""

    _runtime: RoleInstance

    @cached_property
    def _arguments(self) -> dict[int, SegmentCollector]:
        """The arguments that are arriving, by the number of their call."""
        return {}

    @service(allow="manager", concurrent=True)
    async def take_arguments(self, number: int, pieces: Pieces) -> None:
        """Take the next part of the arguments of a call."""
        self._arguments.setdefault(number, SegmentCollector()).add(pieces)

    @stream(allow="manager", concurrent=True)
    async def answer_in_parts(self, name: str, number: int, pieces: Pieces) -> AsyncIterator[Pieces]:
        """Take the last part of the arguments, call the service `name`, and yield its result in parts."""
        if name not in CALLED_IN_PARTS:
            raise CallerError(f"{self.id}: {name!r} is not among the services that are called in parts.")
        arrived, signature = self._arguments.pop(number, None) or SegmentCollector(), _signature(type(self), name)
        arrived.add(pieces)
        args, _ = ArgsCodec.of(signature).decode(arrived.take(), limits=ANY_SIZE)
        segments = encode(await getattr(self, name)(*args), signature.result, where=f"{self.id}.{name}: result")
        for part in split_segments(segments, self._runtime.node.wire_limits, _STREAMED_BYTES):
            yield part


async def call_in_parts(
    agent: TransferAgent, agent_class: type[Role], name: str, args: tuple[Any, ...], limits: WireLimits
) -> Any:
    """Call a service of an agent on another node, in messages within `limits`."""
    signature, number = _signature(agent_class, name), next(_numbers)
    *parts, last = split_segments(ArgsCodec.of(signature).encode(args, {}), limits)
    for part in parts:
        await agent.take_arguments(number, part)
    arrived = SegmentCollector()
    async with aclosing(agent.answer_in_parts(name, number if parts else -1, last)) as answer:
        async for part in answer:
            arrived.add(part)
    return decode(arrived.take(), signature.result, limits=ANY_SIZE, where=f"{signature.channel}: result")


def _signature(agent_class: type[Role], name: str) -> Signature:
    return declarations(agent_class).channels[name].signature(agent_class)


def set_link_limits(manager: LinkManager, wire: WireLimits) -> None:
    """Apply limits to the present and future links of a node."""
    if wire is not manager.limits.session.wire:
        manager.limits = replace(manager.limits, session=replace(manager.limits.session, wire=wire))
        for link in manager.links.values():
            link.session.set_wire_limits(wire)
