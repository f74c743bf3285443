"""`rolecall node`: one node or several in this process, for a conductor to deploy to."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from rolecall.cli.code import CodeDir, prepare_code_dir
from rolecall.cli.data import use_data_dir
from rolecall.cli.options import Certs, DataDir, Debug, FormatOption, HeartbeatTimeout, SecretFile, command, notify
from rolecall.cli.site_options import MinNoise, MinSecureSum, NamedData, Private, make_site_policy
from rolecall.core.errors import ConfigError
from rolecall.core.files import find_state_home
from rolecall.core.ids import RoleId, expand_range
from rolecall.core.import_guard import set_import_guard
from rolecall.core.site_policy import SitePolicy, get_site_policy, set_site_policy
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
    accept_code: Annotated[
        bool,
        typer.Option(
            "--accept-code",
            help="Receive the modules of applications, and run them once you approve them with rolecall code.",
        ),
    ] = False,
    code_dir: CodeDir = None,
) -> None:
    """Start a node that waits for applications and runs the roles assigned to it.

    A conductor, which is rolecall run APP --engine nodes, deploys to it. It
    imports only rolecall's own roles and models, torch's standard layers, the
    packages of --allow, and with --accept-code the modules that you approve.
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
        policy = make_site_policy(private, data, min_secure_sum, min_noise)
        nodes = _nodes(names)
        addresses = _addresses(len(nodes), listen, join, advertise)
        code = prepare_code_dir(accept_code, code_dir, save_dir)
        configs = [
            NodeServerConfig(
                name=name,
                listen=own_address,
                advertise=advertised,
                join=join,
                access=Credentials(certs=certs, secret_file=secret_file),
                packages=tuple(allow or ()),
                limits=LIMITS.with_heartbeat_timeout(heartbeat_timeout_s).with_max_links(max_links),
                audit=audit or find_state_home() / f"{name}.audit.jsonl",
                files=save_dir,
                code=code,
            )
            for name, (own_address, advertised) in zip(nodes, addresses, strict=True)
        ]
        with _enforce(policy, configs[0]):
            _serve(partial(_serve_all, printer, configs), notify)


def serve_child() -> None:
    """Serve one application, as the child process of a node with `--accept-code`."""
    from rolecall.engines.launchers.node_children import Parent
    from rolecall.engines.node.output import captured

    parent = Parent()
    controls: list[NodeControlServer] = []

    async def serve(stop: anyio.Event) -> None:
        with parent.serving(stop), captured(partial(_record, controls)):
            await _serve_one(parent.config, parent.report_listening, stop, controls)

    with _enforce(parent.policy, parent.config):
        _serve(serve, lambda notice: None)


@contextmanager
def _enforce(policy: SitePolicy, config: NodeServerConfig) -> Iterator[None]:
    """Apply the operator's rules to this process while the body runs."""
    before = get_site_policy()
    set_site_policy(policy)
    config.make_policy().guard_process()
    try:
        yield
    finally:
        set_site_policy(before)
        set_import_guard(None)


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


def _serve(serve: Callable[[anyio.Event], Awaitable[None]], on_signal: Callable[[str], None]) -> None:
    """Serve until all nodes are stopped; log to stderr."""
    import logging

    from rolecall.engines.node.output import logged
    from rolecall.engines.node.stacks import offer_stacks
    from rolecall.runtime.hosting.event_loop import Interrupts, run_on_loop
    from rolecall.wire.transport.sockets import raise_limit

    stderr, formatter = sys.stderr, logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    offer_stacks()
    raise_limit()
    with (
        logged(lambda record, text: stderr.write(f"{formatter.format(record)}\n")),
        Interrupts(on_signal, last_words=lambda code: None) as interrupts,
    ):
        run_on_loop(interrupts.run, serve)


async def _serve_all(printer: Printer, configs: list[NodeServerConfig], stop: anyio.Event) -> None:
    """Serve until all nodes are stopped; the first error of a node stops the others."""
    import anyio

    from rolecall.engines.launchers.node_children import serve_in_children
    from rolecall.engines.node.output import captured

    errors: list[Exception] = []
    controls: list[NodeControlServer] = []
    stops = [anyio.Event() for _ in configs]
    output = 2 if sys.stdout is sys.stderr else 1

    async def serve(config: NodeServerConfig, own_stop: anyio.Event) -> None:
        announce = partial(_announce, printer, config)
        try:
            if config.code is None:
                await _serve_one(config, announce, own_stop, controls)
            else:
                await serve_in_children(serve_child, config, announce, own_stop, output)
        except Exception as error:
            errors.append(error)
        stops.remove(own_stop)
        if errors or not stops:
            stop.set()

    with captured(partial(_record, controls)):
        async with anyio.create_task_group() as tasks:
            for config, own_stop in zip(configs, stops, strict=True):
                tasks.start_soon(serve, config, own_stop)
            await stop.wait()
            for own_stop in stops:
                own_stop.set()
    if errors:
        raise errors[0]


def _record(controls: list[NodeControlServer], line: LogLine) -> None:
    for control in controls:
        control.record(line)


def _announce(printer: Printer, config: NodeServerConfig, address: str | None) -> None:
    tls = config.access.certs is not None
    where = f"listens at {address}" if address else f"joins a conductor at {config.join}"
    text = f"Node {config.name} {where}, {'with TLS' if tls else 'this machine only'}."
    printer.event("listening", {"node": config.name, "address": address, "join": config.join, "tls": tls}, text)


async def _serve_one(
    config: NodeServerConfig,
    on_listening: Callable[[str | None], None],
    stop: anyio.Event,
    controls: list[NodeControlServer],
) -> None:
    import anyio.to_thread

    from rolecall.control.server import node_control_server
    from rolecall.engines.node.server import NodeServer

    def listening(address: str | None) -> None:
        control.start(address)
        on_listening(address)

    async with node_control_server(config.name, await anyio.to_thread.run_sync(config.access.secret)) as control:
        controls.append(control)
        await NodeServer(config, listening, control.services).serve(stop)
