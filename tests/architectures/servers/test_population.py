"""Time and memory follow the clients that train: shown by counting modules, updates and reads, never by timing."""

from __future__ import annotations

import asyncio
import gc
import itertools
import logging
import re
import threading
import weakref

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg, fedprox, scaffold
from rolecall.architectures.base import CollectiveAggregator, Coordinator, Trainer
from rolecall.learn import ArrayDataset, Median, TorchModel, Update, WeightedMean

X = np.random.default_rng(0).standard_normal((6_000, 4), dtype=np.float32)
DATA = ArrayDataset(X, (X[:, 0] > 0).astype(np.int64))
TEST = DATA.subset(range(50))
MODULES = weakref.WeakSet()


class Net(nn.Module):
    made = 0

    def __init__(self, width=4):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 2))
        Net.made += 1
        MODULES.add(self)

    def __setstate__(self, state):
        super().__setstate__(state)
        MODULES.add(self)

    def forward(self, x):
        return self.layers(x)


def make_model():
    return TorchModel(Net, optimizer=lambda parameters, lr: torch.optim.SGD(parameters, lr), seed=1)


def make_recurrent():
    net = Net()
    net.unused = nn.LSTM(2, 2)
    return net


def read(index):
    return DATA.subset(range(index * 3, index * 3 + 3 + index % 4))


def with_threads(app, threads=2):
    return rc.App(
        **{name: getattr(app, name) for name in app.__struct_fields__}
        | {"limits": rc.config.Limits(compute_threads=threads)}
    )


MODELS = {
    "module": lambda: Net(),
    "class": lambda: Net,
    "recurrent": lambda: make_recurrent,
    "function": lambda: lambda: Net(),
    "TorchModel": lambda: TorchModel(Net(), momentum=0.9),
    "TorchModel of a class": lambda: TorchModel(Net, loss=nn.CrossEntropyLoss()),
    "class in a spec": lambda: rc.ElementSpec(TorchModel, options={"module": Net}),
    "factory in a spec": lambda: rc.ElementSpec(factory=make_model),
}


# ------------------------------------------------------------------------------------------------------------- models


@pytest.mark.sample(9)
@pytest.mark.parametrize("engine", ["local", "sim"])
@pytest.mark.parametrize("given", MODELS)
def test_clients_share_one_model(given, engine):
    gc.collect()
    before, made, alive = len(MODULES), Net.made, []

    def count(record):
        if "accuracy" in getattr(record, "values", ()):
            gc.collect()
            alive.append(len(MODULES) - before)

    app = with_threads(fedavg.app(MODELS[given](), read, test=TEST, clients=40, rounds=1))
    rc.run_sync(app, engine=engine, observers=[count], seed=1)
    assert alive[0] <= 7  # the user's, the run's, the template, and a working copy for each thread
    assert Net.made - made <= 6


def test_a_factory_that_returns_different_models_is_called_for_each():
    widths, seen = itertools.count(1), []

    class Reporting(Trainer):
        async def fitted(self, params, step, seed):
            seen.append(float(self.model.parameters()["layers.2.bias"][0]))
            return await super().fitted(params, step, seed)

    def make():
        net = Net()
        nn.init.constant_(net.layers[2].bias, next(widths))
        return net

    rc.run_sync(fedavg.app(make, read, test=TEST, clients=8, rounds=1, trainer=Reporting), seed=1)
    assert len(set(seen)) == 8


def test_state_in_the_closure_of_a_factory_stays_with_its_client():
    calls = []

    def make():
        own = []
        calls.append(own)

        def optimizer(parameters, lr):
            own.append(lr)
            return torch.optim.SGD(parameters, lr)

        return TorchModel(Net, optimizer=optimizer, seed=1)

    rc.run_sync(fedavg.app(make, read, test=TEST, clients=8, rounds=2, lr=0.5), seed=1)
    assert sorted(own.count(0.5) for own in calls) == [0] + [2] * 8


def test_a_replica_is_changed_alone():
    model = TorchModel(Net, seed=1)
    first = model.parameters()
    loaded, written = model.replicate(), model.replicate()
    loaded.load(first * 2)
    with torch.no_grad():
        written.module.layers[0].bias.zero_()
    assert loaded.parameters() == loaded.snapshot() == rc.Tensors(loaded.module.state_dict()) == first * 2
    assert not written.parameters()["layers.0.bias"].any()
    assert model.parameters() == rc.Tensors(model.module.state_dict()) == first


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_finished_run_frees_its_models_without_a_collection(engine):
    gc.collect()
    gc.disable()
    try:
        before = len(MODULES)
        history = rc.run_sync(fedavg.app(Net, read, test=TEST, clients=6, rounds=2), engine=engine, seed=1)
        assert history.status == "ok" and len(MODULES) == before
        final = weakref.ref(history.final)
        del history
        assert final() is None
    finally:
        gc.enable()


# ---------------------------------------------------------------------------------------------------- dormant clients


class Eager(Trainer):
    activate_on_call = False


def trained_clients(history):
    return {int(metric.role.home[6:]) - 1 for metric in history.metrics if "trained" in metric.values}


@pytest.mark.parametrize(("engine", "clients"), [("local", 60), ("local", 1_500), ("sim", 60)])
def test_only_the_first_client_and_those_that_train_read_their_data(engine, clients, caplog):
    indices = []

    def counted(index):
        indices.append(index)
        return read(index)

    app = fedavg.app(Net, counted, test=TEST, clients=clients, fraction=3 / clients, rounds=2)
    history = rc.run_sync(app, engine=engine, seed=1)
    assert sorted(indices) == sorted({0, *trained_clients(history)})
    assert len(history.states) == clients + 2 and history.states[f"client{clients}/trainer"].memory is None
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_large_population_gives_the_digest_of_a_small_application(tmp_path):
    def run(rounds, **options):
        model = TorchModel(Net, optimizer="adam", seed=1)
        app = fedavg.app(model, DATA, test=TEST, clients=1_200, fraction=0.01, rounds=rounds, keep_optimizer=True)
        return rc.run_sync(app, seed=1, **options)

    whole = run(4)
    fields = {name: getattr(whole.app, name) for name in whole.app.__struct_fields__}
    written_out = rc.App(**fields | {"roles": dict(whole.app.roles)})
    assert written_out.roles["client1200"]["trainer"].elements["data"].options["index"] == 1_199
    assert rc.run_sync(written_out).digest == whole.digest
    run(2, checkpoints=tmp_path)
    assert run(4, checkpoints=tmp_path, resume="last").digest == whole.digest


@pytest.mark.integration
def test_dormant_clients_give_the_digest_of_eager_ones_on_every_engine():
    net = Net()

    def run(engine, trainer=None):
        app = fedavg.app(net, read, test=TEST, clients=12, fraction=0.25, rounds=3, trainer=trainer)
        return rc.run_sync(app, engine=engine, seed=1).digest

    assert run("local", Eager) == run("local") == run("sim") == run("processes")


def unreadable_fourth(index):
    if index == 3:
        raise FileNotFoundError("site4.csv")
    return read(index)


@pytest.mark.parametrize("engine", ["local", "sim", "processes"])
def test_a_client_that_cannot_load_its_data_ends_the_run(engine, caplog):
    app = fedavg.app(Net, unreadable_fourth, test=TEST, clients=6, rounds=1)
    with pytest.raises(rc.errors.ElementError, match=r"client4/trainer.*site4\.csv"):
        rc.run_sync(app, engine=engine, seed=1)
    blamed = {name for record in caplog.records for name in re.findall(r"client\d", record.getMessage())}
    assert blamed <= {"client4"}


def test_an_error_that_all_clients_share_shows_before_the_first_round():
    records = []
    app = fedavg.app(Net, lambda index: 1 / 0, test=TEST, clients=5_000, fraction=0.001)
    with pytest.raises(rc.errors.ElementError, match="ZeroDivisionError"):
        rc.run_sync(app, observers=[records.append])
    assert not any(hasattr(record, "values") for record in records)


def test_a_trainer_with_a_setup_of_its_own_starts_with_the_run():
    sizes = []

    class Prepared(Trainer):
        async def setup(self):
            sizes.append(len(self.data))

    rc.run_sync(fedavg.app(Net, read, test=TEST, clients=20, fraction=0.05, rounds=1, trainer=Prepared), seed=1)
    assert len(sizes) == 20


# -------------------------------------------------------------------------------------------------------- aggregation

UPDATES = weakref.WeakSet()
LIVE = []


class Counted(Trainer):
    async def fitted(self, params, step, seed):
        update = await super().fitted(params, step, seed)
        UPDATES.add(update.params)
        LIVE.append(len(UPDATES))
        return update


class Collecting(CollectiveAggregator):
    async def aggregate(self, updates, params):
        self.log(received=len(updates))
        return await super().aggregate(updates, params)


class Watching(Coordinator):
    async def merged(self, sent, params):
        self.log(received=sum(len(update.params) > 0 for update in sent.values()))
        return await super().merged(sent, params)


@pytest.mark.sample(2)
@pytest.mark.parametrize("width", [4, 200_000], ids=["added on the loop", "added in a thread"])
def test_updates_are_released_as_they_arrive(width, monkeypatch):
    monkeypatch.setattr("rolecall.runtime.hosting.short_calls.SLICE_S", 0.0)  # short jobs arrive a slice at a time
    LIVE.clear()
    app = fedavg.app(lambda: Net(width), read, test=TEST, clients=30, rounds=2, trainer=Counted)
    rc.run_sync(with_threads(app, 1), seed=1)
    assert len(LIVE) == 60 and max(LIVE) <= 6


@pytest.mark.sample(3)
@pytest.mark.parametrize("weighting", ["samples", "equal", "loss"])
def test_streaming_changes_neither_result_nor_virtual_time(weighting):
    def run(**options):
        app = fedavg.app(Net, read, test=TEST, clients=7, rounds=2, rule=WeightedMean(weighting), **options)
        nodes = {key: rc.NodeSpec(device="phone") for key in app.nodes}
        fields = {name: getattr(app, name) for name in app.__struct_fields__}
        return rc.run_sync(rc.App(**fields | {"nodes": nodes}), engine="sim", seed=1)

    streamed, collected = run(), run(aggregator=Collecting)
    assert collected.last("received") == 7
    assert streamed.digest == collected.digest
    assert streamed.metrics[-1].time_s == collected.metrics[-1].time_s


def test_an_overridden_hook_and_a_robust_rule_get_all_updates():
    app = fedavg.app(Net, read, test=TEST, clients=5, rounds=1)
    assert rc.run_sync(rc.replace(app, "server/coordinator", Watching), seed=1).last("received") == 5
    LIVE.clear()
    rc.run_sync(fedavg.app(Net, read, test=TEST, clients=5, rounds=1, rule=Median(), trainer=Counted), seed=1)
    assert max(LIVE) == 5


def test_a_straggler_holds_no_other_client_back():
    done, others_done = [], asyncio.Event()

    class FirstIsLast(Trainer):
        async def fitted(self, params, step, seed):
            if self.id.home == "client1":
                await others_done.wait()
            update = await super().fitted(params, step, seed)
            done.append(self.id.home)
            if len(done) == 19:
                others_done.set()
            return update

    def run(trainer):
        return rc.run_sync(fedavg.app(Net, read, test=TEST, clients=20, rounds=1, trainer=trainer), seed=1).digest

    assert run(FirstIsLast) == run(None) and done[-1] == "client1"


# ------------------------------------------------------------------------------------------------- the overlapped test


class Overlapping(Net):
    """Its first test ends only when the next round trains."""

    steps = itertools.count(1)  # assigning a class attribute would make training and tests take turns
    second_round = threading.Event()

    def forward(self, x):
        if self.training and torch.is_grad_enabled():
            if next(self.steps) == 2:
                self.second_round.set()
        elif len(x) == len(TEST):
            assert self.second_round.wait(20)
        return super().forward(x)


def test_the_next_round_starts_while_the_server_tests():
    app = fedavg.app(Overlapping, [read(0)], test=TEST, rounds=2)
    assert len(rc.run_sync(with_threads(app), seed=1).curve("accuracy")) == 2


@pytest.mark.sample(2)
@pytest.mark.parametrize("every", [None, 2])
def test_an_overlapped_test_changes_no_result(every, tmp_path):
    def run(**options):
        app = fedavg.app(Net, DATA.subset(range(40)), test=TEST, clients=4, rounds=7, lr=6.0, batch_size=2)
        history = rc.run_sync(app, seed=1, **options)
        return history.curve("loss"), history.digest, history.best_round, history.best.digest()

    observed = run(observers=[lambda record: None])
    assert observed[2] < 7
    assert run(**({"checkpoints": tmp_path, "checkpoint_every": every} if every else {})) == observed


@pytest.mark.parametrize("builder", [fedprox.app, scaffold.app])
def test_roles_of_a_large_population_can_be_replaced(builder):
    app = builder(Net, DATA, test=TEST, clients=1_500, fraction=0.002, rounds=1)
    expanded = rc.expand(rc.replace(app, "client1400/trainer", epochs=3))
    epochs = [expanded.roles[f"client{number}"]["trainer"].options["epochs"] for number in (1_399, 1_400, 1_401)]
    assert epochs == [1, 3, 1]
    assert expanded.roles["client1400"]["trainer"].elements["data"].options["index"] == 1_399
    assert rc.run_sync(app, seed=1).last("clients") == 3


def test_a_run_with_a_deadline_tests_between_rounds():
    history = rc.run_sync(fedavg.app(Net, DATA.subset(range(9)), test=TEST, clients=3, rounds=3, deadline_s=60), seed=1)
    rounds = [metric.values["round"] for metric in history.metrics]
    assert rounds == sorted(rounds)


# --------------------------------------------------------------------------------------- what must stay with one client


def seen_by_clients(model, look, **options):
    seen = []

    class Looking(Trainer):
        async def fitted(self, params, step, seed):
            seen.append(look(self))
            return await super().fitted(params, step, seed)

    rc.run_sync(fedavg.app(model, read, test=TEST, clients=6, rounds=1, trainer=Looking, **options), seed=1)
    return seen


def test_a_layer_of_a_model_subclass_stays_with_its_client():
    class Personal(TorchModel):
        def __init__(self):
            super().__init__(Net, seed=1)
            self.own = nn.Linear(2, 2)

    assert len(set(seen_by_clients(Personal, lambda trainer: trainer.model.own))) == 6


@pytest.mark.parametrize("held", [torch.tensor, np.array, lambda n: lambda: n, lambda n: np.random.default_rng(0)])
def test_modules_that_differ_in_any_attribute_are_not_shared(held):
    numbers = itertools.count()

    def make():
        net = Net()
        net.held = held(next(numbers))
        return net

    seen_by_clients(make, lambda trainer: None)
    assert next(numbers) == 7


@pytest.mark.parametrize("kind", ["frozen", "buffer", "unfrozen"])
def test_what_forward_changes_outside_the_state_reaches_no_other_client(kind):
    found = []

    class Counting(Net):
        def __init__(self):
            super().__init__()
            self.frozen = nn.Parameter(torch.zeros(1), requires_grad=False)
            self.register_buffer("buffer", torch.zeros(1), persistent=False)

        def forward(self, x):
            if self.training and torch.is_grad_enabled():
                found.append((float(self.frozen + self.buffer), self.layers[0].bias.requires_grad))
            if self.training and kind == "unfrozen":
                self.layers[0].bias.requires_grad_(False)
            elif self.training:
                getattr(self, kind).data += 1
            return super().forward(x)

    seen_by_clients(Counting, lambda trainer: None)
    assert found == [(0.0, True)] * 6


def test_a_data_function_has_random_generators_of_its_own():
    def run(engine):
        def draw(index):
            drawn[index] = float(torch.rand(1))
            return read(index)

        drawn = {}
        net = lambda: nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.Linear(8, 2))  # noqa: E731
        return rc.run_sync(fedavg.app(net, draw, test=TEST, clients=8, rounds=1), engine=engine, seed=1).digest, drawn

    first = run("local")
    assert first == run("local") == run("sim") and len(set(first[1].values())) == 8


class Budget(msgspec.Struct):
    left: int = 0


class WithState(Trainer):
    budget = rc.State(Budget)


class WithConstructedState(WithState):
    def __init__(self, **options):
        super().__init__(**options)
        self.budget.left = 8


@pytest.mark.parametrize(("trainer", "left"), [(WithState, 0), (WithConstructedState, 8)])
def test_clients_that_were_never_called_have_their_initial_states(trainer, left):
    history = rc.run_sync(fedavg.app(Net, read, test=TEST, clients=6, fraction=0.2, rounds=1, trainer=trainer), seed=1)
    assert [history.states[f"client{number}/trainer"].budget.left for number in range(1, 7)] == [left] * 6


def test_an_aggregator_of_another_base_class_gets_all_updates():
    class Plain(rc.Role):
        @rc.service
        async def aggregate(self, updates: dict[rc.RoleId, Update], params: rc.Tensors) -> rc.Tensors:
            self.log(received=len(updates))
            return params

    class Asking(Coordinator):
        aggregator: Plain = rc.one()

    app = rc.replace(fedavg.app(Net, read, test=TEST, clients=3, rounds=1), "server/coordinator", Asking)
    assert rc.run_sync(rc.replace(app, "server/aggregator", Plain), seed=1).last("received") == 3
