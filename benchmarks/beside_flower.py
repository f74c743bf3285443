"""Time federated averaging on `local` and `processes`, beside Flower's simulation and pfl-research.

    python benchmarks/beside_flower.py --flower OTHER/bin/python --pfl OTHER/bin/python
    python benchmarks/beside_flower.py --flower OTHER/bin/python --work mlp --clients 10

OTHER is an environment with the same version of torch, and with flwr[simulation] or pfl; for `mlp` also
with scikit-learn.

The clients hold equal partitions of Fashion-MNIST, or of scikit-learn's digits. In each round ten of them train a small
convolutional network, or a perceptron, for an epoch in batches of 32; the server averages and tests the model. All
frameworks get the same module, data and settings, and may use all cores: Flower has one Ray actor per core, and pfl
runs in one process with torch's default threads. They take turns. The script prints the medians of the whole program's
seconds and peak memory (proportional set size of all its processes).

Ray listens on ports without authentication, so Flower runs in a network namespace that has only loopback. That needs
Linux, `unshare` and `ip`.
"""

from __future__ import annotations

import argparse
import gzip
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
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
ENGINES = ("local", "processes")
PEERS = ("flower", "pfl")
LOOK_S = 0.5
TEST_BATCH = 250
OFFLINE = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # also on Linux: Ray uses 127.0.0.1 and looks for no other address
}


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


def run_rolecall(work: str, clients: int, rounds: int, engine: str) -> float:
    """Run the application on an engine with its defaults; return the last accuracy."""
    import rolecall as rc
    from rolecall.architectures import fedavg

    app = fedavg.app(
        NETS[work](),
        DATA[work],
        clients=clients,
        fraction=CHOSEN / clients,
        rounds=rounds,
        batch_size=BATCH_SIZE,
        lr=LR[work],
        seed=SEED,
    )
    return rc.run_sync(app, engine=engine).last("accuracy")


def run_pfl(work: str, clients: int, rounds: int) -> float:
    """Run the same in pfl-research; return the last accuracy."""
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

    accuracies: list[float] = []
    x, y = whole(work, "train")
    test = tensors(*whole(work, "test"))
    net: Any = NETS[work]()
    net.loss = lambda inputs, labels: nn.functional.cross_entropy(net(inputs), labels.long())
    net.metrics = lambda inputs, labels: {}  # no framework tests on the clients

    def read_partition(index: int) -> Dataset:
        order = np.random.permutation(np.arange(index, len(x), clients))  # pfl takes batches in the order given
        return Dataset(tensors(x[order], y[order]))

    class ServerTest(TrainingProcessCallback):  # type: ignore[misc]
        def after_central_iteration(self, aggregate_metrics: Any, model: Any, *, central_iteration: int) -> Any:
            accuracies.append(measure_accuracy(net, *test))
            return False, Metrics()

    np.random.seed(SEED)
    users = FederatedDataset(read_partition, get_user_sampler("minimize_reuse", list(range(clients))))
    FederatedAveraging().run(
        algorithm_params=NNAlgorithmParams(
            central_num_iterations=rounds, evaluation_frequency=rounds, train_cohort_size=CHOSEN, val_cohort_size=0
        ),
        backend=SimulatedBackend(training_data=users, val_data=users, postprocessors=[WeightByDatapoints()]),
        model=PyTorchModel(net, torch.optim.SGD, central_optimizer=torch.optim.SGD(net.parameters(), lr=1.0)),
        model_train_params=NNTrainHyperParams(
            local_num_epochs=1, local_learning_rate=LR[work], local_batch_size=BATCH_SIZE
        ),
        model_eval_params=NNEvalHyperParams(local_batch_size=TEST_BATCH),
        callbacks=[ServerTest()],
        send_metrics_to_platform=False,
    )
    return accuracies[-1]


def run_flower(work: str, clients: int, rounds: int, directory: Path) -> float:
    """Run the same in Flower's simulation, with one core for each actor; return the last accuracy."""
    require_loopback_only()
    # Without this file in its home directory, Ray queries the clouds' metadata services, even with statistics off.
    (directory / "ray_bootstrap_config.yaml").write_text("{}")
    os.environ.update(OFFLINE, HOME=str(directory))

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
        accuracies.append(measure_accuracy(loaded(work, parameters), x, y))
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
    return accuracies[-1]


def isolate_network() -> list[str]:
    """Return the start of a command that runs in a network namespace with only loopback; exit if there can be none."""
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    command = [
        "unshare",
        "--net",
        *as_root,
        "sh",
        "-c",
        'PATH="$PATH:/usr/sbin:/sbin" && ip link set lo up && exec "$@"',
        "sh",
    ]
    try:
        subprocess.run([*command, "true"], check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        cause = str(getattr(error, "stderr", error)).strip()
        sys.exit(
            f"Flower runs only in a network namespace, and none could be created: {cause}. "
            "Use Linux with `unshare` and `ip`, as root or with user namespaces enabled, or omit --flower."
        )
    return command


def require_loopback_only() -> None:
    """Exit unless loopback is the only network interface that is up."""
    links = subprocess.run(["ip", "-json", "link", "show", "up"], check=True, capture_output=True).stdout
    names = [link["ifname"] for link in json.loads(links) if link]
    if names != ["lo"]:
        sys.exit(f"Flower runs only where loopback is the only interface, and these are up: {names}. Use --flower.")


@torch.no_grad()
def measure_accuracy(net: nn.Module, x: torch.Tensor, y: torch.Tensor) -> float:
    """Test a network, in batches of the size that rolecall uses."""
    outputs = torch.cat([*map(net, x.split(TEST_BATCH))])
    return float((outputs.argmax(1) == y).float().mean())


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


def measured(python: list[str], side: str, settings: list[str]) -> tuple[float, float, float]:
    """Run one side in a process of its own; return its seconds, its peak of memory in MB, and its accuracy."""
    import psutil

    began_s, peaks = time.perf_counter(), [0]
    command = [*python, __file__, "--take-turn", side, *settings]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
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
    return took_s, peaks[0] / 1e6, float(out.strip().splitlines()[-1])


def take_turn(side: str, work: str, clients: int, rounds: int) -> float:
    """Run one side in this process; return the last accuracy."""
    torch.manual_seed(SEED)
    if side == "flower":
        with TemporaryDirectory() as directory:
            return run_flower(work, clients, rounds, Path(directory))
    if side == "pfl":
        return run_pfl(work, clients, rounds)
    return run_rolecall(work, clients, rounds, engine=side)


def main() -> None:
    """Measure all sides in turns, and print medians and ratios."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--flower", metavar="PYTHON", help="the interpreter of an environment with flwr[simulation]")
    parser.add_argument("--pfl", metavar="PYTHON", help="the interpreter of an environment with pfl")
    parser.add_argument("--work", choices=list(NETS), default="cnn")
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--take-turn", choices=[*ENGINES, *PEERS], help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.take_turn:
        sys.stdout.write(f"{take_turn(options.take_turn, options.work, options.clients, options.rounds)}\n")
        return
    sides = {engine: [sys.executable] for engine in ENGINES}
    if options.flower:
        sides["flower"] = [*isolate_network(), options.flower]
    if options.pfl:
        sides["pfl"] = [options.pfl]
    settings = [f"--work={options.work}", f"--clients={options.clients}", f"--rounds={options.rounds}"]
    found: dict[str, list[tuple[float, float, float]]] = {side: [] for side in sides}
    for _ in range(options.turns):
        for side, python in sides.items():
            found[side].append(measured(python, side, settings))
    medians = {side: [*map(statistics.median, zip(*turns, strict=True))] for side, turns in found.items()}
    for side, (took_s, memory, accuracy) in medians.items():
        line = f"{side:9} {took_s:6.1f} s  {memory:6.0f} MB  accuracy {accuracy:.3f}"
        if side in ENGINES:
            line += "".join(
                f"  {medians[peer][0] / took_s:.2f} times as fast as {peer}" for peer in PEERS if peer in sides
            )
        sys.stdout.write(f"{line}\n")


if __name__ == "__main__":
    main()
