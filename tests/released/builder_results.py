"""Short runs of every demo with each feature, and the numbers that are kept of a run.

`python -m tests.released.builder_results [PATTERN]` records the cases whose names match, such as `'fedbuff+*'` or
`'demo *'`, with the code on `PYTHONPATH`. Record a case again only to correct a wrong result. New releases of Python,
torch or NumPy change the fingerprint: explain each difference that the tests then find, and record all cases again.
"""

from __future__ import annotations

import hashlib
import json
import logging
import sys
from collections import defaultdict
from fnmatch import fnmatchcase
from functools import cache
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import CATALOGUE
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset, FedAdam, Median, TorchModel, load

RECORDED = Path(__file__).parent / "builders"
CLIENTS = 6
SPARSE, CENTRAL, LOCAL = "ef(topk(0.1))", "central(0.5, clip=0.5, noise_seed=7)", "local(0.1, clip=0.5, noise_seed=7)"

FEATURES = {
    "plain": {},
    "upload": {"upload": SPARSE},
    "download": {"download": "quantize(8)"},
    "codecs": {"upload": SPARSE, "download": "quantize(8)"},
    "sparse": {"upload": SPARSE, "download": SPARSE},
    "codec": {"codec": "half"},
    "sharing": {"sharing": "topk(0.3)"},
    "choco": {"sharing": "choco(0.3)"},
    "central": {"privacy": CENTRAL, "quorum": 0},
    "local": {"privacy": LOCAL},
    "adaptive": {"privacy": "central(0.5, clip=0.5, quantile=0.5, noise_seed=7)", "quorum": 0},
    "secure": {"secure": "secagg"},
    "rule": {"rule": Median()},
    "optimizer": {"optimizer": FedAdam()},
    "keep": {"keep_optimizer": True, "model": {"momentum": 0.9}},
    "reset": {"keep_optimizer": False, "model": {"momentum": 0.9}},
    "momentum": {"model": {"momentum": 0.9}},
    "fraction": {"fraction": 0.7},
    "all": {"fraction": 1.0},
    "fixed": {"privacy": "central(0.5, clip=0.5, noise_seed=7, sampling='fixed')"},
    "personal": {"model": {"local": "3.*"}},
    "train": {"model": {"train": "own"}},
    "epochs": {"epochs": 2},
    "steps": {"local_steps": 3},
    "shards": {"shards": 2},
    "devices": {"devices": [1, 0.3, 1], "network": "lte"},
    "validation": {"validation_data": True},
    "stopping": {"early_stopping": 1, "lr": 1e-9},
    "schedule": {"lr": lambda round: 0.2 / round, "test_every": 2},
}
"""Options of builders by a short name; `model` holds options of the model."""

FOR_ALL = (
    *("upload", "download", "codecs", "codec", "sharing", "choco", "central", "local", "adaptive", "secure", "rule"),
    *("optimizer", "keep", "fraction", "personal", "shards"),
)
FAMILIES = ("fedavg", "hfl", "ps", "fedbuff", "dpsgd", "prsgd", "ring-allreduce")
FOR_FAMILIES = ("reset", "momentum", "train", "epochs", "steps", "validation", "stopping", "schedule", "devices")
MIXES = (
    *("fedavg+secure+central+all", "fedavg+secure+local", "fedavg+secure+adaptive+all", "fedavg+upload+central"),
    *("fedavg+codecs+local", "fedavg+rule+local", "fedavg+optimizer+central", "fedavg+codecs+rule+optimizer"),
    *("fedavg+personal+secure", "fedavg+personal+codecs", "fedbuff+codecs+optimizer", "ps+codecs+shards"),
    *("fedprox+train", "scaffold+train", "fednova+train", "fedasync+train", "gossip+train", "dpsgd+secure+reset"),
    *(
        "fedavg+secure+fixed",
        "fedavg+sparse",
        "fedsgd+sparse",
        "scaffold+sparse",
        "ssp+devices",
        "ebsp+devices",
        "fedasync+devices",
    ),
    *("fedat+devices", "hermes+devices", "gossip+devices", "adpsgd+devices", "wagma+devices", "dedloc+devices"),
)
SHORTER = {
    "etree": {"organize_every": 2},
    "wagma": {"tau": 2},
    "gossip-pga": {"period": 2},
    "selsync": {"window": 2, "rounds": 5},
    "ebsp": {"lookahead": 3, "rounds": 5},
    "ssp": {"staleness": 1},
    "fedat": {"rounds": 5},
    "hfl": {"steps": 2},
    "fedbuff": {"buffer_size": 3},
}
"""Periods that a few rounds can reach."""

COUNTS = (
    *("batch_size", "batches", "clients", "clock", "failures", "first_batch", "jobs", "shard_bytes", "shard_size"),
    *("stale_batches", "staleness", "test_failures", "tier", "trained", "version"),
)
"""Metrics that are whole numbers, and so can be compared on a machine that rounds differently."""


def make_net():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Tanh(), nn.Linear(8, 10))


def train_with_smoothing(module, loader, context):
    optimizer = torch.optim.SGD(module.parameters(), lr=context.lr)
    for _ in range(context.epochs):
        for x, y in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(module(x), y, label_smoothing=0.1)
            loss.backward()
            optimizer.step()
    return loss.item()


@cache
def make_data(has_validation):
    """Return a part of the digits, which keeps the runs short, and test data."""
    digits = load("digits")

    def take(start, count, **options):
        return ArrayDataset(digits.x[start : start + count], digits.y[start : start + count], 10, **options)

    return take(0, 300, **({"held_out": take(300, 60)} if has_validation else {})), take(400, 100)


def build(case):
    """Return the application of a case such as `fedavg+upload+central`."""
    name, *features = case.split("+")
    demo = CATALOGUE[name]
    options = {"partition": "dirichlet(1.0)", **demo.parameters, **demo.fixed, "rounds": 3, **SHORTER.get(name, {})}
    options["nodes" if "nodes" in options else "clients"] = CLIENTS
    for feature in features:
        options.pop({"epochs": "local_steps", "steps": "epochs"}.get(feature), None)
        options |= FEATURES[feature]
    of_model = options.pop("model", {})
    model = TorchModel(make_net, seed=1, **of_model | ({"train": train_with_smoothing} if "train" in of_model else {}))
    data, test = make_data(options.pop("validation_data", False))
    if "local" not in of_model or not is_federated(demo):
        options["test"] = test
    return import_module(f"rolecall.architectures.{demo.module}").app(model, data, seed=5, **options)


def is_federated(demo):
    """Return whether a demo has a server, which cannot test a model with personal layers."""
    return demo.module in (
        *("fedavg", "fedprox", "scaffold", "fednova", "qfedavg", "fedsgd", "hfl", "etree", "diloco", "hermes"),
        *("ps", "asp", "ssp", "ebsp", "pdp", "apdp", "fedasync", "fedbuff", "fedat"),
    )


def run_case(case):
    return rc.run_sync(build(case), engine="sim")


def run_demo(name):
    """Run what `rolecall demo NAME --engine sim` runs."""
    from rolecall.comparing.workload import packaged

    return rc.run_sync(packaged(name), engine="sim", seed=0)


def hash_bytes(*parts):
    return hashlib.blake2b(b"".join(parts), digest_size=4).hexdigest()


@cache
def compute_fingerprint():
    """Return a hash that differs between machines and library versions that round differently."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), make_net())
        x, y = torch.randn(50, 64), torch.arange(50) % 10
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    for size in 50, 32, 16, 7, 1:
        nn.functional.cross_entropy(net(x[:size]), y[:size]).backward()
    torch.set_num_threads(threads)
    flat = np.concatenate([value.grad.numpy().ravel() for value in net.parameters()])
    wide = flat.astype(np.float64)
    sums = np.array([flat @ flat, wide @ wide, np.einsum("i,i->", wide, wide), np.exp(wide).sum()])
    versions = f"{torch.__version__} {np.__version__} {sys.version_info[:2]}"
    return hash_bytes(flat.tobytes(), sums.tobytes(), versions.encode())


def summarize(history):
    """Return what is compared of a run. Each metric has its own hash, so a run may log further ones."""
    models = [model for model in (history.final, *dict(sorted(history.models.items())).values()) if model is not None]
    flat = np.concatenate([np.asarray(model.flat, np.float64) for model in models])
    series = defaultdict(list)
    for metric in history.metrics:
        for name, value in metric.values.items():
            if name != "round":
                kept = round(value, 4) if name == "epsilon" else value  # the fingerprint does not cover SciPy's FFT
                series[name].append((str(metric.role), metric.values.get("round"), kept))
    return {
        "model": hash_bytes(flat.tobytes()),
        "projections": [round(float(np.cos(np.arange(flat.size) * k) @ flat / np.sqrt(flat.size)), 6) for k in (1, 2)],
        "digest": history.digest[:8],
        "accuracy": history.last("accuracy") or history.last("client_accuracy"),
        "epsilon": history.last("epsilon") and round(history.last("epsilon"), 4),
        "time_s": history.metrics[-1].time_s,
        "bytes": history.sent_bytes[-1] if history.sent_bytes else None,
        **{f"metric {name}": hash_bytes(json.dumps(series[name]).encode()) for name in sorted(series)},
        "fingerprint": compute_fingerprint(),
    }


def find_differences(found, expected, *, tolerance=2e-3, case=""):
    """Return the fields that differ. On a machine that rounds differently, only some are compared, approximately."""
    if found["fingerprint"] != expected["fingerprint"]:
        # Rounding can change the size of an encoded message, as in FedAT, and with it the order of events.
        costs = () if case.startswith("fedat") else ("time_s", "bytes")
        counts = COUNTS if found["bytes"] == expected["bytes"] else ()
        expected = {
            "projections": pytest.approx(expected["projections"], abs=tolerance),
            "accuracy": pytest.approx(expected["accuracy"], abs=0.05),
            "epsilon": pytest.approx(expected["epsilon"], abs=1e-3),
            **{name: pytest.approx(expected[name], rel=1e-9) for name in costs if expected[name] is not None},
            **{name: found.get(name, "a value") for name in expected if name.startswith("metric ")},
            **{name: value for name, value in expected.items() if name.removeprefix("metric ") in counts},
        }
    return {name: f"{found.get(name)}, was {value}" for name, value in expected.items() if found.get(name) != value}


def read(name):
    return json.loads((RECORDED / f"{name}.json").read_text())


def write(name, entries):
    """Write a JSON object with one line for each entry."""
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items()]
    (RECORDED / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def list_cases():
    for name in CATALOGUE:
        yield from (f"{name}+{feature}" for feature in ("plain", *FOR_ALL, *(FOR_FAMILIES if name in FAMILIES else ())))
    yield from MIXES


def record(pattern="*+*"):
    """Record the cases that match; `demo NAME` stands for a whole demo."""
    for file, cases, run in ("results", list_cases(), run_case), ("demos", CATALOGUE, run_demo):
        entries = read(file) if (RECORDED / f"{file}.json").exists() else {}
        for case in (case for case in cases if fnmatchcase(f"demo {case}" if file == "demos" else case, pattern)):
            try:
                entries[case] = summarize(run(case))
            except (ApplicationFailed, ConfigError, TypeError) as error:
                if "unexpected keyword" not in str(error):
                    sys.stderr.write(f"{case} is refused: {error}\n")
        write(file, entries)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    record(*sys.argv[1:])
