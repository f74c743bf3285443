"""Crashes of one node that overlap or touch, as the intervals of an availability trace do."""

from __future__ import annotations

import anyio
import pytest

import rolecall as rc


class Device(rc.Role):
    async def main(self) -> None:
        await anyio.sleep_forever()


class Timer(rc.Role):
    async def main(self) -> None:
        await anyio.sleep(30)


def list_changes(script, policy="continue"):
    """Return when the device crashes and restarts under the faults of a script."""

    async def main():
        roles = {"server": {"timer": rc.RoleSpec(Timer)}, "device": {"device": rc.RoleSpec(Device)}}
        app = rc.App(name="devices", nodes=dict.fromkeys(roles, rc.NodeSpec()), roles=roles)
        async with rc.simulation(rc.with_policy(app, policy, "device/*"), trace=True) as sim:
            await script(sim)
            await anyio.sleep(25 - sim.time_s)
            events = [event for event in sim.events if event.kind in ("crash", "restart")]
            return [(round(event.time_s, 3), event.facts.get("state", "crash")) for event in events]

    return rc.simulate(main)


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ({"at_s": 2, "for_s": 9, "state": "kept"}, [(11, "kept")]),
        ({"at_s": 5, "for_s": 1, "state": "kept"}, [(6, "kept")]),
        ({"at_s": 2, "for_s": 1, "state": "none"}, [(5, "none")]),
        ({"at_s": 2}, []),
    ],
)
def test_node_is_down_until_its_last_crash_ends(second, expected):
    async def script(sim):
        sim.at(1).crash("device", for_s=4, state="kept")
        sim.at(second["at_s"]).crash("device", **{key: value for key, value in second.items() if key != "at_s"})

    assert list_changes(script) == [(1, "crash"), *expected]


def test_crash_in_the_instant_of_a_restart_takes_effect():
    async def script(sim):
        sim.at(1).crash("device")
        sim.at(2).restart("device").crash("device", for_s=3)
        sim.at(8).crash("device")

    assert list_changes(script) == [(1, "crash"), (2, "none"), (2, "crash"), (5, "none"), (8, "crash")]


def test_policy_restarts_a_node_whose_lasting_crash_overlaps_a_timed_one():
    async def script(sim):
        sim.at(1).crash("device", for_s=9, how="reset")
        sim.at(8).crash("device", how="reset")

    assert list_changes(script, "rerun") == [(1, "crash"), (10, "none")]
