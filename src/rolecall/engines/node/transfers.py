"""Calls of agents whose arguments or results may have any size, and the limits of all other messages."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, aclosing, contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import anyio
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
        "call_nodes",
        "deploy_host",
        "hold",
        "hold_all",
        "host_again",
        "place",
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
_SMALL_BYTES: Final = 16 << 10
"""Arguments up to this size are sent with the call itself."""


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
        arrived, signature = self._arguments.pop(number, None) or SegmentCollector(), signature_of(type(self), name)
        arrived.add(pieces)
        args, _ = ArgsCodec.of(signature).decode(arrived.take(), limits=ANY_SIZE)
        segments = encode(await getattr(self, name)(*args), signature.result, where=f"{self.id}.{name}: result")
        for part in split_segments(segments, self._runtime.node.wire_limits, _STREAMED_BYTES):
            yield part


async def call_in_parts(
    agent: TransferAgent,
    agent_class: type[Role],
    name: str,
    number: int,
    args: tuple[Any, ...],
    limits: WireLimits,
    sending: Callable[[], AbstractContextManager[None]],
) -> Any:
    """Call a service of an agent on another node, in messages within `limits`.

    `number` tells the parts of this call from those of others, and `sending` encloses large arguments.
    """
    signature = signature_of(agent_class, name)
    *parts, last = split_segments(ArgsCodec.of(signature).encode(args, {}), limits)
    if sum(map(len, last)) > _SMALL_BYTES:  # or its transfer could not be told from the work of the service
        parts, last = [*parts, last], []
    for part in parts:
        with sending():
            await agent.take_arguments(number, part)
    arrived = SegmentCollector()
    async with aclosing(agent.answer_in_parts(name, number if parts else -1, last)) as answer:
        async for part in answer:
            arrived.add(part)
    return decode(arrived.take(), signature.result, limits=ANY_SIZE, where=f"{signature.channel}: result")


@contextmanager
def move_on_when_stalled(
    limit_s: float, find_progress: Callable[[], Awaitable[float]], *, shield: bool = False
) -> Iterator[anyio.CancelScope]:
    """Cancel a block `limit_s` after its start or after the last progress of a transfer, whichever is later.

    `find_progress` returns the time of that progress. The scope has no deadline, since calls would carry it to other
    nodes, where it cannot be extended.
    """

    async def watch(end_s: float) -> None:
        try:
            while anyio.current_time() < end_s:
                await anyio.sleep_until(end_s)
                end_s = await find_progress() + limit_s
        finally:
            if not is_over:
                scope.cancel()

    is_over = False
    with anyio.CancelScope(shield=shield) as scope:
        watcher = asyncio.create_task(watch(anyio.current_time() + limit_s), name="limit of a transfer")
        try:
            yield scope
        finally:
            is_over = True
            watcher.cancel()


def signature_of(agent_class: type[Role], name: str) -> Signature:
    """Return the signature of a service of an agent."""
    return declarations(agent_class).channels[name].signature(agent_class)


def set_link_limits(manager: LinkManager, wire: WireLimits) -> None:
    """Apply limits to the present and future links of a node."""
    if wire is not manager.limits.session.wire:
        manager.limits = replace(manager.limits, session=replace(manager.limits.session, wire=wire))
        for link in manager.links.values():
            link.session.set_wire_limits(wire)
