"""Evaluation of a run's models, and runs in virtual time that stop after a budget of samples."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import combinations
from statistics import fmean
from typing import Any

import anyio
import msgspec

from rolecall.app.resolution import deployment
from rolecall.app.spec import App
from rolecall.core.annotations import signature_of
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.randomness import seed_for
from rolecall.core.records import Metric, Record
from rolecall.core.tensors import Tensors
from rolecall.engines.node.models import declared_params
from rolecall.engines.run import History
from rolecall.learn import ArrayDataset, Dataset, Scorable, Trainable, lr_at
from rolecall.runtime.hosting.elements import ElementSource, built
from rolecall.runtime.hosting.role_host import ResolvedRole
from rolecall.sim.loop.loop import simulate
from rolecall.testing.harness import Simulation


class ModelQuality(msgspec.Struct, frozen=True, kw_only=True):
    """The quality of a run's models; a value is None if the run lacks the data for it.

    Attributes:
        accuracy: on the test data, the mean over all models.
        consensus: the largest distance between two models; 0 for one.
        local_only: the local-only baseline: the mean accuracy of one model for each trainer, trained on its own data
            alone, from the same weights, on as many samples as it read in the run.
    """

    accuracy: float | None = None
    consensus: float | None = None
    local_only: float | None = None


def outcome(history: History) -> ModelQuality:
    """Evaluate the models of a run.

    A model is the field `params` of a role's declared state. The test data is the element `test_data` of any role, and
    its element `model` evaluates. Trainers are the roles that log `trained`, the number of samples they have read; they
    have elements `model` and `data`, and options `batch_size` and `lr`.
    """
    found = list(models(history))
    seed = history.app.seed or 0
    hostings = {hosting.id: hosting for of in deployment(history.app).hostings.values() for hosting in of}
    model, test = _first(hostings, "model", seed), _first(hostings, "test_data", seed)
    consensus = max((one.distance(other) for one, other in combinations(found, 2)), default=0.0) if found else None
    if not isinstance(model, Scorable) or not isinstance(test, Dataset):
        return ModelQuality(consensus=consensus)
    accuracy = fmean(model.evaluate(params, test).accuracy for params in found) if found else None
    alone = [model.evaluate(params, test).accuracy for params in _alone(history, hostings, seed)]
    return ModelQuality(accuracy=accuracy, consensus=consensus, local_only=fmean(alone) if alone else None)


def models(history: History) -> Iterator[Tensors]:
    """Yield the model of each role that has one, in order of their names."""
    for role in sorted(history.states):
        yield from models_in(history.states[role])


def samples_trained(history: History) -> dict[RoleId, int]:
    """Return how many samples each role has trained on, counting each reading."""
    counts: dict[RoleId, int] = {}
    for metric in history.metrics:
        if isinstance(trained := metric.values.get("trained"), int):
            counts[metric.role] = counts.get(metric.role, 0) + trained
    return counts


def models_in(state: Any) -> Iterator[Tensors]:
    """Return the field `params` of a state; the states of a role and its extensions are fields of one struct."""
    return declared_params(state)


def _first(hostings: dict[RoleId, ResolvedRole], slot: str, seed: int) -> Any:
    source = next((hosting.elements[slot] for hosting in hostings.values() if slot in hosting.elements), None)
    return None if source is None else _element(source, slot, seed)


def _element(source: ElementSource, slot: str, seed: int) -> Any:
    return built(source, seed_for(seed, "element", slot))


def _alone(history: History, hostings: dict[RoleId, ResolvedRole], seed: int) -> Iterable[Tensors]:
    """Yield the model that each trainer would have had without the others."""
    for role, samples in samples_trained(history).items():
        hosting = hostings.get(role)
        if hosting is None or samples < 1 or not {"model", "data"} <= set(hosting.elements):
            continue
        model, data = (_element(hosting.elements[slot], slot, seed) for slot in ("model", "data"))
        if isinstance(model, Trainable):
            settings = _settings(hosting, data)
            epochs = max(1, round(samples / len(data)))
            alone = model.fit(model.parameters(), data, epochs=epochs, seed=seed_for(seed, role, "alone"), **settings)
            yield alone.params


def _settings(hosting: ResolvedRole, data: Dataset) -> dict[str, Any]:
    """Return the batch size and the first learning rate of a role, from its options or the defaults of its class."""
    parameters = signature_of(hosting.role_class).parameters
    defaults = {name: parameters[name].default for name in ("batch_size", "lr") if name in parameters}
    given = {**defaults, **{name: hosting.options[name] for name in defaults if name in hosting.options}}
    if "lr" in given:
        given["lr"] = lr_at(given["lr"], 1)
    if "batch_size" in given:
        given["batch_size"] = len(data) if given["batch_size"] is None else min(given["batch_size"], len(data))
    return given


# ----------------------------------------------------------------------------------------------------------- measuring


class Point(msgspec.Struct, frozen=True):
    """The state of a run after a number of samples.

    Attributes:
        samples: read in training so far, by all nodes together.
        time_s: virtual seconds since the beginning.
        bytes: of arguments, results and events that roles have sent to other nodes.
        messages: calls, results and events that roles have sent to other nodes.
        accuracy: on the test data, the mean over all models.
    """

    samples: int
    time_s: float
    bytes: int
    messages: int
    accuracy: float


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The points of a run, the last one tested on all test data, and the real time of the run."""

    points: list[Point]
    models: int
    wall_s: float

    @property
    def final(self) -> Point:
        """The last point."""
        return self.points[-1]

    @property
    def best(self) -> float:
        """The highest accuracy of any point."""
        return max(point.accuracy for point in self.points)


class _Over(Exception):
    """Raised when the budget is used up."""


def measure(
    app: App,
    *,
    model: Scorable,
    test: ArrayDataset,
    budget: int,
    every: int,
    test_samples: int,
    on_point: Callable[[Point], None] = lambda point: None,
) -> Measured:
    """Run an expanded application until it has trained on `budget` samples.

    Args:
        every: samples between two points; each is tested on the first `test_samples` of the test data.
        on_point: called with each point.

    Raises:
        ApplicationFailed: a role failed; its error is the cause.
        ConfigError: the application ended earlier, or has no model.
    """
    began = time.perf_counter()
    meter = _Meter(model, test, budget, every, test_samples, on_point)
    simulate(lambda: meter.run(app), seed=app.seed or 0, threads="inline")
    return Measured(points=meter.points, models=meter.models, wall_s=time.perf_counter() - began)


class _Meter:
    """Counts the samples that trainers report, and tests the models in between.

    It tests at the first report after the due number of samples: by then the earlier updates have been merged.
    """

    def __init__(
        self,
        model: Scorable,
        test: ArrayDataset,
        budget: int,
        every: int,
        test_samples: int,
        on_point: Callable[[Point], None],
    ) -> None:
        self._model, self._test, self._some = model, test, test.subset(range(min(test_samples, len(test))))
        self._budget, self._every, self._on_point = budget, every, on_point
        self._samples, self._due = 0, min(every, budget)
        self._over = anyio.Event()
        self._failure: Exception | None = None
        self._simulation: Simulation
        self.points: list[Point] = []
        self.models = 0

    async def run(self, app: App) -> None:
        """Run the application until the budget is used up."""
        self._name = app.name
        self._simulation = Simulation(app, observers=[self._record])
        try:
            async with self._simulation as sim, anyio.create_task_group() as tasks:
                tasks.start_soon(self._ended, sim)
                await self._over.wait()
                raise _Over
        except* _Over:
            pass
        if self._failure is not None:
            raise self._failure

    async def _ended(self, sim: Simulation) -> None:
        """Wait for the end of the application, which must not come before the budget is used up."""
        try:
            await sim.finished()
            early = f"it ended after {self._samples:,} of {self._budget:,} samples"
            raise ConfigError(self._name, early, hint="Let it have more rounds")
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or error
        self._over.set()

    def _record(self, record: Record) -> None:
        if not isinstance(record, Metric) or self._over.is_set():
            return
        if isinstance(trained := record.values.get("trained"), int):
            if self._samples >= self._due:
                try:
                    self._test_models()
                except Exception as error:  # not to be raised in the role that logs
                    self._fail(error)
            self._samples += trained

    def _test_models(self) -> None:
        last, held = self._samples >= self._budget, list(self._held())
        if not held and not last:  # nothing has been merged yet
            return
        self.models = len(held)
        self.points.append(self._point(held, self._test if last else self._some))
        self._on_point(self.points[-1])
        self._due = min((self._samples // self._every + 1) * self._every, self._budget)
        if last:
            self._over.set()

    def _point(self, held: Sequence[Tensors], test: ArrayDataset) -> Point:
        if not held:
            problem = f"after {self._samples:,} samples no role holds a model in its state, so none can be tested"
            raise ConfigError(self._name, problem, hint="Train on more, or declare a state with a field `params`")
        sim = self._simulation
        networks = [node.links.network for node in sim.world.living()]
        return Point(
            samples=self._samples,
            time_s=sim.time_s,
            bytes=sum(network.sent_bytes for network in networks),
            messages=sum(network.sent_messages for network in networks),
            accuracy=fmean(self._model.evaluate(params, test).accuracy for params in held),
        )

    def _held(self) -> Iterator[Tensors]:
        for node in self._simulation.world.living():
            for instance in node.runtime.instances:
                state: Any = instance.state_value()
                if state is not None:
                    yield from models_in(state)
