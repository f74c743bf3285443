"""A run that resumes with other trained layers, another server optimizer or other states."""

from __future__ import annotations

from typing import TypedDict

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import (
    allreduce,
    dpsgd,
    fedasync,
    fedat,
    fedavg,
    fedbuff,
    gossip,
    hfl,
    moshpit,
    prsgd,
    ps,
    scaffold,
)
from rolecall.errors import ConfigError, RolecallError
from rolecall.learn import FedAvgM, Objective, TorchModel

X = torch.linspace(-1, 1, 16).reshape(8, 2)
SITES = [TensorDataset(X, slope * X + 1) for slope in (3.0, -1.0, 1.0, 0.5)]


def make_model(weights=None, **options):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 2))
    if weights is not None:
        net.load_state_dict(weights.torch())
    return TorchModel(net, loss="mse", **options)


def train(builder, directory, rounds, model=None, **options):
    app = builder.app(model or make_model(), SITES, rounds=rounds, seed=1, **options)
    return rc.run_sync(app, engine="sim", checkpoints=directory, resume="last")


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    ("builder", "local"), [(allreduce, ()), (prsgd, ()), (gossip, ()), (fedavg, ()), (fedavg, "0.*"), (prsgd, "0.*")]
)
def test_freezing_a_trained_layer_is_refused_instead_of_resetting_it(builder, local, tmp_path):
    train(builder, tmp_path, 2, make_model(local=local))
    saved = (tmp_path / "model.safetensors").read_bytes()
    with pytest.raises(ConfigError, match=r"'0.weight' was trained and is now frozen"):
        train(builder, tmp_path, 3, make_model(exchange="2.*"))
    assert (tmp_path / "model.safetensors").read_bytes() == saved


def test_a_layer_may_be_frozen_with_its_trained_values(tmp_path):
    before = train(prsgd, tmp_path, 2).final
    after = train(prsgd, tmp_path, 3, make_model(before, exchange="2.*")).final
    assert (after["0.weight"] == before["0.weight"]).all() and (after["2.weight"] != before["2.weight"]).any()


def test_other_personal_layers_are_named_before_the_updates_fail(tmp_path, caplog):
    train(fedavg, tmp_path, 1)
    with pytest.raises(RolecallError):
        train(fedavg, tmp_path, 2, make_model(local="2.*"))
    assert "exchanges other layers than before, such as '2.bias'" in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize("head", [nn.Identity(), nn.Linear(2, 1)], ids=["removed", "resized"])
def test_a_changed_personal_layer_is_named_before_the_training_fails(head, tmp_path, caplog):
    def make(last):
        return TorchModel(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2), last), loss="mse", local="[12].*")

    train(fedavg, tmp_path, 1, make(nn.Linear(2, 2)))
    train(fedavg, tmp_path, 2, make(nn.Linear(2, 2)))
    assert "personal layer" not in caplog.text
    with pytest.raises(RolecallError):
        train(fedavg, tmp_path, 3, make(head))
    assert "personal layer '2.bias'" in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", [None, 1, 2])
def test_another_seed_of_the_application_gets_a_warning(seed, tmp_path, caplog):
    train(fedavg, tmp_path, 1)
    rc.run_sync(fedavg.app(make_model(), SITES, rounds=2, seed=seed), engine="sim", checkpoints=tmp_path, resume="last")
    assert ("the saved seed 1 is used, and not the application's seed 2" in caplog.text) == (seed == 2)


def with_state(directory, rounds, kind):
    class Node(dpsgd.DPSGDNode):
        state = rc.State(kind)

    return train(dpsgd, directory, rounds, trainer=Node)


def extend_state(*fields, **options):
    return msgspec.defstruct("Own", fields, bases=(dpsgd.DPSGDState,), **options)


def test_a_renamed_field_in_a_subclass_of_an_algorithms_state_is_refused(tmp_path):
    with_state(tmp_path, 1, extend_state(("old", int, 0)))
    with pytest.raises(ConfigError, match="has 'old' in Own, which now has 'new' instead"):
        with_state(tmp_path, 2, extend_state(("new", int, 0)))


def test_a_field_that_was_left_out_as_a_default_is_not_taken_for_a_new_one(tmp_path, caplog):
    filled = ("a", list[int], msgspec.field(default_factory=lambda: [1]))
    with_state(tmp_path, 1, extend_state(filled, ("b", int, 0), omit_defaults=True))
    with_state(tmp_path, 2, extend_state(("b", int, 0), omit_defaults=True))
    assert "no longer has 'a'" in caplog.text


class Rate(msgspec.Struct):
    lr: float


class Best(msgspec.Struct):
    loss: float


class Notes(TypedDict):
    best: Best


def test_an_undeclared_key_of_a_typed_dict_is_not_taken_for_another(tmp_path):
    state = extend_state(("notes", Notes, msgspec.field(default_factory=lambda: {"rate": Rate(1), "best": Best(2)})))
    with_state(tmp_path, 1, state)
    assert with_state(tmp_path, 2, state).resumed_round == 1


class Edge(msgspec.Struct, frozen=True):
    to: int


def test_a_state_with_structs_as_keys_resumes(tmp_path):
    state = extend_state(("costs", dict[Edge, float], msgspec.field(default_factory=lambda: {Edge(1): 2.0})))
    with_state(tmp_path, 1, state)
    assert with_state(tmp_path, 2, state).resumed_round == 1


def count_with(directory, rounds, *, is_nested, **fields):
    """Run a role that adds 1 to each of these fields in each round; values are their names in the checkpoint."""
    counters = [(name, int, msgspec.field(default=0, name=saved)) for name, saved in fields.items()]
    inner = msgspec.defstruct("Inner", [("other", int, 0), *counters])
    parts = [("parts", dict[str, list[inner]], msgspec.field(default_factory=lambda: {"a": [inner()]}))]

    class Counter(rc.Role):
        state = rc.State(msgspec.defstruct("Counts", [("round", int, 0), *(parts if is_nested else counters)]))

        async def main(self):
            while self.state.round < rounds:
                await self.safe_point()
                holder = self.state.parts["a"][0] if is_nested else self.state
                for name in fields:
                    setattr(holder, name, getattr(holder, name) + 1)
                self.state.round += 1
                self.log(**{name: getattr(holder, name) for name in fields})

    app = rc.App(name="counting", nodes={"a": rc.NodeSpec()}, roles={"a": {"counter": rc.RoleSpec(Counter)}})
    return rc.run_sync(app, checkpoints=directory, resume="last")


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_renamed_field_of_a_state_is_refused_unless_it_keeps_its_saved_name(is_nested, tmp_path):
    count_with(tmp_path, 5, is_nested=is_nested, old="old")
    with pytest.raises(ConfigError, match=r"a/counter has 'old' in (Counts|Inner), which now has 'new' instead"):
        count_with(tmp_path, 6, is_nested=is_nested, new="new")
    assert count_with(tmp_path, 6, is_nested=is_nested, new="old").last("new") == 6


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_state_may_gain_a_field_and_lose_one_with_a_warning(is_nested, tmp_path, caplog):
    count_with(tmp_path, 1, is_nested=is_nested, a="a")
    assert count_with(tmp_path, 2, is_nested=is_nested, a="a", b="b").last("a") == 2
    assert "dropped" not in caplog.text
    assert count_with(tmp_path, 3, is_nested=is_nested, b="b").last("b") == 2
    assert "no longer has 'a', which is dropped" in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "options"), [(fedavg, {}), (prsgd, {}), (fedbuff, {"buffer_size": 4})], ids=["rounds", "group", "async"]
)
def test_another_server_optimizer_starts_without_momentum(builder, options, tmp_path):
    def run(name, *optimizers):  # the first step of FedAvgM is that of no optimizer
        runs = [train(builder, tmp_path / name, n, optimizer=each, **options) for n, each in enumerate(optimizers, 1)]
        return runs[-1].final

    assert run("a", "fedavgm", "fedadam").allclose(run("b", None, "fedadam"), atol=1e-5)
    assert run("c", "fedavgm", None, "fedavgm").allclose(run("d", None, None, None), atol=1e-5)
    assert not run("e", "fedavgm", "fedavgm(beta=0.5)").allclose(run("f", None, None), atol=1e-5)


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [fedavg, scaffold, hfl])
def test_codecs_can_be_added_and_removed(builder, tmp_path):
    def run(name, off):
        on = {"upload": "ef(topk(0.5))", "download": "half" if builder is hfl else "topk(0.5)"}
        return [
            train(builder, tmp_path / name, 2 * n, **each).final.digest() for n, each in enumerate([off, on, off], 1)
        ]

    assert run("a", {}) == run("b", {"upload": "none", "download": "none"})


class Bypassing(prsgd.RestartedWorker):
    async def mix(self, params, round):
        return await self.average_or_catch_up(params, round)


def test_an_override_cannot_bypass_an_optimizer_that_is_added(tmp_path):
    train(prsgd, tmp_path, 1, trainer=Bypassing)
    with pytest.raises(RolecallError, match="an override bypasses `optimizer=`"):
        train(prsgd, tmp_path, 2, trainer=Bypassing, optimizer="fedadam")


class Count(msgspec.Struct):
    count: int = 0


class Counting(fedavg.Trainer):
    counter = rc.State(Count)
    common_state = rc.State(Count)  # the name of a state that other roles may add


def test_a_users_state_is_never_dropped_silently(tmp_path, caplog):
    train(fedavg, tmp_path, 1, trainer=Counting)
    train(fedavg, tmp_path, 2, trainer=Counting, objective="proximal_term")
    with pytest.raises(ConfigError, match="has the fields training, counter"):
        train(fedavg, tmp_path, 3)
    train(fedavg, tmp_path, 3, objective="proximal_term")
    assert "no longer has the state counter" in caplog.text


class Nested(msgspec.Struct):
    state: int = 0
    transform_state: int = 0


class Single(rc.Role):
    state = rc.State(Nested)

    async def main(self):
        await self.safe_point()
        self.state.transform_state += 1


def test_fields_of_a_single_state_are_not_taken_for_states(tmp_path):
    app = rc.App(name="single", nodes={"a": rc.NodeSpec()}, roles={"a": {"role": rc.RoleSpec(Single)}})
    rc.run_sync(app, checkpoints=tmp_path)
    assert rc.run_sync(app, resume=tmp_path).states["a/role"].transform_state == 2


class Fragile(FedAvgM):
    is_broken = False

    def step(self, params, mean, state):
        if self.is_broken:
            raise MemoryError
        COUNTED_STEPS.append(state.steps)
        return super().step(params, mean, state)


COUNTED_STEPS = []


@pytest.mark.sample(2)
@pytest.mark.parametrize(("builder", "options"), [(fedavg, {}), (fedasync, {}), (fedbuff, {"buffer_size": 2})])
def test_an_optimizer_whose_first_step_has_failed_starts_without_momentum(builder, options, tmp_path, monkeypatch):
    COUNTED_STEPS.clear()
    train(builder, tmp_path, 1, optimizer="fedadam", **options)
    with monkeypatch.context() as patch, pytest.raises(RolecallError, match="MemoryError"):
        patch.setattr(Fragile, "is_broken", True)
        train(builder, tmp_path, 2, optimizer=Fragile(), **options)
    app = builder.app(make_model(), SITES, rounds=2, seed=1, optimizer=Fragile(), **options)
    rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="failed")
    assert COUNTED_STEPS[0] == 0


class OwnMomentum(FedAvgM):
    pass


@pytest.mark.integration
def test_a_users_optimizer_keeps_its_momentum_on_another_engine(tmp_path):
    train(fedavg, tmp_path, 1, optimizer=OwnMomentum())
    app = fedavg.app(make_model(), SITES, rounds=2, seed=1, optimizer=OwnMomentum())
    assert rc.run_sync(app, engine="processes", resume=tmp_path).final.digest() == rc.run_sync(app).final.digest()


class Alternating(fedavg.Aggregator):
    async def merged(self, updates, params):
        self.optimizer = None if self.optimizer else FedAvgM()
        return await super().merged(updates, params)


def test_a_role_that_switches_its_optimizer_keeps_the_state(tmp_path):
    assert train(fedavg, tmp_path, 5, aggregator=Alternating).states["server/aggregator"].optimizer.steps == 3


class Unfreezing(prsgd.RestartedWorker):
    async def setup(self):
        self.model = make_model()
        await super().setup()


def test_a_role_that_replaces_its_model_resumes(tmp_path):
    def run(name, rounds):
        return train(prsgd, tmp_path / name, rounds, make_model(exchange="2.*"), trainer=Unfreezing).final.digest()

    assert run("a", 1) != run("a", 2) == run("b", 2)


@pytest.mark.sample(2)
@pytest.mark.parametrize("between", ["none", "half"])
def test_a_download_codec_that_returns_starts_from_the_present_model(between, tmp_path):
    def run(name, *codecs):  # the first download of topk is the whole model
        runs = [train(fedavg, tmp_path / name, n, upload="half", download=each) for n, each in enumerate(codecs, 1)]
        return runs[-1].final.digest()

    assert run("a", "topk(0.1)", between, "topk(0.1)") == run("b", "none", between, "none")


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("ef(qsgd(4))", "ef(qsgd(16))"),
        ("stc(0.05)", "ef(topk(0.05))"),
        ("ef(topk(0.1, qsgd(4)))", "ef(topk(0.1, qsgd(16)))"),
    ],
)
def test_clients_start_from_one_model_after_the_download_codec_has_changed(first, second, tmp_path):
    starts = {}

    class Recording(Objective):
        def on_start(self, net, context):
            starts.setdefault(context.round, []).append(rc.Tensors(net.state_dict()).digest())

    model = TorchModel(nn.Sequential(nn.Linear(2, 100), nn.Tanh(), nn.Linear(100, 2)), loss="mse")
    for rounds, codec in (4, first), (8, second):
        train(fedavg, tmp_path, rounds, model, download=codec, fraction=0.5, lr=0.01, objective=Recording())
    assert [(len(each), len(set(each))) for each in starts.values()] == [(2, 1)] * 8


@pytest.mark.sample(2)
@pytest.mark.parametrize(("first", "second"), [(2, 4), (4, 2), (2, 2)])
def test_fedat_forms_its_tiers_again_if_their_number_has_changed(first, second, tmp_path):
    train(fedat, tmp_path, 2, tiers=first)
    logged = [each.values for each in train(fedat, tmp_path, 6, tiers=second).metrics]
    assert {each["merged_tier"] for each in logged if each.get("round", 0) > 2 and "merged_tier" in each} == {
        *range(1, second + 1)
    }
    assert sum("tier" in each for each in logged) == len(SITES) * len({first, second})


def test_fedat_keeps_its_tiers_if_it_had_fewer_clients_than_tiers(tmp_path):
    for rounds, count in (2, 3), (4, 4), (6, 4):
        app = fedat.app(make_model(), SITES[:count], rounds=rounds, seed=1)
        history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")
    assert sum("tier" in each.values for each in history.metrics) == 4


def test_moshpit_mixes_with_workers_that_are_added(tmp_path, caplog):
    for rounds, count in (3, 3), (6, 4):
        app = moshpit.app(make_model(), SITES[:count], rounds=rounds, group_size=2, averages=2, seed=1)
        history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")
    first, *others = history.models.values()
    assert len(others) == 3 and all(first.allclose(each) for each in others)  # a full grid is in sync
    assert "did not answer" not in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize("momentum", [None, 0.9])
def test_shards_that_are_added_say_that_they_reset_the_optimizer(momentum, tmp_path, caplog):
    for rounds, shards in (2, 1), (3, 2), (4, 2):
        train(ps, tmp_path, rounds, make_model(momentum=momentum), shards=shards)
    assert caplog.text.count("optimizer state is reset") == bool(momentum)


def test_peers_that_resume_without_their_secure_sum_are_warned(tmp_path, caplog):
    train(dpsgd, tmp_path, 1, secure="secagg")
    train(dpsgd, tmp_path, 2)
    assert "secure was 'secagg()' and is now None" in caplog.text


def keep_in_second_role(directory, rounds, kind, make):
    """Run two roles of one class, of which only the second has an item of the type `kind` in its state."""

    class Keeper(rc.Role):
        state = rc.State(msgspec.defstruct("Kept", [("round", int, 0), ("items", list[kind], [])]))

        async def main(self):
            while self.state.round < rounds:
                await self.safe_point()
                self.state.items = self.state.items or ([] if self.id == "a/keeper" else [make()])
                self.state.round += 1

    app = rc.App(name="keeping", nodes={n: rc.NodeSpec() for n in "abc"}, roles={"*": {"keeper": rc.RoleSpec(Keeper)}})
    return rc.run_sync(app, checkpoints=directory, resume="last")


def test_a_renamed_field_is_found_in_any_role_of_a_class(tmp_path):
    old, new = (msgspec.defstruct("Item", [(name, int, 0)]) for name in ("old", "new"))
    keep_in_second_role(tmp_path, 2, old, lambda: old(7))
    with pytest.raises(ConfigError, match="b/keeper has 'old' in Item, which now has 'new' instead"):
        keep_in_second_role(tmp_path, 3, new, new)


def test_a_key_that_a_typed_dict_has_lost_gets_one_warning(tmp_path, caplog):
    old, new = (TypedDict("Item", {name: int}, total=False) for name in ("old", "new"))
    keep_in_second_role(tmp_path, 2, old, lambda: {"old": 7})
    keep_in_second_role(tmp_path, 3, old, dict)
    assert "dropped" not in caplog.text
    keep_in_second_role(tmp_path, 4, new, dict)
    assert caplog.text.count("no longer has 'old', which is dropped") == 1
