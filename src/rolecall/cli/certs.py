"""`rolecall certs`: an authority for the machines of one installation, and a certificate for each node."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, TypeAlias

import typer

from rolecall.cli.options import Debug, FormatOption, command
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.observe.events import Format, Printer

app = typer.Typer()

Directory: TypeAlias = Annotated[
    Path, typer.Option("--dir", metavar="DIR", help="Directory of the certificates and keys.")
]


@app.callback(invoke_without_command=True)
def certs(context: typer.Context) -> None:
    """Create, sign and revoke certificates for mutual TLS.

    Example:  rolecall certs init && rolecall certs issue alice
    """
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())


@app.command("init")
def init(
    directory: Directory = Path("certs"),
    days: Annotated[int, typer.Option("--days", metavar="N", min=1, max=36_500, help="Days of validity.")] = 3650,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Create a CA: DIR/ca.pem, which every node gets, and DIR/ca.key.

    The key is needed only to issue certificates; keep it off the nodes.
    No file is overwritten.

    Example:  rolecall certs init --dir certs
    """
    with command(format, debug) as printer:
        from rolecall.wire.transport.certificates import create_authority

        certificate, key = create_authority(directory, days=days)
        _show(printer, "authority", certificate, key=str(key))


@app.command("issue")
def issue(
    names: Annotated[list[str], typer.Argument(metavar="NAME", help='Nodes, or ranges such as "edge[1-10]".')],
    directory: Directory = Path("certs"),
    days: Annotated[int, typer.Option("--days", metavar="N", min=1, max=36_500, help="Days of validity.")] = 397,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Issue certificates for nodes: DIR/NAME.pem and DIR/NAME.key.

    A node needs these two and DIR/ca.pem on its machine; its key is readable
    by its owner only. No file is overwritten.

    Example:  rolecall certs issue conductor "edge[1-3]" --dir certs
    """
    with command(format, debug) as printer:
        from rolecall.wire.transport.certificates import issue

        nodes = _nodes(names, directory)
        made = [issue(directory, node, days=days) for node in nodes]
        for node, files in zip(nodes, made, strict=True):
            _show(printer, node, files.certificate, key=str(files.key))


@app.command("request")
def request(
    names: Annotated[list[str], typer.Argument(metavar="NAME", help='Nodes, or ranges such as "edge[1-10]".')],
    directory: Directory = Path("certs"),
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """At a site, create DIR/NAME.key and the request DIR/NAME.csr.

    Send the request to the authority; the key stays here. An existing key is
    kept, so the same command asks for a renewal.

    Example:  rolecall certs request north
    """
    with command(format, debug) as printer:
        from rolecall.wire.transport.certificates import create_request

        for node in _expand(names, "certs request"):
            made = create_request(directory, node)
            facts = {"for": node, "request": str(made.path), "fingerprint": made.fingerprint}
            printer.row("request", facts, facts)


@app.command("sign")
def sign(
    requests: Annotated[list[Path], typer.Argument(metavar="NAME.csr", help="Requests that sites have sent.")],
    directory: Directory = Path("certs"),
    days: Annotated[int, typer.Option("--days", metavar="N", min=1, max=36_500, help="Days of validity.")] = 397,
    admin: Annotated[
        bool, typer.Option("--admin", help="Allow the names conductor and manager, which control every node.")
    ] = False,
    replace: Annotated[bool, typer.Option("--replace", help="Allow a new key for a known name.")] = False,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Sign requests, or renew their certificates: DIR/NAME.pem.

    Compare the fingerprint with the site's, then send it this file and
    DIR/ca.pem. Earlier certificates stay valid unless they are revoked.

    Example:  rolecall certs sign north.csr
    """
    with command(format, debug) as printer:
        from rolecall.wire.transport.certificates import sign_requests

        for signed in sign_requests(directory, requests, days=days, admin=admin, replace=replace):
            _show(printer, signed.node, directory / f"{signed.node}.pem", fingerprint=signed.fingerprint)


@app.command("revoke")
def revoke(
    names: Annotated[
        list[str], typer.Argument(metavar="NAME", help="Nodes, with all their certificates, or single .pem files.")
    ],
    directory: Directory = Path("certs"),
    at: Annotated[
        list[str] | None,
        typer.Option(
            "--at", metavar="HOST:PORT", help="Send the list to a conductor or node, with DIR/manager.pem; repeatable."
        ),
    ] = None,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Revoke certificates: add them to the signed list DIR/ca.crl.

    A conductor or node that uses DIR ends their links within a second, and
    passes the list on to all nodes that it is linked with.

    Example:  rolecall certs revoke south
    """
    with command(format, debug) as printer:
        from rolecall.wire.transport.certificates import revoke

        for serial, revoked in revoke(directory, _expand(names, "certs revoke")).items():
            facts = {"revoked": revoked.node, "serial": f"{serial:X}", "list": str(directory / "ca.crl")}
            printer.row("revoked", facts, facts)
        if at:
            _send_list(printer, directory, at)


def _send_list(printer: Printer, directory: Path, addresses: list[str]) -> None:
    from rolecall.control.client import connect_to_node
    from rolecall.engines.handle import Credentials
    from rolecall.runtime.hosting.event_loop import run_on_loop

    async def send(address: str) -> None:
        async with connect_to_node(address, Credentials(certs=directory)) as client:
            await client.send_revocations(content)

    content, failures = (directory / "ca.crl").read_bytes(), []
    for address in addresses:
        try:
            run_on_loop(send, address)
            printer.event("sent", {"at": address}, f"{address} has the list.")
        except RolecallError as error:
            failures.append(f"It has not reached {address}: {error}")
    if failures:
        raise RolecallError(f"{directory / 'ca.crl'} is written. {' '.join(failures)} Then repeat this command.")


def _expand(names: list[str], where: str) -> list[str]:
    from rolecall.core.ids import expand_range

    try:
        expanded = ([name] if name.endswith(".pem") else expand_range(name) for name in names)
        return list(dict.fromkeys(node for nodes in expanded for node in nodes))
    except ValueError as error:
        raise ConfigError(where, str(error)) from None


def _nodes(names: list[str], directory: Path) -> list[str]:
    """Expand ranges into names; raise `ConfigError` if one of these nodes has a certificate."""
    nodes = _expand(names, "certs issue")
    for node in nodes:
        if node != "ca" and (path := directory / f"{node}.pem").exists():
            raise ConfigError(str(path), "the file already exists", hint="To replace it, move it away first")
    return nodes


def _show(printer: Printer, owner: str, certificate: Path, **more: str) -> None:
    from rolecall.wire.transport.certificates import read_certificate

    until = f"{read_certificate(certificate).valid_until:%Y-%m-%d %H:%M}"
    facts = {"for": owner, "certificate": str(certificate), **more}
    printer.row("certificate", {**facts, "valid_until": until}, {**facts, "valid until (UTC)": until})
