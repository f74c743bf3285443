"""The virtual time of rounds, compared with what the manual says, and the sends that a round does not wait for."""

from __future__ import annotations

from functools import partial

import anyio
import numpy as np
import pytest
from torch import nn

import rolecall as rc
from rolecall.architectures import adpsgd, allreduce, dedloc, dpsgd, fedavg, fedsgd
from rolecall.architectures.base import PartialSum, Peer, peers_app
from rolecall.learn import ArrayDataset, TorchModel
from rolecall.sim import AccessLine, NetworkModel


def make_data(size, width=100):
    rng = np.random.default_rng(size)
    return ArrayDataset(rng.normal(size=(size, width)).astype("f4"), rng.integers(0, 100, size), 100)


def time_round(build, **options):
    def end(rounds):
        app = build(
            nn.Linear(100, 100), [make_data(64)] * 4, test=make_data(4), test_every=99, rounds=rounds, **options
        )
        return rc.run_sync(app, engine="sim", seed=1).metrics[-1].time_s

    return (end(5) - end(2)) / 3


class Overlapping(Peer):
    everyone: rc.Group[Overlapping] = rc.many()

    async def one_round(self, params, round):
        others = self.everyone.others
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(partial(self.send_value, params, round, to=others))
            trained = await self.run_local_steps(params, round)
        received = await self.receive_values(rc.Tensors, round, sources=others)
        assert len(received) == 3
        return rc.Tensors.mean([trained, *received.values()])


def own_peers(model, data, **options):
    return peers_app("own", Overlapping, model, data, options, related={"worker": {"everyone": "node*/worker"}})


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("build", "options"), [(dpsgd.app, {"topology": "ring"}), (own_peers, {})], ids=["dpsgd", "send_value"]
)
def test_a_peer_computes_while_its_model_travels(build, options):
    computing = time_round(build, local_steps=2, devices="edge", network="direct", **options)
    sending = time_round(build, local_steps=2, devices="gpu", network="fibre", **options)
    both = time_round(build, local_steps=2, devices="edge", network="fibre", **options)
    assert min(computing, sending) > 0.1
    assert both == pytest.approx(max(computing, sending), rel=0.05)


@pytest.mark.sample(5)
@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (fedavg, {"rounds": 2, "local_steps": 3}),
        (dpsgd, {"rounds": 3, "local_steps": 2}),
        (fedsgd, {"rounds": 6, "batch_size": 32}),
    ],
)
def test_a_short_batch_takes_the_same_time_with_steps_as_with_epochs(builder, options, accumulate):
    def time_training(builder, **options):
        model, data = TorchModel(nn.Linear(100, 100), accumulate=accumulate), [make_data(36 * accumulate)] * 3
        app = builder.app(model, data, test=make_data(4), devices="sensor", network="direct", test_every=99, **options)
        history = rc.run_sync(app, engine="sim", seed=1)
        return max(metric.time_s for metric in history.metrics if "trained" in metric.values)

    assert time_training(builder, **options) == pytest.approx(time_training(fedavg, rounds=1, epochs=3), rel=0.02)


@pytest.mark.sample(2)
@pytest.mark.parametrize(("kind", "hops"), [("ring", 14), ("butterfly", 6), ("tree", 6)])
def test_a_hop_of_an_allreduce_takes_one_latency(kind, hops):
    async def end(rounds):
        app = allreduce.app(nn.Linear(100, 100), [make_data(4)] * 8, test=make_data(4), rounds=rounds, kind=kind)
        async with rc.simulation(app, network=NetworkModel(access=lambda _: AccessLine(latency_s=0.05))) as sim:
            return (await sim.finished()).metrics[-1].time_s

    step_s = (rc.simulate(lambda: end(3)) - rc.simulate(lambda: end(1))) / 2
    assert step_s == pytest.approx(0.1 * (hops + 3), abs=0.01)  # the last acknowledgement, and the coordinator's call


def test_an_allreduce_of_the_user_may_write_to_a_chunk_that_it_has_sent():
    class Doubling(allreduce.RingAllReduce):
        async def total(self, vector, step):
            result = vector.copy()
            for hop in range(2):
                await self.send(self.rank ^ (1 << hop), step, hop, result, vector)
                result += await self.receive(self.rank ^ (1 << hop), step, hop, vector)
            return result

    model, data = nn.Linear(100, 100), [make_data(size) for size in range(4, 8)]
    apps = (allreduce.app(model, data, test=make_data(4), rounds=2, **own) for own in ({}, {"aggregator": Doubling}))
    ring, doubling = (rc.run_sync(app, engine="sim", seed=1) for app in apps)
    assert all(found.flat == pytest.approx(ring.final.flat, abs=1e-6) for found in doubling.models.values())


def test_an_allreduce_ends_if_its_chunks_are_refused():
    class Picky(allreduce.RingAllReduce):
        parts = rc.Inbox(PartialSum, key=lambda part: part.no_such_field)

    app = allreduce.app(nn.Linear(100, 100), [make_data(4)] * 3, test=make_data(4), rounds=1, aggregator=Picky)
    with pytest.raises(rc.errors.ApplicationFailed, match="no_such_field"):
        rc.run_sync(app, engine="sim")


@pytest.mark.simulation
async def test_adpsgd_averages_also_where_a_refusal_takes_no_time():
    options = {"test": make_data(4), "rounds": 20, "devices": "edge", "network": "direct"}
    async with rc.simulation(adpsgd.app(nn.Linear(100, 100), [make_data(64)] * 6, **options)) as sim:
        await sim.finished()
        assert all(sim.role(f"node{number}/aggregator").state.averaged > 18 for number in range(1, 7))


def run_on_lines(app, line_of):
    async def main():
        async with rc.simulation(app, network=NetworkModel(access=line_of)) as sim:
            return await sim.finished()

    return rc.simulate(main, seed=1)


def list_test_times(history):
    return [time_s for time_s, _ in history.curve("accuracy", over="time_s")]


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("speeds", "options"),
    [({"helper1": 200}, {"helpers": [200]}), ({"node1": 4}, {"bandwidths": [4, 1, 1, 1]})],
    ids=["helper", "worker"],
)
def test_dedloc_sends_and_receives_at_once_where_one_node_reduces_most(speeds, options):
    model, data = nn.Linear(5000, 100), [make_data(64, 5000)] * 4
    one_gradient_s = 5001 * 100 * 32 / 5e6

    def line_of(node):
        return AccessLine(up_bps=5e6 * speeds.get(node, 1), down_bps=5e6 * speeds.get(node, 1), latency_s=0.001)

    def run(**balance):
        app = dedloc.app(model, data, rounds=3, test=make_data(4, 5000), test_every=1, **balance)
        return np.diff(list_test_times(run_on_lines(app, line_of)))[-1] / one_gradient_s

    assert run() == pytest.approx(1.5, rel=0.05)
    assert 1 < run(**options) < 1.25


def test_a_bandwidth_trace_begins_with_its_simulation():
    app = fedavg.app(nn.Linear(100, 100), [make_data(64)] * 2, rounds=2, test=make_data(4))
    network = NetworkModel()
    network.attach("client2", AccessLine(up_bps=1e6, trace=((0.1, 0.0), (5.0, 1.0))))

    async def main():
        async with rc.simulation(app, network=network) as sim:
            return list_test_times(await sim.finished())

    async def twice():
        return await main(), await main()

    first, second = rc.simulate(twice, seed=1)
    assert first[0] > 5
    assert second == pytest.approx(first, abs=0.01)
