"""Transforms in the rounds of FedAvg, and keywords that a builder routes to the user's roles."""

from __future__ import annotations

import inspect
import math
import re

import anyio
import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import allreduce, asp, dpsgd, fedasync, fedat, fedavg, fedbuff, gossip, hermes, prsgd, ps
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ClipNorm, FedAvgM, Median, Objective, Scale, SignFlip, TorchModel, Transform, Update
from tests.architectures.references import serial
from tests.architectures.small import MODEL, SEED, nodes, shares, start


def build(rounds=3, **options):
    return fedavg.app(MODEL, shares(4), rounds=rounds, batch_size=4, seed=SEED, **options)


def run(app, **options):
    return rc.run_sync(app, engine="sim", **options)


class Smooth(Transform):
    """Keeps a moving average, and counts its calls, in one stage."""

    stage: str

    def list_stages(self):
        return [self.stage]

    def on_client(self, change, context):
        context.state["calls"] = context.state.get("calls", 0) + 1
        context.state["mean"] = 0.5 * context.state.get("mean", 0.0) + change
        return context.state["mean"] * (context.round / context.state["calls"])

    on_server = on_result = on_client


def make_transforms():
    smooth = [Smooth(stage) for stage in ("on_client", "on_server", "on_result")]
    return [SignFlip([1]), Scale(["client3"], 4.0), *smooth, ClipNorm(0.2)]


def compute_serially():
    params, velocity, kept = start(), 0.0, {}

    def smooth(key, change, round):
        calls, mean = kept.get(key, (0, 0.0))
        kept[key] = calls + 1, 0.5 * mean + change
        return kept[key][1] * round / (calls + 1)

    for round in 1, 2, 3:
        changes, samples = [], []
        for number, (node, factor) in enumerate(zip(nodes(4, lr=0.1).values(), [-1, 1, 4, 1], strict=True), 1):
            change = node.fit(params, 1, serial.seed_for(SEED, f"client{number}/trainer", "fit", round)) - params
            change = smooth("server", smooth(number, factor * change, round), round)
            changes.append(change * min(1, 0.2 / np.linalg.norm(change)))
            samples.append(len(node.y))
        velocity = 0.5 * velocity + smooth("result", np.average(changes, axis=0, weights=samples), round)
        params = params + velocity
    return params


class KeepsAll(fedavg.Coordinator):
    async def merged(self, sent, params):
        assert len(sent) == 4
        return await super().merged(sent, params)


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", [{}, {"upload": "lossless"}, {"coordinator": KeepsAll}])
def test_all_stages_equal_a_serial_loop_also_after_a_resume(options, tmp_path):
    def build_with(rounds):
        return build(rounds, transforms=make_transforms(), optimizer=FedAvgM(1.0, 0.5), **options)

    np.testing.assert_allclose(run(build_with(3)).final.flat, compute_serially(), atol=1e-12)
    run(build_with(2), checkpoints=tmp_path)
    np.testing.assert_allclose(run(build_with(3), resume=tmp_path).final.flat, compute_serially(), atol=1e-12)


@pytest.mark.integration
def test_transforms_reach_other_processes():
    app = build(transforms=make_transforms(), optimizer=FedAvgM(1.0, 0.5))
    np.testing.assert_allclose(rc.run_sync(app, engine="processes").final.flat, compute_serially(), atol=1e-12)


class OwnMean(fedavg.Aggregator):
    async def merged(self, updates, params):
        return rc.Tensors.mean([update.params for update in updates.values()])


class Late(OwnMean):
    is_first = True

    async def merged(self, updates, params):
        merge, self.is_first = fedavg.Aggregator.merged if self.is_first else OwnMean.merged, False
        return await merge(self, updates, params)


class OwnRound(fedavg.Coordinator):
    async def round(self, round, params):
        return await self.merged(dict(await self.ask(list(self.clients), round, params)), params)


class Wrong(Transform):
    def on_result(self, change, context):
        return change.flat


class Transposed(Transform):
    def on_result(self, change, context):
        return rc.Tensors({name: value.T for name, value in change.items()})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"aggregator": OwnMean, "transforms": [ClipNorm(on="result")]}, "bypasses `on_result` of server/aggregator"),
        ({"aggregator": Late, "transforms": [ClipNorm(on="result")]}, "bypasses `on_result` of server/aggregator"),
        ({"coordinator": OwnRound, "transforms": [ClipNorm()]}, "bypasses `on_server` of server/coordinator"),
        ({"transforms": [Wrong()]}, "Wrong.on_result returned a ndarray"),
        ({"transforms": [Transposed()]}, r"Transposed.on_result: expected .* found .* change.like\(vector\)"),
    ],
)
def test_a_transform_is_never_dropped(options, message):
    with pytest.raises(ApplicationFailed, match=message):
        run(build(**options))


class HalveLayers(Transform):
    def on_client(self, change, context):
        assert np.linalg.norm([np.linalg.norm(value) for value in change.values()]) == pytest.approx(
            change.norm(), 0.01
        )
        assert change.flat.dtype == np.float32
        return rc.Tensors({name: change[name] * np.float64(0.5) for name in sorted(change)})


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "dtypes", [[torch.float32] * 2, [torch.float16] * 2, [torch.bfloat16] * 2, [torch.bfloat16, torch.float32]], ids=str
)
def test_a_transform_computes_on_numbers_and_may_return_other_dtypes(dtypes):
    class Net(torch.nn.Sequential):
        def forward(self, x):
            return self[1](self[0](x.to(dtypes[0])).to(dtypes[1]))

    net = Net(*(torch.nn.Linear(3, 3).to(dtype) for dtype in dtypes))
    data = [torch.utils.data.TensorDataset(torch.eye(3), torch.arange(3))]
    own, packaged = (
        run(fedavg.app(net, data, rounds=2, transforms=each), seed=1).final for each in (HalveLayers(), Scale([1], 0.5))
    )
    assert own == packaged != run(fedavg.app(net, data, rounds=2), seed=1).final


@pytest.mark.parametrize(
    ("transforms", "message"),
    [
        (lambda: [ClipNorm], "ClipNorm is a class"),
        (lambda: [len], "Give a list of instances"),
        (lambda: [Transform()], "has no effect"),
        (lambda: [SignFlip([5])], "there is no client 5. Give names from client1 to client4"),
        (lambda: [SignFlip("client1")], "Give a list of names"),
        (lambda: [ClipNorm(0)], "limit is 0"),
    ],
)
def test_a_wrong_transform_is_refused_when_built(transforms, message):
    with pytest.raises(ConfigError, match=message):
        build(transforms=transforms())


class Shifting(fedavg.Trainer):
    shift: float = rc.option(1.0, "what it adds to each weight", minimum=0)

    async def fitted(self, params, step, seed):
        return Update(params + self.shift, 1)


def test_an_option_of_a_users_role_is_a_keyword_and_a_parameter():
    for options, overrides, shift in ({}, [], 1), ({"shift": 2.0}, [], 2), ({}, ["shift=3"], 3):
        found = run(build(1, trainer=Shifting, **options), overrides=overrides).final.flat
        np.testing.assert_allclose(found - start(), shift)
    with pytest.raises(ConfigError, match="fedavg: shift is -1"):
        build(trainer=Shifting, shift=-1)
    with pytest.raises(TypeError, match="Did you mean 'shift'"):
        build(trainer=Shifting, shfit=2)
    with pytest.raises(ConfigError, match="RoleSpec of the trainer overrides it"):
        build(trainer=rc.RoleSpec(Shifting, {"shift": 1.5}), shift=2)


def test_a_builder_shows_its_keywords_and_defaults():
    parameters = inspect.signature(fedbuff.app).parameters
    assert (parameters["buffer_size"].default, parameters["rounds"].default) == (10, 30)
    assert parameters["server_lr"].annotation is float
    assert "buffer_size: K, the number of updates" in fedbuff.app.__doc__


def test_the_state_of_a_role_reads_the_same_with_transforms(caplog):
    class Own(dpsgd.DPSGDNode):
        pass

    app = dpsgd.app(MODEL, shares(3), topology="ring", rounds=2, seed=SEED, transforms=[ClipNorm(0.1, on="client")])
    history = run(rc.replace(app, "node3/worker", Own))
    state = history.states["node1/worker"]
    assert (state.round, state.params) == (2, history.final)
    assert "hold parameters" not in caplog.text


class UsesRule(fedavg.Aggregator):
    async def merged(self, updates, params):
        return self.rule(list(updates.values()))


class MergesItself(fedavg.Coordinator):
    async def merged(self, sent, params):
        return rc.Tensors.mean([update.params for update in sent.values()])


@pytest.mark.parametrize(
    ("roles", "ignored"),
    [
        ({}, []),
        ({"aggregator": UsesRule}, ["optimizer"]),
        ({"aggregator": OwnMean}, ["optimizer", "rule"]),
        ({"coordinator": MergesItself}, ["optimizer", "rule"]),
    ],
)
def test_a_rule_or_an_optimizer_that_an_override_ignores_gets_one_warning(roles, ignored, caplog):
    run(build(rule=Median(), optimizer=FedAvgM(), **roles))
    assert sorted(re.findall(r"(\w+)= has no effect", caplog.text)) == ignored


def test_a_default_that_a_subclass_assigns_replaces_the_builders():
    class Eager(fedavg.Trainer):
        lr = 0.5
        epochs: int = 3
        note: str = "a plain field"

    assert run(build(trainer=Eager)).final == run(build(lr=0.5, epochs=3)).final
    assert run(build(trainer=Eager, lr=0.1)).final == run(build(epochs=3)).final
    assert Eager().epochs == 3


@pytest.mark.parametrize("given", [{"epochs": 1}, {"keep_optimizer": False}, {"local_steps": 1}])
def test_a_keyword_without_meaning_is_refused_with_any_value(given):
    with pytest.raises(ConfigError, match="asp does not take"):
        asp.app(MODEL, shares(2), **given)


class BadRound(Objective):
    def penalty(self, net, inputs, outputs, context):
        return outputs.sum() * (math.nan if context.round == 2 else 0.0)


class SumsNorms(Transform):
    def on_client(self, change, context):
        context.state["norms"] = context.state.get("norms", 0.0) + change.norm()
        return change * (1 / context.state["norms"])


class SkipsBadRound(Transform):
    inner: Transform

    def on_client(self, change, context):
        return change if context.round == 2 else self.inner.on_client(change, context)


@pytest.mark.sample(7)
@pytest.mark.parametrize("transform", [Smooth("on_client"), SumsNorms()], ids=["tensors", "number"])
@pytest.mark.parametrize(
    ("module", "options"), [(fedavg, {}), (fedavg, {"secure": "secagg"}), (ps, {}), (fedbuff, {"buffer_size": 2})]
)
def test_a_bad_batch_does_not_spoil_the_state_of_a_transform(module, options, transform):
    def run_with(each):
        model = TorchModel(lambda: torch.nn.Linear(serial.INPUTS, serial.CLASSES).double())
        common = {"rounds": 6, "quorum": 0, "objective": BadRound(), "seed": SEED}
        return run(module.app(model, shares(4), transforms=[each], **common, **options))

    found = run_with(transform)
    assert {each.values["round"] for each in found.metrics if "left_out" in each.values} in ({2}, {2, 3})
    assert found.digest == run_with(SkipsBadRound(transform)).digest


@pytest.mark.sample(3)
@pytest.mark.parametrize("names", [["eu1", "eu2", "us1", "us2"], ["h4", "h3", "h2", "h1"], ["d", "c", "b", "a"]])
def test_an_attack_by_number_chooses_a_named_site_by_its_position(names):
    attack = SignFlip([1, names[3]])
    by_name = run(build(clients=names, transforms=[SignFlip([names[0], names[3]])]))
    assert run(build(clients=names, transforms=[attack])).digest == by_name.digest
    assert attack.clients == [1, names[3]]


@pytest.mark.parametrize("number", [0, 5, -1])
def test_a_number_beyond_the_named_sites_is_refused(number):
    with pytest.raises(ConfigError, match=f"there is no client {number}"):
        build(clients=["h0", "h5", "h6", "h7"], transforms=[SignFlip([number])])


@pytest.mark.sample(2)
@pytest.mark.parametrize("stage", ["on_client", "on_server", "on_result"])
def test_a_transform_keeps_its_state_when_a_resumed_run_has_another_before_it(stage, tmp_path, caplog):
    twice = [Smooth(stage), Smooth(stage)]
    run(build(2, transforms=twice), checkpoints=tmp_path)
    resumed = run(build(4, transforms=[ClipNorm(1e9, on=stage[3:]), *twice]), resume=tmp_path)
    np.testing.assert_array_equal(resumed.final.flat, run(build(4, transforms=twice)).final.flat)
    assert "context.state" not in caplog.text


class Renamed(Smooth): ...


def test_a_resumed_run_warns_of_a_state_that_no_transform_takes(tmp_path, caplog):
    run(build(2, transforms=[Smooth("on_result")]), checkpoints=tmp_path)
    run(build(4, transforms=[Renamed("on_result")]), resume=tmp_path)
    assert caplog.text.count("the saved context.state of Smooth") == 1


class Keeps(Transform):
    value: object

    def on_result(self, change, context):
        if context.round == 1:
            context.state["value"] = self.value
        else:
            assert repr(context.state["value"]) == repr(np.asarray(self.value).item())
        return change


@pytest.mark.sample(5)
@pytest.mark.parametrize("value", [3, True, 2.0, np.float64(0.5), np.float32(0.5), np.int64(3)], ids=repr)
def test_a_number_in_the_state_keeps_its_type_after_a_resume(value, tmp_path):
    run(build(1, transforms=[Keeps(value)]), checkpoints=tmp_path)
    assert run(build(2, transforms=[Keeps(value)]), resume=tmp_path).resumed_round == 1


class Jitter(Transform):
    def on_client(self, change, context):
        DRAWS.append(context.rng.random())
        return change


DRAWS = []


def test_random_numbers_do_not_change_when_another_transform_is_added():
    def draw(*before):
        DRAWS.clear()
        run(build(2, transforms=[*before, Jitter(), Jitter()]))
        return set(DRAWS)

    assert len(draw()) == 2 * 2 * 4
    assert draw() == draw(ClipNorm(1e9), ClipNorm(1e9, on="client"))


class Noise(Transform):
    def on_result(self, change, context):
        DRAWS.append(context.rng.random())
        return change


@pytest.mark.parametrize(
    ("module", "options", "streams"),
    [(dpsgd, {"topology": "ring"}, 4), (gossip, {"topology": "ring"}, 4), (prsgd, {}, 1), (allreduce, {}, 1)],
)
def test_only_nodes_that_hold_one_model_draw_the_same_numbers_for_a_result(module, options, streams):
    DRAWS.clear()
    run(module.app(MODEL, shares(4), rounds=2, seed=SEED, transforms=[Noise()], **options))
    assert (len(DRAWS), len(set(DRAWS))) == (2 * 4, 2 * streams)


def test_a_server_and_an_all_reduce_draw_the_same_numbers_for_a_result():
    DRAWS.clear()
    for module in fedavg, prsgd:
        run(module.app(MODEL, shares(2), rounds=1, seed=SEED, transforms=[Noise()]))
    assert (len(DRAWS), len(set(DRAWS))) == (3, 1)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("module", "options"), [(fedasync, {}), (fedat, {"tiers": 1}), (hermes, {"gate": False, "loss_weights": False})]
)
def test_the_rounding_of_a_download_is_no_part_of_a_change(module, options):
    def run_with(on):
        codecs = {"upload": None, "download": "quantize(4)"}
        clip = [ClipNorm(0.01, on=on)]
        return run(module.app(MODEL, shares(3), rounds=3, seed=SEED, transforms=clip, **codecs, **options)).final.flat

    np.testing.assert_allclose(run_with("server"), run_with("client"), atol=1e-12)


class Count(Transform):
    def on_client(self, change, context):
        context.state["calls"] = context.state.get("calls", 0) + 1
        COUNTS.setdefault(context.client[-1], []).append((context.round, context.state["calls"]))
        return change


COUNTS = {}


def restart_second_node(module, node):
    """Return what `Count` sees on each node, of which the second and slowest restarts in the fourth round."""
    app = module.app(MODEL, shares(3), rounds=9, devices=[0.1, 0.001, 0.1], deadline_s=500, transforms=[Count()])

    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=1) as sim:
            while len(COUNTS.get("1", ())) < 4:  # noqa: ASYNC110 - in virtual time
                await anyio.sleep(0.05)
            sim.at(anyio.current_time() + 0.001).crash(node, how="reset", for_s=0.01)
            await sim.finished()

    COUNTS.clear()
    rc.simulate(main, seed=1)
    return COUNTS


@pytest.mark.sample(2)
@pytest.mark.parametrize(("module", "node"), [(fedavg, "client2"), (ps, "client2"), (allreduce, "node2")])
def test_a_node_that_restarts_without_the_state_of_a_transform_warns(module, node, caplog):
    assert [calls for _, calls in restart_second_node(module, node)["2"]].count(1) == 2
    assert len(re.findall(rf"{node}/\w+ has restarted without its context.state", caplog.text)) == 1


def test_an_aborted_step_of_an_all_reduce_leaves_no_trace_in_the_state():
    seen = restart_second_node(allreduce, "node2")["1"]
    assert len(seen) > 9 and all(round == calls for round, calls in seen)


class SlowToReceive(allreduce.RingAllReduce):
    async def total(self, vector, step):
        found = await super().total(vector, step)
        await anyio.sleep(8 if (self.id.home, step) == ("node3", 2) else 0)
        return found


def test_a_step_that_the_others_have_finished_stays_in_the_state():
    COUNTS.clear()
    history = run(
        allreduce.app(MODEL, shares(3), rounds=5, deadline_s=5, transforms=[Count()], aggregator=SlowToReceive)
    )
    assert any("caught_up" in each.values for each in history.metrics)
    assert COUNTS["3"] == [(round, round) for round in range(1, 6)]
