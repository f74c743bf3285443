"""Whether and where roles work: `rolecall pause` and `resume`, `move` and `drain`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from rolecall.cli.manage import Roles, each_role, targeted
from rolecall.cli.targets import ControlTargets, complete_names
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.observe.events import Printer

if TYPE_CHECKING:
    from rolecall.control.client import Client

Timeout = Annotated[
    float | None,
    typer.Option(
        "--timeout", metavar="SECONDS", min=0.001, help="How long each role may take to end its work and move."
    ),
]


async def _move(printer: Printer, client: Client, role: RoleId, source: str, to: str, timeout_s: float | None) -> str:
    """Move a role, and print where it is and for how long it has taken no calls; return where."""
    moved = await client.call(f"{source}/node", "move", {"role": role, "to": to, "timeout_s": timeout_s})
    pause_s, to = moved["pause_s"], moved["node"]
    facts = {"role": role, "from": source, "to": to, "pause_s": pause_s}
    printer.event("moved", facts, f"{role} is on {to}; calls have waited {pause_s * 1000:,.0f} ms at most.")
    return str(to)


@targeted
async def move(
    printer: Printer,
    targets: ControlTargets,
    roles: Roles,
    to: Annotated[
        str, typer.Option("--to", metavar="NODE", autocompletion=complete_names, help="The node to go on on.")
    ],
    timeout_s: Timeout = None,
) -> None:
    """Move roles to another node, where they go on with their state.

    Others reach them as before, by the same names, and no message is lost. A
    role leaves when it has ended what it does, or at its next safe point.

    Example:  rolecall move server/aggregator --to edge2
    """
    async with targets.of_role(roles).connected() as client:
        for role, source in (await client.roles(roles)).items():
            await _move(printer, client, role, source, to, timeout_s)


@targeted
async def drain(
    printer: Printer,
    targets: ControlTargets,
    node: Annotated[str, typer.Argument(metavar="NODE", autocompletion=complete_names, help="The node to empty.")],
    to: Annotated[
        list[str] | None,
        typer.Option(
            "--to", metavar="NODE", autocompletion=complete_names, help="Where to; by default any not drained."
        ),
    ] = None,
    timeout_s: Timeout = None,
) -> None:
    """Move all roles of a node away, each to the node that has the fewest.

    Example:  rolecall drain edge1 --to edge2 --to edge3
    """
    async with targets.of(node).connected() as client:
        known = client.nodes  # one that joins later is started when the first role comes
        candidates = to or await client.nodes_to_ask()
        there = {n: await client.roles_on(n) if n in known else [] for n in candidates if n != node}
        leaving = [role for role in await client.roles_on(node) if role.name != "node"]
        if not to:  # a node that all its roles have left was drained, and may be switched off at any time
            homes = {role.home for roles in (leaving, *there.values()) for role in roles if role.name != "node"}
            there = {n: roles for n, roles in there.items() if n not in homes or any(r.name != "node" for r in roles)}
        if not there:
            problem = "there is no other node that its roles could go to, among those known here and not drained"
            raise ConfigError(f"node {node!r}", problem, hint="Name one with --to")
        counts = {name: len(found) for name, found in there.items()}
        for role in leaving:
            target = min(counts, key=lambda name: counts[name])
            await _move(printer, client, role, node, target, timeout_s)
            counts[target] += 1
    printer.event("drained", {"node": node}, f"{node} has no roles.")


@targeted
async def offload(
    printer: Printer,
    targets: ControlTargets,
    what: Annotated[
        str, typer.Argument(metavar="ROLE|NODE", autocompletion=complete_names, help="A role, or a node for all there.")
    ],
    into: Annotated[str, typer.Option("--into", metavar="ENGINE", help="Such as containers.")] = "containers",
    timeout_s: Timeout = None,
) -> None:
    """Move a role, or all of a node, into a container that is started for it.

    The application says which nodes may join there, such as
    `spare: {engine: containers, join: later}`.

    Example:  rolecall offload edge1 --into containers
    """
    async with targets.of(what).connected() as client:
        places = await client.roles(what) if "/" in what else dict.fromkeys(await client.roles_on(what), what)
        for role, source in places.items():
            if role.name != "node":
                into = await _move(printer, client, role, source, into, timeout_s)


@targeted
async def pause(printer: Printer, targets: ControlTargets, roles: Roles) -> None:
    """Pause roles: they finish their calls, and begin none until they are resumed.

    Messages for them wait.

    Example:  rolecall pause "client*/trainer"
    """
    await each_role(printer, targets, roles, "pause", "paused", "is paused")


@targeted
async def resume(printer: Printer, targets: ControlTargets, roles: Roles) -> None:
    """Resume paused roles.

    Example:  rolecall resume "client*/trainer"
    """
    await each_role(printer, targets, roles, "resume", "resumed", "goes on")
