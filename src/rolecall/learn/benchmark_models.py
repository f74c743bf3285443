"""The models that go with the LEAF and MovieLens data sets. Importing this module does not import torch."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from rolecall.core.errors import CallerError
from rolecall.learn.data.dataset import Dataset
from rolecall.learn.data.leaf import CHARACTERS, WORDS
from rolecall.learn.pytorch.model import TorchModel

if TYPE_CHECKING:
    from torch import Tensor, nn

__all__ = ("CelebaCNN", "FemnistCNN", "MatrixFactorization", "RedditLSTM", "ShakespeareLSTM")


class FemnistCNN(TorchModel):
    """Two 5x5 convolutions (32 and 64 channels) and a dense layer of 512, for 28x28 pixels and 62 classes.

    `options` are those of `TorchModel`, here and in the other models of this module.
    """

    def __init__(self, *, seed: int | None = None, **options: Any) -> None:
        super().__init__(partial(_network, "femnist_cnn"), seed=seed, **options)


class CelebaCNN(TorchModel):
    """Four 3x3 convolutions of 32 channels and a dense layer, for RGB images of 84x84 pixels and 2 classes."""

    def __init__(self, *, seed: int | None = None, **options: Any) -> None:
        super().__init__(partial(_network, "celeba_cnn"), seed=seed, **options)


class ShakespeareLSTM(TorchModel):
    """Predicts the next character: embeddings of 8, two LSTM layers of 256, and a dense layer on the last output."""

    def __init__(self, *, seed: int | None = None, **options: Any) -> None:
        super().__init__(partial(_network, "NextTokenLSTM", CHARACTERS, 8), seed=seed, **options)


class RedditLSTM(TorchModel):
    """Predicts the next of `words` words: like `ShakespeareLSTM`, with embeddings of 200."""

    def __init__(self, words: int = WORDS, *, seed: int | None = None, **options: Any) -> None:
        super().__init__(partial(_network, "NextTokenLSTM", words, 200), seed=seed, **options)


class MatrixFactorization(TorchModel):
    """Predicts a rating as the dot product of a user's and a movie's factors, trained on the squared error.

    The default sizes are those of MovieLens ml-latest-small. Tests report `rmse`, and as `accuracy` the fraction of
    predictions that equal the rating when clamped to 0.5 to 5 and rounded to halves.
    """

    def __init__(
        self, users: int = 610, movies: int = 9_724, factors: int = 20, *, seed: int | None = None, **options: Any
    ) -> None:
        self._sizes = (users, movies)
        metrics = {"rmse": _rmse, "accuracy": _exact_hits, **options.pop("metrics", {})}
        make = partial(_network, "DotProductOfFactors", users, movies, factors)
        super().__init__(make, loss=options.pop("loss", "mse"), metrics=metrics, seed=seed, **options)

    def check(self, data: Dataset) -> None:
        """Raise `CallerError` for an empty dataset, or one with more users or movies than the model has."""
        super().check(data)
        for name, size, largest in zip(("users", "movies"), self._sizes, data.x.max(axis=0), strict=False):
            if largest >= size:
                raise CallerError(
                    f"MatrixFactorization has {size:,} {name}, and {data!r} has number {largest:,}. "
                    f"Set {name}= to one more than the largest number in the training and the test data."
                )


def _rmse(outputs: Tensor, ratings: Tensor) -> Tensor:
    return (outputs.ravel() - ratings.ravel()).square().mean().sqrt()


def _exact_hits(outputs: Tensor, ratings: Tensor) -> Tensor:
    return ((outputs.ravel().clamp(0.5, 5) * 2).round() == ratings.ravel() * 2).float().mean()


def _network(name: str, *arguments: int) -> nn.Module:
    from rolecall.learn.pytorch import networks

    made: nn.Module = getattr(networks, name)(*arguments)
    return made
