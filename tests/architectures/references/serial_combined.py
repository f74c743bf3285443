"""One serial loop for each family, in which every feature can be switched on. Imports only numpy and torch.

A model is one float64 vector: a hidden layer, and then a head, which may be personal. `features` is a set of the names
in `test_feature_pairs`. A secure sum and a resumed run change no result, so they do not occur here.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch.nn import functional as F

from .serial import CLASSES, INPUTS, Node, mixing, seed_for

HIDDEN = 4
BODY = HIDDEN * INPUTS + HIDDEN
ROUNDS, BATCH_SIZE, LR, LOCAL_STEPS = 4, 4, 0.2, 2
CLIP, NOISE = 0.15, 0.1
KEPT, DECIMALS, GAMMA = 0.4, 2, 0.5
SERVER_LR, MOMENTUM = 0.8, 0.5


def predict(params, x):
    first, first_bias, head, head_bias = params.split([HIDDEN * INPUTS, HIDDEN, CLASSES * HIDDEN, CLASSES])
    return torch.tanh(x @ first.view(HIDDEN, INPUTS).T + first_bias) @ head.view(CLASSES, HIDDEN).T + head_bias


def penalty(outputs, received_outputs, round):
    return 0.02 * round * outputs.square().mean() + 0.3 * (outputs - received_outputs).square().mean()


def bend(change, previous, round, client):
    """Return a transformed change. It is not linear, so it gives another result at any other place in a round."""
    return np.tanh(4 * change) / 4 * (1 + 0.05 * round + 0.02 * int((client or "0")[-1])) + 0.25 * previous


def may_keep_state(stage, features):
    return stage != "on_server" or "central" not in features  # it would carry a client's change past the clipping


def top_k(values):
    kept = np.argsort(-np.abs(values), kind="stable")[: round(KEPT * len(values))]
    return np.where(np.isin(np.arange(len(values)), kept), values, 0.0)


def clip(change):
    return change * min(1.0, CLIP / np.linalg.norm(change))


class Party:
    """What any role can do to a change, with the state that it keeps for that."""

    def __init__(self, features, role):
        self.features, self.role, self.node = features, role, role.partition("/")[0]
        self.previous, self.residual, self.velocity = {}, 0.0, 0.0

    def transform(self, stage, change, round, client=None):
        if stage not in self.features:
            return change
        result = bend(change, self.previous.get((stage, client), 0.0), round, client)
        if may_keep_state(stage, self.features):
            self.previous[stage, client] = change
        return result

    def upload(self, change):
        """Top-k with error feedback (Stich et al. 2018)."""
        if "upload" not in self.features:
            return change
        sent = top_k(change + self.residual)
        self.residual = change + self.residual - sent
        return sent

    def download(self, params):
        return np.round(params, DECIMALS) if "download" in self.features else params

    def receive(self, sender, change, round):
        return self.transform("on_server", sender.upload(change), round, sender.node)

    def combine(self, changes, weights=None):
        return np.median(changes, axis=0) if "rule" in self.features else np.average(changes, axis=0, weights=weights)

    def step(self, params, change):
        """Server momentum (Hsu et al. 2019)."""
        if "optimizer" not in self.features:
            return params + change
        self.velocity = MOMENTUM * self.velocity + change
        return params + SERVER_LR * self.velocity


class Client(Party):
    """A party with data, a personal head, and the model that its objective remembers."""

    def __init__(self, features, role, data, start, seed):
        super().__init__(features, role)
        self.x, self.y, self.seed = *data, seed
        self.head, self.remembered = start[len(shared(features, start)) :], None

    def batches(self, steps, purpose="batches", number=0):
        node = Node(self.x, self.y, seed_for(self.seed, self.role, purpose, number), BATCH_SIZE, LR)
        return [node.batch(step) for step in steps]

    def epoch(self, number):
        return self.batches(range(math.ceil(len(self.y) / BATCH_SIZE)), "fit", number)

    def next_batches(self, round):
        return self.batches(range((round - 1) * LOCAL_STEPS, round * LOCAL_STEPS))

    def _differentiate(self, params, received, batch, round):
        x, flat = torch.from_numpy(self.x[batch]), torch.tensor(params, requires_grad=True)
        outputs = predict(flat, x)
        loss = F.cross_entropy(outputs, torch.from_numpy(self.y[batch]))
        if "objective" in self.features:
            loss = loss + penalty(outputs, predict(torch.tensor(received), x), round)
            if self.remembered is not None:
                loss = loss + 0.25 * (flat - torch.tensor(self.remembered)).square().sum()
        return torch.autograd.grad(loss, flat)[0].numpy()

    def train(self, model, batches, round):
        """Return the change of the shared layers, after the client's transform."""
        params = received = np.concatenate([model, self.head])
        for batch in batches:
            params = params - LR * self._differentiate(params, received, batch, round)
        self.head, self.remembered = params[len(model) :], params
        return self.transform("on_client", params[: len(model)] - model, round, self.node)

    def gradient(self, model, step):
        """Return the gradient of a batch, counted from 1, after the client's transform."""
        gradient = self._differentiate(model, model, *self.batches([step - 1]), step)
        self.remembered = model
        return self.transform("on_client", gradient, step, self.node)


def shared(features, params):
    return params[:BODY] if "personal" in features else params


def fedavg(features, params, clients, normal):
    """FedAvg, and DP-FedAvg (McMahan et al. 2018); `normal(role, round, size)` returns standard normal numbers."""
    server = Party(features, "server/coordinator")
    for round in range(1, ROUNDS + 1):
        changes = []
        for client in clients:
            change = client.train(server.download(params), client.epoch(round), round)
            if "local" in features:
                change = clip(change) + NOISE * CLIP * normal(client.role, round, len(params))
            changes.append(server.receive(client, change, round))
        if "central" in features:
            mean = (sum(map(clip, changes)) + NOISE * CLIP * normal(server.role, round, len(params))) / len(clients)
        else:
            mean = server.combine(changes, None if "local" in features else [len(each.y) for each in clients])
        params = server.step(params, server.transform("on_result", mean, round))
    return params


def gather_gradients(server, params, clients, step):
    model = server.download(params)
    return [server.receive(client, client.gradient(model, step), step) for client in clients]


def fedsgd(features, params, clients, *, is_weighted=True):
    """FedSGD, which weights gradients by the sizes of their batches; unweighted, it is the synchronous server."""
    server = Party(features, "server/coordinator")
    for step in range(1, ROUNDS + 1):
        weights = [len(*client.batches([step - 1])) for client in clients] if is_weighted else None
        mean = server.combine(gather_gradients(server, params, clients, step), weights)
        params = server.step(params, -LR * server.transform("on_result", mean, step))
    return params


def tree(features, params, groups, *, sends_gradients):
    """Hierarchical FL (Abad et al. 2020), with gradients and equal weights, or else E-Tree (Yang et al. 2021)."""
    root, heads = Party(features, "root"), [Party(features, "head") for _ in groups]
    for round in range(1, ROUNDS + 1):
        changes = []
        for head, clients in zip(heads, groups, strict=True):
            model = start = root.download(params)
            for step in range((round - 1) * LOCAL_STEPS + 1, round * LOCAL_STEPS + 1):
                if sends_gradients:
                    model = model - LR * head.combine(gather_gradients(head, model, clients, step))
                else:
                    sent = head.download(model)
                    found = [head.receive(each, each.train(sent, each.epoch(step), step), step) for each in clients]
                    model = model + head.combine(found, [len(each.y) for each in clients])
            changes.append(head.upload(model - start))
        weights = None if sends_gradients else [sum(len(each.y) for each in clients) for clients in groups]
        params = root.step(params, root.transform("on_result", np.average(changes, axis=0, weights=weights), round))
    return params


def fedbuff(features, params, clients, jobs, size):
    """Replay FedBuff (Nguyen et al. 2022) from its jobs, in the order in which they ended.

    A job is (client, its number there, the round in which it began, its model's version, whether it arrived).
    """
    server, versions, buffer, arrived = Party(features, "server/coordinator"), [params], [], 0
    for index, number, began_in, version, has_arrived in jobs:
        client, round = clients[index], arrived // len(clients) + 1
        change = client.train(server.download(versions[version]), client.epoch(number), began_in)
        if not has_arrived:  # only its client remembers it
            client.upload(change)
            continue
        buffer.append(server.receive(client, change, round) / math.sqrt(len(versions) - version))
        arrived += 1
        if len(buffer) == size:
            versions.append(server.step(versions[-1], server.transform("on_result", server.combine(buffer), round)))
            buffer = []
    return versions[-1]


def dpsgd(features, params, nodes, neighbours):
    """D-PSGD (Lian et al. 2017), or CHOCO-SGD (Koloskova et al. 2019). Returns the models of all nodes."""
    weights, models = mixing(neighbours), np.tile(params, (len(nodes), 1))
    estimates = np.zeros_like(models)
    for round in range(1, ROUNDS + 1):
        sent = np.round(models, DECIMALS) if "upload" in features else models
        estimates = estimates + [top_k(gap) for gap in models - estimates]
        following = []
        for i, (node, own) in enumerate(zip(nodes, models, strict=True)):
            start = own if "rule" in features else sent[i]  # its own rounded model preserves the mean of all
            gaps = [node.transform("on_server", sent[j] - start, round, nodes[j].node) for j in neighbours[i]]
            mixed = node.combine([np.zeros_like(own), *gaps], weights[i, [i, *neighbours[i]]])
            if "choco" in features:
                mixed = GAMMA * (weights[i] @ estimates - estimates[i])
            trained = node.train(own, node.next_batches(round), round)
            following.append(own + node.transform("on_result", mixed, round) + trained)
        models = np.array(following)
    return models


def allreduce(features, params, workers):
    group = Party(features, "group")
    for step in range(1, ROUNDS + 1):
        mean = np.mean([worker.gradient(params, step) for worker in workers], axis=0)
        params = group.step(params, -LR * group.transform("on_result", mean, step))
    return params


def prsgd(features, params, workers):
    """Parallel restarted SGD (Yu et al. 2019). Its codec rounds whole models, in both directions of the all-reduce."""

    def compress(models):
        return np.round(models, DECIMALS) if "upload" in features else models

    group = Party(features, "group")
    for round in range(1, ROUNDS + 1):
        models = [params + worker.train(params, worker.next_batches(round), round) for worker in workers]
        mean = compress(np.mean(compress(models), axis=0))
        params = group.step(params, group.transform("on_result", mean - params, round))
    return params
