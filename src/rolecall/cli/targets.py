"""The runs and nodes that a command can mean, and how to connect to them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Annotated, TypeAlias

import typer

from rolecall.cli.options import Certs, SecretFile
from rolecall.core.errors import ConfigError, RolecallError, nearest
from rolecall.core.ids import is_pattern, matches

if TYPE_CHECKING:
    from rolecall.control.client import Client
    from rolecall.control.cluster_run import ClusterRun
    from rolecall.control.registry import RunEntry

At: TypeAlias = Annotated[
    str | None,
    typer.Option("--at", metavar="HOST:PORT", help="Address of a node or a conductor; with --certs or --secret-file."),
]
DockerAt: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--docker-host", metavar="ADDRESS", envvar="DOCKER_HOST", help="Docker Engine; default: as for docker."
    ),
]

_HINT = "Start one: rolecall run APP, or rolecall node NAME"


def is_cluster_id(name: str) -> bool:
    """Return whether a name selects Kubernetes. `k8s:4000` is the address of a machine that is called k8s."""
    return name.startswith("k8s:") and not name.removeprefix("k8s:").isdigit()


class ControlTarget:
    """A run or node of this machine, one at an address, or a run in a cluster, whose id is its address."""

    def __init__(self, entry: RunEntry | None, at: str = "", certs: Certs = None, secret: SecretFile = None) -> None:
        self.entry, self._at, self._certs, self._secret = entry, at, certs, secret
        self.cluster: ClusterRun | None = None
        if is_cluster_id(at):
            from rolecall.control import cluster_run

            self.cluster = cluster_run.ClusterRun(at)

    @property
    def id(self) -> str:
        """The name of the run or node in `rolecall ps`, or its address."""
        return self.entry.id if self.entry is not None else self._at

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Client]:
        """Connect to its control service."""
        from rolecall.control.client import connect_to_entry, connect_to_node
        from rolecall.engines.handle import Credentials

        if self.entry is not None:
            connection = connect_to_entry(self.entry)
        elif self.cluster is not None:
            connection = self.cluster.connected()
        else:
            connection = connect_to_node(self._at, Credentials(certs=self._certs, secret_file=self._secret))
        async with connection as client:
            yield client


class ControlTargets:
    """All targets of a command: the one at the address `at`, or those of this machine that `run` selects."""

    def __init__(
        self, at: str | None = None, certs: Certs = None, secret_file: SecretFile = None, run: str | None = None
    ) -> None:
        if at is None and run is not None and is_cluster_id(run):
            at = run
        self._remote = ControlTarget(None, at, certs, secret_file) if at is not None else None
        self._run = run

    def all(self) -> list[ControlTarget]:
        """Return all targets; raise `ConfigError` if nothing has the name in `--run`."""
        from rolecall.control.registry import entries

        if self._remote is not None:
            return [self._remote]
        there = entries()
        found = there if self._run is None else [entry for entry in there if _is_called(entry, self._run)]
        if self._run is not None and not found:
            ids = [entry.id for entry in there]
            hint = f"Available: {', '.join(ids)}" if ids else _HINT
            raise ConfigError("--run", f"no run or node is named {self._run!r}.{nearest(self._run, ids)}", hint=hint)
        return [ControlTarget(entry) for entry in found]

    def some(self) -> list[ControlTarget]:
        """Return all targets; raise `ConfigError` if there are none."""
        targets = self.all()
        if not targets:
            raise ConfigError("this machine", "no run or node was found", hint=_HINT)
        return targets

    def single(self) -> ControlTarget:
        """Return the only target; raise `ConfigError` if there are none, or several."""
        return _single("this machine", self.some())

    def called(self, name: str) -> ControlTarget | None:
        """Return the run or node with a name, None if there is none. At an address, `conductor` names the run."""
        if is_cluster_id(name):
            return ControlTarget(None, name)
        if self._remote is not None:
            return self._remote if name == "conductor" else None
        found = [target for target in self.all() if target.entry is not None and _is_called(target.entry, name)]
        return _single(name, found) if found else None

    def of_role(self, role: str) -> ControlTarget:
        """Return the target that has a role, or all roles that match a pattern; raises as `of` does."""
        if "/" not in role:
            raise ConfigError(f"role {role!r}", "roles are named NODE/ROLE, such as client1/trainer")
        return self.of(role)

    def of(self, name: str) -> ControlTarget:
        """Return the target that has a node or a role, or all that match a pattern.

        Raises:
            ConfigError: there is no such node, or several targets have one.
        """
        what, home = f"{'role' if '/' in name else 'node'} {name!r}", name.partition("/")[0]
        targets = self.some()
        if self._remote is not None or self._run is not None:
            return _single(what, targets)
        found: list[ControlTarget] = []
        everywhere: list[str] = []
        for target in targets:
            nodes = target.entry.nodes if target.entry is not None else ()
            everywhere += nodes
            if any(home == node or (is_pattern(home) and matches(home, node)) for node in nodes):
                found.append(target)
        if not found:
            raise ConfigError(
                what, f"no node {home!r} can be found on this machine.{nearest(home, everywhere)}",
                hint=f"The nodes here: {', '.join(list(dict.fromkeys(everywhere))[:20])}; "
                "those elsewhere are reached with --at HOST:PORT",
            )  # fmt: skip
        # A run knows where its roles are now; a node knows its own.
        return _single(what, [target for target in found if target.entry and target.entry.kind == "run"] or found)


def _is_called(entry: RunEntry, name: str) -> bool:
    return name in (entry.id, entry.name, str(entry.pid))


def _single(what: str, targets: Sequence[ControlTarget]) -> ControlTarget:
    if len(targets) > 1:
        ids = ", ".join(target.id for target in targets)
        raise ConfigError(what, f"it matches {len(targets)} runs or nodes: {ids}", hint="Choose one with --run")
    return targets[0]


# ---------------------------------------------------------------------------------------------------------- completion


def complete_names(incomplete: str) -> list[str]:
    """Return the names of runs, nodes and roles of this machine that begin like this, for completion by the shell."""
    from rolecall.control.registry import entries

    if "/" in incomplete:
        return complete_roles(incomplete)
    names = dict.fromkeys(name for entry in entries() for name in (entry.id, *entry.nodes))
    return [name for name in names if name.startswith(incomplete)]


def complete_roles(incomplete: str) -> list[str]:
    """Return the names of roles of this machine that begin like this, for completion by the shell."""
    from rolecall.runtime.hosting.event_loop import run_on_loop

    async def roles() -> list[str]:
        found: list[str] = []
        for target in ControlTargets().all():
            with suppress(RolecallError):
                async with target.connected() as client:
                    found += await client.roles("*/*")
        return found

    return [role for role in run_on_loop(roles) if role.startswith(incomplete)]


RunOption: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--run",
        metavar="RUN",
        autocompletion=complete_names,
        help="The run or node, as rolecall ps names it, if several match or it is in a cluster.",
    ),
]
