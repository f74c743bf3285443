"""A client whose code shares a variable with the others keeps its turn until its training or test has ended."""

from __future__ import annotations

import threading
import time
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg, gossip
from rolecall.learn import Objective, TorchModel
from rolecall.learn.pytorch.shared_state import find_shared_state

shared = {}


def run(engine, objective=None, module=nn.Linear, **functions):
    torch.manual_seed(0)
    data = [TensorDataset(torch.randn(32, 6), torch.randint(0, 3, (32,))) for _ in range(3)]
    model = TorchModel(module(6, 3), **functions)
    app = fedavg.app(model, data, test=data[0], rounds=2, batch_size=8, objective=objective)
    return rc.run_sync(app, engine=engine, seed=1)


def make_offsets(client):
    return torch.tensor([1.0, 2, 3]) * int(client[-1])


class Calibrated(Objective):
    def on_start(self, net, context):
        self.offsets = make_offsets(context.client).to(context.device)

    def penalty(self, net, inputs, outputs, context):
        time.sleep(0.01)  # long enough for another client to want its turn
        return cross_entropy(outputs + self.offsets, context.targets)


def train(net, loader, context):
    shared["offsets"] = make_offsets(context.client).to(context.device)
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for inputs, targets in loader:
        time.sleep(0.01)
        optimizer.zero_grad()
        cross_entropy(net(inputs) + shared["offsets"], targets).backward()
        optimizer.step()


def loss(outputs, targets):
    shared["targets"] = targets
    time.sleep(0.01)
    return cross_entropy(outputs, shared["targets"])


class Centered(nn.Linear):
    def forward(self, inputs):
        shared["mean"] = inputs.mean(0)
        time.sleep(0.01)
        return super().forward(inputs - shared["mean"])


class Momentum(torch.optim.SGD):
    """Keeps its buffers where no scan of the code finds them."""

    buffers = {}

    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        self.buffers.clear()

    def step(self):
        time.sleep(0.01)
        for number, parameter in enumerate(self.param_groups[0]["params"]):
            parameter.grad = self.buffers[number] = parameter.grad + 0.9 * self.buffers.get(number, 0)
        super().step()


CODE = {"objective": Calibrated(), "train": train, "loss": loss, "module": Centered, "optimizer": Momentum}


@pytest.mark.sample(6)
@pytest.mark.parametrize(
    ("name", "uses_rng"), [*((name, None) for name in CODE if name != "optimizer"), *((name, True) for name in CODE)]
)
def test_threads_give_the_model_of_one_client_after_the_other(name, uses_rng):
    options = {name: CODE[name], "uses_rng": uses_rng}
    assert run("local", **options).final.distance(run("sim", **options).final) < 1e-6


class Stopper:
    def __call__(self, value):
        self.best = value


class Schedule:
    lr = 0.1


stopper, scaler = Stopper(), torch.amp.GradScaler("cpu")


def call_stopper(net, loader, context):
    stopper(1.0)


def assign_class_attribute(net, loader, context):
    Schedule.lr *= 0.5


def update_scaler(net, loader, context):
    scaler.update()


def fill_keyword_default(net, loader, context, *, seen=[]):  # noqa: B006
    seen.append(context.round)


def write_through_view(net, loader, context):
    WEIGHTS.t().add_(1)


helpers = SimpleNamespace(stop=partial(stopper, 1.0))


def call_partial(net, loader, context):
    helpers.stop()


@pytest.mark.parametrize(
    "function",
    [call_partial, call_stopper, assign_class_attribute, update_scaler, fill_keyword_default, write_through_view],
)
def test_indirect_writes_are_found(function):
    assert find_shared_state(function) is not None


def assign_item(key, value, shared={}):  # noqa: B006
    shared[key] = value


def assign_computed_item(key, value, shared={}):  # noqa: B006
    shared[key + value] = 1 + value


def assign_constant(key, shared={}):  # noqa: B006
    shared[key] = 1


def call_in_argument(value, shared={}):  # noqa: B006
    return max(value, shared.pop(value))


def assign_chosen_item(key, value, shared={}):  # noqa: B006
    shared[key if value else 0] = value


def change_chosen_item(key, value, shared={}):  # noqa: B006
    return max(value, shared[key if value else key or 0].add_(1))


def assign_at_shared_key(own, shared=3):
    own[shared] = 1


def pass_to_own_write(own, value, shared=3):
    own.add_(value, shared)


def test_a_write_is_found_for_the_right_one_of_two_adjacent_variables():
    writing = assign_item, assign_computed_item, assign_constant, call_in_argument
    for function in *writing, assign_chosen_item, change_chosen_item:
        assert "writes to `shared" in find_shared_state(function)
    assert find_shared_state(assign_at_shared_key, pass_to_own_write) is None


def test_training_and_tests_with_frozen_layers_do_not_wait_for_each_other():
    def evaluate(net, loader, context):
        time.sleep(0.02)
        return {"loss": 0.0}

    net = nn.Sequential(nn.Linear(6, 6).requires_grad_(False), nn.Linear(6, 3))
    # A lone sample in a last batch makes a client try the module while it trains.
    data = [TensorDataset(torch.zeros(size, 6), torch.zeros(size, dtype=torch.long)) for size in (*[320] * 5, 321)]
    model = TorchModel(net, evaluate=evaluate, uses_rng=True)
    app = gossip.app(model, data, test=data[0], objective=Calibrated(), rounds=2, test_every=1, local_steps=10)
    assert rc.run_sync(app, seed=7).last("round") == 2


def evaluate(net, loader, context):
    shared["seen"] = 0
    for _, targets in loader:
        time.sleep(0.03)
        shared["seen"] += len(targets)
    return {"seen": shared["seen"]}


def test_each_test_counts_only_its_own_samples():
    data = [TensorDataset(torch.zeros(3000, 6), torch.zeros(3000, dtype=torch.long)) for _ in range(3)]
    app = fedavg.app(TorchModel(nn.Linear(6, 3), evaluate=evaluate), data, rounds=1, batch_size=100)
    assert rc.run_sync(app, seed=1).last("client_seen") == rc.run_sync(app, engine="sim", seed=1).last("client_seen")


WEIGHTS, settings, logged = torch.ones(3), SimpleNamespace(lambda_=0.1), []


def read_only(outputs, targets):
    logged.append(len(targets))
    one_hot = WEIGHTS.new_zeros(outputs.shape).scatter_(1, targets[:, None], 1)
    return settings.lambda_ * cross_entropy(outputs + WEIGHTS.add(1e-8).log(), one_hot)


def test_loss_that_only_reads_and_logs_runs_in_parallel():
    assert find_shared_state(read_only, only_writes=True) is None


def test_hook_does_not_make_other_clients_wait_for_a_whole_training():
    finished, began = threading.Event(), threading.Event()

    def train(net, loader, context):
        if context.client == "client1":
            began.set()
            while not finished.wait(0.01):
                next(iter(loader))
        else:
            while not began.wait(0.01):
                next(iter(loader))
            finished.set()

    def make_module(*sizes):
        net = nn.Linear(*sizes)
        net.register_forward_hook(lambda layer, inputs, outputs: outputs * 2)
        return net

    assert run("local", module=make_module, train=train).last("round") == 2


def test_model_that_calls_another_does_not_wait_for_a_test_that_waits_for_it():
    teacher = TorchModel(nn.Linear(6, 3), uses_rng=True)
    weights = teacher.parameters()

    def train(net, loader, context):
        for inputs, _ in loader:
            time.sleep(0.005)
            teacher.predict(weights, inputs.numpy())

    net = nn.Sequential(nn.Linear(6, 6).requires_grad_(False), nn.Linear(6, 3))
    data = [TensorDataset(torch.zeros(320, 6), torch.zeros(320, dtype=torch.long)) for _ in range(6)]
    model = TorchModel(net, train=train, evaluate=evaluate)
    app = gossip.app(model, data, test=data[0], rounds=4, test_every=1, local_steps=10)
    assert rc.run_sync(app, seed=7).last("round") == 4
