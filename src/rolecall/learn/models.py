"""Small models that are ready to use. Importing this module does not import torch; making a model does."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from rolecall.core.errors import CallerError, ConfigError
from rolecall.learn.data.dataset import Dataset
from rolecall.learn.data.loading import about
from rolecall.learn.pytorch.model import TorchModel

if TYPE_CHECKING:
    from torch import nn

__all__ = ("CNN", "MLP", "LeNet5", "LogisticRegression", "ResNet8")


class MLP(TorchModel):
    """A multi-layer perceptron: hidden layers of the sizes `hidden`, then one output for each class.

    Samples of any shape are flattened to `inputs` values. `dataset`, the name of a dataset, sets `inputs`
    and `classes`; without it they are those of `digits` (64 and 10). `activation` is `relu`, `tanh` or
    `gelu`; `dropout` is the dropout probability of the hidden layers. `batched` and `seed` are as for `TorchModel`.
    """

    def __init__(
        self,
        hidden: int | Sequence[int] = 64,
        *,
        dataset: str | None = None,
        inputs: int = 64,
        classes: int = 10,
        activation: str = "relu",
        dropout: float = 0.0,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
        batched: bool = False,
        seed: int | None = None,
    ) -> None:
        if dataset is not None:
            info = about(dataset)
            inputs, classes = math.prod(info.shape), info.classes
        self._inputs = inputs
        sizes = [inputs, *([hidden] if isinstance(hidden, int) else hidden), classes]
        super().__init__(
            lambda: _network("mlp", sizes, activation, dropout),
            momentum=momentum,
            weight_decay=weight_decay,
            uses_rng=None if dropout else False,
            batched=batched,
            seed=seed,
        )

    def check(self, data: Dataset) -> None:
        """Raise `CallerError` for an empty dataset or samples of another size."""
        super().check(data)
        size = math.prod(data.x.shape[1:])
        if size != self._inputs:
            raise CallerError(
                f"{self!r} takes {self._inputs} values per sample, {data!r} has {size}. Make it with inputs={size}, or "
                "with dataset= and the name of the dataset."
            )


class LogisticRegression(MLP):
    """Softmax regression: one linear layer from the flattened sample to the classes; see `MLP` for the arguments."""

    def __init__(
        self,
        *,
        dataset: str | None = None,
        inputs: int = 64,
        classes: int = 10,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
        batched: bool = False,
        seed: int | None = None,
    ) -> None:
        super().__init__(
            (), dataset=dataset, inputs=inputs, classes=classes, momentum=momentum, weight_decay=weight_decay,
            batched=batched, seed=seed,
        )  # fmt: skip


class _ImageModel(TorchModel):
    """A model of square images of one shape, which `dataset`, the name of a data set, sets with the classes."""

    network: ClassVar[str]  # in rolecall.learn.pytorch.networks
    sizes: ClassVar[tuple[int, ...]] = ()  # the sides it can take; none: any
    advice = "MLP takes samples of any shape"

    def __init__(
        self,
        channels: int = 1,
        *,
        dataset: str | None = None,
        size: int | None = None,
        classes: int = 10,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
        seed: int | None = None,
    ) -> None:
        name = type(self).__name__
        if dataset is not None:
            info = about(dataset)
            (channels, size), classes = _image(info.shape, name, f"dataset {dataset!r}", self.advice), info.classes
        side = size or (28 if channels == 1 else 32)
        if self.sizes and side not in self.sizes:
            raise ConfigError(name, f"it cannot take images of {side}x{side} pixels", hint=self.advice)
        self._shape = (channels, side, side)
        super().__init__(
            lambda: _network(self.network, channels, side, classes),
            momentum=momentum,
            weight_decay=weight_decay,
            uses_rng=False,
            seed=seed,
        )

    def check(self, data: Dataset) -> None:
        """Raise `CallerError` for an empty data set or images of another shape."""
        super().check(data)
        if tuple(data.x.shape[1:]) != self._shape:
            expected, found = ("x".join(map(str, shape)) for shape in (self._shape, data.x.shape[1:]))
            raise CallerError(f"{self!r} takes images of {expected}, {data!r} has {found}. {self.advice}.")


class LeNet5(_ImageModel):
    """LeNet-5 (LeCun et al. 1998) with max pooling and ReLU: 61,706 parameters for one channel, 62,006 for three.

    Takes images of 28x28 (padded to 32x32 by the first layer) or of 32x32 pixels: `size` is 28 for one
    channel and 32 otherwise, unless it is given. `dataset`, the name of a dataset, sets `channels`, `size`
    and `classes`.
    """

    network = "lenet5"
    sizes = (28, 32)
    advice = "LeNet5 is for 28x28 and 32x32 pixels; MLP takes samples of any shape"


class CNN(_ImageModel):
    """Two 3x3 convolutions (32 and 64 channels) and two dense layers, for images of 28x28 or 32x32 pixels.

    It has 545,098 parameters for 3x32x32 and 547,522 for 1x28x28, the size of the model in RoleML's paper.
    """

    network = "cnn"
    sizes = (28, 32)
    advice = "CNN is for 28x28 and 32x32 pixels; MLP takes samples of any shape"


class ResNet8(_ImageModel):
    """An eight-layer residual network (He et al. 2016) with GroupNorm, for images of at least 8x8 pixels.

    GroupNorm has no running statistics, which harm training on non-IID data (Hsieh et al. 2020). With ten classes, it
    has 77,850 parameters for three channels and 77,562 for one.
    """

    network = "resnet8"


def _image(shape: tuple[int, ...], model: str, where: str, advice: str) -> tuple[int, int]:
    """Return the channels and the size of square images."""
    if len(shape) != 3 or shape[1] != shape[2]:
        raise ConfigError(model, f"{where} holds no square images: its samples are {list(shape)}", hint=advice)
    return shape[0], shape[1]


def _network(name: str, *arguments: Any) -> nn.Module:
    """Make a network in the memory layout in which torch's CPU kernels pool and convolve fastest."""
    import torch

    from rolecall.learn.pytorch import networks

    made: nn.Module = getattr(networks, name)(*arguments)
    return made.to(memory_format=torch.channels_last)
