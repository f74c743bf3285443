"""`rolecall trace`: export the timeline of a run for Perfetto."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from rolecall.cli.options import Debug, FormatOption, command, notify
from rolecall.core.errors import ConfigError
from rolecall.observe.events import Format


def trace(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="A run directory, or a directory of runs for the newest.")],
    out: Annotated[
        Path | None, typer.Option("--out", "-o", metavar="FILE", help="Where to write. Default: RUN/perfetto.json.")
    ] = None,
    format: FormatOption = Format.TEXT,
    debug: Debug = False,
) -> None:
    """Export the timeline of a run as Chrome trace JSON, for Perfetto.

    It shows when each node was computing, sending and waiting, with rounds, failures and moves.

    Example:  rolecall trace runs --out timeline.json
    """
    with command(format, debug) as printer:
        import msgspec

        from rolecall.core.files import write_whole
        from rolecall.observe.perfetto import to_chrome_trace
        from rolecall.observe.run_reader import RunReader, find_run

        reader = RunReader(find_run(run))
        out = out or reader.path / "perfetto.json"
        if out.suffix.lower() != ".json" or (out.name in ("run.json", "summary.json") and out.exists()):
            problem = "expected a .json file that is not part of a run"
            raise ConfigError(f"--out {out}", problem, hint="Use a name such as timeline.json")
        reader.refresh()
        while reader.has_more:
            reader.refresh()
        problems = reader.problems
        if not reader.is_trace_complete and not (reader.path / "summary.json").exists():
            problems.append("The run is still running or was killed, so the timeline is incomplete.")
        if reader.resumed_s:
            problems.append(f"The run was resumed at {reader.resumed_s:,.2f} s, and the timeline begins there.")
        for problem in problems:
            notify(f"warning: {problem}")
        try:
            write_whole(out, [msgspec.json.encode(to_chrome_trace(reader)), b"\n"])
        except OSError as error:
            problem = f"the file cannot be written ({error.strerror or error})"
            raise ConfigError(str(out), problem, hint="Choose another file with --out") from error
        facts = {"file": str(out), "spans": len(reader.spans), "nodes": len(reader.nodes), "warnings": problems}
        text = f"Wrote {len(reader.spans):,} spans of {len(reader.nodes):,} nodes to {out}."
        printer.event("trace", facts, f"{text} Open it at https://ui.perfetto.dev.")
