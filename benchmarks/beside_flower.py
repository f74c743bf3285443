"""Run federated averaging on `local` and `processes`, beside Flower's pool of Ray actors: from start to end.

    python benchmarks/beside_flower.py --flower OTHER/bin/python   # an environment with flwr[simulation] and torch
    python benchmarks/beside_flower.py --flower OTHER/bin/python --work mlp --clients 10

The clients hold equal shares of Fashion-MNIST, or of scikit-learn's digits. In each round a tenth of 100 clients, or
all of ten, train a small convolutional network, or a perceptron, for an epoch in batches of 32; the server averages and
tests the model. Both use the same module, data and settings, and all cores. Measured are the seconds of
the whole program and its peak of memory (proportional set size of all its processes). They take turns.
"""

from __future__ import annotations

import argparse
import gzip
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch import nn

CHOSEN, BATCH_SIZE, SEED = 10, 32, 1
LR = {"cnn": 0.1, "mlp": 0.5}
FILES = Path("/usr/share/datasets/fashion-mnist")  # where Debian's package puts them
LOOK_S = 0.5


class Cnn(nn.Sequential):
    """Two convolutions and two dense layers: 206,922 values."""

    def __init__(self) -> None:
        super().__init__(
            nn.Conv2d(1, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 32, 5), nn.ReLU(), nn.MaxPool2d(2),
            nn.Flatten(), nn.Linear(512, 368), nn.ReLU(), nn.Linear(368, 10),
        )  # fmt: skip


class Mlp(nn.Sequential):
    """One hidden layer: 4,810 values."""

    def __init__(self) -> None:
        super().__init__(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


NETS: dict[str, Callable[[], nn.Module]] = {"cnn": Cnn, "mlp": Mlp}
DATA = {"cnn": "fashion-mnist", "mlp": "digits"}


def timed_model(make: Callable[[], nn.Module], file: str) -> Any:
    """Return a model that notes in a file from when to when it trains or tests."""
    from rolecall.learn import TorchModel

    def timed(method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        began_s, result = time.time(), method(*args, **options)
        with open(file, "a") as spans:
            spans.write(f"{method.__name__} {began_s} {time.time()}\n")
        return result

    model: Any = TorchModel(make, seed=SEED)
    model.train, model.evaluate = partial(timed, model.train), partial(timed, model.evaluate)
    return model


def busy_s(file: Path, method: str) -> float:
    """Return for how long a method was at work in any process."""
    total_s = until_s = 0.0
    lines = (line.split()[1:] for line in file.read_text().splitlines() if line.startswith(method))
    for began_s, ended_s in sorted(tuple(map(float, line)) for line in lines):
        total_s += max(0.0, ended_s - max(began_s, until_s))
        until_s = max(until_s, ended_s)
    return total_s


def run_rolecall(work: str, clients: int, rounds: int, directory: Path, engine: str) -> str:
    """Run the application on an engine with its defaults; return the last accuracy, and where the time went."""
    import rolecall as rc
    from rolecall.architectures import fedavg

    file = directory / "spans"
    model = rc.ElementSpec(factory=timed_model, options={"make": NETS[work], "file": str(file)})
    app = fedavg.app(
        model, DATA[work], clients=clients, fraction=CHOSEN / clients, rounds=rounds, batch_size=BATCH_SIZE,
        lr=LR[work], seed=SEED,
    )  # fmt: skip
    accuracy = rc.run_sync(app, engine=engine).last("accuracy")
    return f"accuracy {accuracy:.3f}, {busy_s(file, 'train'):.1f} s training, {busy_s(file, 'evaluate'):.1f} s testing"


def run_flower(work: str, clients: int, rounds: int, directory: Path) -> str:
    """Run the same in Flower's simulation, with one core for each actor; return the last accuracy."""
    from flwr.client import ClientApp, NumPyClient
    from flwr.common import Context, ndarrays_to_parameters
    from flwr.server import ServerApp, ServerAppComponents, ServerConfig
    from flwr.server.strategy import FedAvg
    from flwr.simulation import run_simulation

    accuracies: list[float] = []
    x, y = whole(work, "train")
    for index in range(clients):  # a client is made anew for each round, and reads no more than its own share
        np.savez(directory / f"{index}.npz", x=x[index::clients], y=y[index::clients])
    x, y = tensors(*whole(work, "test"))

    class Client(NumPyClient):  # type: ignore[misc]
        def __init__(self, index: int) -> None:
            self.x, self.y = tensors(**np.load(directory / f"{index}.npz"))

        def fit(self, parameters: list[Any], config: dict[str, Any]) -> tuple[list[Any], int, dict[str, Any]]:
            torch.set_num_threads(1)
            net = loaded(work, parameters)
            optimizer = torch.optim.SGD(net.parameters(), lr=LR[work])
            for batch in torch.randperm(len(self.x)).split(BATCH_SIZE):
                optimizer.zero_grad()
                nn.functional.cross_entropy(net(self.x[batch]), self.y[batch]).backward()
                optimizer.step()
            return [value.numpy() for value in net.state_dict().values()], len(self.x), {}

    def evaluate(server_round: int, parameters: list[Any], config: dict[str, Any]) -> Any:
        if server_round == 0:  # rolecall does not test the first model
            return None
        with torch.no_grad():
            outputs = torch.cat([*map(loaded(work, parameters), x.split(250))])
        accuracies.append(float((outputs.argmax(1) == y).float().mean()))
        return 0.0, {"accuracy": accuracies[-1]}

    def server(context: Context) -> ServerAppComponents:
        torch.manual_seed(SEED)
        initial = ndarrays_to_parameters([value.numpy() for value in NETS[work]().state_dict().values()])
        strategy = FedAvg(
            fraction_fit=CHOSEN / clients, fraction_evaluate=0.0, initial_parameters=initial, evaluate_fn=evaluate
        )
        return ServerAppComponents(config=ServerConfig(num_rounds=rounds), strategy=strategy)

    run_simulation(
        server_app=ServerApp(server_fn=server),
        client_app=ClientApp(client_fn=lambda context: Client(int(context.node_config["partition-id"])).to_client()),
        num_supernodes=clients,
        backend_config={
            "client_resources": {"num_cpus": 1, "num_gpus": 0.0},
            "init_args": {"include_dashboard": False},
        },
    )
    return f"accuracy {accuracies[-1]:.3f}"


def loaded(work: str, parameters: list[Any]) -> nn.Module:
    """Return a network with these parameters."""
    net = NETS[work]()
    net.load_state_dict({key: torch.tensor(value) for key, value in zip(net.state_dict(), parameters, strict=True)})
    return net


def whole(work: str, part: str) -> tuple[Any, Any]:
    """Return the samples and labels of a part of the data set, as arrays."""
    if work == "mlp":
        file = Path(find_spec("sklearn").origin).parent / "datasets/data/digits.csv.gz"  # its import takes a second
        digits = np.loadtxt(file, np.float32, delimiter=",")[(np.arange(1797) % 5 == 4) == (part == "test")]
        return digits[:, :-1] / 16, digits[:, -1]
    name = "t10k" if part == "test" else "train"
    with (
        gzip.open(FILES / f"{name}-images-idx3-ubyte.gz") as images,
        gzip.open(FILES / f"{name}-labels-idx1-ubyte.gz") as labels,
    ):
        x = np.frombuffer(images.read(), np.uint8, offset=16).reshape(-1, 1, 28, 28)
        return x, np.frombuffer(labels.read(), np.uint8, offset=8)


def tensors(x: Any, y: Any) -> tuple[torch.Tensor, torch.Tensor]:
    """Return samples and labels as a module and its loss take them."""
    return torch.tensor(x) / (255 if x.dtype == np.uint8 else 1), torch.tensor(y).long()


def measured(python: str, side: str, settings: list[str]) -> tuple[float, float, str]:
    """Run one side in a process of its own; return its seconds, its peak of memory in MB, and what it printed."""
    import psutil

    began_s, peaks = time.perf_counter(), [0]
    process = subprocess.Popen(
        [python, __file__, "--take-turn", side, *settings],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env={**os.environ, "FLWR_TELEMETRY_ENABLED": "0"},
    )  # fmt: skip
    ended = threading.Event()

    def watch() -> None:
        with suppress(psutil.NoSuchProcess):
            root = psutil.Process(process.pid)
            while not ended.wait(LOOK_S):
                total = 0
                for one in [root, *root.children(recursive=True)]:
                    with suppress(psutil.Error):  # it has ended
                        total += one.memory_full_info().pss
                peaks[0] = max(peaks[0], total)

    watcher = threading.Thread(target=watch)
    watcher.start()
    out, errors = process.communicate()
    took_s = time.perf_counter() - began_s
    ended.set()
    watcher.join()
    if process.returncode != 0:
        sys.exit(f"{side} has failed: {errors[-2000:]}")
    return took_s, peaks[0] / 1e6, out.strip().splitlines()[-1]


def main() -> None:
    """Measure both sides in turns, and print medians."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--flower", metavar="PYTHON", help="the interpreter of an environment with flwr[simulation]")
    parser.add_argument("--work", choices=list(NETS), default="cnn")
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--take-turn", choices=["local", "processes", "flower"], help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.take_turn:
        run = run_flower if options.take_turn == "flower" else partial(run_rolecall, engine=options.take_turn)
        with TemporaryDirectory() as directory:
            sys.stdout.write(f"{run(options.work, options.clients, options.rounds, Path(directory))}\n")
        return
    sides = dict.fromkeys(("local", "processes"), sys.executable) | (
        {"flower": options.flower} if options.flower else {}
    )
    settings = [f"--work={options.work}", f"--clients={options.clients}", f"--rounds={options.rounds}"]
    found: dict[str, list[tuple[float, float, str]]] = {side: [] for side in sides}
    for _ in range(options.turns):
        for side, python in sides.items():
            found[side].append(measured(python, side, settings))
    for side, turns in found.items():
        took_s, memory = (statistics.median(turn[at] for turn in turns) for at in (0, 1))
        sys.stdout.write(f"{side:9} {took_s:6.1f} s  {memory:6.0f} MB  {turns[-1][2]}\n")


if __name__ == "__main__":
    main()
