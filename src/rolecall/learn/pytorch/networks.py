"""The networks of `rolecall.learn.models`, in torch."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import torch
import torch.nn.functional as F
from torch import nn

from rolecall.core.errors import ConfigError, nearest

_ACTIVATIONS = {"relu": nn.ReLU, "tanh": nn.Tanh, "gelu": nn.GELU}
_WIDTHS = (16, 32, 64)
_GROUP = 8  # channels a group


def mlp(sizes: Sequence[int], activation: str, dropout: float) -> nn.Module:
    """Return dense layers of these sizes, with dropout after each hidden one."""
    if activation not in _ACTIVATIONS:
        hint = f"Choose one of {', '.join(_ACTIVATIONS)}.{nearest(activation, _ACTIVATIONS)}"
        raise ConfigError("MLP", f"there is no activation {activation!r}", hint=hint)
    layers: list[nn.Module] = [nn.Flatten()]
    for before, after in pairwise(sizes[:-1]):
        layers += [nn.Linear(before, after), _ACTIVATIONS[activation](), *([nn.Dropout(dropout)] if dropout else [])]
    return nn.Sequential(*layers, nn.Linear(sizes[-2], sizes[-1]))


def lenet5(channels: int, size: int, classes: int) -> nn.Module:
    """Return LeNet-5 for images of 28x28 or 32x32."""
    return nn.Sequential(
        nn.Conv2d(channels, 6, 5, padding=(32 - size) // 2),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(6, 16, 5),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * 5 * 5, 120),
        nn.ReLU(),
        nn.Linear(120, 84),
        nn.ReLU(),
        nn.Linear(84, classes),
    )


def cnn(channels: int, size: int, classes: int) -> nn.Module:
    """Return two convolutions and two dense layers."""
    hidden = 128 if size == 32 else 168
    return nn.Sequential(
        nn.Conv2d(channels, 32, 3, padding=1),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3, padding=1),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(64 * (size // 4) ** 2, hidden),
        nn.ReLU(),
        nn.Linear(hidden, classes),
    )


def resnet8(channels: int, size: int, classes: int) -> nn.Module:
    """Return ResNet-8 with group norm (Wu and He 2018): a convolution, three residual blocks and a dense layer."""
    blocks: list[nn.Module] = []
    before = _WIDTHS[0]
    for width in _WIDTHS:
        blocks.append(_Block(before, width, stride=1 if width == before else 2))
        before = width
    return nn.Sequential(
        _convolution(channels, _WIDTHS[0]),
        _norm(_WIDTHS[0]),
        nn.ReLU(),
        *blocks,
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(before, classes),
    )


def femnist_cnn() -> nn.Module:
    """Return two 5x5 convolutions and two dense layers, for 28x28 pixels and 62 classes."""
    return nn.Sequential(
        *_pooled_convolution(1, 32, 5),
        *_pooled_convolution(32, 64, 5),
        nn.Flatten(),
        nn.Linear(64 * 7 * 7, 512),
        nn.ReLU(),
        nn.Linear(512, 62),
    )


def celeba_cnn() -> nn.Module:
    """Return four 3x3 convolutions and a dense layer, for 3x84x84 pixels and 2 classes."""
    layers = [layer for before in (3, 32, 32, 32) for layer in _pooled_convolution(before, 32, 3)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(32 * 5 * 5, 2))


def _pooled_convolution(before: int, width: int, kernel: int) -> list[nn.Module]:
    return [nn.Conv2d(before, width, kernel, padding=kernel // 2), nn.MaxPool2d(2), nn.ReLU()]


class NextTokenLSTM(nn.Module):
    """An embedding, two LSTM layers of 256, and scores for the next token from the last output."""

    def __init__(self, tokens: int, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(tokens, width)
        self.lstm = nn.LSTM(width, 256, num_layers=2, batch_first=True)
        self.output = nn.Linear(256, tokens)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        states, _ = self.lstm(self.embedding(x.long()))
        scores: torch.Tensor = self.output(states[:, -1])
        return scores


class DotProductOfFactors(nn.Module):
    """Maps pairs of (user, movie) to the dot product of their factors."""

    def __init__(self, users: int, movies: int, factors: int) -> None:
        super().__init__()
        self.users, self.movies = nn.Embedding(users, factors), nn.Embedding(movies, factors)
        for table in self.users, self.movies:
            nn.init.uniform_(table.weight, -0.05, 0.05)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        pairs = x.long()
        products: torch.Tensor = self.users(pairs[:, 0]) * self.movies(pairs[:, 1])
        return products.sum(dim=1)


class _Block(nn.Module):
    """Two convolutions, and what came in added to what comes out."""

    def __init__(self, before: int, width: int, stride: int) -> None:
        super().__init__()
        self.first, self.first_norm = _convolution(before, width, stride), _norm(width)
        self.second, self.second_norm = _convolution(width, width), _norm(width)
        same = before == width and stride == 1
        self.shortcut = nn.Identity() if same else nn.Conv2d(before, width, 1, stride=stride, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        inner = F.relu(self.first_norm(self.first(x)))
        inner = self.second_norm(self.second(inner))
        return F.relu(inner + self.shortcut(x))


def _convolution(before: int, width: int, stride: int = 1) -> nn.Conv2d:
    return nn.Conv2d(before, width, 3, stride=stride, padding=1, bias=False)


def _norm(width: int) -> nn.GroupNorm:
    return nn.GroupNorm(width // _GROUP, width)
