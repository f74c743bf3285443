"""Data sets that number their own classes, in a module that other processes can import."""

from __future__ import annotations

from pathlib import Path

import torch
from torch.utils.data import Dataset

COLOURS = ("blue", "green", "red")


def features(name):
    return torch.eye(3)[COLOURS.index(name.lower())]


class Folder(Dataset):
    """Has the attributes of torchvision's `ImageFolder`, and makes samples from the names of the files."""

    def __init__(self, names, target_transform=None, each=10):
        self.root = "site"
        self.classes = list(names)
        self.class_to_idx = {name: at for at, name in enumerate(names)}
        self.samples = [(f"site/{name}/{n}.png", at) for at, name in enumerate(names) for n in range(each)]
        self.targets = [label for _, label in self.samples]
        self.target_transform = target_transform

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        path, label = self.samples[index]
        return features(Path(path).parent.name), self.target_transform(label) if self.target_transform else label


class Listed(Dataset):
    """Has `classes` and nothing else; its labels are tensors."""

    def __init__(self, names):
        self.classes = list(names)

    def __len__(self):
        return 10 * len(self.classes)

    def __getitem__(self, index):
        label = index % len(self.classes)
        return features(self.classes[label]), torch.tensor(label)


def read_folder(index):
    return Folder(COLOURS[index:])


def make_net():
    return torch.nn.Linear(3, 3)
