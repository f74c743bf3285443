"""What `setup()`, new settings, private data and plain objects do to a restored role."""

from __future__ import annotations

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.core.records import LogLine
from tests.engines.recovery.test_snapshots import HERE, one_role, run, seen


@pytest.fixture(autouse=True)
def _roles(monkeypatch):
    monkeypatch.syspath_prepend(HERE)


def scripted(name, rounds=6, options=None, elements=None, **more):
    return one_role(name, {"rounds": rounds, **(options or {})}, elements, **more)


def complaints(app, **options):
    records = []
    history = run(app, observers=[records.append], **options)
    lines = [record for record in records if isinstance(record, LogLine) and record.level in ("warning", "error")]
    return seen(history), "\n".join(line.text for line in lines if "element" in line.text)


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["Normalizing", "Initializing", "Wrapping", "Scheduling", "Replaying"])
def test_setup_takes_effect_once_and_its_attributes_stay_bound(name, tmp_path):
    expected = seen(run(scripted(name))), ""
    run(scripted(name, 2), checkpoints=tmp_path)
    run(scripted(name, 4), checkpoints=tmp_path, resume="last")
    assert complaints(scripted(name), resume=tmp_path) == expected
    assert complaints(scripted(name, start="b/mover.move")) == expected
    assert complaints(scripted(name, options={"crash_at": 3}, on_failure="rerun")) == expected
    assert complaints(scripted(name, options={"crash_at": 5}, on_failure="rerun", start="b/mover.move")) == expected


def test_setup_of_a_moved_role_sees_the_contents_that_it_brought():
    assert seen(run(scripted("Reading", start="b/mover.move"))) == seen(run(scripted("Reading")))


def test_an_element_that_only_the_first_setup_prepares_is_moved_or_named(tmp_path):
    assert seen(run(scripted("Guarded", start="b/mover.move"))) == ["7"] * 6
    run(scripted("Guarded", 2), checkpoints=tmp_path)
    assert "'memory'" in complaints(scripted("Guarded"), resume=tmp_path)[1]


def sgd(**options):
    return {"optimizer": rc.ElementSpec(factory="snapshot_roles:make_sgd", options=options)}


def test_a_new_learning_rate_applies_and_the_momentum_continues(tmp_path):
    run(scripted("Stepping", 2), checkpoints=tmp_path)
    found = complaints(scripted("Stepping", 3, elements=sgd(lr=0.25)), resume=tmp_path)
    assert found == (["(1.0, -1.0)", "(1.0, -2.5)", f"(0.25, {-2.5 - 0.25 * 1.75})"], "")


def test_a_new_learning_rate_applies_to_a_schedule_that_setup_advances(tmp_path):
    run(scripted("Scheduling", 2), checkpoints=tmp_path)
    found, _ = complaints(scripted("Scheduling", 4, elements=sgd(lr=4.0)), resume=tmp_path)
    assert [text.partition(",")[0] for text in found] == ["(1.0", "(0.5", "(1.0", "(0.5"]


def test_a_new_setting_in_a_changed_container_applies_or_is_named(tmp_path):
    def counting(rounds, **options):
        memory = rc.ElementSpec(factory="snapshot_roles:make_memory", options=options)
        return scripted("Counting", rounds, elements={"memory": memory})

    run(counting(2), checkpoints=tmp_path)
    assert complaints(counting(3, step=10), resume=tmp_path) == (["1", "2", "12"], "")
    found, text = complaints(counting(4, count=50, step=10), resume=tmp_path)
    assert found == ["1", "2", "12", "22"] and "memory['count']" in text and "50" in text


@pytest.mark.parametrize("leak", ["data", "train_data", "reference", "dataset"])
def test_raw_data_stays_out_of_checkpoints(leak, tmp_path):
    _, text = complaints(scripted("Leaking", 2, {"leak": leak}), checkpoints=tmp_path)
    assert f"{leak if leak.endswith('data') else 'memory'!r} cannot be saved" in text
    assert not any(b"PRIVATE" in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())


def test_a_changed_plain_object_is_named(tmp_path):
    for text in (
        complaints(scripted("Learning", 2), checkpoints=tmp_path)[1],
        complaints(scripted("Learning"), resume=tmp_path)[1],
        complaints(scripted("Learning", start="b/mover.move"))[1],
        complaints(scripted("Learning", options={"crash_at": 3}, on_failure="rerun"))[1],
    ):
        assert "'learner'" in text and "'idle'" not in text


class Total(msgspec.Struct):
    round: int = 0
    total: int = 0


class Client(rc.Role):
    memory: dict = rc.element(default=lambda: {"counts": [0]})

    @rc.service
    async def train(self) -> int:
        self.memory["counts"][0] += 1
        return self.memory["counts"][0]


class DormantClient(Client):
    activate_on_call = True


class PreparedClient(Client):
    async def setup(self) -> None:
        self.counts = self.memory["counts"]
        self.counts[0] += 10

    @rc.service
    async def train(self) -> int:
        self.counts[0] += 1
        return self.memory["counts"][0] - 10


class Server(rc.Role):
    state = rc.State(Total)
    client: Client = rc.one()

    @rc.task(resumable=True)
    async def run(self) -> int:
        while self.state.round < 3:
            await self.safe_point()
            count = await self.client.train()
            await anyio.sleep(1)
            self.state = Total(self.state.round + 1, self.state.total + count)
        return self.state.total


@pytest.mark.parametrize("crash_s", [0.5, 1.5])
@pytest.mark.parametrize("client", [Client, DormantClient, PreparedClient])
def test_a_rollback_resets_elements_that_were_unchanged_at_the_snapshot(client, crash_s):
    app = rc.App(
        name="rollback",
        nodes={"s": rc.NodeSpec(), "c": rc.NodeSpec()},
        roles={"s": {"server": rc.RoleSpec(Server)}, "c": {"client": rc.RoleSpec(client)}},
        relationships={"s": {"client": "c/client"}},
        start="s/server.run",
        on_failure="rerun",
    )

    async def main():
        async with rc.simulation(app) as sim:
            sim.at(sim.time_s + crash_s).crash("s")
            with anyio.fail_after(600):
                return await sim.finished()

    assert rc.simulate(main, seed=1).returned == {"s/server.run": 1 + 2 + 3}
