"""The conductor and its agents, all in one process: deployment, the barrier before the start, losses, the end."""

from __future__ import annotations

import importlib
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import anyio
import pytest
from anyio.abc import TaskGroup

import rolecall as rc
from rolecall.app.importing import ImportPolicy
from rolecall.app.portable import portable
from rolecall.app.resolution import Deployment, deployment
from rolecall.app.structure import first_nodes
from rolecall.core.errors import ApplicationFailed, ConfigError, NodeLost
from rolecall.core.records import LogLine, Metric, Record, StatusChange
from rolecall.engines.conductor import conductor as conductor_module
from rolecall.engines.conductor.conductor import Conductor
from rolecall.engines.conductor.run_state import RunResult, RunState, left_by
from rolecall.engines.launchers.linked import LinkedNodes
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.process import WorkerConfig, joined
from rolecall.engines.node.reports import DeployRequest
from rolecall.runtime.hosting.context import NodeOptions, Target
from rolecall.runtime.hosting.node import Node
from rolecall.runtime.hosting.role_host import ResolvedRole
from rolecall.runtime.remote.network import NodeNetwork
from rolecall.wire.link.limits import LinkLimits

SECRET = b"a secret of 32 bytes for a test."
ROLE = rc.RoleId("conductor/conductor")
POLICY = ImportPolicy(("rolecall", "conducted_roles"))
NODES = ("a", "b", "c")


@pytest.fixture
def roles(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Return the module of the roles, as nodes import it."""
    monkeypatch.syspath_prepend(str(Path(__file__).parent))
    module = importlib.import_module("conducted_roles")
    module.SEEN.clear()
    module.GATE[:] = [anyio.Event()]
    return module


def app(
    does: Mapping[str, str] = {},
    *,
    start: Any = "a/part.run",
    on_failure: Any = "fail",
    names: Sequence[str] = NODES,
    later: Sequence[str] = (),
    **more: Any,
) -> rc.App:
    """Return an application of equal parts, each on a node."""
    return rc.expand(
        rc.App(
            name="parts",
            nodes={name: rc.NodeSpec(join="later" if name in later else "start") for name in (*names, *later)},
            roles={
                name: {"part": rc.RoleSpec("conducted_roles:Part", options={"does": does.get(name, "")})}
                for name in (*names, *later)
            },
            relationships={"*": {"parts": "*/part"}},
            start=start,
            on_failure=on_failure,
            seed=1,
            **more,
        )
    )


class Fleet:
    """A conductor and its nodes, each with links of its own."""

    def __init__(self, made: rc.App, node: Node, links: NodeNetwork, tasks: TaskGroup) -> None:
        self.node, self.links, self._tasks = node, links, tasks
        self.over = anyio.Event()
        self.first = first_nodes(made)
        self.records: list[Record] = []
        self.stop = anyio.Event()
        self.run = RunState(deployment(made), [self.records.append], stop=self.stop, states=["*/part"])
        self.nodes: dict[str, Node] = {}
        self.application = self.run.application = portable(made)

    async def begin(self, policies: Mapping[str, ImportPolicy]) -> Conductor:
        """Open the nodes and have them join."""
        self.linked = await LinkedNodes.on(self.node, self.run, self.links)
        self.conductor = self.linked.conductor = Conductor(self.run, self.linked)
        self.address = await self.links.manager.listen()
        for name in self.first:
            await self.join(name, policies.get(name, POLICY))
        return self.conductor

    async def join(self, name: str, policy: ImportPolicy = POLICY) -> None:
        """Open a node and have it join."""
        config = WorkerConfig(
            nodes=[name], secret=SECRET, conductor=ROLE, address=self.address, policy=policy, limits=LinkLimits()
        )
        opened = anyio.Event()

        async def keep() -> None:  # in a task of its own, so that the scopes of nodes do not nest
            async with joined(config, name) as (self.nodes[name], _):
                opened.set()
                await self.over.wait()

        self._tasks.start_soon(keep)
        await opened.wait()

    async def all_there(self) -> None:
        await self.conductor.all_joined(self.first)

    async def conduct(self) -> RunResult:
        """Run the application."""
        return await self.conductor.conduct(self.all_there)

    def hosted(self) -> dict[str, list[str]]:
        """Return the roles on each node, without the node's own."""
        return {name: [i.id.name for i in node.instances if i is not node.native] for name, node in self.nodes.items()}

    @property
    def lines(self) -> list[str]:
        return [f"{r.level} {r.source}: {r.text}" for r in self.records if isinstance(r, LogLine)]


@asynccontextmanager
async def fleet(made: rc.App, policies: Mapping[str, ImportPolicy] = {}) -> AsyncIterator[Fleet]:
    async with Node(ROLE.home) as node:
        async with (
            NodeNetwork(node, secret=SECRET, on_joined=lambda peer: made_fleet.linked.joined(peer)) as links,
            anyio.create_task_group() as tasks,
        ):
            made_fleet = Fleet(made, node, links, tasks)
            await made_fleet.begin(policies)
            try:
                yield made_fleet
            finally:
                made_fleet.over.set()


async def until(condition: Callable[[], bool]) -> None:
    """Wait for something that nobody tells of."""
    with anyio.fail_after(5):
        while not condition():  # noqa: ASYNC110
            await anyio.sleep(0.01)


# ---------------------------------------------------------------------------------------------- a run


async def test_a_run(roles: Any) -> None:
    start = [rc.Call("a/part.run", {"text": "one"}), "b/part.run"]
    async with fleet(app(start=start)) as f:
        ending = await f.conduct()
        assert ending.status == "ok"
        assert ending.returned == {"a/part.run": roles.Word("one"), "b/part.run": roles.Word("hello")}
        said = {"a/part": roles.Word("one"), "b/part": roles.Word("hello"), "c/part": roles.Word("")}
        assert ending.states == said
        assert f.hosted() == {name: [] for name in NODES}
        assert len([r for r in f.records if isinstance(r, Metric) and "torn_down" in r.values]) == 3
        stopped = {r.role for r in f.records if isinstance(r, StatusChange) and r.status == "stopped"}
        assert stopped == {"a/part", "b/part", "c/part"}


async def test_nodes_wait_for_silent_ones_as_long_as_the_application_says(roles: Any) -> None:
    async with fleet(app(heartbeat_timeout_s=300)) as f:
        await f.conduct()
        agents = [cast(Agent, node.native.role) for node in f.nodes.values()]
        assert [agent.linked.manager.heartbeat_timeout_s for agent in agents] == [300] * 3


async def test_nothing_starts_before_all_are_ready_and_hear_each_other(roles: Any) -> None:
    async with fleet(app({"c": "wait in setup"})) as f, anyio.create_task_group() as tasks:
        tasks.start_soon(f.conduct)
        await until(lambda: len(roles.SEEN) == 3)
        await anyio.sleep(0.1)
        assert sorted(roles.SEEN) == ["a/part is set up", "b/part is set up", "c/part is set up"]
        roles.GATE[0].set()
    heard = sorted(seen for seen in roles.SEEN if "heard" in seen)
    assert heard == [f"{name}/part heard a/part: hello" for name in NODES]


async def test_it_can_be_told_to_stop_and_what_is_not_resumable_is_given_up(
    roles: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rolecall.engines.conductor.run_state.DRAIN_S", 0.1)
    async with fleet(app({"a": "wait"})) as f, anyio.create_task_group() as tasks:
        endings: list[RunResult] = []

        async def run() -> None:
            endings.append(await f.conduct())

        tasks.start_soon(run)
        await until(lambda: "a/part runs" in roles.SEEN)
        f.stop.set()
    assert [(ending.status, ending.returned) for ending in endings] == [("stopped", {})]


@pytest.mark.parametrize("waits_for", ["a node", "a role"])
async def test_it_can_be_stopped_before_it_has_begun(roles: Any, waits_for: str) -> None:
    async with fleet(app({"b": "wait in setup"})) as f, anyio.create_task_group() as tasks:
        endings: list[RunResult] = []

        async def run() -> None:
            joined = f.all_there if waits_for == "a role" else partial(f.conductor.all_joined, [*NODES, "missing"])
            endings.append(await f.conductor.conduct(joined))

        tasks.start_soon(run)
        await until(lambda: len(f.links.manager.links) == 3 and (waits_for == "a node" or len(roles.SEEN) == 3))
        f.stop.set()
        with anyio.fail_after(5):
            await until(lambda: bool(endings))
        assert endings[0].status == "stopped"
        assert f.hosted() == {name: [] for name in NODES}


# ---------------------------------------------------------------------------------------------- deployment


@pytest.mark.parametrize("why", ["refused", "cannot be made"])
async def test_a_deployment_that_fails_on_one_node_is_rolled_back(roles: Any, why: str) -> None:
    does = {"b": "fail to be made"} if why == "cannot be made" else {}
    policies = {"b": ImportPolicy(("other",))} if why == "refused" else {}
    async with fleet(app(does), policies) as f:
        with pytest.raises(ConfigError) as raised:
            await f.conduct()
        says = {
            "refused": "node b: app 'parts': roles.b.part.class: node 'b' does not import 'conducted_roles:Part', "
            "only other and their submodules. Start the node with `--allow PACKAGE` to permit it.",
            "cannot be made": "node b: b/part: Part() raised TypeError: it takes no such option.",
        }
        assert str(raised.value) == says[why]
        assert isinstance(raised.value.__cause__, ConfigError)
        assert f.hosted() == {name: [] for name in NODES}
        assert roles.SEEN == []


async def test_a_node_that_could_not_deploy_takes_the_next_application(roles: Any) -> None:
    async with fleet(app(dict.fromkeys(NODES, "fail to be made"))) as f:
        broken = DeployRequest(application=f.application)
        for _ in range(2):
            with pytest.raises(rc.errors.QuorumMissed, match="it takes no such option"):
                await f.linked.agents.call(Agent.deploy, broken)
        await f.linked.agents.call(Agent.deploy, DeployRequest(application=portable(app())))
        assert f.hosted() == {name: ["part"] for name in NODES}
        await f.linked.agents.call(Agent.finish)


async def test_a_deployment_is_rolled_back_while_it_is_under_way(roles: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = threading.Event()

    def slow(made: rc.App, nodes: Sequence[str]) -> Deployment:
        if nodes == ("c",):
            gate.wait(5)
        return deployment(made, nodes)

    monkeypatch.setattr("rolecall.engines.node.agent.deployment", slow)
    async with fleet(app({"b": "fail to be made"})) as f, anyio.create_task_group() as tasks:

        async def finish_deploying() -> None:
            await until(lambda: f.conductor._closing)
            await anyio.sleep(0.05)
            gate.set()

        tasks.start_soon(finish_deploying)
        with pytest.raises(ConfigError, match="node b: b/part"):
            await f.conduct()
        assert f.hosted() == {name: [] for name in NODES}


async def test_a_deployment_whose_fifth_node_fails_is_rolled_back_on_the_other_five(roles: Any) -> None:
    names = [f"n{number}" for number in range(1, 7)]
    async with fleet(app({"n5": "fail to be made"}, names=names, start="n1/part.run")) as f:
        with pytest.raises(ConfigError, match=r"node n5: n5/part: Part\(\) raised TypeError"):
            await f.conduct()
        assert f.hosted() == {name: [] for name in names}
        assert roles.SEEN == []
        assert all(cast(Any, node.native.role)._app is None for node in f.nodes.values())  # they take the next one
        said = [line for line in f.lines if line.startswith("info deployment")]
        assert len(said) == 1 and "n5 could not set up its roles" in said[0]


async def test_the_progress_of_a_deployment_is_told(roles: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rolecall.engines.conductor.deploying.PROGRESS_S", 0.0)
    async with fleet(app()) as f:
        await f.conduct()
    one, two, done = [line for line in f.lines if line.startswith("info deployment")]
    assert one.startswith("info deployment: 1 of 3 nodes have their roles, ") and ", most recently " in one
    assert two.startswith("info deployment: 2 of 3 nodes have their roles, ")
    assert done.startswith("info deployment: 3 nodes have their 3 roles, after 0.")


async def test_a_node_serves_one_application_at_a_time(roles: Any) -> None:
    async with fleet(app()) as f:
        await f.conduct()
        again = await f.linked.agents.call(Agent.deploy, DeployRequest(application=f.application))
        assert [[deployed.role for deployed in roles] for roles in again.values()] == [[f"{n}/part"] for n in NODES]
        with pytest.raises(rc.errors.QuorumMissed, match=r"node '.' already runs the application 'parts'"):
            await f.linked.agents.call(Agent.deploy, DeployRequest(application=f.application))
        await f.linked.agents.call(Agent.finish)


# ---------------------------------------------------------------------------------------------- losses


async def test_a_node_that_is_lost_fails_the_application(roles: Any) -> None:
    async with fleet(app({"a": "wait"})) as f, anyio.create_task_group() as tasks:

        async def lose() -> None:
            await until(lambda: "a/part runs" in roles.SEEN)
            f.conductor.lose("b", "it was switched off")
            f.conductor.lose("b", "which is known")

        tasks.start_soon(lose)
        with pytest.raises(ApplicationFailed, match=r"node b failed in the run: NodeLost: .* it was switched off") as e:
            await f.conduct()
        assert isinstance(e.value.__cause__, NodeLost)
        left = left_by(e.value)
        assert left is not None and set(left.states) == {"a/part", "c/part"}


@pytest.mark.parametrize("on_failure", ["fail", "continue"])
async def test_a_node_that_is_lost_before_all_have_joined_ends_the_wait(roles: Any, on_failure: str) -> None:
    async with fleet(app(on_failure=on_failure)) as f, anyio.create_task_group() as tasks:

        async def lose() -> None:
            await anyio.wait_all_tasks_blocked()
            f.conductor.lose("missing", "it has died")

        tasks.start_soon(lose)
        with anyio.fail_after(5):
            if on_failure == "fail":
                with pytest.raises(ApplicationFailed, match=r"node missing failed .* it has died"):
                    await f.conductor.conduct(partial(f.conductor.all_joined, [*NODES, "missing"]))
            else:
                ending = await f.conductor.conduct(partial(f.conductor.all_joined, [*NODES, "missing"]))
                assert ending.status == "ok"


async def test_the_others_learn_of_a_node_that_is_lost_and_not_missed(roles: Any) -> None:
    async with fleet(app({"a": "wait"}, on_failure="continue")) as f, anyio.create_task_group() as tasks:

        async def lose() -> None:
            await until(lambda: "a/part runs" in roles.SEEN)
            f.conductor.lose("b", "it was switched off")
            await until(lambda: not any("b/part" in f.nodes[name].directory.roles for name in ("a", "c")))
            roles.GATE[0].set()

        tasks.start_soon(lose)
        ending = await f.conduct()
        assert ending.returned == {"a/part.run": roles.Word("hello")}
        assert set(ending.states) == {"a/part", "c/part"}
        assert "error b: the node is lost: it was switched off" in f.lines


async def test_the_others_learn_of_a_role_that_has_ended(roles: Any) -> None:
    async with fleet(app({"a": "wait"}, on_failure="continue")) as f, anyio.create_task_group() as tasks:

        async def end() -> None:
            await until(lambda: "a/part runs" in roles.SEEN)
            await f.nodes["b"].instances[-1].fail("it broke")
            part = f.nodes["a"].instances[-1].role
            await until(lambda: list(part.parts) == ["a/part", "c/part"])
            roles.GATE[0].set()

        tasks.start_soon(end)
        await f.conduct()


async def test_a_node_that_does_not_end_is_named(roles: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conductor_module, "FINISH_S", 0.2)
    monkeypatch.setattr("rolecall.runtime.hosting.lifecycle.TEARDOWN_S", 1.0)
    async with fleet(app({"b": "wait in teardown"})) as f:
        ending = await f.conduct()
        assert ending.status == "ok"
        assert "warning b: has not stopped its roles in time, and is terminated" in f.lines


# ---------------------------------------------------------------------------------------------- joining


@asynccontextmanager
async def at_work(f: Fleet, roles: Any) -> AsyncIterator[list[RunResult]]:
    """Have a fleet's run wait in its start call until the block is left; then the ending is in the list."""
    endings: list[RunResult] = []

    async def run() -> None:
        endings.append(await f.conduct())

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run)
        await until(lambda: "a/part runs" in roles.SEEN)
        yield endings
        roles.GATE[0].set()


def parts(f: Fleet, name: str) -> list[str]:
    return list(cast(Any, f.nodes[name].instances[-1].role).parts)


async def test_a_node_that_comes_later_gets_its_roles_and_is_known(roles: Any) -> None:
    async with fleet(app({"a": "wait"}, later=["d"])) as f:
        async with at_work(f, roles) as endings:
            assert parts(f, "a") == ["a/part", "b/part", "c/part"]
            await f.join("d")
            await until(lambda: "info d: has joined: part" in f.lines)
            assert all(parts(f, name) == ["a/part", "b/part", "c/part", "d/part"] for name in "abcd")
            part = cast(Any, f.nodes["b"].instances[-1].role)
            assert await part.parts[rc.RoleId("d/part")].members() == parts(f, "d")
        assert set(endings[0].states) == {"a/part", "b/part", "c/part", "d/part"}
        assert f.hosted() == {name: [] for name in "abcd"}
        assert "d/part heard a/part: hello" not in roles.SEEN  # that was before


async def test_one_that_is_there_in_time_starts_with_the_others(roles: Any) -> None:
    async with fleet(app(later=["d"])) as f:
        await f.join("d")
        await f.conductor.all_joined(["d"])
        await f.conduct()
        assert "d/part heard a/part: hello" in roles.SEEN


@pytest.mark.parametrize("why", ["refused", "cannot be made"])
async def test_one_that_cannot_take_its_roles_is_no_reason_to_end(roles: Any, why: str) -> None:
    does = {"a": "wait"} | ({"d": "fail to be made"} if why == "cannot be made" else {})
    async with fleet(app(does, later=["d"])) as f:
        async with at_work(f, roles) as endings:
            await f.join("d", ImportPolicy(("other",)) if why == "refused" else POLICY)
            await until(lambda: any(line.startswith("error d: could not join: ") for line in f.lines))
            assert parts(f, "a") == ["a/part", "b/part", "c/part"]
        assert endings[0].status == "ok"


async def test_a_node_that_was_lost_comes_back_as_a_new_incarnation(roles: Any) -> None:
    async with fleet(app({"a": "wait"}, on_failure="continue")) as f:
        async with at_work(f, roles) as endings:
            former = f.nodes["b"].incarnation
            f.conductor.lose("b", "it was switched off")
            await until(lambda: parts(f, "a") == ["a/part", "c/part"])
            await f.join("b")
            await until(lambda: "info b: has joined: part" in f.lines)
            assert f.nodes["b"].incarnation != former
            assert parts(f, "a") == parts(f, "b") == ["a/part", "b/part", "c/part"]
        assert set(endings[0].states) == {"a/part", "b/part", "c/part"}


# ---------------------------------------------------------------------------------------------- agents


async def test_only_the_conductor_may_conduct(roles: Any) -> None:
    class Stranger(rc.Role):
        agents: rc.Group[Agent] = rc.many()

    async with fleet(app()) as f:
        await f.all_there()
        stranger = f.node.host(ResolvedRole(id=rc.RoleId("conductor/stranger"), role_class=Stranger))
        targets = {**f.node.options.role_relationships, "stranger": {"agents": Target(("a/node",))}}
        f.node.configure(NodeOptions(role_relationships=targets))
        await stranger.start()
        order = DeployRequest(application=f.application)
        with pytest.raises(
            rc.errors.QuorumMissed, match=r"conductor/stranger \(through node conductor\) may not call a/node"
        ):
            await stranger.role.agents.call(Agent.deploy, order)
        f.nodes["a"].network.bind(stranger.id, "conductor")  # known, and still not the manager
        with pytest.raises(rc.errors.QuorumMissed, match="open only to the members of the relationship 'manager'"):
            await stranger.role.agents.call(Agent.deploy, order)


async def test_a_record_that_cannot_travel_holds_up_no_other(roles: Any) -> None:
    async with fleet(app({"a": "wait"})) as f, anyio.create_task_group() as tasks:

        async def log() -> None:
            await until(lambda: "a/part runs" in roles.SEEN)
            await f.nodes["b"].instances[-1].role.log_nonsense()
            roles.GATE[0].set()

        tasks.start_soon(log)
        await f.conduct()
    assert [r.values["fine"] for r in f.records if isinstance(r, Metric) and "fine" in r.values] == [1, 2]
    assert any("a record cannot be reported" in line and "nonsense" in line for line in f.lines)
