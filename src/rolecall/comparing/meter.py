"""Run an application in virtual time until a budget is spent, and test its models on the way."""

from __future__ import annotations

import gc
import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Literal, TypeAlias

import anyio
import msgspec

from rolecall.app.spec import App, with_fields
from rolecall.app.structure import calls
from rolecall.architectures.base import Worker
from rolecall.architectures.base.peers.replicas import Replica
from rolecall.architectures.base.rounds.personal import PersonalCoordinator
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.ifca import ClusterCoordinator, choose_cluster
from rolecall.comparing.points import Point as Point
from rolecall.comparing.points import PointTester, finite_or_none
from rolecall.comparing.recording import ComparedRecording
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric, Record
from rolecall.core.tensors import Tensors
from rolecall.engines.node.models import HeldModel, StateSummary, memory_of, params_of, round_of, whole_model
from rolecall.learn import Dataset, Scorable, personal
from rolecall.observe.events import absences
from rolecall.runtime.hosting.role_host import RoleInstance
from rolecall.sim.loop.loop import simulate
from rolecall.testing.harness import Simulation

BudgetUnit: TypeAlias = Literal["samples", "time_s", "bytes", "round"]

UNIT_NAMES: Final = {"samples": "samples", "time_s": "virtual seconds", "bytes": "bytes", "round": "rounds"}
_IDLE_STEPS: Final = 1_000
"""Reports and new models for each node, after which a run that has spent none of its budget is given up."""
_COLLECT_BYTES: Final = 2**24
"""The size of the model times the nodes from which a full garbage collection is short beside the run."""
logger = logging.getLogger(__name__)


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
    on_models: Callable[[dict[str, Tensors]], None] | None = None,
    recording: ComparedRecording | None = None,
    held_out: Mapping[RoleId, Dataset] | None = None,
    read_data: Callable[[RoleId], Dataset] | None = None,
    label: str | None = None,
) -> Measured:
    """Run an expanded application until it has spent `budget`.

    A budget of samples ends with the first model that has been trained on so many. A budget of time or bytes ends with
    the last model within it, and a budget of rounds with the application.

    Args:
        test: the test data; or the held-out data of each client, on which the model of that client is tested.
        every: the part of the budget between two points, which are tested on `test_samples` of the test data.
        stop_at: a value of the main metric at which the run ends early.
        on_point: called with each point.
        on_models: called with the complete models of the last point, by role.
        recording: where the run is written for the dashboard.
        held_out: the clients' data for `client_NAME` and `pooled_NAME`, if `test` is a dataset.
        read_data: returns a client's training data, by which it chooses among a server's several models. Without it,
            a client is tested with the one that it has trained last.
        label: the run's name in warnings; by default that of the application.

    Raises:
        ApplicationFailed: a role failed; its error is the cause.
        ConfigError: the application ended earlier, has no model or not its main metric, or never spends its budget.
    """
    began = time.perf_counter()
    tests = PointTester(model, test, test_samples, stop_at, on_point, app.main_metric, held_out or {})
    app = with_fields(app, main_metric=None)  # its roles do not test, so they never log it
    meter = _Meter(app, tests, unit, budget, every, recording, read_data)
    simulate(meter.run, seed=app.seed or 0, threads="inline")
    if on_models is not None:
        held = meter.tested_models.items()
        on_models({str(role): whole_model(one, [model]) or personal(one.params, one.memory) for role, one in held})
    if meter.shortfall is not None:
        logger.warning(
            "%s: %s, since it stopped early. Its last model is compared.", label or app.name, meter.shortfall
        )
    if meter.test_every > 1 and len(meter.models) > 1:
        text = "%s: its models are read only every %d rounds, so its cost to a target may be overstated. %s."
        logger.warning(text, label or app.name, meter.test_every, "Pass test_every=1 to its builder")
    if tests.points and not tests.points[-1].samples:
        text = "%s: no model was trained within the budget of %g %s, so the result is that of the initial model."
        logger.warning(text, label or app.name, budget, UNIT_NAMES[unit])
    if absent := absences(meter.exclusions):
        role = max(absent, key=lambda who: absent[who].rounds)
        among = f"{len(absent):,} roles were excluded. The most often: " if len(absent) > 1 else ""
        logger.warning("%s: %s%s", label or app.name, among, absent[role].told(role, None))
    measured = Measured(points=tests.points, models=len(meter.models), wall_s=time.perf_counter() - began)
    if max((one.params.nbytes for one in meter.models.values()), default=0) * len(app.nodes) >= _COLLECT_BYTES:
        del meter
        gc.collect()  # a simulation has cycles, and automatic collection is off during the next one
    return measured


class _Over(Exception):
    """Raised when the budget is spent."""


class _Meter:
    """Follows the models of a run and what they have cost, without taking any virtual time or scheduler step.

    A peer's model is read when its node reports samples. Any other holder, such as a server, is checked for a new
    model before each message of its node and before time advances, so that the next round is not charged to it.
    """

    def __init__(
        self,
        app: App,
        tests: PointTester,
        unit: BudgetUnit,
        budget: float,
        every: float,
        recording: ComparedRecording | None,
        read_data: Callable[[RoleId], Dataset] | None,
    ) -> None:
        self._recording = recording
        self._read_data = read_data
        self._clusters: list[Tensors] = []  # the models that clients choose from, as they were when `models` were read
        self.models: dict[RoleId, HeldModel] = {}
        self._client_models: dict[RoleId, HeldModel] = {}  # as they were when `models` were read
        self.exclusions: list[Metric] = []
        self.test_every = 1  # the rounds between two reports of a peer
        self.shortfall: str | None = None  # how much of the budget a run that stopped early has spent
        self._app = app
        self._tests = tests
        self._unit = unit
        self._budget = budget
        self._every = every
        self._due = min(every, budget)
        self._samples = 0
        self._epsilon: float | None = None
        self._simulated: dict[str, float | None] = {}
        self._cost = Point(0, 0.0, 0, 0, None)  # of `models`
        self._rounds: dict[RoleId, float] = {}
        self._served_rounds = 0  # that a parameter server has completed
        self._awaits_report = False  # a single holder has a new model, and has not yet reported its samples
        self._has_stopped = False  # on purpose, as at the end of a privacy budget
        self._idle_steps = 0
        self._kinds: list[list[RoleInstance]] = []
        self._holders: dict[str, list[RoleInstance]] = {}  # by node
        self._polled: dict[str, list[RoleInstance]] = {}
        self._failure: Exception | None = None

    @property
    def tested_models(self) -> dict[RoleId, HeldModel]:
        """The models that a point is of."""
        return {client: self._choose(client, held) for client, held in self._client_models.items()} or self.models

    def _choose(self, client: RoleId, held: HeldModel) -> HeldModel:
        """Return a client's model; among clusters it chooses anew for each test, whether or not it has trained."""
        if not self._clusters or self._read_data is None:
            return held
        index = choose_cluster(self._tests.model, self._read_data(client), self._clusters, held.memory)
        return held if index is None else HeldModel(self._clusters[index], held.memory)

    async def run(self) -> None:
        """Run the application until the budget is spent."""
        self._over = anyio.Event()
        self._sim = Simulation(self._app, observers=[partial(self._guard, self._on_record)], states=())
        if self._recording is not None:
            self._sim._timeline = self._recording.timeline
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
        instances = [instance for node in nodes for instance in node.runtime.instances]
        self.test_every = max((each.role.test_every for each in instances if isinstance(each.role, Replica)), default=1)
        self._kinds = _find_holders(self._app, instances)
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
        if len(holders) > 1 and any(client.home not in self._holders for client in self._client_models):
            problem = "it has several models, and it is not known which one to test on a client's data"
            raise ConfigError(self._app.name, problem, hint="Give test=, or name one role in App.model")

    def _on_record(self, record: Record) -> None:
        if self._recording is not None:
            self._recording.record(record)
        if not isinstance(record, Metric):
            return
        trained, node = record.values.get("trained"), record.role.home
        if not isinstance(trained, int):
            self._poll(node)
            self._has_stopped = self._has_stopped or record.values.get("stopped_early") is True
            if "left_out" in record.values:
                self.exclusions.append(record)
            if isinstance(epsilon := record.values.get("epsilon"), float):
                self._epsilon = finite_or_none(epsilon)
            if isinstance(epsilon := record.values.get("simulated_epsilon"), float):
                self._simulated = {"simulated_epsilon": finite_or_none(epsilon)}
            return
        if not self._holders:  # several kinds of roles declare a model: it is with the first that has one
            self._follow(next((kind for kind in self._kinds if any(map(_held_model, kind))), []))
        own = [holder for holder in self._holders.get(node, ()) if len(self.models) > 1 or holder.id == record.role]
        if not own:
            self._poll(node)
        self._count_samples(trained)
        for holder in own:
            if isinstance(round := record.values.get("round"), int) and round_of(holder.state_value()) is None:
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
            self._end_served_round(instance, server.state.round)
        # Personal models change in a round even if the server's does not.
        is_new_round = isinstance(instance.role, PersonalCoordinator) and round_of(state) != self._rounds.get(
            instance.id
        )
        if held is None or (held.params is self.models[instance.id].params and not has_reported and not is_new_round):
            return
        self._test_before_limit()
        if self._over.is_set():
            return
        samples = self._samples + self._count_unreported(instance)
        if len(self.models) == 1:
            is_free = samples == self._cost.samples
            self._awaits_report = is_free and held.params != self.models[instance.id].params
        self.models[instance.id] = held
        if isinstance(instance.role, ClusterCoordinator):
            self._clusters = instance.role.clustering.models
        for client in self._client_models:
            if len(self.models) == 1:
                self._client_models[client] = self._read_client(client, instance, held)
            elif client.home == instance.id.home:
                self._client_models[client] = held
        if (round := round_of(state)) is not None:
            self._rounds[instance.id] = round + (0 if server is None else server._ended_fraction)
        mean_round = sum(self._rounds.values()) / len(self.models) if self._rounds else None
        before = self._cost
        sent = self._sim.world.sent_bytes, self._sim.world.sent_messages
        self._cost = Point(
            samples,
            self._sim.time_s,
            *sent,
            accuracy=None,
            round=mean_round,
            epsilon=self._epsilon,
            metrics=self._simulated,
        )
        spent = getattr(self._cost, self._unit) or 0
        if spent > (getattr(before, self._unit) or 0):
            self._idle_steps = 0
        self._count_step()
        if self._unit == "samples" and spent >= self._due:
            self._test(spent, is_last=spent >= self._budget)
        elif self._unit == "round" and server is None and self._due <= spent < self._budget:
            self._test(spent, is_last=False)

    def _count_unreported(self, holder: RoleInstance) -> int:
        """Return the samples that peers have trained on for a central model; they report them after the exchange."""
        if len(self.models) > 1 or not isinstance(holder.role, Replica):
            return 0
        roles = (instance.role for node in self._sim.world.living() for instance in node.runtime.instances)
        return sum(update.samples for role in roles if isinstance(role, Replica) for update in role.unreported)

    def _read_client(self, client: RoleId, server: RoleInstance, served: HeldModel) -> HeldModel:
        """Return the model that a client of a server would use: its own, or the server's with its personal layers."""
        found = next((each for each in self._sim.world.node(client.home).runtime.instances if each.id == client), None)
        state = None if found is None else found.state_value()
        own = server.role.get_client_model(client) if isinstance(server.role, ClusterCoordinator) else None
        if own is None and state is not None and getattr(found and found.role, "has_personal_model", False):
            own = params_of(state)
        return HeldModel(own or served.params, memory_of(state))

    def _end_served_round(self, server: RoleInstance, round: int) -> None:
        """Note that the latest model is that of a round: a parameter server changes it before it counts the round."""
        self._served_rounds = round
        if self._client_models and getattr(self._tests.model, "has_personal_layers", False):
            self._read(server, has_reported=True)  # these change while the server fills a buffer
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
        if self._tests.add(self.tested_models, self._cost, is_last=is_last):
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
            if not self._has_stopped:
                raise ConfigError(self._app.name, problem, hint="Increase its number of rounds")
            self.shortfall = problem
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
