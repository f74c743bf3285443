"""`History`: what a run leaves."""

from __future__ import annotations

import hashlib
import logging
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from rolecall.app import importing
from rolecall.app.main_metric import find_metric_name, find_stopping_metric, read_main_metric
from rolecall.app.resolution import Deployment
from rolecall.app.seeding import replace_elements
from rolecall.app.spec import App, ElementSpec
from rolecall.core.data_layout import NEEDS_FITTED
from rolecall.core.errors import CallerError, list_some, nearest
from rolecall.core.ids import RoleId, matches
from rolecall.core.notices import warn_once
from rolecall.core.records import Metric, Record, RoleFailure
from rolecall.core.scores import SCORED_METRICS, TESTED_SAMPLES, average_metric, group_of, rank_group, suggest_metric
from rolecall.core.tensors import Tensors
from rolecall.engines.conductor.run_state import RunResult
from rolecall.engines.node.models import declared_params, own_model, params_of

if TYPE_CHECKING:
    from rolecall.learn import Preprocessing
else:  # runs without data need no numpy
    Preprocessing = Any

logger = logging.getLogger(__name__)

_COSTS = ("time_s", "samples", "bytes")
_OTHER_MODEL = (
    "history.models: {} has another element `model` than history.final came from, and gets layers of that. "
    "If they differ from its own, load only the layers that it trains."
)


def _select_other_models(app: App, roles: Collection[str]) -> list[RoleId]:
    """Return those of these roles whose element `model` is built otherwise than the first of the application."""
    made: dict[str, object] = {}
    for nodes, specs in app.roles.items():
        for name, spec in specs.items():
            if (model := spec.elements.get("model")) is not None:
                made[f"{nodes}/{name}"] = model.class_, model.factory, id(model.value), repr(model.options)
    first = next(iter(made.values()), None)
    return [RoleId(role) for role in roles if made.get(role, first) != first]


class History(msgspec.Struct, kw_only=True):
    """The results of a run: its expanded application, metrics, return values, and the states of its roles.

    Attributes:
        app: the application as it ran; running it again gives the same result.
        status: `ok`, `stopped` when it was told to stop before its end, or `failed`.
        metrics: everything that was logged, in order; after a resume, since the first round.
        returned: the result of each start call, by its name (`server/coordinator.run`).
        states: the declared state of every role at the end, unless `run(states=...)` asks for fewer.
        final: the last parameters of the role that holds the model of the run; see `App.model`.
        best: that role's parameters after the round with the best `main_metric`. None if the role does not log it with
            a `round`.
        best_round: the number of that round.
        resumed_round: the number of rounds in the checkpoint that the run resumed from, if any.
        digest: a hash of the weights in the states of all roles, and in the elements whose weights have changed; equal
            digests mean equal bits. It is empty if no role has weights.
        sent_bytes: for each metric, the bytes that all roles had sent to other nodes by then. Only the engine `sim`
            counts them, and only in a run that was not resumed.
        lost_nodes: each node that was lost during the run, and why; also if it came back.
        failures: the failures of roles that the run survived, with what was done about each.
        preprocessing: for a run on a `SiteTable`, what turns new rows into the inputs of the model.
        run_dir: the directory in which `run(run_dir=...)` has recorded the run.
        tied_names: for each further name of a tied weight in `final`, the first, which alone is in the roles' states.
    """

    app: App
    status: str
    metrics: list[Metric]
    returned: dict[str, Any]
    states: dict[str, Any]
    final: Tensors | None
    digest: str
    wall_s: float
    best: Tensors | None = None
    best_round: int | None = None
    resumed_round: int | None = None
    sent_bytes: list[int] | None = None
    lost_nodes: dict[str, str] = {}
    failures: list[RoleFailure] = []
    preprocessing: Preprocessing | None = None
    run_dir: Path | None = None
    tied_names: dict[str, str] = {}

    @property
    def models(self) -> dict[str, Tensors]:
        """The complete model of each role that has its own, by the name of the role, such as `client1/trainer`.

        Clients of a server have one if they keep personal layers: the final model combined with these layers.
        Each access builds all models, so keep the result in a variable.
        """
        states = {RoleId(role): state for role, state in self.states.items()}
        nodes: dict[str, dict[RoleId, Any]] = {}  # so that no role searches the states of all others
        for role, state in states.items():
            nodes.setdefault(role.home, {})[role] = state
        found = {role: own_model(nodes[role.home], role, self.final, self.tied_names) for role in states}
        models: dict[str, Tensors] = {role: model for role, model in found.items() if model is not None}
        if others := _select_other_models(self.app, models):
            shared = {name for state in states.values() for params in declared_params(state) for name in params}
            for role in others:
                own = own_model(nodes[role.home], role, Tensors({}), self.tied_names) or ()
                if models[role].keys() - {*own, *self.tied_names, *(() if params_of(states[role]) else shared)}:
                    warn_once(_OTHER_MODEL.format(role))
                    break
        return models

    @property
    def main_metric(self) -> str | None:
        """The name of the main metric: the one that the application names, or else an accuracy, or else a loss."""
        from rolecall.observe.curve import Series

        return find_metric_name(self.app) or Series(self.metrics).main_metric

    def last(self, name: str, role: str | None = None) -> float | int | str | None:
        """Return the last value of a metric, or None; for numbers from several roles, the mean of their last values.

        The roles are chosen as in `curve`. The mean excludes roles that dropped out before the last round.
        """
        logged = self._logged(role, name)
        if dropped := self._find_dropped(logged):
            logged = [m for m in logged if m.role not in dropped]
        found = {m.role: m.values for m in logged}.values()
        numbers = [values[name] for values in found if not isinstance(values[name], str)]
        if len(set(numbers)) > 1 and len(numbers) == len(found):
            return average_metric(name, found)
        return logged[-1].values[name] if logged else None

    def _find_dropped(self, logged: Sequence[Metric]) -> set[RoleId]:
        """Return the roles whose last value is of an earlier round than another's, since they were lost or hung."""
        rounds = {m.role: round for m in logged if isinstance(round := m.values.get("round"), int)}
        newest = max(rounds.values(), default=0)
        missing = {*self.lost_nodes, *(RoleId(failure.role).home for failure in self.failures)}
        is_missing: dict[str, bool] = {}
        for metric in self.metrics:
            if "trained" in metric.values:
                is_missing[RoleId(metric.role).home] = False
            elif "left_out" in metric.values:
                is_missing[str(metric.values["left_out"]).partition("/")[0]] = True
        missing.update(node for node, is_out in is_missing.items() if is_out)
        return {role for role, round in rounds.items() if round < newest and RoleId(role).home in missing}

    def curve(self, name: str, over: str = "round", role: str | None = None) -> list[tuple[float, float]]:
        """Return the points of a metric against another that was logged with it; for several roles, the mean per point.

        Args:
            name: the metric.
            over: the x axis: a metric such as `round`; or, unless they were logged with it, `time_s`, `samples` or
                `bytes` as in `records`. With several roles, there is then a point where the last of them logged a
                round. It has their newest values, which for asynchronous peers may be of later rounds.
            role: the roles to use, as a pattern: `client3/trainer`, or `client*/trainer` for the mean of all. If roles
                of several names log the metric, the default is the name with the fewest roles, such as `coordinator`,
                and among equally few, that of `App.model`.

        Raises:
            CallerError: one of the two was never logged, or is text; the message lists the numeric metrics.
        """
        if over in _COSTS and not self._logged("*/*", name, over):
            return self._curve_over_cost(name, over, role)
        numbers = {key for m in self.metrics for key, value in m.values.items() if not isinstance(value, str)}
        listed = f"The numeric metrics are {', '.join(sorted(numbers)) or 'none'}."
        found = self._logged(role, name, over)
        if role is not None and not found and (others := sorted({m.role for m in self._logged("*/*", name, over)})):
            problem = f"{role!r} is not among the roles that logged {name!r}: {list_some(others)}"
            raise CallerError(f"history.curve: {problem}.")
        both = [m.values for m in found]
        for key in (name, over):
            if not any(key in m.values for m in self.metrics):
                raise CallerError(f"history.curve: no role logged a metric {key!r}.{nearest(key, numbers)} {listed}")
            if any(isinstance(values[key], str) for values in both):
                raise CallerError(
                    f"history.curve: the metric {key!r} is text. Read it from `history.metrics`. {listed}"
                )
        if not found:
            cure = f"Log both in one call, self.log({over}=..., {name}=...), or read it from `history.metrics`"
            raise CallerError(f"history.curve: {name!r} was never logged together with {over!r}. {cure}.")
        if len({m.role for m in found}) == 1:
            return [(float(values[over]), float(values[name])) for values in both]
        by_x: dict[float, list[Mapping[str, Any]]] = {}
        for values in both:
            by_x.setdefault(float(values[over]), []).append(values)
        return [(x, average_metric(name, by_x[x])) for x in sorted(by_x)]

    def records(self) -> list[dict[str, Any]]:
        """Return a dict for each metric, for `pandas.DataFrame`.

        Beside the logged values it has `role`, `time_s`, `samples` (the sum of the metric `trained` so far) and, where
        `sent_bytes` is known, `bytes`. A logged value with one of these names is under `logged_NAME`.
        """
        found = []
        for metric, costs in zip(self.metrics, self._costs(), strict=True):
            own = {"role": str(metric.role), **costs}
            found.append(own | {f"logged_{key}" if key in own else key: value for key, value in metric.values.items()})
        return found

    def _costs(self) -> Iterator[dict[str, float]]:
        """Yield what the run had spent at each metric."""
        samples = 0
        has_bytes = self.sent_bytes is not None and len(self.sent_bytes) == len(self.metrics)
        for index, metric in enumerate(self.metrics):
            if isinstance(trained := metric.values.get("trained"), int):
                samples += trained
            sent = {"bytes": self.sent_bytes[index]} if has_bytes and self.sent_bytes else {}
            yield {"time_s": metric.time_s, "samples": samples, **sent}

    def _curve_over_cost(self, name: str, over: str, role: str | None) -> list[tuple[float, float]]:
        if over == "samples" and not self._logged("*/*", "trained"):
            raise CallerError("history.curve: no role logged the metric 'trained', from which samples are counted.")
        if over == "bytes" and self.sent_bytes is None:
            raise CallerError('history.curve: bytes are counted only with engine="sim", in a run that is not resumed.')
        found = self._logged(role, name)
        if not found or any(isinstance(metric.values[name], str) for metric in found):
            return self.curve(name, name, role) if name != over else []  # raises what is wrong with the name
        chosen = set(map(id, found))
        has_several = len({metric.role for metric in found}) > 1
        placed: list[tuple[object, float, Metric]] = []
        for index, (metric, costs) in enumerate(zip(self.metrics, self._costs(), strict=True)):
            if id(metric) in chosen:
                moment = ("round", metric.values["round"]) if "round" in metric.values else costs[over]
                placed.append((moment if has_several else index, float(costs[over]), metric))
        return sorted(_average_newest(name, placed), key=lambda point: point[0])

    def _logged(self, role: str | None, *names: str) -> list[Metric]:
        """Return the metrics that have all these names, of the roles of a pattern or of the kind that is rarest."""
        found = [m for m in self.metrics if all(name in m.values for name in names)]
        if role is not None:
            matching = {who for who in {m.role for m in found} if matches(role, who)}
            return [m for m in found if m.role in matching]
        kinds: dict[str, set[str]] = {}
        for metric in found:
            kinds.setdefault(group_of(metric.role, metric.values), set()).add(metric.role)
        rarest = min(kinds, key=lambda kind: rank_group(kind, kinds[kind], self.app.model), default=None)
        return [m for m in found if group_of(m.role, m.values) == rarest]

    def _repr_html_(self) -> str:
        """Return a table and a plot of the main metrics, for notebooks."""
        from rolecall.observe.notebook import render_history

        return render_history(
            f"{self.app.name}: {self.status} after {self.wall_s:.1f} s",
            self.metrics,
            find_metric_name(self.app),
            self.app.model,
        )

    def __repr__(self) -> str:
        return f"History({self.app.name!r}, {self.status}, {len(self.metrics)} metrics, digest {self.digest or 'none'})"


def _average_newest(name: str, placed: Sequence[tuple[object, float, Metric]]) -> Iterator[tuple[float, float]]:
    """Yield a point at the end of each round: the mean of the newest values of the roles in any unfinished round.

    Asynchronous peers are in different rounds at one time, so the mean of one round would mix old and new scores.
    """
    roles: dict[object, set[RoleId]] = {}
    for round, _, metric in placed:
        roles.setdefault(round, set()).add(metric.role)
    ends = {round: index for index, (round, _, _) in enumerate(placed)}
    begun, active = set[object](), Counter[RoleId]()
    newest: dict[RoleId, tuple[object, list[Mapping[str, Any]]]] = {}
    for index, (round, x, metric) in enumerate(placed):
        if round not in begun:
            begun.add(round)
            active.update(roles[round])
        if metric.role not in newest or newest[metric.role][0] != round:
            newest[metric.role] = round, []
        newest[metric.role][1].append(metric.values)
        if index == ends[round]:
            yield x, average_metric(name, [values for role in active if role in newest for values in newest[role][1]])
            active -= Counter(roles[round])


def history_of(
    app: App, result: RunResult, metrics: list[Metric], wall_s: float, sent_bytes: Sequence[int] = ()
) -> History:
    """Return the history of a run from its result and its metrics; `sent_bytes` is kept if each metric has a count."""
    hashed = hashlib.blake2b(digest_size=16)
    for role in sorted(result.digests):
        for digest in result.digests[role]:
            hashed.update(f"{role}={digest};".encode())
    if result.status != "failed" and result.best is None and metrics and (named := read_main_metric(app)) is not None:
        _warn_of_unused(named.name, metrics, has_model=result.final is not None)
    if result.best_round is not None:
        _warn_of_other_testers(app, metrics, result.best_round)
    preprocessing = None
    if (fitted := result.preprocessing) is not None:
        from rolecall.learn.data.site_tables import parse_fitted

        app, preprocessing = _with_fitted(app, fitted), parse_fitted(fitted)
    return History(
        app=app,
        status=result.status,
        metrics=metrics,
        returned=result.returned,
        states=result.states,
        final=result.final,
        best=result.best,
        best_round=result.best_round,
        digest=hashed.hexdigest() if any(result.digests.values()) else "",
        wall_s=wall_s,
        sent_bytes=list(sent_bytes) if len(sent_bytes) == len(metrics) > 0 else None,
        lost_nodes=dict(result.lost_nodes),
        failures=list(result.failures),
        preprocessing=preprocessing,
        tied_names=result.tied_names,
    )


class MissingMetricWatch:
    """Warns during a run if the first test of the role `App.model`, or else of any role, lacks the main metric."""

    def __init__(self, name: str, deployed: Deployment) -> None:
        self._name, self._holder = name, deployed.app.model
        role = deployed.find(self._holder) if self._holder else None
        # The clients' scores may arrive several rounds after those of the server.
        awaits_clients = name.startswith(("client_", "pooled_")) and role and hasattr(role.role_class, "testers")
        self._scores = [each for each in SCORED_METRICS if not awaits_clients or each.startswith("client_")]
        self._logged: set[str] = set()
        self._first_tests: dict[RoleId, object] = {}
        self._is_done = False

    def __call__(self, record: Record) -> None:
        if self._is_done or not isinstance(record, Metric) or self._holder not in (None, record.role):
            return
        self._logged.update(record.values)
        self._is_done = self._name in self._logged
        if self._is_done or record.values.keys().isdisjoint(self._scores):
            return
        # A test has several records, so it is known to be complete only when the next one begins.
        if self._first_tests.setdefault(record.role, round := record.values.get("round")) != round:
            self._is_done = True
            text = "main_metric: the first test did not log %r for the run's model, so there may be no best model. %s."
            logger.warning(text, self._name, suggest_metric(self._name, self._logged))


def _warn_of_unused(name: str, metrics: Sequence[Metric], *, has_model: bool) -> None:
    """Say why the main metric has not chosen a best model."""
    logged = sorted({key for metric in metrics for key, value in metric.values.items() if not isinstance(value, str)})
    if name not in logged:
        text = "main_metric: %r was never logged, so there is no best model. %s."
        logger.warning(text, name, suggest_metric(name, logged))
    elif has_model:
        text = "main_metric: there is no best model. The role that holds the model must log a finite %r with `round`."
        logger.warning(text, name)


def _warn_of_other_testers(app: App, metrics: Sequence[Metric], best: int) -> None:
    """Warn if the clients' scores have chosen the best round, and the fullest or the last test had other clients."""
    counts = {m.values.get("round"): count for m in metrics if isinstance(count := m.values.get(TESTED_SAMPLES), int)}
    if not counts.get(best):
        return
    logged = {name for metric in metrics if metric.values.get("round") == best for name in metric.values}
    main = find_metric_name(app) or next((name for name in SCORED_METRICS if name in logged), None)
    ranking = filter(None, (main, find_stopping_metric(app)))
    names = [name for name in ranking if name.startswith(("client_", "personal_", "pooled_"))]
    for other in (max(counts, key=counts.__getitem__), next(reversed(counts))) if names else ():
        if abs(counts[other] / counts[best] - 1) > 0.02:
            logger.warning(
                "%s ranks rounds with different clients, so the best round may be wrong: round %d was tested on %d "
                "held-out samples, and round %s on %d. Compare only rounds with equal tested_samples.",
                names[0], best, counts[best], other, counts[other],
            )  # fmt: skip
            return


def _with_fitted(app: App, fitted: str) -> App:
    """Return an application whose elements have the preprocessing, so that they can be built after the run."""

    def add(_name: str, spec: ElementSpec) -> ElementSpec:
        if not hasattr(importing.find(spec.factory, app.import_from), NEEDS_FITTED):
            return spec
        return msgspec.structs.replace(spec, options={**spec.options, "fitted": fitted})

    return replace_elements(app, add)
