"""Measure what training costs on the engine `local`, where all nodes share a process, beside a plain loop.

    nox -s bench -- training                                     # all workloads; add --quick for a look
    python benchmarks/local_training.py peers                    # one of them
    python benchmarks/local_training.py --beside OTHER/bin/python  # and another version of rolecall, by its interpreter

`peers`: D-PSGD (Lian et al. 2017), 16 nodes in a ring, an MLP 64-1000-10 (300 kB), one step of batch 8 a round. The
loop makes the same steps and the same means in torch, with a module for each node. `peers-batched`: the same with
`batched=True`.

`ring-16` and `ring-1024`: D-PSGD with default settings and the user's own module, a perceptron 64-48-48-10 (24 kB). A
round is one step on a node's 20 samples, and every tenth ends with a test of each node on 200. Ten rounds are timed
together, on both sides.

`peers-memory`: a ring of 16 with an MLP 64-3300-3300-10 (45 MB), which each node tests in each round. The result is
the peak resident memory above that of the process with torch, the data and the user's module, in models for each node.

`batched`: federated averaging, 128 clients, an MLP 64-64-10, 40 steps of batch 8 a round, with `batched=True`. Its
"loop" is the same run without.

`clients`: federated averaging, 100 clients of Fashion-MNIST, of whom half train LeNet-5 for an epoch in each round, and
a test of the mean. The loop does the same in one thread.

The loop, rolecall and the other version take turns, each in a process of its own, and a ratio is that of one turn:
machines are not equally fast all the time. Where others compute beside it, trust the processor's time alone.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import json
import math
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from harness import peak_memory_mb
from rich.console import Console

NODES, HIDDEN, BATCH_SIZE, LR = 16, 1000, 8, 0.1
CLIENTS, FRACTION, CLIENT_BATCH_SIZE = 100, 0.5, 32
LARGE_WIDTH, MEMORY_ROUNDS, MODELS_PER_NODE_MAX = 3300, 5, 3
RING_SAMPLES, RING_TEST_SAMPLES, RING_TEST_EVERY = 20, 200, 10
MEMORY = "peers-memory"
SEED = 1

Body: TypeAlias = Callable[[int, Callable[[], None]], None]


@dataclass(frozen=True)
class Workload:
    """What is measured: the loop and rolecall run so many rounds, and call a function after every `span` of them."""

    loop: Body
    rolecall: Body
    rounds: int
    ratio_max: float
    span: int = 1


def peers(rounds: int, ended: Callable[[], None], batched: bool = False) -> None:
    """Run D-PSGD; a round ends when the last node has reported it."""
    import rolecall as rc
    from rolecall.architectures import dpsgd
    from rolecall.learn import shard
    from rolecall.learn.models import MLP

    shares = [shard("digits", "iid", index, NODES) for index in range(NODES)]
    app = dpsgd.app(
        rc.ElementSpec(class_=MLP, options={"hidden": HIDDEN, "batched": batched}), shares,
        topology="ring", rounds=rounds, batch_size=BATCH_SIZE, lr=LR, test_every=1, seed=SEED,
    )  # fmt: skip
    rc.run_sync(app, observers=[after_all(NODES, "trained", ended)])


def after_all(nodes: int, metric: str, ended: Callable[[], None]) -> Callable[[object], None]:
    """Return an observer that ends a round when all nodes have logged a metric for it."""
    reports: Counter[object] = Counter()

    def observe(record: object) -> None:
        if metric in (values := getattr(record, "values", {})):
            reports[values["round"]] += 1
            if reports[values["round"]] == nodes:
                ended()

    return observe


def peers_loop(rounds: int, ended: Callable[[], None]) -> None:
    """Make the same steps and means."""
    import torch

    from rolecall.learn import shard
    from rolecall.learn.models import MLP

    torch.set_num_threads(1)
    modules = [MLP(HIDDEN).module for _ in range(NODES)]
    shares = [shard("digits", "iid", index, NODES) for index in range(NODES)]
    data = [(torch.tensor(share.x), torch.tensor(share.y).long()) for share in shares]
    for round in range(rounds):
        first = round * BATCH_SIZE % (len(data[0][1]) - BATCH_SIZE)
        batch = slice(first, first + BATCH_SIZE)
        step_ring(modules, [(x[batch], y[batch]) for x, y in data])
        ended()


def step_ring(modules: list[Any], batches: list[tuple[Any, Any]]) -> None:
    """Make a round of D-PSGD in plain torch."""
    import torch
    import torch.nn.functional as F

    gradients = [
        torch.autograd.grad(F.cross_entropy(module(x), y), list(module.parameters()))
        for module, (x, y) in zip(modules, batches, strict=True)
    ]
    with torch.no_grad():
        before = [[parameter.data for parameter in module.parameters()] for module in modules]
        for at, module in enumerate(modules):
            neighbours = before[at - 1], before[(at + 1) % len(modules)]
            for parameter, left, right, gradient in zip(module.parameters(), *neighbours, gradients[at], strict=True):
                parameter.data = (parameter.data + left).add_(right).div_(3).add_(gradient, alpha=-LR)


def make_ring_work(nodes: int) -> tuple[Any, Any, Any]:
    """Return the module, and the samples and labels of all nodes; the first 200 are also the test set."""
    import numpy as np
    import torch
    from torch import nn

    torch.manual_seed(SEED)
    x = np.random.default_rng(SEED).standard_normal((nodes * RING_SAMPLES, 64), dtype=np.float32)
    module = nn.Sequential(nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 48), nn.ReLU(), nn.Linear(48, 10))
    return module, x, x[:, :10].argmax(1)


def ring(nodes: int, rounds: int, ended: Callable[[], None]) -> None:
    """Run D-PSGD with a small module of the user's; ten rounds end when the last node has been tested."""
    import rolecall as rc
    from rolecall.architectures import dpsgd
    from rolecall.learn import ArrayDataset

    module, x, y = make_ring_work(nodes)
    test = ArrayDataset(x[:RING_TEST_SAMPLES], y[:RING_TEST_SAMPLES])
    options: dict[str, Any] = {"rounds": rounds, "batch_size": RING_SAMPLES, "lr": LR, "seed": SEED}
    app = dpsgd.app(module, ArrayDataset(x, y), test=test, nodes=nodes, topology="ring", **options)
    rc.run_sync(app, observers=[after_all(nodes, "accuracy", ended)])


def ring_loop(nodes: int, rounds: int, ended: Callable[[], None]) -> None:
    """Make the same steps, means and tests."""
    import torch
    import torch.nn.functional as F

    torch.set_num_threads(1)
    module, *arrays = make_ring_work(nodes)
    x, y = map(torch.from_numpy, arrays)
    modules = [copy.deepcopy(module) for _ in range(nodes)]
    batches = list(zip(x.split(RING_SAMPLES), y.split(RING_SAMPLES), strict=True))
    x, y = x[:RING_TEST_SAMPLES], y[:RING_TEST_SAMPLES]
    for round in range(1, rounds + 1):
        step_ring(modules, batches)
        if round % RING_TEST_EVERY == 0:
            with torch.no_grad():
                for scores in (module(x) for module in modules):
                    F.cross_entropy(scores, y).item()
                    (scores.argmax(1) == y).float().mean().item()
            ended()


def peers_memory(rounds: int) -> dict[str, float]:
    """Run D-PSGD with a large model; return its size, and the peak memory of this process before and after, in MB."""
    from torch import nn

    import rolecall as rc
    from rolecall.architectures import dpsgd
    from rolecall.learn import shard

    shares = [shard("digits", "iid", index, NODES) for index in range(NODES)]
    module = nn.Sequential(
        nn.Flatten(),
        nn.Linear(64, LARGE_WIDTH),
        nn.ReLU(),
        nn.Linear(LARGE_WIDTH, LARGE_WIDTH),
        nn.ReLU(),
        nn.Linear(LARGE_WIDTH, 10),
    )
    before_mb = peak_memory_mb()
    test = shares[0].subset(range(BATCH_SIZE))
    options = {"rounds": rounds, "batch_size": BATCH_SIZE, "lr": LR, "test_every": 1, "seed": SEED}
    rc.run_sync(dpsgd.app(module, shares, topology="ring", test=test, **options))
    model_mb = sum(parameter.nbytes for parameter in module.parameters()) / 1e6
    return {"model": model_mb, "before": before_mb, "peak": peak_memory_mb()}


def clients(rounds: int, ended: Callable[[], None]) -> None:
    """Run federated averaging; a round ends with the test of its model."""
    import rolecall as rc
    from rolecall.architectures import fedavg
    from rolecall.learn.models import LeNet5

    app = fedavg.app(
        rc.ElementSpec(class_=LeNet5, options={"dataset": "fashion-mnist"}), "fashion-mnist",
        clients=CLIENTS, fraction=FRACTION, rounds=rounds, batch_size=CLIENT_BATCH_SIZE, seed=SEED,
    )  # fmt: skip
    rc.run_sync(app, observers=[partial(after_test, ended)])


def clients_loop(rounds: int, ended: Callable[[], None]) -> None:
    """Train, average and test in one thread."""
    from rolecall.learn import shard, test_set, weighted_mean
    from rolecall.learn.models import LeNet5

    model, tested = LeNet5(dataset="fashion-mnist"), test_set("fashion-mnist")
    shares = [shard("fashion-mnist", "iid", index, CLIENTS) for index in range(int(CLIENTS * FRACTION))]
    params = model.parameters()
    for _ in range(rounds):
        params = weighted_mean([model.fit(params, share, batch_size=CLIENT_BATCH_SIZE) for share in shares])
        model.evaluate(params, tested)
        ended()


def small_clients(rounds: int, ended: Callable[[], None], batched: bool = False) -> None:
    """Run federated averaging of 128 small perceptrons."""
    import rolecall as rc
    from rolecall.architectures import fedavg
    from rolecall.learn import MLP, load

    digits = load("digits")
    shares = [digits.subset(range(at, at + 320)) for at in range(0, 1024, 8)]
    app = fedavg.app(MLP(batched=batched), shares, test="digits", rounds=rounds, batch_size=BATCH_SIZE, seed=SEED)
    rc.run_sync(app, observers=[partial(after_test, ended)])


def after_test(ended: Callable[[], None], record: object) -> None:
    """End a round when its model has been tested."""
    if "accuracy" in getattr(record, "values", ()):
        ended()


WORKLOADS = {
    "peers": Workload(peers_loop, peers, rounds=100, ratio_max=1.5),
    "peers-batched": Workload(peers_loop, partial(peers, batched=True), rounds=100, ratio_max=1.5),
    "ring-16": Workload(partial(ring_loop, 16), partial(ring, 16), 1000, ratio_max=2, span=RING_TEST_EVERY),
    "ring-1024": Workload(partial(ring_loop, 1024), partial(ring, 1024), 30, ratio_max=2, span=RING_TEST_EVERY),
    "batched": Workload(small_clients, partial(small_clients, batched=True), rounds=10, ratio_max=0.25),
    "clients": Workload(clients_loop, clients, rounds=2, ratio_max=0.75),
}


def main() -> None:
    """Measure, and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    names = [*WORKLOADS, MEMORY]
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=f"{' or '.join(names)}; default: all")
    parser.add_argument("--turns", type=int, default=3, help="how often each is measured")
    parser.add_argument("--rounds", type=int, help="rounds of each turn, after one that does not count")
    parser.add_argument("--beside", metavar="PYTHON", help="the interpreter of another version to compare with")
    parser.add_argument("--quick", action="store_true", help="a look: one turn, a tenth of the rounds")
    parser.add_argument("--take-turn", choices=["loop", "rolecall"], help=argparse.SUPPRESS)
    options = parser.parse_args()
    turns = 1 if options.quick else options.turns
    for name in options.workloads or names:
        if name == MEMORY:
            rounds = options.rounds or (2 if options.quick else MEMORY_ROUNDS)
            if options.take_turn:
                json.dump(peers_memory(rounds), sys.stdout)
            else:
                report_memory(rounds, turns)
            continue
        workload = WORKLOADS[name]
        rounds = options.rounds or (max(workload.rounds // 10, 1) if options.quick else workload.rounds)
        if options.take_turn:
            take_turn(getattr(workload, options.take_turn), rounds, workload.span)
        else:
            compare(name, workload.ratio_max, rounds, turns, options.beside)


def take_turn(body: Body, rounds: int, span: int) -> None:
    """Run so many rounds after a first span; write the median seconds of a round, and of the processor in one."""
    clocks: list[tuple[float, float]] = []
    body((math.ceil(rounds / span) + 1) * span, lambda: clocks.append((time.perf_counter(), time.process_time())))
    pairs = list(itertools.pairwise(clocks))
    spent_s = [statistics.median(end[clock] - begin[clock] for begin, end in pairs) / span for clock in (0, 1)]
    json.dump(spent_s, sys.stdout)


def compare(name: str, ratio_max: float, rounds: int, turns: int, beside: str | None) -> None:
    """Have all take turns, and print how long a round takes each of them."""
    say = Console(highlight=False, soft_wrap=True).print
    interpreters = {"loop": sys.executable, "rolecall": sys.executable} | ({"other version": beside} if beside else {})
    spent_s: dict[str, list[tuple[float, float]]] = {who: [] for who in interpreters}
    for _ in range(turns):
        for who, python in interpreters.items():
            side = "loop" if who == "loop" else "rolecall"
            command = [python, __file__, name, "--rounds", str(rounds), "--take-turn", side]
            spent_s[who].append(json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout))
    for who, turns_s in spent_s.items():
        wall_ms, processor_ms = (statistics.median(clock) * 1e3 for clock in zip(*turns_s, strict=True))
        say(f"{name}, {who}: {wall_ms:.1f} ms a round, {processor_ms:.1f} ms of processors")
    say(f"{name}: rolecall takes {ratios(spent_s, 'loop')} the loop; at most {ratio_max:.2f} wanted")
    if beside:
        say(f"{name}: rolecall takes {ratios(spent_s, 'other version')} the other version")


def report_memory(rounds: int, turns: int) -> None:
    """Measure the memory of D-PSGD in a process for each turn, and print the median, the least and the largest."""
    command = [sys.executable, __file__, MEMORY, "--rounds", str(rounds), "--take-turn", "rolecall"]
    runs = [json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout) for _ in range(turns)]
    models = sorted((run["peak"] - run["before"]) / run["model"] / NODES for run in runs)
    peak_mb, before_mb = (statistics.median(run[key] for run in runs) for key in ("peak", "before"))
    say = Console(highlight=False, soft_wrap=True).print
    say(f"{MEMORY}, rolecall: {peak_mb:,.0f} MB at the peak, {before_mb:,.0f} MB before the run")
    found = f"{statistics.median(models):.2f} ({models[0]:.2f} to {models[-1]:.2f})"
    say(f"{MEMORY}: {found} models of {runs[0]['model']:.0f} MB for each node; at most {MODELS_PER_NODE_MAX} wanted")


def ratios(spent_s: dict[str, list[tuple[float, float]]], other: str) -> str:
    """Return the median ratios of rolecall's rounds to another's in the same turn, with the least and the largest."""
    said = []
    for clock in (0, 1):
        pairs = zip(spent_s["rolecall"], spent_s[other], strict=True)
        found = sorted(mine[clock] / theirs[clock] for mine, theirs in pairs)
        said.append(f"{statistics.median(found):.2f} ({found[0]:.2f} to {found[-1]:.2f})")
    return f"{said[0]} times as long, and {said[1]} times the processors' time, as"


if __name__ == "__main__":
    main()
