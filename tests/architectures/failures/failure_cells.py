"""One cell of the failure matrix: a demo architecture on IID digits, and one fault in the middle of its run."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import anyio
from msgspec import structs

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.comparing.contenders import find_contender
from rolecall.engines.run import prepare
from rolecall.learn import test_set as load_test_set
from rolecall.learn.models import LogisticRegression
from rolecall.sim import Crash, Isolate, Slow

FAULTS = ("worker dies", "worker returns", "worker joins late", "worker hangs", "partition heals", "coordinator dies")
WORKERS = 6
TOLERANCE = 0.03
FAULT_AT = 0.25
"""When a fault begins, as a fraction of the time of the undisturbed run."""
FAULT_FOR = 0.2
"""How long a node is away or cut off, likewise."""
IN_A_GRAPH = (
    "gossip", "edgegossip", "adpsgd", "dpsgd", "cosgd", "gossip-pga", "epidemic", "epidemic-local", "epidemic-timeout",
)  # fmt: skip
MODEL = rc.ElementSpec(LogisticRegression)


@dataclass(frozen=True)
class Case:
    """How a demo runs in the matrix. On the device `edge`, a batch of 32 samples takes 0.064 simulated seconds.

    Attributes:
        options: for its builder, over those of the demo. They include its deadline, and enough rounds for the plateau.
        worker: the node that the faults of a worker hit.
        coordinator: the node of the coordinator; without one, the node that comes closest.
        demo: its name in the catalogue, if the case has another.
        least_accuracy: that of the undisturbed run.
        model: the element of its model.
    """

    options: Mapping[str, Any] = field(default_factory=dict)
    worker: str = "client2"
    coordinator: str = "server"
    demo: str | None = None
    least_accuracy: float = 0.88
    model: rc.ElementSpec = field(default_factory=lambda: MODEL)

    def __hash__(self):
        return id(self)


@dataclass
class Outcome:
    """A run that has ended: `fault_s` is when its fault began, and `healed_s` when it was over at the earliest."""

    history: rc.History
    records: list[Any]
    accuracy: float
    end_s: float
    fault_s: float = 0.0
    healed_s: float = 0.0

    def work_times(self, node):
        """Return when a node has finished a piece of training."""
        return [m.time_s for m in self.history.metrics if m.values.get("trained") and m.role.home == node]


def decay(first, rounds):
    """Return a falling learning rate: stale updates or local steps would swing the accuracy by points each round."""
    return lambda round: first * (1 - (round - 1) / rounds)


def build(name, case, seed):
    """Return the expanded application of a case."""
    contender = find_contender(name, case.demo or name)
    options = {**contender.defaults, "clients": WORKERS, "devices": "edge", "partition": "iid", "test_every": 1000}
    return prepare(contender.builder(case.model, "digits", **{**options, **case.options}), (), seed).app


def with_policies(app, case, fault, away_s):
    """Return the application with the policy "reassign", except for a worker that is to stay dead."""
    app = rc.with_policy(app, "reassign", backoff_s=away_s)
    return rc.with_policy(app, "resign", f"{case.worker}/*") if fault == "worker dies" else app


def simulate(app, seed, disturb=None, limit_s=3600.0):
    """Run an application while `disturb(sim)` runs; fail if it has not ended after `limit_s` simulated seconds."""
    records = []

    async def main():
        async with rc.simulation(app, seed=seed, observers=[records.append], states=()) as sim:
            with anyio.move_on_after(limit_s):
                if disturb is not None:
                    await disturb(sim)
                return await sim.finished(), sim.time_s
            waits = "\n".join(sim.world.explain())
        raise AssertionError(f"the run has not ended after {limit_s:g} simulated seconds:\n{waits}")

    history, end_s = rc.simulate(main, seed=seed, threads="inline")
    assert history.status == "ok"
    if any(spec.elements.get("test_data") for name, spec in app.roles.get("client1", {}).items() if name == "trainer"):
        accuracy = history.last("accuracy")  # only the clients have complete models
    else:
        accuracy = LogisticRegression().evaluate(history.final, load_test_set("digits")).accuracy
    return Outcome(history, records, accuracy, end_s)


@functools.cache
def run_undisturbed(name, case, seed):
    """Return the accuracy and the simulated time of a case without faults."""
    outcome = simulate(build(name, case, seed), seed)
    assert outcome.accuracy >= case.least_accuracy, "the undisturbed run is far from its plateau"
    return outcome.accuracy, outcome.end_s


def run_disturbed(name, case, fault, seed):
    """Run a case with a fault, whose time varies with the seed."""
    _, usual_s = run_undisturbed(name, case, seed)
    fault_s = usual_s * (FAULT_AT + 0.005 * (seed % 20))
    away_s = usual_s * FAULT_FOR
    app = with_policies(build(name, case, seed), case, fault, away_s)
    if fault == "worker joins late":
        app = with_fields(app, nodes={**app.nodes, case.worker: structs.replace(app.nodes[case.worker], join="later")})

    async def disturb(sim):
        await anyio.sleep(fault_s - sim.time_s)
        if fault == "worker joins late":
            await sim.join(case.worker)
        elif fault == "worker hangs":
            sim.now(Slow(case.worker, 1e9))  # its node keeps sending heartbeats
        elif fault == "partition heals":
            sim.now(Isolate(case.worker, for_s=away_s, how="silence"))
        else:
            sim.now(Crash(case.coordinator if fault == "coordinator dies" else case.worker))

    outcome = simulate(app, seed, disturb, limit_s=100 * usual_s + 600)
    outcome.fault_s = fault_s
    outcome.healed_s = fault_s + (away_s if fault in ("worker returns", "partition heals", "coordinator dies") else 0)
    return outcome


def check_broken_link(name, case, link, heartbeat_timeout_s, seed):
    """Assert that a run recovers from a link that breaks for good, and excludes at most one of its ends."""
    accuracy, usual_s = run_undisturbed(name, case, seed)
    app = with_fields(rc.with_policy(build(name, case, seed), "continue"), heartbeat_timeout_s=heartbeat_timeout_s)

    async def disturb(sim):
        sim.at(usual_s * (FAULT_AT + 0.005 * (seed % 20))).cut(*link, how=("silence", "reset")[seed % 2])

    outcome = simulate(app, seed, disturb, limit_s=100 * usual_s + 600)
    excluded = find_excluded(name, outcome.history, link, has_tight_deadline=True)
    assert excluded in (set(), {link[0]}, {link[1]}), excluded
    assert abs(outcome.accuracy - accuracy) <= TOLERANCE, f"{outcome.accuracy:.3f}, undisturbed {accuracy:.3f}"


def find_excluded(name, history, link, *, has_tight_deadline=False):
    """Return the nodes that a run with a broken link has lost or reported as excluded.

    Neighbours in a graph have no common group. Each end of the link mixes without the other, which excludes neither.
    While it waits for the other, it can also miss a tight deadline of its remaining neighbours.
    """
    found = [metric for metric in history.metrics if "left_out" in metric.values]
    if name in IN_A_GRAPH and has_tight_deadline:
        found = [metric for metric in found if not metric.values["why"].startswith("DeadlineExceeded")]
    reports = {(metric.role.home, rc.RoleId(metric.values["left_out"]).home) for metric in found}
    if name in IN_A_GRAPH:
        reports -= {link, link[::-1]}
    return {node for _, node in reports} | set(history.lost_nodes)


def check_server_results(outcome):
    """Assert that each round is recorded once, and that the reported score is that of the returned model."""
    history = outcome.history
    rounds = [round for round, _ in history.curve("train_loss", role=history.app.model)]
    assert rounds == list(range(1, history.app.parameters["rounds"] + 1))
    assert history.last("accuracy") == outcome.accuracy


def check_cell(name, case, fault, seed):
    """Assert that a fault has happened in the middle of the run, and that the run has recovered from it."""
    accuracy, _ = run_undisturbed(name, case, seed)
    outcome = run_disturbed(name, case, fault, seed)
    everybody = [m.time_s for m in outcome.history.metrics if "trained" in m.values]
    assert min(everybody) < outcome.fault_s < max(everybody), "the fault is not in the middle of the run"
    worked = outcome.work_times(case.worker)
    assert any(time_s <= outcome.fault_s for time_s in worked) == (fault != "worker joins late")
    later = [time_s for time_s in worked if time_s > outcome.healed_s]
    if fault == "worker dies":
        assert not later
    elif fault == "worker hangs":
        assert len(later) <= 1  # what it was computing when the fault began
    else:
        assert len(later) >= 2, f"{case.worker} has not worked after the fault"
    if fault in ("worker dies", "worker returns", "coordinator dies"):
        lost = case.coordinator if fault == "coordinator dies" else case.worker
        assert lost in outcome.history.lost_nodes
        actions = {failure.action for failure in outcome.history.failures if failure.node == lost}
        assert actions and ("resign" in actions) == (fault == "worker dies"), outcome.history.failures
    if "worker" in outcome.history.app.roles.get(
        "node1", ()
    ):  # without a server, the reported score is the mean of the peers'
        assert abs(outcome.history.last("accuracy") - outcome.accuracy) <= TOLERANCE
    else:
        check_server_results(outcome)
    assert abs(outcome.accuracy - accuracy) <= TOLERANCE, f"{outcome.accuracy:.3f}, undisturbed {accuracy:.3f}"
    return outcome
