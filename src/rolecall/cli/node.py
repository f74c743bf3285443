"""`rolecall node`: one node or several in this process, for a conductor to deploy to."""

from __future__ import annotations

import os
import sys
from contextlib import nullcontext, redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from rolecall.cli.data import use_data_dir
from rolecall.cli.options import Certs, DataDir, Debug, FormatOption, HeartbeatTimeout, SecretFile, command, notify
from rolecall.cli.site_options import MinNoise, MinSecureSum, NamedData, Private, make_site_policy
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId, expand_range
from rolecall.core.site_policy import set_site_policy
from rolecall.observe.events import Format, Printer

if TYPE_CHECKING:
    import anyio

    from rolecall.control.server import NodeControlServer
    from rolecall.core.records import LogLine
    from rolecall.engines.node.server import NodeServerConfig


def node(
    names: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME", help='Its name in applications, and in its certificate; or a range such as "client[1-5]".'
        ),
    ],
    listen: Annotated[
        str | None,
        typer.Option(
            "--listen",
            metavar="HOST:PORT",
            help="Address for conductors and other nodes; port 0 picks any. Several nodes use consecutive ports.",
        ),
    ] = None,
    advertise: Annotated[
        str | None,
        typer.Option(
            "--advertise",
            metavar="HOST:PORT",
            help="Its address for other nodes, if that differs: behind NAT, or in a container with a published port. "
            "Port 0 means the port of --listen. Several nodes use consecutive ports.",
        ),
    ] = None,
    join: Annotated[
        str | None,
        typer.Option("--join", metavar="HOST:PORT", help="Address of a conductor, for a node that cannot be reached."),
    ] = None,
    certs: Certs = None,
    secret_file: SecretFile = None,
    heartbeat_timeout_s: HeartbeatTimeout = None,
    allow: Annotated[
        list[str] | None,
        typer.Option("--allow", metavar="PACKAGE", help="A package that applications may import here; repeatable."),
    ] = None,
    data_dir: DataDir = None,
    save_dir: Annotated[
        Path | None,
        typer.Option(
            "--save-dir",
            metavar="DIR",
            exists=True,
            file_okay=False,
            help="Directory in which applications may save and restore elements; by default none.",
        ),
    ] = None,
    audit: Annotated[
        Path | None,
        typer.Option(
            "--audit",
            metavar="FILE",
            help="Audit log of each join, denial, assignment and stop; by default NAME.audit.jsonl in "
            "the user's state directory, for each node.",
        ),
    ] = None,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
    max_links: Annotated[
        int | None,
        typer.Option(
            "--max-links",
            metavar="N",
            min=1,
            help="The most links that each node keeps; by default the application's limits.links, or 1,024.",
        ),
    ] = None,
    private: Private = False,
    data: NamedData = None,
    min_secure_sum: MinSecureSum = None,
    min_noise: MinNoise = None,
) -> None:
    """Start a node that waits for applications and runs the roles assigned to it.

    A conductor, which is rolecall run APP --engine nodes, deploys to it. It
    imports only rolecall's own roles and models, and the packages of --allow.
    Several names start several nodes in this process, which share the modules
    they import.

    While it serves, rolecall ps on its machine lists it, and status, logs,
    call, assign and stop work on it.

    Ctrl-C or SIGTERM stops its roles gracefully, and the node exits.

    Example:  rolecall node edge1 --listen 10.0.0.5:4000 --certs certs --allow myproject
    """
    # The output of roles must not get among the events.
    printed = redirect_stdout(sys.stderr) if format is Format.JSONL else nullcontext()
    with command(format, debug) as printer, printed:
        from rolecall.engines.handle import LIMITS, Credentials
        from rolecall.engines.node.server import NodeServerConfig

        use_data_dir(data_dir)
        set_site_policy(make_site_policy(private, data, min_secure_sum, min_noise))
        nodes = _nodes(names)
        addresses = _addresses(len(nodes), listen, join, advertise)
        _serve(
            printer,
            [
                NodeServerConfig(
                    name=name,
                    listen=own_address,
                    advertise=advertised,
                    join=join,
                    access=Credentials(certs=certs, secret_file=secret_file),
                    packages=tuple(allow or ()),
                    limits=LIMITS.with_heartbeat_timeout(heartbeat_timeout_s).with_max_links(max_links),
                    audit=audit or _audit_file(name),
                    files=save_dir,
                )
                for name, (own_address, advertised) in zip(nodes, addresses, strict=True)
            ],
        )


def _nodes(names: list[str]) -> list[str]:
    """Expand ranges into names, and check these."""
    try:
        nodes = list(dict.fromkeys(node for name in names for node in expand_range(name)))
        ids = [RoleId.of(node, "node") for node in nodes]
    except ValueError as error:
        raise ConfigError("rolecall node", str(error)) from None
    if any(role.home == "conductor" for role in ids):
        raise ConfigError("rolecall node", "the name 'conductor' is reserved", hint="Choose another name")
    return nodes


def _addresses(
    count: int, listen: str | None, join: str | None, advertise: str | None
) -> list[tuple[str | None, str | None]]:
    """Return the address of each node, and its address for others if that differs."""
    from rolecall.wire.transport.sockets import format_address, parse_address

    if listen is None:
        if join is None:
            raise ConfigError(
                "rolecall node", "this node has no address to listen on and no conductor to join",
                hint="Pass its own address (--listen HOST:PORT), or that of a conductor (--join HOST:PORT)",
            )  # fmt: skip
        if advertise is not None:
            raise ConfigError("--advertise", "this node does not listen on any address", hint="Add --listen HOST:PORT")
        return [(None, None)] * count

    def at(address: str, number: int) -> str:
        host, port = parse_address(address)
        return format_address(host, port and port + number)

    return [(at(listen, number), advertise and at(advertise, number)) for number in range(count)]


def _audit_file(name: str) -> Path:
    """Return the default audit log of a node, which is kept when the machine restarts."""
    from rolecall.control.registry import STATE, private_directory

    if given := os.environ.get(STATE):
        return private_directory(Path(given)) / f"{name}.audit.jsonl"
    home = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state"
    return Path(home) / "rolecall" / f"{name}.audit.jsonl"


def _serve(printer: Printer, configs: list[NodeServerConfig]) -> None:
    """Serve until all nodes are stopped; log to stderr."""
    import logging

    from rolecall.engines.node.output import logged
    from rolecall.engines.node.stacks import offer_stacks
    from rolecall.runtime.hosting.event_loop import Interrupts, run_on_loop
    from rolecall.wire.transport.sockets import raise_limit

    async def serve(stop: anyio.Event) -> None:
        await _serve_all(printer, configs, stop)

    stderr, formatter = sys.stderr, logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    offer_stacks()
    raise_limit()
    with (
        logged(lambda record, text: stderr.write(f"{formatter.format(record)}\n")),
        Interrupts(notify, last_words=lambda code: None) as interrupts,
    ):
        run_on_loop(interrupts.run, serve)


async def _serve_all(printer: Printer, configs: list[NodeServerConfig], stop: anyio.Event) -> None:
    """Serve until all nodes are stopped; the first error of a node stops the others."""
    import anyio

    from rolecall.engines.node.output import captured

    errors: list[Exception] = []
    controls: list[NodeControlServer] = []

    def record(line: LogLine) -> None:
        for control in controls:
            control.record(line)

    async def serve(config: NodeServerConfig) -> None:
        try:
            await _serve_one(printer, config, stop, controls)
        except Exception as error:
            errors.append(error)
            stop.set()

    with captured(record):
        async with anyio.create_task_group() as tasks:
            for config in configs:
                tasks.start_soon(serve, config)
    if errors:
        raise errors[0]


async def _serve_one(
    printer: Printer, config: NodeServerConfig, stop_all: anyio.Event, controls: list[NodeControlServer]
) -> None:
    import anyio
    import anyio.to_thread

    from rolecall.control.server import node_control_server
    from rolecall.engines.node.server import NodeServer

    stop = anyio.Event()

    async def stop_with_all() -> None:
        await stop_all.wait()
        stop.set()

    def listening(address: str | None) -> None:
        control.start(address)
        tls = config.access.certs is not None
        where = f"listens at {address}" if address else f"joins a conductor at {config.join}"
        text = f"Node {config.name} {where}, {'with TLS' if tls else 'this machine only'}."
        printer.event("listening", {"node": config.name, "address": address, "join": config.join, "tls": tls}, text)

    async with node_control_server(config.name, await anyio.to_thread.run_sync(config.access.secret)) as control:
        controls.append(control)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(stop_with_all)
            await NodeServer(config, listening, control.services).serve(stop)
            tasks.cancel_scope.cancel()
