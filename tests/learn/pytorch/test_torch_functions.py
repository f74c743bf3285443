"""Functions of the user's own that train and test: what they are given, and what is made of what they return."""

from __future__ import annotations

import functools
import random
import traceback
from typing import Any

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, TorchModel, TrainingContext, gradient_at, train
from rolecall.learn.data.items import dataset_of

from .test_torch_model import blobs, dropping, normalising, plain

torch = pytest.importorskip("torch")
nn = torch.nn
DataLoader = torch.utils.data.DataLoader


def loop(module: Any, loader: Any, context: TrainingContext) -> float:
    """Train as our own loop does."""
    optimizer = torch.optim.SGD(module.parameters(), lr=context.lr)
    losses: list[float] = []
    for _ in range(context.epochs):
        losses = []
        for x, y in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(module(x), y)
            loss.backward()
            optimizer.step()
            losses += [loss.item()] * len(x)
    return sum(losses) / len(losses)


# ---------------------------------------------------------------- as in the quickstart of Flower, unchanged


def flower_train(net: Any, trainloader: Any, epochs: int, device: Any) -> float:
    """Train the model on the training set."""
    net.to(device)  # move model to GPU if available
    criterion = torch.nn.CrossEntropyLoss().to(device)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    net.train()
    running_loss = 0.0
    for _ in range(epochs):
        for images, labels in trainloader:
            optimizer.zero_grad()
            loss = criterion(net(images.to(device)), labels.to(device))
            loss.backward()
            optimizer.step()
            running_loss += loss.item()
    return running_loss / len(trainloader)


def flower_test(net: Any, testloader: Any, device: Any) -> tuple[float, float]:
    """Validate the model on the test set."""
    net.to(device)
    criterion = torch.nn.CrossEntropyLoss()
    correct, loss = 0, 0.0
    with torch.no_grad():
        for images, labels in testloader:
            outputs = net(images.to(device))
            loss += criterion(outputs, labels.to(device)).item()
            correct += (torch.max(outputs.data, 1)[1] == labels.to(device)).sum().item()
    return loss / len(testloader), correct / len(testloader.dataset)


def test_functions_of_flowers_quickstart_work_as_they_are() -> None:
    model = TorchModel(
        plain,
        train=lambda net, loader, context: flower_train(net, loader, context.epochs, context.device),
        evaluate=lambda net, loader, context: flower_test(net, loader, context.device),
    )
    update = model.fit(model.parameters(), blobs(), epochs=10)
    before, after = (model.evaluate(params, blobs()) for params in (model.parameters(), update.params))
    assert after.accuracy > 0.9 > before.accuracy and after.loss < before.loss and update.loss is not None


@pytest.mark.parametrize("module", [plain, dropping, normalising])
@pytest.mark.parametrize("how", [{"epochs": 3}, {"steps": 4}, {"steps": range(3, 9)}])
def test_the_same_loop_gives_the_same_bits_as_ours(module: Any, how: dict[str, Any]) -> None:
    ours, own = TorchModel(module), TorchModel(module, train=loop)
    settings = {**how, "batch_size": 16, "lr": 0.05, "seed": 4}
    for samples in (90, 81):  # the last batch has one sample, which goes to the one before
        first, second = (train(model, ours.parameters(), blobs(samples), **settings).update for model in (ours, own))
        if module is not dropping or "epochs" in how:  # batches that are counted draw from a stream each
            assert first.params == second.params
        assert first.samples == second.samples


def test_what_a_function_is_given() -> None:
    seen: list[Any] = []

    def look(module: Any, loader: Any, context: TrainingContext) -> None:
        x, y = next(iter(loader))
        seen.append((context, module.training, type(x), len(x), len(loader), len(loader.dataset), loader.batch_size))
        assert isinstance(loader, DataLoader) and x.dtype == torch.float64 and y.dtype == torch.int64
        assert loader.dataset[3][0].shape == (4,)
        nn.init.ones_(next(module.parameters()))

    model = TorchModel(lambda: plain().double(), train=look, evaluate=lambda *given: {"accuracy": look(*given) or 0.5})
    update = train(model, model.parameters(), blobs(), epochs=2, batch_size=20, lr=0.3, seed=9, round=7).update
    score = model.evaluate(model.parameters(), blobs(10))
    assert (update.loss, update.metrics, update.samples) == (None, {}, 90)
    assert (score.accuracy, score.samples, np.isnan(score.loss)) == (0.5, 10, True)
    (first, *training), (second, *testing) = seen
    assert first == TrainingContext(7, 2, 20, 0.3, 9, torch.device("cpu"), "")
    assert training == [True, torch.Tensor, 20, 5, 90, 20]
    assert second.round == 0 and testing == [False, torch.Tensor, 10, 1, 10, 250]


@pytest.mark.parametrize(
    ("returned", "loss", "metrics"),
    [
        (None, None, {}),
        (torch.tensor(0.5), 0.5, {}),
        ((0.5, 0.9), 0.5, {"accuracy": 0.9}),
        ({"loss": 0.5, "f1": np.float32(0.25)}, 0.5, {"f1": 0.25}),
    ],
)
def test_what_a_function_returns(returned: Any, loss: float | None, metrics: dict[str, float]) -> None:
    model = TorchModel(plain, train=lambda *_: returned)
    update = model.fit(model.parameters(), blobs(), lr=0.0)
    assert (update.loss, update.metrics) == (loss, metrics)


def test_a_function_that_trains_another_module_is_told_so() -> None:
    """As scripts do that make their model and its optimizer at the top."""
    module = plain()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)

    def epoch(net: Any, loader: Any, context: TrainingContext) -> None:
        for x, y in loader:
            nn.functional.cross_entropy(net(x), y).backward()
            optimizer.step()

    model = TorchModel(module, train=epoch)
    with pytest.raises(CallerError, match=r"train= has changed no parameter .* create the optimizer there"):
        model.fit(model.parameters(), blobs())


@pytest.mark.parametrize("returned", ["well", {"loss": [1, 2]}, {1: 2.0}, (1, 2, 3)])
def test_what_is_no_metric_is_refused(returned: Any) -> None:
    model = TorchModel(plain, train=lambda *_: returned)
    with pytest.raises(CallerError, match=r"the function train= returned.*Return a dict of numbers, \(loss, accuracy"):
        model.fit(model.parameters(), blobs())


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"train": loop, "optimizer": "adam"}, "optimizer= has no effect beside train="),
        ({"train": loop, "momentum": 0.9}, "momentum= has no effect beside train="),
        ({"train": loop, "evaluate": loop, "loss": "mse"}, "loss= has no effect beside evaluate="),
        ({"train": "loop"}, "train: found a str. Give a function of"),
        ({"train": flower_train}, "missing a required argument: 'device'. Wrap it: train=lambda module, loader"),
    ],
)
def test_options_without_effect_are_refused(options: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        TorchModel(plain, **options)


class Noisy(torch.utils.data.Dataset):  # type: ignore[misc,name-defined]
    """Adds noise to its samples, from whatever generator is at hand."""

    def __init__(self, draw: Any) -> None:
        self.draw, self.data = draw, blobs(30)

    def __len__(self) -> int:
        return 30

    def __getitem__(self, index: int) -> Any:
        return {"image": torch.tensor(self.data.x[index]) + self.draw(), "label": int(self.data.y[index])}


def by_name(module: Any, loader: Any, context: TrainingContext) -> dict[str, float]:
    optimizer, sizes = torch.optim.SGD(module.parameters(), lr=context.lr), []
    for batch in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(batch["image"]), batch["label"]).backward()
        optimizer.step()
        sizes.append(len(batch["label"]))
    return {"largest": max(sizes), "batch_size": context.batch_size, "workers": loader.num_workers}


@pytest.mark.integration
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("draw", [random.random, lambda: torch.rand(())])
def test_a_loader_of_ones_own_keeps_its_batches_and_its_draws_come_from_the_seed(draw: Any, workers: int) -> None:
    data = dataset_of(DataLoader(Noisy(draw), batch_size=7, num_workers=workers))
    model = TorchModel(plain, train=by_name)
    fit = functools.partial(model.fit, model.parameters(), data)
    first, again, other = fit(seed=1), fit(seed=1), fit(seed=2)
    assert first.params == again.params != other.params
    assert first.metrics == {"largest": 7, "batch_size": 7, "workers": workers}


def test_the_proximal_term_holds_a_loop_of_ones_own() -> None:
    ours, own = TorchModel(plain), TorchModel(plain, train=loop)
    first, second = (
        model.fit_proximal(ours.parameters(), blobs(), mu=0.5, epochs=3, seed=1).params for model in (ours, own)
    )
    assert first.allclose(second, atol=1e-6)
    assert first.distance(ours.parameters()) < ours.fit(ours.parameters(), blobs(), epochs=3, seed=1).params.distance(
        ours.parameters()
    )


class Twice(torch.optim.SGD):  # type: ignore[misc,name-defined]
    """Calls the step of its base, as many optimizers of users do."""

    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


def in_parts(module: Any, loader: Any, context: TrainingContext) -> None:
    """Compute each gradient in four parts."""
    optimizer = Twice(module.parameters(), lr=context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        for xs, ys in zip(x.chunk(4), y.chunk(4), strict=True):
            (nn.functional.cross_entropy(module(xs), ys) * len(xs) / len(x)).backward()
        optimizer.step()


def by_closure(module: Any, loader: Any, context: TrainingContext) -> None:
    """Have the optimizer ask for gradients, as PyTorch Lightning does."""
    optimizer = Twice(module.parameters(), lr=context.lr)
    for x, y in loader:

        def closure(x: Any = x, y: Any = y) -> Any:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(module(x), y)
            loss.backward()
            return loss

        optimizer.step(closure)


def by_two(module: Any, loader: Any, context: TrainingContext) -> None:
    """Have an optimizer for each layer."""
    optimizers = [torch.optim.SGD(module[at].parameters(), lr=context.lr) for at in (0, 2)]
    for x, y in loader:
        module.zero_grad()
        nn.functional.cross_entropy(module(x), y).backward()
        for optimizer in optimizers:
            optimizer.step()


@pytest.mark.parametrize("own", [in_parts, by_closure, by_two])
def test_what_an_architecture_adds_is_added_once_a_step(own: Any) -> None:
    torch.optim.SGD([torch.zeros(1)], lr=0.1)  # from now on torch tells of the steps of a base, too
    ours = TorchModel(plain)
    params = ours.parameters()
    settings: dict[str, Any] = {"batch_size": 16, "mu": 0.5, "control": params * 0 + 0.1}
    first, second = (train(model, params, blobs(), **settings) for model in (ours, TorchModel(plain, train=own)))
    assert first.update.params.allclose(second.update.params, atol=1e-6)
    assert first.update.extra.allclose(second.update.extra, atol=1e-6)
    assert first.steps == second.steps == 6


@pytest.mark.parametrize("by_hand", [0.1, 0])
@pytest.mark.parametrize("correction", ["mu", "control", None])
def test_a_layer_that_is_updated_by_hand_and_not_corrected_is_named(correction, by_hand, caplog):
    def partly_by_hand(module, loader, context):
        first, *others = module.parameters()
        optimizer = torch.optim.SGD(others, lr=context.lr)
        for x, y in loader:
            module.zero_grad()
            nn.functional.cross_entropy(module(x), y).backward()
            optimizer.step()
            first.data -= by_hand * first.grad

    forget_warnings()
    model = TorchModel(plain, train=partly_by_hand)
    params = model.parameters()
    train(model, params, blobs(), **{"mu": {"mu": 0.5}, "control": {"control": params * 0}, None: {}}[correction])
    is_named = f"changes {next(iter(params))!r} without an optimizer" in caplog.text
    assert is_named == bool(correction and by_hand)


def test_steps_that_nothing_can_be_added_to_are_an_error() -> None:
    def by_hand(module: Any, loader: Any, context: TrainingContext) -> None:
        for x, y in loader:
            for parameter in module.parameters():
                parameter.grad = None
            nn.functional.cross_entropy(module(x), y).backward()
            with torch.no_grad():
                for parameter in module.parameters():
                    parameter -= context.lr * parameter.grad

    model = TorchModel(plain, train=by_hand)
    assert train(model, model.parameters(), blobs()).steps is None
    with pytest.raises(CallerError, match=r"train= made no step of a torch optimizer.*one of torch\.optim"):
        model.fit_proximal(model.parameters(), blobs(), mu=0.5)


def test_sparse_gradients_are_held_near_too() -> None:
    data = ArrayDataset(np.arange(60).reshape(20, 3) % 7, np.arange(20) % 3)
    found = []
    for sparse in (True, False):
        net = nn.Sequential(nn.Embedding(9, 4, sparse=sparse), nn.Flatten(), nn.Linear(12, 3))
        model = TorchModel(functools.partial(lambda net: net, net), train=loop)
        found.append(model.fit_proximal(TorchModel(net).parameters() * 0 + 0.5, data, mu=0.5, epochs=2).params)
    assert found[0].allclose(found[1], atol=1e-6)


def test_a_learning_rate_of_0_gives_a_gradient_of_0() -> None:
    model = TorchModel(plain, train=loop)
    gradient = gradient_at(model, model.parameters(), blobs(), step=0, batch_size=16, lr=0.0, seed=1)
    assert gradient.values == model.parameters() * 0


def test_layers_that_a_function_freezes_are_free_again_in_the_next_round() -> None:
    def gradual(module: Any, loader: Any, context: TrainingContext) -> None:
        if context.round == 1:
            module[0].requires_grad_(False)
        loop(module, loader, context)

    model = TorchModel(plain, train=gradual)
    params = model.parameters()
    first, second = (train(model, params, blobs(), round=round).update.params for round in (1, 2))
    name = next(iter(params))
    assert (first[name] == params[name]).all() and (second[name] != params[name]).any()


def test_one_sample_for_each_label() -> None:
    """An error of torch within the function is the user's, as it is."""
    model = TorchModel(plain, train=loop)
    with pytest.raises(IndexError, match="Target 7 is out of bounds"):
        model.fit(model.parameters(), ArrayDataset(np.ones((3, 4), np.float32), np.full(3, 7)))


def test_a_function_finds_the_classes_of_the_data_set_and_the_targets_of_its_share() -> None:
    data: Any = torch.utils.data.TensorDataset(torch.zeros(6, 2), torch.arange(6) % 2)
    data.classes, data.targets, data.mean = ["cat", "dog"], [0, 1] * 3, torch.zeros(6)

    def counts(module: nn.Module, loader: Any, context: Any) -> dict[str, int]:
        loader.dataset.augment = True
        assert loader.dataset.dataset.augment and not hasattr(data, "augment")  # other clients share `data`
        assert len(loader.dataset.mean) == 6
        return {"classes": len(loader.dataset.classes), "dogs": sum(loader.dataset.targets)}

    model = TorchModel(nn.Linear(2, 2), evaluate=counts)
    score = model.evaluate(model.parameters(), torch.utils.data.Subset(data, [0, 1, 2]))
    assert score.metrics == {"classes": 2, "dogs": 1}


def test_a_typo_in_a_function_is_shown_without_the_frames_of_the_runtime(caplog: pytest.LogCaptureFixture) -> None:
    model = TorchModel(nn.Linear(2, 2), train=lambda module, loader, context: module.wieght)
    with pytest.raises(rc.errors.ApplicationFailed) as raised:
        rc.run_sync(fedavg.app(model, "digits", clients=2, rounds=1))
    for shown in caplog.text, "".join(traceback.format_exception(raised.value)):
        assert "module.wieght" in shown and shown.count("  File ") <= 4


def test_a_curve_of_numbers_without_a_round_and_a_share_of_two_samples_say_what_is_wrong() -> None:
    data = torch.utils.data.TensorDataset(torch.zeros(4, 2), torch.arange(4) % 2)
    with pytest.raises(rc.errors.ApplicationFailed, match="one sample for this client to train on, beside 1 held out"):
        rc.run_sync(fedavg.app(nn.BatchNorm1d(2), data, clients=2, rounds=1))
    with pytest.raises(rc.errors.CallerError, match="'trained' was never logged together with 'failures'"):
        rc.run_sync(fedavg.app(nn.Linear(2, 2), data, clients=2, rounds=1)).curve("trained", over="failures")


@pytest.mark.integration
def test_loader_workers_draw_other_numbers_in_each_step() -> None:
    def first(module: Any, loader: Any, context: TrainingContext) -> float:
        return next(iter(loader))["image"].sum().item()

    model = TorchModel(plain, train=first)
    data = DataLoader(Noisy(random.random), batch_size=30, num_workers=1)
    drawn = [train(model, model.parameters(), data, steps=range(at, at + 1), lr=0).update.loss for at in (0, 1, 0)]
    assert drawn[0] == drawn[2] != drawn[1]


def draw_from_torch():
    return torch.rand(())


@pytest.mark.integration
def test_loader_workers_start_as_the_loader_says_and_are_forked_otherwise():
    methods = []

    def train_and_note(module, loader, context):
        methods.append(loader.multiprocessing_context.get_start_method())
        return by_name(module, loader, context)

    model, found = TorchModel(plain, train=train_and_note), []
    for method in None, "spawn":
        data = DataLoader(Noisy(draw_from_torch), batch_size=7, num_workers=1, multiprocessing_context=method)
        found.append(model.fit(model.parameters(), dataset_of(data), seed=1).params)
    assert methods == ["fork", "spawn"] and found[0] == found[1]


def test_an_optimizer_whose_state_is_lost_after_each_step_is_reported(caplog: Any) -> None:
    def with_momentum(module: Any, loader: Any, context: TrainingContext) -> None:
        for x, y in loader:
            nn.functional.cross_entropy(module(x), y).backward()
        torch.optim.SGD(module.parameters(), context.lr, momentum=0.9).step()

    from rolecall.core.notices import forget_warnings

    forget_warnings()
    for function, steps, is_reported in (
        (loop, range(1), False),
        (with_momentum, None, False),
        (with_momentum, range(1), True),
    ):
        model = TorchModel(plain, train=function)
        train(model, model.parameters(), blobs(30), steps=steps)
        assert ("loses its state" in caplog.text) == is_reported
