"""Serial references of the parameter servers, with numpy and torch alone."""

from __future__ import annotations

from itertools import product

import numpy as np


def replay(start, nodes, pushes, rate):
    """Apply each gradient as it arrived; a push is (worker, clock, version on arrival, staleness)."""
    params, versions = start, {0: start}
    for worker, clock, version, staleness in pushes:
        params = params - rate * nodes[worker].gradient(versions[version - staleness], clock)
        versions[version + 1] = params
    return params


def proactive(start, nodes, rounds, lr):
    """Make the steps of PDP or APDP; a round maps each worker to (first batch, batches, those at the model before)."""
    params, before = start, None
    for pushes in rounds:
        total, samples = np.zeros_like(start), 0
        for worker, (first, batches, stale) in pushes.items():
            for batch in range(first, first + batches):
                size = len(nodes[worker].batch(batch))
                total += size * nodes[worker].gradient(before if batch < first + stale else params, batch)
                samples += size
        params, before = params - lr * total / samples, params
    return params


def best_barrier(durations, lookahead):
    """Return the least spread of the workers' ends, and the earliest end of a barrier with it, by trying all."""
    choices = product(range(1, lookahead + 1), repeat=len(durations))
    ends = (np.multiply(jobs, durations) for jobs in choices)
    return min((np.ptp(times), times.max()) for times in ends)
