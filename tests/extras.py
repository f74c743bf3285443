"""Use one extra in an environment that has no other: `nox -s "extras(jax)"` runs this outside the checkout."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import numpy as np

import rolecall as rc
from rolecall import learn
from rolecall.architectures import dpsgd, fedavg

ROOT = Path(__file__).parents[1]
EXAMPLE = ROOT / "examples/own-model-and-data"
ROLECALL = Path(sys.executable).with_name("rolecall")
X = np.random.default_rng(0).standard_normal((400, 4), dtype=np.float32)
Y = (X[:, 0] > 0).astype(int)
DATA = learn.ArrayDataset(X, Y, 2)


def command(*arguments):
    return subprocess.run([ROLECALL, *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def train(model=None, data=DATA, engine="local", builder=fedavg.app, **options):
    if model is None:
        model = runpy.run_path(EXAMPLE / "own_model.py")["Softmax"](4, 2)
    history = rc.run_sync(builder(model, data, test=DATA, clients=4, rounds=10, **options), engine=engine, seed=1)
    assert history.last("accuracy") > 0.8
    return history


def use_none():
    assert "Ready" in command("doctor")
    command("run", EXAMPLE, "--engine", "processes")
    train(engine="sim")


def use_torch():
    import torch

    torch.manual_seed(0)
    train(torch.nn.Linear(4, 2), engine="processes", lr=0.5)


def use_keras():
    import keras

    layer = keras.layers.Dense(2, "softmax", kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((4,)), layer])
    model.compile(keras.optimizers.SGD(0.5), "sparse_categorical_crossentropy", metrics=["accuracy"])
    assert train(model).digest == train(model, engine="processes").digest


def use_jax():
    import optax

    def loss(params, x, y):
        logits = x @ params["w"]
        value = optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()
        return value, {"accuracy": (logits.argmax(1) == y).mean()}

    train(learn.JaxModel({"w": np.zeros((4, 2), np.float32)}, loss))


def use_sklearn():
    from sklearn.linear_model import SGDClassifier

    train(learn.SklearnModel(SGDClassifier("log_loss"), inputs=4, classes=2), engine="processes")


def use_data():
    np.savetxt("table.csv", np.c_[X, Y], "%g", ",", header="a,b,c,d,label", comments="")
    train(data=learn.read_tables("table.csv", label="label").pool())
    assert learn.test_set("digits").x.shape[1:] == (1, 8, 8)


def use_plots():
    command("run", EXAMPLE)
    assert next(Path("runs").rglob("curve.png")).read_bytes().startswith(b"\x89PNG")


def use_containers():
    with runpy.run_path(ROOT / "tests/docker_engines.py")["start_engine"]() as engine:
        assert "Nothing to remove" in command("clean", "--docker-host", engine.host)
    command("image", EXAMPLE, "--output", "image")
    assert Path("image/Dockerfile").exists()


def use_kubernetes():
    assert re.search(r"kubernetes-asyncio.*\(extra kubernetes\)", command("doctor"))
    assert "kind: Job" in command("run", EXAMPLE, "--engine", "kubernetes", "--image", "mine", "--dry-run")


def use_dashboard():
    command("run", EXAMPLE)
    with subprocess.Popen([ROLECALL, "dashboard"], stdout=subprocess.PIPE, text=True) as served:
        try:
            assert b"uPlot" in urlopen(served.stdout.readline().split()[1]).read()
        finally:
            served.terminate()


def use_compression():
    train(builder=dpsgd.app, sharing="wavelet(0.5)")


def use_privacy():
    from rolecall.learn.privacy import CentralDP

    assert 98 < train(privacy=CentralDP(epsilon=100, delta=1e-5, clip=0.2, noise_seed=1)).last("epsilon") <= 100


def use_tensorboard():
    command("run", EXAMPLE, "--tensorboard", "logs")
    assert any(b"accuracy" in file.read_bytes() for file in Path("logs").rglob("events.*"))


def use_mlflow():
    command("run", EXAMPLE, "--mlflow", "sqlite:///mlflow.db")
    assert b"coordinator/accuracy" in Path("mlflow.db").read_bytes()


def use_wandb():
    command("run", EXAMPLE, "--wandb", "mine")
    assert any(b"accuracy" in file.read_bytes() for file in Path().rglob("*.wandb"))


if __name__ == "__main__":
    assert "site-packages" in rc.__file__
    extra, _, backend = sys.argv[1].partition(",")
    os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false", MLFLOW_DISABLE_TELEMETRY="true")
    os.environ["KERAS_BACKEND"] = backend
    globals()[f"use_{extra}"]()
