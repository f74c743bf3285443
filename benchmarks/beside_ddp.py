"""Measure the parameter server and ring all-reduce beside `torch.distributed`, and the server's memory.

    python benchmarks/beside_ddp.py                  # both tables
    python benchmarks/beside_ddp.py --rows step --turns 5
    python benchmarks/beside_ddp.py --rows memory

`step`: two worker processes train a ResNet-18 (45 MB) with SGD on random 64 x 64 images, with one thread each. DDP uses
gloo on the loopback interface; `ps` has a third process for its server. The sides take turns, each turn in new
processes. A turn's figure is its median step after two steps of warm-up, and the table has the median of the turns. CPU
seconds are those of all processes together, so they also count work that an idle core hides.

`memory`: the server has a process of its own, whose resident memory is read after each push; the table has the largest.
In `idle`, two workers train while the others are never started. In `waiting`, all push and wait at a barrier. Shared
memory is the links' buffers between processes of one machine, most of them the senders'; it is limited to 1 GiB each.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
from msgspec import structs
from torch import nn
from torch.multiprocessing.spawn import start_processes

import rolecall as rc
from rolecall.architectures import allreduce, ps
from rolecall.architectures.base import Clocks, GradientServer, Worker, parameter_server_app
from rolecall.learn import ArrayDataset

WORKERS, CLASSES, SIDE, LR, WARM_UP = 2, 10, 64, 0.01, 2
SIDES = ("ddp", "ps", "allreduce")


class Residual(nn.Module):
    """The basic block of a ResNet."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.body = nn.Sequential(*convolve(inputs, outputs, 3, stride), nn.ReLU(), *convolve(outputs, outputs, 3, 1))
        self.skip = nn.Sequential(*convolve(inputs, outputs, 1, stride)) if stride > 1 else nn.Identity()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.relu(self.body(x) + self.skip(x))


def convolve(inputs: int, outputs: int, size: int, stride: int) -> list[nn.Module]:
    """Return a convolution and its normalization."""
    return [nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs)]


def make_resnet() -> nn.Module:
    """Return a ResNet-18."""
    blocks = [Residual(*widths) for widths in pairwise((64, 64, 64, 128, 128, 256, 256, 512, 512))]
    stem = [*convolve(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
    return nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, CLASSES))


def make_images(count: int, seed: int, side: int = SIDE) -> ArrayDataset:
    """Return random images and labels."""
    rng = np.random.default_rng(seed)
    return ArrayDataset(rng.standard_normal((count, 3, side, side), np.float32), np.arange(count) % CLASSES, CLASSES)


# ---------------------------------------------------------------------------------------------------------------- step


def read_clocks(root: int) -> tuple[float, float]:
    """Return the time, and the CPU seconds of all processes below one."""
    cpu_s = 0.0
    for process in (psutil.Process(root), *psutil.Process(root).children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            cpu_s += sum(process.cpu_times()[:2])
    return time.monotonic(), cpu_s


def train_with_ddp(rank: int, steps: int, batch_size: int, directory: str, root: int) -> None:
    """Run one rank; the first writes the clocks at the start of each step."""
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"file://{directory}/store", rank=rank, world_size=WORKERS)
    module = nn.parallel.DistributedDataParallel(make_resnet())
    optimizer = torch.optim.SGD(module.parameters(), LR)
    data, clocks = make_images(batch_size, rank), []
    for _ in range(steps):
        if rank == 0:
            clocks.append(read_clocks(root))
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(module(torch.tensor(data.x)), torch.tensor(data.y))
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    if rank == 0:
        Path(directory, "clocks").write_text(json.dumps(clocks))
    torch.distributed.destroy_process_group()


def run_ddp(steps: int, batch_size: int) -> list[Any]:
    """Return the clocks at the start of each step of DDP."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    with tempfile.TemporaryDirectory() as directory:
        arguments = steps, batch_size, directory, os.getpid()
        start: Any = start_processes
        start(train_with_ddp, arguments, WORKERS, start_method="fork")
        return list(json.loads(Path(directory, "clocks").read_text()))


class LogsClocks(rc.Extension, Worker):
    """Logs the clocks at the start of each step of the first worker."""

    def busy(self) -> Any:
        if self.id.home.endswith("1"):
            now_s, cpu_s = read_clocks(int(os.environ["BENCHMARK_ROOT"]))
            self.log(now_s=now_s, cpu_s=cpu_s)
        return super().busy()


def run_rolecall(side: str, steps: int, batch_size: int) -> list[Any]:
    """Return the clocks at the start of each step of an architecture, which tests nothing meanwhile."""
    os.environ["BENCHMARK_ROOT"] = str(os.getpid())
    data = [make_images(batch_size, rank) for rank in range(WORKERS)]
    options: dict[str, Any] = {"rounds": steps, "batch_size": batch_size, "lr": LR, "test": make_images(2, WORKERS)}
    app = (ps.app if side == "ps" else allreduce.app)(make_resnet, data, **options)

    def measured(name: str, spec: rc.RoleSpec) -> rc.RoleSpec:
        elements = {slot: element for slot, element in spec.elements.items() if not slot.startswith("test_")}
        return structs.replace(
            spec, elements=elements, extensions=[LogsClocks] if name in ("trainer", "worker") else []
        )

    roles = {key: {name: measured(name, spec) for name, spec in specs.items()} for key, specs in app.roles.items()}
    history = rc.run_sync(structs.replace(app, roles=roles), engine="processes", workers="each", seed=1)
    return [(one.values["now_s"], one.values["cpu_s"]) for one in history.metrics if "now_s" in one.values]


def measure_step(side: str, steps: int, batch_size: int) -> dict[str, float]:
    """Return the median seconds and CPU seconds of a step."""
    clocks = run_ddp(steps, batch_size) if side == "ddp" else run_rolecall(side, steps, batch_size)
    seconds, cpu_s = np.median(np.diff(clocks[WARM_UP:], axis=0), axis=0)
    return {"seconds": seconds, "cpu_s": cpu_s}


# -------------------------------------------------------------------------------------------------------------- memory


class MeasuredServer(GradientServer):
    """Starts only the first `working` workers, steps when all have pushed, and logs its memory."""

    def __init__(self, rounds: int, working: int, quorum: int | float = 0.5, deadline_s: float | None = None) -> None:
        super().__init__(rounds, LR, quorum, deadline_s)
        self.working = working

    def may_start(self, worker: rc.RoleId, clocks: Clocks) -> bool:
        return self.trainers.rank(worker) < self.working and self.jobs_done == 0

    def is_round_over(self) -> bool:
        return self.jobs_done == self.working

    async def after_job(self) -> None:
        self.log(own_mb=read_mb("RssAnon"), shared_mb=read_mb("RssShmem"))


def read_mb(field: str) -> float:
    """Return a part of the resident memory of this process, on Linux."""
    return int(Path("/proc/self/status").read_text().partition(f"{field}:")[2].split()[0]) * 1024 / 1e6


def measure_memory(workers: int, working: int) -> dict[str, float]:
    """Return the largest megabytes of a server whose workers are all in this process."""
    data = make_images(2 * workers, 0, side=8)
    common: Any = {"rounds": 2, "clients": workers, "test": make_images(2, 1, side=8)}
    app = parameter_server_app("ps", MeasuredServer, make_resnet, data, common, server_options={"working": working})
    app = structs.replace(app, nodes={**app.nodes, "server": rc.NodeSpec(engine="processes")})
    logged = [metric.values for metric in rc.run_sync(app, seed=1).metrics if "own_mb" in metric.values]
    return {name: max(float(values[name]) for values in logged) for name in ("own_mb", "shared_mb")}


# -------------------------------------------------------------------------------------------------------------- tables


def say(line: str) -> None:
    """Write a line at once."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def take_turn(*arguments: object) -> dict[str, float]:
    """Return one measurement, made in a process of its own."""
    command = [sys.executable, __file__, "--turn", *map(str, arguments)]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True, env={**os.environ, "OMP_NUM_THREADS": "1"})
    return dict(json.loads(done.stdout.splitlines()[-1]))


def print_steps(sides: list[str], turns: int, steps: int, batch_size: int) -> None:
    """Print the table of step times."""
    found: dict[str, list[dict[str, float]]] = {side: [] for side in sides}
    for _ in range(turns):
        for side in sides:
            found[side].append(take_turn(side, steps, batch_size))
    say(f"| batches of {batch_size} | step (s) | range | against {sides[0]} | CPU (s) |\n|---|---|---|---|---|")
    first = statistics.median(turn["seconds"] for turn in found[sides[0]])
    for side, measured in found.items():
        seconds = [turn["seconds"] for turn in measured]
        median, cpu_s = statistics.median(seconds), statistics.median(turn["cpu_s"] for turn in measured)
        say(f"| {side} | {median:.3f} | {min(seconds):.3f}-{max(seconds):.3f} | {median / first:.2f} | {cpu_s:.2f} |")


def print_memory() -> None:
    """Print the table of the server's memory."""
    say("| case | workers | of which train | server's own (MB) | shared (MB) |\n|---|---|---|---|---|")
    for case, workers, working in (("idle", 4, 2), ("idle", 100, 2), ("waiting", 4, 4), ("waiting", 16, 16)):
        found = take_turn("memory", workers, working)
        say(f"| {case} | {workers} | {working} | {found['own_mb']:.0f} | {found['shared_mb']:.0f} |")


def main() -> None:
    """Print the tables, or make one measurement."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=("step", "memory"), default=["step", "memory"])
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--turns", type=int, default=2)
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--batch-size", type=int, default=32)
    parser.add_argument("--turn", nargs=3, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.turn:
        side, *numbers = given.turn
        first, second = map(int, numbers)
        say(json.dumps(measure_memory(first, second) if side == "memory" else measure_step(side, first, second)))
        return
    if "step" in given.rows:
        print_steps(given.sides, given.turns, given.steps, given.batch_size)
    if "memory" in given.rows:
        print_memory()


if __name__ == "__main__":
    main()
