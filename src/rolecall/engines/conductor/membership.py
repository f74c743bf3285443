"""The nodes that take part in a run, and the calls of their agents."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final, TypeVar

import anyio

from rolecall.core.channels import Unbound
from rolecall.core.errors import NAMED, ApplicationFailed, NodeLost, list_some
from rolecall.core.ids import RoleId
from rolecall.core.records import DEPLOYMENT
from rolecall.engines.conductor.attendance import StartRule
from rolecall.engines.conductor.connections import Connections, EveryNode
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.agent import Agent
from rolecall.runtime.messaging.directory import NATIVE

T = TypeVar("T")

JOIN_S: Final = 30.0  # how long nodes may take to join at least: a container starts for longer than it may be silent
PATIENCE_S: Final = 5.0  # how long they may take before the log says that some are missing


class Membership:
    """Which nodes have joined, and which are lost."""

    def __init__(self, run: RunState, connections: Connections) -> None:
        self._run, self.connections = run, connections
        self.nodes: dict[str, None] = {}
        """The nodes that have joined."""
        self.lost: dict[str, str] = {}
        """The nodes that are gone, and why."""
        self.waiting: dict[str, str] = {}
        """The nodes that are linked but cannot join yet, and what each waits for."""
        self.rule: StartRule | None = None
        """When the run starts, unless it needs all nodes."""
        self._news = anyio.Event()

    def add(self, node: str) -> None:
        """Add a node that can be reached."""
        self.lost.pop(node, None)
        self.nodes[node] = None
        self._tell()

    def remove(self, node: str, why: str) -> None:
        """Take a node for lost, and tell the others."""
        self.lost[node] = why
        self.nodes.pop(node, None)
        self.connections.disconnect(node, why)
        self._tell()

    def set_waiting(self, node: str, what: str | None) -> None:
        """Note what a node waits for before it joins; None if it waits no longer."""
        if what is None:
            self.waiting.pop(node, None)
        else:
            self.waiting[node] = what
        self._tell()

    def _describe_waiting(self) -> str:
        return "".join(f"; {node} {what}" for node, what in list(self.waiting.items())[:NAMED])

    def _tell(self) -> None:
        self._news.set()
        self._news = anyio.Event()

    async def all_joined(self, nodes: Sequence[str]) -> None:
        """Wait until some nodes have joined, those that have been lost meanwhile left out.

        Raises:
            ApplicationFailed: one is missing, and for as long as nodes may be silent no other has joined either.
        """
        timeout_s = max(self.connections.timeout_s, JOIN_S)
        while missing := [node for node in nodes if node not in self.nodes and node not in self.lost]:
            silent = [node for node in missing if node not in self.waiting]
            with anyio.move_on_after(timeout_s if silent else None) as scope:
                with anyio.move_on_after(PATIENCE_S):
                    await self._news.wait()
                    continue
                text = f"waiting for {len(missing)} of {len(nodes)} nodes to join, such as {missing[0]}"
                self._run.log("info", DEPLOYMENT, text + self._describe_waiting())
                await self._news.wait()
            if scope.cancelled_caught:
                problem = TimeoutError(f"it has not joined within {timeout_s:g} s")
                raise ApplicationFailed(f"node {silent[0]}", "start", problem)

    async def gather(self, rule: StartRule, dormant: Collection[str]) -> None:
        """Wait until all nodes have joined, or enough of them have been there for the rule's waiting time."""
        self.rule = rule
        due_s: float | None = None
        while True:
            present = {*self.nodes, *dormant}
            absent = [node for node in rule.named if node not in present]
            if not absent and not rule.patterns:
                return
            news, others = self._news, list_some([*absent, *rule.patterns])
            if lack := rule.describe_lack(present):
                due_s = None
                with anyio.move_on_after(PATIENCE_S):
                    await news.wait()
                    continue
                self._run.log("warning", DEPLOYMENT, f"waiting for {others}: {lack}{self._describe_waiting()}")
                await news.wait()
                continue
            if due_s is None:
                due_s = anyio.current_time() + rule.wait_s
                self._run.log("info", DEPLOYMENT, f"enough nodes have joined; waiting {rule.wait_s:g} s for {others}")
            if anyio.current_time() >= due_s:
                break
            with anyio.CancelScope(deadline=due_s):
                await news.wait()
        if absent := absent + sorted(self._run.admission.admitted - present):
            text = f"starting without {list_some(absent)}, which may join later"
            self._run.log("warning", DEPLOYMENT, text + self._describe_waiting())

    async def wait_for_return(self, node: str, timeout_s: float) -> None:
        """Wait until a lost node has joined again; raise `TimeoutError` if it does not."""
        with anyio.move_on_after(timeout_s):
            while node not in self.nodes:
                await self._news.wait()
        if node not in self.nodes:
            raise TimeoutError(f"node {node} has not come back within {timeout_s:g} s (recovery.rejoin_s)")

    def agent(self, node: str) -> Agent:
        """Return the agent of a node; raise `NodeLost` if the node is gone."""
        if node in self.lost:
            raise self._loss_of(node)
        return self.connections.agent(node)

    def _loss_of(self, node: str) -> NodeLost:
        return NodeLost(RoleId.of(node, NATIVE), self.lost.get(node, "it has not joined"), "none")

    async def call(
        self,
        channel: Unbound[Agent, ..., T],
        *args: Any,
        nodes: Collection[str] | None = None,
        deadline_s: float | None = None,
    ) -> tuple[dict[str, T], dict[str, Exception]]:
        """Call a service of the agents of some nodes, or all; return answers and errors."""
        wanted = self.nodes if nodes is None else nodes
        failures: dict[str, Exception] = {node: self._loss_of(node) for node in wanted if node not in self.nodes}
        plan = (EveryNode if nodes is None else dict)((node, args) for node in wanted if node in self.nodes)
        answers = {node: answer async for node, answer in self.connections.call(channel, plan, failures, deadline_s)}
        return answers, failures

    async def ask(self, node: str, channel: Unbound[Agent, ..., T], *args: Any) -> T:
        """Call a service of one agent, and raise its error; in this process, values are passed as they are."""
        answers, failures = await self.call(channel, *args, nodes=[node])
        if node in failures:
            raise failures[node]
        _ = self.agent(node)
        return answers[node]
