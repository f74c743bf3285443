"""A network model that the user gives to a simulation: its traces, and the settings that have no effect."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.errors import ConfigError
from rolecall.sim import AccessLine, LinkModel, NetworkModel


@pytest.mark.parametrize("trace", [((1, 0.5), (1, 0.6)), ((1, 0),), ((0, float("nan")),), (1, 2), ((1, 2, 3),)])
def test_an_invalid_trace_is_refused_at_once(trace):
    with pytest.raises(ConfigError, match="trace"):
        AccessLine(up_bps=8, trace=trace)


@pytest.mark.parametrize("trace", [((2.0, 0.0),), np.array([[0, 1], [2, 0]])])
def test_a_periodic_trace_may_end_in_an_outage(trace):
    network = NetworkModel(default=LinkModel(bandwidth_bps=8, trace=trace, period_s=10))
    assert network.deliver_at("a", "b", 3, 0.0) == pytest.approx(11)


def test_a_trace_without_a_bandwidth_warns(caplog):
    AccessLine(trace=((0, 0), (5, 1)))
    assert "AccessLine.trace has no effect" in caplog.text


class Brief(rc.Role):
    async def main(self):
        pass


@pytest.mark.parametrize(
    ("declared", "attached", "warning"),
    [("3g", "a", "replaces the application's"), (None, "a*", "has no node 'a*'"), (None, "a", None)],
)
def test_dropped_settings_are_named(declared, attached, warning, caplog):
    app = rc.App(name="net", nodes={"a": rc.NodeSpec(network=declared)}, roles={"a": {"r": rc.RoleSpec(Brief)}})
    network = NetworkModel()
    network.attach(attached, AccessLine(up_bps=1e6))

    async def main():
        async with rc.simulation(app, network=network) as sim:
            await sim.finished()

    rc.simulate(main, seed=1)
    assert [warning in message for message in caplog.messages] == [True] * bool(warning)


def test_the_line_of_a_conductor_on_the_network_is_not_called_unused(caplog):
    app = rc.App(name="net", nodes={"a": rc.NodeSpec()}, roles={"a": {"r": rc.RoleSpec(Brief)}})
    network = NetworkModel()
    network.attach("conductor", AccessLine(up_bps=1e4))

    async def main():
        async with rc.simulation(app, network=network, conductor="node") as sim:
            await sim.finished()

    rc.simulate(main, seed=1)
    assert "unused" not in caplog.text
