"""A setting or a warning is not lost between a builder, the command line and the run directory."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, gossip
from rolecall.comparing.workload import packaged
from rolecall.learn import LogisticRegression


def test_warning_of_a_builder_is_in_the_log(rolecall, tmp_path):
    (tmp_path / "long_period.py").write_text(
        "from rolecall.architectures import cosgd\n"
        "from rolecall.learn import LogisticRegression\n"
        "app = cosgd.app(LogisticRegression, 'digits', clients=5, rounds=2, tau=20)\n"
    )
    done = rolecall("run", tmp_path / "long_period.py", "--engine", "sim", "--runs-dir", tmp_path / "runs")
    assert (done.out + done.err).count("no mixing") == 1
    assert next((tmp_path / "runs").glob("*/log.txt")).read_text().count("no mixing") == 1


@pytest.mark.parametrize("builder", [gossip, adpsgd])
def test_override_of_the_topology_also_changes_whom_peers_download_from(builder):
    async def find_sources():
        app = rc.expand(builder.app(LogisticRegression, "digits", clients=8, rounds=1), overrides=["topology=ring"])
        async with rc.simulation(app) as sim:
            return {who.home for who in sim.role("node2/worker").peer_replicas}

    assert rc.simulate(find_sources, seed=1, threads="inline") == {"node1", "node3"}


def test_topology_of_gossip_can_be_overridden_with_one_that_changes():
    app = gossip.app(LogisticRegression, "digits", clients=5, rounds=2, topology="ring")
    assert rc.run_sync(app, engine="sim", overrides=["topology=dynamic(regular(2))"]).status == "ok"


def test_length_of_a_demos_round_gives_way_to_a_budget_but_not_to_null():
    assert packaged("prsgd", overrides=["budget_s=3"]).parameters["local_steps"] == 1000
    assert packaged("diloco", overrides=["epochs=null"]).parameters == packaged("diloco").parameters
