"""The architectures without a server in the simulator: the same bits, exact replays, and what faults do to them."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

import anyio
import numpy as np
import pytest
from msgspec.structs import replace

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, etree, gossip, wagma
from rolecall.comparing import measuring as outcome
from rolecall.core.records import LogLine, Metric, Record
from rolecall.learn import ArrayDataset
from tests.architectures.kinds import butterfly_allreduce, ring_allreduce, tree_allreduce
from tests.architectures.small import MODEL, SEED, assert_same, models, shares, wider, with_class, with_model
from tests.conftest import SOAK

QUICK: dict[str, Any] = {"rounds": 8, "batch_size": 4, "lr": 0.2, "seed": SEED}


PEERS = [gossip, dpsgd, adpsgd, wagma, ring_allreduce]
EXACT = [dpsgd, ring_allreduce, butterfly_allreduce, tree_allreduce, etree]


def on_a_ring(module: ModuleType) -> dict[str, str]:
    return {"topology": "ring"} if module in (gossip, dpsgd, adpsgd) else {}


@pytest.mark.sample(4)
@pytest.mark.parametrize("module", EXACT)
def test_the_simulator_gives_the_digest_of_one_process_on_both_transports(module: ModuleType) -> None:
    app = module.app(MODEL, shares(5), **QUICK)

    async def over_grpc() -> str:
        async with rc.simulation(app, transport="bytes") as sim:
            return (await sim.finished()).digest

    found = {rc.run_sync(app).digest, rc.run_sync(app, engine="sim").digest}
    assert found == {rc.simulate(over_grpc, seed=SEED, threads="inline")}


@pytest.mark.sample(3)
@pytest.mark.parametrize("module", [gossip, adpsgd, wagma])
def test_the_asynchronous_replay_exactly_in_the_simulator(module: ModuleType) -> None:
    app = module.app(MODEL, shares(5), **QUICK)
    first, again = (rc.run_sync(app, engine="sim") for _ in range(2))
    assert first.digest == again.digest
    assert [m.values for m in first.metrics] == [m.values for m in again.metrics]


def with_data(app: rc.App, node: str, data: ArrayDataset) -> rc.App:
    """Return the application with other data for a node."""
    [name] = [name for name, spec in rc.expand(app).roles[node].items() if "data" in spec.elements]
    return rc.replace(app, f"{node}/{name}", data=data)


def flawed(flaw: str, module: ModuleType) -> rc.App:
    """Return an application of four nodes, the second of which has data that cannot be trained on."""
    given = shares(4)[1]
    data = {"empty": ArrayDataset(given.x[:0], given.y[:0]), "nan": ArrayDataset(given.x * np.nan, given.y)}
    return with_data(module.app(MODEL, shares(4), **QUICK, **on_a_ring(module)), "node2", data[flaw])


FLAWS = {"empty": "the data ?set is empty", "nan": "is not finite|cannot be averaged"}


@pytest.mark.sample(4)
@pytest.mark.parametrize("flaw", FLAWS)
@pytest.mark.parametrize("module", [gossip, dpsgd, adpsgd, etree])
def test_the_others_go_on_without_a_node_that_fails_and_name_it(module: ModuleType, flaw: str) -> None:
    lines: list[str] = []

    def keep(record: Record) -> None:
        if isinstance(record, LogLine) and record.level == "error":
            lines.append(f"{record.source}: {record.text}")
        elif isinstance(record, Metric) and "left_out" in record.values:
            lines.append("{left_out}: {why}".format(**record.values))

    history = rc.run_sync(flawed(flaw, module), engine="sim", observers=[keep])
    assert any(re.match(f"node2/(worker|leaf): .*({FLAWS[flaw]})", line) for line in lines)
    if module is not etree:
        assert {name: count for name, count in rounds(history).items() if name != "node2"} == {
            "node1": 8, "node3": 8, "node4": 8,
        }  # fmt: skip
    assert all(params.isfinite() for params in outcome.models(history))


@pytest.mark.parametrize("flaw", FLAWS)
@pytest.mark.parametrize("module", [wagma, ring_allreduce])
def test_where_everybody_is_needed_the_run_ends_with_the_name_of_who_fails(module: ModuleType, flaw: str) -> None:
    with pytest.raises(rc.errors.ApplicationFailed, match=rf"node2/worker.*({FLAWS[flaw]})"):
        rc.run_sync(flawed(flaw, module), engine="sim")


@pytest.mark.parametrize("module", [gossip, dpsgd, adpsgd, wagma, ring_allreduce])
def test_without_anybody_left_the_run_ends_with_the_first_error(module: ModuleType) -> None:
    app = module.app(MODEL, [ArrayDataset(data.x[:0], data.y[:0]) for data in shares(4)], **QUICK, **on_a_ring(module))
    with pytest.raises(rc.errors.ApplicationFailed, match=r"node\d/worker.*the data ?set is empty"):
        rc.run_sync(app, engine="sim")


class Hanging(dpsgd.DPSGDNode):
    """Hangs for a minute in its third round."""

    async def run_local_steps(self, params: rc.Tensors, round: int) -> rc.Tensors:
        await anyio.sleep(60 if round == 2 else 0)
        return await super().run_local_steps(params, round)


@pytest.mark.parametrize("adapt_first", [False, True])
def test_neighbours_wait_no_longer_than_the_deadline_and_drop_what_comes_later(adapt_first: bool) -> None:
    app = dpsgd.app(MODEL, shares(4), topology="ring", deadline_s=5, adapt_first=adapt_first, **QUICK)
    late = type("Late", (Hanging, app.roles["node[1-4]"]["worker"].class_), {"__module__": __name__})  # type: ignore[arg-type]
    history = rc.run_sync(with_class(app, late, "node2"), engine="sim")
    assert set(rounds(history).values()) == {8}
    left_out = {(m.role, m.values["left_out"]) for m in history.metrics if "left_out" in m.values}
    assert {("node1/worker", "node2/worker"), ("node3/worker", "node2/worker")} <= left_out
    assert str(history.last("why")).startswith("DeadlineExceeded")


class Twice(dpsgd.DPSGDNode):
    """Sends another model for each round after the right one."""

    async def share(self, params: rc.Tensors, round: int) -> dpsgd.SharedModel:
        mine = await super().share(params, round)
        await self.neighbours.others.put(dpsgd.DPSGDNode.models, dpsgd.SharedModel(round, params * 100.0, mine.degree))
        return mine


def test_of_a_neighbour_that_answers_twice_the_first_answer_counts() -> None:
    app = dpsgd.app(MODEL, shares(4), **QUICK, topology="ring")
    found = rc.run_sync(with_class(app, Twice, "node2"), engine="sim")
    assert_same(models(found), models(rc.run_sync(app, engine="sim")))


@pytest.mark.parametrize("module", [wagma, ring_allreduce])
def test_a_model_of_another_shape_is_named(module: ModuleType) -> None:
    app = with_model(module.app(MODEL, shares(3), **QUICK, **on_a_ring(module)), "node2", wider)
    with pytest.raises(
        rc.errors.ApplicationFailed, match=r"node\d/\w+: its update cannot be averaged|what node\d/aggregator"
    ):
        rc.run_sync(app, engine="sim")


@pytest.mark.parametrize("module", [gossip, dpsgd, adpsgd])
def test_a_model_of_another_shape_is_left_out_by_those_who_get_it(module: ModuleType) -> None:
    app = with_model(module.app(MODEL, shares(3), **QUICK, **on_a_ring(module)), "node2", wider)
    history = rc.run_sync(app, engine="sim")
    assert set(rounds(history).values()) == {8}
    left_out = {(m.role.home, str(m.values["left_out"])[:5]) for m in history.metrics if "left_out" in m.values}
    assert ("node2", "node1") in left_out or ("node1", "node2") in left_out
    assert all({"node2"} < {one, other} for one, other in left_out)


def rounds(history: rc.History) -> Mapping[str, int]:
    found = {who: state.round for who, state in history.states.items() if who.endswith("/worker")}
    return {who.partition("/")[0]: count for who, count in found.items()}


@pytest.mark.sample(3)
@pytest.mark.parametrize("module", [gossip, adpsgd, dpsgd])
@pytest.mark.simulation(seeds=5 if SOAK else 1)
async def test_the_others_go_on_without_a_node_that_crashes(sim_seed: int, module: ModuleType) -> None:
    app = module.app(MODEL, shares(4), topology="complete", **{**QUICK, "rounds": 30})
    async with rc.simulation(replace(app, on_failure="continue"), seed=sim_seed, heartbeat_timeout_s=2.0) as sim:
        sim.at(0.01 + 0.003 * (sim_seed % 5)).crash("node2")  # the shortest run ends at 0.026 s
        done = rounds(await sim.finished())
    assert {name: count for name, count in done.items() if name != "node2"} == dict.fromkeys(
        ["node1", "node3", "node4"], 30
    )


@pytest.mark.sample(4)
@pytest.mark.parametrize("module", [gossip, adpsgd, dpsgd, wagma, ring_allreduce])
@pytest.mark.simulation(seeds=5 if SOAK else 1)
async def test_a_partition_that_heals_holds_nobody_up_for_good(sim_seed: int, module: ModuleType) -> None:
    app = module.app(MODEL, shares(4), **{**QUICK, "rounds": 20}, **on_a_ring(module))
    async with rc.simulation(app, seed=sim_seed) as sim:
        sim.at(0.01).partition(["node1", "node2"], ["node3", "node4"], for_s=1.0)
        history = await sim.finished()
    assert set(rounds(history).values()) == {20}


@pytest.mark.parametrize(
    ("build", "problem"),
    [
        (lambda: dpsgd.app(MODEL, shares(3), topology="ring", local_steps=0), "dpsgd: local_steps is 0"),
        (lambda: ring_allreduce.app(MODEL, shares(3), test_every=0), "test_every is 0"),
        (lambda: gossip.app(MODEL, shares(3), topology="ring", fanout=0), "gossip: fanout is 0"),
        (lambda: wagma.app(MODEL, shares(3), tau=0), "wagma: tau is 0"),
        (lambda: etree.app(MODEL, shares(3), steps=(0,)), "etree: steps is 0"),
        (lambda: etree.app(MODEL, shares(3), clusters=(2,), steps=(2, 2)), r"steps=\(2, 2\) for clusters=\(2,\)"),
        (lambda: etree.app(MODEL, shares(5), clusters=(4, 2)), r"steps=\(2,\) for clusters=\(4, 2\)"),
        (lambda: etree.app(MODEL, shares(3), clusters=(4,)), r"clusters=\(4,\) for 3 nodes"),
        (lambda: gossip.app(MODEL, "digits", nodes=0), "nodes is 0"),
    ],
)
def test_a_setting_that_cannot_be_is_refused_by_name(build: Callable[[], rc.App], problem: str) -> None:
    with pytest.raises(rc.errors.RolecallError, match=problem):
        rc.run_sync(build(), engine="sim")
