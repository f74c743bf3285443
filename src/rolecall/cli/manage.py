"""`rolecall ps`, `status`, `logs`, `call`, `assign`, `pause`, `resume`, `relate` and `stop`: control of runs and nodes.

All but `ps` and `logs` call services of roles: a node is managed by its own role, `<node>/node`.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import json
import textwrap
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, aclosing
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any, Concatenate, Final, ParamSpec, TypeAlias, TypeVar

import anyio
import msgspec
import typer

from rolecall.cli.options import (
    Certs,
    Debug,
    FormatOption,
    SecretFile,
    command,
    json_object,
    notify,
    text_values,
    yaml_values,
)
from rolecall.cli.targets import (
    At,
    ControlTarget,
    ControlTargets,
    DockerAt,
    RunOption,
    complete_names,
    complete_roles,
    is_cluster_id,
)
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.core.ids import RoleId, is_pattern, matches
from rolecall.observe.events import Format, Printer, aligned

if TYPE_CHECKING:
    from rolecall.control.client import Client
    from rolecall.control.registry import RunEntry

P = ParamSpec("P")
T = TypeVar("T")

_HELLO_S: Final = 3.0
"""Timeout of `ps` for each run."""
_POLL_S: Final = 0.05
_ENDED_SHOWN: Final = 10
_CONCURRENT_CALLS: Final = 32

Roles: TypeAlias = Annotated[
    str,
    typer.Argument(
        metavar="ROLE", autocompletion=complete_roles, help="A role, or a pattern of roles such as client*/trainer."
    ),
]


def targeted(
    function: Callable[Concatenate[Printer, ControlTargets, P], Coroutine[Any, Any, None]],
) -> Callable[..., None]:
    """Return the command of an async function: with its own parameters, and the options that select a target."""

    def options(
        run: RunOption = None,
        at: At = None,
        certs: Certs = None,
        secret_file: SecretFile = None,
        format: FormatOption = Format.TEXT,
        debug: Debug = False,
    ) -> None: ...

    def main(
        run: str | None, at: str | None, certs: Certs, secret_file: SecretFile, format: Format, debug: bool, **own: Any
    ) -> None:
        from rolecall.runtime.hosting.event_loop import run_on_loop

        with command(format, debug) as printer:
            run_on_loop(functools.partial(function, printer, ControlTargets(at, certs, secret_file, run), **own))

    own = list(inspect.signature(function, eval_str=True).parameters.values())[2:]
    shared = inspect.signature(options, eval_str=True).parameters.values()
    main.__signature__ = inspect.Signature([*own, *shared])  # type: ignore[attr-defined]
    main.__name__, main.__doc__, main.__annotations__ = function.__name__, function.__doc__, {}
    return main


# ---------------------------------------------------------------------------------------------------------- inspecting


def ps(
    with_left: Annotated[
        bool, typer.Option("--all", "-a", show_default=False, help="Also list containers left by killed runs.")
    ] = False,
    docker_host: DockerAt = None,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
    namespace: Annotated[
        str | None,
        typer.Argument(metavar="k8s:NAMESPACE", help="List a Kubernetes namespace instead; k8s: is the current one."),
    ] = None,
) -> None:
    """List the runs and nodes of this machine, or the runs in a cluster.

    Only this user's runs and nodes are listed. A run that a script started is
    listed if it passes on_control=accept_commands. rolecall clean removes the
    containers that killed runs have left.

    Example:  rolecall ps
    """
    from rolecall.runtime.hosting.event_loop import run_on_loop

    applications: dict[str, str | None] = {}

    async def ask(target: ControlTarget) -> None:
        try:
            with anyio.fail_after(_HELLO_S):
                async with target.connected() as client:
                    applications[target.id] = client.application or ""
        except RolecallError, TimeoutError:
            applications[target.id] = None

    async def list_all() -> None:
        targets = ControlTargets().all()
        async with anyio.create_task_group() as tasks:
            for target in targets:
                tasks.start_soon(ask, target)
        for target in targets:
            if target.entry is not None:
                _show_entry(printer, target.entry, applications[target.id])
        if not (await _show_left(printer, docker_host) if with_left else 0) and not targets:
            printer.event("nothing", {}, "No runs or nodes were found on this machine.")

    with command(format, debug) as printer:
        run_on_loop(list_all if namespace is None else functools.partial(_show_namespace, printer, namespace))


async def _show_namespace(printer: Printer, text: str) -> None:
    from rolecall.engines.launchers.kubernetes.api import connect
    from rolecall.engines.launchers.kubernetes.runs import ClusterRunId, ask_conductor, list_runs

    wanted = ClusterRunId.parse(text, needs_name=False)
    async with connect(wanted.namespace, wanted.context) as api:
        runs = {name: state for name, state in (await list_runs(api)).items() if wanted.name in ("", name)}

        async def refine(name: str) -> None:
            runs[name] = await ask_conductor(api, name, runs[name])

        async with anyio.create_task_group() as tasks:
            for name in runs:
                tasks.start_soon(refine, name)
    for name, state in runs.items():
        run, age_s = ClusterRunId(api.namespace, name, wanted.context), max(time.time() - state.began_s, 0)
        facts = {"id": str(run), "phase": state.phase, "claim": state.stored and state.stored.claim}
        why = state.why or ("`rolecall fetch` shows the result" if state.phase == "ended" and state.stored else "")
        columns = {**facts, "age": _duration(age_s), "why": textwrap.shorten(why, 120)}
        printer.row("run", {**facts, "age_s": round(age_s), "why": state.why}, columns)
    if not runs:
        printer.event("nothing", {}, f"No runs were found in the namespace {api.namespace!r}.")


def _show_entry(printer: Printer, entry: RunEntry, application: str | None) -> None:
    """Print a run or a node; `application` is None if it does not answer, and empty if it has none."""
    up_s, answers, nodes = time.time() - entry.began_s, application is not None, len(entry.nodes)
    places = {"listens": entry.listen, "run_dir": entry.run_dir}
    facts = {
        "id": entry.id, "engine": entry.engine, "application": application or None, "answers": answers,
        "nodes": nodes, "pid": entry.pid, "up_s": round(up_s, 3), **places,
    }  # fmt: skip
    columns = {
        "id": entry.id, "what": entry.kind if entry.engine is None else f"{entry.kind}, {entry.engine}",
        "application": application if answers else "(does not answer)",
        "nodes": nodes, "pid": str(entry.pid), "since": _duration(up_s), **places,
    }  # fmt: skip
    printer.row(entry.kind, facts, columns)


async def _show_left(printer: Printer, docker_host: str | None) -> int:
    """Print the runs whose containers have been left on a Docker Engine; return how many there are."""
    from rolecall.engines.launchers.docker.client import left_on

    left = await left_on(docker_host)
    for run in left:
        columns = {
            "id": run.id, "what": "left, containers", "application": run.application, "nodes": len(run.containers),
            "pid": str(run.pid), "since": _duration(time.time() - run.began_s), "listens": None, "run_dir": None,
        }  # fmt: skip
        printer.row("left", msgspec.structs.asdict(run), columns)
    return len(left)


@targeted
async def status(
    printer: Printer,
    targets: ControlTargets,
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="NODE",
            autocompletion=complete_names,
            help="A node, or a run as rolecall ps names it; all by default.",
        ),
    ] = None,
    timeout_s: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=0.001, help="Time for each node to answer.")
    ] = 5.0,
) -> None:
    """Show the roles and links of nodes, and whom each round is waiting for.

    A node that does not answer is reported as hung, and one whose process has
    ended or whose heartbeat has timed out as dead.

    Example:  rolecall status client1
    """
    from rolecall.control.client import RunUnavailable

    run = targets.called(name) if name is not None else None
    for target in [run] if run is not None else targets.some() if name is None else [targets.of(name)]:
        try:
            async with target.connected() as client:
                await _show_nodes(printer, client, name if name is not None and run is None else "*", timeout_s)
        except RunUnavailable as error:
            printer.event("run", {"id": target.id, "phase": error.phase, "why": str(error)}, str(error))


async def _show_nodes(printer: Printer, client: Client, wanted: str, timeout_s: float) -> None:
    overview = await client.overview()
    absent = [node for node in overview.absent if matches(wanted, node)]
    nodes = await client.nodes_to_ask() if wanted == "*" else client.nodes
    lost = {node: why for node, why in overview.lost.items() if matches(wanted, node)}
    waiting = {node: why for node, why in overview.waiting.items() if matches(wanted, node)}
    asked = [node for node in nodes if matches(wanted, node)] if is_pattern(wanted) else [wanted]
    asked = [node for node in asked if node not in lost and node not in absent and node not in waiting]
    for node, answer in (await ask_nodes(asked, functools.partial(_read_status, client), timeout_s)).items():
        if answer is None:
            text = f"{node}: hung or unreachable: no answer within {timeout_s:g} s, but not known to be dead"
            printer.event("unresponsive", {"node": node, "timeout_s": timeout_s}, text)
        else:
            _show_node(printer, answer)
    for node, why in lost.items():
        printer.event("lost", {"node": node, "why": why}, f"{node}: dead: {why}")
    for node, why in waiting.items():
        printer.event("waiting", {"node": node, "why": why}, f"{node}: {why}")
    for node in absent:
        printer.event("absent", {"node": node}, f"{node}: has not joined")
    if dormant := len(client.nodes) - len(nodes):
        printer.event("dormant", {"nodes": dormant}, f"{dormant:,} more nodes are dormant; name one to see it.")


async def ask_nodes(nodes: Sequence[str], ask: Callable[[str], Awaitable[T]], timeout_s: float) -> dict[str, T | None]:
    """Ask nodes concurrently, so that a hung one delays no other; its answer is None. Raise the first error."""
    limit = asyncio.Semaphore(_CONCURRENT_CALLS)

    async def ask_one(node: str) -> T | None:
        async with limit:
            with anyio.move_on_after(timeout_s):
                return await ask(node)
        return None

    answers: dict[str, T | None] = {}
    for node, answer in zip(nodes, await asyncio.gather(*map(ask_one, nodes), return_exceptions=True), strict=True):
        if isinstance(answer, BaseException):
            raise answer
        answers[node] = answer
    return answers


async def _read_status(client: Client, node: str) -> dict[str, Any]:
    found = await client.call(f"{node}/node", "status")
    try:
        waits = await client.call(f"{node}/node", "waits")
    except ConfigError:  # a node of an earlier release
        waits = []
    return {**found, "waits": waits}


def _status_of(role: dict[str, Any]) -> str:
    return f"{role['status']} (dormant)" if role.get("dormant") else str(role["status"])


def _show_node(printer: Printer, status: dict[str, Any]) -> None:
    node, application, links = status.pop("name"), status["application"], status["links"]
    facts = [f"up {_duration(status['up_s'])}", f"application {application}" if application else "no application"]
    if links:
        linked = (link["node"] + ("" if link["connected"] else " (disconnected)") for link in links)
        facts.append(f"linked with {', '.join(linked)}")
    if status["dead_letters"]:
        facts.append(f"{status['dead_letters']:,} dead letters")
    rows = [
        (f"  {role['role']}", _status_of(role), _duration(role["since_s"]), role["class"], role["why"])
        for role in (*status["roles"], *status["ended"][-_ENDED_SHOWN:])
    ]
    text = f"{node}: {', '.join(facts)}\n{aligned(rows) if rows else ''}"
    for wait in status["waits"]:
        text += f"  {wait['role']}: {_describe_wait(wait)}\n"
    printer.event("node", {"node": node, **status}, text.removesuffix("\n"))


def _describe_wait(wait: dict[str, Any]) -> str:
    from rolecall.runtime.hosting.waits import RoleWait

    return RoleWait(**wait).describe()


def _duration(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.0f} h" if seconds < 172_800 else f"{seconds / 86_400:.0f} days"


@targeted
async def logs(
    printer: Printer,
    targets: ControlTargets,
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="ROLE|NODE|RUN",
            autocompletion=complete_names,
            help="The source of the lines, or a pattern such as client*/trainer.",
        ),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", show_default=False, help="Keep showing new lines until Ctrl-C.")
    ] = False,
    past: Annotated[int, typer.Option("--lines", "-n", metavar="N", min=0, help="Number of past lines.")] = 100,
    level: Annotated[str, typer.Option("--level", help="Lowest level shown: debug, info, warning or error.")] = "info",
) -> None:
    """Show the log of a run or a node: metrics, changes of status, messages.

    Example:  rolecall logs "client*/trainer" --follow
    """
    run = targets.called(name) if name else targets.single()
    target = run or targets.of(name or "")
    source = "" if run else name or ""
    async with AsyncExitStack() as stack:
        if follow and target.cluster is not None:
            lines = target.cluster.follow_logs(source, level, past, notify)
        else:
            lines = (await stack.enter_async_context(target.connected())).logs(source, level, past=past, follow=follow)
        async for line in await stack.enter_async_context(aclosing(lines)):
            at = datetime.fromtimestamp(line.time_s)
            level_shown = "" if line.level == "info" else f"{line.level}: "
            text = f"{at:%H:%M:%S}.{at.microsecond // 1000:03}  {line.source}  {level_shown}{line.text}"
            facts = {"time_s": line.time_s, "level": line.level, "source": line.source, "text": line.text}
            printer.event("log", facts, text)


# ------------------------------------------------------------------------------------------------------------- calling


@targeted
async def call(
    printer: Printer,
    targets: ControlTargets,
    role: Annotated[
        str, typer.Argument(metavar="ROLE", autocompletion=complete_roles, help="The role, such as server/coordinator.")
    ],
    channel: Annotated[str, typer.Argument(metavar="CHANNEL", help="Its service, task or stream.")],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="NAME=VALUE", help="Arguments; values are YAML.")
    ] = None,
    json_: Annotated[
        str | None, typer.Option("--json", metavar="OBJECT", help="Arguments as one JSON object instead.")
    ] = None,
    timeout_s: Annotated[
        float | None, typer.Option("--timeout", metavar="SECONDS", min=0.001, help="Timeout of the call.")
    ] = None,
) -> None:
    """Call a role and print the result, or each item of a stream, as JSON.

    The caller is the role's node. A channel that is restricted to a
    relationship accepts the call only if that node is a member.

    Example:  rolecall call server/counter add 'numbers=[1, 2]'
    """
    given = yaml_values(arguments or [], "arguments") if json_ is None else json_object(json_, arguments)
    async with targets.of_role(role).connected() as client:
        async with aclosing(client.stream(role, channel, given, timeout_s=timeout_s)) as results:
            async for result in results:
                facts = {"role": role, "channel": channel, "result": result}
                printer.event("result", facts, json.dumps(result, indent=2, ensure_ascii=False))


# ------------------------------------------------------------------------------------------------------ managing roles


@targeted
async def assign(
    printer: Printer,
    targets: ControlTargets,
    node: Annotated[str, typer.Argument(metavar="NODE", autocompletion=complete_names, help="The node of the role.")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the new role.")],
    class_: Annotated[str, typer.Argument(metavar="CLASS", help="Its class, as module:QualName.")],
    options: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="OPTION=VALUE", help="An option of its constructor; values are YAML."),
    ] = None,
    elements: Annotated[
        list[str] | None,
        typer.Option("--element", metavar="SLOT=CLASS", help="The class of an element: module:QualName, or YAML."),
    ] = None,
    relate: Annotated[
        list[str] | None,
        typer.Option("--relate", metavar="NAME=ROLES", help="A relationship: role ids or patterns, with commas."),
    ] = None,
) -> None:
    """Create a role on a node, and start it. The node's import policy applies.

    Example:  rolecall assign edge1 prober probing:Prober --set period_s=5 --relate trainers=client*/trainer
    """
    if ":" not in class_:
        raise ConfigError(f"class {class_!r}", "a class is named module:QualName", hint="As in mine.roles:Prober")
    filled = yaml_values(elements or [], "--element")
    spec = {
        "class": class_,
        "options": yaml_values(options or [], "--set"),
        "elements": {slot: {"class": what} if isinstance(what, str) else what for slot, what in filled.items()},
    }
    relationships = {
        relationship: [role.strip() for role in roles.split(",") if role.strip()]
        for relationship, roles in text_values(relate or [], "--relate").items()
    }
    async with targets.of(node).connected() as client:
        arguments = {"spec": spec, "name": name, "relationships": relationships}
        role = await client.call(f"{node}/node", "assign", arguments)
    printer.event("assigned", {"role": role}, f"{role} is ready.")


async def each_role(printer: Printer, targets: ControlTargets, roles: str, service: str, event: str, done: str) -> None:
    """Call a service of the node of each role that matches, one after the other, and print that it is done.

    Of several, those to which it does not apply are named, and the others get it.
    """
    async with targets.of_role(roles).connected() as client:
        for role, node in (await client.roles(roles)).items():
            try:
                await client.call(f"{node}/node", service, {"role": role})
            except RolecallError as error:
                if not is_pattern(roles):
                    raise
                notify(str(error))
            else:
                printer.event(event, {"role": role}, f"{role} {done}.")


@targeted
async def relate(
    printer: Printer,
    targets: ControlTargets,
    of: Annotated[
        str, typer.Argument(metavar="ROLE|NODE", autocompletion=complete_roles, help="A role, or all roles of a node.")
    ],
    name: Annotated[str, typer.Argument(metavar="NAME", help="The relationship.")],
    roles: Annotated[
        list[str] | None,
        typer.Argument(metavar="ROLE", autocompletion=complete_roles, help="Its members: role ids or patterns."),
    ] = None,
    add: Annotated[bool, typer.Option("--add", help="Add these to the members.")] = False,
    remove: Annotated[bool, typer.Option("--remove", help="Remove these from the members.")] = False,
    alias: Annotated[
        str | None, typer.Option("--alias", metavar="OTHER", help="Make it an alias of another relationship instead.")
    ] = None,
) -> None:
    """Change the members of a relationship. Without roles, it is emptied.

    Example:  rolecall relate server/coordinator trainers "client*/trainer" --add
    """
    how = _how(roles or [], add=add, remove=remove, alias=alias)
    role = of if "/" in of else None
    async with targets.of(of).connected() as client:
        home = of if role is None else (await client.roles(role))[RoleId(role)]
        channel, change = (
            ("relate", {"targets": roles or [], "how": how}) if alias is None else ("alias", {"of": alias})
        )
        warnings = await client.call(f"{home}/node", channel, {"relationship": name, "role": role, **change})
    for warning in warnings or ():  # an earlier release returns None
        notify(f"warning: {of}: {warning}")
    if alias is not None:
        printer.event(
            "related", {"of": of, "name": name, "alias": alias}, f"{name} of {of} is now an alias of {alias}."
        )
        return
    changes = {"replace": "is now", "add": "now includes", "remove": "no longer includes"}
    text = f"{name} of {of} {changes[how]} {', '.join(roles or []) or 'empty'}."
    printer.event("related", {"of": of, "name": name, "how": how, "roles": roles or []}, text)


def _how(roles: Sequence[str], *, add: bool, remove: bool, alias: str | None) -> str:
    """Return the argument `how` of the service `relate`; raise `ConfigError` for options that exclude each other."""
    if add and remove:
        raise ConfigError("relate", "--add and --remove cannot be combined", hint="Choose one")
    if alias is not None and (roles or add or remove):
        raise ConfigError("--alias", "it cannot be combined with roles, --add or --remove")
    if (add or remove) and not roles:
        raise ConfigError("relate", "there are no roles to --add or --remove", hint="Give role ids or patterns")
    return "add" if add else "remove" if remove else "replace"


# ------------------------------------------------------------------------------------------------------------ stopping


@targeted
async def stop(
    printer: Printer,
    targets: ControlTargets,
    name: Annotated[
        str,
        typer.Argument(
            metavar="RUN|NODE|ROLE",
            autocompletion=complete_names,
            help="A run or node as rolecall ps names it, or roles.",
        ),
    ],
    timeout_s: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=0, help="Time to wait for the run or node to end.")
    ] = 60.0,
) -> None:
    """Stop a run, a node or some roles gracefully.

    A run ends as with Ctrl-C and keeps its results so far. A node stops its
    roles and exits. Roles that are stopped lose their state and their models.

    Example:  rolecall stop fedavg-4711
    """
    if "/" in name and not is_cluster_id(name):
        await each_role(printer, targets, name, "stop", "stopped", "has stopped")
        return
    run = targets.called(name)
    target = run or targets.of(name)
    if run is not None and run.cluster is not None:
        printer.event("stopped", {"name": run.id}, await run.cluster.stop(timeout_s, notify))
        return
    entry = target.entry
    if run is None and entry is not None and entry.kind == "run":
        hint = f"Stop the run (rolecall stop {entry.id}), or the roles of the node (rolecall stop '{name}/*')"
        raise ConfigError(
            f"node {name!r}", f"it belongs to the run {entry.id} and cannot be stopped separately", hint=hint
        )
    async with target.connected() as client:
        if entry is None and run is None and client.is_conductor:
            hint = f"Stop the run (rolecall stop conductor), or the roles of a node (rolecall stop '{name}/*')"
            raise ConfigError(target.id, f"this is the run {client.application!r}, not the node {name!r}", hint=hint)
        await client.stop("rolecall stop")
    if entry is None:
        printer.event("stopping", {"name": name}, f"{name} is stopping.")
    elif await _has_ended(entry, timeout_s):
        printer.event("stopped", {"name": entry.id}, f"{entry.id} has ended.")
    else:
        hint = f"Wait longer, or run kill {entry.pid}"
        raise RolecallError(f"{entry.id} is stopping, and has not ended within {timeout_s:g} s. {hint}.")


async def _has_ended(entry: RunEntry, timeout_s: float) -> bool:
    """Wait until the process of a run has ended; the process of a node or of a script may outlive it."""
    owns_process = entry.kind == "run" and entry.engine != "script"
    with anyio.move_on_after(timeout_s):
        while entry.is_alive if owns_process else entry.is_published:  # noqa: ASYNC110 - a process has no event
            await anyio.sleep(_POLL_S)
        return True
    return False
