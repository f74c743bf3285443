"""The model that is compared: an ordinary torch module, which knows nothing of rolecall."""

import torch
from torch import nn


class Net(nn.Module):
    """A small convolutional network for the 8 x 8 images of handwritten digits."""

    def __init__(self) -> None:
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten())
        self.classes = nn.Linear(16 * 4 * 4, 10)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        scores: torch.Tensor = self.classes(self.features(images))
        return scores
