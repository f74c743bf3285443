"""`rolecall run --engine kubernetes` with `--dry-run` or `--detach`, neither of which has a local run directory."""

from __future__ import annotations

import io
import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TextIO

import anyio
from ruamel.yaml import YAML

from rolecall.app.resolution import Deployment
from rolecall.cli.last_run import LastRun
from rolecall.cli.options import notify
from rolecall.core.errors import ConfigError
from rolecall.core.records import LogLine, Record
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.launchers.kubernetes.exchange import JobOptions
from rolecall.engines.launchers.kubernetes.submitting import Submission
from rolecall.engines.recovery.checkpoints import checkpoints_for, stateless
from rolecall.observe.events import Format, line_of
from rolecall.observe.failures import ExitCode
from rolecall.runtime.hosting.event_loop import Interrupts, run_on_loop

_FINISHED: dict[str, object] = {"event": "finished", "terminal": True, "status": "ok"}


def print_manifests(deployed: Deployment, options: JobOptions, format: Format, out: TextIO) -> None:
    """Print the objects that a run would create."""

    async def plan() -> list[dict[str, object]]:
        return await Submission(RunState(deployed, (), stop=anyio.Event()), options).plan_manifests()

    found = json.loads(json.dumps(run_on_loop(plan)))  # shared parts would become YAML aliases
    if format is Format.JSONL:
        out.writelines(map(line_of, [*({"event": "manifest", "manifest": each} for each in found), _FINISHED]))
    else:
        out.writelines(map(_format_yaml, found))


def _format_yaml(manifest: object) -> str:
    yaml, text = YAML(), io.StringIO()
    yaml.version, yaml.width = (1, 1), 4096  # kubectl reads YAML 1.1, in which an unquoted `yes` is not text
    yaml.dump(manifest, text)
    return text.getvalue().removeprefix("%YAML 1.1\n")


def submit_detached(
    deployed: Deployment,
    options: JobOptions,
    format: Format,
    out: TextIO,
    *,
    checkpoint_every: int | None,
    resume: Path | None,
    last: LastRun | None,
) -> ExitCode:
    """Submit a run, and print its id once it is at work."""
    if not deployed.app.containers.runs_claim:
        hint = "Name a volume claim for them: --set containers.runs_claim=NAME"
        raise ConfigError("--detach", "the results would be deleted with the conductor's pod", hint=hint)

    async def submit(stop: anyio.Event) -> str | None:
        submission = Submission(RunState(deployed, [_show_warning], stop=stop, checkpoints=kept), options)
        await submission.run()
        return None if stop.is_set() else str(submission.id)

    with TemporaryDirectory(prefix="rolecall-") as scratch, Interrupts(notify) as interrupts:
        directory = None if stateless(deployed) else Path(scratch)
        if (kept := checkpoints_for(deployed, directory, checkpoint_every, resume)) is not None:
            if last is not None and resume is None:
                last.hand_over_account(kept.directory)
            kept.open_ledger(deployed, is_resuming=resume is not None or last is not None)
        name = run_on_loop(interrupts.run, submit)
    if format is Format.JSONL:
        events: list[dict[str, object]] = [{"event": "detached", "id": name, "pid": None, "run_dir": None}, _FINISHED]
        out.writelines(map(line_of, events if name else [_FINISHED | {"status": "stopped"}]))
    elif name:
        out.write(f"{name} is running. Follow it: rolecall logs -f {name}. Stop it: rolecall stop {name}\n")
        out.write(f"Get its results: rolecall fetch {name}\n")
    return ExitCode.OK if name else ExitCode.STOPPED


def _show_warning(record: Record) -> None:
    if isinstance(record, LogLine) and record.level in ("warning", "error"):
        notify(f"{record.level}: {record.source}: {record.text}")
