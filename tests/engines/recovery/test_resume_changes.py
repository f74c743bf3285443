"""A run is resumed by a program that has changed: in its frozen weights, its metric, its columns or its classes."""

from __future__ import annotations

import shutil
from functools import partial

import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedrep, local_only
from rolecall.architectures.base import Coordinator
from rolecall.engines.recovery.checkpoint_file import read_checkpoint, write_checkpoint
from rolecall.errors import ConfigError, DataError
from rolecall.learn import ArrayDataset, EarlyStopping, Objective, SklearnModel, TorchModel, read_tables

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from tests.architectures.options.test_early_stopping import F1, build  # noqa: E402
from tests.learn.data.folders import COLOURS, Folder, make_net  # noqa: E402

X = np.random.default_rng(0).normal(size=(60, 3)).astype(np.float32)
DATA = ArrayDataset(X, X.argmax(1))


def network(start):
    torch.manual_seed(start)  # as in a new process
    return nn.Sequential(nn.Linear(3, 8).requires_grad_(False), nn.ReLU(), nn.Linear(8, 3))


MODELS = {
    "module": network,
    "closure": lambda start: (lambda net: lambda: net)(network(start)),
    "exchange": lambda start: TorchModel(network(start).requires_grad_(), exchange="2.*"),
}


def train(model, rounds, builder=fedavg, **options):
    return rc.run_sync(builder.app(model, [DATA, DATA], test=DATA, rounds=rounds, seed=1), **options)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("kind", "builder", "engine"),
    [*((kind, fedavg, "local") for kind in MODELS), ("module", dpsgd, "sim"), ("module", fedavg, "processes")],
)
def test_frozen_weights_are_restored(kind, builder, engine, tmp_path, caplog):
    whole = train(MODELS[kind](0), 4, builder)
    train(MODELS[kind](0), 2, builder, checkpoints=tmp_path)
    resumed = train(MODELS[kind](1), 4, builder, resume=tmp_path, engine=engine)
    assert resumed.final == whole.final == rc.Tensors.load(tmp_path / "model.safetensors")
    assert resumed.best["0.weight"].tolist() == network(0)[0].weight.tolist()
    assert "'0.weight'" in caplog.text


def test_frozen_weights_of_a_checkpoint_without_their_checksums_are_restored(tmp_path):
    train(network(0), 2, checkpoints=tmp_path)
    file = tmp_path / "last-checkpoint.safetensors"
    write_checkpoint(file, msgspec.structs.replace(read_checkpoint(file), frozen=None))
    assert train(network(1), 4, resume=tmp_path).final == train(network(0), 4).final


def test_other_frozen_weights_are_refused_without_the_saved_model(tmp_path):
    first = train(network(0), 2, checkpoints=tmp_path)
    (tmp_path / "model.safetensors").unlink()
    with pytest.raises(ConfigError, match=r"frozen weights.*'0.weight'"):
        train(network(1), 4, resume=tmp_path)
    assert rc.Tensors.load(tmp_path / "best-model.safetensors") == first.best
    assert train(network(0), 4, resume=tmp_path).resumed_round == 2


def layers(start):
    return network(start).requires_grad_()


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("builder", "make", "engine"),
    [
        (fedavg, lambda start: TorchModel(layers(start), local="2.*"), "sim"),
        (fedrep, layers, "sim"),
        (fedrep, lambda start: nn.Sequential(network(start), nn.Linear(3, 3)), "local"),
        (local_only, layers, "local"),
        pytest.param(fedrep, layers, "processes", marks=pytest.mark.integration),
    ],
)
def test_clients_that_first_train_after_a_resume_begin_with_the_same_personal_layers(builder, make, engine, tmp_path):
    def run(start, rounds, **options):
        app = builder.app(make(start), [DATA] * 8, fraction=0.25, rounds=rounds, seed=1)
        return rc.run_sync(app, **options)

    whole, first = run(0, 3), run(0, 1, checkpoints=tmp_path)
    resumed = run(1, 3, resume=tmp_path, engine=engine)
    assert len(whole.models) > len(first.models)
    assert (resumed.final, resumed.models) == (whole.final, whole.models)


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [fedavg, dpsgd])
@pytest.mark.parametrize("is_added", [False, True])
def test_the_best_round_begins_anew_when_a_frozen_layer_is_added_or_removed(builder, is_added, tmp_path, caplog):
    def make(has_layer):
        net, shuffle = layers(0), nn.Linear(3, 3, bias=False).requires_grad_(False)
        shuffle.weight.copy_(torch.eye(3).roll(1, 0))
        return net.append(shuffle) if has_layer else net

    def run(has_layer, rounds, **options):
        app = builder.app(make(has_layer), [DATA, DATA], test=DATA, rounds=rounds, lr=0.3, seed=1)
        return rc.run_sync(app, checkpoints=tmp_path, resume="last")

    run(not is_added, 7)
    assert run(not is_added, 8).best_round and "3.weight" not in caplog.text
    resumed, net = run(is_added, 9), make(is_added)
    assert resumed.best_round == 9 and "'3.weight'" in caplog.text
    net.load_state_dict(rc.Tensors.load(tmp_path / "best-model.safetensors").torch())
    assert rc.Tensors(net.state_dict()).allclose(rc.Tensors(resumed.final.torch()))


def test_personal_layers_are_not_restored_from_the_model_of_another_run(tmp_path, caplog):
    def run(start, rounds, **options):
        return rc.run_sync(fedrep.app(layers(start), [DATA] * 8, fraction=0.25, rounds=rounds, seed=1), **options)

    run(0, 1, checkpoints=tmp_path)
    run(7, 1, checkpoints=tmp_path / "other")
    shutil.copy(tmp_path / "other/model.safetensors", tmp_path)
    assert run(0, 3, resume=tmp_path, checkpoints=tmp_path / "same").models == run(0, 3).models
    assert "resume:" not in caplog.text
    run(1, 3, resume=tmp_path, checkpoints=tmp_path / "changed")
    assert "begins with other values of '2.weight'" in caplog.text


def test_a_renamed_frozen_layer_is_refused_unless_it_has_its_values(tmp_path, caplog):
    def wrapped(start):
        body, *rest = network(start)
        return nn.Sequential(nn.Sequential(body), *rest)

    first = train(network(0), 2, checkpoints=tmp_path)
    with pytest.raises(ConfigError, match=r"lost '0.weight', '0.bias' and gained '0.0.weight'"):
        train(wrapped(1), 4, resume=tmp_path)
    assert rc.Tensors.load(tmp_path / "model.safetensors") == first.final
    assert train(wrapped(0), 4, resume=tmp_path).curve("loss") == train(network(0), 4).curve("loss")
    assert "resume:" not in caplog.text


def test_an_added_personal_layer_needs_a_round_that_tests_it(tmp_path):
    def train(model, rounds, **options):
        return rc.run_sync(fedavg.app(model, [DATA, DATA], rounds=rounds, seed=1), **options)

    first = train(layers(0), 2, checkpoints=tmp_path)
    model = TorchModel(layers(0).append(nn.Linear(3, 3)), local="3.*")
    with pytest.raises(ConfigError, match=r"gained '3.weight', '3.bias', and no round is left"):
        train(model, 2, resume=tmp_path)
    assert rc.Tensors.load(tmp_path / "model.safetensors") == first.final
    assert train(model, 3, resume=tmp_path).best_round == 3


def test_unchanged_frozen_layers_are_not_reported(tmp_path, caplog):
    for rounds in (1, 2):  # the frozen layer is among the personal ones
        model = TorchModel(nn.Sequential(network(0), nn.Linear(3, 3)), local="0.*")
        train(model, rounds, dpsgd, checkpoints=tmp_path / "peers", resume="last")
    train(network(0), 2, checkpoints=tmp_path)
    with pytest.raises(rc.errors.RolecallError):
        train(network(0).append(nn.Linear(3, 3)), 3, resume=tmp_path)
    train(network(0), 3, resume="failed", checkpoints=tmp_path)
    assert "0.weight" not in caplog.text and "only later rounds" not in caplog.text


def test_a_site_with_its_own_head_gets_the_saved_backbone(tmp_path):
    def run(start, rounds, **options):
        body = network(start)
        common, own = (TorchModel(nn.Sequential(body, nn.Linear(3, 3)), local="1.*") for _ in range(2))
        app = rc.replace(fedavg.app(common, [DATA, DATA], rounds=rounds, seed=1), "client2/trainer", model=own)
        return rc.run_sync(app, **options)

    run(0, 2, checkpoints=tmp_path)
    assert run(1, 4, resume=tmp_path).final == run(0, 4).final


def test_a_role_may_add_a_frozen_layer_to_its_model(tmp_path, caplog):
    class Extending(Coordinator):
        async def setup(self):
            await super().setup()
            self.model = TorchModel(layers(0).append(nn.Linear(3, 3).requires_grad_(False)))

    app = fedavg.app(layers(0), [DATA, DATA], test=DATA, rounds=2, seed=1, coordinator=Extending)
    first, again = (rc.run_sync(app, checkpoints=tmp_path, resume="last") for _ in range(2))
    assert again.best == first.best and "has lost" not in caplog.text


@pytest.mark.parametrize("start", [0, 1])
def test_peers_with_their_own_frozen_weights_resume_after_the_first_has_failed(start, tmp_path, caplog):
    class Failing(Objective):
        round: int

        def on_start(self, net, context):
            if (context.client, context.round) == ("node1", self.round):
                raise ValueError("a bug")

    def run(start, rounds, fails_in):
        app = dpsgd.app(network(start), [DATA] * 3, test=DATA, rounds=rounds, seed=1, objective=Failing(fails_in))
        app = rc.replace(app, "node2/worker", model=TorchModel(network(start + 7)))
        return rc.run_sync(app, engine="sim", checkpoint_every=1, checkpoints=tmp_path, resume="last")

    run(0, 3, fails_in=2)
    assert run(start, 4, fails_in=0).resumed_round == 3
    assert ("the frozen weights of node1/worker had other values" in caplog.text) == bool(start)


class Features(nn.Module):
    def __init__(self, start, is_buffer):
        super().__init__()
        self.head, projection = nn.utils.spectral_norm(layers(start)[2]), torch.randn(3, 8)
        self.register_buffer("mask", torch.ones(8), persistent=False)
        if is_buffer:
            self.register_buffer("projection", projection, persistent=False)
        else:
            self.projection = [projection]

    def forward(self, x):
        return self.head((x @ torch.stack([*self.projection]).reshape(3, 8)).cos() * self.mask)


class Distilling(Objective):
    teacher: nn.Module

    def penalty(self, net, inputs, outputs, context):
        return (outputs - self.teacher(inputs).detach()).square().mean()


def with_own_encoder(app, start):
    return rc.replace(app, "client2/trainer", model=TorchModel(network(start + 5)))


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda app, start: app(Features(start, True)), "'projection'"),
        (lambda app, start: app(TorchModel(Features(start, False))), "'projection'"),
        (lambda app, start: app(layers(0), objective=Distilling(layers(start))), "objective"),
        (lambda app, start: with_own_encoder(app(network(0)), start), "client2/trainer"),
    ],
    ids=["buffer", "attribute", "teacher", "site"],
)
def test_changed_tensors_that_no_checkpoint_holds_get_a_warning(make, named, tmp_path, caplog):
    def run(start, rounds):
        app = make(partial(fedavg.app, data=[DATA, DATA], test=DATA, rounds=rounds, seed=1), start)
        rc.run_sync(app, checkpoints=tmp_path, resume="last")
        return [line for line in caplog.messages if "cannot restore" in line]

    assert not run(0, 1) and not run(0, 2)
    (line,) = run(1, 3)
    assert named in line and "mask" not in line and "head" not in line


def test_local_only_resumes_with_the_initial_weights_of_a_model_without_torch(tmp_path):
    from sklearn.linear_model import SGDClassifier

    def run(start, rounds, **options):
        model = SklearnModel(SGDClassifier(), inputs=3, classes=3)
        model.load(model.parameters().replace(model.parameters().only("trained") + start))
        return rc.run_sync(local_only.app(model, [DATA] * 8, fraction=0.25, rounds=rounds, seed=1), **options)

    run(0, 1, checkpoints=tmp_path)
    assert run(1, 3, resume=tmp_path).models == run(0, 3).models


def test_layers_in_another_order_are_named_on_resume(tmp_path, caplog):
    class Net(nn.Module):
        def __init__(self, order):
            super().__init__()
            for name in order:
                self.add_module(name, nn.Linear(3, 3))

        def forward(self, x):
            return self.b(self.a(x))

    train(Net("ab"), 1, checkpoints=tmp_path)
    with pytest.raises(rc.errors.RolecallError):
        train(Net("ba"), 2, resume=tmp_path)
    assert "'b.weight' where the checkpoint has 'a.weight'" in caplog.text


def test_a_checkpoint_is_not_read_as_weights(tmp_path):
    train(network(0), 1, checkpoints=tmp_path)
    with pytest.raises(DataError, match=r"is a checkpoint.*best-model\.safetensors"):
        rc.Tensors.load(tmp_path / "best-checkpoint.safetensors")


HIGH, LOW = (EarlyStopping(50, "f1", mode=mode) for mode in ("max", "min"))


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["fedavg", "dpsgd"])
def test_the_best_model_follows_a_new_mode(name, tmp_path):
    def run(stopping, rounds, **options):
        return rc.run_sync(build(name, stopping, rounds), engine="sim", checkpoint_every=1, **options)

    assert run(LOW, 4, checkpoints=tmp_path).best_round == 1
    fourth = rc.Tensors.load(tmp_path / "model.safetensors")
    resumed = run(HIGH, 7, resume=tmp_path)
    assert (resumed.best_round, resumed.best) == (4, fourth) and max(F1[:7]) == F1[3]
    assert rc.Tensors.load(tmp_path / "best-model.safetensors") == fourth
    if name == "fedavg":
        assert read_checkpoint(tmp_path / "best-checkpoint.safetensors").round == 4


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("before", "after"), [("accuracy", None), ("loss", None), ("accuracy", "loss"), (None, "loss"), ("loss", 50)]
)
def test_the_best_model_follows_a_new_metric(before, after, tmp_path):
    def run(metric, rounds, **options):
        stopping = EarlyStopping(50, metric) if isinstance(metric, str) else metric
        app = fedavg.app(network(0), [DATA], test=DATA, rounds=rounds, lr=0.5, early_stopping=stopping, seed=1)
        return rc.run_sync(app, checkpoint_every=1, **options)

    whole = run(after, 8, checkpoints=tmp_path / "whole")
    run(before, 2, checkpoints=tmp_path)
    resumed = run(after, 8, resume=tmp_path)
    assert (resumed.best_round, resumed.best) == (whole.best_round, whole.best) and whole.best_round > 2
    assert read_checkpoint(tmp_path / "best-checkpoint.safetensors").round == whole.best_round


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("changed", "says", "cure"),
    [
        ("b,a,y\n0,1,ill\n1,0,well\n", "feature 'a' was number 0 and is now 1", {"features": ["a", "b"]}),
        ("a,b,y\n1,0,ill\n0,1,dead\n", "class 'ill' was number 0 and is now 1", {"classes": ["ill", "well", "dead"]}),
    ],
)
@pytest.mark.parametrize("pooled", [False, True])
def test_tables_with_other_numbers_are_refused(changed, says, cure, pooled, tmp_path):
    pytest.importorskip("pyarrow")

    def run(rounds, **options):
        tables = read_tables(tmp_path / "*.csv", "y", **options)
        app = fedavg.app(nn.Linear(2, 3), tables.pool() if pooled else tables, clients=2, rounds=rounds)
        return rc.run_sync(app, checkpoints=tmp_path / "saved", resume="last")

    (tmp_path / "1.csv").write_text("a,b,y\n1,0,ill\n0,1,well\n")
    shutil.copy(tmp_path / "1.csv", tmp_path / "2.csv")
    run(1)
    (tmp_path / "1.csv").write_text(changed)
    with pytest.raises(ConfigError, match=says):
        run(2)
    assert run(2, **cure).resumed_round == 1


def test_folders_with_other_numbers_are_refused(tmp_path, caplog):
    def run(names, rounds):
        app = fedavg.app(make_net, lambda index: Folder(names), clients=2, rounds=rounds)
        return rc.run_sync(app, checkpoints=tmp_path, resume="last")

    run(COLOURS[:2], 1)
    with pytest.raises(ConfigError, match="class 'green' was number 1 and is now 0"):
        run(COLOURS[1:], 2)
    assert run(COLOURS[::2], 2).resumed_round == 1
    assert "class number 1 was 'green' and is now 'red'" in caplog.text


def test_an_edited_graph_file_is_reported(tmp_path, caplog):
    def run(edges, rounds):
        (tmp_path / "graph.txt").write_text(edges)
        app = dpsgd.app(make_net, [DATA] * 3, topology=f"file({tmp_path / 'graph.txt'})", rounds=rounds)
        rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last")

    run("0 1\n1 2\n", 1)
    run("1,2\n0,1\n", 2)
    assert "graph.txt" not in caplog.text
    run("0 1\n0 2\n", 3)
    assert "the graph in graph.txt was 2 edges" in caplog.text
