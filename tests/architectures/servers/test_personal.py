"""Ditto, FedRep, IFCA and the local-only baseline: their results, their histories and their comparison."""

from __future__ import annotations

import copy
from statistics import fmean

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import ditto, dpsgd, fedavg, fedrep, ifca, local_only
from rolecall.core.errors import ConfigError
from rolecall.learn import MLP, ArrayDataset, EarlyStopping, Median, Objective, TorchModel, Transform, load
from tests.suites import SOAK

from ..references import serial_personal as serial
from ..small import own_loop

SEED = 5
TRAINING = {"rounds": 4, "epochs": 2, "batch_size": 4, "lr": 0.2}
METHODS = {
    "ditto": (ditto, {"lam": 0.7, "personal_epochs": 3}),
    "fedrep": (fedrep, {"head_epochs": 3}),
    "ifca": (ifca, {"clusters": 2}),
    "local_only": (local_only, {}),
}


def make_net():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).double()


def make_samples(client, count, seed):
    """Return samples whose labels are shifted for every other client."""
    x = np.random.default_rng([client, seed]).normal(size=(count, 4))
    return x, (x[:, :3].argmax(1) + client % 2) % 3


NET = make_net()
SHARDS = [make_samples(client, 7 + 2 * client, 0) for client in range(4)]
DATA = [
    ArrayDataset(*shard, 3, held_out=ArrayDataset(*make_samples(client, 9 + client, 1), 3))
    for client, shard in enumerate(SHARDS)
]
TEST = ArrayDataset(*make_samples(0, 20, 2), 3)


def build(name, model=NET, **options):
    module, own = METHODS[name]
    return module.app(model, DATA, **{**TRAINING, **own, **options})


def run(app, **options):
    return rc.run_sync(app, engine="sim", seed=SEED, **options)


def accuracy(net, data):
    return float((net(torch.tensor(data.x)).argmax(1).numpy() == data.y).mean())


def assert_equals_reference(history, name, selected=4, rounds=4, head="2.", decay=0.0):
    work = serial.Federation(SHARDS, SEED, **{**TRAINING, "rounds": rounds}, selected=selected, decay=decay)
    options = {**METHODS[name][1], **({"head": head} if name == "fedrep" else {})}
    final, own = getattr(serial, name)(work, NET, **options)
    expected = {"server/coordinator": final, **{f"client{index + 1}/trainer": net for index, net in own.items()}}
    assert history.models.keys() == expected.keys()
    for role, net in expected.items():
        torch.testing.assert_close(dict(history.models[role].torch()), dict(net.state_dict()), rtol=0, atol=1e-11)
    assert history.final == history.models["server/coordinator"]
    scores = [accuracy(own.get(index, final), data.held_out) for index, data in enumerate(DATA)]
    assert history.last("client_accuracy") == pytest.approx(fmean(scores, [len(data.held_out) for data in DATA]))
    return final, own


class Decay(Objective):
    def adjust_gradients(self, parameters, context):
        for parameter in parameters.values():
            parameter.grad += 0.1 * parameter


class Double(Transform):
    def on_client(self, change, context):
        return change * 4

    def on_server(self, change, context):
        return change * 0.5

    def on_result(self, change, context):
        return change * 0.5


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", METHODS)
def test_a_resumed_run_with_half_of_the_clients_equals_the_reference(name, tmp_path):
    first = run(build(name, fraction=0.5, rounds=2), checkpoints=tmp_path)
    assert_equals_reference(first, name, selected=2, rounds=2)
    resumed = run(build(name, fraction=0.5), checkpoints=tmp_path, resume="last")
    assert resumed.resumed_round == 2
    assert_equals_reference(resumed, name, selected=2)


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", METHODS)
def test_an_objective_transforms_and_test_data_give_the_reference(name):
    transforms = {} if name == "local_only" else {"transforms": [Double()]}
    history = run(build(name, objective=Decay(), test=TEST, **transforms))
    final, own = assert_equals_reference(history, name, decay=0.1)
    tested = [final] if name in ("ditto", "ifca") else own.values()
    assert history.last("accuracy") == pytest.approx(fmean(accuracy(net, TEST) for net in tested))


@pytest.mark.soak
@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize(
    ("options", "engine"), [({"train": own_loop}, "sim"), ({"batched": True}, "local")], ids=["own loop", "batched"]
)
def test_other_training_loops_give_the_reference(name, options, engine):
    assert_equals_reference(rc.run_sync(build(name, TorchModel(NET, **options)), engine=engine, seed=SEED), name)


@pytest.mark.soak
@pytest.mark.integration
def test_fedrep_gives_the_reference_in_processes():
    assert_equals_reference(rc.run_sync(build("fedrep"), engine="processes", workers=1, seed=SEED), "fedrep")


def test_fedrep_takes_the_personal_layers_as_its_head():
    assert_equals_reference(run(build("fedrep", TorchModel(NET, local="0.*"))), "fedrep", head="0.")


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "options",
    [
        {"upload": "ef(topk(0.3))", "download": "half", "local_steps": 3},
        {"keep_optimizer": True},
        {"secure": "secagg", "privacy": "central(0.5, noise_seed=1)"},
        {"privacy": "local(0.5, noise_seed=1)"},
    ],
    ids=lambda options: "+".join(options),
)
def test_the_global_model_of_ditto_is_that_of_fedavg(options):
    model = TorchModel(NET, momentum=0.5)
    plain, personal = (run(each.app(model, DATA, rounds=2, test=TEST, **options)) for each in (fedavg, ditto))
    assert personal.final == plain.final
    assert personal.curve("accuracy") == plain.curve("accuracy")
    assert personal.last("client_loss") != plain.last("client_loss")


def test_ifca_finds_the_two_kinds_of_clients():
    data = [ArrayDataset(*make_samples(client // 2, 40, client), 3) for client in range(5)]
    models = run(ifca.app(NET, data, rounds=5, batch_size=8, lr=0.5, upload="half")).models
    final = models["server/coordinator"]
    assert [models[f"client{number}/trainer"] == final for number in range(1, 6)] == [True, True, False, False, True]


def test_a_cluster_with_too_few_updates_for_the_rule_keeps_its_model():
    history = run(ifca.app(NET, [*DATA, DATA[0]], rounds=1, rule=Median()))
    of_three, of_two = history.states["server/coordinator"].clustering.models
    torch.testing.assert_close(dict(of_two.torch()), dict(NET.state_dict()), rtol=0, atol=0)
    assert history.final == of_three != of_two


def test_the_baseline_sends_no_model():
    wide = nn.Sequential(nn.Linear(4, 2000), nn.Linear(2000, 3)).double()
    history = run(local_only.app(wide, DATA, rounds=2, lr=0.001))
    assert history.sent_bytes[-1] < history.final.nbytes / 10


@pytest.mark.parametrize(
    ("name", "options", "reason"),
    [
        ("ifca", {"secure": "secagg"}, "learns each client's cluster"),
        ("ifca", {"download": "half"}, "all clusters"),
        ("local_only", {"upload": "half"}, "no model or update is sent"),
        ("ditto", {"model": TorchModel(NET, local="2.*")}, "whole personal model"),
    ],
)
def test_options_without_a_meaning_are_refused(name, options, reason):
    with pytest.raises(ConfigError, match=reason):
        build(name, **options)


def test_fedrep_refuses_a_model_of_one_layer():
    with pytest.raises(rc.errors.RolecallError, match="only one layer"):
        run(build("fedrep", copy.deepcopy(NET[0])))


@pytest.mark.sample(2)
@pytest.mark.parametrize("stopping", [None, EarlyStopping(3)])
def test_the_best_round_is_that_of_the_personal_models(stopping, tmp_path):
    app = build("ditto", test=TEST, rounds=7, lr=1.0, early_stopping=stopping)
    history = run(app, checkpoints=tmp_path, checkpoint_every=1)
    best = {name: max(history.curve(name), key=lambda point: point[1]) for name in ("accuracy", "client_accuracy")}
    assert history.best_round == best["client_accuracy"][0] != best["accuracy"][0]
    then = run(app, checkpoints=tmp_path, resume="best", overrides=[f"rounds={history.best_round}"])
    assert then.final == history.best
    assert then.models == run(app, overrides=[f"rounds={history.best_round}"]).models


def test_a_comparison_measures_each_client_on_the_same_held_out_data():
    pooled = ArrayDataset(*make_samples(0, 60, 3), 3)
    options = {"clients": 3, "partition": "dirichlet(1)", "rounds": 3, "batch_size": 8}
    contenders = [fedavg, ditto, fedrep, local_only]
    compared = rc.compare([*contenders, dpsgd], NET, pooled, seeds=[SEED], points=3, **options)
    for module, found in zip(contenders, compared.runs, strict=False):
        history = run(module.app(NET, pooled, **options))
        assert [(point.round, point.loss) for point in found.points] == history.curve("client_loss")
        assert found.points[-1].accuracy == history.last("client_accuracy")
    samples = [found.points[-1].samples for found in compared.runs]
    assert samples[:4] == [samples[0] * factor for factor in (1, 2, 6, 1)]
    assert compared.runs[-1].points[-1].accuracy is not None


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("module", "model"),
    [(ifca, NET), (fedavg, TorchModel(NET, local="2.*")), (fedavg, lambda: TorchModel(NET, local="2.*"))],
    ids=["clusters", "layers", "layers of a factory"],
)
def test_a_comparison_measures_clusters_and_personal_layers(module, model):
    [found] = rc.compare([module], model, DATA, seeds=[SEED], **TRAINING).runs
    assert found.points[-1].loss == pytest.approx(run(module.app(model, DATA, **TRAINING)).last("client_loss"))


@pytest.mark.sample(2)
@pytest.mark.parametrize("model", [NET, TorchModel(NET, local="0.*")], ids=["shared", "personal layers"])
def test_a_comparison_lets_clients_that_were_not_selected_choose_their_cluster(model):
    data = [
        ArrayDataset(*make_samples(client, 12, 0), 3, held_out=ArrayDataset(*make_samples(client, 9, 1), 3))
        for client in range(10)
    ]
    options = TRAINING | {"fraction": 0.3}
    [found] = rc.compare([ifca], model, data, seeds=[SEED], points=4, keep_models=True, **options).runs
    history = run(ifca.app(model, data, **options))
    assert [(point.round, point.loss) for point in found.points] == history.curve("client_loss")
    for role, own in found.models.items():
        np.testing.assert_equal(dict(own), dict(history.models[role]))


class ByRegion(ifca.ClusterTrainer):
    @rc.task
    async def choose(self, models: list[rc.Tensors], preferred: int) -> int:
        index = int(self.id.home == "client4")
        self.own.params = models[index]
        return index


def test_a_comparison_keeps_the_clusters_that_a_subclass_chooses():
    [found] = rc.compare([ifca], NET, DATA, seeds=[SEED], points=4, trainer=ByRegion, **TRAINING).runs
    history = run(ifca.app(NET, DATA, trainer=ByRegion, **TRAINING))
    assert [(point.round, point.loss) for point in found.points] == history.curve("client_loss")


def test_a_comparison_of_personal_models_refuses_test_data():
    with pytest.raises(ConfigError, match="held-out data"):
        rc.compare([fedavg, ditto], NET, DATA, test=TEST, rounds=1)


@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(3))
def test_personal_models_beat_fedavg_on_two_classes_per_client(seed):
    def score(module, **own):
        rounds = 10 if SOAK else 2
        app = module.app(MLP, load("digits"), partition="shards(2)", rounds=rounds, test_every=rounds, lr=0.2, **own)
        return rc.run_sync(app, engine="sim", seed=seed).last("client_accuracy")

    assert min(score(ditto), score(fedrep, head_epochs=2)) > score(fedavg) + 0.05


def test_each_cluster_has_its_own_transform_state_and_random_numbers(tmp_path):
    def learn(rounds, **options):
        run(build("ifca", transforms=[Remembering()], rounds=rounds), checkpoints=tmp_path, **options)

    CALLS.clear()
    learn(1)
    assert sorted(call[:2] for call in CALLS) == sorted([("server", 0), ("server", 1), ("result", 0)] * 2)
    learn(2, resume="last")
    assert [call[:2] for call in CALLS[-2:]] == [("result", 1)] * 2
    assert len({call[2] for call in CALLS}) == len(CALLS)


CALLS = []


class Remembering(Transform):
    def on_server(self, change, context, stage="server"):
        CALLS.append((stage, context.state.get("calls", 0), context.rng.random()))
        context.state["calls"] = CALLS[-1][1] + 1
        return change

    def on_result(self, change, context):
        return self.on_server(change, context, "result")


def clipping_loop(net, loader, context):
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for _ in range(context.epochs):
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(net(x), y).backward()
            nn.utils.clip_grad_norm_(net.parameters(), 0.05)
            optimizer.step()


def make_lightning_net():
    class Lit(pytest.importorskip("pytorch_lightning").LightningModule):
        def __init__(self):
            super().__init__()
            self.net = make_net()

        def forward(self, x):
            return self.net(x)

        def training_step(self, batch, index):
            return nn.functional.cross_entropy(self(batch[0]), batch[1])

    return Lit()


@pytest.mark.parametrize("loop", ["built-in", "train", pytest.param("lightning", marks=pytest.mark.soak)])
def test_fedrep_clips_and_keeps_momentum_for_each_part_separately(loop):
    momentum = 0.0 if loop == "train" else 0.5
    options = {"train": clipping_loop} if loop == "train" else {"clip_norm": 0.05, "momentum": momentum}
    model = TorchModel(make_lightning_net() if loop == "lightning" else NET, **options)
    app = fedrep.app(model, DATA[:1], rounds=2, epochs=2, head_epochs=3, lr=0.5, keep_optimizer=bool(momentum))
    net, (x, y) = make_net(), map(torch.tensor, SHARDS[0])
    optimizers = {at: torch.optim.SGD(net[at].parameters(), 0.5, momentum) for at in (0, 2)}
    for at in [2, 2, 2, 0, 0] * 2:
        net.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        nn.utils.clip_grad_norm_(net[at].parameters(), 0.05)
        optimizers[at].step()
    found = {name.removeprefix("net."): value for name, value in run(app).models["client1/trainer"].torch().items()}
    torch.testing.assert_close(found, dict(net.state_dict()), rtol=0, atol=1e-11)


class HeadFirst(nn.Module):
    def __init__(self):
        super().__init__()
        self.fc, self.body = NET[2], NET[:2]

    def forward(self, x):
        return self.fc(self.body(x))


def test_fedrep_refuses_a_last_layer_that_does_not_produce_the_outputs():
    with pytest.raises(rc.errors.RolecallError, match=r"local='fc\.\*'"):
        run(build("fedrep", HeadFirst()))


def test_the_default_head_of_fedrep_is_a_whole_layer():
    net = make_net()
    nn.utils.parametrizations.weight_norm(net[2])
    assert list(TorchModel(net).with_personal_head().parameters()) == ["0.weight", "0.bias"]


@pytest.mark.parametrize(("fraction", "warns"), [(0.25, True), (0.5, False)])
def test_ifca_warns_at_once_if_the_first_round_cannot_fill_its_clusters(fraction, warns, caplog):
    rc.run_sync(ifca.app(NET, DATA, fraction=fraction, rounds=2), seed=SEED)
    assert ("round 1: a cluster has no client" in caplog.text) == warns


def counting_loop(net, loader, context):
    context.state["calls"] = context.state.get("calls", 0) + 1
    own_loop(net, loader, context)
    return {"calls": context.state["calls"]}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["ditto", "fedrep"])
def test_the_personal_phase_has_its_own_state(name):
    history = run(build(name, TorchModel(make_net, train=counting_loop)))
    assert history.curve("train_calls") == [(round, round) for round in range(1, 5)]
