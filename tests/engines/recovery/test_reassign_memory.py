"""The policy "reassign" and the memory of its targets; and roles that no policy restarts."""

from __future__ import annotations

import anyio
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.core.records import LogLine
from rolecall.sim import Crash
from rolecall.sim.models import profiles
from tests.engines.placement.placement_roles import Ballast, Large, workers
from tests.engines.recovery.failing_roles import Counter, counters
from tests.engines.recovery.test_policies import CONDUCTORS, done, finished

SPARE = {device: rc.NodeSpec(device=device, join="later") for device in ("sensor", "edge")}


@pytest.fixture(autouse=True)
def small_sensors(monkeypatch):
    """Give a sensor 10 MB, so that it has room for one role of 3 MB."""
    sensor = structs.replace(profiles.DEVICES["sensor"], memory_bytes=10 << 20)
    monkeypatch.setattr(profiles, "DEVICES", {**profiles.DEVICES, "sensor": sensor})


def large(megabytes):
    return rc.RoleSpec(Large, {"rest_s": 4}, {"ballast": rc.ElementSpec(Ballast, options={"megabytes": megabytes})})


def warnings_in(records):
    return "\n".join(f"{r.source}: {r.text}" for r in records if isinstance(r, LogLine) and r.level == "warning")


async def crash(app, *faults, **options):
    records = []
    async with rc.simulation(
        app, on_failure="reassign", heartbeat_timeout_s=3, observers=[records.append], **options
    ) as sim:
        await anyio.sleep(1)
        for fault in faults:
            sim.now(fault)
        history = await finished(sim)
    return [each[2:] for each in done(history)], warnings_in(records)


@pytest.mark.sample(8)
@CONDUCTORS
@pytest.mark.parametrize(
    ("megabytes", "nodes", "expected"),
    [
        (3, {"b": "sensor", "c": "edge"}, ("reassign", "b")),
        (5, {"b": "sensor", "c": "edge"}, ("reassign", "c")),
        (5, {"b": "sensor", "c": rc.NodeSpec()}, ("reassign", "c")),
        (5, {"b": SPARE["sensor"], "c": "edge"}, ("reassign", "c")),
        (5, {"b": SPARE["sensor"], "c": "edge", "d": SPARE["edge"]}, ("reassign", "d")),
        (5, {"b": "sensor", "c": "sensor"}, ("rerun", "a")),
    ],
)
@pytest.mark.simulation
async def test_reassign_avoids_nodes_without_room(megabytes, nodes, expected, conductor):
    roles = {"a/large": large(megabytes), "c/idle": rc.RoleSpec(rc.Role)}
    actions, log = await crash(workers(roles, 10, a="edge", **nodes), Crash("a", how="reset"), conductor=conductor)
    assert actions == [expected]
    assert ("b has no room for a/large: it needs 10.5 MB" in log) == (megabytes == 5)


@pytest.mark.simulation
async def test_two_lost_roles_do_not_count_on_the_same_memory():
    roles = {"a1/large": large(3), "a2/large": large(3), **{f"c/idle{n}": rc.RoleSpec(rc.Role) for n in range(3)}}
    app = workers(roles, 10, a1="edge", a2="edge", b="sensor", c="edge")
    actions, _ = await crash(app, Crash("a1", how="reset"), Crash("a2", how="reset"))
    assert sorted(actions) == [("reassign", "b"), ("reassign", "c")]


@pytest.mark.simulation
async def test_a_node_that_is_short_of_memory_is_tried_when_the_lost_one_does_not_return():
    app = rc.with_policy(workers({"a/large": large(5)}, 12, a="edge", b="sensor"), "reassign", rejoin_s=2)
    actions, _ = await crash(app, Crash("a", how="reset", for_s=900))
    assert actions == [("reassign", "b")]


@pytest.mark.parametrize("cause", ["error", "lost"])
@pytest.mark.simulation
async def test_the_log_says_that_an_assigned_role_is_not_restarted(cause):
    records, spec = [], rc.RoleSpec(Counter, {"does": "raise" if cause == "error" else "hang"}, on_failure="continue")
    async with rc.simulation(counters(step_s=1), on_failure="rerun", observers=[records.append]) as sim:
        await sim.proxy("b/node", rc.NodeRole).assign(spec, "extra")
        await anyio.sleep(1)
        if cause == "lost":
            sim.now(Crash("b", how="reset"))
        history = await finished(sim)
    assert ("b/extra", cause, "resign", None) in done(history)
    assert warnings_in(records).count("it was assigned during the run") == 1
    assert "b/extra: it was assigned during the run, so no policy restarts it" in warnings_in(records)
