"""Groups on slow lines, and with a broken link between two members that both reach the rest."""

from __future__ import annotations

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, dedloc, dpsgd, edgegossip, epidemic, gossip, prsgd
from rolecall.architectures.base import ElasticAllReduce
from rolecall.architectures.base.peers.matchmaking import choose_cut_off
from rolecall.learn import MLP, ArrayDataset

STEPS = 4


class Member(ElasticAllReduce):
    """Averages its number once a second, and logs the mean."""

    def __init__(self, deadline_s: float | None = None, size: int = 8):
        self.deadline_s, self.size = deadline_s, size

    async def main(self):
        for step in range(STEPS):
            await anyio.sleep(1)
            mine = rc.Tensors({"x": np.full(self.size, float(self.id.home[4:]))})
            found = await self.average_with_group(mine, step)
            self.log(mean="late" if found is None else float(found.values["x"][-1]))


class Receiver(rc.Role):
    @rc.service
    async def take(self, data: bytes, hangs: bool) -> int:
        await anyio.sleep(1000 if hangs else 0)
        return len(data)


class Sender(rc.Role):
    members: rc.Group[Receiver] = rc.many()

    async def main(self):
        group = self.members.within(quorum=0, deadline_s=3, wait_for_transfers=True)
        for hangs in (False, True):
            began_s = anyio.current_time()
            replies = await group.call(Receiver.take, bytes(480_000), hangs)
            self.log(replies=len(replies), took_s=anyio.current_time() - began_s)


def run(app, cuts=(), *, both=True, heartbeat_timeout_s=10):
    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=heartbeat_timeout_s) as sim:
            for link in cuts:
                sim.at(1.5).cut(*(f"node{number}" for number in link), how="silence", both=both)
            with anyio.fail_after(300):
                return await sim.finished()

    return rc.simulate(main, seed=1, threads="inline")


def make_peers(architecture, **options):
    data = [ArrayDataset(np.eye(8, 4, dtype=np.float32), (np.arange(8) + shift) % 2, 2) for shift in range(5)]
    options = {"rounds": 6, "batch_size": 8, "devices": "edge", "network": "satellite", "seed": 1} | options
    return architecture.app(options.pop("model", MLP(2, inputs=4, classes=2)), data, test=data[0], **options)


def make_group(network="lan", **options):
    return rc.App(
        name="group",
        nodes={"node[1-4]": rc.NodeSpec(network=network)},
        roles={"node*": {"worker": rc.RoleSpec(Member, options)}},
        relationships={"node*/worker": {"members": "node*/worker"}},
    )


def list_values(history, name, node=None):
    return [m.values[name] for m in history.metrics if name in m.values and node in (None, m.role.home)]


@pytest.mark.sample(2)
@pytest.mark.parametrize("deadline_s", [None, 2.0])
@pytest.mark.parametrize(("cuts", "out"), [([(2, 3)], 3), ([(1, 2)], 2), ([(1, 4)], 4), ([(2, 3), (2, 4)], 2)])
def test_the_others_agree_on_a_mean_without_one_end_of_a_broken_link(cuts, out, deadline_s):
    history = run(make_group(deadline_s=deadline_s), cuts)
    for number in range(1, 5):
        later = "late" if number == out else pytest.approx((10 - out) / 3)
        assert list_values(history, "mean", f"node{number}") == [2.5, later, later, later]
    assert set(list_values(history, "left_out")) <= {f"node{out}/worker"}


@pytest.mark.parametrize("ends", [(2, 3), (3, 4)])
def test_a_leader_with_two_broken_links_is_excluded_in_place_of_their_other_ends(ends):
    history = run(make_group(), [(1, end) for end in ends])
    for number in range(1, 5):
        assert list_values(history, "mean", f"node{number}") == [2.5] + ["late" if number == 1 else 3.0] * 3
    assert set(list_values(history, "left_out")) == {"node1/worker"}
    assert f"the links from node1 to node{ends[0]}, node{ends[1]} are broken" in list_values(history, "why", "node1")[0]


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("architecture", "options", "hub", "ends"),
    [(prsgd, {}, 1, (2, 3, 4)), (prsgd, {}, 2, (3, 4, 5)), (dedloc, {"target_batch_size": 40}, 1, (2, 3, 4))],
)
def test_a_peer_that_is_cut_off_from_most_others_follows_their_group(architecture, options, hub, ends):
    history = run(make_peers(architecture, **options), [(hub, end) for end in ends])
    assert set(list_values(history, "left_out")) == {f"node{hub}/worker"}
    assert {metric.role.home for metric in history.metrics if "caught_up" in metric.values} == {f"node{hub}"}
    assert history.metrics[-1].time_s < 100  # nobody waits for the links to return
    first, *others = history.models.values()
    assert len(others) == 4 and all(first.allclose(other) for other in others)


def test_a_peer_that_the_leader_loses_in_the_first_round_is_reported():
    history = run(make_peers(prsgd, rounds=2), [(1, 2)])
    assert list_values(history, "left_out") == ["node2/worker"]


def test_a_member_fails_and_names_its_links_if_nobody_that_it_reaches_can_lead():
    history = run(make_peers(prsgd, rounds=1), [(1, 2), (2, 3), (3, 4), (4, 5), (5, 1)])
    assert "the links from node4 to node3, node5 are broken" in history.failures[0].why


@pytest.mark.sample(2)
@pytest.mark.parametrize("link", [(1, 2), (2, 1)])
def test_a_link_that_is_silent_in_one_direction_is_lost_after_a_long_timeout(link):
    history = run(make_peers(dpsgd), [link], both=False, heartbeat_timeout_s=200)
    assert set(list_values(history, "left_out")) == {"node1/worker", "node2/worker"}


@pytest.mark.parametrize("architecture", [gossip, adpsgd, edgegossip, epidemic])
def test_peers_fail_if_their_model_exceeds_the_limit_of_a_message(architecture):
    options = {"mode": "timeout"} if architecture is epidemic else {}
    app = make_peers(architecture, model=MLP(40_000, inputs=4, classes=2), network="lan", **options)
    with pytest.raises(rc.errors.ApplicationFailed, match=r"limits\.message_bytes"):
        rc.run_sync(app, engine="sim", overrides=["limits.message_bytes=1048576"])


def test_the_excluded_member_is_told_with_its_link():
    a, b, c, gone = (rc.RoleId(f"node{number}/worker") for number in range(1, 5))
    assert choose_cut_off({a: [gone], b: [], c: []}) == {}
    [(who, error)] = choose_cut_off({a: [c], b: [], c: []}).items()
    assert who == c and "the link between node1 and node3 is broken" in str(error)


def test_an_exchange_may_take_longer_than_the_deadline_while_it_progresses():
    history = run(make_group("dsl", deadline_s=3.0, size=25_000))
    assert history.metrics[-1].time_s > STEPS * 2 * 3.0
    assert list_values(history, "mean") == [2.5] * 4 * STEPS


def test_a_deadline_that_waits_for_transfers_starts_when_the_message_has_arrived():
    app = rc.App(
        name="transfer",
        nodes={"a": rc.NodeSpec(network="dsl"), "b": rc.NodeSpec(network="dsl")},
        roles={"a": {"sender": rc.RoleSpec(Sender)}, "b": {"receiver": rc.RoleSpec(Receiver)}},
        relationships={"a/sender": {"members": "b/receiver"}},
    )
    history = run(app)
    assert list_values(history, "replies") == [1, 0]
    transfer_s = 480_000 * 8 / 384_000
    assert list_values(history, "took_s") == pytest.approx([transfer_s, transfer_s + 3], abs=1.2)


@pytest.mark.sample(2)
@pytest.mark.parametrize(("network", "target"), [("4g", 2048), ("satellite", 512)])
def test_equal_dedloc_workers_contribute_about_equally(network, target):
    data = [ArrayDataset(np.eye(32, 4, dtype=np.float32), np.arange(32) % 2, 2)] * 4
    options = {"rounds": 3, "test_every": 1, "batch_size": 32, "devices": "edge", "network": network, "seed": 1}
    app = dedloc.app(MLP(2, inputs=4, classes=2), data, test=data[0], target_batch_size=target, **options)
    history = run(app)
    last = [list_values(history, "trained", f"node{number}")[-1] for number in range(1, 5)]
    assert max(last) <= 1.5 * min(last)
    assert target <= sum(last) <= 2 * target
