"""What `TorchModel` must not guess, drop or refuse: dtypes, seeds, ordinary loops, and devices."""

from __future__ import annotations

import copy
import threading

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import allreduce, fedavg
from rolecall.core import notices
from rolecall.errors import CallerError
from rolecall.learn import MLP, ArrayDataset, TorchModel
from rolecall.learn.pytorch import devices

RNG = np.random.default_rng(0)
LABELS = np.arange(40) % 2
DATA = ArrayDataset(RNG.normal(size=(40, 4)).astype(np.float32), LABELS)


def fitted(module, x, wrap=ArrayDataset):
    model = TorchModel(module)
    return model.fit(model.parameters(), wrap(x, LABELS))


def as_tensors(x, y):
    return TensorDataset(torch.tensor(x), torch.tensor(y))


# ------------------------------------------------------------------------------------------------------------ integers


@pytest.mark.parametrize("wrap", [ArrayDataset, as_tensors])
@pytest.mark.parametrize(
    ("dtype", "width", "most"),
    [
        ("uint8", 3, 4),
        ("uint8", 7, 200),
        ("uint8", 15, 1),
        ("int8", 100, 1),
        ("int64", 4, 300),
        ("int32", 3, 9),
        ("bool", 5, 1),
    ],
)
def test_a_table_of_integers_is_the_same_table_of_floats(dtype, width, most, wrap):
    x, module = RNG.integers(0, most + 1, (40, width)), nn.Linear(width, 2)
    assert fitted(module, x.astype(dtype), wrap) == fitted(module, x.astype("float32"), wrap)


@pytest.mark.parametrize("shape", [(784,), (3072,), (12 * 20,), (16,), (5, 7), (3, 4, 4)])
@pytest.mark.parametrize("most", [15, 99, 255])
def test_images_are_scaled_also_when_they_are_flattened_or_dark(shape, most):
    x = RNG.integers(0, most + 1, (40, *shape), np.uint8)
    module = nn.Sequential(nn.Flatten(), nn.Linear(x[0].size, 2))
    assert fitted(module, x) == fitted(module, x / np.float32(255))


@pytest.mark.parametrize(
    ("shape", "most", "reading"),
    [((300,), 200, "divided by 255"), ((9,), 90, "not scaled"), ((5, 7), 1, "divided by 255"), ((5, 7), 200, None)],
)
def test_a_warning_says_how_bytes_are_read_that_may_be_a_table(shape, most, reading, caplog):
    notices.forget_warnings()
    x = np.full((40, *shape), most, np.uint8)
    fitted(nn.Sequential(nn.Flatten(), nn.Linear(x[0].size, 2)), x)
    assert [reading in text and "astype" in text for text in caplog.messages] == ([True] if reading else [])


@pytest.mark.parametrize("options", [{}, {"uses_rng": False}])
def test_forward_runs_once_for_a_batch_that_it_would_refuse_halfway(options):
    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.norm, self.head = nn.BatchNorm1d(4), nn.Linear(4, 2)

        def forward(self, x, **kwargs):
            return self.head(self.norm(x), **kwargs)

    net, clean = Net(), [{"x": x, "labels": y} for x, y in as_tensors(DATA.x, DATA.y)]
    whole_numbers = [{"x": row["x"].long(), "labels": row["labels"]} for row in clean]
    for rows, wanted in (
        ([{**row, "idx": 0} for row in clean], clean),
        (whole_numbers, [{**row, "x": row["x"].float()} for row in whole_numbers]),
    ):
        models = TorchModel(net, **options), TorchModel(net)
        found, expected = (
            m.fit(m.parameters(), DataLoader(d, 10)) for m, d in zip(models, (rows, wanted), strict=True)
        )
        assert found == expected and found.params["norm.num_batches_tracked"] == 4


def test_integers_stay_indices_where_the_module_takes_them():
    class OneHot(nn.Linear):
        def forward(self, x):
            return super().forward(nn.functional.one_hot(x, 200).float().sum(1))

    x, embedding = RNG.integers(0, 200, (40, 4)), nn.EmbeddingBag(200, 2)
    assert fitted(embedding, x.astype(np.uint8)) == fitted(embedding, x)
    counts, module = np.eye(200, dtype=np.float32)[x].sum(1), OneHot(200, 2)
    plain = nn.Linear(200, 2)
    plain.load_state_dict(module.state_dict())
    assert fitted(module, x) == fitted(plain, counts)


# --------------------------------------------------------------------------------------------------------------- seeds


def partly_frozen():
    return nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.Linear(8, 2))


def first_weights(model, seed, **options):
    return rc.run_sync(fedavg.app(model, DATA, clients=1, rounds=1, lr=0.0), seed=seed, **options).final


def test_the_runs_seed_gives_a_torch_model_the_weights_that_it_gives_the_function():
    model = TorchModel(partly_frozen, momentum=0.9)
    before = model.snapshot()
    first, second = (first_weights(model, seed) for seed in (1, 2))
    assert all((first[name] != second[name]).all() for name in first)
    assert first == first_weights(partly_frozen, 1) and model.snapshot() == before


def test_the_runs_seed_reaches_packaged_models_and_those_that_a_factory_constructs():
    assert first_weights(lambda: TorchModel(partly_frozen, momentum=0.9), 2) == first_weights(partly_frozen, 2)
    model = MLP(inputs=4)
    assert first_weights(model, 1) != first_weights(model, 2) == first_weights(lambda: MLP(inputs=4), 2)


@pytest.mark.integration
def test_the_runs_seed_reaches_a_lambda_in_other_processes():
    model = TorchModel(lambda: nn.Linear(4, 2))
    assert first_weights(model, 1, engine="processes", workers=1) == first_weights(model, 1) != model.snapshot()


def test_weights_that_were_chosen_stay(caplog):
    loaded, edited = TorchModel(partly_frozen), TorchModel(partly_frozen)
    loaded.load(loaded.parameters() * 2)
    nn.init.ones_(edited.module[0].weight)
    late = [TorchModel(lambda: nn.Linear(4, width)) for width in (2, 3)]  # noqa: B023
    for model in (TorchModel(partly_frozen, seed=0), TorchModel(partly_frozen()), loaded, edited, late[0]):
        assert first_weights(model, 1) == model.snapshot()
    assert caplog.text.count("keeps its weights whatever the run's seed is") == 2


def test_parameters_are_taken_in_any_order():
    model = TorchModel(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)))
    wanted = model.parameters() * 2
    reordered = rc.Tensors({name: wanted[name] for name in reversed([*wanted])})
    assert model.fit(reordered, DATA) == model.fit(wanted, DATA)
    model.load(reordered)
    assert model.parameters() == wanted


# -------------------------------------------------------------------------------------------------------------- guards


def epoch(net, loader):
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()


def restore_last(net, loader, context):
    epoch(net, loader)
    best = copy.deepcopy(net.state_dict())
    epoch(net, loader)
    net.load_state_dict(best)


def restore_first(net, loader, context):
    best = copy.deepcopy(net.state_dict())
    epoch(net, loader)
    net.load_state_dict(best)


def assign_first(net, loader, context):
    net.load_state_dict(copy.deepcopy(net.state_dict()), assign=True)


def discard_copy(net, loader, context):
    epoch(copy.deepcopy(net), loader)


def skip(net, loader, context):
    pass


@pytest.mark.parametrize("mu", [0.0, 0.5])
@pytest.mark.parametrize("function", [restore_last, restore_first, assign_first, discard_copy, skip])
def test_early_stopping_and_skipped_rounds_are_valid_training(function, mu):
    model, plain = TorchModel(partly_frozen, train=function), TorchModel(partly_frozen)
    params = model.parameters()
    wanted = plain.fit(params, DATA, mu=mu).params if function is restore_last else params
    assert model.fit(params, DATA, mu=mu).params.allclose(wanted, atol=1e-6)


def test_a_forgotten_step_is_reported(caplog):
    model = TorchModel(partly_frozen, train=lambda net, loader, context: net(torch.ones(4)).sum().backward())
    model.fit(model.parameters(), DATA)
    assert "it has computed gradients, and no optimizer has made a step" in caplog.text


def test_a_frozen_layer_that_really_changes_is_reported(caplog):
    def overwrite(net, loader, context):
        net.load_state_dict({name: value + 1 for name, value in net.state_dict().items()})

    def decay(net, loader, context):
        net[0].weight.data.mul_(0.999)

    model = TorchModel(partly_frozen, train=overwrite)
    with pytest.raises(CallerError, match=r"'0\.weight' has changed, and requires no gradient"):
        model.fit(model.parameters(), DATA)
    model = TorchModel(partly_frozen, train=decay)
    model.fit(model.parameters(), DATA)
    assert "'0.weight' has changed, and requires no gradient" in caplog.text


# ------------------------------------------------------------------------------------------------ other kinds of task


class Detector(nn.Linear):
    def forward(self, images, targets=None):
        found = super().forward(torch.stack(images))
        return {"box": (found - targets[0]["boxes"]).square().mean()} if self.training else [{"boxes": found}]


def detection():
    items = [(torch.ones(4), {"boxes": torch.ones(1, 4)})] * 4
    return Detector(4, 4), DataLoader(items, 2, collate_fn=lambda batch: tuple(zip(*batch, strict=True)))


def gan():
    return nn.ModuleDict({"generator": nn.Linear(2, 4), "critic": nn.Linear(4, 1)}), DATA


@pytest.mark.parametrize("task", [gan, detection])
def test_a_task_that_our_loops_cannot_do_names_the_options(task):
    module, data = task()
    model = TorchModel(module)
    with pytest.raises(CallerError, match="Give TorchModel train= and evaluate="):
        model.fit(model.parameters(), data)
    model = TorchModel(module, train=skip)
    with pytest.raises(CallerError, match=r"there is train= and no evaluate=.*Give evaluate= a function"):
        model.evaluate(model.parameters(), data)


# ------------------------------------------------------------------------------------------------------------- devices


def test_one_thread_at_a_time_computes_on_apples_gpus():
    order, asked = [], threading.Event()

    def second():
        asked.set()
        with devices.exclusive(torch.device("mps")):
            order.append("second")

    thread = threading.Thread(target=second)
    with devices.exclusive(torch.device("mps")):
        thread.start()
        asked.wait()
        thread.join(0.1)
        order.append("first")
    thread.join()
    assert order == ["first", "second"]


def test_the_state_of_a_metric_is_moved_to_where_its_batches_are():
    class Moved(nn.Module):
        is_moved = False

        def cpu(self):
            self.is_moved = True
            return self

        def update(self, outputs, targets): ...

        def compute(self):
            return float(self.is_moved)

    metric = Moved()
    model = TorchModel(nn.Linear(4, 2), metrics={"moved": metric})
    assert model.evaluate(model.parameters(), DATA).metrics == {"moved": 1} and not metric.is_moved


class WithFeatures(nn.Module):
    def __init__(self, draw):
        super().__init__()
        self.register_buffer("features", draw(4, 4), persistent=False)
        self.head = nn.utils.parametrizations.weight_norm(nn.Linear(4, 2))

    def forward(self, x):
        return self.head(x @ self.features)


@pytest.mark.parametrize("draw", [torch.randn, torch.ones])
def test_random_tensors_that_the_runs_seed_does_not_reach_are_named(draw, caplog):
    first_weights(TorchModel(lambda: WithFeatures(draw)), 1)
    assert ("'features' is random, but not in state_dict()" in caplog.text) == (draw is torch.randn)


@pytest.mark.parametrize(("builder", "is_frozen"), [(fedavg, True), (fedavg, False), (allreduce, False)])
def test_a_factory_that_gives_each_role_other_weights_is_named_if_nothing_replaces_them(builder, is_frozen, caplog):
    rng = np.random.default_rng(0)

    def make():
        net = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
        net[0].weight = nn.Parameter(torch.tensor(rng.normal(size=(4, 4))).float(), requires_grad=not is_frozen)
        return net

    notices.forget_warnings()
    rc.run_sync(builder.app(make, [DATA] * 3, rounds=1), engine="sim")
    assert caplog.text.count("other values of '0.weight'") == (is_frozen or builder is allreduce)


def with_random_rows(rng):
    table = np.ones((2000, 100), np.float32)
    table[70:90] = rng.normal(size=(20, 100))
    return torch.tensor(table)


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
@pytest.mark.parametrize(
    "draw",
    [
        with_random_rows,
        lambda rng: torch.tensor(1j * rng.normal(size=20)),
        lambda rng: torch.tensor(rng.normal(size=(800, 800))).bfloat16().T,
        lambda rng: [np.matrix(rng.normal(size=(size, size))) for size in (2, 3)],
        lambda rng: {word: rng.normal(size=3) for word in range(500)},
        lambda rng: torch.tensor(np.where(rng.random(100) < 0.5, 0, -np.inf)),
    ],
    ids=["rows", "complex", "large", "matrices", "many", "mask"],
)
def test_constants_of_any_kind_that_differ_between_roles_are_named(draw, caplog):
    rng = np.random.default_rng(0)

    def make():
        net = nn.Linear(4, 2)
        net.constant = draw(rng)
        return net

    notices.forget_warnings()
    rc.run_sync(fedavg.app(make, [DATA] * 2, rounds=1), engine="sim")
    assert caplog.text.count("other values of 'constant'") == 1
