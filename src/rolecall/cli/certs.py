"""`rolecall certs`: an authority for the machines of one installation, and a certificate for each node."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, TypeAlias

import typer

from rolecall.cli.options import Debug, FormatOption, command
from rolecall.observe.events import Format, Printer

app = typer.Typer()

Directory: TypeAlias = Annotated[
    Path, typer.Option("--dir", metavar="DIR", help="Directory of the certificates and keys.")
]


@app.callback(invoke_without_command=True)
def certs(context: typer.Context) -> None:
    """Create a certificate authority and node certificates for mutual TLS.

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
        _show(printer, "authority", certificate, key)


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
            _show(printer, node, files.certificate, files.key)


def _nodes(names: list[str], directory: Path) -> list[str]:
    """Expand ranges into names; raise `ConfigError` if one of these nodes has a certificate."""
    from rolecall.core.errors import ConfigError
    from rolecall.core.ids import expand_range

    try:
        nodes = list(dict.fromkeys(node for name in names for node in expand_range(name)))
    except ValueError as error:
        raise ConfigError("certs issue", str(error)) from None
    for node in nodes:
        if node != "ca" and (path := directory / f"{node}.pem").exists():
            raise ConfigError(str(path), "the file already exists", hint="To replace it, move it away first")
    return nodes


def _show(printer: Printer, owner: str, certificate: Path, key: Path) -> None:
    from rolecall.wire.transport.certificates import read_certificate

    until = f"{read_certificate(certificate).valid_until:%Y-%m-%d %H:%M}"
    facts = {"for": owner, "certificate": str(certificate), "key": str(key)}
    printer.row("certificate", {**facts, "valid_until": until}, {**facts, "valid until (UTC)": until})
