"""The rows of the failure matrix for architectures without a server."""

from __future__ import annotations

from .failure_cells import Case, decay

STEPS = {"rounds": 32, "lr": 2.0, "batch_size": 128, "test_every": 3, "deadline_s": 0.6}
"""A step takes 0.26 simulated seconds."""


def on_peers(coordinator="node1", **options):
    """Return a case whose coordinator is the first node, which leads the groups and holds the returned model."""
    return Case(STEPS | options, worker="node2", coordinator=coordinator)


CASES: dict[str, Case] = {
    "gossip": on_peers(),
    "dpsgd": on_peers(lr=decay(2.5, 32)),
    "epidemic": on_peers(),
    "epidemic-local": on_peers(),
    "epidemic-timeout": on_peers(),
    "adpsgd": on_peers(lr=1.0, rounds=45),
    "edgegossip": on_peers(lr=decay(2.5, 24), rounds=24, test_every=2),
    "prsgd": on_peers(rounds=20, local_steps=2, test_every=2, deadline_s=1.0),
    "cosgd": on_peers(),
    "easgd": on_peers("center", local_steps=1, rounds=40),
    "selsync": on_peers(lr=decay(2.5, 32)),
    "gossip-pga": on_peers(period=4),
    "ring-allreduce": on_peers(),
    "butterfly-allreduce": on_peers(),
    "tree-allreduce": on_peers(),
    "wagma": on_peers(tau=4),
    "moshpit": on_peers(local_steps=1, group_size=3, averages=2),
    "dedloc": on_peers(target_batch_size=512, rounds=26, test_every=2),
    "rna": on_peers(lr=0.7, rounds=60),  # after a fault, gradients are stale, which the large rate does not survive
}
