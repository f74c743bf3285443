"""`rc.compare`: run several builders on the same work."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from contextlib import nullcontext
from functools import partial
from numbers import Integral, Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from rolecall.app.resolution import deployment
from rolecall.app.seeding import seed_models
from rolecall.app.spec import App, with_fields
from rolecall.app.validation import validate
from rolecall.architectures.base.families.elements import has_personal_layers, made_model, model_element
from rolecall.comparing.contenders import find_architecture, find_contender
from rolecall.comparing.fingerprints import SharedParts
from rolecall.comparing.measuring import (
    build_element,
    calibrates_noise,
    find_held_out,
    has_noise_seed,
    has_personal_clients,
    has_test_data,
    hold_out_everywhere,
    make_cluster_reader,
    sends_no_model,
    warn_of_other_shapes,
)
from rolecall.comparing.meter import BudgetUnit, Measured, Point, measure
from rolecall.comparing.planning import (
    ENDLESS,
    RUNS_MAX,
    SharedWork,
    Variant,
    build_application,
    describe,
    plan_variants,
    remove_testers,
    warn_of_demo_settings,
)
from rolecall.comparing.points import choose_metric
from rolecall.comparing.recording import ComparedRecording
from rolecall.comparing.results import Comparison
from rolecall.comparing.runs import ComparedRun
from rolecall.core.errors import ApplicationFailed, ConfigError
from rolecall.core.protocols import conforms
from rolecall.core.scores import MainMetric
from rolecall.core.tensors import Tensors
from rolecall.learn import Scorable, load, test_set
from rolecall.learn.data.items import dataset_of
from rolecall.learn.data.loading import about
from rolecall.learn.data.tables import pool_single_table

if TYPE_CHECKING:
    from rolecall.app.hardware import Devices, Networks
    from rolecall.architectures.base.families.elements import AnyData, AnyModel, AnyTest
    from rolecall.learn import Partition

logger = logging.getLogger(__name__)

DEFAULT_PASSES: Final = 20


def compare(
    contenders: Mapping[str, Any] | Sequence[Any],
    model: AnyModel,
    data: AnyData,
    *,
    seeds: int | Iterable[int] = 3,
    vary: Mapping[str, Sequence[Any]] | None = None,
    options: Mapping[str, Mapping[str, Any]] | None = None,
    samples: int | None = None,
    seconds: float | None = None,
    bytes: float | None = None,
    rounds: int | None = None,
    target: float | None = None,
    stop_at_target: bool = False,
    clients: int | None = None,
    partition: Partition = "iid",
    test: AnyTest | None = None,
    devices: Devices = "edge",
    network: Networks = "wifi",
    server_network: str | None = None,
    points: int = 20,
    test_samples: int = 2_000,
    keep_going: bool = False,
    on_run: Callable[[ComparedRun], None] | None = None,
    main_metric: str | None = None,
    keep_models: bool = False,
    run_dir: str | Path | None = None,
    **common: Any,
) -> Comparison:
    """Run several architectures on the same work, in virtual time, and return their results.

    For each seed, all get the same partitions, initial weights, devices, links and budget. If the clients of any
    contender have personal models or layers, or there is no test data, all are measured on the clients' held-out data.

    Args:
        contenders: builders by name, or a list of them. A builder is a function of (model, data, **options) that
            returns an `rc.App`, such as `fedavg.app` or a `functools.partial` of it; `"module:function"`; a Python
            file that defines `app`; or a name in `rolecall demo --list`, which has the settings of that demo.
        model, data, clients, partition, test, devices, network, server_network: as for `fedavg.app`.
        seeds: the number of seeds, which are then 0, 1, ..., or a list of seeds.
        vary: the values of options to sweep, in all combinations. A contender that lacks an option runs without it,
            and `"name:option"` varies it for one contender.
        options: options for single contenders, by their names.
        samples, seconds, bytes, rounds: the budget of each run, at most one of them: samples read in training, virtual
            seconds, bytes sent, or rounds, whose size differs between architectures. By default 20 passes over `data`.
        target: a value of the main metric; the summary reports the time, bytes and messages to reach it.
        stop_at_target: end each run once it has reached the target.
        points: how often a run is tested, which is also how precisely the cost to the target is known.
        test_samples: the size of these tests. The last one uses all test data.
        keep_going: record a run that fails, such as one that diverges in a sweep, instead of raising its error.
        on_run: called with each finished run.
        main_metric: what the table, the target, `best` and the plots follow, such as `"max f1"` or `"min rmse"`. By
            default the one that the contenders name, or else the accuracy, or else the loss.
        keep_models: keep the last models of each run in `ComparedRun.models`.
        run_dir: a directory that gets a run directory for each run, which `rolecall dashboard` opens.
        common: options for all contenders whose builder has them, such as `lr=0.1`. The results mark a contender
            that runs without a common `secure` or `privacy`; for `scaffold`, `fednova` and `qfedavg` it is an error.

    Raises:
        ConfigError: a contender or an option is invalid. All are checked before the first run.
        ApplicationFailed: a run has failed.
    """
    data = pool_single_table(data, clients)
    unit, budget = choose_budget({"samples": samples, "time_s": seconds, "bytes": bytes, "round": rounds}, data)
    check_measuring(points, test_samples, target, stop_at_target)
    has_test = test is not None
    if test is None and isinstance(data, str) and not has_personal_layers(model):
        test = data  # for builders that get it partitioned
    shared: dict[str, Any] = {"partition": partition, "test": test, "devices": devices, "network": network}
    if server_network is not None:
        shared["server_network"] = server_network
    is_list = isinstance(data, Sequence) and not isinstance(data, str)
    shared["clients"] = clients if clients is not None else len(data) if is_list else 10
    work = SharedWork(model=model, data=data, options=shared | ({} if rounds is None else {"rounds": rounds}))
    own = {f"{name}:{key}": value for name, given in (options or {}).items() for key, value in given.items()}
    found = [find_contender(name, given) for name, given in _name_contenders(contenders).items()]
    variants = plan_variants(found, work, {**common, **own}, {key: _listed(of) for key, of in (vary or {}).items()})
    seeds = _list_seeds(seeds)
    on_clients, main_metric = check_plan(
        variants,
        seeds,
        work,
        lambda each: remove_testers(build_application(each, work, seeds[0])),
        has_test=has_test,
        ends_by_bytes=unit == "bytes" and not stop_at_target,
        main_metric=main_metric,
    )
    if not on_clients and test is None and getattr(data, "held_out", None) is None:
        on_clients = not any(has_test_data(build_application(each, work, seeds[0])) for each in variants)
    check_target(target, main_metric)
    if not on_clients:
        warn_of_sampled_target(target, test_samples, test)

    def check_point(point: Point) -> None:
        if point.accuracy is not None:  # only a test shows what the default metric is
            check_target(target, str(choose_metric([point], main_metric)))

    runs: list[ComparedRun] = []
    parts = SharedParts()
    for seed in seeds:
        for variant, name in zip(variants, _unique_labels(variants), strict=True):
            varied = {key: _recorded(value) for key, value in variant.varied.items()}
            run = partial(
                ComparedRun,
                name=name,
                contender=variant.contender.name,
                seed=seed,
                options=varied,
                unprotected=variant.unprotected,
                main_metric=main_metric,
                on_clients=on_clients,
            )
            own_rounds = variant.options.get("rounds", variant.contender.bound.get("rounds", budget))
            amount = own_rounds if unit == "round" else budget
            app = with_fields(build_application(variant, work, seed), main_metric=main_metric)
            models: dict[str, Tensors] = {}
            recording = None if run_dir is None else ComparedRecording(Path(run_dir), name, app, is_first=not runs)
            try:
                with recording or nullcontext(), parts.watch(app):
                    measured = measure_application(
                        app,
                        work,
                        check_point,
                        unit=unit,
                        budget=amount,
                        every=amount / points,
                        test_samples=test_samples,
                        stop_at=target if stop_at_target else None,
                        on_clients=on_clients,
                        on_models=models.update if keep_models or recording else None,
                        recording=recording,
                        label=f"{name}, seed {seed}",
                    )
                    if recording is not None:
                        recording.finish(measured.points, models, measured.wall_s)
                runs.append(run(points=measured.points, wall_s=measured.wall_s, models=models if keep_models else {}))
                is_own = find_architecture(variant.contender.builder) is None  # a packaged builder applies `rounds`
                if is_own and unit == "round" and seed == seeds[0] and not (target and stop_at_target):
                    _warn_of_other_rounds(runs[-1], amount)
            except ApplicationFailed as failure:
                if not keep_going:
                    failure.add_note(f"In the run {name!r} with seed {seed}. keep_going=True lets the others run.")
                    raise
                logger.warning("compare: %s failed with seed %d: %s", name, seed, failure)
                runs.append(run(error=str(failure)))
            if on_run is not None:
                on_run(runs[-1])
    return Comparison(runs, target)


def check_plan(
    variants: Sequence[Variant],
    seeds: Sequence[int],
    work: SharedWork,
    build: Callable[[Variant], App],
    *,
    has_test: bool = False,
    ends_by_bytes: bool = False,
    main_metric: str | None = None,
) -> tuple[bool, str | None]:
    """Validate a comparison before its first run; return whether it tests on held-out data, and its named metric."""
    if len(variants) * len(seeds) > RUNS_MAX:
        problem = f"this comparison needs at least {len(variants) * len(seeds):,} runs"
        raise ConfigError("compare", problem, hint=f"At most {RUNS_MAX:,} are allowed; use fewer seeds or values")
    personal, named, shares_noise = [], set[str](), False
    first: dict[str, tuple[Variant, Mapping[str, Any]]] = {}
    for variant in variants:
        try:
            validate(app := build(variant))
            first.setdefault(variant.contender.name, (variant, app.parameters))
            if app.parameters.get("rounds") == ENDLESS and calibrates_noise(app):
                problem = "its noise is calibrated to the number of rounds, which this comparison's budget leaves open"
                hint = "Give rounds= as the budget (with the command, --set rounds=N), or give a noise_multiplier"
                raise ConfigError("privacy", problem, hint=hint)
            if ends_by_bytes and sends_no_model(app):
                problem = "it sends no model, so a budget of bytes would let it train almost without end"
                raise ConfigError(variant.contender.name, problem, hint="Give a budget of samples or seconds")
            if (text := app.main_metric if main_metric is None else main_metric) is not None:
                named.add(text)
            shares_noise = shares_noise or (len(seeds) > 1 and has_noise_seed(app))
            personal += [variant.contender.name] if has_personal_clients(app) else []
        except ConfigError as error:
            error.add_note(f"In the run {variant.label!r}. Use options= or --set NAME:KEY=VALUE for one contender.")
            raise
    if len(named := {str(MainMetric.parse(text)) for text in named}) > 1:
        problem = f"the contenders name different ones: {', '.join(sorted(named))}"
        raise ConfigError("main_metric", problem, hint="Give the comparison one with main_metric= or --main-metric")
    warn_of_demo_settings(first.values(), work)
    if shares_noise:
        logger.warning("compare: with noise_seed, all seeds get the same noise, so their spread is too small. Omit it.")
    if personal and has_test:
        problem = f"{personal[0]} has personal models, which are compared on each client's held-out data"
        raise ConfigError("test", problem, hint="Remove test=; clients without held-out data hold out a fifth")
    if personal:
        text = "compare: %s has personal models, so accuracy and loss are of each client's model on its held-out data"
        logger.warning(text, personal[0])
    return bool(personal), next(iter(named), None)


def measure_application(
    app: App,
    work: SharedWork,
    on_point: Callable[[Point], None] = lambda point: None,
    *,
    on_clients: bool = False,
    **measuring: Any,
) -> Measured:
    """Measure an expanded application in the place of its own testers, with the model and test data that they have."""
    app, seed = seed_models(app), app.seed or 0
    hostings = {hosting.id: hosting for of in deployment(app).hostings.values() for hosting in of}
    model = build_element(hostings, "model", seed)
    if not conforms(model, Scorable):
        element = model_element(work.model)
        make: Any = element.class_ or element.factory
        model = made_model(element.value) if make is None else make(**element.options)
    if on_clients:
        app, held_out = hold_out_everywhere(remove_testers(app))
        warn_of_other_shapes(hostings, held_out, seed)
        reader = make_cluster_reader(app)
        return measure(app, model=model, test=held_out, read_data=reader, on_point=on_point, **measuring)
    given = work.options.get("test")
    test = build_element(hostings, "test_data", seed)
    if test is None and given is None:
        given = work.data if isinstance(work.data, str) else getattr(work.data, "held_out", None)
        if given is None:
            raise ConfigError("compare", "there is no test data to compare the models on", hint="Give test=")
    test = test_set(given) if test is None else test  # type: ignore[arg-type]
    held_out = find_held_out(app, is_on_demand=callable(work.data))
    warn_of_other_shapes(hostings, held_out, seed)
    return measure(remove_testers(app), model=model, test=test, held_out=held_out, on_point=on_point, **measuring)


def choose_budget(given: Mapping[BudgetUnit, float | None], data: Any) -> tuple[BudgetUnit, float]:
    """Return the unit and the size of the one budget that is given, or of the default."""
    budgets = [(unit, value) for unit, value in given.items() if value is not None]
    if len(budgets) > 1:
        raise ConfigError("compare", "there are several budgets", hint="Give one of samples, seconds, bytes and rounds")
    if budgets:
        if not _is_number(budgets[0][1], Real, above=0):
            raise ConfigError("compare", f"the budget is {budgets[0][1]!r}", hint="Give a finite number above 0")
        return budgets[0]
    if callable(data):
        problem = "only the clients know the size of their data, so there is no default budget"
        raise ConfigError("compare", problem, hint="Give one of samples, seconds, bytes and rounds")
    parts = [load(data)] if isinstance(data, str) else data if isinstance(data, Sequence) else [data]
    return "samples", DEFAULT_PASSES * sum(len(dataset_of(part)) for part in parts)


def check_measuring(points: int, test_samples: int, target: float | None, stop_at_target: bool) -> None:
    """Raise `ConfigError` for invalid settings of the tests."""
    for name, value in (("points", points), ("test_samples", test_samples)):
        if not _is_number(value, Integral, above=0):
            raise ConfigError("compare", f"{name} is {value!r}", hint="Give an integer of at least 1")
    if stop_at_target and target is None:
        raise ConfigError("compare", "there is no target to stop at", hint="Give a target, such as 0.9")


def check_target(target: float | None, main_metric: str | None) -> None:
    """Raise `ConfigError` for a target that the main metric cannot have."""
    if target is None:
        return
    if not _is_number(target, Real, above=-math.inf):
        raise ConfigError("compare", f"the target is {target!r}", hint="Give a finite number")
    if main_metric == "max accuracy" and not 0 < target <= 1:
        hint = "Give an accuracy above 0 and at most 1, or name the target's metric, as in main_metric='loss'"
        raise ConfigError("compare", f"the target is {target}", hint=hint)


def warn_of_sampled_target(target: float | None, test_samples: int, test: object) -> None:
    """Warn if a target is read from a sample of the test data. All seeds share its error, so their mean has it too."""
    if target is not None and test_samples < (size := _count_test_samples(test)):
        text = "compare: the cost to the target is read from %d of the %d test samples, and can be far off. %s."
        logger.warning(text, test_samples, size, f"For the exact one, give test_samples={size} or --test-samples")


def _count_test_samples(test: Any) -> int:
    """Return the size of the largest test set, or 0 if it is not known without reading it."""
    if isinstance(test, str):
        return about(test).test
    if isinstance(test, Mapping):
        return max(map(_count_test_samples, test.values()), default=0)
    samples = test.dataset if hasattr(test, "batch_sampler") else test  # the length of a loader counts batches
    return len(samples) if isinstance(samples, Sized) else 0


def _warn_of_other_rounds(run: ComparedRun, rounds: float) -> None:
    last = run.points[-1] if run.points else None
    if last and last.round is not None and last.epsilon is None and abs(last.round - rounds) >= 1:
        text = "compare: %s ran %g rounds instead of %g. Let its builder take `rounds` and pass it on."
        logger.warning(text, run.name, last.round, rounds)


def _is_number(value: Any, kind: type, *, above: float) -> bool:
    return isinstance(value, kind) and above < float(value) < math.inf  # type: ignore[arg-type]


def _name_contenders(given: Mapping[str, Any] | Sequence[Any]) -> dict[str, Any]:
    if isinstance(given, Mapping):
        named = [(str(name), each) for name, each in given.items()]
    else:
        listed = given if isinstance(given, list | tuple) else [given]
        named = [(_default_name(each), each) for each in listed]
    if not named:
        raise ConfigError("compare", "there are no contenders", hint='Give some, such as ["fedavg", "gossip"]')
    [(name, count)] = Counter(name for name, _ in named).most_common(1)
    if count > 1:
        raise ConfigError("compare", f"two contenders are called {name!r}", hint="Give a dict from names to builders")
    return dict(named)


def _default_name(given: Any) -> str:
    builder = getattr(given, "func", given)
    name = getattr(builder, "__name__", None)
    if name is None:
        return str(given)
    return str(builder.__module__ if name == "app" else name).rpartition(".")[2]


def _listed(values: Any) -> Any:
    if hasattr(values, "tolist"):
        return values.tolist()
    return list(values) if isinstance(values, Iterable) and not isinstance(values, str) else str(values)


def _list_seeds(seeds: int | Iterable[int]) -> list[int]:
    found = list(dict.fromkeys(seeds)) if isinstance(seeds, Iterable) else list(range(min(seeds, RUNS_MAX + 1)))
    if not found or not all(_is_number(seed, Integral, above=-1) for seed in found):
        raise ConfigError("compare", f"seeds is {seeds!r}", hint="Give a count, or a list of non-negative integers")
    return [int(seed) for seed in found]


def _unique_labels(variants: Sequence[Variant]) -> list[str]:
    """Return the labels, numbered where values look alike, as two lambdas do."""
    totals = Counter(variant.label for variant in variants)
    seen = Counter[str]()
    labels = []
    for variant in variants:
        seen[variant.label] += 1
        labels.append(variant.label if totals[variant.label] == 1 else f"{variant.label} #{seen[variant.label]}")
    return labels


def _recorded(value: Any) -> Any:
    value = value.item() if isinstance(value, np.number | np.bool_) else value
    return value if value is None or type(value) in (bool, int, float) else describe(value)
