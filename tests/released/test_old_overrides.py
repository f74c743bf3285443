"""Subclasses that were written for a release keep their names, their signatures and their effect."""

from __future__ import annotations

import anyio
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import adpsgd, dedloc, fedasync, fedat, fedavg, fedbuff, fedsgd, gossip, prsgd, selsync, ssp
from rolecall.architectures.base import GradientAggregator, JoinRequest, LossSelector, ParameterShard, Roster
from rolecall.learn import FedAvgM, Median, Objective, TrimmedMean
from tests.architectures.small import MODEL, SEED, shares

DATA = shares(4)


def build(module, **options):
    return module.app(MODEL, DATA, **{"rounds": 3, "batch_size": 4, "seed": SEED, "test": DATA[2]} | options)


def run(app):
    return rc.run_sync(app, engine="sim").final


def test_override_of_join_group_sees_only_released_verdicts():
    verdicts = set()

    class SlowLeader(prsgd.RestartedWorker):
        async def one_round(self, params, round):
            await anyio.sleep(5 if self.id.home == "node1" else 0)
            return await super().one_round(params, round)

        @rc.service(concurrent=True, allow="members")
        async def join_group(self, request: JoinRequest) -> Roster | str:
            verdict = await super().join_group(request)
            verdicts.add(verdict if isinstance(verdict, str) else Roster)
            return verdict

    run(build(prsgd, trainer=SlowLeader))
    assert verdicts == {"wait", Roster}


def test_an_aggregator_may_have_its_own_begin_round_and_end_round():
    calls = []

    class Own(fedavg.Aggregator):
        def begin_round(self):
            calls.append("begin")

        @rc.service
        async def end_round(self) -> None:
            calls.append("end")

    assert run(rc.replace(build(fedavg), "server/aggregator", Own)) == run(build(fedavg)) and not calls


@pytest.mark.parametrize(
    ("module", "base", "name", "value"),
    [
        (fedbuff, fedbuff.FedBuffServer, "server_optimizer", FedAvgM(0.5, 0.5)),
        (fedasync, fedasync.FedAsyncServer, "server_optimizer", FedAvgM(0.5, 0.5)),
        (fedat, fedat.FedATServer, "server_optimizer", "momentum"),
        (fedat, fedat.FedATServer, "update_rule", "median"),
        (fedbuff, fedbuff.FedBuffServer, "update_rule", Median()),
        (ssp, ssp.StaleSynchronousServer, "update_rule", Median()),
        (ssp, ssp.StaleSynchronousServer, "round_progress", {}),
        (fedsgd, GradientAggregator, "update_rule", Median()),
        (fedavg, fedavg.Trainer, "extra_objective", "distill"),
    ],
)
def test_a_role_may_assign_its_own_attribute(module, base, name, value):
    class Own(base):
        async def setup(self):
            await super().setup()
            setattr(self, name, value)

    place = {fedavg: "client*/trainer", fedsgd: "server/aggregator"}.get(module, "server/coordinator")
    app = build(module, **({"tiers": 1} if module is fedat else {}))
    assert run(rc.replace(app, place, Own)) == run(app)


@pytest.mark.parametrize("way", ["class attribute", "property", "setup", "element"])
@pytest.mark.parametrize(
    ("module", "base", "name", "make"),
    [
        (fedbuff, fedbuff.FedBuffServer, "update_rule", Median),
        (fedsgd, GradientAggregator, "update_rule", Median),
        (fedasync, fedasync.FedAsyncServer, "server_optimizer", lambda: FedAvgM(0.5, 0.5)),
    ],
)
def test_a_part_of_a_subclass_is_left_to_it_and_hides_none_of_the_builder(module, base, name, make, way, caplog):
    async def setup(self):
        await base.setup(self)
        setattr(self, name, make())

    body = {
        "class attribute": {name: make()},
        "property": {name: property(lambda self: make())},
        "setup": {"setup": setup},
        "element": {name: rc.element(default=make)},
    }[way]
    place = "server/aggregator" if module is fedsgd else "server/coordinator"
    options = {"buffer_size": 3} if module is fedbuff else {}
    given = {"rule": TrimmedMean(0.34)} if name == "update_rule" else {"optimizer": FedAvgM(0.3, 0.9)}
    apps = [build(module, **options), build(module, **options, **given)]
    finals = [run(rc.replace(app, place, type("Own", (base,), body))) for app in apps]
    assert finals == [run(app) for app in apps] and finals[0] != finals[1]
    assert not [record.message for record in caplog.records if record.levelname == "WARNING"]


def test_an_own_update_rule_that_is_no_rule_gets_no_warning(caplog):
    class Own(GradientAggregator):
        update_rule: str = rc.element(default=lambda: "nesterov")

    assert run(rc.replace(build(fedsgd), "server/aggregator", Own)) == run(build(fedsgd))
    assert not [record.message for record in caplog.records if record.levelname == "WARNING"]


class Weighing(ssp.StaleSynchronousServer):
    def weigh(self, update):
        return super().weigh(update)


def test_a_shard_makes_its_own_step_also_if_the_server_gets_whole_gradients():
    class Halving(ParameterShard):
        @rc.service
        async def step(self, lr: float, staleness: int) -> None:
            await super().step(lr / 2, staleness)

    def build_weighing(lr):
        return rc.replace(build(ssp, shards=2, lr=lr), "server/coordinator", Weighing)

    halved = run(rc.replace(build_weighing(0.2), "shard*/shard", Halving))
    assert halved == run(build_weighing(0.1)) != run(build_weighing(0.2))


def test_a_shard_warns_if_gradients_bypass_its_own_add(caplog):
    class Own(ParameterShard):
        @rc.service
        async def add(self, worker: rc.RoleId, weight: float) -> None:
            await super().add(worker, weight)

    app = rc.replace(build(ssp, shards=2), "shard*/shard", Own)
    run(app)
    assert "is not called" not in caplog.text
    run(rc.replace(app, "server/coordinator", Weighing))
    assert "`push` or `add` is not called" in caplog.text


class Halved(selsync.SelSyncWorker):
    async def gradient(self, *args, **kwargs):
        found = await super().gradient(*args, **kwargs)
        return structs.replace(found, values=found.values * 0.5)


def test_selsync_uses_an_override_of_gradient_beside_one_of_run_steps(caplog):
    class Both(Halved):
        async def run_steps(self, *args, **kwargs):
            return await super().run_steps(*args, **kwargs)

    both = run(rc.replace(build(selsync, lr=0.2), "node*/worker", Both))
    assert np.allclose(both.flat, run(build(selsync, lr=0.1)).flat)
    assert "`run_steps` is not called" in caplog.text


def test_selsync_warns_if_an_objective_bypasses_an_override_of_gradient(caplog):
    class Starting(Objective):
        def on_start(self, net, context):
            pass

    run(rc.replace(build(selsync, objective=Starting()), "node*/worker", Halved))
    assert "`gradient` is not called" in caplog.text


def test_a_client_that_an_override_has_withheld_does_not_count_as_failed():
    selected = []

    class Available(LossSelector):
        @rc.service
        async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
            chosen = await super().select(round, clients)
            selected.append([who.home for who in chosen if round > 1 or who.home != "client2"])
            return [who for who in chosen if who.home in selected[-1]]

    run(rc.replace(build(fedavg, fraction=0.5), "server/selector", Available))
    assert selected[:2] == [["client1"], ["client2", "client3"]]


@pytest.mark.parametrize(("module", "base"), [(gossip, gossip.PushAggregator), (adpsgd, adpsgd.ExchangeAggregator)])
def test_call_peers_may_be_overridden_with_its_released_signature(module, base):
    class Own(base):
        async def call_peers(self, peers, round, channel, *args, late="cancel"):
            return await super().call_peers(peers, round, channel, *args, late=late)

    assert run(rc.replace(build(module), "node*/aggregator", Own)) == run(build(module))


def test_tally_progress_may_be_overridden_with_its_released_signature():
    callers = set()

    class Own(dedloc.DeDLOCWorker):
        @rc.service(concurrent=True, allow="members")
        async def tally_progress(self, step: int, amount: float) -> float:
            callers.add(rc.caller().home)
            return await super().tally_progress(step, amount)

    assert run(rc.replace(build(dedloc), "node*/worker", Own)) == run(build(dedloc)) and len(callers) == 4
