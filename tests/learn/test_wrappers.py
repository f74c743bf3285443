"""Objects that pass attributes on through `__getattr__`, which `isinstance` with a protocol does not see."""

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import ArrayDataset, FedAvgM, TorchModel

X = np.random.default_rng(0).standard_normal((24, 4), dtype=np.float32)
DATA = ArrayDataset(X, np.arange(24) % 2)


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        if name == "inner" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.inner, name)


class WrappedData(Wrapper):
    def __len__(self):
        return len(self.inner)


class Count:
    count = 0

    def update(self, outputs, targets):
        self.count += len(targets)

    def compute(self):
        return self.count


def run(data=DATA, optimizer=None, metric=None):
    torch.manual_seed(0)
    model = TorchModel(torch.nn.Linear(4, 2), metrics={"count": metric or Count()})
    app = fedavg.app(model, [data, data], test=data, rounds=2, optimizer=optimizer or FedAvgM())
    history = rc.run_sync(app, engine="sim", seed=0)
    return history.final.flat.tolist(), history.last("test_count")


@pytest.mark.parametrize(
    "wrapped",
    [{"data": WrappedData(DATA)}, {"optimizer": Wrapper(FedAvgM())}, {"metric": Wrapper(Count())}],
    ids=["data", "optimizer", "metric"],
)
def test_a_wrapper_gives_the_results_of_its_object(wrapped):
    assert run(**wrapped) == run()
