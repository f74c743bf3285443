"""Moves of roles from node to node, as the conductor directs them."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping
from math import inf
from typing import Any, Final

import anyio
import msgspec

from rolecall.app.node_role import MovedRole
from rolecall.app.resolution import Deployment
from rolecall.app.spec import App
from rolecall.core.errors import ConfigError, RolecallError, UnknownRole, nearest, summary_of
from rolecall.core.ids import RoleId
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import DeployRequest, HostedRole
from rolecall.engines.node.transfers import move_on_when_stalled
from rolecall.engines.targets import TargetRule
from rolecall.runtime.messaging.directory import NATIVE

CHANGE_S: Final = 600.0
"""How long a move may make no progress once the role is released, and how long its `setup()` may take."""
START_WAIT_S: Final = 2.0
"""How long a checkpoint waits for the `setup()` of a role that has moved."""
UNDO_S: Final = 10.0
"""How long two nodes may take to hear that a move has failed."""


class RolePlaces:
    """Which roles are on which nodes, and the way from one to another.

    `agent` returns the agent of a node, `tell` calls a service of some of the `nodes`. `failed` is called with a role
    that was lost on its way, and the error. `warn` logs a warning about a role.
    """

    def __init__(
        self,
        nodes: Mapping[str, None],
        agent: Callable[[str], Agent],
        tell: Callable[..., Coroutine[Any, Any, Any]],
        failed: Callable[[RoleId, str, Exception, str | None], None],
        deployed: Deployment,
        warn: Callable[[str, str], None],
    ) -> None:
        self._nodes, self._agent, self._tell, self._failed = nodes, agent, tell, failed
        self.roles: dict[str, dict[RoleId, None]] = {}
        """The nodes that have the application, with the roles on each."""
        self.targets = TargetRule(deployed, self.roles)
        self.run_id = os.urandom(8).hex()
        """Under which private nodes keep the snapshots of this run."""
        self._warn = warn
        self.mains: dict[RoleId, str] = {}
        """The main routines that the run waits for, and their nodes."""
        self.changing = anyio.Lock()
        """Held while others learn of a change: one after the other."""
        self._starting: dict[RoleId, anyio.Event] = {}
        self.after_move: Callable[[RoleId, str], Coroutine[Any, Any, None]] | None = None
        """Is awaited with a role that has moved, and the node that it has left."""
        self.join: Callable[[str], Coroutine[Any, Any, None]] | None = None
        """Starts a node that joins later."""
        self.open_dormant: Callable[[str], None] = lambda node: None
        """Opens a node if it is dormant."""
        self.host_of: Mapping[str, str] = {}
        """The host of each node that shares it with others."""
        self.travelled: set[RoleId] = set()
        """The roles that have been sent to another node than their first."""
        self.later: dict[str, str | None] = {}
        """The nodes that may join later, with the engines that the application gives them."""
        self.vacated: set[str] = set()
        """The nodes that a role has moved away from, and none has moved to since."""
        self.drained: set[str] = set()
        """Those of them that were emptied by hand, and so may be switched off."""
        self.dismissed: set[RoleId] = set()
        """The roles that have left or were stopped."""
        self._lost: dict[str, list[RoleId]] = {}
        """The roles from other nodes that were lost with a node."""
        self._coming: dict[str, list[RoleId]] = {}
        """The roles that nodes are being given."""
        self._moving: defaultdict[RoleId, anyio.Lock] = defaultdict(anyio.Lock)
        self._under_way = Counter[str]()
        """How many roles are on their way to each node."""
        self._followed: dict[RoleId, asyncio.Task[Any]] = {}
        """The roles that have moved and that some nodes may still look for elsewhere."""

    def node_of(self, role: RoleId) -> str:
        """Return the node that a role is on; raise `UnknownRole` if it is on none."""
        if role.name == NATIVE and role.home in self.roles:
            return role.home
        for node, roles in self.roles.items():
            if role in roles:
                return node
        raise UnknownRole(role, [role for roles in self.roles.values() for role in roles])

    def lose(self, node: str) -> dict[RoleId, None] | None:
        """Remove a node that is lost; return its roles, None if it had no application yet."""
        self._coming.pop(node, None)
        roles = self.roles.pop(node, None)
        if roles is not None:
            self._lost[node] = [role for role in roles if role.home != node]
        return roles

    def request(self, request: DeployRequest, node: str, app: App) -> DeployRequest:
        """Return a request for what a node hosts that comes while others work, or comes back.

        Those are its roles and those that had moved there when it was lost, but for the ones that are on other nodes,
        are just coming there, or have been dismissed.
        """
        specs = {role: app.roles.get(role.home, {}).get(role.name) for role in self._lost.get(node, ())}
        own = [RoleId.of(node, name) for name in app.roles.get(node, {})]
        elsewhere = {role for role in (*own, *specs) if role in self.dismissed or self._list_places(role) - {node}}
        moved = {role: spec for role, spec in specs.items() if spec is not None and role not in elsewhere}
        self._coming[node] = [role for role in (*own, *moved) if role not in elsewhere]
        left = [role for role in own if role in elsewhere]
        return msgspec.structs.replace(request, elsewhere=left, moved=moved, is_late=True, was_lost=node in self._lost)

    def deployed(self, node: str, hosted: Iterable[HostedRole]) -> list[RoleId]:
        """Add the roles of a node; return those with a main routine."""
        self._coming.pop(node, None)
        self.roles[node] = dict.fromkeys(found.role for found in hosted)
        if any(found.is_private for found in hosted):
            self.targets.private.add(node)
        return [found.role for found in hosted if found.has_main]

    def is_placed(self, role: RoleId) -> bool:
        """Return whether a role is on a node, or is being deployed to one."""
        return bool(self._list_places(role))

    def _list_places(self, role: RoleId) -> set[str]:
        """Return the nodes that have a role or are being given it; all are searched only if it has ever left home."""
        nodes = (*self.roles, *self._coming) if role in self.travelled else (role.home,)
        return {node for node in nodes if role in self.roles.get(node, ()) or role in self._coming.get(node, ())}

    def home(self, role: RoleId) -> str:
        """Return the node that a role is on, or would be on."""
        return next((node for node, roles in self.roles.items() if role in roles), role.home)

    async def move(self, role: RoleId, to: str, source: str, limit_s: float | None = None) -> MovedRole:
        """Move a role from the node `source` to another one; one that joins later is started for it.

        `to` may also be an engine: then it is a node that joins later there, the first of those with the fewest roles.

        Up to the moment when its node releases it, a failure leaves the role where it was. After that it goes on on
        the other node, or is lost with one of the two. `limit_s` is how long the move may make no progress before that.

        Raises:
            ConfigError: there is no such node, or the role is a node's own.
            UnknownRole: it is not on that node, perhaps since somebody else has just moved it.
            RolecallError: the role cannot leave its node, or the other cannot have it.
        """
        if role.name == NATIVE:
            raise ConfigError(str(role), "a node's own role stays with the node")
        if to in self.later.values() and to not in self.roles:
            to = self._choose_on_engine(role, to)
        elif why := self.targets.why_exposed(role, to):
            self._warn(role, f"moving it to {to} weakens the privacy of the run: {why}")
        self.open_dormant(source)
        self.travelled.add(role)
        self._under_way[to] += 1
        try:
            with contextlib.nullcontext() if limit_s is None else self._fail_when_stalled(role, source, to, limit_s):
                await self.require_node(to)
                async with self._moving[role]:
                    moved = await self._move(role, to, source, limit_s)
        finally:
            self._under_way -= Counter([to])
        if self.after_move is not None and source != to:
            await self.after_move(role, source)
        return moved

    @contextlib.asynccontextmanager
    async def at_rest(self) -> AsyncIterator[None]:
        """Wait until no role is between two nodes, and keep it so; raise `RolecallError` if one is slow to start."""
        async with self.changing:
            with anyio.move_on_after(START_WAIT_S):  # its `setup()` may need the rounds that wait for this
                for started in list(self._starting.values()):
                    await started.wait()
            if self._starting:
                raise RolecallError(f"{min(self._starting)} is starting on its new node")
            yield

    @contextlib.contextmanager
    def _fail_when_stalled(
        self, role: RoleId, source: str, to: str, limit_s: float, *, shield: bool = False
    ) -> Iterator[None]:
        """Raise `TimeoutError` once a move has made no progress for `limit_s`, as its two nodes report it."""
        silent: list[str] = []

        async def find_progress() -> float:
            asked_s = anyio.current_time()
            found, failures = await self._tell(Agent.measure_move, role, nodes=[source, to], deadline_s=limit_s)
            silent[:] = failures
            if failures:
                return -inf
            return asked_s - float(max(found[source].quiet_s, found[source].working_s, found[to].working_s))

        with move_on_when_stalled(limit_s, find_progress, shield=shield) as scope:
            yield
        if scope.cancelled_caught:
            why = "".join(f"; node {node} does not answer" for node in silent)
            raise TimeoutError(f"the move of {role} from {source} to {to} has made no progress for {limit_s:g} s{why}")

    def _choose_on_engine(self, role: RoleId, engine: str) -> str:
        reasons = {name: self.targets.why_exposed(role, name) for name, its in self.later.items() if its == engine}
        if not (allowed := [name for name, why in reasons.items() if not why]):
            name, why = next(iter(reasons.items()))
            hint = _suggest_spare(engine)
            raise ConfigError(str(role), f"moving it to {name} would weaken the privacy of the run: {why}", hint=hint)
        return min(allowed, key=lambda name: len(self.roles.get(name, ())) + self._under_way[name])

    async def wait_for_move(self, role: RoleId) -> None:
        """Return when a role is not on its way to another node."""
        if role in self._moving:
            async with self._moving[role]:
                pass

    async def require_node(self, to: str) -> None:
        """Start a node that joins later; raise `ConfigError` where there is no such node."""
        self.open_dormant(to)
        async with self._moving[RoleId.of(to, NATIVE)]:
            if to in self.later and to not in self.roles and self.join is not None:
                await self.join(to)
        if to not in self.roles:
            known = sorted({*self.roles, *self.later})
            problem = f"there is no such node.{nearest(to, known)}"
            hint = f"The nodes are: {', '.join(known)}"
            if to in ("containers", "swarm") and "kubernetes" in self.later.values():
                hint = "This run's spare nodes are pods: pass `--into kubernetes`"
            elif to in ("containers", "swarm", "kubernetes"):
                hint = _suggest_spare(to)
            raise ConfigError(f"node {to!r}", problem, hint=hint)

    async def _move(self, role: RoleId, to: str, source: str, limit_s: float | None) -> MovedRole:
        if role in self._followed:  # else a message could overtake another that is under way to where it was before
            await asyncio.wait([self._followed[role]])
        if (home := self.node_of(role)) != source:
            raise UnknownRole(role, self.roles.get(source, ()), home)
        if source == to:
            return MovedRole(role, to, 0.0)
        left, policy, started = False, None, anyio.Event()
        try:
            await self._agent(to).expect_role(role, source)
            policy = await self._agent(source).prepare_move(role, to, limit_s)
            async with self.changing:
                target, left = self._agent(to), True  # from here on there is no way back
                self._starting[role] = started
                with self._fail_when_stalled(role, source, to, CHANGE_S, shield=True):  # the caller may have gone
                    began_s, holding = await self._change(role, source, to)
            with anyio.move_on_after(CHANGE_S, shield=True) as scope:
                await target.start_moved(role)
            if scope.cancelled_caught:
                raise TimeoutError(f"node {to} has not set up {role} within {CHANGE_S:g} s")
        except BaseException as error:
            with anyio.move_on_after(UNDO_S, shield=True):
                await (self._lose(role, source, to, error, policy) if left else self._undo(role, source, to))
            raise
        finally:
            self._starting.pop(role, None)
            started.set()
        moved = MovedRole(role, to, anyio.current_time() - began_s)
        if holding:
            with anyio.move_on_after(UNDO_S, shield=True):
                await self._tell(Agent.end_holding, role, nodes=holding)
        return moved

    async def _undo(self, role: RoleId, source: str, to: str) -> None:
        """Let a role stay where it is."""
        with contextlib.suppress(RolecallError):
            await self._agent(source).abort_move(role)
        with contextlib.suppress(RolecallError):
            await self._agent(to).abort_arrival(role)

    async def _change(self, role: RoleId, source: str, to: str) -> tuple[float, list[str]]:
        """Tell all nodes that a role has moved; return since when it takes no work, and who may hold its events."""
        left = await self._agent(source).commit_move(role, to)
        began_s = anyio.current_time() - left.paused_s
        self.roles.get(source, {}).pop(role, None)
        self.roles.setdefault(to, {})[role] = None
        self.vacated.add(source)
        if not self.roles.get(source):
            self.drained.add(source)
        self.vacated.discard(to)
        self.drained.discard(to)
        if role in self.mains:
            self.mains[role] = to
        hosts: dict[str, str] = {}
        for node in self._nodes:  # the first of each host is told: they share their bindings
            hosts.setdefault(self.host_of.get(node, node), node)
        concerned = {self.host_of.get(node, node) for node in (source, to, *left.partners)}
        others = asyncio.create_task(
            self._tell(Agent.rebind, role, to, nodes=[node for host, node in hosts.items() if host not in concerned])
        )
        self._followed[role] = others
        others.add_done_callback(lambda _: self._followed.pop(role))
        await self._tell(Agent.rebind, role, to, nodes=[node for host, node in hosts.items() if host in concerned])
        await self._agent(source).hand_messages(role, to)
        return began_s, [node for host, node in hosts.items() if host in concerned] if left.partners else []

    def close(self) -> None:
        """Tell no more nodes of roles that have moved: all roles end."""
        for others in self._followed.values():
            others.cancel()

    async def _lose(self, role: RoleId, source: str, to: str, error: BaseException, policy: str | None) -> None:
        """End a role that was lost on its way."""
        try:
            with contextlib.suppress(RolecallError):
                why = f"it was lost on its way from {source} to {to}: {summary_of(error)}"
                await self._agent(to).abandon(role, why)
        finally:
            if isinstance(error, Exception):
                self._failed(role, "its move", error, policy)


def _suggest_spare(engine: str) -> str:
    if engine == "kubernetes":
        return "Run on the engine `kubernetes`, and declare a spare node: `spare: {join: later}`"
    return f"Declare a spare node: `spare: {{engine: {engine}, join: later}}`"
