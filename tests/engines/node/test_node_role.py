"""What roles have nodes do, on every engine: assign, relate, pause, stop, and who learns of it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import anyio
import pytest

import rolecall as rc
from rolecall.core.records import LogLine, Metric, Record
from rolecall.engines.handle import Credentials
from rolecall.engines.node.server import NodeServer, NodeServerConfig

HERE = Path(__file__).parent
NAMES = ("lead", "w1", "w2")
ENGINES = ("local", "processes", "nodes")
DIGEST = "58b4f5f80d7b5e3fb4911fd9a48cf067"
"""Of what the assigned roles hold at the end, on every engine."""

Runner = Callable[..., Coroutine[Any, Any, rc.History]]

SEEN = [
    "w1/worker", "w1/worker", "w2/worker", "11", "1",
    "w2 knows w1/worker, lead/lead", "w2 knows w1/worker, w2/worker", "w1 knows lead/lead",
    "ConfigError: w1/worker: there is already a role of this name. Choose another name.",
    "ConfigError: assign w1/no/name: roles.w1.no/name: 'no/name' cannot name a node or a role: use up to 100 letters, "
    "digits, '_', '-' and '.'.",
    "ConfigError: assign w1/other: roles.w1.other.options.begin: Adder takes no option 'begin'. "
    "The options are: start, fails.",
    "ConfigError: assign w1/other: roles.w1.other.class: the module managing_roles has no 'Ader'. "
    "Did you mean 'Adder'?",
    "ValueError: no luck",
    "w1/worker managing_roles:Adder ready",
    "w1/unlucky failed: setup failed: no luck",
    "managing", "1",
    "16", "left", "w2/worker", "21", "w1/worker, w2/worker, w1/worker",
    "starting, ready, pausing, paused, resuming, ready, stopping, stopped, starting, ready",
]  # fmt: skip


def managing(lead: str, **options: Any) -> rc.App:
    """Return an application of a role that manages two nodes without roles."""
    known: dict[str, Any] = {"nodes": "w*/node"} | ({"workers": rc.config.Later("w*/worker")} if lead == "Lead" else {})
    return rc.App(
        name="managing",
        seed=1,
        nodes={name: rc.NodeSpec() for name in NAMES},
        roles={"lead": {"lead": rc.RoleSpec(f"managing_roles:{lead}", options=options)}},
        relationships={"lead/lead": known, "*/node": {"manager": "lead/lead"}},
        start="lead/lead.run",
        import_from=[str(HERE)],
    )


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, request: pytest.FixtureRequest) -> Runner:
    """Return what runs an application on an engine; for `nodes`, the nodes are here and join."""
    monkeypatch.setattr(sys, "path", [str(HERE), *sys.path])
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("what all nodes of this test know")
    monkeypatch.setenv("ROLECALL_SECRET_FILE", str(secret))

    async def run(app: rc.App, engine: str, **options: Any) -> rc.History:
        if engine != "nodes":
            return await rc.run(app, engine=engine, **options)
        async with AsyncExitStack() as stack:
            addresses = [await opened(stack, name, Credentials(secret_file=secret)) for name in app.nodes]
            placed = {name: rc.NodeSpec(address=at) for name, at in zip(app.nodes, addresses, strict=True)}
            return await rc.run(rc.App(**{**fields(app), "nodes": placed}), engine="nodes", **options)

    return run


def fields(app: rc.App) -> dict[str, Any]:
    return {name: getattr(app, name) for name in app.__struct_fields__ if name != "is_expanded"}


async def opened(stack: AsyncExitStack, name: str, access: Credentials) -> str:
    """Start a standing node in this process; return where it listens."""
    listening: list[str] = []
    heard, stop = anyio.Event(), anyio.Event()

    def announce(address: str | None) -> None:
        listening.append(address or "")
        heard.set()

    config = NodeServerConfig(name=name, listen="127.0.0.1:0", access=access, packages=("managing_roles",))
    tasks = await stack.enter_async_context(anyio.create_task_group())
    tasks.start_soon(NodeServer(config, announce).serve, stop)
    stack.callback(stop.set)
    await heard.wait()
    return listening[0]


@pytest.mark.may_block("nodes in this process read their secret, which is a small file")
@pytest.mark.parametrize("name", ENGINES)
async def test_a_role_manages_nodes(engine: Runner, name: str) -> None:
    history = await engine(managing("Lead"), name)
    assert history.returned["lead/lead.run"] == SEEN
    assert sorted(record.values["begun"] for record in history.metrics) == [0, 10, 20]  # their clocks differ
    assert set(history.states) == {"w1/worker", "w2/worker"}
    assert history.digest == DIGEST


@pytest.mark.parametrize("name", ["local", "processes"])
async def test_a_role_that_was_assigned_and_fails_ends_the_run(engine: Runner, name: str) -> None:
    with pytest.raises(rc.errors.ApplicationFailed, match=r"w1/worker failed in main: .*no luck in main"):
        await engine(managing("Hirer", fails="main"), name)


@pytest.mark.parametrize("name", ["local", "processes"])
async def test_unless_its_specification_says_otherwise(engine: Runner, name: str) -> None:
    records: list[Record] = []
    app = managing("Hirer", fails="main", on_failure="continue")
    history = await engine(app, name, observers=[records.append])
    assert history.returned["lead/lead.run"] == "went on"
    lines = [record.text for record in records if isinstance(record, LogLine) and record.level == "error"]
    assert len(lines) == 1 and lines[0].startswith("failed in main: ValueError: no luck in main")


@pytest.mark.integration
async def test_a_node_imports_what_its_operator_allows(engine: Runner) -> None:
    with pytest.raises(
        rc.errors.ApplicationFailed, match=r"node 'w1' does not import 'os:system', only .*managing_roles"
    ):
        await engine(managing("Hirer", role="os:system"), "processes")


@pytest.mark.integration
async def test_a_class_of_one_process_does_not_travel(engine: Runner) -> None:
    history = await engine(managing("Picky"), "processes")
    assert history.returned["lead/lead.run"] == (
        "assign: roles.node.role.class: it cannot be sent to other processes: "
        "the class Picky.run.<locals>.Local cannot be "
        "imported by name. Define it at the top of a module, or of the script, where other processes can import it."
    )
    assert (await engine(managing("Picky"), "local")).returned["lead/lead.run"] == "assigned"


@pytest.mark.integration
async def test_nodes_say_whom_they_know(engine: Runner) -> None:
    history = await engine(managing("Census"), "processes")
    assert history.returned["lead/lead.run"] == [
        "conductor", "lead", "w2", "linked", "conductor", "lead",
        "w1 met elsewhere at 127.0.0.1:1", "conductor", "elsewhere", "lead", "w2",
    ]  # fmt: skip
    with pytest.raises(rc.errors.ApplicationFailed, match="node 'w1' has no links: its nodes are all in one process"):
        await engine(managing("Census"), "local")


async def test_others_may_not_assign(engine: Runner) -> None:
    app = rc.App(**{**fields(managing("Hirer")), "relationships": {"lead": {"nodes": "w*/node"}}})
    with pytest.raises(rc.errors.ApplicationFailed, match=r"lead/lead may not call w1/node\.assign"):
        await engine(app, "local")


@pytest.mark.integration
async def test_values_are_recorded_where_a_role_was_assigned(engine: Runner) -> None:
    records: list[Record] = []
    await engine(managing("Hirer"), "processes", observers=[records.append])
    assert ("w1/worker", {"begun": 0}) in [(r.role, r.values) for r in records if isinstance(r, Metric)]


class Priced(rc.Role):
    def __init__(self, price: str, rounds: int = 0) -> None:
        self.price, self.rounds = price, rounds

    @rc.service
    async def show(self) -> str:
        return f"{self.price} for {self.rounds} rounds"


class Copier(rc.Role):
    """Assigns a role as a file has it, and moves it and the one that the run has made of it."""

    nodes: rc.Group[rc.NodeRole] = rc.many()

    def __init__(self, file: str) -> None:
        self.file = file

    @rc.task
    async def run(self) -> list[str]:
        spec = (await self.compute(rc.load, self.file)).roles["a"]["priced"]
        await self.nodes[rc.RoleId("a/node")].assign(spec, "copy")
        found = []
        for role in map(rc.RoleId, ("a/priced", "a/copy")):
            await self.nodes[rc.RoleId("a/node")].move(role, "b")
            found.append(await self.nodes[rc.RoleId("b/node")].call(role, "show", {}))
        return found


FILE = """
name: copying
parameters: {rounds: 3}
nodes: {a: {}, b: {}}
roles:
  a:
    priced: {class: "test_node_role:Priced", options: {price: "$$5", rounds: "${rounds}"}}
    copier: {class: "test_node_role:Copier", options: {file: FILE}}
relationships: {a: {nodes: "*/node"}, "*/node": {manager: a/copier}}
start: a/copier.run
"""


@pytest.mark.may_block("the test reads a file")
async def test_values_of_a_file_mean_the_same_when_a_role_is_assigned_and_moves(engine: Runner, tmp_path: Path) -> None:
    """They take the parameters of the run, and once they are final a dollar sign is one."""
    file = tmp_path / "app.yaml"
    file.write_text(FILE.replace("FILE", str(file)))
    history = await engine(rc.load(file), "local", overrides=["rounds=4"])
    assert history.returned["a/copier.run"] == ["$5 for 4 rounds"] * 2
