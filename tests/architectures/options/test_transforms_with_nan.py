"""A transform that returns NaN, as one does that divides a change of zero by its norm."""

from __future__ import annotations

import math

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import (
    adpsgd,
    allreduce,
    dpsgd,
    easgd,
    etree,
    fedasync,
    fedavg,
    fedbuff,
    fedsgd,
    gossip,
    prsgd,
    ps,
    selsync,
)
from rolecall.errors import ApplicationFailed
from rolecall.learn import ClipNorm, Transform
from tests.architectures.small import MODEL, SEED, nodes, shares, start

RING = {"topology": "ring"}


class Multiply(Transform):
    """Multiplies the changes of the second client, or the result, in one stage and round."""

    stage: str
    factor: float = math.nan
    round: int = 2

    def list_stages(self):
        return [self.stage]

    def on_client(self, change, context):
        is_chosen = context.round == self.round and (context.client or "2").endswith("2")
        return change * self.factor if is_chosen else change

    on_server = on_result = on_client


def run(module, *transforms, rounds=3, **options):
    app = module.app(MODEL, shares(4), rounds=rounds, batch_size=4, seed=SEED, transforms=transforms, **options)
    return rc.run_sync(app, engine="sim")


def list_excluded(history):
    return {each.values["left_out"].partition("/")[0] for each in history.metrics if "left_out" in each.values}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("module", "options"),
    [(fedavg, {}), (ps, {}), (ps, {"shards": 2}), (fedasync, {"upload": "lossless"}), (fedbuff, {"buffer_size": 2})],
)
def test_a_server_excludes_an_update_that_its_transform_has_spoiled(module, options, caplog):
    history = run(module, Multiply("on_server"), **options)
    assert history.final.isfinite()
    assert list_excluded(history) == {"client2"}
    assert caplog.text.count("`on_server` of Multiply returned NaN") == 1


def test_the_step_of_a_parameter_server_has_the_other_gradients():
    others = [node.gradient(start(), 0) for name, node in nodes(4, lr=0.1, role="trainer").items() if name != "node2"]
    found = run(ps, Multiply("on_server", round=1), rounds=1, clients=[f"node{number}" for number in (1, 2, 3, 4)])
    np.testing.assert_allclose(found.final.flat, start() - 0.1 * np.mean(others, axis=0), atol=1e-12)


@pytest.mark.sample(8)
@pytest.mark.parametrize(
    ("module", "options"),
    [
        (dpsgd, RING),
        (dpsgd, {**RING, "upload": "half"}),
        (easgd, {"tau": 1}),
        (gossip, {**RING, "fanout": 2, "period_s": 0.1}),
        (adpsgd, RING),
    ],
)
@pytest.mark.parametrize("stage", ["on_server", "on_result"])
def test_a_peer_takes_a_spoiled_difference_for_zero(module, options, stage, caplog):
    history, expected = (run(module, Multiply(stage, factor), **options) for factor in (math.nan, 0.0))
    assert history.models == expected.models
    assert not list_excluded(history) and f"`{stage}` of Multiply returned NaN" in caplog.text


@pytest.mark.sample(3)
@pytest.mark.parametrize("module", [fedavg, fedsgd, etree, ps, fedasync, prsgd, allreduce])
def test_a_spoiled_result_never_becomes_the_common_model(module):
    transforms = ClipNorm(on="result"), Multiply("on_result"), ClipNorm(on="result")
    with pytest.raises(ApplicationFailed, match="`on_result` of Multiply returned NaN or infinite values in round 2"):
        run(module, *transforms, rounds=2)


class Clean(Transform):
    def on_result(self, change, context):
        return change.like(np.nan_to_num(change.flat))


def test_a_later_transform_may_repair_the_change():
    assert run(fedavg, Multiply("on_result"), Clean()).final == run(fedavg, Multiply("on_result", 0.0), Clean()).final


class Accumulate(Transform):
    factor: float

    def on_server(self, change, context):
        if context.round == 2 and context.client == "client2":
            change = change * math.nan
            context.state["sum"] += change.norm() * self.factor if self.factor else 0.0
            return change
        context.state["sum"] = context.state.get("sum", 0.0) + change.norm()
        return change * (1 / context.state["sum"])


def test_a_spoiled_change_does_not_spoil_the_state():
    assert run(fedavg, Accumulate(1.0)).final == run(fedavg, Accumulate(0.0)).final


@pytest.mark.parametrize(("module", "options"), [(selsync, {}), (prsgd, {"budget_s": 1, "local_steps": 2})])
def test_a_peer_that_trains_step_by_step_discards_a_spoiled_round(module, options):
    history, expected = (run(module, Multiply("on_client", factor), **options) for factor in (math.nan, 0.0))
    assert list_excluded(history) == {"node2"}
    assert history.models == expected.models
