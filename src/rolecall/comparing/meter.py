"""Run an application in virtual time until a budget is spent, and test its models on the way."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from statistics import fmean
from typing import Final, Literal, TypeAlias

import anyio
import msgspec
import numpy as np

from rolecall.app.spec import App
from rolecall.app.structure import calls
from rolecall.architectures.base import Worker
from rolecall.architectures.base.rounds.personal import PersonalCoordinator
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.ifca import ClusterCoordinator
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric, Record
from rolecall.engines.node.models import HeldModel, StateSummary, memory_of, params_of, round_of
from rolecall.learn import Dataset, Scorable, personal
from rolecall.learn.data.views import part_of
from rolecall.learn.metrics import mean_metrics
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.sim.loop.loop import simulate
from rolecall.testing.harness import Simulation

BudgetUnit: TypeAlias = Literal["samples", "time_s", "bytes", "round"]

UNIT_NAMES: Final = {"samples": "samples", "time_s": "virtual seconds", "bytes": "bytes", "round": "rounds"}
_IDLE_STEPS: Final = 1_000
"""Reports and new models for each node, after which a run that has spent none of its budget is given up."""


logger = logging.getLogger(__name__)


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
    """

    samples: int
    time_s: float
    bytes: int
    messages: int
    accuracy: float | None
    loss: float | None = None
    round: float | None = None
    epsilon: float | None = None


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The points of a run, the last one tested on all test data; its number of models; and its real time."""

    points: list[Point]
    models: int
    wall_s: float

    @property
    def final(self) -> Point:
        """The last point."""
        return self.points[-1]

    @property
    def best(self) -> float | None:
        """The highest accuracy of any point."""
        return max((point.accuracy for point in self.points if point.accuracy is not None), default=None)


def measure(
    app: App,
    *,
    model: Scorable,
    test: Dataset | Mapping[RoleId, Dataset],
    budget: float,
    every: float,
    test_samples: int,
    unit: BudgetUnit = "samples",
    stop_at: float | None = None,
    on_point: Callable[[Point], None] = lambda point: None,
) -> Measured:
    """Run an expanded application until it has spent `budget`.

    A budget of samples ends with the first model that has been trained on so many. A budget of time or bytes ends with
    the last model within it, and a budget of rounds with the application.

    Args:
        test: the test data; or the held-out data of each client, on which the model of that client is tested.
        every: the part of the budget between two points, which are tested on `test_samples` of the test data.
        stop_at: an accuracy at which the run ends early.
        on_point: called with each point.

    Raises:
        ApplicationFailed: a role failed; its error is the cause.
        ConfigError: the application ended earlier, has no model, or never spends its budget.
    """
    began = time.perf_counter()
    if len(names := list(getattr(test, "test_sets", ()))) > 1:
        logger.warning("%s: a comparison uses only the first test set, %s. Compare once for each.", app.name, names[0])
    tests = _Tests(model, test, test_samples, stop_at, on_point)
    meter = _Meter(app, tests, unit, budget, every)
    simulate(meter.run, seed=app.seed or 0, threads="inline")
    if tests.points and not tests.points[-1].samples:
        text = "%s: no model was trained within the budget of %g %s, so the result is that of the initial model."
        logger.warning(text, app.name, budget, UNIT_NAMES[unit])
    return Measured(points=tests.points, models=len(meter.models), wall_s=time.perf_counter() - began)


class _Tests:
    """Turns models and their cost into points."""

    def __init__(
        self,
        model: Scorable,
        test: Dataset | Mapping[RoleId, Dataset],
        samples: int,
        stop_at: float | None,
        on_point: Callable[[Point], None],
    ) -> None:
        self.model = model
        self.points: list[Point] = []
        self._all = self._some = test
        self.clients = list(test) if isinstance(test, Mapping) else []
        if not isinstance(test, Mapping) and samples < len(test):  # at random, since test data may be sorted by class
            self._some = part_of(test, np.sort(np.random.default_rng(0).permutation(len(test))[:samples]))
        self._stop_at = stop_at
        self._on_point = on_point
        self._last_cost: Point | None = None

    def add(self, models: list[HeldModel], cost: Point, *, is_last: bool) -> bool:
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
        return self._stop_at is not None and point.accuracy is not None and point.accuracy >= self._stop_at

    def _test(self, models: list[HeldModel], cost: Point, data: Dataset | Mapping[RoleId, Dataset]) -> Point:
        if isinstance(data, Mapping):
            pairs = zip(models, data.values(), strict=True)
            means = mean_metrics([self.model.evaluate(personal(held.params, held.memory), own) for held, own in pairs])
            accuracy, loss = (_finite(means.get(name, math.nan)) for name in ("accuracy", "loss"))
            return msgspec.structs.replace(cost, accuracy=accuracy, loss=loss)
        scores = [self.model.evaluate(personal(held.params, held.memory), data) for held in models]
        accuracy = _finite(fmean(score.accuracy for score in scores))
        return msgspec.structs.replace(cost, accuracy=accuracy, loss=_finite(fmean(score.loss for score in scores)))


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None


class _Over(Exception):
    """Raised when the budget is spent."""


class _Meter:
    """Follows the models of a run and what they have cost, without taking any virtual time or scheduler step.

    A peer's model is read when its node reports samples. Any other holder, such as a server, is checked for a new
    model before each message of its node and before time advances, so that the next round is not charged to it.
    """

    def __init__(self, app: App, tests: _Tests, unit: BudgetUnit, budget: float, every: float) -> None:
        self.models: dict[RoleId, HeldModel] = {}
        self._client_models: dict[RoleId, HeldModel] = {}  # as they were when `models` were read
        self._app = app
        self._tests = tests
        self._unit = unit
        self._budget = budget
        self._every = every
        self._due = min(every, budget)
        self._samples = 0
        self._epsilon: float | None = None
        self._cost = Point(0, 0.0, 0, 0, None)  # of `models`
        self._rounds: dict[RoleId, float] = {}
        self._served_rounds = 0  # that a parameter server has completed
        self._awaits_report = False  # a single holder has a new model, and has not yet reported its samples
        self._idle_steps = 0
        self._kinds: list[list[RoleInstance]] = []
        self._holders: dict[str, list[RoleInstance]] = {}  # by node
        self._polled: dict[str, list[RoleInstance]] = {}
        self._failure: Exception | None = None

    async def run(self) -> None:
        """Run the application until the budget is spent."""
        self._over = anyio.Event()
        self._sim = Simulation(self._app, observers=[partial(self._guard, self._on_record)], states=())
        try:
            async with self._sim, anyio.create_task_group() as tasks:
                self._guard(self._attach)
                tasks.start_soon(self._await_end)
                await self._over.wait()
                for node in self._sim.world.living():  # calls that the end cuts off are nothing to warn of
                    node.runtime.logger = logging.Logger(node.name, logging.CRITICAL)
                raise _Over
        except* _Over:
            pass
        if self._failure is not None:
            raise self._failure

    def _guard(self, observe: Callable[..., None], *arguments: object) -> None:
        """Call an observer; its error ends the run, and is not raised in the role that happens to be running."""
        if self._over.is_set():
            return
        try:
            observe(*arguments)
        except Exception as error:
            self._failure = error
            self._over.set()

    # ------------------------------------------------------------------------------------------ observing

    def _attach(self) -> None:
        nodes = list(self._sim.world.living())
        self._kinds = _find_holders(self._app, [instance for node in nodes for instance in node.runtime.instances])
        if len(self._kinds) == 1:
            self._follow(self._kinds[0])
        self._sim.world.on_sending.append(partial(self._guard, self._poll))
        self._sim.world.loop.scheduler.on_advance.append(partial(self._guard, self._on_advance))

    def _follow(self, holders: list[RoleInstance]) -> None:
        initial = HeldModel(self._tests.model.parameters())  # type: ignore[attr-defined]
        self._client_models = dict.fromkeys(self._tests.clients, initial)
        for holder in holders:
            node = self._sim.world.node(holder.id.home).runtime
            is_peer = len(holders) > 1 and any(isinstance(instance.role, Worker) for instance in node.instances)
            self._holders.setdefault(node.name, []).append(holder)
            self.models[holder.id] = initial
            if not is_peer:
                self._polled.setdefault(node.name, []).append(holder)

    def _on_record(self, record: Record) -> None:
        if not isinstance(record, Metric):
            return
        trained, node = record.values.get("trained"), record.role.home
        if not isinstance(trained, int):
            self._poll(node)
            if isinstance(epsilon := record.values.get("epsilon"), float):
                self._epsilon = _finite(epsilon)
            return
        if not self._holders:  # several kinds of roles declare a model: it is with the first that has one
            self._follow(next((kind for kind in self._kinds if any(map(_held_model, kind))), []))
        own = [holder for holder in self._holders.get(node, ()) if len(self.models) > 1 or holder.id == record.role]
        if not own:
            self._poll(node)
        self._count_samples(trained)
        for holder in own:
            if isinstance(round := record.values.get("round"), int):  # unless its state counts rounds
                self._rounds[holder.id] = round
            # A server may report before it stores the model; that is then read when it is polled.
            self._read(holder, has_reported=len(self.models) > 1 or self._awaits_report)

    def _count_samples(self, samples: int) -> None:
        self._samples += samples
        self._count_step()

    def _on_advance(self) -> None:
        for node in self._polled:
            self._poll(node)
        self._test_before_limit()

    def _poll(self, node: str) -> None:
        for instance in self._polled.get(node, ()):
            self._read(instance)

    def _read(self, instance: RoleInstance, *, has_reported: bool = False) -> None:
        """Note the model of a role if it is new, and test what is due."""
        state = instance.state_value()
        held = HeldModel.of(state)
        server = instance.role if isinstance(instance.role, ParameterServer) else None
        if server is not None and server.state.round > self._served_rounds:
            self._end_served_round(server.state.round)
        # Personal models change in a round even if the server's does not.
        is_new_round = isinstance(instance.role, PersonalCoordinator) and round_of(state) != self._rounds.get(
            instance.id
        )
        if held is None or (held.params is self.models[instance.id].params and not has_reported and not is_new_round):
            return
        self._test_before_limit()
        if self._over.is_set():
            return
        if len(self.models) == 1:
            is_free = self._samples == self._cost.samples
            self._awaits_report = is_free and held.params != self.models[instance.id].params
        self.models[instance.id] = held
        for client in self._client_models:
            if len(self.models) == 1:
                self._client_models[client] = self._read_client(client, instance, held)
            elif client.home == instance.id.home:
                self._client_models[client] = held
        if (round := round_of(state)) is not None:
            self._rounds[instance.id] = round + (0 if server is None else server.round_progress)
        mean_round = sum(self._rounds.values()) / len(self.models) if self._rounds else None
        before = self._cost
        sent = self._sim.world.sent_bytes, self._sim.world.sent_messages
        self._cost = Point(
            self._samples, self._sim.time_s, *sent, accuracy=None, round=mean_round, epsilon=self._epsilon
        )
        spent = getattr(self._cost, self._unit) or 0
        if spent > (getattr(before, self._unit) or 0):
            self._idle_steps = 0
        self._count_step()
        if self._unit == "samples" and spent >= self._due:
            self._test(spent, is_last=spent >= self._budget)
        elif self._unit == "round" and server is None and self._due <= spent < self._budget:
            self._test(spent, is_last=False)

    def _read_client(self, client: RoleId, server: RoleInstance, served: HeldModel) -> HeldModel:
        """Return the model that a client of a server would use: its own, or the server's with its personal layers."""
        found = next((each for each in self._sim.world.node(client.home).runtime.instances if each.id == client), None)
        state = None if found is None else found.state_value()
        own = server.role.get_client_model(client) if isinstance(server.role, ClusterCoordinator) else None
        if own is None and state is not None and getattr(found and found.role, "has_personal_model", False):
            own = params_of(state)
        return HeldModel(own or served.params, memory_of(state))

    def _end_served_round(self, round: int) -> None:
        """Note that the latest model is that of a round: a parameter server changes it before it counts the round."""
        self._served_rounds = round
        if self._unit == "round":
            self._cost = msgspec.structs.replace(self._cost, round=float(round))
            if self._due <= round < self._budget:
                self._test(round, is_last=False)

    def _count_step(self) -> None:
        self._idle_steps += 1
        if self._idle_steps > _IDLE_STEPS * len(self._app.nodes) and self._unit != "round":
            problem = f"it keeps training, but no new model counts against the budget of {UNIT_NAMES[self._unit]}"
            hint = "A role that trains must log `trained`, and the model must be the field `params` of a role's state"
            raise ConfigError(self._app.name, problem, hint=hint)

    # ------------------------------------------------------------------------------------------ testing

    def _test_before_limit(self) -> None:
        """Test the latest models if time or bytes have passed the next mark since they came to be."""
        if self._unit not in ("time_s", "bytes") or self._over.is_set() or not self.models:
            return
        spent = self._spent()
        if spent > self._budget or (spent > self._due and self._cost.samples):
            self._test(spent, is_last=spent > self._budget)

    def _spent(self) -> float:
        return {"time_s": self._sim.time_s, "bytes": self._sim.world.sent_bytes}.get(self._unit, self._samples)

    def _test(self, spent: float, *, is_last: bool) -> None:
        self._due = min((spent // self._every + 1) * self._every, self._budget)
        if self._tests.add(list((self._client_models or self.models).values()), self._cost, is_last=is_last):
            self._over.set()

    async def _await_end(self) -> None:
        try:
            await self._sim.finished()
        except Exception as error:
            self._failure = self._failure or error
            self._over.set()
        else:
            self._guard(self._on_end)

    def _on_end(self) -> None:
        for holders in self._holders.values():
            for holder in holders:
                self._read(holder)
        if self._over.is_set():
            return
        if self._unit != "round":
            problem = f"it ended after {self._spent():,.10g} of {self._budget:,.10g} {UNIT_NAMES[self._unit]}"
            raise ConfigError(self._app.name, problem, hint="Increase its number of rounds")
        self._test(self._budget, is_last=True)


def _find_holders(app: App, instances: list[RoleInstance]) -> list[list[RoleInstance]]:
    """Return the role that holds the run's model, or all its peers; one list for each kind of role that may."""
    declaring = [instance for instance in instances if StateSummary.of(instance.state_value()).declares_params]
    if app.model is not None:
        found = [instance for instance in instances if instance.id == app.model and instance.state_value() is not None]
    else:
        started = {call.role for call in calls(app)}
        found = [instance for instance in declaring if instance.id in started] or declaring
    if not found:
        hint = "Declare a state with a field `params`"
        raise ConfigError(app.name, "no role holds a model in its state, so none can be tested", hint=hint)
    sizes = Counter(instance.id.name for instance in found)
    rarest = [name for name, size in sizes.items() if size == min(sizes.values())]
    return [[instance for instance in found if instance.id.name == name] for name in rarest]


def _held_model(instance: RoleInstance) -> HeldModel | None:
    return HeldModel.of(instance.state_value())
