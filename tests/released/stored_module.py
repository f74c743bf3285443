"""A user's torch module, which stored application files name."""

from __future__ import annotations

from torch import nn


class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 10))
