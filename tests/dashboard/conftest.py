"""A finished run for the dashboard to show, and copies of it to change."""

from __future__ import annotations

import shutil

import pytest

from tests.dashboard.scenes import run_to_end, write_fedavg


@pytest.fixture(scope="session")
def simulated(tmp_path_factory):
    """Four rounds with half of a hundred clients, some of which miss the deadline."""
    client = {"device": "edge-mixed", "network": "edge-mixed"}
    directory = tmp_path_factory.mktemp("simulated")
    return run_to_end(write_fedavg(directory, clients=100, rounds=4, fraction=0.5, deadline_s=0.6, client=client))


@pytest.fixture
def copied(simulated, tmp_path):
    return shutil.copytree(simulated, tmp_path / "copy")
