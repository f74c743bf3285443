"""Clients that keep state between rounds: when they lose it, and when the server misses one of their updates."""

from __future__ import annotations

from collections import defaultdict

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import ditto, fedavg, feddyn, fedsgd, ifca, local_only
from rolecall.errors import ConfigError
from rolecall.learn import ClipNorm, Median, Objective, TorchModel, Transform
from rolecall.learn.privacy import SecureSum

X = torch.linspace(-1, 1, 8).reshape(8, 1)
SITES = [TensorDataset(X + shift, slope * X + shift) for shift, slope in ((-0.5, 3.0), (0.0, -1.0), (0.5, 1.0))]


class Counting(Objective):
    def on_end(self, net, context):
        context.state["count"] = context.state.get("count", 0) + 1


class LosingOnce(Transform):
    def on_client(self, change, context):
        if (context.client, context.round) == ("client1", 2):
            raise OSError("the update is lost")
        return change


def build(builder, local=(), **options):
    net = nn.Linear(1, 1)
    nn.init.zeros_(net.weight), nn.init.zeros_(net.bias)
    model = TorchModel(net, loss="mse", local=local)
    return builder.app(model, SITES, **{"rounds": 5, "lr": 0.25, "devices": [1] * 3, "test_every": 100, **options})


def run(app, *, restart):
    async def main():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: any(each.values.get("round") == 3 for each in sim.metrics))
            if restart:
                sim.at(sim.time_s).crash("client1", for_s=0.001, how="reset")
            return await sim.finished()

    return rc.simulate(main, seed=1)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("restart", "options"),
    [(True, {}), (False, {"transforms": [LosingOnce()]}), (True, {"secure": SecureSum(threshold=2)})],
    ids=["restart", "lost update", "secure"],
)
def test_feddyn_reaches_the_optimum_after_a_loss(restart, options):
    x, y = (torch.cat(each) for each in zip(*(site.tensors for site in SITES), strict=True))
    best = torch.linalg.lstsq(torch.cat([x, torch.ones_like(x)], 1), y).solution.flatten()
    app = build(feddyn, test=SITES[0], rounds=22, epochs=3, alpha=1.0, **options)
    found = run(app, restart=restart).final.torch()
    assert [found["weight"].item(), found["bias"].item()] == pytest.approx(best.tolist(), abs=0.01)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("builder", "options", "policy", "warnings"),
    [
        (fedavg, {"objective": Counting()}, "continue", 1),
        (fedsgd, {"objective": Counting()}, "continue", 1),
        (fedavg, {"local": "bias"}, "continue", 1),
        (ditto, {}, "continue", 1),
        (fedavg, {"objective": Counting()}, "rerun", 0),
        (fedavg, {}, "continue", 0),
    ],
)
def test_a_client_that_returns_without_its_state_warns_once(builder, options, policy, warnings, caplog):
    run(rc.with_policy(build(builder, rounds=7, **options), policy, "client*/*"), restart=True)
    assert sum('on_failure="rerun"' in each.message for each in caplog.records) == warnings


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ({"upload": "topk(0.5)"}, "ef(...)"),
        ({"transforms": [ClipNorm(0.5)]}, "transforms="),
        ({"rule": Median()}, "rule="),
        ({"upload": "ef(topk(0.5))"}, None),
        ({"upload": "lossless"}, None),
    ],
)
def test_feddyn_warns_of_what_alters_updates(options, hint, caplog):
    rc.run_sync(build(feddyn, **options))
    assert [hint in each.message for each in caplog.records if "feddyn" in each.message] == [True] * bool(hint)


@pytest.mark.parametrize(("builder", "base"), [(local_only, "LocalOnlyTrainer"), (ifca, "ClusterTrainer")])
def test_a_plain_trainer_is_refused_when_built(builder, base):
    with pytest.raises(ConfigError, match=f"Derive it from .*{base}"):
        build(builder, trainer=fedavg.Trainer)


def test_feddyn_warns_of_a_lossy_codec_from_an_override(caplog):
    rc.run_sync(build(feddyn, upload="none"), overrides=["upload=topk(0.5)"])
    assert caplog.text.count("ef(...)") == 1


class OwnSetup(feddyn.DynamicCoordinator):
    async def setup(self):
        self.began = True


def test_feddyn_warns_of_a_lossy_codec_under_a_coordinator_with_its_own_setup(caplog):
    rc.run_sync(build(feddyn, upload="topk(0.5)", coordinator=OwnSetup))
    assert caplog.text.count("ef(...)") == 1


class FillsLater(Objective):
    def on_start(self, net, context):
        if context.round == 1:
            context.state.update(means={}, sums=rc.Tensors({}))
        elif context.round == 2:
            assert context.state["means"] == {} and isinstance(context.state["sums"], rc.Tensors)
            context.state["means"]["a"] = torch.ones(1)
        else:
            assert list(context.state["means"]) == ["a"] and not context.state["sums"]


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [fedavg, fedsgd, feddyn])
def test_empty_containers_stay_in_the_state(builder, tmp_path):
    rc.run_sync(build(builder, objective=FillsLater(), rounds=1), engine="sim", checkpoints=tmp_path)
    history = rc.run_sync(build(builder, objective=FillsLater(), rounds=3), engine="sim", resume=tmp_path)
    assert (history.status, history.resumed_round) == ("ok", 1)


def test_feddyn_keeps_its_sums_when_a_client_migrates_before_its_update_is_merged():
    async def main(moves):
        async with rc.simulation(build(feddyn, test=SITES[0], devices=[1, 1, 0.1])) as sim:
            await sim.until(lambda: any(each.values.get("round") == 3 for each in sim.metrics))
            if moves:
                await sim.proxy("client2/node").move(rc.RoleId("client2/trainer"), "client1")
            return (await sim.finished()).final

    assert rc.simulate(lambda: main(True), seed=1) == rc.simulate(lambda: main(False), seed=1)


class Replacing(Objective):
    def on_end(self, net, context):
        context.state = {**context.state, "count": context.state.get("count", 0) + 1}


@pytest.mark.parametrize(("builder", "has_own_loop"), [(fedavg, False), (fedavg, True), (fedsgd, False)])
def test_an_assigned_state_is_kept_and_shared(builder, has_own_loop):
    seen = []

    class Reading(Objective):
        def on_start(self, net, context):
            seen.append(dict(context.state))

    def train(net, loader, context):
        context.state = {**context.state, "loop": context.round}
        with torch.no_grad():
            net.bias += 1

    model = TorchModel(nn.Linear(1, 1), loss="mse", train=train if has_own_loop else None)
    rc.run_sync(builder.app(model, SITES[:1], rounds=3, objective=[Reading(), Replacing()]), engine="sim")
    assert seen[-1] == {"count": 2} | ({"loop": 2} if has_own_loop else {})


def test_an_objective_cannot_assign_a_setting():
    class Slowing(Objective):
        def on_start(self, net, context):
            context.scale = 0.5
            context.lr *= context.scale

    with pytest.raises(rc.errors.ApplicationFailed, match=r"assigning context\.lr has no effect"):
        rc.run_sync(build(fedavg, objective=Slowing()), engine="sim")


def test_feddyn_keeps_the_exact_sum_of_a_bfloat16_models_changes():
    kept, changes = defaultdict(list), defaultdict(list)

    class Recording(Objective):
        def on_start(self, net, context):
            kept[context.client].append(float(context.state.get("feddyn.changes", {}).get("weight", 0)))

        def on_end(self, net, context):
            changes[context.client].append(float(net.weight.detach() - context.received_parameters["weight"]))

    model = TorchModel(nn.Linear(1, 1, bias=False).bfloat16(), loss="mse")
    app = feddyn.app(model, SITES, test=SITES[0], rounds=12, lr=0.25, epochs=3, objective=Recording())
    assert rc.run_sync(app, engine="sim").final.spec[0].dtype == "bfloat16"
    assert kept["client1"] == [sum(changes["client1"][:round]) for round in range(12)]
