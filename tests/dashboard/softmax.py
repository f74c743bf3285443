"""A model and a trainer for the runs that the dashboard shows; they do without PyTorch, which is slow to import."""

from __future__ import annotations

import os
import time

import numpy as np

import rolecall as rc
from rolecall.architectures.base import Trainer
from rolecall.learn import Score, Update, batches


class Softmax:
    """Softmax regression on the digits. Training takes `sample_s` longer for each sample, as on a slow device."""

    def __init__(self, sample_s=0.0):
        self.sample_s = sample_s
        self.params = rc.Tensors({"weight": np.zeros((64, 10))})

    def parameters(self):
        return self.params

    def load(self, params):
        self.params = params

    def fit(self, params, data, *, epochs=1, batch_size=32, lr=0.1, seed=0):
        if self.sample_s:
            time.sleep(self.sample_s * len(data))
        weight = params["weight"]
        loss = self.evaluate(params, data).loss
        for batch in batches(data, batch_size, epochs=epochs, seed=seed):
            x = batch.x.reshape(len(batch), -1)
            weight = weight - lr * x.T @ (predict(weight, x) - np.eye(10)[batch.y]) / len(batch)
        return Update(rc.Tensors({"weight": weight}), samples=len(data), loss=loss)

    def evaluate(self, params, data):
        probabilities = predict(params["weight"], data.x.reshape(len(data), -1))
        loss = -np.log(probabilities[np.arange(len(data)), data.y]).mean()
        return Score(accuracy=float((probabilities.argmax(1) == data.y).mean()), loss=float(loss), samples=len(data))


def predict(weight, x):
    scores = np.exp(x @ weight)
    return scores / scores.sum(axis=1, keepdims=True)


class KillableTrainer(Trainer):
    """Tells which process to kill."""

    @rc.service(concurrent=True)
    async def pid(self) -> int:
        return os.getpid()
