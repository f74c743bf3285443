"""Samples the counters of all nodes of a run, and passes their load on."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias, cast

import anyio
import anyio.to_thread
import msgspec

from rolecall.core.errors import ConfigError, RolecallError
from rolecall.core.records import LogLine
from rolecall.engines.background import wait_while_idle
from rolecall.engines.handle import ControlHandle
from rolecall.engines.placement.loads import LoadHistory, NodeLoad
from rolecall.engines.placement.monitor import MonitoredNode
from rolecall.engines.placement.usage import ContainerStatistics, ContainerUsage, NodeUsage
from rolecall.wire.link.timers import daemon

INTERVAL_S: Final = 2.0
NODE_INTERVAL_S: Final = 0.05
"""The default interval grows by this much per node, so that the cost of monitoring does not grow with the run."""
SOURCE: Final = "placement"
"""The source of the log lines of the monitor and the planner."""

LoadSink: TypeAlias = Callable[[Sequence[NodeLoad]], Awaitable[None]]


def log(handle: ControlHandle, level: str, text: str) -> None:
    """Write a line to the log of a run."""
    for observer in handle.observers:
        observer(LogLine(handle.time_s, level, SOURCE, text))


class LoadSampler:
    """Reads all open nodes at regular intervals. `histories` has those that answered in the last sample."""

    def __init__(self, handle: ControlHandle, sink: LoadSink | None, interval_s: float | None, keep_s: float) -> None:
        assert handle.places is not None
        self._handle = handle
        self._places = handle.places
        self._sink = sink
        self._interval_s = interval_s
        self._keep_s = keep_s
        self._known: dict[str, LoadHistory] = {}
        self.histories: dict[str, LoadHistory] = {}

    async def run(self, on_sample: Callable[[], None] = lambda: None) -> None:
        """Sample until cancelled."""
        while True:
            interval_s = self._interval_s or max(INTERVAL_S, NODE_INTERVAL_S * len(self._places.roles))
            due_s = anyio.current_time() + interval_s
            with daemon():
                await self._sample(timeout_s=max(interval_s, INTERVAL_S))  # Docker takes up to 1 s to answer
                await self._publish()
            on_sample()
            with daemon():
                await anyio.sleep_until(due_s)
                await wait_while_idle(interval_s)

    def restart(self, node: str) -> None:
        """Forget the readings of a node whose roles have changed."""
        if node in self._known:
            self._known[node].clear()

    async def _sample(self, timeout_s: float) -> None:
        nodes = list(self._places.roles)
        workers = {id(worker): worker for node in nodes if (worker := self._handle.workers.get(node)) is not None}
        usages: dict[str, NodeUsage] = {}
        containers: dict[int, ContainerUsage | None] = {}
        time_s = self._handle.time_s

        async def read_node(node: str) -> None:
            with suppress(RolecallError):  # it is lost, which the conductor deals with
                usages[node] = await cast(MonitoredNode, self._handle.node(node)).usage()

        async def read_container(launcher: ContainerStatistics, worker: object) -> None:
            containers[id(worker)] = await launcher.usage(worker)

        with anyio.move_on_after(timeout_s):
            async with anyio.create_task_group() as tasks:
                for node in nodes:
                    tasks.start_soon(read_node, node)
                for worker in workers.values():
                    if isinstance(launcher := getattr(worker, "launcher", None), ContainerStatistics):
                        tasks.start_soon(read_container, launcher, worker)
        self._known = {node: self._known.get(node) or LoadHistory(self._keep_s) for node in nodes}
        self.histories = {
            node: history
            for node, history in self._known.items()
            if history.add(time_s, usages.get(node), containers.get(id(self._handle.workers.get(node))))
        }

    async def _publish(self) -> None:
        if self._sink is None:
            return
        loads = [load for history in self.histories.values() if (load := history.mean()) is not None]
        try:
            await self._sink(loads)
        except Exception as error:  # a full disk, or the user's function
            self._sink = None
            log(self._handle, "error", f"the load is no longer recorded: {type(error).__name__}: {error}")


def open_sink(monitor: str | os.PathLike[str] | Callable[[NodeLoad], object] | None) -> LoadSink | None:
    """Return the sink for the argument `monitor` of a run; raise `ConfigError` if its file cannot be written."""
    if monitor is None:
        return None
    if callable(monitor):
        return partial(_call_with_each, monitor)
    if not isinstance(monitor, str | os.PathLike):
        raise ConfigError("monitor", f"it is {monitor!r}", hint="Give a file name, or a function that takes a NodeLoad")
    path = Path(monitor).absolute()
    try:
        _append(path, b"")
    except OSError as error:
        raise ConfigError("monitor", f"{path} cannot be written ({error.strerror})") from None
    return partial(_write, path)


async def _call_with_each(function: Callable[[NodeLoad], object], loads: Sequence[NodeLoad]) -> None:
    for load in loads:
        function(load)


async def _write(path: Path, loads: Sequence[NodeLoad]) -> None:
    if loads:
        await anyio.to_thread.run_sync(_append, path, msgspec.json.Encoder(enc_hook=str).encode_lines(loads))


def _append(path: Path, lines: bytes) -> None:
    with path.open("ab") as file:
        file.write(lines)
