"""A mistake that every worker makes fails the run, instead of returning a model that was not trained or mixed."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, cosgd, easgd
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


def run(module, **options):
    return rc.run_sync(module.app(MODEL, shares(4), rounds=8, **options), engine="sim", seed=1)


@pytest.mark.parametrize("first_round", [1, 6])
@pytest.mark.parametrize(
    ("module", "options"), [(easgd, {}), (cosgd, {"auxiliary": 1, "weights": np.full((5, 5), 0.2)})]
)
def test_an_auxiliary_variable_does_not_finish_a_run_alone(module, options, first_round):
    with pytest.raises(ApplicationFailed, match=r"node\d/worker failed in main: KeyError: 'a typo'"):
        run(module, transforms=Broken("on_client", first_round), **options)


def test_easgd_finishes_with_one_worker():
    history = run(easgd, transforms=Broken("on_client", nodes=("node1", "node2", "node4")))
    assert len(history.failures) == 3 and history.states["node3/worker"].round == 8


@pytest.mark.parametrize("stage", ["on_server", "on_result"])
def test_adpsgd_fails_if_no_node_can_merge(stage):
    with pytest.raises(ApplicationFailed, match="a typo"):
        run(adpsgd, topology="ring", transforms=Broken(stage))


class OwnMerge(adpsgd.ExchangeAggregator):
    async def merge(self, other, theirs):
        self.state.params = (self.params + theirs) / 2


def test_adpsgd_fails_if_an_override_bypasses_a_transform():
    with pytest.raises(ApplicationFailed, match="bypasses `on_server`"):
        run(adpsgd, topology="ring", transforms=ClipNorm(0.1), aggregator=OwnMerge)


class Declining(adpsgd.ExchangeAggregator):
    async def merge(self, other, theirs):
        if not self.averaging and self.id.home == "node1":
            raise rc.Refused("not now")
        await super().merge(other, theirs)


def test_a_refused_exchange_is_no_failure():
    assert not run(adpsgd, topology="ring", aggregator=Declining).failures
