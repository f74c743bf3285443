"""`rolecall code`: the operator reads and approves the code that nodes with `--accept-code` have received."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from rolecall.cli.options import Debug, FormatOption, command
from rolecall.core.errors import ConfigError
from rolecall.core.files import find_state_home
from rolecall.observe.events import Format

if TYPE_CHECKING:
    from rolecall.engines.code.store import CodeStore

app = typer.Typer()

CodeDir = Annotated[
    Path | None,
    typer.Option(
        "--code-dir",
        metavar="DIR",
        help="Directory of received code and its approvals; by default code in the user's state directory.",
    ),
]
Hash = Annotated[str, typer.Argument(metavar="HASH", help="The hash, as rolecall code list shows it.")]


@app.callback(invoke_without_command=True)
def code(context: typer.Context) -> None:
    """Read and approve the code that this machine's nodes have received.

    Example:  rolecall code list
    """
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())


@app.command("list")
def list_code(code_dir: CodeDir = None, format: FormatOption = Format.TEXT, debug: Debug = False) -> None:
    """List the received code, the newest last: waiting, approved, or changed on disk.

    Example:  rolecall code list
    """
    with command(format, debug) as printer:
        from rolecall.engines.code.archive import SHORT_HASH

        store = _open_store(code_dir)
        for digest in (hashes := store.list_hashes()):
            receipt = store.read_receipt(digest)
            facts = {"hash": digest, "status": store.read_status(digest), "application": receipt.application}
            facts |= {"node": receipt.node, "received": receipt.received}
            printer.row("code", facts, facts | {"hash": digest[:SHORT_HASH], "received": f"{receipt.received:.16}Z"})
        printer.finish("" if hashes else f"There is no code in {store.directory}.\n")


@app.command("show")
def show(hash: Hash, code_dir: CodeDir = None, format: FormatOption = Format.TEXT, debug: Debug = False) -> None:
    """Print all files of some code, with their paths on this machine.

    Example:  rolecall code show 3f2a9c
    """
    with command(format, debug) as printer:
        store = _open_store(code_dir)
        digest = store.find(hash)
        for name, content in sorted(store.read(digest).items()):
            path, lines = store.locate(digest) / name, [_reveal(line) for line in content.splitlines()]
            numbered = "".join(f"{number:5}  {line}\n" for number, line in enumerate(lines, 1))
            printer.event("file", {"name": name, "path": str(path), "lines": lines}, f"{path}\n{numbered}")
        step = "It is approved." if store.is_approved(digest) else f"To run it: rolecall code approve {digest}"
        printer.finish(f"{step}\n", hash=digest)


def _reveal(line: bytes) -> str:
    """Return a line with escapes for the characters that could hide code or reorder it on a terminal."""
    text = line.decode(errors="backslashreplace")
    return "".join(char if char.isprintable() or char == "\t" else ascii(char)[1:-1] for char in text)


@app.command("approve")
def approve(hash: Hash, code_dir: CodeDir = None, format: FormatOption = Format.TEXT, debug: Debug = False) -> None:
    """Let applications run some code, with all rights of the node's user.

    A node that waits for it joins its run at once.

    Example:  rolecall code approve 3f2a9c41d07be6558c1f0a92e4b7d310
    """
    with command(format, debug) as printer:
        from rolecall.engines.code.archive import SHORT_HASH

        if len(hash) < SHORT_HASH:
            problem = f"an approval needs at least {SHORT_HASH} digits of the hash"
            raise ConfigError(f"code {hash!r}", problem, hint="Copy them from `rolecall code show`")
        store = _open_store(code_dir)
        store.approve(digest := store.find(hash))
        printer.event("approved", {"hash": digest}, f"Approved {digest}.")


@app.command("withdraw")
def withdraw(hash: Hash, code_dir: CodeDir = None, format: FormatOption = Format.TEXT, debug: Debug = False) -> None:
    """Withdraw an approval. A node that is running the code leaves its run.

    Example:  rolecall code withdraw 3f2a9c
    """
    with command(format, debug) as printer:
        store = _open_store(code_dir)
        store.withdraw(digest := store.find(hash))
        printer.event("withdrawn", {"hash": digest}, f"{digest} is no longer approved.")


def _open_store(code_dir: Path | None) -> CodeStore:
    from rolecall.engines.code.store import CodeStore

    return CodeStore((code_dir or find_state_home() / "code").resolve())


def prepare_code_dir(accept_code: bool, code_dir: Path | None, save_dir: Path | None) -> Path | None:
    """Check a node's options, and return the directory for received code; None if it accepts none."""
    if not accept_code:
        if code_dir is not None:
            raise ConfigError("--code-dir", "this node accepts no code", hint="Add --accept-code")
        return None
    if os.name != "posix":
        raise ConfigError("--accept-code", "it needs Linux or macOS", hint="Install the code, and use --allow")
    directory, hint = _open_store(code_dir).directory, "Choose another --code-dir"
    if save_dir is not None and directory.is_relative_to(save_dir.resolve()):
        raise ConfigError(str(directory), "it is inside --save-dir, where applications can write", hint=hint)
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(str(directory), f"it cannot be created ({error.strerror})", hint=hint) from None
    if (status := directory.stat()).st_uid != os.getuid() or status.st_mode & 0o022:
        hint = f"Make it yours, and run chmod go-w {directory}"
        raise ConfigError(str(directory), "other users could approve code in it", hint=hint)
    return directory
