"""A mistake that every worker makes fails the run, instead of returning a model that was not trained or mixed."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import (
    adpsgd,
    cosgd,
    dpsgd,
    easgd,
    edgegossip,
    epidemic,
    fedavg,
    fedbuff,
    gossip,
    gossip_pga,
)
from rolecall.errors import ApplicationFailed
from rolecall.learn import ClipNorm, Transform
from tests.architectures.small import MODEL, shares


class Broken(Transform):
    stage: str
    first_round: int = 1
    nodes: tuple = ("node1", "node2", "node3", "node4")

    def list_stages(self):
        return [self.stage]

    def on_client(self, change, context):
        if context.round >= self.first_round and context.client in (None, *self.nodes):
            raise KeyError("a typo")
        return change

    on_server = on_result = on_client


def run(module, engine="sim", on_failure=None, **options):
    app = module.app(MODEL, shares(4), **{"rounds": 8} | options)
    return rc.run_sync(app, engine=engine, seed=1, on_failure=on_failure)


@pytest.mark.parametrize("first_round", [1, 6])
@pytest.mark.parametrize(
    ("module", "options"), [(easgd, {}), (cosgd, {"auxiliary": 1, "weights": np.full((5, 5), 0.2)})]
)
def test_an_auxiliary_variable_does_not_finish_a_run_alone(module, options, first_round):
    with pytest.raises(ApplicationFailed, match=r"node\d/worker failed in main: KeyError: 'a typo'"):
        run(module, transforms=Broken("on_client", first_round), **options)


def test_a_parameter_server_names_a_common_error_once():
    with pytest.raises(ApplicationFailed, match=r"and 2 more: KeyError: 'a typo'\. If only some workers fail, lower"):
        run(fedbuff, buffer_size=2, transforms=Broken("on_client", nodes=[f"client{n}" for n in range(1, 5)]))


def test_easgd_finishes_with_one_worker():
    history = run(easgd, transforms=Broken("on_client", nodes=("node1", "node2", "node4")))
    assert len(history.failures) == 3 and history.states["node3/worker"].round == 8


@pytest.mark.sample(4)
@pytest.mark.parametrize("bipartite", [False, True])
@pytest.mark.parametrize("stage", ["on_server", "on_result"])
def test_adpsgd_fails_if_no_node_can_merge(stage, bipartite):
    """Training takes time here: a passive node that finishes before its first request cannot know of the mistake."""
    with pytest.raises(ApplicationFailed, match="a typo"):
        run(adpsgd, topology="ring", bipartite=bipartite, devices=[0.001] * 4, transforms=Broken(stage))


class OwnMerge(adpsgd.ExchangeAggregator):
    async def merge(self, other, theirs):
        self.state.params = (self.params + theirs) / 2


def test_adpsgd_fails_if_an_override_bypasses_a_transform():
    with pytest.raises(ApplicationFailed, match="bypasses `on_server`"):
        run(adpsgd, topology="ring", transforms=ClipNorm(0.1), aggregator=OwnMerge)


class Declining(adpsgd.ExchangeAggregator):
    async def merge(self, other, theirs):
        if not self.averaging and self.id.home == "node1":
            raise ValueError("not now")
        await super().merge(other, theirs)


def test_an_error_while_answering_only_skips_that_exchange():
    assert not run(adpsgd, topology="ring", aggregator=Declining).failures


@pytest.mark.parametrize(
    ("module", "options"),
    [
        (gossip, {}),
        (edgegossip, {}),
        (epidemic, {"mode": "timeout", "listen_s": 0}),
        (dpsgd, {"on_failure": "rerun"}),
        (easgd, {"on_failure": "rerun"}),
        pytest.param(gossip, {"engine": "processes", "period_s": 0.05}, marks=pytest.mark.integration),
    ],
)
def test_a_last_peer_that_has_trained_alone_is_no_result(module, options):
    with pytest.raises(ApplicationFailed, match="a typo"):
        run(module, transforms=Broken("on_server", nodes=(*Broken.nodes, "center")), **options)


class Deaf(gossip.PushAggregator):
    @rc.service(allow="neighbours")
    async def accept(self, model: gossip.AgedModel) -> None:
        raise KeyError("a typo")


class Mute(adpsgd.ExchangeAggregator):
    @rc.service(concurrent=True, allow="neighbours")
    async def exchange(self, theirs: rc.Tensors) -> rc.Tensors:
        raise KeyError("a typo")


@pytest.mark.parametrize(("module", "options"), [(gossip, {"aggregator": Deaf}), (adpsgd, {"aggregator": Mute})])
def test_a_run_fails_if_no_peer_accepts_a_model(module, options):
    with pytest.raises(ApplicationFailed, match=r"node\d/aggregator failed in round \d.*KeyError: 'a typo'") as caught:
        run(module, topology="ring", **options)
    assert sum("no_progress" in each.values for each in caught.value.history.metrics) == 4


class OwnMean(dpsgd.DPSGDNode):
    async def combine_models(self, mine, received):
        return dpsgd.mixed(mine, received)


@pytest.mark.parametrize("options", [{}, {"trainer": OwnMean}])
def test_one_isolated_peer_does_not_fail_the_run(options):
    history = run(dpsgd, topology="line", transforms=Broken("on_client", nodes=("node2",)), **options)
    assert [each.role for each in history.failures] == ["node2/worker"]
    assert {each.role for each in history.metrics if "no_progress" in each.values} <= {"node1/worker"}


def test_peers_that_are_only_late_finish_alone():
    history = run(dpsgd, deadline_s=1e-6, network="4g", rounds=1)
    assert sum("no_progress" in each.values for each in history.metrics) == 4


class Flaky(Transform):
    """Fails once on each of some nodes, in one round."""

    round: int
    nodes: tuple

    def on_client(self, change, context):
        if context.round == self.round and context.client in self.nodes and context.client not in FAILED:
            FAILED.add(context.client)
            raise OSError("the disk")
        return change


FAILED = set()


@pytest.mark.parametrize("module", [dpsgd, gossip, adpsgd])
def test_mixing_before_a_resume_counts(module, tmp_path):
    FAILED.clear()
    for rounds in 8, 10:
        app = module.app(MODEL, shares(2), rounds=rounds, topology="complete", transforms=Flaky(9, ("node1",)))
        history = rc.run_sync(app, engine="sim", seed=1, checkpoints=tmp_path, resume="last")
    assert history.resumed_round == 8 and len(history.failures) == 1


def test_passive_nodes_have_mixed_by_answering():
    FAILED.clear()
    history = run(adpsgd, topology="ring", bipartite=True, transforms=Flaky(7, ("node1", "node3")))
    assert len(history.failures) == 2 and not any("no_progress" in each.values for each in history.metrics)


@pytest.mark.parametrize(
    ("module", "nodes", "options"),
    [(dpsgd, 1, {}), (gossip, 1, {}), (adpsgd, 1, {}), (cosgd, 2, {"weights": np.eye(2)})],
)
def test_a_peer_without_neighbours_is_meant_to_train_alone(module, nodes, options):
    FAILED.clear()
    app = module.app(MODEL, shares(nodes), rounds=8, transforms=Flaky(3, ("node1",)), **options)
    assert [each.action for each in rc.run_sync(app, engine="sim", on_failure="rerun").failures] == ["rerun"]


class Patient(fedavg.Coordinator):
    async def after_round(self, round, params):
        self.log(round=round, no_progress=0)
        await super().after_round(round, params)


def test_a_number_named_no_progress_is_the_users_own():
    FAILED.clear()
    assert run(fedavg, coordinator=Patient, transforms=Flaky(2, ("client1",))).curve("failures")[1] == (2, 1)


class OwnGossip(gossip.GossipNode):
    async def merge(self, params, received):
        if not received:
            return await super().merge(params, received)
        return rc.Tensors.mean([params, *(each.params for each in received.values())])


class BareState(msgspec.Struct):
    params: rc.Tensors | None = None


class Still(adpsgd.ExchangeAggregator):
    state = rc.State(BareState)

    @rc.service
    async def add(self, before: rc.Tensors, after: rc.Tensors) -> rc.Tensors:
        self.state.params = after
        return after

    @rc.task
    async def average(self) -> bool:
        return False


NO_EDGES = {f"node{number}": [] for number in range(1, 5)}


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("module", "options"),
    [
        (gossip, {"trainer": OwnGossip, "devices": [0.001] * 4}),
        (gossip_pga, {"topology": "star", "period": 4}),
        (dpsgd, {"topology": NO_EDGES}),
        (gossip, {"topology": NO_EDGES}),
        (adpsgd, {"aggregator": Still}),
    ],
)
def test_peers_that_mix_in_another_way_or_by_design_not_at_all_finish(module, options):
    history = run(module, transforms=Broken("on_client", nodes=("node1",)), **options)
    assert [each.role for each in history.failures] == ["node1/worker"]
