"""`rolecall top`: the load of the nodes of a run."""

from __future__ import annotations

import itertools
import sys
import time
from typing import TYPE_CHECKING, Annotated

import anyio
import msgspec
import typer

from rolecall.cli.manage import ask_nodes, targeted
from rolecall.cli.targets import ControlTargets, complete_names
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.core.ids import matches
from rolecall.observe.events import Printer, aligned

if TYPE_CHECKING:
    from rolecall.control.client import Client
    from rolecall.engines.placement.loads import LoadHistory, NodeLoad

_HEADINGS = ("node", "cores", "cpu", "pressure", "slowdown", "memory", "free", "process", "roles")
_ANSWER_S = 3.0


@targeted
async def top(
    printer: Printer,
    targets: ControlTargets,
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="RUN|NODE", autocompletion=complete_names, help="A run, a node or a pattern; default: the only run."
        ),
    ] = None,
    interval_s: Annotated[
        float, typer.Option("--interval", metavar="SECONDS", min=0.2, max=3600, help="Time between two samples.")
    ] = 2.0,
    count: Annotated[
        int | None,
        typer.Option(
            "--count", "-n", metavar="N", min=1, help="Number of samples; default: until Ctrl-C on a terminal, else 1."
        ),
    ] = None,
) -> None:
    """Show the CPU and memory load of each node, the most starved first.

    cpu is the used fraction of the node's cores. pressure is the fraction of
    time in which it was ready to compute but got no CPU, and slowdown is how
    many times longer its computations take as a result. Nodes in one process
    show the figures of that process.

    Example:  rolecall top --interval 5
    """
    run = targets.called(name) if name else targets.single()
    pattern = "*" if run is not None else name or "*"
    is_live = count is None and sys.stdout.isatty()
    histories: dict[str, LoadHistory] = {}
    began_s = time.monotonic()
    async with (run or targets.of(pattern)).connected() as client:
        nodes = [node for node in await client.nodes_to_ask() if matches(pattern, node)]
        if not nodes:
            raise ConfigError(f"node {pattern!r}", "no running node has this name", hint="See rolecall status")
        await _sample(client, nodes, histories, began_s)
        for _ in itertools.count() if is_live else range(count or 1):
            await anyio.sleep(interval_s)
            loads = await _sample(client, nodes, histories, began_s)
            silent = [node for node in nodes if node not in loads]
            ranked = sorted(loads.values(), key=lambda load: (-round(load.pressure, 2), -round(load.cpu, 2)))
            rows = [_HEADINGS, *map(_format_row, ranked), *((node, *"-" * 7, "(no answer)") for node in silent)]
            printer.event("load", {"nodes": msgspec.to_builtins(ranked, enc_hook=str), "silent": silent}, aligned(rows))


async def _sample(
    client: Client, nodes: list[str], histories: dict[str, LoadHistory], began_s: float
) -> dict[str, NodeLoad]:
    """Read the counters of the nodes; return the load of each since its previous reading."""
    from rolecall.engines.placement.loads import LoadHistory
    from rolecall.engines.placement.usage import NodeUsage
    from rolecall.wire.transport.identity import Unreachable

    async def read(node: str) -> NodeLoad | None:
        try:
            answer = await client.call(f"{node}/node", "usage")
        except Unreachable:
            raise
        except RolecallError:  # the node has been lost
            return None
        usage = msgspec.convert(answer, NodeUsage, dec_hook=lambda kind, value: kind(value))
        history = histories.setdefault(node, LoadHistory())
        history.add(time.monotonic() - began_s, usage)
        return history.mean()

    return {node: load for node, load in (await ask_nodes(nodes, read, _ANSWER_S)).items() if load is not None}


def _format_row(load: NodeLoad) -> tuple[str, ...]:
    roles = sorted(load.roles, key=lambda role: -role.cpu)
    return (
        load.node,
        f"{load.cores:g}",
        f"{load.cpu:.0%}",
        f"{load.pressure:.0%}",
        f"{load.slowdown:.1f}x",
        _format_bytes(load.memory_bytes),
        _format_bytes(load.free_bytes),
        load.process,
        ", ".join(f"{role.role} ({role.cpu:.2f} cores)" for role in roles) or "-",
    )


def _format_bytes(count: int | None) -> str:
    if count is None:
        return "-"
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"
