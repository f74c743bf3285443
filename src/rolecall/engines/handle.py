"""The control handle of a run or a node, and the credentials of nodes that were started separately."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Collection, Container, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

import anyio
import msgspec

from rolecall.core.errors import ConfigError, LifecycleError, nearest
from rolecall.core.ids import RoleId
from rolecall.core.records import Observer
from rolecall.wire.link.limits import LinkLimits
from rolecall.wire.transport.identity import TlsFiles, check_secret

if TYPE_CHECKING:
    from rolecall.app.node_role import MovedRole, NodeRole
    from rolecall.app.spec import App
    from rolecall.engines.targets import TargetRule
    from rolecall.observe.run_directory import RunOptions
    from rolecall.wire.link.manager import LinkManager


class Places(Protocol):
    """Where the roles of a run are, and how to move them."""

    @property
    def roles(self) -> Mapping[str, Iterable[RoleId]]:
        """The roles on each node that is open."""

    @property
    def mains(self) -> Mapping[RoleId, str]:
        """The roles whose main routines are running, and their nodes."""

    @property
    def later(self) -> Mapping[str, str | None]:
        """The nodes with `join: later`, and their engines."""

    @property
    def drained(self) -> set[str]:
        """The nodes that were emptied by hand."""

    @property
    def open_dormant(self) -> Callable[[str], None]:
        """Opens a node if it is dormant."""

    async def move(self, role: RoleId, to: str, source: str, limit_s: float | None = None) -> MovedRole:
        """Move a role; a node that joins later is started for it."""


class ControlHandle:
    """Access to the nodes of a run, or to a node of `rolecall node`. Use it only on the run's event loop.

    Attributes:
        observers: receive every record that arrives after they were added.
        stop: set it to stop the run or the node gracefully.
        audit: records an external action: the event, and who, what and why as keyword arguments.
        tasks: async functions that run beside the application, from its start until its end cancels them. Add them in
            `on_control`.
        app: the expanded application of a run; None for a node.
        places: the placement of a run's roles; None for a node.
        workers: for each node in a worker process or container, that worker.
        lost: the nodes that are lost, and why.
        waiting: the nodes that are linked but cannot join yet, and what each waits for.
        dormant: the nodes that have not been opened yet.
        targets: the rule for the nodes that may receive roles automatically; None for a node.
    """

    def __init__(
        self,
        application: Callable[[], str | None],
        names: Callable[[], Sequence[str]],
        native: Callable[[str], NodeRole],
        *,
        observers: list[Observer],
        stop: anyio.Event,
        join: Callable[[str], Coroutine[Any, Any, None]] | None = None,
        audit: Callable[..., None] = lambda event, **what: None,
        clock: Callable[[], float] = lambda: 0.0,
        expected: Iterable[str] = (),
        home: Callable[[RoleId], str] = lambda role: role.home,
        begun: anyio.Event | None = None,
        app: App | None = None,
        places: Places | None = None,
        workers: Mapping[str, object] | None = None,
        lost: Mapping[str, str] | None = None,
        targets: TargetRule | None = None,
        dormant: Collection[str] = (),
        waiting: Mapping[str, str] | None = None,
    ) -> None:
        self.targets, self.dormant = targets, dormant
        self.lost: Mapping[str, str] = {} if lost is None else lost
        self.waiting: Mapping[str, str] = {} if waiting is None else waiting
        self.tasks: list[Callable[[], Coroutine[Any, Any, None]]] = []
        self.app = app
        self.places = places
        self.workers: Mapping[str, object] = {} if workers is None else workers
        self.expected = expected
        """The nodes that the application has, of which some may join later."""
        self._clock, self._home = clock, home
        self._application, self._names, self._native, self._join = application, names, native, join
        self.observers, self.stop, self.audit = observers, stop, audit
        self.begun = begun or anyio.Event()
        """Set once all roles of the run are ready, and at work."""
        self._joining: set[anyio.CancelScope] = set()
        self._has_ended = False

    @property
    def time_s(self) -> float:
        """Seconds since the run or the node started."""
        return self._clock()

    @property
    def application(self) -> str | None:
        """The name of the running application, if there is one."""
        return self._application()

    @property
    def names(self) -> list[str]:
        """The names of the current nodes."""
        return list(self._names())

    def node(self, name: str) -> NodeRole:
        """Return the management role of a node, to call its services.

        Raises:
            ConfigError: there is no such node.
        """
        is_open = self.places is not None and name in self.places.roles
        if not is_open and name not in self.dormant and name not in (names := self.names):  # which may be a million
            raise ConfigError(
                f"node {name!r}",
                f"there is no such node.{nearest(name, names)}",
                hint=f"The nodes are: {', '.join(names) or 'none'}",
            )
        return self._native(name)

    def home(self, role: str) -> NodeRole:
        """Return the management role of the node that a role is on; raises as `node` does."""
        return self.node(self._home(RoleId(role)))

    async def join(self, name: str) -> None:
        """Start a node that the application has as `join: later`; return when its roles are ready.

        Raises:
            ConfigError: there is no such node, it has already joined, or it must be started with `rolecall node`.
            LifecycleError: the run has ended. While it is ending, the call may instead return without any roles.
        """
        if self._join is None:
            raise not_ours(name)
        with anyio.CancelScope() as scope:
            self._joining.add(scope)
            try:
                if not self._has_ended:
                    return await self._join(name)
            finally:
                self._joining.remove(scope)
        raise LifecycleError(f"node {name!r} cannot join, since the run has ended. Start it earlier, or run longer.")

    def _end(self) -> None:
        """Fail the calls of `join` that are waiting, and later ones."""
        self._has_ended = True
        for scope in self._joining:
            scope.cancel()


def not_ours(name: str) -> ConfigError:
    """Return the error for a node that the run does not start."""
    return ConfigError(f"node {name!r}", "this run cannot start it", hint="Start it with `rolecall node`")


def require_joiner(app: App, name: str, there: Container[str]) -> None:
    """Raise `ConfigError` unless a node of an application may join now."""
    if name not in app.nodes:
        later = [found for found, node in app.nodes.items() if node.join == "later"]
        raise ConfigError(
            f"node {name!r}",
            f"the application has no such node.{nearest(name, app.nodes)}",
            hint=f"Nodes that can join later: {', '.join(later) or 'none'}",
        )
    if name in there:
        raise ConfigError(f"node {name!r}", "it has already joined")


OnControl = Callable[[ControlHandle], None]

REMOTE_CONTROL: ContextVar[Callable[[LinkManager, ControlHandle], Awaitable[None]]] = ContextVar("remote_control")
"""Adds the control service to a conductor's port. The commands set it around a run; a script's run has none."""
FORWARDED_CONTROL: ContextVar[Callable[[str, bytes], AbstractContextManager[object]]] = ContextVar("forwarded_control")
"""Lets commands find a run on Kubernetes at a forwarded address, with its secret. Only the commands set it."""
COMMAND_OPTIONS: ContextVar[RunOptions | None] = ContextVar("command_options", default=None)
"""The options of the command that submits a run to Kubernetes, for the `run.json` in the cluster."""
IN_CONDUCTOR_POD: ContextVar[bool] = ContextVar("in_conductor_pod", default=False)
"""Whether a run on Kubernetes is conducted by this process, and not submitted by it."""


async def offer_control(manager: LinkManager, handle: ControlHandle) -> None:
    """Let commands reach a run at its conductor's address, even while it waits for nodes. Call it before listening."""
    if Credentials.of().listen is not None and (offer := REMOTE_CONTROL.get(None)) is not None:
        await offer(manager, handle)


# -------------------------------------------------------------------------------------------------------------- access

CERTS: Final = "ROLECALL_CERTS"
SECRET_FILE: Final = "ROLECALL_SECRET_FILE"
LISTEN: Final = "ROLECALL_LISTEN"

CONDUCTOR: Final = RoleId("conductor/conductor")
"""Who may deploy to nodes that somebody started: this role, on a node that proves that it has its name."""

# What a node has a link to, it keeps: another conductor has to wait until the first one is done, or is gone.
LIMITS: Final = LinkLimits(replaces=False, uses_proxy=True)

_SECRET_FILE_BYTES = 4096


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """The credentials with which a node connects to other nodes.

    Attributes:
        certs: a directory of certificates, created by `rolecall certs`.
        secret_file: a file with the secret that the nodes on this machine share.
        listen: the `host:port` at which the conductor waits for nodes to join.
    """

    certs: Path | None = None
    secret_file: Path | None = None
    listen: str | None = None

    @classmethod
    def of(cls, environment: Mapping[str, str] | None = None) -> Credentials:
        """Read the credentials from environment variables, by default those of this process."""
        environment = os.environ if environment is None else environment
        certs, secret_file = environment.get(CERTS), environment.get(SECRET_FILE)
        return cls(
            certs=Path(certs) if certs else None,
            secret_file=Path(secret_file) if secret_file else None,
            listen=environment.get(LISTEN) or None,
        )

    def tls(self, node: str) -> TlsFiles | None:
        """Return the files of a node for mutual TLS, None where there are no certificates."""
        return TlsFiles.in_directory(self.certs, node) if self.certs is not None else None

    def secret(self) -> bytes | None:
        """Return the secret, None where there is none; reads the file.

        Raises:
            ConfigError: the file cannot be read, others can read it too, or it does not contain a valid secret.
        """
        return _secret_in(self.secret_file) if self.secret_file is not None else None


def _secret_in(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            mode, content = os.fstat(file.fileno()).st_mode, file.read(_SECRET_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(str(path), f"the secret cannot be read ({error.strerror})") from None
    if mode & 0o077:
        raise ConfigError(str(path), "other users can read or change the secret", hint=f"chmod 600 {path}")
    secret = content.strip()
    if len(content) > _SECRET_FILE_BYTES:
        raise ConfigError(
            str(path), f"the file is too large for a secret: it has more than {_SECRET_FILE_BYTES:,} bytes"
        )
    try:
        check_secret(secret)
    except ConfigError as error:
        hint = f"(umask 077; head -c 32 /dev/urandom | base64 > {path}) creates a secret"
        raise ConfigError(str(path), str(error).partition(": ")[2].partition(".")[0], hint=hint) from None
    return secret
