"""Measure federated averaging with large models and large populations, beside pfl-research and a plain loop.

    python benchmarks/real_sizes.py --pfl OTHER/bin/python   # an environment with pfl and the same torch
    python benchmarks/real_sizes.py --rows million --turns 1
    python benchmarks/real_sizes.py --rows idle              # memory on `sim` and `processes`

The model is a perceptron with two hidden layers; at a width of 3,300 it has 45 MB, as a ResNet-18 does. Every client
holds 20 random samples and makes one step of SGD when it is selected, so the framework's own costs dominate. The server
averages the models and tests the result on 200 samples after each round. All sides run with their default settings.

Each measurement is a process of its own, and the sides take turns. Seconds count from after the import of torch and the
creation of the data, so they include the import of the framework. Memory is the peak resident size of the process; on
`processes`, the peak of the proportional sizes of all processes.
"""

from __future__ import annotations

import argparse
import json
import resource
import statistics
import subprocess
import sys
import time
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

FEATURES, CLASSES, SAMPLES, TESTED, LR = 64, 10, 20, 200, 0.1
LARGE, SMALL = 3_300, 32


class Work(NamedTuple):
    """One row of the table."""

    width: int
    clients: int
    cohort: int
    rounds: int

    def make_module(self) -> nn.Module:
        """Return the perceptron, with the same initial weights for every side."""
        torch.manual_seed(0)
        hidden = nn.Linear(FEATURES, self.width), nn.ReLU(), nn.Linear(self.width, self.width), nn.ReLU()
        return nn.Sequential(*hidden, nn.Linear(self.width, CLASSES))

    def __str__(self) -> str:
        return f"{'45 MB' if self.width == LARGE else '14 kB'}, {self.clients:,}, {self.cohort}, {self.rounds}"


COMPARED = ("local", "pfl", "loop")
ROWS: dict[str, list[tuple[Work, tuple[str, ...]]]] = {
    "large": [(Work(LARGE, 100, 10, 6), COMPARED), (Work(LARGE, 100, 100, 2), COMPARED)],
    "many": [(Work(SMALL, clients, 50, 20), COMPARED) for clients in (1_000, 10_000, 100_000)],
    "million": [(Work(SMALL, 1_000_000, 50, 20), ("local", "pfl"))],
    "idle": [(Work(LARGE, clients, 4, 2), ("sim", "processes")) for clients in (10, 100)],
}


def run_rolecall(work: Work, x: torch.Tensor, y: torch.Tensor, engine: str) -> float:
    """Return the last test loss of rolecall."""
    import rolecall as rc
    from rolecall.architectures import fedavg
    from rolecall.learn import ArrayDataset

    data = ArrayDataset(x.numpy(), y.numpy())
    settings: dict[str, Any] = {"fraction": work.cohort / work.clients, "rounds": work.rounds, "batch_size": SAMPLES}
    app = fedavg.app(work.make_module(), data, test=data.subset(range(TESTED)), clients=work.clients, lr=LR, **settings)
    return float(rc.run_sync(app, engine=engine, seed=1).curve("loss")[-1][1])


@torch.no_grad()
def test_loss(module: nn.Module, x: torch.Tensor, y: torch.Tensor) -> float:
    """Return the loss on the test samples."""
    return cross_entropy(module(x[:TESTED]), y[:TESTED]).item()


def run_loop(work: Work, x: torch.Tensor, y: torch.Tensor) -> float:
    """Return the last test loss of a loop that trains one client after the other, with all of torch's threads."""
    server, client, rng = work.make_module(), work.make_module(), np.random.default_rng(1)
    optimizer = torch.optim.SGD(client.parameters(), LR)
    losses = []
    for _ in range(work.rounds):
        mean = {name: torch.zeros_like(value) for name, value in server.state_dict().items()}
        for chosen in rng.choice(work.clients, work.cohort, replace=False):
            own = slice(chosen * SAMPLES, (chosen + 1) * SAMPLES)
            client.load_state_dict(server.state_dict())
            optimizer.zero_grad()
            cross_entropy(client(x[own]), y[own]).backward()
            optimizer.step()
            for name, value in client.state_dict().items():
                mean[name].add_(value, alpha=1 / work.cohort)
        server.load_state_dict(mean)
        losses.append(test_loss(server, x, y))
    return losses[-1]


def run_pfl(work: Work, x: torch.Tensor, y: torch.Tensor) -> float:
    """Return the last test loss of pfl-research; its evaluation on clients is switched off."""
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
    from pfl.callback.base import TrainingProcessCallback
    from pfl.data import FederatedDataset
    from pfl.data.dataset import Dataset
    from pfl.data.sampling import get_user_sampler
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.metrics import Metrics
    from pfl.model.pytorch import PyTorchModel

    module: Any = work.make_module()
    module.loss = lambda inputs, labels, eval=False: cross_entropy(module(inputs), labels.long())
    module.metrics = lambda inputs, labels, eval=True: {}
    losses: list[float] = []

    class ServerTest(TrainingProcessCallback):  # type: ignore[misc]
        def after_central_iteration(self, metrics: Any, model: Any, *, central_iteration: int) -> Any:
            losses.append(test_loss(module, x, y))
            return False, Metrics()

    def read(client: int) -> Any:
        own = slice(client * SAMPLES, (client + 1) * SAMPLES)
        return Dataset((x[own], y[own]))

    clients = FederatedDataset(read, get_user_sampler("minimize_reuse", list(range(work.clients))))
    FederatedAveraging().run(
        algorithm_params=NNAlgorithmParams(
            central_num_iterations=work.rounds,
            evaluation_frequency=sys.maxsize,
            train_cohort_size=work.cohort,
            val_cohort_size=0,
        ),
        backend=SimulatedBackend(training_data=clients, val_data=clients),
        model=PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0)),
        model_train_params=NNTrainHyperParams(local_num_epochs=1, local_learning_rate=LR, local_batch_size=SAMPLES),
        model_eval_params=NNEvalHyperParams(local_batch_size=TESTED),
        callbacks=[ServerTest()],
        send_metrics_to_platform=False,
    )
    return losses[-1]


def take_turn(side: str, work: Work) -> None:
    """Run one side in this process, and print its seconds, megabytes and loss."""
    x = torch.from_numpy(np.random.default_rng(0).standard_normal((work.clients * SAMPLES, FEATURES), np.float32))
    y = torch.from_numpy(x.numpy()[:, :CLASSES].argmax(1))
    peer = {"pfl": run_pfl, "loop": run_loop}.get(side)
    began_s = time.perf_counter()
    loss = peer(work, x, y) if peer else run_rolecall(work, x, y, side)
    took_s = time.perf_counter() - began_s
    peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e6
    sys.stdout.write(json.dumps([took_s, peak_mb, loss]) + "\n")


def measure(python: str, side: str, work: Work) -> list[float]:
    """Return the seconds, megabytes and loss of one side, from a process of its own."""
    import psutil

    command = [python, __file__, "--take-turn", side, *map(str, work)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        together = 0
        while side == "processes" and process.poll() is None:
            with suppress(psutil.Error):  # one has ended
                root = psutil.Process(process.pid)
                together = max(together, sum(one.memory_full_info().pss for one in [root, *root.children(True)]))
            time.sleep(0.1)
        printed = process.communicate()[0]
    if process.returncode != 0:
        sys.exit(f"{side} has failed on {work}")
    took_s, peak_mb, loss = json.loads(printed.splitlines()[-1])
    return [took_s, max(peak_mb, together / 1e6), loss]


def main() -> None:
    """Measure the sides in turns, and print the medians of each row."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--pfl", metavar="PYTHON", help="the interpreter of an environment with pfl")
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=["large", "many"])
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--take-turn", nargs=5, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.take_turn:
        take_turn(options.take_turn[0], Work(*map(int, options.take_turn[1:])))
        return
    for work, sides in (row for name in options.rows for row in ROWS[name]):
        pythons = {side: options.pfl if side == "pfl" else sys.executable for side in sides}
        turns: dict[str, list[list[float]]] = {side: [] for side, python in pythons.items() if python}
        for _ in range(options.turns):
            for side, found in turns.items():
                found.append(measure(pythons[side], side, work))
        for side, found in turns.items():
            took_s, peak_mb, loss = map(statistics.median, zip(*found, strict=True))
            sys.stdout.write(f"{work!s:26} {side:9} {took_s:6.1f} s {peak_mb:7,.0f} MB  loss {loss:.3f}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
