"""What a run can go on from: after a kill, a failure, a stop, and its end."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.errors import ApplicationFailed, ConfigError, DataError
from rolecall.core.records import Metric, Record
from rolecall.engines.handle import ControlHandle
from rolecall.engines.recovery import checkpoint_file
from rolecall.engines.recovery.checkpoints import Checkpoint
from rolecall.learn import LogisticRegression
from rolecall.wire import load_value

HERE = Path(__file__).parent


class Progress(msgspec.Struct):
    round: int = 0
    params: rc.Tensors | None = None


class Counter(rc.Role):
    """Does so many rounds, each after a pause, one of them after a long one; fails in one of them."""

    state = rc.State(Progress)

    def __init__(
        self, rounds: int = 5, pause_s: float = 0.0, fails_at: int = 0, slow_at: int = 0, test_every: int = 1
    ) -> None:
        self.rounds, self.pause_s, self.fails_at = rounds, pause_s, fails_at
        self.slow_at, self.test_every = slow_at, test_every

    async def main(self) -> None:
        while self.state.round < self.rounds:
            await self.safe_point()
            round = self.state.round + 1
            await anyio.sleep(200 if round == self.slow_at else self.pause_s)
            if round == self.fails_at:
                raise ValueError("enough")
            if round % self.test_every == 0:
                self.log(round=round, loss=abs(round - 2))
            self.state = Progress(round, rc.Tensors({"w": [float(round)]}))


class Forgetful(rc.Role):
    """Has no state."""

    async def main(self) -> None:
        """Do nothing."""


class Endless(rc.Role):
    """Never comes to a safe point."""

    state = rc.State(Progress)

    async def main(self) -> None:
        await anyio.sleep(1000)


def counters(*roles: rc.RoleSpec, name: str = "counting") -> rc.App:
    """Return an application with these roles on one node."""
    return rc.App(name=name, nodes={"a": rc.NodeSpec()}, roles={"a": {f"r{i}": role for i, role in enumerate(roles)}})


def counter(**options: Any) -> rc.RoleSpec:
    return rc.RoleSpec(Counter, options)


def rounds_of(history: rc.History) -> list[Any]:
    """Return the rounds since the run began or resumed."""
    rounds = [metric.values["round"] for metric in history.metrics]
    return [round for round in rounds if round > (history.resumed_round or 0)]


@pytest.mark.sample(2)
@pytest.mark.integration
@pytest.mark.parametrize("engine", ["local", "sim", "processes"])
def test_a_run_that_is_killed_as_a_whole_goes_on_to_the_same_end(
    engine: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(str(HERE))
    from killed_run import app

    command = [sys.executable, str(HERE / "killed_run.py"), engine, str(tmp_path)]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
    again = rc.run_sync(app(), engine="sim" if engine == "sim" else "local", checkpoints=tmp_path, resume="last")
    assert again.resumed_round in (5, 6)  # the last may not have been written yet
    whole = rc.run_sync(app())
    assert (again.digest, again.curve("trained")) == (whole.digest, whole.curve("trained"))


def test_what_has_ended_goes_on_with_more_rounds_from_the_last_or_the_best(tmp_path: Path) -> None:
    first = rc.run_sync(counters(counter(rounds=4)), checkpoints=tmp_path, checkpoint_every=1)
    more = rc.run_sync(counters(counter(rounds=6)), checkpoints=tmp_path, resume="best")
    assert (rounds_of(first), rounds_of(more)) == ([1, 2, 3, 4], [3, 4, 5, 6])
    assert first.app.seed == more.app.seed, "it was drawn for the first"
    assert rounds_of(rc.run_sync(counters(counter(rounds=7)), resume=tmp_path)) == [7]
    assert rounds_of(rc.run_sync(counters(counter(rounds=3)), checkpoints=tmp_path, resume="best")) == [3]
    assert rc.Tensors.load(tmp_path / "best-model.safetensors")["w"] == [2.0]
    assert sorted(file.name for file in tmp_path.iterdir()) == [
        "best-checkpoint.safetensors",
        "best-model.safetensors",
        "last-checkpoint.safetensors",
        "later",
        "model.safetensors",
    ]


def test_a_run_that_fails_leaves_its_last_round(tmp_path: Path) -> None:
    with pytest.raises(ApplicationFailed, match="enough"):
        rc.run_sync(counters(counter(fails_at=4)), checkpoints=tmp_path, checkpoint_every=1)
    assert rc.Tensors.load(tmp_path / "model.safetensors")["w"] == [3.0]
    assert rounds_of(rc.run_sync(counters(counter()), resume=tmp_path)) == [4, 5]


def saved(place: Path, name: str = "last") -> Checkpoint:
    return load_value(place / f"{name}-checkpoint.safetensors", Checkpoint)


def test_a_run_that_begins_anew_leaves_the_checkpoints_of_the_one_before(tmp_path: Path) -> None:
    rc.run_sync(counters(counter(rounds=4)), checkpoints=tmp_path, checkpoint_every=1)
    for fails_at, found in (1, tmp_path), (3, tmp_path / "earlier"):
        with pytest.raises(ApplicationFailed):
            rc.run_sync(counters(counter(fails_at=fails_at)), checkpoints=tmp_path, checkpoint_every=1)
        assert (saved(found).round, saved(found, "best").round) == (4, 2)
    assert saved(tmp_path).round == 2
    again = rc.run_sync(counters(counter()), checkpoints=tmp_path, resume=tmp_path / "earlier")
    assert rounds_of(again) == [5]
    assert (saved(tmp_path).round, saved(tmp_path, "best").round, saved(tmp_path / "earlier-2").round) == (5, 2, 2)
    assert not (tmp_path / "earlier").exists(), "only the last are kept"


def test_a_script_starts_as_it_goes_on(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    options: dict[str, Any] = {"checkpoints": tmp_path / "new", "resume": "last"}
    assert rounds_of(rc.run_sync(counters(counter(rounds=2)), **options)) == [1, 2]
    assert "has no checkpoint yet, so the run starts from the beginning" in caplog.text
    assert rounds_of(rc.run_sync(counters(counter(rounds=3)), **options)) == [3]


def test_the_best_is_one_that_was_tested(tmp_path: Path) -> None:
    rc.run_sync(counters(counter(rounds=7, test_every=2)), checkpoints=tmp_path, checkpoint_every=3)
    assert (saved(tmp_path, "best").round, saved(tmp_path, "best").score) == (6, -4)
    assert (saved(tmp_path).round, saved(tmp_path).score) == (7, None)
    assert rc.Tensors.load(tmp_path / "best-model.safetensors")["w"] == [2.0], "round 2 has no checkpoint"


def test_about_once_a_minute_means_after_a_test(tmp_path: Path) -> None:
    rc.run_sync(counters(counter(rounds=35, pause_s=7, test_every=10)), engine="sim", checkpoints=tmp_path)
    assert saved(tmp_path, "best").round == 20


def test_a_slow_round_costs_one_checkpoint(tmp_path: Path) -> None:
    app = counters(counter(rounds=20, pause_s=1, fails_at=20), counter(rounds=20, pause_s=1, slow_at=3))
    with pytest.raises(ApplicationFailed, match="enough"):
        rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=1)
    assert saved(tmp_path).round == 19


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_run_that_is_stopped_ends_with_a_checkpoint_after_the_same_round_of_all(engine: str, tmp_path: Path) -> None:
    app = counters(*(counter(rounds=1000, pause_s=pause_s) for pause_s in (0.001, 0.002, 0.004)))

    async def stopped() -> rc.History:
        stop = anyio.Event()

        def observe(record: Record) -> None:
            if isinstance(record, Metric) and record.values["round"] == 7:
                stop.set()

        return await rc.run(app, engine=engine, checkpoints=tmp_path, stop=stop, observers=[observe])

    history = anyio.run(stopped)
    done = saved(tmp_path).round
    assert history.status == "stopped" and done >= 7
    assert {state.round for state in history.states.values()} == {done}


def test_checkpoints_that_cannot_be_written_are_told_and_cost_nothing_else(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    place = tmp_path / "lost"

    def block(record: Record) -> None:
        if isinstance(record, Metric) and place.is_dir():
            place.rmdir()
            place.touch()  # a missing directory would be created again

    observers = [block]
    history = rc.run_sync(counters(counter(rounds=2)), checkpoints=place, checkpoint_every=2, observers=observers)
    assert history.status == "ok"
    assert "none was saved after round 2" in caplog.text and "cannot be written" in caplog.text
    assert "stale" not in caplog.text


@pytest.mark.parametrize("blocked", ["last-checkpoint", "best-model"])
def test_final_model_is_saved_although_the_checkpoint_cannot_be_written(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, blocked: str
) -> None:
    def block(record: Record) -> None:
        if isinstance(record, Metric) and (file := tmp_path / f"{blocked}.safetensors").is_file():
            file.unlink()
            (file / "in-the-way").mkdir(parents=True)

    rc.run_sync(fedavg.app(LogisticRegression, "digits", clients=2, rounds=1), checkpoints=tmp_path, seed=1)
    app = fedavg.app(LogisticRegression, "digits", clients=2, rounds=2)
    history = rc.run_sync(app, checkpoints=tmp_path, resume="last", observers=[block])
    assert ("round 2 was saved, but not" if blocked == "best-model" else "none was saved") in caplog.text
    assert rc.Tensors.load(tmp_path / "model.safetensors") == history.final


def test_routines_that_do_not_all_come_to_safe_points_go_on_without(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app = counters(counter(rounds=100, pause_s=1), counter(rounds=9, pause_s=1), rc.RoleSpec(Endless))
    options: dict[str, Any] = {"checkpoints": tmp_path / "new", "checkpoint_every": 2}
    history = rc.run_sync(app, engine="sim", **options)
    why = "none was saved after round 0: a/r0.main, a/r1.main waited 66 s for others to end round 2"
    assert caplog.messages == [f"checkpoints: {why}"]
    assert history.metrics[-1].time_s < 167, "they waited once"


def test_nobody_waits_for_who_comes_later(tmp_path: Path) -> None:
    """A node that joins after 10 s does five rounds of 15 s each; the other does a hundred in 100 s."""
    nodes = {"a": rc.NodeSpec(), "late": rc.NodeSpec(join="later")}
    roles = {"a": {"fast": counter(rounds=100, pause_s=1)}, "late": {"slow": counter(rounds=5, pause_s=15)}}

    def controlled(control: ControlHandle) -> None:
        joining.append(asyncio.get_running_loop().create_task(join(control)))

    async def join(control: ControlHandle) -> None:
        await anyio.sleep(10)
        await control.join("late")

    joining: list[asyncio.Task[None]] = []
    app = rc.App(name="joined", nodes=nodes, roles=roles)
    every: dict[str, Any] = {"checkpoints": tmp_path, "checkpoint_every": 50}
    history = rc.run_sync(app, engine="sim", on_control=controlled, **every)
    ends = {metric.role: metric.time_s for metric in history.metrics}
    assert ends["a/fast"] < 101 and 84 < ends["late/slow"] < 86
    assert saved(tmp_path).round == 100


def test_what_is_damaged_or_does_not_fit_is_named(tmp_path: Path) -> None:
    app, whole = counters(counter(rounds=1)), tmp_path / "whole"
    rc.run_sync(app, checkpoints=whole)
    (tmp_path / "empty").mkdir()
    damaged = tmp_path / "damaged"
    shutil.copytree(whole, damaged)
    file = damaged / "last-checkpoint.safetensors"
    file.write_bytes(file.read_bytes()[:-3])
    cases: list[tuple[type[Exception], str, rc.App, dict[str, Any]]] = [
        (DataError, "last-checkpoint.safetensors", app, {"resume": damaged}),
        (ConfigError, "there is no directory", app, {"resume": tmp_path / "nowhere" / "run"}),
        (ConfigError, "there is no checkpoint .*log says why", app, {"resume": tmp_path / "empty"}),
        (ConfigError, "the checkpoint directory is not specified", app, {"resume": "last"}),
        (ConfigError, "nowhere to write", app, {"checkpoint_every": 2}),
        (ConfigError, "it is 0", app, {"checkpoint_every": 0}),
        (
            ConfigError,
            "belongs to the application 'counting', not 'other'",
            counters(counter(), name="other"),
            {"resume": whole},
        ),
        (ConfigError, "a/r0 keeps no state", counters(rc.RoleSpec(Forgetful)), {"checkpoints": tmp_path}),
    ]
    for error, message, wrong, options in cases:
        with pytest.raises(error, match=message):
            rc.run_sync(wrong, **options)


class Loner(Counter):
    lockstep = False


def test_an_asynchronous_role_beside_one_in_lockstep_neither_waits_nor_counts(tmp_path: Path) -> None:
    app = counters(counter(rounds=4, pause_s=10), rc.RoleSpec(Loner, {"rounds": 30, "pause_s": 1}))
    history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=2)
    assert history.metrics[-1].time_s < 41 and saved(tmp_path).round == 4


@pytest.mark.parametrize(("kind", "repeated"), [(Loner, {"a/r1"}), (Counter, {"a/r0", "a/r1"})])
def test_a_role_that_fails_is_named_and_goes_on_from_its_last_saved_state(
    kind: type[Counter], repeated: set[str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def app(fails_at: int) -> rc.App:
        options = [{"rounds": 10, "pause_s": 1, "fails_at": at} for at in (0, fails_at)]
        return counters(*(rc.RoleSpec(kind, each, on_failure="continue") for each in options))

    rc.run_sync(app(6), engine="sim", checkpoints=tmp_path, checkpoint_every=2)
    assert "a/r1: failed in main: ValueError: enough" in caplog.text
    seen: list[Record] = []
    again = rc.run_sync(app(0), engine="sim", resume=tmp_path, observers=[seen.append])
    new = [record for record in seen if isinstance(record, Metric)]
    assert {metric.role for metric in new} == repeated and min(metric.values["round"] for metric in new) >= 4
    assert [round for round, _ in again.curve("loss", role="a/r0")] == list(range(1, 11))


def test_runs_that_fail_before_their_first_checkpoint_delete_no_model(tmp_path: Path) -> None:
    rc.run_sync(counters(counter()), checkpoints=tmp_path)
    failing = counters(*(rc.RoleSpec(Loner, {"pause_s": 1, "fails_at": at}) for at in (0, 2)))
    for _ in range(4):
        with pytest.raises(rc.errors.ApplicationFailed):
            rc.run_sync(failing, engine="sim", checkpoints=tmp_path, checkpoint_every=5)
    assert saved(tmp_path / "earlier").round == 5
    assert len([*tmp_path.rglob("failed-checkpoint.safetensors")]) == 2


def test_asynchronous_roles_are_still_saved_when_those_in_lockstep_have_returned(tmp_path: Path) -> None:
    failing = rc.RoleSpec(Loner, {"pause_s": 215, "fails_at": 1})
    app = counters(rc.RoleSpec(Loner, {"rounds": 30, "pause_s": 11}), failing, counter(rounds=0))
    with pytest.raises(rc.errors.ApplicationFailed):
        rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=50)
    assert saved(tmp_path).round == 16  # after three minutes
    assert load_value(tmp_path / "failed-checkpoint.safetensors", Checkpoint).round == 19


def test_metrics_are_packed_once_and_follow_changes_of_the_list(monkeypatch):
    earlier = [rc.types.Metric(float(at), "a/b", {"round": at}) for at in range(3)]
    metrics = [rc.types.Metric(float(at), "a/b", {"round": at, "loss": at / 7}) for at in range(1, 20_001)]
    packer, counts, pack = checkpoint_file.MetricPacker(earlier), [], checkpoint_file._pack_rows
    monkeypatch.setattr(
        checkpoint_file, "_pack_rows", lambda rows, *rest: counts.append(len(rows)) or pack(rows, *rest)
    )

    def count_packed(given):
        counts.clear()
        saved = checkpoint_file.Checkpoint(
            application="a", seed=0, round=0, roles={}, packed_metrics=packer.pack(given)
        )
        assert saved.metrics() == earlier + [rc.types.Metric(each.time_s + 2, "a/b", each.values) for each in given]
        return sum(counts)

    assert count_packed([]) == 3
    assert count_packed(metrics[:-10]) == 19_990
    assert count_packed(metrics) < 2_000
    assert count_packed(metrics[:-500] + metrics[-400:]) < 2_000  # as after a role has gone back to a snapshot
    count_packed(metrics[1:3_000])
