"""Jobs that use random numbers run in parallel, and get the numbers of a serial loop after `manual_seed`."""

from __future__ import annotations

import copy
import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import random as imported_random
from typing import Any

import numpy as np
import pytest
import torch
from torch import distributions, nn
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils.parametrize import cached
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from rolecall.core import notices
from rolecall.core.randomness import PrivateRandom, must_wait, seed_process, states
from rolecall.learn import ArrayDataset, Objective, TorchModel
from rolecall.learn.pytorch import drawing, redirecting

WAIT_S = 20
imported_generator = redirecting.SHARED
"""What `from torch import default_generator` gives."""
X = np.random.default_rng(0).standard_normal((8, 4), dtype=np.float32)
DATA = ArrayDataset(X, np.arange(8) % 2)


@pytest.fixture(autouse=True)
def _forget_messages() -> None:
    notices.forget_warnings()
    drawing.forget_turns()


def linear() -> nn.Module:
    return nn.Linear(4, 2)


def serially(function: Callable[[], Any], seed: int) -> Any:
    """Call a function after seeding the process's generators with the number that a job derives from `seed`."""
    number = int(np.random.SeedSequence([seed, 1]).generate_state(1, np.uint64)[0])
    with PrivateRandom(0).drawing():  # only puts the generators back
        torch.manual_seed(number)
        random.seed(number)
        np.random.seed(number % 2**32)
        return function()


def hidden(function):
    """Return the function behind an alias, so that only its runs can show what it shares."""
    aliases = [function]
    return lambda *args: aliases[0](*args)


def in_threads(job: Callable[[int], Any], seeds: tuple[int, ...] = (1, 2)) -> list[Any]:
    with ThreadPoolExecutor(len(seeds)) as pool:
        return list(pool.map(job, seeds))


def ones(*shape: int) -> torch.Tensor:
    return torch.ones(*shape or (3, 4, 5))


def gradient(function: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
    x = ones().requires_grad_()
    function(x).square().sum().backward()
    return x.grad


def forked() -> torch.Tensor:
    with torch.random.fork_rng():
        first = torch.rand(3)
    return first + torch.rand(3)


def restored() -> torch.Tensor:
    state = torch.default_generator.get_state()
    first = torch.rand(3)
    torch.default_generator.set_state(state)
    return first + torch.rand(3)


DRAWS: dict[str, Callable[[], Any]] = {
    "dropout": lambda: F.dropout(ones(), 0.3),
    "dropout in place": lambda: F.dropout(ones(), 0.3, inplace=True),
    "dropout of channels": lambda: F.dropout1d(ones()) + F.dropout2d(ones(1, 3, 4, 5)) + F.dropout3d(ones(1, 3, 4, 5)),
    "alpha dropout": lambda: F.alpha_dropout(ones(), training=True) + F.feature_alpha_dropout(ones(), training=True),
    "native dropout": lambda: torch.native_dropout(ones(), 0.5, True)[0],
    "factories": lambda: torch.rand(20) + torch.randn(20) + torch.randint(9, (20,)) + torch.randperm(20),
    "like": lambda: torch.rand_like(ones()) + torch.randn_like(ones()) + torch.randint_like(ones(), 2, 9),
    "out": lambda: torch.rand(5, out=ones(5)) + torch.bernoulli(ones(5) / 2, out=ones(5)),
    "in place": lambda: ones().normal_() + ones().uniform_() + ones().random_() + ones().random_(7) + ones().cauchy_(),
    "more in place": lambda: ones().geometric_(0.2) + ones().log_normal_() + ones().bernoulli_(ones() / 2),
    "normal": lambda: torch.normal(ones(), ones()) + torch.normal(0.0, ones()) + torch.normal(ones(), 2.0),
    "discrete": lambda: torch.bernoulli(ones(9) / 2) + torch.multinomial(ones(9), 9) + torch.poisson(ones(9)),
    "with replacement": lambda: torch.multinomial(ones(9), 20, replacement=True),
    "gumbel_softmax": lambda: F.gumbel_softmax(ones()),
    "rrelu": lambda: gradient(lambda x: F.rrelu(-x, training=True) + F.rrelu(-x, training=True, inplace=True)),
    "fractional pooling": lambda: F.fractional_max_pool2d(torch.arange(81.0).view(1, 9, 9), 2, output_size=4),
    "beta": lambda: distributions.Beta(ones(), ones()).rsample() + distributions.Gamma(ones(), ones()).sample(),
    "binomial": lambda: distributions.Binomial(9, ones() / 2).sample() + distributions.Categorical(ones(5)).sample(),
    "initial weights": lambda: nn.init.orthogonal_(nn.Linear(5, 5).weight) + nn.init.trunc_normal_(ones(5)),
    "DataLoader": lambda: torch.cat([*DataLoader(range(20), 5, shuffle=True)]),
    "random_split": lambda: torch.tensor(torch.utils.data.random_split(range(20), [9, 11])[0].indices),
    "LSTM": lambda: nn.LSTM(5, 5, 2, dropout=0.5)(ones())[0] + nn.GRU(5, 5, 2, dropout=0.5)(ones())[0],
    "attention": lambda: F.scaled_dot_product_attention(ones(), ones(), ones(), dropout_p=0.5),
    "transformer": lambda: gradient(nn.TransformerEncoderLayer(5, 1, 8, 0.3)),
    "checkpoint": lambda: gradient(lambda x: checkpoint(F.dropout, x, use_reentrant=False)),
    "reentrant checkpoint": lambda: gradient(lambda x: checkpoint(F.dropout, x, use_reentrant=True)),
    "vmap": lambda: torch.vmap(F.dropout, randomness="different")(ones()),
    "inference mode": torch.inference_mode()(lambda: F.dropout(ones())),
    "fork_rng": forked,
    "named default": lambda: (
        torch.rand(3, generator=torch.random.default_generator) + torch.poisson(ones(3), imported_generator)
    ),
    "own generator": lambda: torch.rand(3, generator=torch.Generator().manual_seed(5)),
    "manual_seed": lambda: torch.rand(3) + torch.rand(3, generator=torch.manual_seed(torch.initial_seed() // 2)),
}


def test_functions_run_in_parallel_with_the_numbers_of_a_serial_loop(caplog):
    together, found = threading.Barrier(1), {}

    def train(module, loader, context):
        for name, draw in DRAWS.items():
            together.wait(WAIT_S)
            found[context.seed, name] = draw()
        module.bias.data += 1

    model = TorchModel(linear, train=hidden(train))
    before = states()
    model.fit(model.parameters(), DATA, seed=0)  # the first job takes its turn
    together = threading.Barrier(2)
    in_threads(lambda seed: model.fit(model.parameters(), DATA, seed=seed))
    assert states() == before
    assert not caplog.records
    for seed in (0, 1, 2):
        expected = serially(lambda: {name: draw() for name, draw in DRAWS.items()}, seed)
        assert not [name for name in DRAWS if not torch.equal(found[seed, name], expected[name])]


def test_all_operators_that_draw_on_the_cpu_are_redirected():
    names = torch._C._dispatch_get_all_op_names()
    of_cpu = {name for name in names if torch._C._dispatch_has_kernel_for_dispatch_key(name, "CPU")}
    schemas = (torch._C._get_schema(*name.partition(".")[::2]) for name in of_cpu if name.startswith("aten::"))
    assert {each.name[6:] for each in schemas if "Generator" in str(each)} == set(redirecting.OPERATORS)


def test_default_generator_works_as_before_outside_jobs():
    with PrivateRandom(0).drawing():
        expected = torch.rand(4, generator=torch.Generator().manual_seed(3))
        torch.default_generator.manual_seed(3)
        twin = copy.deepcopy(torch.default_generator)
        assert torch.equal(torch.cat([torch.rand(2), torch.rand(2, generator=torch.default_generator)]), expected)
        assert torch.equal(torch.rand(4, generator=twin), expected)
        assert torch.equal(imported_generator.get_state(), torch.get_rng_state())
        assert torch.manual_seed(3) is torch.default_generator


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore")
def test_default_generator_can_be_named_in_compiled_code():
    def draw(x):
        torch.default_generator.manual_seed(5)
        return x + torch.rand(4, generator=torch.default_generator)

    with PrivateRandom(0).drawing():
        assert torch.equal(torch.compile(draw, backend="eager")(ones(4)), draw(ones(4)))


class Meeting(nn.Module):
    """Has dropout, and waits in each forward pass for another thread, once `together` is set."""

    together: threading.Barrier | None = None

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if Meeting.together is not None:
            Meeting.together.wait(WAIT_S)
        return self.layer(F.dropout(x, training=self.training))


class Noisy(Objective):
    def penalty(self, net, inputs, outputs, context):
        if Meeting.together is not None:
            Meeting.together.wait(WAIT_S)
        return (outputs * torch.randn_like(outputs)).mean()


class Subclass(TorchModel):
    def train(self, params, data, **settings):
        return super().train(params, data, **settings)


class Augmented(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return torch.from_numpy(X[index]) + torch.rand(4) + random.random() + np.random.rand(), index % 2


def sgd(module, loader, context):
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    for x, y in loader:
        optimizer.zero_grad()
        F.cross_entropy(module(x), y).backward()
        optimizer.step()


def rebuilding(module, loader, context):
    sgd(module, DataLoader(loader.dataset, 2, shuffle=True), context)


@pytest.mark.parametrize(
    ("make", "options", "data", "settings"),
    [
        (TorchModel, {}, DATA, {}),
        (TorchModel, {}, DATA, {"steps": range(3, 6)}),
        (TorchModel, {}, DATA, {"objective": Noisy()}),
        (Subclass, {}, DATA, {}),
        (TorchModel, {"train": sgd}, DATA, {}),
    ],
    ids=["plain", "numbered steps", "objective", "subclass", "function"],
)
def test_dropout_trains_in_parallel_as_it_does_in_turns(make, options, data, settings, monkeypatch, caplog):
    def fit(model, seed):
        return model.train(model.parameters(), data, batch_size=4, seed=seed, **settings).update.params.digest()

    model, in_turns = make(Meeting, seed=0, **options), make(Meeting, seed=0, uses_rng=True, **options)
    expected = [fit(in_turns, seed) for seed in (0, 1, 2)]
    first = fit(model, 0)
    monkeypatch.setattr(Meeting, "together", threading.Barrier(2))
    assert [first, *in_threads(lambda seed: fit(model, seed))] == expected
    assert len(set(expected)) == 3
    assert not caplog.records


@pytest.mark.parametrize("options", [{}, {"train": sgd}, {"train": rebuilding}], ids=["plain", "function", "rebuilt"])
def test_transforms_may_use_any_generator_beside_parallel_jobs(options, caplog):
    def fit(model, seed):
        return model.fit(model.parameters(), Augmented(), epochs=3, batch_size=2, seed=seed).params.digest()

    model, in_turns = TorchModel(Meeting, seed=0, **options), TorchModel(Meeting, seed=0, uses_rng=True, **options)
    found = [fit(model, 0), *in_threads(lambda seed: fit(model, seed), (1, 2, 3))]
    assert found == [fit(in_turns, seed) for seed in range(4)]
    assert not caplog.records  # nothing was repeated, and nothing takes turns


def test_prefetching_thread_can_read_the_loader():
    def prefetching(module, loader, context):
        sgd(module, in_threads(lambda _: [*loader], (0,))[0], context)

    def fit(model):
        return [model.fit(model.parameters(), items, batch_size=4, seed=seed).params.digest() for seed in (0, 1)]

    items = torch.utils.data.TensorDataset(torch.from_numpy(X), torch.arange(8) % 2)
    assert fit(TorchModel(Meeting, seed=0, train=prefetching)) == fit(TorchModel(Meeting, seed=0, train=sgd))


@contextmanager
def restoring(get, put):
    state = get()
    yield
    put(state)


def hidden_python() -> float:
    with restoring(random.getstate, random.setstate):
        return random.random()


def hidden_numpy() -> float:
    with restoring(np.random.get_state, np.random.set_state):
        return np.random.rand()


STRAYS: dict[str, Callable[[], float]] = {
    "random": imported_random,
    "gauss": lambda: random.gauss(0, 1),
    "numpy": np.random.rand,
    "numpy's stored normal": np.random.randn,
    "restored random": hidden_python,
    "restored numpy": hidden_numpy,
    "restored torch": lambda: restored().sum().item(),
    "imported generator": lambda: (imported_generator.manual_seed(4), torch.rand(()).item())[1],
    "other thread": lambda: in_threads(lambda _: torch.rand(()).item(), (0,))[0],
}


@pytest.mark.parametrize("stray", STRAYS.values(), ids=STRAYS)
def test_late_draw_from_a_shared_generator_repeats_the_job_in_its_turn(stray, caplog):
    def draw(seed):
        return {"loss": torch.rand(()).item() + (stray() if seed >= 2 else 0)}

    model = TorchModel(linear, train=hidden(lambda module, loader, context: draw(context.seed)))
    with PrivateRandom(0).drawing():  # leaves the second of two normal numbers in store
        random.gauss(0, 1), np.random.randn()
        found = [model.fit(model.parameters(), DATA, seed=seed, lr=0).loss for seed in range(4)]
    assert found == [serially(lambda seed=seed: draw(seed)["loss"], seed) for seed in range(4)]
    assert caplog.text.count("are repeated") == 1


def test_stray_draw_of_one_client_leaves_the_other_its_numbers():
    together = threading.Barrier(2)
    waiting = {1, 2}

    def draw(seed):
        return torch.rand(()).item() + (random.random() if seed == 2 else 0)

    def train(module, loader, context):
        if context.seed in waiting:
            waiting.remove(context.seed)
            together.wait(WAIT_S)
        return draw(context.seed)

    model = TorchModel(linear, train=hidden(train))
    model.fit(model.parameters(), DATA, lr=0)
    found = in_threads(lambda seed: model.fit(model.parameters(), DATA, seed=seed, lr=0).loss)
    assert found == [serially(lambda seed=seed: draw(seed), seed) for seed in (1, 2)]


@pytest.mark.parametrize("stray", [*STRAYS.values()][:7], ids=[*STRAYS][:7])
def test_function_that_uses_a_shared_generator_from_the_start_is_never_repeated(stray):
    calls = []

    def train(module, loader, context):
        calls.append(context.seed)
        return stray()

    model = TorchModel(linear, train=hidden(train))
    found = [model.fit(model.parameters(), DATA, seed=seed, lr=0).loss for seed in range(3)]
    assert (calls, found) == ([0, 1, 2], [serially(stray, seed) for seed in range(3)])


@pytest.mark.parametrize("uses_rng", [None, True])
def test_node_that_opens_beside_a_job_does_not_change_its_numbers(uses_rng, caplog):
    def train(module, loader, context):
        in_threads(seed_process, (7,))
        return torch.rand(()).item()

    model = TorchModel(linear, train=train, uses_rng=uses_rng)
    found = [model.fit(model.parameters(), DATA, seed=seed, lr=0).loss for seed in range(2)]
    assert found == [serially(lambda: torch.rand(()).item(), seed) for seed in range(2)]
    assert not caplog.records


class Late(nn.Linear):
    """Draws only for a batch of three, which a trial pass does not have."""

    draw = staticmethod(lambda: torch.rand(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x + self.draw() if len(x) == 3 else x)


def test_draw_that_the_trial_pass_missed_is_seeded_or_reported(monkeypatch, caplog):
    def fit(**options):
        model = TorchModel(lambda: Late(4, 2), seed=0, **options)
        return model.fit(model.parameters(), DATA, batch_size=3, seed=1).params.digest()

    assert fit() == fit(uses_rng=True)
    assert not caplog.records
    monkeypatch.setattr(Late, "draw", staticmethod(np.random.rand))
    fit()
    assert "Training Late, or code in another thread, has used `np.random`" in caplog.text


def test_jobs_that_wait_for_their_turn_say_so_once(caplog):
    def train(module, loader, context):
        for _ in range(WAIT_S * 100 if context.seed else 0):  # until another job has come to wait
            if caplog.records or threading.Event().wait(0.01):
                break
        return random.random()

    model = TorchModel(linear, train=hidden(train))
    model.fit(model.parameters(), DATA, lr=0)
    assert not caplog.records
    in_threads(lambda seed: model.fit(model.parameters(), DATA, seed=seed, lr=0), (1, 2, 3))
    cause = "Training Linear uses `random`, so the clients of a process take turns"
    cure = 'Their wait counts against `deadline_s`. With engine="processes" they run in parallel'
    assert caplog.messages == [f"{cause}. {cure}."]


def has_turn() -> bool:
    return in_threads(lambda _: must_wait(), (0,))[0]


def set_and_reset(put, value, before):
    put(value)
    put(before)


def within(manager):
    with manager:
        pass


SETTINGS: dict[str, Callable[[], Any]] = {
    "jvp": lambda: torch.func.jvp(torch.sin, (ones(),), (ones(),)),
    "dual level": lambda: within(torch.autograd.forward_ad.dual_level()),
    "attention": lambda: within(sdpa_kernel(SDPBackend.MATH)),
    "cached": lambda: within(cached()),
    "dtype": lambda: set_and_reset(torch.set_default_dtype, torch.float64, torch.float32),
    "precision": lambda: torch.set_float32_matmul_precision(torch.get_float32_matmul_precision()),
    "deterministic": lambda: set_and_reset(torch.set_deterministic_debug_mode, 2, 0),
    "flags": lambda: within(torch.backends.nnpack.flags(enabled=False)),
    "attribute": lambda: set_and_reset(lambda on: setattr(torch.backends.mkldnn, "enabled", on), False, True),
}


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("first", [0, 2])
@pytest.mark.parametrize("change", SETTINGS.values(), ids=SETTINGS)
def test_settings_of_the_process_are_changed_only_in_a_turn(change, first, caplog):
    turns = []

    def train(module, loader, context):
        if context.seed >= first:
            change()
            turns.append(has_turn())

    model = TorchModel(linear, train=hidden(train))
    for seed in range(first + 2):
        model.fit(model.parameters(), DATA, seed=seed, lr=0)
    assert turns == [True, True]
    assert caplog.text.count("are repeated") == bool(first)


@pytest.mark.parametrize("uses_rng", [None, False])
@pytest.mark.parametrize("first", [0, 2])
@pytest.mark.parametrize("way", ["index", "method", "part", "inner"])
def test_function_that_reads_its_dataset_itself_does_so_in_a_turn(way, first, uses_rng):
    turns = []

    class File(torch.utils.data.Dataset):
        targets = np.arange(8) % 2

        def __len__(self):
            return 8

        def __getitem__(self, index):
            return self.load(index), index % 2

        def load(self, index):
            turns.append(has_turn())
            return torch.from_numpy(X[index]) + torch.rand(4)

    read = {
        "index": lambda items: items[1][0],
        "method": lambda items: items.load(1),
        "part": lambda items: items[1][0],
        "inner": lambda items: items.datasets[0][1][0],
    }[way]
    items = {"part": torch.utils.data.Subset(File(), [1, 2, 3]), "inner": File() + File()}.get(way, File())

    def train(module, loader, context):
        return read(loader.dataset).sum().item() if context.seed >= first else 0.0

    def fit(model):
        return [model.fit(model.parameters(), items, seed=seed, lr=0).loss for seed in range(4)]

    assert fit(TorchModel(linear, train=hidden(train), uses_rng=uses_rng)) == fit(
        TorchModel(linear, train=hidden(train), uses_rng=True)
    )
    assert all(turns)


def test_error_of_a_parallel_job_says_how_to_take_turns():
    model = TorchModel(linear, train=lambda module, loader, context: 1 / (1 - context.seed))
    model.fit(model.parameters(), DATA, seed=0, lr=0)
    with pytest.raises(ZeroDivisionError, match="uses_rng=True"):
        model.fit(model.parameters(), DATA, seed=1, lr=0)


def test_lock_around_the_loader_leads_to_turns_and_not_to_a_deadlock(monkeypatch, caplog):
    monkeypatch.setattr(drawing, "PATIENCE_S", 0.05)
    lock, together, waiting, acquired = threading.Lock(), threading.Barrier(2), {1, 2}, []

    def train(module, loader, context):
        if context.seed in waiting:
            waiting.remove(context.seed)
            together.wait(WAIT_S)
        acquired.append(lock.acquire(timeout=WAIT_S))
        try:
            return next(iter(loader))[0].sum().item()
        finally:
            lock.release()

    def fit(model, seed):
        return model.fit(model.parameters(), Augmented(), seed=seed, lr=0).loss

    model, in_turns = TorchModel(linear, train=hidden(train)), TorchModel(linear, train=hidden(train), uses_rng=True)
    fit(model, 0)
    assert in_threads(lambda seed: fit(model, seed)) == [fit(in_turns, seed) for seed in (1, 2)]
    assert all(acquired)
    assert caplog.text.count("are repeated") == 1
