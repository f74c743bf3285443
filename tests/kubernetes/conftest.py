"""The fixture `cluster`. With ROLECALL_TEST_CLUSTER, it uses the cluster that runs in that directory already."""

from __future__ import annotations

import os
import secrets
from contextlib import ExitStack
from pathlib import Path

import pytest

from .cluster import Cluster, NoCluster, make_image, running_cluster

STARTED = os.environ.get("ROLECALL_TEST_CLUSTER")


@pytest.fixture(scope="session")
def cluster_and_image():
    run = os.environ.get("PYTEST_XDIST_TESTRUNUID") or secrets.token_hex(4)  # all workers share one cluster
    with ExitStack() as stack:
        try:
            directory = Path(STARTED or stack.enter_context(running_cluster(Path(f"/tmp/rolecall-k8s-{run[:8]}"))))
        except NoCluster as error:
            pytest.skip(f"the Kubernetes cluster cannot start: {error}")
        yield directory, make_image(directory)


@pytest.fixture
def cluster(cluster_and_image, tmp_path):
    with Cluster(*cluster_and_image, tmp_path) as namespace:
        yield namespace
