"""What one call of a role leaves for a later one survives a move between the two."""

from __future__ import annotations

import anyio
import msgspec
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg, pdp, wagma
from rolecall.architectures.base import CyclicSelector, RandomSelector
from rolecall.learn import Krum, LogisticRegression
from rolecall.learn.privacy import CentralDP


def build(builder, **options):
    """Return an application on slow lines, which widen the gaps between calls."""
    app = rc.expand(builder.app(LogisticRegression, "digits", seed=1, devices="edge", **options))
    nodes = {**app.nodes, "far": rc.NodeSpec(device="edge"), "spare": rc.NodeSpec(device="edge")}
    return structs.replace(app, nodes={name: structs.replace(node, network="lte") for name, node in nodes.items()})


def run(app, *moves, lost=(), lost_s=0.0):
    """Return the history of a run with crashes, and with moves of `(time, role, from, to)`."""

    async def main():
        async with rc.simulation(app) as sim:
            for node in lost:
                sim.at(lost_s).crash(node, how="reset")
            for at_s, role, source, to in moves:
                await anyio.sleep(max(0, at_s - sim.time_s))
                await sim.proxy(f"{source}/node").move(rc.RoleId(role), to)
            return await sim.finished()

    return rc.simulate(main, seed=1, threads="inline")


def list_round_ends(history):
    return [metric.time_s for metric in history.metrics if "accuracy" in metric.values]


class Calls(msgspec.Struct):
    count: int = 0


class Varying(RandomSelector):
    calls = rc.State(Calls)

    def count(self, clients):
        self.calls.count += 1
        return 7 if self.calls.count == 3 else 1


def test_epsilon_is_that_of_the_sample_that_a_moved_selector_has_drawn():
    privacy = CentralDP(2.0, noise_seed=1, sampling="fixed")
    app = build(fedavg, clients=8, rounds=3, batch_size=200, privacy=privacy, selector=Varying)
    away = 0, "server/selector", "server", "far"
    expected = run(app, away)
    for at_s in np.linspace(*list_round_ends(expected)[:2], 8):
        history = run(app, away, (at_s, "server/selector", "far", "spare"))
        assert (history.last("epsilon"), history.final) == (expected.last("epsilon"), expected.final)


def test_rule_keeps_the_tolerance_of_its_largest_round():
    app = build(fedavg, clients=10, fraction=0.7, rule=Krum(2), rounds=4, batch_size=200)
    selected = {metric.role.home for metric in run(app).metrics if metric.values.get("round") == 2}
    idle = [node for number in range(1, 11) if (node := f"client{number}") not in selected]
    faults = {"lost": idle[:1], "lost_s": 0.8}
    assert run(app, (0.6, "server/coordinator", "server", "spare"), **faults).final == run(app, **faults).final


def test_cyclic_selector_keeps_its_place_after_a_loss():
    app = build(fedavg, clients=5, fraction=0.4, selector=CyclicSelector, quorum=1, rounds=7)
    faults = {"lost": ["client2"], "lost_s": 0.3}
    assert run(app, (2.2, "server/selector", "server", "spare"), **faults).final == run(app, **faults).final


@pytest.mark.parametrize("node", ["node3", "node4"])
def test_wagma_forms_the_same_groups_on_all_nodes_after_a_loss(node, monkeypatch):
    async def record(self, trained, mean, round):
        groups[round, self.id.home] = {who.home for who in mean.steps}
        return await merge(self, trained, mean, round)

    groups, merge = {}, wagma.WAGMAWorker.merge
    monkeypatch.setattr(wagma.WAGMAWorker, "merge", record)
    app = rc.with_policy(build(wagma, clients=4, size=2, tau=50, rounds=14), "continue", "node*/*")
    run(app, (1.3, f"{node}/group", node, "spare"), lost=["node1"], lost_s=0.7)
    last = {key: group for key, group in groups.items() if key[0] >= 10}
    assert last and all(last[round, other] == group for (round, _), group in last.items() for other in group)


def test_pdp_worker_moves_while_it_waits_for_the_request_to_push():
    app = build(pdp, clients=2, rounds=4, samples=20_000, period_s=1)
    ends = list_round_ends(run(app))
    moved = list_round_ends(run(app, (ends[0] + 0.5, "client1/trainer", "client1", "spare")))
    assert moved[-1] < ends[-1] + 2
