"""Every demo architecture with every fault: the run ends, within 3 points of its undisturbed accuracy.

By default a sample runs. `ROLECALL_SOAK=1` runs all cells with 20 seeds, and `ROLECALL_MATRIX_SEEDS=N` with N seeds.
"""

from __future__ import annotations

import itertools
import os
import re
from pathlib import Path

import pytest

from rolecall.architectures import CATALOGUE
from tests.conftest import SOAK

from . import failure_cases_peers, failure_cases_servers
from .failure_cells import FAULTS, check_broken_link, check_cell

CASES = failure_cases_servers.CASES | failure_cases_peers.CASES
SEEDS = int(os.environ.get("ROLECALL_MATRIX_SEEDS") or (20 if SOAK else 0))
SAMPLE = {
    "worker dies": ["etree-head"],
    "worker returns": ["dpsgd"],
    "worker joins late": ["gossip"],
    "worker hangs": ["prsgd"],
    "partition heals": ["scaffold"],
    "coordinator dies": ["fedbuff"],
}
KNOWN_MISSES = {
    "peers-epidemic-timeout-node1_node2-2s-5": "0.901, undisturbed 0.935",
    "peers-epidemic-timeout-node1_node2-2s-8": "0.913, undisturbed 0.949",
}
"""Cells that recover, but end more than 3 points away. Each returns the model of one asynchronous peer."""


def make_cell(*values, id):
    only_accuracy = pytest.RaisesExc(AssertionError, match=", undisturbed ")
    marks = pytest.mark.xfail(reason=KNOWN_MISSES[id], raises=only_accuracy) if id in KNOWN_MISSES else ()
    return pytest.param(*values, id=id, marks=marks)


def list_cells():
    for seed in range(SEEDS or 1):
        for name in CASES:
            family = "servers" if name in failure_cases_servers.CASES else "peers"
            for fault in FAULTS:
                if SEEDS or name in SAMPLE[fault]:
                    yield make_cell(name, fault, seed, id=f"{family}-{name}-{fault.replace(' ', '_')}-{seed}")


@pytest.mark.sample(6)
@pytest.mark.shard_by("name", "seed")
@pytest.mark.parametrize(("name", "fault", "seed"), list(list_cells()))
def test_a_run_recovers(name, fault, seed):
    check_cell(name, CASES[name], fault, seed)


def list_broken_links():
    """Yield links with and without the leader, which are found lost during the run or stay silent to its end."""
    for seed in range(SEEDS or 1):
        for name in failure_cases_peers.CASES:
            for link, timeout_s in itertools.product([("node1", "node2"), ("node2", "node3")], [2.0, 90.0]):
                if SEEDS or (name, link[0], timeout_s) in (("ring-allreduce", "node2", 90.0), ("rna", "node2", 2.0)):
                    yield make_cell(
                        name, link, timeout_s, seed, id=f"peers-{name}-{'_'.join(link)}-{timeout_s:g}s-{seed}"
                    )


@pytest.mark.sample(2)
@pytest.mark.shard_by("name", "seed")
@pytest.mark.parametrize(("name", "link", "heartbeat_timeout_s", "seed"), list(list_broken_links()))
def test_a_run_recovers_from_a_broken_link(name, link, heartbeat_timeout_s, seed):
    check_broken_link(name, CASES[name], link, heartbeat_timeout_s, seed)


def test_the_matrix_and_its_page_have_every_demo():
    assert set(CATALOGUE) <= set(CASES)
    page = (Path(__file__).parents[3] / "docs/algorithms/failures.md").read_text().partition("## A broken link")[0]
    rows = [line.split("|")[1] for line in page.splitlines() if line.startswith("| `")]
    assert sorted(name for row in rows for name in re.findall("`([^`]+)`", row)) == sorted(CATALOGUE)
