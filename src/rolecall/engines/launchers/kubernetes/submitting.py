"""Submits a run as a Job, whose pod runs `rolecall.cli.conductor_pod`, and deletes the Job after the run."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import anyio
import anyio.to_thread
from msgspec import structs

from rolecall import __version__
from rolecall.app.portable import packed
from rolecall.core.errors import ApplicationFailed, ConfigError
from rolecall.core.records import DEPLOYMENT
from rolecall.engines.conductor.run_state import RunResult, RunState
from rolecall.engines.handle import COMMAND_OPTIONS
from rolecall.engines.history import History, history_of
from rolecall.engines.launchers.docker.modules import WorkerFiles
from rolecall.engines.launchers.kubernetes import manifests
from rolecall.engines.launchers.kubernetes.api import KubernetesApi, Resource, connect
from rolecall.engines.launchers.kubernetes.exchange import JobOptions, JobOutcome, JobRequest, separate_objects
from rolecall.engines.launchers.kubernetes.following import JobFollower
from rolecall.engines.launchers.kubernetes.job_client import report_unwritable
from rolecall.engines.launchers.kubernetes.launcher import PodEngine
from rolecall.engines.launchers.kubernetes.mirroring import FileMirror
from rolecall.engines.launchers.kubernetes.protocol import REQUEST_FILE, SECRET_KEY, SILENCE_S
from rolecall.engines.launchers.kubernetes.runs import ClusterRunId, remember_end, remember_run
from rolecall.engines.placement import NodeLoad, Offloading, OffloadPolicy
from rolecall.engines.placement.sampling import LoadSink, open_sink
from rolecall.engines.placement.settings import read_offloading
from rolecall.engines.recovery.job_markers import JobMarker
from rolecall.wire.serialization.inspection import load_value, save_value
from rolecall.wire.serialization.objects import NotPortable
from rolecall.wire.transport.identity import new_secret

_COMMAND: Final = ("python", "-P", "-m", "rolecall.cli.conductor_pod", __version__)
_DELETE_S: Final = 30.0
_CHECK_S: Final = 5.0
_DEADLINE_MARGIN_S: Final = 120


async def run_as_job(
    run: RunState,
    workers: int | str | None,
    offload: Offloading | OffloadPolicy | str | None,
    monitor: str | Path | Callable[[NodeLoad], object] | None,
    trace: str | Path | None,
) -> History:
    """Run an application on Kubernetes to its end; the arguments are those of `rolecall.run`."""
    options = JobOptions(
        workers=workers,
        verify_messages=bool(run.verify_messages),
        states=list(run.states),
        offload=offload,
        monitor=monitor is not None,
        trace=trace is not None,
        recorded=COMMAND_OPTIONS.get(),
    )
    loads = await anyio.to_thread.run_sync(open_sink, monitor)
    history = await Submission(run, options, None if trace is None else Path(trace), loads).run()
    assert history is not None
    return history


class Submission:
    """One run on Kubernetes, seen from outside. Its observers, checkpoints, `trace` and `loads` are in this process."""

    def __init__(
        self, run: RunState, options: JobOptions, trace: Path | None = None, loads: LoadSink | None = None
    ) -> None:
        self._run, self._options, self._trace, self._loads = run, options, trace, loads
        self._spec, self._name = run.app.containers, manifests.name_run(run.app.name)
        self._job = manifests.conductor_job(run.app, self._name, _COMMAND)
        self.id: ClusterRunId = ClusterRunId(self._spec.namespace, self._name, self._spec.context)

    async def plan_manifests(self) -> list[Resource]:
        """Return all objects of the run, without the contents of Secrets. It needs no cluster."""
        workers = await PodEngine(self._run, None, workers=self._options.workers).plan_manifests(self._name)
        own = [self._job, manifests.secret(self._name, self._name, {}), *manifests.conductor_access(self._name)]
        namespace = {"namespace": self._spec.namespace} if self._spec.namespace else {}
        return [each | {"metadata": each["metadata"] | namespace} for each in (*own, *workers)]

    async def run(self) -> History | None:
        """Run the application and return its history; for a detached run, return None once it is at work."""
        began, run, secret = time.perf_counter(), self._run, new_secret()
        await self.plan_manifests()  # what would fail in the pod fails at once
        with TemporaryDirectory(prefix="rolecall-job-") as name:
            inputs = await anyio.to_thread.run_sync(self._write_inputs, Path(name, "inputs"))
            async with connect(self._spec.namespace, self._spec.context) as api:
                self.id = ClusterRunId(api.namespace, self._name, self._spec.context)
                follower = JobFollower(
                    api,
                    self._name,
                    secret,
                    run,
                    inputs=inputs,
                    scratch=Path(name),
                    mirror_files=partial(FileMirror, run, Path(name), self._trace, self._loads),
                    detaches=self._options.is_detached,
                )

                def history_so_far(status: str) -> History:
                    return history_of(run.app, RunResult(status), follower.records.metrics, time.perf_counter() - began)

                try:
                    outcome = await self._submit(api, secret, follower)
                except ApplicationFailed as failure:
                    failure.history = history = history_so_far("failed")
                    if self._spec.runs_claim and follower.has_begun:
                        run.log("warning", str(self.id), f"its checkpoints are on the claim: rolecall fetch {self.id}")
                    elif run.checkpoints is not None and history.last("epsilon") is not None:
                        text = "the local privacy ledger may lack the last rounds; resume with `lost_rounds=` for them"
                        run.log("warning", str(self.id), text)
                    raise
            if outcome is None:
                return None if follower.is_detached else history_so_far("stopped")
        resumed = None if run.checkpoints is None else run.checkpoints.resumed
        resumed_round = None if resumed is None else resumed.round
        return await anyio.to_thread.run_sync(outcome.unpack, run.deployed, time.perf_counter() - began, resumed_round)

    def _write_inputs(self, directory: Path) -> dict[str, Path]:
        """Return the files to upload by name, the request last. `plan_manifests` has packed the application."""
        directory.mkdir()
        if self._trace is not None:
            with report_unwritable(self._trace):
                self._trace.mkdir(parents=True, exist_ok=True)
        kept, application, offload = self._run.checkpoints, self._run.application, None
        if (offloading := read_offloading(self._options.offload, self._run.app)) is not None:
            try:
                offload = {"$object": packed(offloading)}
            except NotPortable as error:
                raise ConfigError("offload", f"it cannot be sent to the cluster: {error}", hint=error.hint) from error
        resume, inputs = (None, {}) if kept is None else kept.export(directory)
        tree, tables = separate_objects(application)
        with_policy = {"start": {"with": offload}}  # as an application that names the policy's modules
        request = JobRequest(
            application=tree,
            tables=tables,
            modules=WorkerFiles(application, self._spec).modules | WorkerFiles(with_policy, self._spec).modules,
            options=structs.replace(self._options, offload=offload),
            project_dir=self._spec.project_dir,
            has_claim=bool(self._spec.runs_claim),
            keeps_checkpoints=kept is not None or bool(self._spec.runs_claim),
            checkpoint_every=None if kept is None else kept.every,
            resume=resume,
        )
        save_value(directory / REQUEST_FILE, request)
        return inputs | {REQUEST_FILE: directory / REQUEST_FILE}

    def _list_outdated(self) -> list[Path]:
        """Return the directories in which a resume would miss the rounds of this run."""
        kept, recorded = self._run.checkpoints, self._options.recorded
        directories = [] if kept is None else kept.ledger.directories or [kept.directory]
        return directories + ([Path(recorded.runs_dir)] if recorded and self._options.is_detached else [])

    async def _submit(self, api: KubernetesApi, secret: bytes, follower: JobFollower) -> JobOutcome | None:
        # The Job gets no pod until its account exists. Unlike a suspended Job, it expires if this process is killed.
        held = {"parallelism": 0, "completions": 1}
        held["activeDeadlineSeconds"] = int(min(self._spec.start_timeout_s, 1e9)) + _DEADLINE_MARGIN_S
        with anyio.CancelScope(shield=True):
            job = await api.create(self._job | {"spec": self._job["spec"] | held})
        recorded, outdated = self._options.recorded, self._list_outdated()
        marker = JobMarker(str(self.id), self._name, recorded.application if recorded else None)
        is_left, is_fetched, status = False, False, "interrupted"
        try:
            await anyio.to_thread.run_sync(marker.write, outdated)
            await api.create(manifests.secret(self._name, self._name, {SECRET_KEY: secret}, job))
            for manifest in manifests.conductor_access(self._name, job):
                await api.create(manifest)
            await api.patch("Job", self._name, {"spec": {"parallelism": 1}})
            await remember_run(api, job)
            self._run.log("info", DEPLOYMENT, f"waiting for the conductor of {self.id}")
            if self._run.is_script:  # which shows no log, and leaves the Job behind if it is killed
                sys.stderr.write(f"Submitted {self.id}\n")
            if (file := await follower.follow()) is None:
                return None
            outcome = await anyio.to_thread.run_sync(lambda: load_value(file, JobOutcome))
            is_fetched = bool(outcome.errors) or not self._options.is_detached
            status = "failed" if outcome.errors else "stopped" if outcome.exit_code else "ok"
            return outcome
        except Exception as error:
            # Unless the conductor was lost, the problem is on this side, and must not cost the results.
            is_left, status = follower.has_begun and not isinstance(error, ApplicationFailed), "failed"
            with anyio.move_on_after(_CHECK_S), suppress(Exception):
                is_left = is_left and await api.get("Job", self._name) is not None
            if is_left:
                limit = "" if self._spec.runs_claim else f" within {SILENCE_S / 60:g} minutes"
                self._run.log("warning", str(self.id), f"the Job is kept: run `rolecall fetch {self.id}`{limit}")
            raise
        finally:
            if not (is_left or follower.is_detached):
                await self._delete(api)
                if is_fetched or not (follower.has_begun and self._spec.runs_claim):
                    marker.remove(outdated)
                await remember_end(api, self._name, self._spec.runs_claim, status)

    async def _delete(self, api: KubernetesApi) -> None:
        with anyio.move_on_after(_DELETE_S, shield=True), suppress(ConfigError):
            await api.delete("Job", self._name)
            return
        command = f"kubectl delete job {self._name} --namespace {api.namespace}"
        self._run.log("warning", str(self.id), f"the Job could not be deleted. Run: {command}")
