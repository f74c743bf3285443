"""Measure federated averaging with real models and large populations, beside pfl-research and a plain loop.

    python benchmarks/real_sizes.py --pfl OTHER/bin/python   # an environment with pfl and the same torch
    python benchmarks/real_sizes.py --rows populations fedbuff
    python benchmarks/real_sizes.py --rows million --turns 1

A row names the model, the number of clients, the cohort and the rounds; `workloads.py` has the models and the data.
Each selected client trains for one epoch. The server averages the models, weighted by samples, and tests the result on
200 samples after each round. All sides run with their default settings:

    local, sim, processes   rolecall on that engine
    own, batched            `local` with the user's training function, or with `batched=True`
    fedbuff                 FedBuff on `sim`, with a cohort of clients at work; a round has as many jobs as clients
    pfl, loop               pfl-research, and a loop that trains one client after the other

Each measurement is a process of its own, and the sides take turns. Seconds count from after the creation of the data
and the import of torch and its compiler, which any first optimizer imports; they include the import of the framework.
Memory is the peak resident size of the process; on `processes`, the peak of the proportional sizes of all processes.
"""

from __future__ import annotations

import argparse
import importlib
import json
import statistics
import subprocess
import sys
import time
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from harness import peak_memory_mb
from torch.nn.functional import cross_entropy
from workloads import LR, TESTED, Work, Workload, train

ENGINES = ("local", "sim", "processes")
ROWS: dict[str, list[tuple[Work, tuple[str, ...]]]] = {
    "cnn": [(Work("CNN", 1_000, 50, 4), ("local", "own", "processes", "pfl", "loop"))],
    "transformer": [(Work("transformer", 1_000, 50, 4), ("local", "pfl"))],
    "small": [
        (Work("14 kB", 3_400, 100, 100), ("local", "own", "batched", "pfl", "loop")),
        (Work("14 kB", 100_000, 50, 130), ("local", "pfl")),
    ],
    "unequal": [
        (Work("CNN", 1_000, 50, 4, unequal=True), ("local", "pfl")),
        (Work("14 kB", 3_400, 100, 100, unequal=True), ("local", "batched", "pfl")),
    ],
    "large": [(Work("45 MB", 100, 10, 14), ("local", "pfl", "loop"))],
    "populations": [(Work("14 kB", clients, 50, 200), ENGINES) for clients in (1_000, 100_000)],
    "fedbuff": [(Work("14 kB", 100_000, 1_000, 1), ("fedbuff",))],
    "million": [(Work("14 kB", 1_000_000, 50, 20), (*ENGINES, "pfl"))],
    "idle": [(Work("45 MB", clients, 4, 2), ("sim", "processes")) for clients in (10, 100)],
}
LOOK_S = 0.5
"""How often the memory of several processes is read, which takes CPU time from them."""


def run_rolecall(load: Workload, side: str) -> float:
    """Return the last test loss of rolecall."""
    import rolecall as rc
    from rolecall.architectures import fedavg, fedbuff
    from rolecall.learn import ArrayDataset, TorchModel

    work, model, whole = load.work, load.make_module(), ArrayDataset(load.x.numpy(), load.y.numpy())
    options: dict[str, Any] = {"own": {"train": train}, "batched": {"batched": True}}.get(side, {})
    data: Any = whole
    if work.unequal:
        data = [ArrayDataset(*map(np.asarray, load.partition(client))) for client in range(work.clients)]
    app = (fedbuff if side == "fedbuff" else fedavg).app(
        TorchModel(model, **options) if options else model,
        data,
        test=whole.subset(range(TESTED)),
        clients=work.clients,
        fraction=work.cohort / work.clients,
        rounds=work.rounds,
        batch_size=load.task.batch_size,
        lr=LR,
    )
    engine = side if side in ENGINES else "sim" if side == "fedbuff" else "local"
    return float(rc.run_sync(app, engine=engine, seed=1).curve("loss")[-1][1])


def run_loop(load: Workload) -> float:
    """Return the last test loss of a loop that trains one client after the other, with all of torch's threads."""
    work, server, client, rng = load.work, load.make_module(), load.make_module(), np.random.default_rng(1)
    losses = []
    for _ in range(work.rounds):
        mean = {name: torch.zeros_like(value) for name, value in server.state_dict().items()}
        partitions = [load.partition(chosen) for chosen in rng.choice(work.clients, work.cohort, replace=False)]
        samples = sum(len(x) for x, _ in partitions)
        for x, y in partitions:
            client.load_state_dict(server.state_dict())
            train(client, zip(x.split(load.task.batch_size), y.split(load.task.batch_size), strict=True))
            for name, value in client.state_dict().items():
                mean[name].add_(value, alpha=len(x) / samples)
        server.load_state_dict(mean)
        losses.append(load.test(server))
    return losses[-1]


def run_pfl(load: Workload) -> float:
    """Return the last test loss of pfl-research; its evaluation on clients is switched off."""
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.aggregate.weighting import WeightByDatapoints
    from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
    from pfl.callback.base import TrainingProcessCallback
    from pfl.data import FederatedDataset
    from pfl.data.dataset import Dataset
    from pfl.data.sampling import get_user_sampler
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.metrics import Metrics
    from pfl.model.pytorch import PyTorchModel

    work = load.work
    module: Any = load.make_module()
    module.loss = lambda inputs, labels, eval=False: cross_entropy(module(inputs), labels.long())
    module.metrics = lambda inputs, labels, eval=True: {}
    losses: list[float] = []

    class ServerTest(TrainingProcessCallback):  # type: ignore[misc]
        def after_central_iteration(self, metrics: Any, model: Any, *, central_iteration: int) -> Any:
            losses.append(load.test(module))
            return False, Metrics()

    sampler = get_user_sampler("minimize_reuse", list(range(work.clients)))
    clients = FederatedDataset(lambda client: Dataset(load.partition(client)), sampler)
    weighting = [WeightByDatapoints()] if work.unequal else []
    FederatedAveraging().run(
        algorithm_params=NNAlgorithmParams(
            central_num_iterations=work.rounds,
            evaluation_frequency=sys.maxsize,
            train_cohort_size=work.cohort,
            val_cohort_size=0,
        ),
        backend=SimulatedBackend(training_data=clients, val_data=clients, postprocessors=weighting),
        model=PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0)),
        model_train_params=NNTrainHyperParams(
            local_num_epochs=1, local_learning_rate=LR, local_batch_size=load.task.batch_size
        ),
        model_eval_params=NNEvalHyperParams(local_batch_size=TESTED),
        callbacks=[ServerTest()],
        send_metrics_to_platform=False,
    )
    return losses[-1]


def take_turn(side: str, work: Work) -> None:
    """Run one side in this process, and print its seconds, megabytes and loss."""
    load = Workload(work)
    importlib.import_module("torch._dynamo")
    peer = {"pfl": run_pfl, "loop": run_loop}.get(side)
    began_s = time.perf_counter()
    loss = peer(load) if peer else run_rolecall(load, side)
    took_s = time.perf_counter() - began_s
    peak_mb = peak_memory_mb()
    sys.stdout.write(json.dumps([took_s, peak_mb, loss]) + "\n")


def measure(python: str, side: str, work: Work) -> list[float]:
    """Return the seconds, megabytes and loss of one side, from a process of its own."""
    import psutil

    command = [python, __file__, "--take-turn", side, json.dumps(work)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        together = 0
        while side == "processes" and process.poll() is None:
            with suppress(psutil.Error):  # one has ended
                root = psutil.Process(process.pid)
                together = max(together, sum(one.memory_full_info().pss for one in [root, *root.children(True)]))
            time.sleep(LOOK_S)
        printed = process.communicate()[0]
    if process.returncode != 0:
        sys.exit(f"{side} has failed on {work}")
    took_s, peak_mb, loss = json.loads(printed.splitlines()[-1])
    return [took_s, max(peak_mb, together / 1e6), loss]


def main() -> None:
    """Measure the sides in turns, and print the medians of each row."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--pfl", metavar="PYTHON", help="the interpreter of an environment with pfl")
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=["cnn", "small", "large"])
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--take-turn", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.take_turn:
        take_turn(options.take_turn[0], Work(*json.loads(options.take_turn[1])))
        return
    for name in options.rows:
        cells = [(work, side) for work, sides in ROWS[name] for side in sides if side != "pfl" or options.pfl]
        turns: dict[tuple[Work, str], list[list[float]]] = {cell: [] for cell in cells}
        for _ in range(options.turns):
            for (work, side), found in turns.items():
                found.append(measure(options.pfl if side == "pfl" else sys.executable, side, work))
        for (work, side), found in turns.items():
            took_s, peak_mb, loss = map(statistics.median, zip(*found, strict=True))
            spread = f"({min(found)[0]:.1f} to {max(found)[0]:.1f})"
            sys.stdout.write(f"{work!s:32} {side:9} {took_s:6.1f} s {spread:16} {peak_mb:6,.0f} MB  loss {loss:.3f}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
