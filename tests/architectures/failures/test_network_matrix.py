"""Every demo architecture with a 2 MB model on slow networks, undisturbed and with a broken link between two members.

The options are the demos' own, and deadlines and timeouts are the defaults; only the runs are shorter. By default a
sample runs, and with `ROLECALL_SOAK=1` all cells.
"""

from __future__ import annotations

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import CATALOGUE
from rolecall.comparing.contenders import find_contender
from rolecall.engines.run import prepare
from rolecall.learn import MLP, ArrayDataset

from .failure_cells import find_excluded

NETWORKS = ("dsl", "satellite", "edge-mixed")
WORKERS = 5
ROUNDS = 2
LIMIT_S = 3600.0
"""Virtual seconds after which a run hangs. One model takes 43 s to send on `dsl`, and 85 s on `satellite`."""
MODEL = rc.ElementSpec(MLP, options={"hidden": 10, "inputs": 50_000, "classes": 2})
SHORTER = {"gossip-pga": {"period": 2}, "wagma": {"tau": 2}, "hfl": {"steps": 1}, "moshpit": {"averages": 1}}
"""So that each kind of exchange happens in so few rounds."""
SAMPLE = {("moshpit", "dsl", 0), ("gossip", "edge-mixed", 1), ("rna", "satellite", 1)}


def make_data(seed):
    return ArrayDataset(np.random.default_rng(seed).standard_normal((4, 50_000), dtype=np.float32), np.arange(4) % 2, 2)


def build(name, network, seed):
    contender = find_contender(name, name)
    options = {key: value for key, value in contender.defaults.items() if key not in ("clients", "nodes", "partition")}
    options |= {"rounds": ROUNDS, "lr": 1e-4, "network": network, "test": make_data(99), **SHORTER.get(name, {})}
    return prepare(contender.builder(MODEL, [make_data(each) for each in range(WORKERS)], **options), (), seed).app


def simulate(app, seed, cut=None, at_s=0.0, how="reset"):
    """Return the history of a run, or its failure, and its virtual duration."""

    async def main():
        async with rc.simulation(app, seed=seed, states=()) as sim:
            if cut is not None:
                sim.at(at_s).cut(*cut, how=how)
            with anyio.move_on_after(LIMIT_S):
                return await sim.finished(), sim.time_s
            waits = "\n".join(sim.world.explain())
        raise AssertionError(f"the run has not ended after {LIMIT_S:g} virtual seconds:\n{waits}")

    return rc.simulate(main, seed=seed, threads="inline")


def choose_link(app, seed):
    """Return two nodes that talk to each other: with the second seed, one of them leads the groups."""
    if "server" in app.nodes:
        return "server", "client2"
    if "macro" in app.nodes:
        return ("cell1", "device1") if seed == 0 else ("macro", "cell1")
    return ("node2", "node3") if seed == 0 else ("node1", "node2")


def list_cells():
    for name in CATALOGUE:
        for network in NETWORKS:
            for seed in range(2):
                yield pytest.param(
                    name, network, seed, marks=() if (name, network, seed) in SAMPLE else pytest.mark.soak
                )


@pytest.mark.sample(2)
@pytest.mark.parametrize(("name", "network", "seed"), list(list_cells()))
def test_a_run_ends_on_a_slow_network(name, network, seed):
    app = build(name, network, seed)
    history, duration_s = simulate(app, seed)
    assert history.status == "ok"
    assert history.final.nbytes >= 2_000_000
    assert not history.lost_nodes
    assert not [metric.values for metric in history.metrics if "left_out" in metric.values]

    link = choose_link(app, seed)
    how = ("reset", "silence")[(seed + NETWORKS.index(network)) % 2]
    try:
        history, _ = simulate(app, seed, link, 0.3 * duration_s, how)
    except rc.errors.ApplicationFailed as failure:
        named = [f"the link between {a} and {b}" for a, b in (link, link[::-1])]
        if not any(words in str(failure) for words in named):
            raise
    else:
        assert history.status == "ok"
        assert find_excluded(name, history, link) in (set(), {link[0]}, {link[1]})
