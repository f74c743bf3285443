"""Federated averaging of a ResNet-18 with batch normalisation, on images that are augmented as they are read."""

from itertools import pairwise
from typing import Literal

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import TorchModel, load


class Block(nn.Module):
    """Two convolutions with batch normalisation, and a skip connection."""

    def __init__(self, inputs: int, outputs: int, stride: int = 1) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False),
            nn.BatchNorm2d(outputs),
            nn.ReLU(),
            nn.Conv2d(outputs, outputs, 3, padding=1, bias=False),
            nn.BatchNorm2d(outputs),
        )
        if inputs == outputs:
            self.shortcut: nn.Module = nn.Identity()
        else:
            self.shortcut = nn.Sequential(nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.relu(self.layers(x) + self.shortcut(x))


class ResNet18(nn.Sequential):
    """ResNet-18 (He et al. 2016). The original has width 64 and takes colour images."""

    def __init__(self, width: int = 8, classes: int = 10) -> None:
        layers = [nn.Conv2d(1, width, 3, stride=2, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU()]
        layers += [Block(width, width), Block(width, width)]
        for before, after in pairwise((width, 2 * width, 4 * width, 8 * width)):
            layers += [Block(before, after, stride=2), Block(after, after)]
        super().__init__(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8 * width, classes))


class Clothes(Dataset[tuple[torch.Tensor, int]]):
    """Images of Fashion-MNIST; if `augmented`, they are randomly shifted and flipped each time they are read."""

    def __init__(self, split: Literal["train", "test"], images: range, augmented: bool = False) -> None:
        found = load("fashion-mnist", split).subset(images)
        self.images, self.labels, self.augmented = torch.tensor(found.x) / 255, found.y, augmented

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        image = self.images[index]
        if self.augmented:
            top, left, mirrored = (int(number) for number in torch.randint(0, 4, (3,)))
            image = nn.functional.pad(image, (2, 2, 2, 2))[:, top : top + 28, left : left + 28]
            image = image.flip(-1) if mirrored % 2 else image
        return image, int(self.labels[index])


def application(clients: int = 4, images: int = 500, rounds: int = 5) -> rc.App:
    """Return the application; `images` is the number of images per client."""
    shares = [range(client * images, (client + 1) * images) for client in range(clients)]
    loaders = [DataLoader(Clothes("train", share, augmented=True), shuffle=True) for share in shares]
    model = TorchModel(ResNet18, momentum=0.9, weight_decay=5e-4)
    return fedavg.app(model, loaders, test=Clothes("test", range(500)), rounds=rounds, batch_size=25, lr=0.02)


if __name__ == "__main__":
    history = rc.run_sync(application(), engine="processes", seed=7)  # on all cores
    for round, accuracy in history.curve("accuracy"):
        print(f"round {round:.0f}: accuracy {accuracy:.2f}")
