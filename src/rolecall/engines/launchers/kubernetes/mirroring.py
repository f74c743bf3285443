"""Repeats in the submitter what a conductor's pod records and writes."""

from __future__ import annotations

import logging
import math
import sys
from collections import Counter
from collections.abc import Hashable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import anyio
import anyio.to_thread
import msgspec

from rolecall.core.context import context_of
from rolecall.core.records import LogLine, Metric, Record
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.launchers.kubernetes.job_client import FileReplaced, JobClient, PodUnreachable, report_unwritable
from rolecall.engines.launchers.kubernetes.protocol import RemoteFile
from rolecall.engines.placement import NodeLoad
from rolecall.engines.placement.sampling import LoadSink
from rolecall.engines.recovery.checkpoints import CHECKPOINT_FILES, Checkpoints
from rolecall.engines.recovery.repeats import extract_epsilons, repeat_key
from rolecall.observe.events import printable
from rolecall.observe.trace_format import TRACE_FILE

_UPDATE_S: Final = 2.0
_CHECKPOINT_S: Final = 60.0
_LOADS: Final = msgspec.json.Decoder(NodeLoad, dec_hook=lambda kind, value: kind(value))

logger = logging.getLogger(__name__)


class RecordMirror:
    """Passes records to a run's observers.

    Each pod sends all metrics since the first round, beginning with those of its checkpoint. Only new ones are passed.
    """

    def __init__(self, run: RunState) -> None:
        earlier = [] if run.checkpoints is None else run.checkpoints.earlier_metrics
        self.metrics: list[Metric] = list(earlier)
        self._run, self._earlier_s = run, earlier[-1].time_s if earlier else 0.0
        self._known: dict[Hashable, list[Metric]] = {}
        self._counts = Counter[Hashable]()
        for metric in earlier:
            self._known.setdefault(repeat_key(metric), []).append(metric)

    def begin_pod(self) -> None:
        """Expect the records of a new pod."""
        self._counts.clear()

    def replay(self, record: Record) -> None:
        """Handle a record as the conductor of a local run would."""
        if isinstance(record, Metric):
            if (new := self._filter(record)) is None:
                return
            self.metrics.append(new)
            record = Metric(new.time_s - self._earlier_s, new.role, new.values)
        elif isinstance(record, LogLine) and record.printed:  # a command captures it for its log again
            with suppress(OSError, ValueError):
                context_of(record.source).run(sys.stdout.write, f"{record.source}: {record.text}\n")
                sys.stdout.flush()
            return
        elif isinstance(record, LogLine) and self._run.is_script and record.level in ("warning", "error"):
            level = logging.getLevelNamesMapping()[record.level.upper()]
            logger.log(level, "%s: %s", record.source, printable(record.text))
        for observer in self._run.observers:
            observer(record)

    def _filter(self, metric: Metric) -> Metric | None:
        key = repeat_key(metric)
        known, index = self._known.setdefault(key, []), self._counts[key]
        self._counts[key] += 1
        if index == len(known):
            known.append(metric)
            return metric
        before, known[index] = known[index], metric
        if metric.values != before.values:
            self._run.revise(metric)
        if (epsilon := metric.values.get("epsilon")) is None or epsilon == before.values["epsilon"]:
            return None
        return extract_epsilons(metric)  # a repeated round spends privacy again


class FileMirror:
    """Copies one pod's checkpoints, privacy ledger, trace and loads to where the run's arguments say."""

    def __init__(self, run: RunState, scratch: Path, trace: Path | None, loads: LoadSink | None) -> None:
        self._checkpoints, self._scratch, self._trace, self._loads = run.checkpoints, scratch, trace, loads
        self._copied: dict[str, RemoteFile] = {}
        self._load_offset = 0
        # Without a claim, the copy is all that survives the pod.
        self._checkpoint_due_s = math.inf if run.app.containers.runs_claim else 0.0

    async def follow(self, client: JobClient) -> None:
        """Keep the copies recent until cancelled."""
        while True:
            await anyio.sleep(_UPDATE_S)
            with suppress(FileReplaced, PodUnreachable):
                await self.update(client, with_checkpoints=anyio.current_time() >= self._checkpoint_due_s)

    async def update(self, client: JobClient, *, with_checkpoints: bool = True) -> None:
        """Copy what has changed."""
        files = await client.list_files()
        if self._trace is not None and TRACE_FILE in files:
            await self._copy_growing(client, files[TRACE_FILE], self._trace)
        if self._loads is not None and (file := files.get("load.jsonl")) is not None:
            while self._load_offset < file.size:
                piece = await client.read_piece(file, self._load_offset)
                if not (lines := piece[: piece.rfind(b"\n") + 1]):
                    break
                self._load_offset += len(lines)
                try:
                    await self._loads(_LOADS.decode_lines(lines))
                except Exception as error:  # a full disk, or the user's function
                    self._loads = None
                    logger.error("the load is no longer recorded: %s: %s", type(error).__name__, error)
                    break
        if (kept := self._checkpoints) is not None:
            if (file := files.get(kept.ledger.file_name)) is not None:
                await self._copy_growing(client, file, self._scratch)
                await anyio.to_thread.run_sync(kept.ledger.absorb, self._scratch)
            if with_checkpoints:
                await self._copy_checkpoints(client, files, kept)

    async def _copy_growing(self, client: JobClient, file: RemoteFile, directory: Path) -> None:
        before = self._copied.pop(file.name, None)  # so that an interrupted copy is made anew
        if before is None or before.identity != file.identity or before.size > file.size:
            await client.download(file, directory)
        else:
            with report_unwritable(path := directory / file.name), path.open("ab") as out:
                while out.tell() < file.size:
                    await anyio.to_thread.run_sync(out.write, await client.read_piece(file, out.tell()))
        self._copied[file.name] = file

    async def _copy_checkpoints(self, client: JobClient, files: dict[str, RemoteFile], kept: Checkpoints) -> None:
        changed = {
            name: file for name, file in files.items() if name in CHECKPOINT_FILES and file != self._copied.get(name)
        }
        # A run that has saved no checkpoint must not displace those of an earlier run.
        if not changed or not any(name.endswith("-checkpoint.safetensors") for name in files.keys() & CHECKPOINT_FILES):
            return
        with report_unwritable(kept.directory), TemporaryDirectory(dir=kept.directory, prefix=".fetching-") as aside:
            for file in changed.values():
                await client.download(file, Path(aside))
            await anyio.to_thread.run_sync(kept.adopt, Path(aside))
        self._copied |= changed
        self._checkpoint_due_s = anyio.current_time() + _CHECKPOINT_S
