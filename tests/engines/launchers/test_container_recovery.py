"""Runs on real Docker Engines recover from killed containers and lost machines, and leave nothing behind."""

from __future__ import annotations

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import rolecall as rc
from rolecall.core.records import Metric
from rolecall.engines.placement import Offloading, Thresholds
from tests.conftest import SOAK
from tests.docker_engines import start_swarm

HERE = Path(__file__).parent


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


def container_of(engine, node):
    return engine.docker("ps", "-q", "--filter", f"label=rolecall.nodes={node}")


def actions(history):
    """Return what the policies did, by role."""
    return {found["failed"]: found["action"] for metric in history.metrics if "failed" in (found := metric.values)}


def test_a_killed_container_is_restarted_with_its_state(docker_engine):
    history, _ = run_disturbed(
        witnessed(docker_engine, "containers", 2),
        lambda: docker_engine.docker("kill", container_of(docker_engine, "box2")),
        on_failure="rerun",
    )
    assert history.returned["home/witness.run"] == {"box1": 1, "box2": 2}
    assert actions(history) == {"box2/mortal": "rerun"}


def test_the_coordinator_of_a_killed_container_is_reassigned_to_a_new_one(docker_engine):
    app = rc.App(
        name="led",
        nodes={"server": rc.NodeSpec(), "box": rc.NodeSpec(), "spare": rc.NodeSpec(join="later")},
        roles={
            "server": {"leader": rc.RoleSpec("contained_roles:Leader")},
            "box": {"mortal": rc.RoleSpec("contained_roles:Mortal")},
        },
        relationships={"server": {"mortals": "box/mortal"}},
        start="server/leader.run",
        containers=rc.config.Containers(**docker_engine.containers),
        import_from=[str(HERE)],
    )
    history, _ = run_disturbed(
        app,
        lambda: docker_engine.docker("kill", container_of(docker_engine, "server")),
        engine="containers",
        on_failure="reassign",
    )
    progress = history.returned["server/leader.run"]
    assert (progress.rounds, len(progress.places)) == ([1, 2, 3, 4, 5, 6], 2)
    assert [metric.values["done"] for metric in history.metrics if "done" in metric.values] == [1, 2, 3, 4, 5, 6]
    assert (actions(history), history.last("to")) == ({"server/leader": "reassign"}, "spare")


def test_the_planner_moves_a_role_from_a_starved_container_into_a_new_one(docker_engine):
    app = rc.App(
        name="starved",
        nodes={"box": rc.NodeSpec(), "spare": rc.NodeSpec(join="later")},
        roles={"box": {"spinner": rc.RoleSpec("contained_roles:Spinner")}},
        containers=rc.config.Containers(**docker_engine.containers, memory_mb=500),
        import_from=[str(HERE)],
    )
    loads = []
    history, _ = run_disturbed(
        app,
        lambda: docker_engine.docker("update", "--cpus=0.1", container_of(docker_engine, "box")),
        engine="containers",
        # The limit makes it ten times slower; a busy machine alone must not cause the move.
        offload=Offloading(Thresholds(window_s=2, speedup=8)),
        monitor=loads.append,
    )
    assert (history.last("moved_from"), history.last("moved_to")) == ("box", "spare")
    assert "starved of CPU" in history.last("reason")
    assert len(history.states["box/spinner"].places) == 2
    assert (0.1, 500 << 20) in {(load.cores, load.total_bytes) for load in loads if load.node == "box"}


# With the default timeout the swarm notices the loss first, after about 15 s. A much shorter one would also lose
# living nodes on a busy machine.
@pytest.mark.parametrize("heartbeat_timeout_s", [12, None] if SOAK else [12])
def test_a_swarm_of_three_engines_survives_the_loss_of_one(heartbeat_timeout_s):
    with start_swarm(3) as swarm:

        def cut_power():
            victim = next(engine for engine in swarm.engines[1:] if nodes_on(engine))
            nodes = nodes_on(victim)
            swarm.cut_power(victim)
            return victim, nodes

        app = witnessed(swarm.manager, "swarm", 3)
        options = {"heartbeat_timeout_s": heartbeat_timeout_s, "on_failure": "rerun"}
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
