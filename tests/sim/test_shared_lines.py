"""Connections share a line equally, a server has its own line, and every profile has the rate of the manual."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import rolecall as rc
from rolecall.sim import AccessLine, LinkModel, NetworkModel, network_for
from rolecall.sim.loop.loop import simulate, virtual_loop
from rolecall.sim.models.profiles import NETWORKS
from rolecall.sim.transport.delivery import SimulatedNetwork

Transfer = tuple[float, str, str, int]  # start, sender, receiver, bytes
MANUAL = Path(__file__).parents[2] / "docs" / "experiments" / "devices-and-networks.md"


def make_model(default: LinkModel | None = None, **lines: AccessLine) -> NetworkModel:
    model = NetworkModel(1, default)
    for node, line in lines.items():
        model.attach(node, line)
    return model


def measure_arrivals(
    model: NetworkModel,
    transfers: list[Transfer],
    chunk_bytes: int = 1 << 40,
    fault: tuple[float, Callable[[SimulatedNetwork], object]] | None = None,
) -> list[float | None]:
    """Return when each transfer has arrived, on a connection of its own."""
    arrived: list[float | None] = [None] * len(transfers)

    async def main() -> None:
        loop = virtual_loop()
        assert loop is not None
        network = SimulatedNetwork(model, loop)

        def send(index: int, src: str, dst: str, size: int) -> None:
            direction = network.connect(src, dst, lambda *_: None).there
            for start in range(0, size, chunk_bytes):
                direction.carry(min(chunk_bytes, size - start), lambda: arrived.__setitem__(index, loop.time()))

        for index, (start_s, *transfer) in enumerate(transfers):
            loop.call_at(start_s, partial(send, index, *transfer))
        if fault is not None:
            loop.call_at(fault[0], fault[1], network)
        await asyncio.sleep(1e6)

    simulate(main)
    return arrived


def share_equally(transfers: list[Transfer], bytes_per_s: float) -> list[float]:
    """Return the ends of transfers on one line, by subtracting each one's share between two events."""
    left, ends, now_s = [float(size) for *_, size in transfers], [0.0] * len(transfers), 0.0
    while any(left):
        active = [i for i, (start_s, *_) in enumerate(transfers) if start_s <= now_s and left[i]]
        events = [start_s for start_s, *_ in transfers if start_s > now_s]
        next_s = min(events + [now_s + left[i] * len(active) / bytes_per_s for i in active])
        for i in active:
            left[i] -= (next_s - now_s) * bytes_per_s / len(active)
            if left[i] < 1e-4:
                left[i], ends[i] = 0.0, next_s
        now_s = next_s
    return ends


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("chunk_bytes", [2_000, 1 << 20])
def test_transfers_get_equal_shares(seed: int, chunk_bytes: int) -> None:
    draw = random.Random(seed)
    ends = [("s", f"c{i}") if seed % 2 else (f"c{i}", "s") for i in range(12)]
    transfers = [(draw.uniform(0, 30), src, dst, 2_000 * draw.randint(1, 30)) for src, dst in ends]
    model = make_model(s=AccessLine(up_bps=80_000, down_bps=80_000, latency_s=0.25))
    expected = [end_s + 0.25 for end_s in share_equally(transfers, 10_000)]
    assert measure_arrivals(model, transfers, chunk_bytes) == pytest.approx(expected)


def test_share_that_a_slow_receiver_cannot_use_goes_to_the_others() -> None:
    model = make_model(s=AccessLine(up_bps=8e6), slow=AccessLine(down_bps=0.8e6))
    slow_s, fast_s = measure_arrivals(model, [(0, "s", "slow", 2_000_000), (0, "s", "fast", 9_000_000)], 20_000)
    assert slow_s == pytest.approx(20)
    assert fast_s == pytest.approx(10, rel=0.01)  # at 1 MB/s less the other's 0.1


def test_packet_goes_ahead_of_transfers_and_takes_its_time_from_them() -> None:
    transfers = [(0.0, "s", "a", 50_000), (0.0, "s", "b", 50_000), (1.0, "s", "c", 1_000)]
    assert measure_arrivals(make_model(s=AccessLine(up_bps=8_000)), transfers) == pytest.approx([101, 101, 2])


def test_stream_of_small_chunks_gets_no_more_than_its_share() -> None:
    model = make_model(s=AccessLine(up_bps=8_000))
    long_s, short_s = measure_arrivals(model, [(0, "s", "a", 200_000), (0, "s", "b", 50_000)], 500)
    assert short_s == pytest.approx(100, abs=2)
    assert long_s == pytest.approx(250)


def test_trace_applies_to_all_transfers() -> None:
    model = make_model(s=AccessLine(up_bps=8_000, trace=((4.0, 0.0), (104.0, 2.0))))
    assert measure_arrivals(model, [(0, "s", "a", 3_000), (0, "s", "b", 5_000)]) == pytest.approx([105, 106])


@pytest.mark.parametrize(
    "fault", [lambda network: network.crash("a"), lambda network: network.cut("s", "a")], ids=["crash", "cut"]
)
def test_broken_connection_frees_its_share(fault: Callable[[SimulatedNetwork], object]) -> None:
    transfers = [(0.0, "s", "a", 100_000), (0.0, "s", "b", 10_000)]
    arrived = measure_arrivals(make_model(s=AccessLine(up_bps=8_000)), transfers, fault=(4.0, fault))
    assert arrived == [None, pytest.approx(12)]


def test_thousand_transfers_take_few_steps_each() -> None:
    async def main() -> int:
        loop = virtual_loop()
        assert loop is not None
        network, arrived = SimulatedNetwork(make_model(s=AccessLine(up_bps=1e6)), loop), []
        for number in range(1_000):
            network.connect("s", f"c{number}", print).there.carry(10_000 + number, arrived.append, number)
        await asyncio.sleep(100)
        assert arrived == list(range(1_000))
        return loop.scheduler.steps

    assert simulate(main) < 3_000


# ------------------------------------------------------------------------------------------------------- applications


class Sink(rc.Role):
    @rc.service
    async def take(self, data: bytes) -> None:
        pass


class Source(rc.Role):
    sinks: rc.Group[Sink] = rc.many()

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes

    async def main(self) -> None:
        await self.sinks.call(Sink.take, b"")
        loop, data = asyncio.get_running_loop(), bytes(self.size_bytes)
        began_s = loop.time()
        await self.sinks.call(Sink.take, data)
        self.log(took_s=loop.time() - began_s)


def measure_sending(source: str, sink: str, size_bytes: int, sinks: int = 1, **settings: Any) -> float:
    """Return the seconds in which a node sends so many bytes to each sink, over the whole link layer."""
    app = rc.App(
        name="sending",
        nodes={"source": rc.NodeSpec(network=source), f"sink[1-{sinks}]": rc.NodeSpec(network=sink)},
        roles={
            "source": {"source": rc.RoleSpec(Source, options={"size_bytes": size_bytes})},
            "sink*": {"sink": rc.RoleSpec(Sink)},
        },
        relationships={"source/source": {"sinks": "sink*/sink"}},
        seed=1,
        **settings,
    )
    return rc.run_sync(app, engine="sim").metrics[-1].values["took_s"]


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", [name for name in NETWORKS if name != "direct"])
def test_profile_delivers_the_rates_of_the_manual(name: str) -> None:
    table = MANUAL.read_text().split("from a server on `lan`")[1]
    row = next(line for line in table.splitlines() if line.startswith(f"| `{name}` |"))
    rates = [float(cell.replace(",", "")) for cell in row.split("|")[2:5]]
    for (source, sink), mbps in zip([("lan", name), (name, "lan"), (name, name)], rates, strict=True):
        model = make_model(a=network_for(source, "a"), b=network_for(sink, "b"))
        size = int(mbps * 1e6 / 8 * 1_000)
        assert measure_arrivals(model, [(0, "a", "b", size)]) == [pytest.approx(1_000, rel=0.01)]
    size = 4_000_000 if rates[2] < 50 else 24_000_000
    assert size * 8e-6 / measure_sending(name, name, size) == pytest.approx(rates[2], rel=0.1)


def test_slow_shared_line_is_not_silent() -> None:
    # One piece of 256 KiB to each of ten nodes takes 55 s.
    took_s = measure_sending("dsl", "lan", 300_000, sinks=10, heartbeat_timeout_s=10)
    assert took_s == pytest.approx(10 * 300_000 * 8 / 384_000, rel=0.05)
