"""Random numbers of the user's code neither repeat within a run nor ignore its seed."""

from __future__ import annotations

import random
import subprocess
import sys

import anyio
import numpy as np
import pytest
import torch
from sklearn.linear_model import SGDClassifier
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg, selsync
from rolecall.architectures.base import ClientSelector
from rolecall.learn import ArrayDataset, Objective, SklearnModel, TorchModel, batches, sample
from tests.learn.adapters.common import check_augmentation

X = np.random.default_rng(0).standard_normal((128, 4), dtype=np.float32)
DATA = ArrayDataset(X, (X[:, 0] > 0).astype(np.int64))
drawn = []


@pytest.fixture(autouse=True)
def _cleared():
    drawn.clear()


class Sampler(ClientSelector):
    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        self.log(draw=random.random(), round=round)
        return [clients[round]]


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.rand(4) + np.random.rand() + random.random(), index % 2


def make_linear():
    return nn.Linear(4, 2)


@pytest.mark.parametrize("data", [DATA, Noisy()], ids=["arrays", "items"])
@pytest.mark.parametrize("seed", [1, 2])
def test_a_simulated_role_draws_from_the_seed_whatever_models_do_meanwhile(data, seed):
    app = fedavg.app(make_linear, [data] * 8, test=data, rounds=6, selector=Sampler)
    history, own = rc.run_sync(app, engine="sim", seed=seed), random.Random(seed)
    assert [value for _, value in history.curve("draw")] == [own.random() for _ in range(6)]


def test_a_simulated_setup_has_its_own_numbers_also_after_it_has_waited():
    class Drawer(rc.Role):
        async def setup(self):
            await anyio.sleep(0.01)
            self.log(draw=random.random())

        async def main(self):
            pass

    app = rc.App(name="draws", nodes={"n[1-3]": rc.NodeSpec()}, roles={"n[1-3]": {"drawer": rc.RoleSpec(Drawer)}})
    local, sim = (rc.run_sync(app, engine=engine, seed=1).metrics for engine in ("local", "sim"))
    assert {each.role: each.values for each in sim} == {each.role: each.values for each in local}


LATE_IMPORT = """
import sys
import rolecall as rc

class Drawer(rc.Role):
    async def setup(self):
        assert "torch" not in sys.modules
        import torch

    async def main(self):
        torch = sys.modules["torch"]
        self.log(same=int(torch.rand(()) == torch.rand((), generator=torch.Generator().manual_seed(7))))

app = rc.App(name="draws", nodes={"n": rc.NodeSpec()}, roles={"n": {"drawer": rc.RoleSpec(Drawer)}})
assert rc.run_sync(app, engine="sim", seed=7).last("same")
"""


@pytest.mark.integration
def test_a_simulation_seeds_torch_if_a_setup_imports_it():
    subprocess.run([sys.executable, "-c", LATE_IMPORT], check=True, timeout=100)


def test_batches_of_items_are_augmented_anew_by_the_seed():
    def read(seed):
        return np.stack([batch.x for batch in batches(Noisy(), 8, epochs=2, seed=seed)])

    assert np.array_equal(read(1), read(1))
    assert len(np.unique([read(1)[..., 0], read(2)[..., 0]])) == 64
    assert len(np.unique([sample(Noisy(), 8, seed=seed).x[:, 0] for seed in (1, 1, 2)])) == 16


def test_scikit_learn_reads_augmented_items_by_the_seed():
    check_augmentation(SklearnModel(SGDClassifier("log_loss"), inputs=4, classes=3))


class Drawing(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)

    def forward(self, x):
        if self.training and torch.is_grad_enabled() and len(x) == 16:
            drawn.append(torch.rand((), dtype=torch.float64).item())
        return super().forward(x)


class GradientNoise(Objective):
    def adjust_gradients(self, net, context):
        drawn.append(torch.rand((), dtype=torch.float64).item())


def train(net, loader, context):
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for x, y in loader:
        drawn.append(torch.rand((), dtype=torch.float64).item())
        nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()


def note_seed(net, loader, context):
    train(net, loader, context)
    drawn[-1] = context.seed


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("model", "options"),
    [
        (Drawing, {}),
        (make_linear, {"objective": GradientNoise()}),
        (TorchModel(make_linear, train=train), {}),
        (TorchModel(make_linear, train=note_seed), {}),
    ],
    ids=["module", "objective", "train", "seed"],
)
def test_selsync_draws_anew_in_each_chunk(model, options):
    app = selsync.app(model, DATA, test=DATA, clients=4, rounds=12, batch_size=16, **options)
    rc.run_sync(app, engine="sim", seed=1)
    assert len(set(drawn)) == 4 * 12


class OwnNoise(nn.Linear):
    def __init__(self, generator, draw):
        super().__init__(4, 2)
        self.generator, self.draw = generator, draw

    def forward(self, x):
        return super().forward(x + float(self.draw(self.generator)) * self.training)


@pytest.mark.parametrize(
    ("generator", "draw", "is_used"),
    [
        (torch.Generator(), lambda own: torch.rand((), generator=own), True),
        (np.random.default_rng(1), lambda own: own.random(), True),
        (np.random.RandomState(1), lambda own: own.rand(), True),
        (random.Random(1), lambda own: own.random(), True),
        (np.random.default_rng(1), lambda own: 0, False),
        (
            torch.Generator(),
            lambda own: torch.rand((), generator=own.manual_seed(int(torch.randint(2**31, ())))),
            False,
        ),
    ],
)
def test_a_module_that_trains_with_its_own_generator_gets_a_warning(generator, draw, is_used, caplog):
    net = nn.Sequential(OwnNoise(generator, draw))
    rc.run_sync(fedavg.app(net, DATA, clients=2, rounds=2), engine="sim", seed=1)
    assert caplog.text.count("draws from its own generator '0.generator'") == is_used
