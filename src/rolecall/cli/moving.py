"""The commands that pause and move roles: `rolecall pause`, `resume`, `move`, `drain` and `offload`."""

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
    typer.Option("--timeout", metavar="SECONDS", min=0.001, help="Time for each role to finish its work and move."),
]
RunOrRoles = Annotated[
    str,
    typer.Argument(
        metavar="RUN|ROLE",
        autocompletion=complete_names,
        help="A run as rolecall ps names it, a role, or a pattern such as client*/trainer.",
    ),
]


async def _move(printer: Printer, client: Client, role: RoleId, source: str, to: str, timeout_s: float | None) -> str:
    """Move a role, and print where it is and for how long it has taken no calls; return where."""
    for why in (await client.check_move(role, [to])).values():
        text = f"moving {role} to {to} weakens the privacy of the run: {why}"
        printer.event("warning", {"role": role, "to": to, "text": text}, f"warning: {text}.")
    moved = await client.call(f"{source}/node", "move", {"role": role, "to": to, "timeout_s": timeout_s})
    pause_s, to = moved["pause_s"], moved["node"]
    facts = {"role": role, "from": source, "to": to, "pause_s": pause_s}
    printer.event("moved", facts, f"{role} moved to {to}; it was paused for {pause_s * 1000:,.0f} ms.")
    return str(to)


@targeted
async def move(
    printer: Printer,
    targets: ControlTargets,
    roles: Roles,
    to: Annotated[str, typer.Option("--to", metavar="NODE", autocompletion=complete_names, help="The target node.")],
    timeout_s: Timeout = None,
) -> None:
    """Move roles, with their state, to another node.

    They keep their names, and no message is lost. A role leaves when it has
    finished its current work, or at its next safe point.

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
            "--to", metavar="NODE", autocompletion=complete_names, help="A target; default: all undrained nodes."
        ),
    ] = None,
    timeout_s: Timeout = None,
) -> None:
    """Move all roles off a node, each to the node with the fewest roles.

    Example:  rolecall drain edge1 --to edge2 --to edge3
    """
    async with targets.of(node).connected() as client:
        for role, target in (await client.plan_drain(node, to or ())).items():
            await _move(printer, client, role, node, target, timeout_s)
    printer.event("drained", {"node": node}, f"{node} has no roles.")


@targeted
async def offload(
    printer: Printer,
    targets: ControlTargets,
    what: Annotated[
        str, typer.Argument(metavar="ROLE|NODE", autocompletion=complete_names, help="A role, or all roles of a node.")
    ],
    into: Annotated[str, typer.Option("--into", metavar="ENGINE", help="The engine of the new node.")] = "containers",
    timeout_s: Timeout = None,
) -> None:
    """Move a role, or all roles of a node, into a new container.

    The application must declare a spare node, such as
    `spare: {engine: containers, join: later}`. To move roles automatically,
    use rolecall run --offload.

    Example:  rolecall offload edge1 --into containers
    """
    async with targets.of(what).connected() as client:
        places = await client.roles(what) if "/" in what else dict.fromkeys(await client.roles_on(what), what)
        for role, source in places.items():
            if role.name != "node":
                into = await _move(printer, client, role, source, into, timeout_s)


@targeted
async def pause(printer: Printer, targets: ControlTargets, roles: RunOrRoles) -> None:
    """Pause a run between two rounds, or pause some roles.

    A paused role finishes its current calls. New messages wait until it is
    resumed.

    Example:  rolecall pause "client*/trainer"
    """
    if (run := targets.called(roles)) is None:
        await each_role(printer, targets, roles, "pause", "paused", "is paused")
        return
    async with run.connected() as client:
        _show_changed(printer, run.id, await client.pause_run(), "paused")


@targeted
async def resume(printer: Printer, targets: ControlTargets, roles: RunOrRoles) -> None:
    """Resume a paused run, or paused roles.

    To continue from a checkpoint, use rolecall run --resume.

    Example:  rolecall resume "client*/trainer"
    """
    if (run := targets.called(roles)) is None:
        await each_role(printer, targets, roles, "resume", "resumed", "is resumed")
        return
    async with run.connected() as client:
        _show_changed(printer, run.id, await client.resume_run(), "resumed")


def _show_changed(printer: Printer, run: str, roles: list[str], event: str) -> None:
    if not roles:
        problem = f"no role with a start call or a main routine can be {event}"
        raise ConfigError(run, problem, hint="See rolecall status, or name roles as NODE/ROLE")
    for role in roles:
        printer.event(event, {"role": role}, f"{role} is {event}.")
