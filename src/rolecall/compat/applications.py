"""Adapters for applications, runs and simulations."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import rolecall as rc
from rolecall.core.errors import ConfigError
from rolecall.sim import LinkModel, RandomFaults, Schedule, draw


def load_app(cls: type[rc.App], path: str | os.PathLike[str]) -> rc.App:
    """Implement `App.load`."""
    return rc.load(path)


def save_app(app: rc.App, path: str | os.PathLike[str]) -> None:
    """Implement `App.save`."""
    rc.save(app, path)


def check_app(app: rc.App) -> None:
    """Implement `App.check`."""
    rc.validate(app)


def expand_app(app: rc.App, sets: Iterable[str] = (), *, seed: int | None = None) -> rc.App:
    """Implement `App.expanded`."""
    return rc.expand(app, sets, seed=seed)


def set_on_failed(node: Any, on_failed: Callable[..., None] | None) -> None:
    """Apply `NodeRole(on_failed=...)`."""
    if on_failed is not None:
        node._on_failed = on_failed


def set_deploy(handle: Any, deploy: Callable[..., Any] | None) -> None:
    """Apply `Management(deploy=...)`."""
    handle._deploy = deploy


async def deploy(handle: Any, application: dict[str, Any]) -> Any:
    """Implement `Management.deploy`; only a handle that was given `deploy` can do it."""
    if getattr(handle, "_deploy", None) is None:
        where = f"application {application.get('name')!r}"
        hint = "Run it with `rolecall run --engine nodes`, or add roles to a running application with `assign`"
        raise ConfigError(where, "deploying to a node without a run is no longer supported", hint=hint)
    return await handle._deploy(application)


def add_random_faults(simulation: Any, swarm: RandomFaults | str | None) -> None:
    """Apply `Simulation(swarm=...)`, whose faults are added to those of a given schedule."""
    from rolecall.app.structure import first_nodes
    from rolecall.engines.run import prepare
    from rolecall.sim.loop.loop import virtual_loop

    if swarm is None:
        return
    scripted = simulation._faults
    if not scripted.faults:
        simulation._faults = swarm
        return
    loop = virtual_loop()
    seed = loop.seed if simulation._seed is None and loop is not None else simulation._seed
    simulation._deployed = prepare(simulation._app, simulation._overrides, seed)
    drawn = draw(seed, first_nodes(simulation._deployed.app), simulation._faults_s, swarm, spare=simulation._spare)
    simulation._faults = scripted.with_(*(timed for timed in drawn.faults if simulation._matters(timed.fault)))


def load_schedule(cls: type[Schedule], path: Path) -> Schedule:
    """Implement `Schedule.load`."""
    try:
        return cls.from_json(path.read_bytes(), str(path))
    except OSError as error:
        raise ConfigError(str(path), f"it cannot be read: {error.strerror}") from None


def save_schedule(schedule: Schedule, path: Path) -> None:
    """Implement `Schedule.save`."""
    path.write_text(schedule.to_json() + "\n", encoding="utf-8")


def set_path(network: Any, a: str, b: str, path: LinkModel, *, both: bool = True) -> None:
    """Implement `Network.set_path`."""
    pairs = {(a, b), (b, a)} if both else {(a, b)}
    default = network._default

    def link(source: str, target: str) -> Any:
        if (source, target) in pairs:
            return path
        return default if isinstance(default, LinkModel) else default(source, target)

    network._default = link
    network.pair(a, b).configure()
    network.pair(b, a).configure()
