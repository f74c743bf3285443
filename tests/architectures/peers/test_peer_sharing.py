"""The option `sharing` of D-PSGD, gossip and Epidemic Learning."""

from __future__ import annotations

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import dpsgd, epidemic, gossip
from rolecall.architectures.base import Peer
from rolecall.errors import ConfigError
from rolecall.learn.codecs import Encoded
from rolecall.learn.sharing import Choco, TopK
from tests.architectures.references import serial, serial_peers
from tests.architectures.small import MODEL, SEED, assert_same, models, nodes, shares, start, with_class

QUICK = {"rounds": 6, "batch_size": 4, "lr": 0.2, "seed": SEED}
BUILDS = {
    "dpsgd": (dpsgd, {}),
    "gossip": (gossip, {"fanout": 2}),
    "local": (epidemic, {"mode": "local", "fanout": 2}),
    "timeout": (epidemic, {"mode": "timeout", "fanout": 2}),
}


def build(name, **options):
    module, own = BUILDS[name]
    return module.app(MODEL, shares(4), **(QUICK | own | options))


@pytest.mark.parametrize("adapt_first", [False, True])
@pytest.mark.parametrize("method", ["topk", "choco"])
def test_both_orders_of_dpsgd_equal_the_serial_reference(method, adapt_first):
    reference = nodes(4, lr=0.2)
    given = (start(), list(reference.values()), serial.mixing([[1], [0, 2], [1, 3], [2]]), 6, 6)
    if method == "topk":
        sharing, expected = TopK(0.4), serial_peers.topk_dpsgd(*given, adapt=adapt_first)
    else:
        sharing, expected = Choco(0.4, gamma=0.5), serial_peers.choco_dpsgd(*given, 0.5, adapt=adapt_first)
    app = build("dpsgd", topology="line", sharing=sharing, adapt_first=adapt_first)
    found = models(rc.run_sync(app, engine="sim", verify_messages=True))
    assert_same(found, dict(zip(reference, expected, strict=True)))


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", BUILDS)
def test_a_method_that_sends_everything_gives_the_models_of_full_sharing(name):
    found = models(rc.run_sync(build(name, sharing="topk(1.0)"), engine="sim", verify_messages=True))
    assert_same(found, models(rc.run_sync(build(name), engine="sim", verify_messages=True)))


class Garbling(rc.Extension):
    async def encode_model(self, params, round):
        await super().encode_model(params, round)
        return Encoded({"values": np.zeros(3)})


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", BUILDS)
def test_a_malformed_message_excludes_its_sender_by_name(name):
    app = build(name, sharing="topk(0.4)")
    app = rc.replace(app, "node2/worker", rc.RoleSpec(app.roles["node[1-4]"]["worker"].class_, {}, {}, [Garbling]))
    history = rc.run_sync(app, engine="sim")
    excluded = {metric.values["left_out"] for metric in history.metrics if "left_out" in metric.values}
    assert excluded == {"node2/aggregator" if name in ("gossip", "timeout") else "node2/worker"}
    assert {state.round for state in history.states.values()} == {6}


@pytest.mark.parametrize(
    ("name", "options"),
    [("dpsgd", {"topology": "dynamic(regular(2))"}), ("gossip", {}), ("local", {}), ("timeout", {})],
)
def test_choco_is_refused_without_a_static_graph_also_by_set(name, options):
    reason = "Choco needs a static, symmetric graph.*each neighbour must have followed"
    with pytest.raises(ConfigError, match=reason):
        build(name, sharing="choco", **options)
    records = []
    with pytest.raises(ConfigError, match=reason):
        overrides = [f"{key}={value}" for key, value in {"sharing": "choco", **options}.items()]
        rc.run_sync(build(name), engine="sim", overrides=overrides, observers=[records.append])
    assert not any("trained" in getattr(record, "values", ()) for record in records)


class Loner(Peer):
    neighbours: rc.Group[Peer] = rc.many()

    async def one_round(self, params, round):
        return params


@pytest.mark.parametrize("setting", ["sharing=jwins", "topology=dynamic(regular(2))"])
def test_a_worker_that_would_ignore_a_setting_is_refused(setting):
    app = build("dpsgd", trainer=Loner)
    assert rc.run_sync(app, engine="sim").status == "ok"
    with pytest.raises(ConfigError, match=r"does not take sharing|takes only a fixed topology"):
        rc.run_sync(app, engine="sim", overrides=[setting])


class Stalling(dpsgd.AdaptThenCombine):
    async def one_round(self, params, round):
        await anyio.sleep(3 if round == 2 else 0)
        return await super().one_round(params, round)


def test_choco_reaches_consensus_after_a_missed_deadline():
    options = {"sharing": "choco(0.4)", "adapt_first": True, "deadline_s": 1, "topology": "ring", "rounds": 60}
    app = with_class(build("dpsgd", lr=lambda round: 0.2 if round < 5 else 0.0, **options), Stalling, "node2")
    history = rc.run_sync(app, engine="sim")
    assert history.last("left_out") is not None
    assert np.ptp(list(models(history).values()), axis=0).max() < 1e-4


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("dpsgd", {"sharing": "jwins"}),
        ("dpsgd", {"sharing": "choco(0.4)", "topology": "knn(1)"}),
        ("local", {"sharing": "topk_accumulated(0.4)"}),
    ],
)
def test_a_resumed_run_has_the_digest_of_one_in_one_piece(name, options, tmp_path):
    rc.run_sync(build(name, rounds=3, **options), engine="sim", checkpoints=tmp_path)
    resumed = rc.run_sync(build(name, **options), engine="sim", resume=tmp_path)
    assert resumed.digest == rc.run_sync(build(name, **options), engine="sim").digest


def test_a_run_resumes_with_another_method(tmp_path):
    rc.run_sync(build("dpsgd", rounds=3, sharing="wavelet(0.4)"), engine="sim", checkpoints=tmp_path)
    history = rc.run_sync(build("dpsgd", sharing="topk_accumulated(0.4)"), engine="sim", resume=tmp_path)
    assert {state.round for state in history.states.values()} == {6}
    assert history.last("left_out") is None


def test_a_worker_moves_with_the_state_of_its_method():
    app = build("dpsgd", sharing="choco(0.4)", topology="ring", devices=[0.1])

    async def scenario():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: sim.role("node2/worker").state.round == 2)
            await sim.proxy("node2/node").move(rc.RoleId("node2/worker"), "node4")
            assert sim.role("node2/worker").state.round < 6
            return await sim.finished()

    assert rc.simulate(scenario, seed=SEED).digest == rc.run_sync(app, engine="sim").digest
