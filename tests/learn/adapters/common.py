"""Data and checks that all adapters share."""

from __future__ import annotations

import random
import re
from pathlib import Path

import numpy as np

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.learn import ArrayDataset

ROOT = Path(__file__).parents[3]
X = np.random.default_rng(0).normal(size=(48, 4)).astype(np.float32)
CLASSES = ArrayDataset(X, X[:, :3].argmax(1))
TARGETS = ArrayDataset(X, X[:, 0] - 2 * X[:, 1])


def run(builder, model, data=CLASSES, how=None, **options):
    app = builder.app(model, data, **{"clients": 2, "rounds": 2, "test": data, **options})
    return rc.run_sync(app, **{"seed": 1, **(how or {})})


def assert_close(found, expected):
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-5, rtol=0)


def check_engines(builder, model, workers=1):
    engines = {}, {"engine": "processes", "workers": workers}
    here, there = (run(builder, model, how=how, epochs=1, batch_size=8, clients=3) for how in engines)
    assert here.final.digest() == there.final.digest()


def check_resume(model, directory, **options):
    for builder, codec in (fedavg, {"upload": "quantize"}), (dpsgd, {}):
        settings, path = {"epochs": 1, **codec, **options}, directory / builder.__name__
        run(builder, model, how={"checkpoints": path}, rounds=1, **settings)
        resumed = run(builder, model, how={"checkpoints": path, "resume": "last"}, **settings)
        assert resumed.final.digest() == run(builder, model, **settings).final.digest()


def check_seeds(model):
    first, again, other = (run(fedavg, model, how={"seed": seed}, rounds=1, lr=1e-9).final for seed in (1, 1, 2))
    assert first.digest() == again.digest()
    assert first.distance(other) > 0.1


def check_augmentation(model):
    from torch.utils.data import Dataset  # the other checks also run without torch

    class Augmented(Dataset):
        """Items whose noise comes from the global generators."""

        def __init__(self):
            self.noise = []

        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            self.noise.append(noise := random.random() + np.random.rand())
            return X[index] + np.float32(noise), CLASSES.y[index]

    data = Augmented()
    first, again = (run(fedavg, model, data, how={"engine": engine}) for engine in ("local", "sim"))
    assert (first.digest, first.last("loss")) == (again.digest, again.last("loss"))
    data.noise.clear()
    for seed in 1, 2:
        model.fit(model.parameters(), data, batch_size=8, seed=seed)
    assert len(set(data.noise)) >= 2 * len(data)


def run_manual(page):
    [code] = re.findall(r"```python\n(.*?)```", (ROOT / "docs/experiments" / page).read_text(), re.S)
    exec(code, names := {"__name__": __name__})
    return names


def make_padded():
    """Return rows of ones in a loader whose batches need no padding, unlike all rows together."""
    import torch

    def pad(rows):
        x, y = zip(*rows, strict=True)
        return torch.nn.utils.rnn.pad_sequence([*x], batch_first=True), torch.stack(y)

    rows = [(torch.ones(length, 1), torch.ones(1)) for length in [2] * 12 + [20] * 3]
    return torch.utils.data.DataLoader(rows, 4, collate_fn=pad)
