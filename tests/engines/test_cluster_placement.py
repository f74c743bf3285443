"""Kubernetes and Slurm run whole applications, not single nodes."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.errors import ConfigError


@pytest.mark.parametrize("engine", ["kubernetes", "slurm"])
@pytest.mark.parametrize("others", [{}, {"b": rc.NodeSpec()}], ids=["all nodes", "one node"])
def test_a_node_cannot_choose_a_cluster_engine(engine, others):
    app = rc.App(name="placed", nodes={"a": rc.NodeSpec(engine=engine), **others}, until=rc.config.StopAfter(seconds=1))
    with pytest.raises(ConfigError, match=f"node 'a'.*whole applications.*--engine {engine}"):
        rc.run_sync(app)
