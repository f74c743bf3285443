"""Errors on their way to the caller: what stays, what is wrapped, and what becomes a dead letter."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import anyio
import pytest

import rolecall as rc
from rolecall.runtime.messaging.failures import failure_of


class Known(rc.errors.RolecallError):
    """An error of an application, with a fact."""

    def __init__(self, limit: int) -> None:
        super().__init__(f"above {limit}")
        self.limit = limit


class Denied(rc.Refused):
    """A refusal of an application."""


class Carrying(rc.errors.RolecallError):
    """An error with facts, of which one cannot travel; the last is kept."""

    kept: Any = None

    def __init__(self) -> None:
        super().__init__("carrying")
        self.numbers, self.thing = [1, 2], object()
        Carrying.kept = self


class Full(rc.errors.RolecallError):
    """An error whose arguments are more than a text."""

    def __str__(self) -> str:
        used, size = self.args
        return f"{used} of {size} are used"


class Foreign(ValueError):
    """An error that a caller elsewhere would not know."""


class Unshowable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("cannot be shown")


class Abrupt(BaseException):
    """Something that is no `Exception`."""


ERRORS: dict[str, Any] = {
    "known": lambda: Known(3),
    "carrying": Carrying,
    "denied": lambda: Denied("not today"),
    "value": lambda: ValueError("plain"),
    "foreign": lambda: Foreign("mine"),
    "unshowable": Unshowable,
    "group": lambda: ExceptionGroup("several", [ValueError("one"), Foreign("two")]),
    "end": StopAsyncIteration,
    "abrupt": lambda: Abrupt("away"),
}


class Server(rc.Role):
    done = rc.Topic(int)

    @rc.service
    async def fail(self, kind: str) -> None:
        raise ERRORS[kind]()

    @rc.service
    async def fail_in_a_group(self) -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(self.fail, "value")

    @rc.service
    async def fine(self) -> int:
        return 1

    @rc.service
    async def emit(self) -> None:
        await self.done.emit(1)

    @rc.service
    async def wrong_result(self) -> int:
        return "text"  # type: ignore[return-value]


class Middle(rc.Role):
    server: Server = rc.one()

    @rc.service
    async def relay(self, kind: str) -> None:
        await self.server.fail(kind)


class Client(rc.Role):
    server: Server = rc.one()
    middle: Middle = rc.one()

    def __init__(self, kind: str = "") -> None:
        self.kind = kind

    @rc.on("server", Server.done)
    async def on_done(self, source: rc.RoleId, item: int) -> None:
        if self.kind:
            raise ERRORS[self.kind]()


async def opened(w: Any, **options: Any) -> Client:
    await w.role("a/server", Server)
    await w.role("a/middle", Middle)
    return await w.role("a/client", Client, **options)


@pytest.mark.parametrize("verify_messages", [True, False])
async def test_errors_of_rolecall_and_of_python_arrive_as_they_are(world, verify_messages) -> None:
    async with world(verify_messages=verify_messages) as w:
        client = await opened(w)
        with pytest.raises(Known, match="above 3") as known:
            await client.server.fail("known")
        assert known.value.limit == 3
        with pytest.raises(ValueError, match="plain") as value:
            await client.server.fail("value")
        for error in (known.value, value.value):
            [note] = error.__notes__
            assert note.startswith("raised by a/server.fail")
            assert ("traceback there" in note) == verify_messages  # as from another node
        assert w.letters == []


PLAIN: list[Exception] = [
    KeyError("x"),
    KeyError((1, "a")),
    KeyError(object),  # which cannot travel, and its text can
    ValueError(),
    ValueError([1, 2], "a"),
    ValueError({"a": 1}),
    OSError(28, "No space left on device", "/data/model"),
    FileNotFoundError(2, "No such file or directory"),
    ModuleNotFoundError("No module named 'x'", name="x"),
    UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
    Full(3, 4),
]


@pytest.mark.parametrize("error", PLAIN, ids=repr)
async def test_an_error_with_arguments_of_its_own_is_the_same_at_the_caller(world, monkeypatch, error) -> None:
    monkeypatch.setitem(ERRORS, "this", lambda: error)
    async with world(verify_messages=True) as w:  # errors arrive as from another node
        client = await opened(w)
        with pytest.raises(type(error)) as raised:
            await client.server.fail("this")
        found: Any = raised.value
        assert found is not error and str(found) == str(error)
        if error.args != (object,):
            assert found.args == error.args
        for name in ("errno", "strerror", "filename", "name", "start"):
            assert getattr(found, name, None) == getattr(error, name, None)


async def test_an_error_is_copied_as_if_it_came_from_another_node(world) -> None:
    async with world(verify_messages=True) as w:
        client = await opened(w)
        with pytest.raises(Carrying) as carrying:
            await client.server.fail("carrying")
        assert carrying.value.facts == {"numbers": [1, 2]}  # and what cannot travel is missing
        assert carrying.value.numbers is not Carrying.kept.numbers
        assert carrying.value.__cause__ is None


async def test_an_error_that_passes_through_names_each_channel(world) -> None:
    async with world(verify_messages=False) as w:
        client = await opened(w)
        with pytest.raises(Known) as known:
            await client.middle.relay("known")
        assert known.value.__notes__ == ["raised by a/server.fail", "raised by a/middle.relay"]


async def test_a_refusal_is_a_normal_answer(world) -> None:
    async with world() as w:
        client = await opened(w)
        with pytest.raises(Denied, match="not today") as denied:
            await client.server.fail("denied")
        assert not hasattr(denied.value, "__notes__")
        assert w.letters == []
        assert w.nodes["a"].errors == {}


@pytest.mark.parametrize(
    ("kind", "type_name", "message"),
    [
        ("foreign", "Foreign", "mine"),
        ("unshowable", "Unshowable", "(its message cannot be shown: RuntimeError)"),
        ("group", "ExceptionGroup", "several: ValueError: one; Foreign: two"),
        ("end", "StopAsyncIteration", ""),
        ("abrupt", "Abrupt", "away"),
    ],
)
async def test_other_errors_arrive_with_type_message_and_traceback(world, kind, type_name, message) -> None:
    async with world() as w:
        client = await opened(w)
        with pytest.raises(rc.errors.RemoteError) as raised:
            await client.server.fail(kind)
        error = raised.value
        assert error.type_name.rpartition(".")[2] == type_name
        assert str(error) == f"{error.type_name} in a/server.fail: {message}"
        assert error.where == "a/server.fail"
        assert "in fail" in error.traceback
        assert await client.server.fine() == 1
        assert w.nodes["a"].errors == {"a/server.fail": 1}


async def test_an_error_of_a_task_group_names_what_failed_in_it(world) -> None:
    async with world() as w:
        client = await opened(w)
        with pytest.raises(
            rc.errors.RemoteError, match=r"ExceptionGroup in a/server\.fail_in_a_group: .*: ValueError: plain"
        ):
            await client.server.fail_in_a_group()


async def test_a_result_of_the_wrong_type_is_an_error_in_checked_runs(world) -> None:
    async with world() as w:
        client = await opened(w)
        with pytest.raises(rc.errors.WrongType, match=r"a/server\.wrong_result: result: expected int, found str"):
            await client.server.wrong_result()


# ------------------------------------------------------------------------------------------------- dead letters


async def test_an_error_that_nobody_waits_for_is_a_dead_letter(world, settle) -> None:
    async with world() as w:
        client = await opened(w, kind="foreign")
        await client.server.emit()
        await settle()
        assert [(x.kind, x.role, x.channel) for x in w.letters] == [("event", "a/client", "on_done")]
        assert w.letters[0].reason.startswith("RemoteError: ")
        assert w.letters[0].reason.endswith("Foreign in a/client.on_done: mine")
        assert list(w.nodes["a"].dead_letters) == w.letters


async def test_refusing_an_event_is_no_dead_letter(world, settle) -> None:
    async with world() as w:
        client = await opened(w, kind="denied")
        await client.server.emit()
        await settle()
        assert w.letters == []


# ---------------------------------------------------------------------------------------------- the end of a program


def quits() -> None:
    sys.exit(3)


class Quitter(rc.Role):
    """Ends the program, as the last line of a script does."""

    made: Any = rc.element(optional=True)

    def __init__(self, where: str = "", how: type[BaseException] = SystemExit) -> None:
        self.where, self.how = where, how
        self.quit("constructor")

    def quit(self, where: str) -> None:
        if where == self.where:
            raise self.how(0) if self.how is SystemExit else self.how

    async def setup(self) -> None:
        self.quit("setup")

    async def teardown(self) -> None:
        self.quit("teardown")

    @rc.service
    async def serve(self) -> None:
        self.quit("service")

    @rc.service
    async def work(self) -> None:
        await self.compute(quits)

    async def main(self) -> None:
        self.quit("main")


class Survivor(rc.Role):
    """Goes on after the other has quit."""

    other: Quitter = rc.one()

    async def main(self) -> None:
        for call in (self.other.serve, self.other.work):
            try:
                await call()
            except rc.errors.RemoteError as error:
                self.log(error=str(error))


def quitting(where: str, how: type[BaseException] = SystemExit, **spec: Any) -> rc.App:
    quitter = rc.RoleSpec(Quitter, options={"where": where, "how": how}, **spec)
    roles = {"a": {"quitter": quitter}, "b": {"client": rc.RoleSpec(Survivor)}}
    return rc.App(
        name="quitting",
        nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
        roles=roles,
        relationships={"b": {"other": "a/quitter"}},
    )


@pytest.mark.parametrize("engine", ["local", "sim"])
@pytest.mark.parametrize("how", [SystemExit, KeyboardInterrupt])
def test_a_role_that_ends_the_program_in_a_call_fails_the_call(how: type[BaseException], engine: str) -> None:
    history = rc.run_sync(quitting("service", how), engine=engine)
    called = "sys.exit(0)" if how is SystemExit else "KeyboardInterrupt()"
    assert [metric.values["error"] for metric in history.metrics] == [
        f"a/quitter.serve raised {called}. A role cannot exit the process: return, or call `self.leave()`.",
        "a/quitter: compute(quits) raised sys.exit(3). A role cannot exit the process: return, or call `self.leave()`.",
    ]


@pytest.mark.parametrize("engine", ["local", "sim"])
@pytest.mark.parametrize("where", ["constructor", "setup", "main"])
def test_a_role_that_ends_the_program_elsewhere_fails(where: str, engine: str) -> None:
    with pytest.raises(rc.errors.RolecallError, match=r"a/quitter.* raised sys.exit\(0\). A role cannot exit"):
        rc.run_sync(quitting(where), engine=engine)


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_role_that_raises_generator_exit_fails_the_call_and_its_node_goes_on(engine: str) -> None:
    history = rc.run_sync(quitting("service", GeneratorExit), engine=engine)
    called, went_on = [metric.values["error"] for metric in history.metrics]
    assert called.startswith("GeneratorExit in a/quitter.serve")
    assert "sys.exit(3)" in went_on


def test_a_coroutine_that_is_closed_has_not_failed() -> None:
    found: list[Any] = []

    async def closed() -> None:
        try:
            await asyncio.sleep(0)
        except BaseException as error:
            found.append(failure_of(error, "here"))
            raise

    coroutine = closed()
    coroutine.send(None)
    coroutine.close()
    assert found == [None]


def test_an_element_and_a_teardown_that_end_the_program() -> None:
    with pytest.raises(rc.errors.RolecallError, match=r"element 'made': quits failed: .* quits raised sys.exit\(3\)"):
        rc.run_sync(quitting("", elements={"made": rc.ElementSpec(factory=quits)}))
    records: list[Any] = []
    assert rc.run_sync(quitting("teardown"), observers=[records.append]).status == "ok"
    assert any("a/quitter.teardown raised sys.exit(0)" in str(record) for record in records)


class Nested(rc.Role):
    """Ends the program in a task of its own."""

    async def main(self) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.quit)
            await anyio.sleep(10)

    async def quit(self) -> None:
        quits()


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_task_of_a_role_that_ends_the_program_ends_the_run_with_an_error(engine: str) -> None:
    app = rc.App(name="nested", nodes={"a": rc.NodeSpec()}, roles={"a": {"nested": rc.RoleSpec(Nested)}})
    with pytest.raises(
        rc.errors.RolecallError, match=r"a task of a role \(.*test_errors.py:\d+\) raised sys.exit\(3\)"
    ):
        rc.run_sync(app, engine=engine)
