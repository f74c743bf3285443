"""The points of a compared run, and the tests that produce them."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean
from typing import Final

import msgspec
import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.scores import MEASURES, MainMetric, add_prefixed, rank_metric, suggest_metric
from rolecall.core.tensors import Tensors
from rolecall.engines.node.models import HeldModel
from rolecall.learn import Dataset, Scorable, personal
from rolecall.learn.data.views import part_of
from rolecall.learn.metrics import mean_metrics, numbers, pool_metrics

logger = logging.getLogger(__name__)

_COLUMNS: Final = (
    "name", "seed", "contender", "unprotected", "runs", "failed", "spread", "best", "reached", "wall_s",
    "samples", "time_s", "bytes", "messages", "round", "epsilon",
)  # fmt: skip
"""The results have these columns themselves, so a metric of such a name becomes `logged_NAME`."""


class Point(msgspec.Struct, frozen=True):
    """An evaluation of a run's model, and what the run had spent when that model was produced.

    Attributes:
        samples: the training samples that all nodes have read so far.
        time_s: virtual seconds since the start.
        bytes: the size of the arguments, results and events that roles have sent to other nodes.
        messages: calls, results and events that roles have sent to other nodes.
        accuracy: on the test data; without a server, the mean over the nodes' models. In a comparison of personal
            models, that of each client's model on its held-out data, weighted by samples.
        loss: on the test data, averaged in the same way.
        round: the round counter of the roles that hold the models, if they have one; of several, the mean. A parameter
            server's model within a round has a fraction.
        epsilon: the privacy spent, where the run reports a finite one.
        metrics: the model's other metrics, averaged like the accuracy, and `SET_NAME` for each of several test sets.
            Also `pooled_NAME`, `client_NAME` and `simulated_epsilon`, where they apply.
    """

    samples: int
    time_s: float
    bytes: int
    messages: int
    accuracy: float | None
    loss: float | None = None
    round: float | None = None
    epsilon: float | None = None
    metrics: dict[str, float | None] = {}

    @property
    def scores(self) -> dict[str, float | None]:
        """All metrics by name, including `accuracy` and `loss`; None for a value that is not finite."""
        return {"accuracy": self.accuracy, "loss": self.loss, **self.metrics}

    def as_dict(self) -> dict[str, float | None]:
        """Return the costs and all metrics as one flat dict."""
        return {key: getattr(self, key) for key in self.__struct_fields__ if key != "metrics"} | self.metrics

    def has_reached(self, target: float, metric: MainMetric) -> bool:
        """Return whether a metric is at least as good as `target`."""
        return (value := self.scores.get(metric.name)) is not None and metric.score(value) >= metric.score(target)

    def __hash__(self) -> int:
        return hash(frozenset(self.as_dict().items()))


def choose_metric(points: Iterable[Point], named: str | None) -> MainMetric:
    """Return the main metric of some points, unless one is `named`."""
    found = (name for point in points for name in MEASURES if getattr(point, name) is not None)
    return MainMetric.parse(named or min(found, key=rank_metric, default="accuracy"))


class PointTester:
    """Turns models and their cost into points."""

    def __init__(
        self,
        model: Scorable,
        test: Dataset | Mapping[RoleId, Dataset],
        samples: int,
        stop_at: float | None,
        on_point: Callable[[Point], None],
        main_metric: str | None,
        held_out: Mapping[RoleId, Dataset],
    ) -> None:
        self.model: Scorable = model
        self.points: list[Point] = []
        self.clients: Mapping[RoleId, Dataset] = test if isinstance(test, Mapping) else {}
        self._all: Mapping[str, Dataset] = {} if isinstance(test, Mapping) else getattr(test, "test_sets", {"": test})
        self._some = self._all
        if any(samples < len(data) for data in self._all.values()):
            self._some = {name: _draw_samples(data, samples) for name, data in self._all.items()}
        self._held_out = held_out
        self._warned: set[str] = set()
        self._main_metric = main_metric
        self._stop_at = stop_at
        self._on_point = on_point
        self._last_cost: Point | None = None

    def add(self, models: Mapping[RoleId, HeldModel], cost: Point, *, is_last: bool) -> bool:
        """Add a point, unless these models have one already; return whether the run is over."""
        if cost is self._last_cost:
            if not is_last or self._some is self._all:
                return is_last
            self.points.pop()
        self._last_cost = cost
        point = self._test(models, cost, self._all if is_last else self._some)
        if self._has_reached(point) and not is_last and self._some is not self._all:
            point = self._test(models, cost, self._all)
        self.points.append(point)
        self._on_point(point)
        return is_last or self._has_reached(point)

    def _has_reached(self, point: Point) -> bool:
        if self._stop_at is None:
            return False
        return point.has_reached(self._stop_at, choose_metric([*self.points[:1], point], self._main_metric))

    def _test(self, models: Mapping[RoleId, HeldModel], cost: Point, test_sets: Mapping[str, Dataset]) -> Point:
        own = [personal(held.params, held.memory) for held in models.values()]
        values = self._test_on_clients(own, self.clients) if self.clients else self._test_on_sets(own, test_sets)
        by_node = {role.home: params for role, params in zip(models, own, strict=True)}
        if self._held_out and (len(own) == 1 or all(client.home in by_node for client in self._held_out)):
            used = [by_node.get(client.home, own[0]) for client in self._held_out]
            values |= self._test_on_clients(used, self._held_out, "client_")
        found = {
            f"logged_{name}" if name in _COLUMNS else name: finite_or_none(value) for name, value in values.items()
        }
        if self._main_metric and not self.points and (name := MainMetric.parse(self._main_metric).name) not in found:
            problem = f"the tests of this comparison do not measure {name!r}"
            raise ConfigError("main_metric", problem, hint=suggest_metric(name, found))
        accuracy, loss = found.pop("accuracy", None), found.pop("loss", None)
        return msgspec.structs.replace(cost, accuracy=accuracy, loss=loss, metrics=found | cost.metrics)

    def _test_on_clients(
        self, models: Sequence[Tensors], held_out: Mapping[RoleId, Dataset], prefix: str = ""
    ) -> dict[str, float]:
        scores = [self.model.evaluate(*pair) for pair in zip(models, held_out.values(), strict=True)]
        pooled, problems = pool_metrics(self.model, scores)
        for name in sorted(problems.keys() - self._warned):
            logger.warning("compare: there is no pooled_%s: %s", name, problems[name])
        self._warned.update(problems)
        means = dict.fromkeys(numbers(scores[0]), math.nan) | mean_metrics(scores)
        for client, score in zip(held_out, scores, strict=True):
            # Without this client, a contender whose model diverges there would look better than the others.
            if score.samples and score.labels != 0 and not math.isfinite(score.loss) and math.isfinite(means["loss"]):
                means["loss"] = math.nan
                if client not in self._warned:
                    logger.warning("compare: the held-out loss of %s is %s, so there is no mean", client, score.loss)
                self._warned.add(client)
        return pooled | {prefix + name: mean for name, mean in means.items()}

    def _test_on_sets(self, models: Sequence[Tensors], test_sets: Mapping[str, Dataset]) -> dict[str, float]:
        values: dict[str, float] = {}
        for prefix, data in test_sets.items():
            scores = [numbers(self.model.evaluate(params, data)) for params in models]
            means = {name: fmean(score.get(name, math.nan) for score in scores) for name in scores[0]}
            values = values or dict(means)
            if prefix:
                add_prefixed(values, prefix, means)
        return values


def _draw_samples(data: Dataset, count: int) -> Dataset:
    """Return some samples at random, since test data may be sorted by class."""
    return (
        part_of(data, np.sort(np.random.default_rng(0).permutation(len(data))[:count])) if count < len(data) else data
    )


def finite_or_none(value: float) -> float | None:
    """Return None for NaN and infinity, which JSON lacks."""
    return value if math.isfinite(value) else None
