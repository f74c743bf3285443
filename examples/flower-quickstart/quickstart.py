"""Flower's quickstart for PyTorch: a network with its own `train` and `test`, which the last lines federate."""

# mypy: ignore-errors
# pyright: basic

import torch
from datasets import Dataset
from sklearn.datasets import load_digits
from torch import nn

from rolecall.architectures import fedavg
from rolecall.learn import TorchModel


def train(net, trainloader, epochs, lr, device):
    criterion = nn.CrossEntropyLoss()
    optimizer = torch.optim.SGD(net.parameters(), lr=lr, momentum=0.9)
    running_loss = 0.0
    for _ in range(epochs):
        for batch in trainloader:
            optimizer.zero_grad()
            loss = criterion(net(batch["img"].to(device)), batch["label"].to(device))
            loss.backward()
            optimizer.step()
            running_loss += loss.item()
    return running_loss / (epochs * len(trainloader))


def test(net, testloader, device):
    correct, loss = 0, 0.0
    with torch.no_grad():
        for batch in testloader:
            outputs, labels = net(batch["img"].to(device)), batch["label"].to(device)
            loss += nn.functional.cross_entropy(outputs, labels).item()
            correct += (outputs.argmax(dim=1) == labels).sum().item()
    return loss / len(testloader), correct / len(testloader.dataset)


model = TorchModel(
    nn.Sequential(nn.Conv2d(1, 16, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(16 * 3 * 3, 10)),
    train=lambda net, loader, now: train(net, loader, now.epochs, now.lr, now.device),
    evaluate=lambda net, loader, now: test(net, loader, now.device),
)
images, labels = load_digits(return_X_y=True)
data = Dataset.from_dict({"img": images.reshape(-1, 1, 8, 8) / 16, "label": labels}).with_format("torch")
app = fedavg.app(model, data, clients=10, fraction=0.5, rounds=3, batch_size=16, lr=0.1)
