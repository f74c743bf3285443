"""`rolecall compare`: several architectures, or variations of one, on the same work."""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from rolecall.architectures import CATALOGUE
from rolecall.cli.data import use_data_dir
from rolecall.cli.options import DataDir, Debug, FormatOption, command, notify
from rolecall.core.errors import ConfigError
from rolecall.core.scores import MEASURES, MainMetric
from rolecall.observe.events import Format
from rolecall.observe.failures import ExitCode

if TYPE_CHECKING:
    from rolecall.comparing.comparison import Amount, RunSpec
    from rolecall.comparing.workload import Workload

_EACH = 1_000
_SEEDS_MAX = 1_000
_COSTS = {"samples": "samples", "time": "time_s", "bytes": "bytes", "messages": "messages"}
_AXES = {"rounds": "round", **_COSTS}


def compare(
    names: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME",
            help="Architectures (see rolecall demo --list), all, or builders of your own: module:function or file.py. "
            "LABEL=NAME sets the label of one.",
        ),
    ],
    dataset: Annotated[
        str, typer.Option("--dataset", metavar="NAME", help="The dataset; see rolecall data list.")
    ] = "fashion-mnist",
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            metavar="NAME",
            help="mlp, lenet5 or cnn; or your own, as module:Class. Default: cnn if the data suits it, else mlp.",
        ),
    ] = None,
    clients: Annotated[int, typer.Option("--clients", metavar="N", min=2, help="Number of nodes with data.")] = 10,
    partition: Annotated[
        str | None,
        typer.Option("--partition", metavar="HOW", help="Partition of the data: iid, dirichlet(0.1), shards(2), ..."),
    ] = None,
    each: Annotated[
        int | None,
        typer.Option(
            "--each",
            metavar="N",
            min=1,
            help=f"Without --partition: N random samples per client. Default: {_EACH:,}, or an equal split if fewer.",
        ),
    ] = None,
    samples: Annotated[
        int | None, typer.Option("--samples", metavar="N", min=1, help="Budget of a run: samples read in training.")
    ] = None,
    seconds: Annotated[
        float | None, typer.Option("--seconds", metavar="X", help="Budget of a run: virtual seconds.")
    ] = None,
    sent: Annotated[
        float | None, typer.Option("--bytes", metavar="X", help="Budget of a run: bytes sent, such as 5e6.")
    ] = None,
    rounds: Annotated[
        int | None,
        typer.Option(
            "--rounds", metavar="N", min=1, help="Budget of a run: N times --share of all samples. Default: 200."
        ),
    ] = None,
    share: Annotated[
        float | None,
        typer.Option("--share", metavar="X", min=0.0, max=1.0, help="Fraction of all samples per round. Default: 0.4."),
    ] = None,
    seeds: Annotated[
        str, typer.Option("--seeds", metavar="N|LIST", help="Number of seeds (0, 1, ...), or a list: 3,5 (one: 3,).")
    ] = "3",
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="[NAME:]KEY=VALUE", help="Set a parameter or an option, for all or for NAME."),
    ] = None,
    vary: Annotated[
        list[str] | None,
        typer.Option("--vary", metavar="[NAME:]KEY=V1,V2,...", help="Sweep an option over these values; repeatable."),
    ] = None,
    best: Annotated[
        str | None,
        typer.Option(
            "--best",
            metavar="BY",
            help="Show each contender's best setting: by accuracy, loss, the name of --main-metric, or cost to "
            "--target in time, bytes, messages, samples. Implies --keep-going.",
        ),
    ] = None,
    keep_going: Annotated[
        bool, typer.Option("--keep-going", show_default=False, help="Continue after a run that fails or diverges.")
    ] = False,
    target: Annotated[
        float | None,
        typer.Option("--target", metavar="X", help="Report the cost of reaching this value of the main metric."),
    ] = None,
    stop_at_target: Annotated[
        bool, typer.Option("--stop-at-target", show_default=False, help="End each run once it reaches --target.")
    ] = False,
    lr: Annotated[
        float | None, typer.Option("--lr", metavar="X", help="Learning rate. Default: the model's own, or 0.1.")
    ] = None,
    batch_size: Annotated[
        int | None, typer.Option("--batch-size", metavar="N", min=1, help="Batch size. Default: 32.")
    ] = None,
    tuned: Annotated[
        bool,
        typer.Option(
            "--tuned",
            show_default=False,
            help="Give each contender the learning rate and other settings of its demo, or of its builder.",
        ),
    ] = False,
    device: Annotated[
        str,
        typer.Option("--device", "--devices", metavar="NAME", help="The clients' device, a mix, or a list: 1,1,0.2."),
    ] = "edge",
    network: Annotated[
        str, typer.Option("--network", metavar="NAME", help="The clients' network link, a mix, or a list.")
    ] = "wifi",
    server_network: Annotated[
        str | None, typer.Option("--server-network", metavar="NAME", help="The servers' network link; lan by default.")
    ] = None,
    points: Annotated[int, typer.Option("--points", metavar="N", min=1, help="Evaluations per run.")] = 20,
    test_samples: Annotated[
        int, typer.Option("--test-samples", metavar="N", min=1, help="Samples per evaluation; the last one uses all.")
    ] = 2000,
    jobs: Annotated[int, typer.Option("--jobs", metavar="N", min=1, max=64, help="Number of concurrent runs.")] = 1,
    out: Annotated[Path, typer.Option("--out", metavar="DIR", help="Directory for the results.")] = Path("compare"),
    over: Annotated[
        str, typer.Option("--over", metavar="AXES", help="Axes of the figure: rounds, samples, time, bytes, messages.")
    ] = "samples,time,bytes",
    log: Annotated[str, typer.Option("--log", metavar="AXES", help="Axes with a logarithmic scale.")] = "",
    spread: Annotated[
        str, typer.Option("--spread", metavar="HOW", help="The band over the seeds: range, std or none.")
    ] = "range",
    plots: Annotated[
        list[Path] | None, typer.Option("--plot", metavar="FILE", help="Also save the curves as .png, .pdf or .svg.")
    ] = None,
    summary_plots: Annotated[
        list[Path] | None,
        typer.Option("--plot-summary", metavar="FILE", help="Save a figure with one row for each contender."),
    ] = None,
    format: FormatOption = Format.TEXT,
    data_dir: DataDir = None,
    debug: Debug = False,
    main_metric: Annotated[
        str | None,
        typer.Option(
            "--main-metric", metavar="METRIC", help="What to compare by, such as 'max f1'. Default: accuracy."
        ),
    ] = None,
) -> None:
    """Compare architectures on the same data, seeds, devices and budget.

    They run in virtual time. The results are a table, and a figure in --out of the main metric over samples, time and
    bytes. Results are kept there: the same command resumes where it was stopped.

    Example:  rolecall compare fedavg etree gossip --dataset digits --model mlp --partition iid --rounds 20
    """
    from msgspec import structs

    from rolecall.architectures.base.families.model_checks import has_own_lr
    from rolecall.comparing.api import check_measuring, check_target, choose_budget, warn_of_sampled_target
    from rolecall.comparing.comparison import Amount
    from rolecall.comparing.plots import require_format
    from rolecall.comparing.runner import ComparisonRunner, ReportSettings
    from rolecall.comparing.workload import Workload, model_for, model_of, total_samples
    from rolecall.learn.data.loading import load

    with command(format, debug) as printer:
        use_data_dir(data_dir)
        check_measuring(points, test_samples, target, stop_at_target)
        axes = [_choose("--over", name, _AXES) for name in over.split(",")]
        main = "accuracy" if main_metric is None else MainMetric.parse(main_metric, "--main-metric").name
        shown = {name: axis for name, axis in _AXES.items() if axis in axes} | {main: main}
        criteria = {name: name for name in (*MEASURES, main)} | _COSTS
        report = ReportSettings(
            target=target,
            best=None if best is None else _choose("--best", best, criteria),
            keep_going=keep_going or best is not None,
            over=axes,
            log=[_choose("--log", name, shown) for name in log.split(",") if name],
            spread=_choose("--spread", spread, {"range": "range", "std": "std", "none": None}),
            plots=plots or (),
            summary_plots=summary_plots or (),
        )
        if report.best in _COSTS.values() and target is None:
            raise ConfigError(f"--best {best}", f"this is the cost to a target {main}", hint="Give --target")
        for path in (*report.plots, *report.summary_plots):
            require_format(path)
        if partition is None:
            size = each if each is not None else max(1, min(_EACH, len(load(dataset)) // clients))
            partition = f"sizes({','.join([str(size)] * clients)})"
        work = Workload(
            dataset=dataset,
            model=model_for(dataset) if model is None else model,
            clients=clients,
            partition=partition,
            device=device,
            network=network,
            server_network=server_network,
            lr=0.1 if lr is None and not tuned else lr,
            batch_size=32 if batch_size is None and not tuned else batch_size,
            tuned=tuned,
        )
        if lr is None and has_own_lr(model_of(work)):
            work = structs.replace(work, lr=None)
        if rounds is not None or share is not None or (samples, seconds, sent) == (None, None, None):
            if (samples, seconds, sent) != (None, None, None):
                hint = "Give one of --rounds, --samples, --seconds and --bytes"
                raise ConfigError("rolecall compare", "there are several budgets", hint=hint)
            samples = max(1, round((rounds or 200) * (0.4 if share is None else share) * total_samples(work)))
        unit, budget = choose_budget({"samples": samples, "time_s": seconds, "bytes": sent}, dataset)
        amount = Amount(
            budget=budget,
            every=-(-budget // points) if unit == "samples" else budget / points,
            test_samples=test_samples,
            unit=unit,
            stop_at=target if stop_at_target else None,
        )
        specs = run_specs(names, overrides or [], vary or [], seeds_of(seeds), work, amount, main_metric)
        check_target(target, specs[0].main_metric or "max accuracy")  # named datasets have classes
        if not specs[0].amount.on_clients:
            warn_of_sampled_target(target, test_samples, dataset)
        stopped = ComparisonRunner(specs, out, jobs, printer, report, notify).run()
        raise typer.Exit(int(ExitCode.STOPPED if stopped else ExitCode.OK))


def _choose(flag: str, name: str, known: Mapping[str, Any]) -> Any:
    if name.strip() not in known and name.strip() not in known.values():
        raise ConfigError(f"{flag} {name}", f"found {name!r}, expected one of {', '.join(known)}")
    return known.get(name.strip(), name.strip())


def run_specs(
    names: Sequence[str],
    overrides: Sequence[str],
    vary: Sequence[str],
    seeds: Sequence[int],
    work: Workload,
    amount: Amount,
    main_metric: str | None = None,
) -> list[RunSpec]:
    """Return all runs, those of the first seed first; raise `ConfigError` for an application that is not valid."""
    from msgspec import structs

    from rolecall.comparing.api import check_plan
    from rolecall.comparing.comparison import RunSpec
    from rolecall.comparing.contenders import OptionText
    from rolecall.comparing.planning import Variant, plan_variants
    from rolecall.comparing.workload import contender_for, read_overrides, shared_work

    builders = _name_builders(names)
    contenders = [contender_for(name, builder, work) for name, builder in builders.items()]
    swept: dict[str, list[OptionText]] = {}
    for text in vary:
        key, _, values = text.partition("=")
        if not key.strip() or not all(split_values(values)):
            raise ConfigError(f"--vary {text}", "expected KEY=V1,V2", hint="As in --vary fraction=0.1,0.4")
        swept[key.strip()] = list(dict.fromkeys([*swept.get(key.strip(), ()), *map(OptionText, split_values(values))]))
    shared = shared_work(work)
    variants = plan_variants(contenders, shared, read_overrides(overrides), swept)

    def specify(variant: Variant, seed: int, on_clients: bool = False) -> RunSpec:
        return RunSpec(
            label=variant.label,
            architecture=builders[variant.contender.name],
            overrides=tuple(f"{key}={value}" for key, value in variant.options.items()),
            seed=seed,
            work=work,
            amount=structs.replace(amount, on_clients=on_clients),
            contender=variant.contender.name,
            varied=tuple(variant.varied),
            unprotected=variant.unprotected,
            main_metric=main_metric,
        )

    by_bytes = amount.unit == "bytes" and amount.stop_at is None
    on_clients, main_metric = check_plan(
        variants, seeds, shared, lambda variant: specify(variant, seeds[0]).app(), ends_by_bytes=by_bytes
    )
    return [specify(variant, seed, on_clients) for seed in seeds for variant in variants]


def _is_personalized(name: str) -> bool:
    builder = importlib.import_module(f"rolecall.architectures.{CATALOGUE[name].module}").app
    return bool(getattr(builder.architecture.roles["trainer"], "has_personal_model", False))


def _name_builders(names: Sequence[str]) -> dict[str, str]:
    """Return the builder of each contender, by its name."""
    builders: dict[str, str] = {}
    # A personalized architecture would change what all are tested on.
    shared = [name for name in CATALOGUE if "all" in names and not _is_personalized(name)]
    for text in (each for name in names for each in (shared if name == "all" else [name])):
        name, equals, builder = text.partition("=")
        if builders.setdefault(name, builder if equals else name) != (builder if equals else name):
            raise ConfigError(f"rolecall compare {text}", f"two contenders are called {name!r}")
    return builders


def split_values(text: str) -> list[str]:
    """Split a text at the commas outside of brackets and quotation marks."""
    values = [""]
    depth = 0
    quote = None
    for character in text:
        if quote is not None:
            quote = None if character == quote else quote
        elif character in "'\"" and (depth or not values[-1].strip()):
            quote = character
        elif character in "([{)]}":
            depth += 1 if character in "([{" else -1
        elif character == "," and depth <= 0:
            values.append("")
            continue
        values[-1] += character
    return [value.strip() for value in values]


def seeds_of(text: str) -> list[int]:
    """Return seeds, given as a number of them or as a list."""
    parts = [part.strip() for part in text.split(",") if part.strip()]
    if not parts or not all(part.isdecimal() and len(part) <= 18 for part in parts):
        raise ConfigError(f"--seeds {text}", "expected a count or a list", hint="As in --seeds 3 or --seeds 3,5")
    seeds = list(dict.fromkeys(map(int, parts))) if "," in text else list(range(min(int(parts[0]), _SEEDS_MAX + 1)))
    if not 0 < len(seeds) <= _SEEDS_MAX:
        raise ConfigError(f"--seeds {text}", f"found {len(seeds)} seeds", hint=f"Give 1 to {_SEEDS_MAX:,}")
    return seeds
