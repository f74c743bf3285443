"""Runs on real Docker Engines recover from killed containers and lost machines, and leave nothing behind."""

from __future__ import annotations

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.core.records import Metric

from ..docker_engines import start_swarm

HERE = Path(__file__).parent

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(autouse=True)
def _engine(docker_engine, monkeypatch):
    monkeypatch.setenv("DOCKER_HOST", docker_engine.host)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    assert docker_engine.left == []


def witnessed(engine, place, mortals):
    """Return an application with a witness in a process, and mortals in containers or in a swarm."""
    return rc.App(
        name="witnessed",
        nodes={"home": rc.NodeSpec(), f"box[1-{mortals}]": rc.NodeSpec(engine=place)},
        roles={
            "home": {"witness": rc.RoleSpec("contained_roles:Witness")},
            "box*": {"mortal": rc.RoleSpec("contained_roles:Mortal")},
        },
        relationships={"home": {"mortals": "box*/mortal"}},
        start="home/witness.run",
        containers=rc.config.Containers(**engine.containers, engine=engine.host),
        import_from=[str(HERE)],
    )


def run_disturbed(app, disturb, **options):
    """Run an application and call a function when a role logs `ready`; return the history and the function's result."""
    calls = []
    with ThreadPoolExecutor(1) as thread:  # the conductor's event loop must keep running

        def observe(record):
            if isinstance(record, Metric) and "ready" in record.values and not calls:
                calls.append(thread.submit(disturb))

        history = rc.run_sync(app, workers="each", observers=[observe], **options)
    return history, calls[0].result()


def nodes_on(engine):
    return engine.docker("ps", "-a", "--format", '{{.Label "rolecall.nodes"}}').split()


def test_a_swarm_of_three_engines_survives_the_loss_of_one(tmp_path):
    with start_swarm(3) as swarm:

        def cut_power():
            victim = next(engine for engine in swarm.engines[1:] if nodes_on(engine))
            nodes = nodes_on(victim)
            swarm.cut_power(victim)
            return victim, nodes

        app = witnessed(swarm.manager, "swarm", 3)
        options = {"heartbeat_timeout_s": 4, "checkpoints": tmp_path, "checkpoint_every": 1}
        history, (victim, lost) = run_disturbed(app, cut_power, **options)

        # A role that has answered from two places was restarted with its state.
        assert history.returned["home/witness.run"] == {box: 1 + (box in lost) for box in ("box1", "box2", "box3")}
        assert swarm.manager.docker("service", "ls", "-q") == swarm.manager.docker("secret", "ls", "-q") == ""
        swarm.restore_power(victim)
        deadline = time.monotonic() + 60
        while left := [node for engine in swarm.engines for node in nodes_on(engine)]:  # removed in the background
            assert time.monotonic() < deadline, left
            time.sleep(0.2)
        assert [engine.docker("volume", "ls", "-q") for engine in swarm.engines] == ["", "", ""]
