"""`rolecall run`, `demo` and `replay`: run an application file, a packaged application, or a former run again."""

from __future__ import annotations

import json
import os
import re
import sys
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

import msgspec
import typer

from rolecall.architectures import CATALOGUE
from rolecall.cli import options as shared
from rolecall.cli.dashboard import DashboardOption, attach_dashboard
from rolecall.core.errors import ConfigError
from rolecall.core.privacy_account import EPSILON_METRICS
from rolecall.observe.events import EventStream, Format

if TYPE_CHECKING:
    from rolecall.app.spec import App
    from rolecall.cli.last_run import LastRun
    from rolecall.observe.run_directory import RunOptions

Application: TypeAlias = Annotated[
    Path | None, typer.Argument(metavar="APP", help="An application: app.yaml, or a Python file that defines `app`.")
]
Engine: TypeAlias = Annotated[
    str,
    typer.Option(
        "--engine",
        metavar="NAME",
        help="Where the nodes run. local: in this process; sim: in virtual time; "
        "processes: in worker processes; containers, swarm: in Docker containers; "
        "kubernetes: in pods; slurm: in the tasks of a Slurm allocation; nodes: on nodes started with rolecall node.",
    ),
]
Workers: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--workers",
        metavar="N|each",
        help="Number of worker processes or containers (by default one for each core), or of pods. "
        "each: one for each node.",
    ),
]
Overrides: TypeAlias = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="KEY=VALUE", help="Override a parameter of the application, such as rounds=3; repeatable."
    ),
]
Check: TypeAlias = Annotated[
    bool,
    typer.Option(
        "--check/--no-check",
        show_default=False,
        help="Encode and decode every message, and find values changed after they were sent. Slower.",
    ),
]
Detached: TypeAlias = Annotated[
    bool,
    typer.Option(
        "--detach",
        "-d",
        show_default=False,
        help="Run in the background; the output goes to output.txt in its run directory. "
        "On Kubernetes, leave the run to its Job.",
    ),
]

CheckpointEvery: TypeAlias = Annotated[
    int | None,
    typer.Option(
        "--checkpoint-every",
        metavar="N",
        min=1,
        help="Save a checkpoint every N rounds; by default about once a minute, and never with the engine sim.",
    ),
]
OnFailure: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--on-failure",
        metavar="POLICY",
        help="What happens to a role that fails or is lost. rerun: restart it from its last snapshot; reassign: "
        "restore it on another node; resign: continue without it; fail: end the run.",
    ),
]
Resume: TypeAlias = Annotated[
    str | None,  # a Path cannot tell ./last from last
    typer.Option(
        "--resume",
        metavar="RUN",
        help="Resume from the last checkpoint of a run: its directory, or runs for the newest. APP and the options of "
        "that run are kept unless given again. last: resume the newest run of APP, or else start one.",
    ),
]
MinNodes: TypeAlias = Annotated[
    int | None,
    typer.Option(
        "--min-nodes",
        metavar="K",
        min=1,
        help="With the engine nodes: start or resume once K nodes have joined, servers included. Others join later.",
    ),
]
WaitForNodes: TypeAlias = Annotated[
    float | None,
    typer.Option(
        "--wait-for-nodes",
        "--wait-for-nodes-s",
        metavar="SECONDS",
        min=0,
        help="How long to wait for more nodes once there are enough; 30 by default.",
    ),
]
TensorBoard: TypeAlias = Annotated[
    str | None, typer.Option("--tensorboard", metavar="DIR", help="Write TensorBoard logs under DIR.")
]
MLflow: TypeAlias = Annotated[
    str | None,
    typer.Option("--mlflow", metavar="URI", help="Log the metrics to an MLflow server, or to sqlite:///mlflow.db."),
]
WandB: TypeAlias = Annotated[
    str | None, typer.Option("--wandb", metavar="PROJECT", help="Log the metrics to a project of Weights & Biases.")
]
Offload: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--offload",
        metavar="POLICY",
        help="Move roles off overloaded nodes: thresholds, least-loaded, shortest-round, module:Class or off. Settings "
        "follow after commas, as in thresholds,high=0.5,dry_run=true.",
    ),
]
Monitor: TypeAlias = Annotated[
    bool, typer.Option("--monitor/--no-monitor", show_default=False, help="Record the load of each node in load.jsonl.")
]
Verbose: TypeAlias = Annotated[
    bool, typer.Option("--verbose", "-v", show_default=False, help="Show all log lines, not only warnings.")
]
Image: TypeAlias = Annotated[
    str | None, typer.Option("--image", metavar="NAME", help="The image of the pods or containers; see rolecall image.")
]
Namespace: TypeAlias = Annotated[
    str | None,
    typer.Option("--namespace", metavar="NAME", help="The Kubernetes namespace; by default that of kubectl."),
]
DryRun: TypeAlias = Annotated[
    bool, typer.Option("--dry-run", show_default=False, help="Print the Kubernetes manifests, and start nothing.")
]
_Starter: TypeAlias = Annotated[int | None, typer.Option("--starter", hidden=True)]
_IN_THIS_PROCESS = ("tensorboard", "mlflow", "wandb", "dashboard")


def run(
    context: typer.Context,
    application: Application = None,
    engine: Engine = "local",
    overrides: Overrides = None,
    seed: shared.Seed = None,
    format: shared.FormatOption = Format.TEXT,
    runs_dir: shared.RunsDir = Path("runs"),
    data_dir: shared.DataDir = None,
    certs: shared.Certs = None,
    secret_file: shared.SecretFile = None,
    listen: shared.Listen = None,
    min_nodes: MinNodes = None,
    wait_for_nodes_s: WaitForNodes = None,
    heartbeat_timeout_s: shared.HeartbeatTimeout = None,
    on_failure: OnFailure = None,
    workers: Workers = None,
    checkpoint_every: CheckpointEvery = None,
    resume: Resume = None,
    tensorboard: TensorBoard = None,
    mlflow: MLflow = None,
    wandb: WandB = None,
    offload: Offload = None,
    monitor: Monitor = False,
    check: Check = False,
    detached: Detached = False,
    dashboard: DashboardOption = False,
    verbose: Verbose = False,
    starter: _Starter = None,
    debug: shared.Debug = False,
    image: Image = None,
    namespace: Namespace = None,
    dry_run: DryRun = False,
) -> None:
    """Run an application, and show its progress and learning curve.

    A new directory under --runs-dir gets the expanded application, its
    metrics, its log, the final and the best model, the curve, and checkpoints
    for --resume.

    Ctrl-C stops the run gracefully; a second one aborts it. Until it ends,
    rolecall ps lists it, and status, logs, call, assign and stop work on it.

    Example:  rolecall run examples/fedavg/app.yaml --set rounds=5 --seed 7
    """
    from rolecall.cli.session import RunSettings, run_application
    from rolecall.cli.targets import is_cluster_id
    from rolecall.observe.run_directory import RunOptions, for_storage

    if "SLURM_RESTART_COUNT" in os.environ:
        from rolecall.cli.last_run import choose_resume

        with shared.report_errors(debug):
            resume = choose_resume(resume, application, runs_dir)
    is_last = resume == "last" and (application is not None or not Path("last").exists())
    if application is None and (resume is None or is_last):
        context.fail("Missing argument 'APP'.")
    if detached and engine != "kubernetes":
        from rolecall.cli.detached import detach

        detach(_without_detach(context), format)
        return
    overrides = [*(overrides or ()), *_container_overrides(image, namespace)]
    options = RunOptions(
        application=_text(application),
        engine=engine,
        overrides=overrides,
        runs_dir=str(runs_dir),
        data_dir=_text(data_dir),
        certs=_text(certs),
        secret_file=_text(secret_file),
        listen=listen,
        heartbeat_timeout_s=heartbeat_timeout_s,
        on_failure=on_failure,
        workers=workers,
        checkpoint_every=checkpoint_every,
        tensorboard=tensorboard,
        mlflow=mlflow,
        wandb=wandb,
        check=check,
        offload=offload,
        monitor=monitor,
        min_nodes=min_nodes,
        wait_for_nodes_s=wait_for_nodes_s,
    )
    file, last = application or Path(), None
    if (source := _path(resume)) is not None:
        with shared.report_errors(debug, *([EventStream(sys.stdout).failed] if format is Format.JSONL else [])):
            if is_cluster_id(str(resume)):
                hint = f"Run `rolecall fetch {resume}`, and resume from the directory that it prints"
                raise ConfigError("--resume", "it takes a directory, not the id of a run in a cluster", hint=hint)
            if is_last:
                last, options = _resume_last(file, options, _given(context))
                source = None if last is None else last.checkpoint
            else:
                source = source.absolute() if source == Path("last") else source  # a keyword for the engines
                file, options = _resumed(source, options, _given(context))

    # With a starter, only the resumed run has named the engine.
    detaches_job = options.engine == "kubernetes" and (detached or starter is not None)

    def loaded() -> App:
        from rolecall.cli.resuming import load_with_project

        if starter is not None and options.engine == "slurm" and os.environ.get("ENVIRONMENT") == "BATCH":
            raise ConfigError("--detach", "Slurm ends the run when the batch script ends", hint="Omit it")
        trackers = {name for name in _IN_THIS_PROCESS if getattr(options, name, None)}
        typed = {name for name in _given(context, "ENVIRONMENT") if context.params[name]}
        shared.use_access(_path(options.certs), _path(options.secret_file), options.listen)
        return _check_flags(load_with_project(file), options.engine, typed | trackers, detaches_job=detaches_job)

    settings = RunSettings(
        engine=options.engine,
        overrides=tuple(options.overrides),
        earlier_overrides=len(options.overrides) - len(overrides),
        seed=seed,
        format=format,
        runs_dir=Path(options.runs_dir),
        data_dir=_path(options.data_dir),
        check=options.check,
        heartbeat_timeout_s=options.heartbeat_timeout_s,
        on_failure=options.on_failure,
        workers=int(options.workers) if options.workers and options.workers.isdecimal() else options.workers,
        checkpoint_every=options.checkpoint_every,
        resume=source,
        resumes_last=is_last,
        last_run=last,
        min_nodes=options.min_nodes,
        wait_for_nodes_s=options.wait_for_nodes_s,
        recorded=for_storage(options),
        tensorboard=options.tensorboard or None,
        mlflow=options.mlflow or None,
        wandb=options.wandb or None,
        offload=options.offload,
        monitor=options.monitor,
        debug=debug,
        verbose=verbose,
        dry_run=dry_run,
        detaches_job=detaches_job,
    )
    if starter is not None:
        from rolecall.cli.detached import Starter

        reporting = Starter(starter)
        settings = replace(settings, live=False, on_directory=reporting.on_directory, on_entry=reporting.on_entry)
    own, sys.argv = sys.argv, [options.application or "rolecall"]  # an application file may parse its arguments
    try:
        with attach_dashboard(settings, dashboard, may_monitor="monitor" not in _given(context)) as settings:
            run_application(loaded, settings)
    finally:
        sys.argv = own


def _text(path: Path | None) -> str | None:
    return None if path is None else str(path)


def _path(text: str | None) -> Path | None:
    return None if text is None else Path(text)


def _container_overrides(image: str | None, namespace: str | None) -> list[str]:
    given = {"image": image, "namespace": namespace}
    return [f"containers.{key}={json.dumps(value)}" for key, value in given.items() if value is not None]


def _check_flags(app: App, engine: str, given: set[str], *, detaches_job: bool = False) -> App:
    """Return the application; raise `ConfigError` for a flag that would have no effect on this engine."""
    if engine == "kubernetes":
        refused = dict.fromkeys(
            ("certs", "secret_file", "listen"), ("a run on Kubernetes has its own address and credentials", "Omit it")
        )
        refused["data_dir"] = (
            "pods cannot read this machine's files",
            "Under `containers:`, mount the data with `claims`, and set ROLECALL_DATA in `env`",
        )
        if detaches_job:
            refused |= dict.fromkeys(
                _IN_THIS_PROCESS, ("it needs this process, which ends with --detach", "Omit one of them")
            )
    else:
        refused = dict.fromkeys(
            ("namespace", "dry_run"), (f"the engine {engine!r} does not support it", "Use --engine kubernetes")
        )
        if (
            "image" in given
            and engine not in ("containers", "swarm")
            and not any(node.engine for node in app.nodes.values())
        ):
            refused["image"] = (
                f"the engine {engine!r} starts no containers",
                "Use --engine kubernetes, containers or swarm",
            )
    for name, (problem, hint) in refused.items():
        if name in given:
            raise ConfigError(f"--{name.replace('_', '-')}", problem, hint=hint)
    return app


def _given(context: typer.Context, ignored: str = "") -> set[str]:
    """Return the names of the parameters that the command line or the environment has set, but for one source."""
    sources = {name: context.get_parameter_source(name) for name in context.params}
    return {name for name, source in sources.items() if source is not None and source.name not in ("DEFAULT", ignored)}


def _resume_last(file: Path, options: RunOptions, given: set[str]) -> tuple[LastRun | None, RunOptions]:
    """Return the newest run of an application file, if it has one, and the options that continue it."""
    from rolecall.cli.last_run import find_last_run
    from rolecall.cli.resuming import carry_over

    if (last := find_last_run(file, Path(options.runs_dir), options.engine)) is None:
        shared.notify(f"resume last: {options.runs_dir} has no run of {file} to resume, so a new one starts")
        return None, options
    shared.notify(f"resume last: the newest run of {file} is {last.directory}")
    return last, carry_over(last.options, options, {*given, "runs_dir"})


def _resumed(resume: Path, options: RunOptions, given: set[str]) -> tuple[Path, RunOptions]:
    """Return the application file and the options of a resumed run."""
    from rolecall.cli.resuming import carry_over, has_live_objects, read_project_options
    from rolecall.engines.recovery.checkpoints import find_checkpoint

    directory = find_checkpoint(resume).parent
    earlier = read_project_options(directory)
    merged = options if earlier is None else carry_over(earlier, options, given)
    if options.application is not None:
        return Path(options.application), merged
    saved, has_original = directory / "app.yaml", merged.application is not None and Path(merged.application).exists()
    needs_parameters = not all(override.startswith("containers.") for override in options.overrides)
    if merged.application is not None and not has_original and (needs_parameters or has_live_objects(saved)):
        shared.notify(f"resume: {merged.application}, which that run was started from, is no longer there")
    if not needs_parameters and not (has_original and has_live_objects(saved)):
        return saved, merged
    if merged.application is None or not has_original:
        raise ConfigError(
            f"--set {options.overrides[0]}",
            "the parameters of a run's saved application are already expanded",
            hint="Also give the original application file, as in: rolecall run app.yaml --resume RUN --set rounds=50",
        )
    shared.notify(f"resume: loading {merged.application}. To use another file, name it before --resume")
    return Path(merged.application), merged


def _without_detach(context: typer.Context) -> list[str]:
    """Return the command line of the same run without `--detach`."""
    options, arguments, given = ["run"], ["--"], _given(context)
    for parameter in context.command.params:
        value = context.params.get(parameter.name or "")
        if parameter.name in ("detached", "starter") or parameter.name not in given:
            continue
        if value is False:
            options += parameter.secondary_opts
            continue
        for one in value if isinstance(value, list | tuple) else [value]:
            if parameter.param_type_name == "argument":
                arguments.append(str(one))
            else:
                options.append(parameter.opts[0] if one is True else f"{parameter.opts[0]}={one}")
    return options + arguments


# -------------------------------------------------------------------------------------------------------------- demo

_SEED = 0


def demo(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The demo; see --list.")] = "fedavg",
    show_list: Annotated[bool, typer.Option("--list", show_default=False, help="List the demos and exit.")] = False,
    rounds: Annotated[
        int | None,
        typer.Option("--rounds", metavar="N", min=1, help="Number of rounds; each demo has its own default."),
    ] = None,
    nodes: Annotated[
        int | None,
        typer.Option("--nodes", metavar="N", min=2, help="Number of training nodes; each demo has its own default."),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Set an option of the builder, such as lr=0.1; repeatable."),
    ] = None,
    engine: Engine = "local",
    seed: shared.Seed = _SEED,
    format: shared.FormatOption = Format.TEXT,
    runs_dir: shared.RunsDir = Path("runs"),
    dashboard: DashboardOption = False,
    debug: shared.Debug = False,
    image: Image = None,
    namespace: Namespace = None,
    dry_run: DryRun = False,
) -> None:
    """Train an architecture on real data, offline, within seconds.

    Its results are in a new directory under --runs-dir; rolecall run repeats
    it from the app.yaml there.

    Example:  rolecall demo fedavg --rounds 10 --seed 7
    """
    from rolecall.cli.session import RunSettings, run_application

    if show_list:
        with shared.command(format, debug) as printer:
            for key, one in CATALOGUE.items():
                printer.row("demo", {"name": key, "shows": one.shows}, {"demo": key, "what it shows": one.shows})
        return
    from rolecall.observe.run_directory import RunOptions

    given = [*([] if rounds is None else [f"rounds={rounds}"]), *(overrides or ())]
    given += _container_overrides(image, namespace)
    flags = {flag for flag, value in {"image": image, "namespace": namespace, "dry_run": dry_run}.items() if value}
    settings = RunSettings(
        engine=engine,
        seed=seed,
        format=format,
        runs_dir=runs_dir,
        debug=debug,
        evaluate=True,
        dry_run=dry_run,
        recorded=RunOptions(engine=engine, overrides=given),
    )
    with attach_dashboard(settings, dashboard) as settings:
        run_application(lambda: _check_flags(_packaged(name, nodes, given), engine, flags), settings)


def _packaged(name: str, nodes: int | None, overrides: list[str]) -> App:
    """Return the packaged application of an architecture, with another number of nodes if given."""
    from rolecall.app.expansion import override_limits
    from rolecall.comparing.workload import packaged

    limits = [text for text in overrides if text.lstrip().startswith(("limits.", "containers."))]
    options = [text for text in overrides if text not in limits]
    app = packaged(name, nodes=nodes, overrides=options, where="rolecall demo", what="demo")
    return override_limits(app, limits)[0]


# -------------------------------------------------------------------------------------------------------------- replay

_EVENTS = re.compile(r"digest of events ([0-9a-f]+)")


def replay(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="A run directory written by rolecall run.")],
    format: shared.FormatOption = Format.TEXT,
    runs_dir: shared.RunsDir = Path("runs"),
    data_dir: shared.DataDir = None,
    debug: shared.Debug = False,
) -> None:
    """Repeat a finished run in virtual time, and compare the results.

    A run of the engine sim must repeat its events, metrics and parameters; one
    of another engine its metrics and parameters, unless it depended on the
    order of messages. Differences are printed, and the exit code is 1.

    Example:  rolecall replay runs/20260101-120000-fedavg
    """
    from rolecall.cli.session import RunSettings, run_application

    with shared.report_errors(debug):
        before = _RunFiles(run)
    made: list[Path] = []
    settings = RunSettings(
        engine="sim",
        format=format,
        runs_dir=runs_dir,
        data_dir=data_dir or _path(before.options.data_dir),
        checkpoint_every=before.summary.get("checkpoint_every"),
        has_checkpoints="checkpoint_every" in before.summary,
        resume=before.resumed,
        offload=before.options.offload,
        monitor=before.options.monitor,
        debug=debug,
        on_directory=made.append,
    )
    if before.original is not None:  # which lacks what the command has added
        shared.notify(f"replay: loading {before.original}")
        options, seed = before.options, before.summary.get("seed")
        settings = replace(settings, overrides=tuple(options.overrides), seed=seed, on_failure=options.on_failure)
        settings = replace(settings, heartbeat_timeout_s=options.heartbeat_timeout_s)
    try:
        run_application(before.application, settings)
    except typer.Exit as ended:
        if not made or not (made[0] / "summary.json").exists():
            raise
        differences = before.differences(_RunFiles(made[0]))
        for difference in differences:
            shared.notify(f"replay: {difference}")
        if differences:
            if before.summary.get("epsilon") is not None:
                shared.notify("replay: a private run repeats its noise only if it has a noise_seed")
            shared.notify("replay: another machine or release of PyTorch, NumPy or Python can change the last bits")
            raise typer.Exit(1) from None
        shared.notify(f"replay: as in {run}: {before.summary_line()}")
        if before.summary["status"] == "ok":
            raise ended


class _RunFiles:
    """The results in a run directory."""

    def __init__(self, path: Path) -> None:
        from rolecall.cli.resuming import has_live_objects, read_project_options
        from rolecall.observe.run_directory import RESUMED, RunOptions

        self._path = path
        self.options = read_project_options(path) or RunOptions()
        original = _path(self.options.application)
        is_needed = original is not None and original.exists() and has_live_objects(path / "app.yaml")
        self.original = original if is_needed else None
        """The file that the run was started from, if only that can make the objects of its application."""
        self.resumed = path / RESUMED if (path / RESUMED).exists() else None
        try:
            self.summary: dict[str, Any] = msgspec.json.decode((path / "summary.json").read_bytes())
            self._metrics = [msgspec.json.decode(line) for line in (path / "metrics.jsonl").read_bytes().splitlines()]
            self._events = _EVENTS.findall((path / "log.txt").read_text(encoding="utf-8"))
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigError(
                str(path), f"this is not the directory of a finished run ({error})",
                hint="Name one of those under runs/, such as runs/20260101-120000-fedavg",
            ) from None  # fmt: skip

    def application(self) -> App:
        """Return the expanded application, or the original one."""
        from rolecall.cli.resuming import load_with_project

        return load_with_project(self.original or self._path / "app.yaml")

    def summary_line(self) -> str:
        """Return the results in one line."""
        return f"{self.summary['status']}, {len(self._metrics)} metrics, parameters {self.summary.get('digest')}"

    def differences(self, again: _RunFiles) -> list[str]:
        """Describe the differences to another run, the most important first."""
        found = []
        for name in ("status", "error", "digest"):
            one, other = self.summary.get(name), again.summary.get(name)
            if one != other:
                found.append(f"{name}: it was {one!r}, and is {other!r}")
        if (first := self._first_metric(again)) is not None:
            found.append(first)
        has_spent_more = self.resumed and any("epsilon" in metric for metric in self._metrics)  # events include it
        if self._events and self._events != again._events and not has_spent_more:
            found.append(f"the events differ: their digest was {self._events[-1]}, and is {again._events[-1:]}")
        return found

    def _first_metric(self, again: _RunFiles) -> str | None:
        timed = self.summary.get("engine") == "sim"
        pairs = zip_longest(_comparable(self._metrics, timed), _comparable(again._metrics, timed))
        # Each resume adds to one privacy account.
        ignored = dict.fromkeys(EPSILON_METRICS) if self.resumed else {}
        for number, (one, other) in enumerate(pairs, 1):
            if (one or {}) | ignored != (other or {}) | ignored:
                return f"metric {number} differs: it was {one}, and is {other}"
        return None


def _comparable(metrics: list[dict[str, Any]], timed: bool) -> list[dict[str, Any]]:
    """Return metrics without real times, which differ between runs, in an order that does not depend on them."""
    if timed:
        return metrics
    bare = [{name: value for name, value in metric.items() if name != "time_s"} for metric in metrics]
    return sorted(bare, key=lambda metric: str(metric["role"]))
