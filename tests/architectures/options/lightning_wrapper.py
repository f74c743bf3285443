"""A classifier as a `LightningModule`; Lightning is imported on first use, since that takes seconds."""

from __future__ import annotations

import pytest
from torch.nn.functional import cross_entropy


def as_lightning(net, **methods):
    class Lit(pytest.importorskip("pytorch_lightning").LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def forward(self, x):
            return self.net(x)

        def training_step(self, batch, index):
            return cross_entropy(self(batch[0]), batch[1])

    return type("Lit", (Lit,), methods)()
