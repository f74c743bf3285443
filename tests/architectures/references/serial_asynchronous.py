"""Serial references of asynchronous federated learning, which replay the order of arrivals. Imports only numpy.

`train(client, clock, model)` returns what the job with this number makes of a model. An arrival is (client, clock,
version of the model that it started from).
"""

from __future__ import annotations

import numpy as np


def fedasync(start, train, arrivals, mixing, discount, max_staleness=np.inf, halve_at=()):
    versions = [start]
    for client, clock, pulled in arrivals:
        staleness = len(versions) - 1 - pulled
        if staleness <= max_staleness:
            weight = mixing * discount(staleness) / 2 ** sum(len(versions) > version for version in halve_at)
            versions.append((1 - weight) * versions[-1] + weight * train(client, clock, versions[pulled]))
    return versions[-1]


def fedbuff(start, train, arrivals, size, lr=1.0, momentum=0.0):
    versions, buffer, velocity = [start], [], 0.0
    for number, (client, clock, pulled) in enumerate(arrivals, 1):
        difference = versions[pulled] - train(client, clock, versions[pulled])
        buffer.append(difference / np.sqrt(len(versions) - pulled))
        if len(buffer) == size or number == len(arrivals):
            velocity = momentum * velocity + sum(buffer) / size
            versions.append(versions[-1] - lr * velocity)
            buffer = []
    return versions[-1]


def fedat(start, train, arrivals, tiers, samples):
    """Return all versions of the global model; all clients of a tier train in each of its rounds."""
    versions = [start]
    models, counts, received = [start] * len(tiers), [0] * len(tiers), [{} for _ in tiers]
    for client, clock, pulled in arrivals:
        m = next(m for m, members in enumerate(tiers) if client in members)
        received[m][client] = train(client, clock, versions[pulled])
        if len(received[m]) == len(tiers[m]):
            total = sum(samples[member] for member in tiers[m])
            models[m] = sum(samples[member] / total * model for member, model in received[m].items())
            counts[m] += 1
            received[m] = {}
            versions.append(sum(counts[-1 - k] / sum(counts) * models[k] for k in range(len(tiers))))
    return versions


def polyline(values, precision):
    """Return the encoded polyline of a sequence of numbers, one character at a time."""
    text, before = "", 0
    for value in values:
        number = round(float(value) * 10**precision)
        bits = (number - before) << 1
        bits = ~bits if bits < 0 else bits
        while bits >= 0x20:
            text += chr((0x20 | bits & 0x1F) + 63)
            bits >>= 5
        text += chr(bits + 63)
        before = number
    return text
