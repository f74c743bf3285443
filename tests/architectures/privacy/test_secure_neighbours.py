"""D-PSGD with `secure=`: the models of a plain run, although no node sees another's."""

from __future__ import annotations

from dataclasses import dataclass

import anyio
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import dpsgd
from rolecall.architectures.base.privacy.secure_peers import MaskedModel
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn.privacy import SecureSum
from tests.architectures.failures.test_moved_roles import wander
from tests.architectures.small import MODEL, SEED, models, shares, start
from tests.conftest import SOAK

HOUSE = [("node1", "node2"), ("node2", "node3"), ("node3", "node4"), ("node4", "node5"), ("node5", "node1")]
HOUSE += [("node2", "node5")]
DROPS = [(way, phase) for way in ("crash", "hang") for phase in ("key", "group", "masked")]


def build(**options):
    return dpsgd.app(MODEL, shares(5), **{"rounds": 3, "batch_size": 4, "topology": "ring", "seed": SEED} | options)


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", [{"topology": HOUSE}, {"topology": "dynamic(regular(2))", "adapt_first": True}])
def test_a_secure_run_equals_the_plain_one_and_is_reproducible(options):
    plain = rc.run_sync(build(**options), engine="sim")
    secure, again = (rc.run_sync(build(secure="secagg", **options), engine="sim") for _ in range(2))
    assert secure.digest == again.digest != plain.digest
    for name, vector in models(plain).items():
        np.testing.assert_allclose(models(secure)[name], vector, atol=8 * 2.0**-24, rtol=0)


def test_a_node_receives_no_model_in_the_clear():
    seen = []

    class Curious(dpsgd.DPSGDNode):
        async def receive_values(self, type_, round, **options):
            found = await super().receive_values(type_, round, **options)
            seen.extend(message.vectors[0] for message in found.values() if type_ is MaskedModel)
            return found

    rc.run_sync(rc.replace(build(secure="secagg"), "node1/worker", Curious), engine="sim")
    assert len(seen) == 6
    assert np.unpackbits(np.array(seen).view(np.uint8)).mean() == pytest.approx(0.5, abs=0.05)
    assert np.median(np.abs(SecureSum().fixed_point.decode(np.array(seen)))) > 1e10


class Numbered(dpsgd.AdaptThenCombine):
    """Node i begins with the number i in every place, and only mixes."""

    async def run_local_steps(self, params, round):
        return params if round else params * 0 + int(self.id.home.removeprefix("node"))


@pytest.mark.sample(3)
@pytest.mark.simulation(seeds=1)
@pytest.mark.parametrize(("way", "phase"), DROPS if SOAK else DROPS[::4] + DROPS[2:3])
async def test_the_neighbours_of_a_node_that_drops_out_keep_their_models_or_mix_without_it(way, phase):
    class Dropping(Numbered):
        async def send_messages(self, inbox, messages, round):
            if messages[0][1].phase == phase:
                if way == "crash":
                    sim.at(sim.time_s + 1).crash("node5", how="reset")
                await anyio.sleep(70)
                self.leave()
            await super().send_messages(inbox, messages, round)

    app = build(
        rounds=2, topology="complete", trainer=Numbered, secure="secagg", deadline_s=10 if way == "hang" else None
    )
    async with rc.simulation(rc.replace(app, "node5/worker", Dropping), seed=SEED) as sim:
        history = await sim.finished()
    unmixed = [metric.values["round"] for metric in history.metrics if "unmixed" in metric.values]
    assert unmixed == ([] if phase == "key" else [1] * 4)
    expected = np.arange(1.0, 5.0)
    for round in (1, 2) if phase == "key" else (2,):
        weight = 1 / 4 if (round, way) == (2, "crash") else 1 / 5
        expected = expected + weight * (expected.sum() - 4 * expected)
    for number, value in enumerate(expected, 1):
        np.testing.assert_allclose(models(history)[f"node{number}"], np.full(start().size, value), atol=1e-6)


def test_a_node_with_one_neighbour_left_gets_nothing_from_it(caplog):
    app = build(rounds=1, trainer=Numbered, secure="secagg")
    history = rc.run_sync(app, engine="sim", overrides=["topology=line"])
    assert [metric.role for metric in history.metrics if "unmixed" in metric.values].count("node1/worker") == 1
    assert [vector[0] for vector in models(history).values()] == pytest.approx([1, 2, 3, 4, 5])
    assert caplog.text.count("trains alone until it has two") == 2


def test_a_model_beyond_the_range_is_not_clamped():
    secure = SecureSum(bits=32, step=1.5 / 2**30)  # a third of 4 fits, and a third of 5 does not
    history = rc.run_sync(build(rounds=1, trainer=Numbered, secure=secure), engine="sim")
    assert [vector[0] for vector in models(history).values()] == pytest.approx([1, 2, 3, 4, 10 / 3])
    assert "Raise `bits` or `step`" in history.last("why")


@pytest.mark.simulation(seeds=1)
async def test_nodes_that_migrate_learn_the_same(sim_seed):
    app = build(rounds=8, secure="secagg", devices="edge", network="lte")
    async with rc.simulation(app) as sim:
        expected = (await sim.finished()).digest
    moved = []
    async with rc.simulation(app) as sim, anyio.create_task_group() as tasks:
        tasks.start_soon(wander, sim, rc.RoleId("node2/worker"), sim_seed, moved)
        history = await sim.finished()
        tasks.cancel_scope.cancel()
    assert moved and history.digest == expected


def test_a_resumed_run_has_the_same_models(tmp_path):
    rc.run_sync(build(rounds=2, secure="secagg"), engine="sim", checkpoints=tmp_path)
    resumed = rc.run_sync(build(secure="secagg"), engine="sim", resume=tmp_path)
    assert (resumed.resumed_round, resumed.digest) == (2, rc.run_sync(build(secure="secagg"), engine="sim").digest)


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"topology": "star"}, "fewer than two neighbours"),
        ({"sharing": "topk(0.1)"}, "dense vectors"),
        ({"secure": "secagg(threshold=3)"}, "no effect between neighbours"),
    ],
)
def test_wrong_combinations_are_refused(options, problem):
    with pytest.raises(ConfigError, match=problem):
        build(**{"secure": "secagg"} | options)


def test_an_override_cannot_bypass_the_masks():
    with pytest.raises((ApplicationFailed, ConfigError), match="dense vectors"):
        rc.run_sync(build(secure="secagg"), engine="sim", overrides=["sharing=half"])


class SendsValue(dpsgd.DPSGDNode):
    async def mix_with_neighbours(self, params, round):
        return rc.Tensors.mean([params, *(await self.exchange(params, round, to=self.neighbours)).values()])

    one_round = mix_with_neighbours


class AttachesModel(dpsgd.DPSGDNode):
    async def send_value(self, value, round, **options):
        await super().send_value({"value": value, "model": self.params.flat}, round, **options)


@dataclass
class Wrapped:
    model: rc.Tensors


class WrapsModel(dpsgd.DPSGDNode):
    async def one_round(self, params, round):
        await self.exchange(Wrapped(params), round, to=self.neighbours)
        return params


class SkipsExtension(dpsgd.DPSGDNode):
    async def one_round(self, params, round):
        return (await dpsgd.DPSGDNode.share(self, params, round)).params


class UsesInbox(dpsgd.DPSGDNode):
    async def one_round(self, params, round):
        await self.neighbours.put(dpsgd.DPSGDNode.models, dpsgd.SharedModel(round, params, 2))
        return dpsgd.mixed(dpsgd.SharedModel(round, params, 2), await self.models.collect(self.neighbours, key=round))


class OwnShare(dpsgd.DPSGDNode):
    async def share(self, params, round):
        return await super().share(params * 2, round)


class OwnWeights(rc.Extension, dpsgd.DPSGDNode):
    def mixing_weights(self, degree, degrees):
        return [0.5, 0.4, 0.1]


@pytest.mark.parametrize(
    ("role", "problem"),
    [
        (SendsValue, "not masked"),
        (AttachesModel, "not masked"),
        (WrapsModel, "not masked"),
        (SkipsExtension, "not masked"),
        (UsesInbox, "reads the inbox"),
        (OwnShare, "overrides `share`"),
        (rc.RoleSpec(dpsgd.DPSGDNode, extensions=[OwnWeights]), "weights of its own"),
    ],
)
def test_a_role_that_is_replaced_after_building_cannot_send_a_plain_model(role, problem):
    with pytest.raises((ApplicationFailed, ConfigError), match=problem):
        rc.run_sync(rc.replace(build(secure="secagg"), "node*/worker", role), engine="sim")


def test_a_peer_that_catches_up_gets_no_model_from_an_override():
    downloads = []

    class Generous(dpsgd.DPSGDNode):
        def describe_model(self):
            return structs.replace(super().describe_model(), extra=self.params if self.id.home == "node2" else None)

        async def one_round(self, params, round):
            if self.id.home == "node1":
                downloads.append(await self.peer_replicas.within(quorum=0).call(dpsgd.DPSGDNode.provide_model))
            return await super().one_round(params, round)

    rc.run_sync(build(rounds=1, secure="secagg", trainer=Generous), engine="sim")
    assert {who: found.params for who, found in downloads[0].items()} == {"node5/worker": None}
    assert "not masked" in str(downloads[0].failures["node2/worker"])
