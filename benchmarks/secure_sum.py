"""Time one secure sum of 20 clients with a million parameters each, beside Flower's SecAgg+.

    python benchmarks/secure_sum.py --flower OTHER/bin/python

OTHER is an environment with flwr. Both frameworks run a whole round in one process: the same float32 updates with the
same weights, the same number of neighbours and the same threshold. No client trains. rolecall runs `fedavg.app` on the
engine `local`, which includes starting and stopping its roles. Flower runs its `SecAggPlusWorkflow` and
`secaggplus_mod` on a grid that delivers messages by function calls, so it pays for no transport and opens no socket.
Each result is compared with the plain weighted mean. The script prints the medians of the repeats.
"""

from __future__ import annotations

import argparse
import copy
import json
import logging
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np

MAX_SAMPLES = 1000
TOLERANCE = 1e-4
OFFLINE = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}


@cache
def make_update(client: int, size: int) -> tuple[np.ndarray, int]:
    """Return a client's model and its number of samples."""
    rng = np.random.default_rng(client)
    return rng.standard_normal(size, np.float32) * 0.1, int(rng.integers(MAX_SAMPLES // 2, MAX_SAMPLES))


def prepare_rolecall(args: argparse.Namespace, bits: int) -> Callable[[], np.ndarray]:
    import rolecall as rc
    from rolecall.architectures import fedavg
    from rolecall.learn import ArrayDataset, Score, Update
    from rolecall.learn.privacy import SecureSum

    class Prepared:
        """A model whose training returns the update of the client that its data name."""

        def parameters(self) -> rc.Tensors:
            return rc.Tensors({"w": np.zeros(args.size, np.float32)})

        def load(self, params: rc.Tensors) -> None: ...

        def fit(self, params: rc.Tensors, data: ArrayDataset, **settings: Any) -> Update:
            values, samples = make_update(int(data.x[0, 0]), args.size)
            return Update(rc.Tensors({"w": values}), samples)

        def evaluate(self, params: rc.Tensors, data: ArrayDataset) -> Score:
            return Score(0.0, 0.0, 1)

    data = [ArrayDataset(np.full((1, 1), client, np.float32), np.zeros(1, int), 1) for client in range(args.clients)]
    secure = SecureSum(neighbours=args.neighbours, threshold=args.threshold, bits=bits)
    app = fedavg.app(Prepared(), data, test=data[0], rounds=1, secure=secure)
    return lambda: rc.run_sync(app).final["w"]


def prepare_flower(args: argparse.Namespace) -> Callable[[], np.ndarray]:
    from flwr.app import ConfigRecord, Context, Message, RecordDict
    from flwr.client import NumPyClient
    from flwr.client.mod import secaggplus_mod
    from flwr.clientapp import ClientApp
    from flwr.common import ndarrays_to_parameters
    from flwr.compat.common.recorddict_compat import parameters_to_arrayrecord
    from flwr.server import LegacyContext
    from flwr.server.compat.grid_client_proxy import GridClientProxy
    from flwr.server.strategy import FedAvg
    from flwr.server.workflow import SecAggPlusWorkflow
    from flwr.server.workflow.constant import MAIN_CONFIGS_RECORD, MAIN_PARAMS_RECORD, Key
    from flwr.supercore.task_identity import TaskIdentity

    logging.getLogger("flwr").setLevel(logging.ERROR)
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1

    class Prepared(NumPyClient):
        def __init__(self, client: int) -> None:
            self.client = client

        def fit(self, parameters: Any, config: Any) -> Any:
            values, samples = make_update(self.client, args.size)
            return [values], samples, {}

    def make_client(context: Context) -> Any:
        return Prepared(context.node_config["client"]).to_client()

    class MemoryGrid:
        """Calls the client app. Each client gets a copy of its message, as its mod changes the contents."""

        def __init__(self) -> None:
            self.app = ClientApp(make_client, mods=[secaggplus_mod])
            self.contexts = {n + 2: Context(1, n + 2, {"client": n}, RecordDict(), {}) for n in range(args.clients)}

        def send_and_receive(self, messages: list[Message], timeout: float | None = None) -> list[Message]:
            return [self.app(copy.deepcopy(sent), self.contexts[sent.metadata.dst_node_id]) for sent in messages]

    def run() -> np.ndarray:
        grid = MemoryGrid()
        context = LegacyContext(Context(1, 1, {}, RecordDict(), {}), strategy=FedAvg())
        for node in grid.contexts:
            context.client_manager.register(GridClientProxy(node, grid, 1))
        start = ndarrays_to_parameters([np.zeros(args.size, np.float32)])
        context.state.array_records[MAIN_PARAMS_RECORD] = parameters_to_arrayrecord(start, keep_input=True)
        context.state.config_records[MAIN_CONFIGS_RECORD] = ConfigRecord({Key.CURRENT_ROUND: 1})
        shares = min(args.neighbours + 1, args.clients)  # Flower counts a client's own share
        SecAggPlusWorkflow(shares, args.threshold, max_weight=MAX_SAMPLES)(grid, context)
        return context.state.array_records[MAIN_PARAMS_RECORD].to_numpy_ndarrays()[0]

    return run


def measure(args: argparse.Namespace) -> dict[str, float]:
    """Return the median seconds of one contender, and its largest deviation from the plain mean."""
    models, samples = zip(*(make_update(client, args.size) for client in range(args.clients)), strict=True)
    expected = sum(model.astype(np.float64) * count for model, count in zip(models, samples, strict=True)) / sum(
        samples
    )
    run = prepare_flower(args) if args.only == "flower" else prepare_rolecall(args, int(args.only[-2:]))
    cpu_s, wall_s, errors = [], [], []
    for _ in range(args.repeats):
        cpu_began, wall_began = time.process_time(), time.perf_counter()
        found = run()
        cpu_s.append(time.process_time() - cpu_began)
        wall_s.append(time.perf_counter() - wall_began)
        errors.append(float(np.abs(found - expected).max()))
    return {"cpu_s": statistics.median(cpu_s), "wall_s": statistics.median(wall_s), "error": max(errors)}


def show(line: str) -> None:
    sys.stdout.write(f"{line}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--flower", metavar="PYTHON", help="the interpreter of an environment with flwr")
    parser.add_argument("--clients", type=int, default=20)
    parser.add_argument("--size", type=int, default=1_000_000, help="parameters of the model")
    parser.add_argument("--neighbours", type=int, default=20, help="an even number; at most all other clients are used")
    parser.add_argument("--threshold", type=int, default=11)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.only:
        show(json.dumps(measure(args)))
        return

    pythons = {"rolecall, bits=64": sys.executable, "rolecall, bits=32": sys.executable, "flower": args.flower}
    results = {}
    show(f"{'':20}{'CPU s':>8}{'wall s':>8}{'largest error':>15}")
    for name, python in pythons.items():
        if python:
            command = [python, __file__, *sys.argv[1:], "--only", name]
            done = subprocess.run(command, env=os.environ | OFFLINE, stdout=subprocess.PIPE, text=True, check=True)
            results[name] = result = json.loads(done.stdout.splitlines()[-1])
            show(f"{name:20}{result['cpu_s']:8.2f}{result['wall_s']:8.2f}{result['error']:15.1e}")
    if wrong := [name for name, result in results.items() if not result["error"] < TOLERANCE]:
        sys.exit(f"{', '.join(wrong)}: the result is not the plain mean")
    if args.flower:
        ratio = results["flower"]["cpu_s"] / results["rolecall, bits=64"]["cpu_s"]
        show(f"Flower takes {ratio:.1f} times the CPU time of rolecall's default.")
        if ratio < 2:
            sys.exit("rolecall is less than twice as fast")


if __name__ == "__main__":
    main()
