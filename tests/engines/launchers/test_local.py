"""The engine `local`: what a role does to itself, to the native roles, and to the run."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import anyio
import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.core.records import LogLine, Metric, Record
from rolecall.engines.run import prepare
from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.data.loading import test_set


def app(*classes: type[rc.Role], **settings: Any) -> rc.App:
    roles = {f"n{i}": {"role": rc.RoleSpec(cls)} for i, cls in enumerate(classes, 1)}
    return rc.App(name="local", nodes={name: rc.NodeSpec() for name in roles}, roles=roles, **settings)


class Reflexive(rc.Role):
    """Starts a task of its own."""

    @rc.task(progress=int)
    async def double(self, number: int) -> int:
        rc.progress(number)
        return await self.twice(number)

    @rc.task
    async def twice(self, number: int) -> int:
        return 2 * number

    @rc.task
    async def run(self) -> list[int]:
        handle = await self.double.start(4)
        return [await self.twice(3), await handle, *[report async for report in handle]]


async def test_a_role_starts_a_task_of_its_own() -> None:
    history = await rc.run(app(Reflexive, start="n1/role.run"), verify_messages=True)
    assert history.returned == {"n1/role.run": [6, 8, 4]}


async def test_each_start_call_of_one_channel_has_its_result() -> None:
    start = [rc.Call("n1/role.twice", {"number": number}) for number in (1, 2, 3)]
    history = await rc.run(app(Reflexive, start=start))
    assert history.returned == {"n1/role.twice": 2, "n1/role.twice#2": 4, "n1/role.twice#3": 6}


class Chatty(rc.Role):
    """Logs what it is given."""

    @rc.task
    async def run(self, value: Any) -> None:
        self.log(before=1)
        self.log(fine=2, value=value)


@pytest.mark.parametrize(
    "value", [None, [1.0], {}, np.zeros(2), 1j, 10**400, object()], ids=lambda value: type(value).__name__
)
async def test_what_is_no_metric_is_refused_by_name(value: object) -> None:
    start = rc.Call("n1/role.run", {"value": value})
    with pytest.raises(
        rc.errors.ApplicationFailed, match=r"n1/role: self.log\(value=...\): expected a number, text, or true"
    ):
        await rc.run(app(Chatty, start=start))


async def test_an_observer_that_fails_costs_nobody_a_record(caplog: pytest.LogCaptureFixture) -> None:
    seen: list[Record] = []

    def fails(record: Record) -> None:
        seen.append(record)
        raise ValueError("no such file")

    history = await rc.run(app(*[Chatty] * 9, start=rc.Call("n*/role.run", {"value": 1})), observers=[fails])
    assert len(history.metrics) == 18
    assert len(seen) == len(caplog.records) == 10
    assert "it is no longer called" in caplog.text


class Crowded(rc.Role):
    """Computes in a thread, and tells how many of its kind did so at once."""

    lock, running = threading.Lock(), 0

    @rc.task
    async def run(self) -> int:
        return max([await self.compute(self.count) for _ in range(3)])

    @classmethod
    def count(cls) -> int:
        with cls.lock:
            cls.running += 1
        threading.Event().wait(0.002)
        with cls.lock:
            most, cls.running = cls.running, cls.running - 1
        return most


async def test_all_nodes_together_have_so_many_threads_for_computing() -> None:
    limits = rc.config.Limits(compute_threads=2)
    history = await rc.run(app(*[Crowded] * 8, start="n*/role.run", limits=limits))
    assert max(history.returned.values()) == 2


class Brief(rc.Role):
    """Leaves at once."""

    async def main(self) -> None:
        self.leave()
        await anyio.sleep_forever()

    async def teardown(self) -> None:
        self.log(torn_down=1)


class Watcher(rc.Role):
    """Ends when the other has left."""

    others: rc.Group[Brief] = rc.many()

    def __init__(self) -> None:
        self.alone = anyio.Event()

    @others.on_leave
    async def gone(self, who: rc.RoleId) -> None:
        self.log(gone=who)
        self.alone.set()

    async def main(self) -> None:
        await self.alone.wait()


async def test_a_role_that_leaves_is_torn_down_and_missed() -> None:
    history = await rc.run(app(Brief, Watcher, relationships={"n2": {"others": "n1/role"}}), verify_messages=True)
    assert history.last("torn_down") == 1
    assert history.last("gone") == "n1/role"


class Supervisor(rc.Role):
    """Manages another node through its native role."""

    node: rc.NodeRole = rc.one("managed")

    @rc.task
    async def run(self) -> list[str]:
        before = [status.status for status in await self.node.roles() if status.role == "n2/role"]
        await self.node.stop(rc.RoleId("n2/role"))
        return [*before, *(status.role for status in await self.node.roles() if status.role == "n2/role")]


class Idle(rc.Role):
    """Does nothing."""


@pytest.mark.parametrize("managed_by", [{"n2": {"manager": "n1/role"}}, {"n2/node": {"manager": "n1/role"}}])
async def test_native_roles_are_reached_by_their_managers(managed_by: dict[str, Any]) -> None:
    relationships = {"n1": {"managed": "n2/node"}, **managed_by}
    history = await rc.run(
        app(Supervisor, Idle, relationships=relationships, start="n1/role.run"), verify_messages=True
    )
    assert history.returned == {"n1/role.run": ["ready"]}


async def test_native_roles_refuse_others() -> None:
    relationships = {"n1": {"managed": "n2/node"}}
    with pytest.raises(rc.errors.ApplicationFailed, match=r"n1/role may not call n2/node\.roles: it is open only to"):
        await rc.run(app(Supervisor, Idle, relationships=relationships, start="n1/role.run"))


class Count(msgspec.Struct):
    rounds: int = 0


class Steps(rc.Role):
    """Counts until it is told to stop, and then comes to the end of its step."""

    state = rc.State(Count)

    @rc.task(resumable=True)
    async def run(self) -> None:
        while True:
            await self.safe_point()
            self.state.rounds += 1
            self.log(round=self.state.rounds)


async def test_a_heartbeat_timeout_that_makes_no_sense_is_refused() -> None:
    with pytest.raises(rc.errors.ConfigError, match=r"heartbeat_timeout_s: found 0.2, expected at least 1 second"):
        await rc.run(app(Reflexive, start="n1/role.run"), heartbeat_timeout_s=0.2)


async def test_what_was_prepared_gets_another_seed_but_no_other_parameters() -> None:
    prepared = prepare(app(Reflexive, start="n1/role.run", parameters={"n": 1}), (), 1)
    assert (await rc.run(prepared)).app.seed == 1
    changed = (await rc.run(prepared, seed=2, heartbeat_timeout_s=9.0)).app
    assert (changed.seed, changed.heartbeat_timeout_s) == (2, 9.0)
    with pytest.raises(rc.errors.ConfigError, match="it is already expanded, so `--set n=3` has no effect"):
        await rc.run(prepared, overrides=["n=3"])


async def test_one_observer_and_one_pattern_of_states_are_one() -> None:
    stop = anyio.Event()

    def first(record: Record) -> None:
        if isinstance(record, Metric):
            stop.set()

    started = app(Steps, Steps, Steps, start="n3/role.run")
    history = await rc.run(started, observers=first, stop=stop, states="n1/role")  # type: ignore[arg-type]
    assert list(history.states) == ["n1/role", "n3/role"]  # the one that was asked for, and the one that was started


class Slow(rc.Role):
    """Is never ready."""

    async def setup(self) -> None:
        self.log(begun=1)
        await anyio.sleep_forever()

    async def main(self) -> None: ...


async def test_a_run_can_be_stopped_while_its_roles_are_set_up() -> None:
    stop = anyio.Event()
    with anyio.fail_after(5):
        history = await rc.run(app(Slow), observers=[lambda record: stop.set()], stop=stop)
    assert history.status == "stopped"


async def test_a_run_that_is_told_to_stop_ends_at_its_safe_points() -> None:
    stop = anyio.Event()

    def third(record: Record) -> None:
        if getattr(record, "values", {}).get("round") == 3:
            stop.set()

    history = await rc.run(app(Steps, start="n1/role.run"), observers=[third], stop=stop)
    assert history.status == "stopped"
    assert history.states["n1/role"].rounds >= 3


async def test_records_count_from_the_start_of_the_run() -> None:
    times: list[float] = []
    await rc.run(app(Reflexive, Idle, Idle, start="n1/role.run"), observers=[lambda r: times.append(r.time_s)])
    assert times == sorted(times) and times[0] >= 0


async def test_an_application_that_would_end_at_once_says_so() -> None:
    with pytest.raises(rc.errors.ConfigError, match="nothing is started and no role has a main routine"):
        await rc.run(app(Idle))


async def test_until_seconds_ends_a_run_that_would_go_on() -> None:
    class Forever(rc.Role):
        async def main(self) -> None:
            await anyio.sleep_forever()

    history = await rc.run(app(Forever, until=rc.config.StopAfter(0.01)))
    assert history.status == "ok"


async def test_an_error_in_setup_that_is_the_users_own_is_raised_as_it_is() -> None:
    class Wrong(rc.Role):
        async def setup(self) -> None:
            raise rc.errors.CallerError("this is wrong")

    with pytest.raises(rc.errors.CallerError, match=r"^this is wrong$") as caught:
        await rc.run(app(Wrong, until="stopped"))
    assert caught.value.__cause__ is None


class Holder(rc.Role):
    data: ArrayDataset = rc.element()

    async def main(self) -> None:
        self.log(total=float(self.data.x.sum()), object=id(self.data))


def test_roles_of_a_node_share_what_is_made_of_the_same_objects_alone() -> None:
    ones, twos = (ArrayDataset(np.full((3, 1), value), [0, 1, 0]) for value in (1.0, 2.0))
    elements = [rc.ElementSpec(factory=test_set, options={"dataset": of}, share="node") for of in (ones, ones, twos)]
    roles = {f"r{i}": rc.RoleSpec(Holder, elements={"data": element}) for i, element in enumerate(elements)}
    history = rc.run_sync(rc.App(name="sharing", nodes={"n": rc.NodeSpec()}, roles={"n": roles}))
    found = {metric.role: metric.values for metric in history.metrics}
    assert [found[rc.RoleId(f"n/r{i}")]["total"] for i in range(3)] == [3.0, 3.0, 6.0]
    assert found[rc.RoleId("n/r0")]["object"] == found[rc.RoleId("n/r1")]["object"]


# ---------------------------------------------------------------------------------------------- failures


class Dispensable(rc.Role):
    """Fails in its main routine, with its own number in the error."""

    on_failure = "continue"

    async def main(self) -> None:
        raise ValueError(f"no {self.id.home}")


class Lasting(rc.Role):
    async def main(self) -> None:
        await anyio.sleep(0.001)


async def test_a_class_says_whether_the_application_goes_on_without_its_roles() -> None:
    records: list[Record] = []
    await rc.run(app(Dispensable, Lasting), observers=[records.append])
    [line] = [record for record in records if isinstance(record, LogLine) and record.level == "error"]
    assert line.source == "n1/role" and line.text.startswith("failed in main: ValueError: no n1\nTraceback")


async def test_the_configuration_is_stronger_than_the_class() -> None:
    with pytest.raises(rc.errors.ApplicationFailed, match="n1/role failed in main: ValueError: no n1"):
        await rc.run(app(Dispensable, Lasting, on_failure="fail"))


@pytest.mark.parametrize("engine", ["local", "sim"])
async def test_where_every_routine_fails_the_run_ends_with_the_first_error(engine: str) -> None:
    with pytest.raises(rc.errors.ApplicationFailed, match=r"(n\d)/role failed in main: ValueError: no \1"):
        await rc.run(app(Dispensable, Dispensable), engine=engine)


class Counted(msgspec.Struct):
    round: int = 0
    params: rc.Tensors | None = None


class Failing(rc.Role):
    """Counts to three, and fails."""

    state = rc.State(Counted)

    async def main(self) -> None:
        await self.count()

    @rc.task
    async def count(self) -> None:
        for number in range(1, 4):
            self.state = Counted(number, rc.Tensors({"w": np.full(2, number)}))
            self.log(round=number)
        raise ValueError("enough")


class Counting(Failing):
    """Has no main routine."""

    main = rc.Role.main


class Tolerated(Failing):
    on_failure = "continue"


@pytest.mark.parametrize("engine", ["local", "sim"])
@pytest.mark.parametrize("role", [Failing, Counting, Tolerated])
async def test_a_run_that_fails_leaves_its_states(engine: str, role: type[rc.Role]) -> None:
    start = "n1/role.count" if role is Counting else None
    with pytest.raises(rc.errors.ApplicationFailed, match="ValueError: enough") as raised:
        await rc.run(app(role, start=start), engine=engine)
    history = raised.value.history
    assert history is not None and history.final is not None
    assert (history.status, history.last("round"), history.final["w"].tolist()) == ("failed", 3, [3, 3])


async def test_a_run_that_fails_before_its_work_has_left_nothing() -> None:
    class Broken(Failing):
        async def setup(self) -> None:
            raise ValueError("not even begun")

    with pytest.raises(rc.errors.ApplicationFailed) as raised:
        await rc.run(app(Broken))
    assert raised.value.history is None


class Explaining(rc.Role):
    """Logs a number and a text."""

    async def main(self) -> None:
        self.log(round=1, loss=0.5, why="late")


def test_a_text_has_no_curve_and_the_error_names_what_has() -> None:
    history = rc.run_sync(app(Explaining))
    assert history.curve("loss") == [(1.0, 0.5)]
    with pytest.raises(rc.errors.CallerError, match=r"'why' is text\..* The numeric metrics are loss, round"):
        history.curve("why")
    with pytest.raises(rc.errors.CallerError, match=r"no role logged a metric 'los'\. Did you mean 'loss'\?"):
        history.curve("los")
    with pytest.raises(rc.errors.CallerError, match=r"no role logged a metric 'epoch'\. The numeric"):
        history.curve("loss", over="epoch")


async def test_methods_that_lack_async_or_await_are_named() -> None:
    class Plain(rc.Role):
        def main(self) -> None:  # type: ignore[override]
            pass

    class Forgetful(rc.Role):
        async def main(self) -> None:
            value = asyncio.sleep(0, 1)
            try:
                self.log(value=value)  # type: ignore[arg-type]
            finally:
                value.close()

    with pytest.raises(rc.errors.ConfigError, match=r"Plain\.main: it must be a coroutine .*async def main"):
        await rc.run(app(Plain))
    with pytest.raises(rc.errors.ApplicationFailed, match="found coroutine, which must be awaited first"):
        await rc.run(app(Forgetful))


class Measured(rc.Role):
    """Logs a curve of its own."""

    async def main(self) -> None:
        for step in range(3):
            self.log(round=step, accuracy=step + (0.5 if self.id.home == "n1" else 0.0))


async def test_a_metric_of_several_roles_is_their_mean() -> None:
    history = await rc.run(app(Measured, Measured))
    assert history.curve("accuracy") == [(0, 0.25), (1, 1.25), (2, 2.25)]
    assert (history.last("accuracy"), history.last("round")) == (2.25, 2)
    assert repr(history) == "History('local', ok, 6 metrics, digest none)"  # it has no weights


async def test_torch_has_its_threads_back_after_a_run() -> None:
    torch = pytest.importorskip("torch")
    from rolecall.architectures import fedavg
    from rolecall.learn import TorchModel

    torch.set_num_threads(2)
    data = ArrayDataset(np.zeros((8, 3), np.float32), np.arange(8) % 2)
    await rc.run(fedavg.app(TorchModel(torch.nn.Linear(3, 2)), data, clients=2, rounds=1))
    assert torch.get_num_threads() == 2
    torch.set_num_threads(1)
    await rc.run(fedavg.app(TorchModel(torch.nn.Linear(3, 2)), data, clients=2, rounds=1))
    assert torch.get_num_threads() == 1
