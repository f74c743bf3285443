"""Run an application: `history = await rc.run(app)`."""

from __future__ import annotations

import asyncio
import functools
import importlib
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import anyio
import anyio.to_thread

from rolecall.app.changing import with_policy
from rolecall.app.expansion import expand
from rolecall.app.files import load, written
from rolecall.app.importing import modules, require_guarded, require_no_import, script, script_line
from rolecall.app.main_metric import read_main_metric
from rolecall.app.name_patterns import list_templates
from rolecall.app.population import fold_population
from rolecall.app.resolution import Deployment, deployment
from rolecall.app.seeding import seed_models
from rolecall.app.spec import App, OnFailure, with_fields
from rolecall.app.validation import validate
from rolecall.core.anyio_internals import run_in_thread
from rolecall.core.errors import Aborted, ApplicationFailed, ConfigError, RolecallError, nearest
from rolecall.core.ids import RoleId
from rolecall.core.notices import forget_warnings
from rolecall.core.records import DeadLetter, Metric, Observer, Record
from rolecall.core.tracebacks import shorten_traceback
from rolecall.engines.arguments import StopEvent, check_arguments, check_list, follow_stop
from rolecall.engines.conductor.admission import admit_saved
from rolecall.engines.conductor.run_state import RunResult, RunState, describe_failed_save, leaving, left_by
from rolecall.engines.handle import IN_CONDUCTOR_POD
from rolecall.engines.history import History as History
from rolecall.engines.history import MissingMetricWatch
from rolecall.engines.history import history_of as history_of
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.engines.recovery.checkpoints import (
    checkpoints_for,
    continue_time,
    find_checkpoint,
    seed_of,
    to_resume,
    warn_of_replaced_seed,
)
from rolecall.engines.recovery.layers import restore_layers
from rolecall.observe.failures import causes
from rolecall.observe.trace_recorder import record_trace
from rolecall.observe.trackers import tracked
from rolecall.runtime.hosting.context import check_target
from rolecall.runtime.hosting.event_loop import Interrupts, ProgramExit, run_aside, run_on_loop
from rolecall.wire.transport.sockets import is_exhausted, out_of_descriptors

if TYPE_CHECKING:
    from rolecall.engines.handle import OnControl
    from rolecall.engines.placement import NodeLoad, Offloading, OffloadPolicy

_WITH_WORKERS = ("processes", "containers", "swarm", "kubernetes", "slurm", "mixed")
_CLUSTERS = {"kubernetes", "slurm"}
ENGINES = {
    "local": "LocalEngine", "sim": "SimulatedEngine", "processes": "ProcessEngine", "containers": "ContainerEngine",
    "swarm": "SwarmEngine", "kubernetes": "PodEngine", "slurm": "SlurmEngine", "nodes": "NodesEngine",
}  # fmt: skip
"""The class of each engine, in the module of its name or of `_MODULES`; only that which runs is imported."""
_OBSERVER_ERRORS = 10

_MODULES = {
    "containers": "docker.containers",
    "swarm": "docker.swarm",
    "kubernetes": "kubernetes.launcher",
    "slurm": "slurm.engine",
}

logger = logging.getLogger(__name__)


async def run(
    app: App | Deployment | str | Path,
    *,
    engine: str = "local",
    seed: int | None = None,
    overrides: Iterable[str] = (),
    observers: Sequence[Observer] = (),
    verify_messages: bool = False,
    heartbeat_timeout_s: float | None = None,
    on_failure: OnFailure | None = None,
    stop: StopEvent | None = None,
    states: Sequence[str] = ("*/*",),
    on_control: OnControl | None = None,
    workers: int | str | None = None,
    checkpoints: str | Path | None = None,
    checkpoint_every: int | None = None,
    resume: str | Path | None = None,
    tensorboard: str | Path | None = None,
    mlflow: str | None = None,
    wandb: str | None = None,
    offload: Offloading | OffloadPolicy | str | None = None,
    monitor: str | Path | Callable[[NodeLoad], object] | None = None,
    trace: str | Path | None = None,
    min_nodes: int | None = None,
    wait_for_nodes_s: float | None = None,
    run_dir: str | Path | None = None,
) -> History:
    """Run an application to its end and return its history.

    Args:
        app: the application, the path of its file, or what `prepare` made of either.
        engine: where it runs: `local`, all nodes in this process; `sim`, all in virtual time, over a modelled network;
            `processes`, in worker processes on this machine; `containers`, in Docker containers; `swarm`, in
            a Docker swarm; `kubernetes`, in pods, conducted by a Job; `slurm`, in the tasks of a Slurm allocation;
            `nodes`, on nodes started with `rolecall node`. A node of the application may name its own engine, except
            for `sim`, `kubernetes` and `slurm`.
        seed: replaces the seed of the application, or of the resumed run.
        overrides: parameters to override, such as `"rounds=3"`, or limits, such as `"limits.message_bytes=8e9"`.
            Give them again when you resume.
        observers: called with every record (metrics, changes of status, dead letters, log lines) as it arrives. An
            observer's error is logged and does not affect the others; after ten errors it is no longer called. If it
            raises `SystemExit` or `KeyboardInterrupt`, the run stops, saves its results, and raises that again.
        verify_messages: encode and decode every message, as between nodes, and check that nothing changes after it was
            sent.
        heartbeat_timeout_s: a node is lost after this many seconds of silence; replaces the application's,
            which is 90 s by default. The exit of a process is detected at once.
        on_failure: replaces the application's policy for roles that fail or are lost: "rerun", "reassign", "resign" or
            "fail"; see `with_policy`.
        stop: an `Event` of threading, multiprocessing, asyncio or anyio; set it to end the run at its next safe points.
        states: patterns of the roles whose states the history has, such as `"client*/trainer"`; by default all. Those
            of roles with a start call are always included; with `()`, no other state leaves its node.
        on_control: called once, when the nodes have started, with a `ControlHandle` to manage them. It is refused
            on `kubernetes`.
        workers: how many processes or containers are started, which share the nodes: by default one for each core;
            "each" gives every node its own, so that a crash affects only one node.
        checkpoints: a directory for the last and the best checkpoint and model; see `engines.recovery.checkpoints`.
            They are written during the run, and once more at its end. Those of an earlier run are moved to a
            directory in it, `earlier`, unless this one resumes from them; only the last of these is kept.
        checkpoint_every: the number of rounds from one checkpoint to the next; by default about one per minute.
        resume: a checkpoint to resume from: "last", "best" or "failed" of the directory `checkpoints`, another such
            directory, or a file in it. If there is none yet, "last" starts from scratch. The history includes the
            metrics up to the checkpoint; observers get only new ones.
        tensorboard: a directory for TensorBoard, in which each run gets a subdirectory.
        mlflow: the address of an MLflow server, or of a database: "sqlite:///mlflow.db".
        wandb: a project of Weights & Biases.
        offload: move roles off overloaded nodes automatically: a policy or `Offloading` from
            `rolecall.engines.placement`, or a string such as "thresholds" or "shortest-round,dry_run=true".
        monitor: record the load of each node every few seconds: a file to which JSON lines are appended, or a function
            that is called with each `NodeLoad`.
        trace: a directory for `trace.jsonl`, the timeline and traffic of the nodes, which `rolecall trace` exports.
        min_nodes: on the engine `nodes`, start or resume once this many nodes have joined, servers included; the others
            may join later. Nodes that the run cannot do without are always awaited.
        wait_for_nodes_s: how long the run then waits for the others, or for more nodes of a pattern; 30 by default.
        run_dir: a new directory for the files that `rolecall run` writes, which the dashboard opens. If it holds an
            earlier run, this one gets `NAME-2`, and so on; see `History.run_dir`. `checkpoints` and `trace` default
            to it.

    Raises:
        ConfigError: the application is invalid.
        ApplicationFailed: a role failed; its error is the cause. `history` holds the results so far.
    """
    require_no_import()
    check_arguments(
        app=app, engine=engine, verify_messages=verify_messages, heartbeat_timeout_s=heartbeat_timeout_s, stop=stop,
        on_control=on_control, checkpoints=checkpoints, checkpoint_every=checkpoint_every, resume=resume,
        tensorboard=tensorboard, mlflow=mlflow, wandb=wandb, monitor=monitor, trace=trace, min_nodes=min_nodes,
        wait_for_nodes_s=wait_for_nodes_s, run_dir=run_dir,
    )  # fmt: skip
    overrides, states = check_list("overrides", overrides), check_list("states", states)
    observers = check_list("observers", observers)
    checkpoint_every = None if checkpoint_every is None else int(checkpoint_every)  # numpy's cannot be sent
    require_engine(engine)
    is_submitted = engine == "kubernetes" and not IN_CONDUCTOR_POD.get()
    if is_submitted and on_control is not None:
        hint = "Use `observers` and `stop`, or the commands, which find the run with `rolecall ps k8s:`"
        raise ConfigError("on_control", "on Kubernetes, the control handle is in the conductor's pod", hint=hint)
    is_requeued = False
    if engine == "slurm":
        from rolecall.engines.launchers.slurm.requeuing import choose_checkpoint, count_restarts

        is_requeued = count_restarts() > 0  # rounds before the first checkpoint have spent privacy too
        resume = await anyio.to_thread.run_sync(choose_checkpoint, resume, checkpoints)
    if is_resuming := resume is not None:
        resume = await run_in_thread(to_resume, resume, checkpoints)
    if resume is not None and seed is None and not isinstance(app, Deployment):
        seed = await run_in_thread(seed_of, resume, checkpoints)
        if isinstance(app, App):
            warn_of_replaced_seed(app, seed)
    if isinstance(app, Deployment) and seed is None and heartbeat_timeout_s is None and not (overrides or on_failure):
        deployed = app
    else:
        app = app.app if isinstance(app, Deployment) else app
        deployed = await run_in_thread(prepare, app, overrides, seed, heartbeat_timeout_s, on_failure)
    is_script = deployed is not app  # commands prepare their applications
    check_membership(deployed.app, engine, min_nodes, wait_for_nodes_s)
    if resume is not None and list_templates(deployed.app):
        deployed = await run_in_thread(_admit_resumed, deployed, resume, checkpoints)
    given_engine = engine
    engine, options = engine_for(deployed.app, engine, workers)
    if engine not in ("local", "sim") and (line := script_line()) is not None:
        await run_in_thread(_require_importable, deployed.app, engine, line)

    exits: list[BaseException] = []

    async def execute(checkpoints: str | Path | None, default_trace: Path | None, *recorders: Observer) -> History:
        nonlocal deployed
        trace_dir = trace if trace is not None else default_trace
        kept = await anyio.to_thread.run_sync(checkpoints_for, deployed, checkpoints, checkpoint_every, resume)
        if kept is not None:
            await anyio.to_thread.run_sync(kept.open_ledger, deployed, is_resuming or is_requeued)
            deployed = await anyio.to_thread.run_sync(restore_layers, deployed, kept)

        def exit_later(error: BaseException) -> None:
            exits.append(error)
            (state.stop_request or state.stop).set()

        state = RunState(
            deployed,
            [*recorders, *(_Guarded(observer, exit_later) for observer in observers)],
            verify_messages=verify_messages,
            stop=anyio.Event(),
            states=states,
            checkpoints=kept,
            is_script=is_script,
            min_nodes=min_nodes,
            wait_for_nodes_s=wait_for_nodes_s,
        )
        for pattern in state.states:
            check_target(pattern, RoleId("run/states"), "states")
        places = {"tensorboard": tensorboard, "mlflow": mlflow, "wandb": wandb}
        is_stopped = (lambda: False) if stop is None else stop.is_set
        if is_submitted:
            from rolecall.engines.launchers.kubernetes.submitting import run_as_job

            async def submit(trackers: list[Observer]) -> History:
                state.observers.extend(trackers)
                state.trackers = trackers
                with follow_stop(stop, state.observers) as state.stop:
                    return await run_as_job(state, workers, offload, monitor, trace_dir)

            return await tracked(deployed.app, places, submit, is_stopped)

        controls = on_control
        if offload is not None or monitor is not None:
            from rolecall.engines.placement.planner import add_placement

            controls = await anyio.to_thread.run_sync(add_placement, on_control, state.app, offload, monitor)

        async def body(trackers: list[Observer]) -> History:
            state.observers.extend(trackers)
            state.trackers = trackers
            is_watched = bool(state.observers) or on_control is not None
            has_deadline = any(role.options.get("deadline_s") for role in deployed.samples())  # a test would use it up
            state.may_work_ahead = engine != "sim" and not is_watched and not has_deadline
            state.has_several_processes = engine not in ("local", "sim")
            earlier_s = kept.earlier_metrics[-1].time_s if kept is not None and kept.earlier_metrics else 0.0
            async with record_trace(trace_dir, deployed.app, engine, earlier_s) as state.cache.trace:
                with follow_stop(stop, state.observers) as state.stop:
                    return await _run(state, engine, controls, options)

        return await tracked(deployed.app, places, body, is_stopped)

    if run_dir is None:
        return _exit_or_return(exits, await execute(checkpoints, None))
    from rolecall.engines.recording import record_script
    from rolecall.observe.run_directory import RunOptions

    recorded = RunOptions(
        application=None if isinstance(app, App | Deployment) else os.fspath(app),
        engine=given_engine,
        overrides=list(map(str, overrides)),
        heartbeat_timeout_s=None if heartbeat_timeout_s is None else float(heartbeat_timeout_s),
        on_failure=on_failure,
        workers=None if workers is None else str(workers),
        checkpoint_every=checkpoint_every,
        tensorboard=None if tensorboard is None else os.fspath(tensorboard),
        mlflow=None if mlflow is None else os.fspath(mlflow),
        wandb=wandb,
        check=bool(verify_messages),
        offload=offload if isinstance(offload, str) else None,
        has_offload_object=offload is not None and not isinstance(offload, str),
        monitor=monitor is not None,
        min_nodes=None if min_nodes is None else int(min_nodes),
        wait_for_nodes_s=None if wait_for_nodes_s is None else float(wait_for_nodes_s),
    )
    return _exit_or_return(exits, await record_script(execute, deployed, Path(run_dir), recorded, checkpoints, resume))


def _exit_or_return(exits: list[BaseException], history: History) -> History:
    if exits:
        raise ProgramExit(first.code) if isinstance(first := exits[0], SystemExit) else first
    return history


def check_membership(app: App, engine: str, min_nodes: int | None, wait_for_nodes_s: float | None) -> None:
    """Raise `ConfigError` if a name pattern or these options have no meaning on an engine."""

    def is_standing(node: str) -> bool:
        return engine != "sim" and (app.nodes[node].engine or engine) == "nodes"

    patterns = list_templates(app)
    for template, pattern in patterns.items():
        if not is_standing(template):
            problem = f"{pattern!r} admits nodes that join by themselves, which only those of the engine `nodes` do"
            raise app.source.error(("nodes", template), problem, "Use that engine, or list the nodes' names")
    if min_nodes is not None and not any(map(is_standing, app.nodes)):
        raise ConfigError("min_nodes", f"the engine {engine!r} starts all nodes itself", hint="Use the engine `nodes`")
    if wait_for_nodes_s is not None and min_nodes is None and not patterns:
        problem = "it has no effect, since the run waits for all of its nodes"
        raise ConfigError("wait_for_nodes_s", problem, hint="Give min_nodes (--min-nodes) too")


def _admit_resumed(deployed: Deployment, resume: str | Path, directory: str | Path | None) -> Deployment:
    return admit_saved(deployed, read_checkpoint(find_checkpoint(resume, directory)).roles)


def engine_for(app: App, engine: str, workers: int | str | None) -> tuple[str, dict[str, Any]]:
    """Return the engine that runs an application whose nodes may name their own, and its options."""
    given = engine
    if engine != "sim" and (named := {each or given for each in set(map(attrgetter("engine"), app.nodes.values()))}):
        if cluster := min(named & (_CLUSTERS - {given}), default=None):
            node = next(name for name, spec in app.nodes.items() if spec.engine == cluster)
            hint = f"Remove its key `engine`, and run with --engine {cluster}"
            raise ConfigError(f"node {node!r}", f"the engine {cluster!r} runs only whole applications", hint=hint)
        engine = named.pop() if len(named) == 1 else "mixed"
    if given in _CLUSTERS and engine != given:
        raise ConfigError(f"engine {given}", "some nodes name an engine of their own", hint="Remove their key `engine`")
    if workers is not None:
        _check_workers(workers, engine)
    options: dict[str, Any] = {"workers": workers} if engine in _WITH_WORKERS else {}
    if engine == "mixed":
        options["places"] = {name: node.engine or given for name, node in app.nodes.items()}
    return engine, options


async def _run(state: RunState, engine: str, on_control: OnControl | None, options: dict[str, Any]) -> History:
    """Run an application on an engine; also a run that fails leaves its history, in the error."""
    began, metrics = time.perf_counter(), list[Metric]()

    unsaved: list[DeadLetter] = []

    def collect(record: Record) -> None:
        if isinstance(record, Metric):
            metrics.append(record)
        elif isinstance(record, DeadLetter) and record.kind == "element":
            unsaved.append(record)

    def history(result: RunResult) -> History:
        ordered, sent_bytes = state.repeats.settle(metrics, state.sent_bytes)
        if state.trackers and len(ordered) < len(metrics):
            text = "the run ended before it had repeated all rounds. Trackers still show the later, abandoned ones"
            state.warn_once(state.conductor.home, text)
        kept = state.checkpoints
        earlier = [] if kept is None else kept.earlier_metrics
        logged = [*earlier, *continue_time(ordered, earlier)]
        made = history_of(state.app, result, logged, time.perf_counter() - began, sent_bytes)
        if kept is not None and kept.resumed is not None:
            made.resumed_round = kept.resumed.round
        return made

    state.observers.insert(0, collect)
    if (named := read_main_metric(state.app)) is not None:
        state.observers.append(MissingMetricWatch(named.name, state.deployed))
    try:
        found = importlib.import_module(f"rolecall.engines.launchers.{_MODULES.get(engine, engine)}")
        engine_class = getattr(found, ENGINES.get(engine, "MixedEngine"))
        ended = await engine_class(state, on_control, **options).run()
        if unsaved:
            raise leaving(describe_failed_save(unsaved[0]), ended)
        finished = history(ended)
        ended.release()
        return finished
    except ApplicationFailed as failure:
        result = left_by(failure)
        if result is not None:
            failure.history = history(result)
        for cause in causes(failure) if state.is_script else ():
            cause.__traceback__ = shorten_traceback(cause, is_expected=isinstance(cause, RolecallError))
        raise
    except OSError as error:
        if is_exhausted(error):
            raise out_of_descriptors(f"engine {engine}") from error
        raise
    finally:
        state.cache.clear()
        if state.is_script:
            forget_warnings()  # or the next run would look as if the cause were gone
        state.best = None
        if (training := sys.modules.get("rolecall.learn.pytorch.training")) is not None:
            training.give_back_threads()
            sys.modules["rolecall.learn.pytorch.drawing"].forget_turns()
        if (residence := sys.modules.get("rolecall.learn.pytorch.residence")) is not None:
            residence.release_all()


def _check_workers(workers: int | str, engine: str) -> None:
    """Raise `ConfigError` for a number of workers that cannot be, or an engine that has none."""
    if engine not in _WITH_WORKERS:
        raise ConfigError("workers", f"the engine {engine!r} does not start workers", hint="Use engine='processes'")
    if workers != "each" and (not isinstance(workers, int) or isinstance(workers, bool) or workers < 1):
        raise ConfigError("workers", f"it is {workers!r}", hint='Give 1 or more, or "each" for a process for each node')


def require_engine(name: str) -> None:
    """Raise `ConfigError` unless there is an engine of this name, which can run here."""
    if name not in ENGINES:
        problem = f"there is no engine {name!r}.{nearest(name, ENGINES)}"
        raise ConfigError("engine", problem, hint=f"Engines: {', '.join(ENGINES)}")
    if name == "slurm":
        from rolecall.engines.launchers.slurm.allocation import read_allocation

        read_allocation(os.environ)


class _Guarded:
    """An observer whose errors and edits reach neither the run nor what the other observers are told."""

    def __init__(self, observer: Observer, on_exit: Callable[[BaseException], None]) -> None:
        self._observer, self._on_exit, self._errors = observer, on_exit, 0

    def __call__(self, record: Record) -> None:
        if self._errors >= _OBSERVER_ERRORS:
            return
        if isinstance(record, Metric):
            record = Metric(record.time_s, record.role, dict(record.values))
        try:
            self._observer(record)
        except Exception:
            self._errors += 1
            last = "; it is no longer called" if self._errors == _OBSERVER_ERRORS else ""
            logger.exception("the observer %r failed at %r%s", self._observer, record, last)
        except BaseException as error:  # it would else end the role or the link whose record this is
            self._errors = _OBSERVER_ERRORS
            self._on_exit(error)


def run_sync(app: App | Deployment | str | Path, *, stop: StopEvent | None = None, **options: Any) -> History:
    """Run an application and wait for its end, from synchronous code such as a script or a notebook; see `run`.

    Ctrl-C, or a notebook's "interrupt", stops the run gracefully: the history has the status "stopped" and the results
    so far. A second one aborts the run and raises KeyboardInterrupt.

    Ctrl-C also sets `stop`. To use one event for several runs, take a `threading.Event`: each run has its own loop.

    Inside a running event loop, as in a notebook, the run gets its own thread and loop.
    """
    check_arguments(stop=stop)
    if stop is not None and stop.is_set():
        logger.warning("stop: the event is already set, as by an earlier Ctrl-C, so the run ends at once. Clear it.")
    is_default = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    signals = [signal.SIGINT] if is_default else []  # a program that handles Ctrl-C by itself goes on doing so
    try:
        with Interrupts(_notify, signals=signals, stop=cast("anyio.Event | None", stop)) as interrupts:
            main = functools.partial(interrupts.run, lambda stop: run(app, stop=stop, **options))
            return run_aside(run_on_loop, main) if asyncio._get_running_loop() is not None else run_on_loop(main)
    except Aborted:
        raise KeyboardInterrupt from None
    except ConfigError as error:
        error.__traceback__ = None  # what was called on the way says nothing about a configuration
        raise
    except ApplicationFailed as failure:
        failure.__traceback__ = None  # nor about the failure of a role, whose cause has the frames that count
        raise


def _notify(text: str) -> None:
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()


def prepare(
    app: App | str | Path,
    overrides: Iterable[str],
    seed: int | None,
    heartbeat_timeout_s: float | None = None,
    on_failure: OnFailure | None = None,
) -> Deployment:
    """Load, expand, validate and import an application; reads files, so not on the event loop."""
    loaded = app if isinstance(app, App) else load(app)
    if heartbeat_timeout_s is not None:
        loaded = with_fields(loaded, heartbeat_timeout_s=heartbeat_timeout_s)
    if on_failure is not None:
        loaded = with_policy(loaded, on_failure)
    expanded = expand(loaded, overrides, seed=seed)
    validate(expanded)
    return deployment(seed_models(expanded))


def _require_importable(app: App, engine: str, line: int) -> None:
    """Raise `ConfigError` if other processes would start this run, in that line of a script, by importing its roles."""
    if script() in modules(written(fold_population(app))):
        require_guarded(line, engine)
