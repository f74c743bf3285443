"""After a restart or a resume, the history has each round that counts once, and none that was abandoned."""

from __future__ import annotations

import json
import threading
from collections import Counter

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import etree, fedavg
from rolecall.architectures.base import Trainer
from rolecall.learn import LogisticRegression, load
from rolecall.learn.privacy import CentralDP


def test_a_repeated_round_is_placed_at_what_it_has_cost():
    app = fedavg.app(LogisticRegression, "digits", clients=3, rounds=6, devices="edge")
    app = rc.with_policy(app, "rerun", snapshot_every=100)

    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=1) as sim:
            await sim.until(lambda: any(m.values.get("round") == 3 and "accuracy" in m.values for m in sim.metrics))
            crash = sim.time_s, sim.world.sent_bytes
            sim.at(sim.time_s).crash("server", for_s=2)
            return *crash, await sim.finished()

    crashed_s, sent_before, history = rc.simulate(main, seed=1)
    assert [round for round, _ in history.curve("accuracy")] == [1, 2, 3, 4, 5, 6]
    assert history.curve("accuracy", over="time_s")[0][0] > crashed_s + 2
    sent = [x for x, _ in history.curve("accuracy", over="bytes")]
    assert sent[0] > sent_before and sent[1] - sent[0] == pytest.approx(sent[5] - sent[4], rel=0.01)


def count_work(history):
    """Return the scores and the samples by round; on `local`, a test may be logged after work of the next round."""
    reports = (metric for metric in history.metrics if "trained" in metric.values)
    return history.curve("accuracy"), Counter((m.role, m.values["round"], m.values["trained"]) for m in reports)


def make_flaky_coordinator(repeated):
    """Return a coordinator that fails in round 5, the rounds that it has begun, and a stop for a repeated round."""
    seen, stop = [], threading.Event()

    class Flaky(fedavg.Coordinator):
        async def round(self, round, params):
            seen.append(round)
            if seen == [1, 2, 3, 4, 5]:
                raise RuntimeError("once")
            if seen[5:] == list(range(1, repeated + 1)):
                stop.set()
                await anyio.sleep(0.3)  # the event is polled
            return await super().round(round, params)

    return Flaky, seen, stop


def test_a_stop_among_repeated_rounds_drops_the_abandoned_ones(tmp_path):
    Flaky, seen, stop = make_flaky_coordinator(2)
    app = fedavg.app(LogisticRegression, "digits", clients=3, rounds=6, coordinator=Flaky)
    app = rc.with_policy(app, "rerun", snapshot_every=100, backoff_s=0.01)
    options = {"seed": 1, "checkpoints": tmp_path / "kept", "checkpoint_every": 100}
    stopped = rc.run_sync(app, stop=stop, run_dir=tmp_path / "run", **options)
    score = LogisticRegression().evaluate(stopped.final, rc.learn.test_set("digits"))
    assert stopped.curve("accuracy")[-1] == (seen[-1], score.accuracy) and seen[-1] < 4
    assert json.loads((stopped.run_dir / "summary.json").read_text())["accuracy"] == score.accuracy
    whole = rc.run_sync(fedavg.app(LogisticRegression, "digits", clients=3, rounds=6), seed=1)
    resumed = rc.run_sync(app, resume="last", **options)
    assert count_work(resumed) == count_work(whole)


@pytest.mark.sample(2)
@pytest.mark.parametrize("repeated", [1, 2])
def test_a_stop_drops_the_abandoned_rounds_of_clients_that_have_not_trained_again(repeated, tmp_path):
    Flaky, seen, stop = make_flaky_coordinator(repeated)

    def build(**more):
        return fedavg.app(LogisticRegression, "digits", clients=6, rounds=6, fraction=0.34, seed=1, **more)

    app = rc.with_policy(build(coordinator=Flaky), "rerun", snapshot_every=100, backoff_s=0.01)
    options = {"checkpoints": tmp_path, "checkpoint_every": 100}
    stopped = rc.run_sync(app, stop=stop, **options)
    assert max((metric.values.get("round", 0) for metric in stopped.metrics), default=0) == len(seen) - 5
    resumed = rc.run_sync(app, resume="last", **options)
    assert count_work(resumed) == count_work(rc.run_sync(build()))


@pytest.mark.parametrize("name", ["tuned_loss", "loss"])
@pytest.mark.parametrize("later", [[2], [1, 2]])
def test_a_restart_drops_no_rounds_of_another_routine(later, name):
    failed = []

    class Steady(rc.Role):
        @rc.service
        async def run(self) -> None:
            for round in range(1, 7):
                self.log(round=round, loss=1 / round)
                await anyio.sleep(1)
            for round in later:
                self.log(round=round, **{name: 1 / round})

    class Flaky(rc.Role):
        @rc.service
        async def run(self) -> None:
            if not failed:
                failed.append(self.id)
                await anyio.sleep(4.2)
                raise RuntimeError("once")

    nodes, roles = (
        dict.fromkeys("ab", rc.NodeSpec()),
        {"a": {"job": rc.RoleSpec(Steady)}, "b": {"job": rc.RoleSpec(Flaky)}},
    )
    app = rc.App(name="two", nodes=nodes, roles=roles, start=["a/job.run", "b/job.run"])
    history = rc.run_sync(rc.with_policy(app, "rerun", "b/*", backoff_s=0.01), engine="sim")
    assert failed and dict(history.curve("loss")) == {round: 1 / round for round in range(1, 7)}


class Progress(msgspec.Struct):
    done: int = 0


def build_loop_with_worker(loop, worker, *more_calls):
    loop.__annotations__["worker"] = worker  # a local class cannot be named in text
    roles = {"a": {"job": rc.RoleSpec(loop)}, "b": {"worker": rc.RoleSpec(worker)}}
    nodes, related = dict.fromkeys("ab", rc.NodeSpec()), {"a/job": {"worker": "b/worker"}}
    return rc.App(name="loop", nodes=nodes, roles=roles, start=["a/job.run", *more_calls], relationships=related)


def test_a_restart_drops_no_rounds_of_a_worker_that_does_not_redo_them():
    evaluated, failed = set(), []

    class Worker(rc.Role):
        @rc.service
        async def evaluate(self, round: int) -> None:
            if round not in evaluated:
                evaluated.add(round)
                self.log(round=round, loss=1 / round)

    class Loop(rc.Role):
        state = rc.State(Progress)
        worker = rc.one()

        @rc.task(resumable=True)
        async def run(self) -> None:
            while self.state.done < 8:
                await self.safe_point()
                if self.state.done == 5 and not failed:
                    failed.append(self.id)
                    raise RuntimeError("once")
                await self.worker.evaluate(self.state.done + 1)
                self.state.done += 1

    app = build_loop_with_worker(Loop, Worker)
    history = rc.run_sync(rc.with_policy(app, "rerun", snapshot_every=3, backoff_s=0.01), engine="sim")
    assert failed and history.curve("loss") == [(round, 1 / round) for round in range(1, 9)]


@pytest.mark.sample(2)
@pytest.mark.parametrize(("snapshot_every", "repeated"), [(6, 1), (4, 2), (100, 3)])
def test_a_stop_drops_the_abandoned_rounds_of_a_second_phase(snapshot_every, repeated, tmp_path):
    plan = [(phase, round) for phase in ("warm-up", "main") for round in range(1, 6)]
    seen, stop = [], threading.Event()

    class Loop(rc.Role):
        state = rc.State(Progress)

        @rc.task(resumable=True)
        async def run(self) -> None:
            while self.state.done < len(plan):
                await self.safe_point()
                seen.append(self.state.done)
                if seen == list(range(10)):
                    raise RuntimeError("once")
                self.log(phase=plan[self.state.done][0], round=plan[self.state.done][1])
                self.state.done += 1
                if len(seen) == 10 + repeated:
                    stop.set()
                    await anyio.sleep(0.3)  # the event is polled

    app = rc.App(name="phases", nodes={"a": rc.NodeSpec()}, roles={"a": {"job": rc.RoleSpec(Loop)}}, start="a/job.run")
    app = rc.with_policy(app, "rerun", snapshot_every=snapshot_every, backoff_s=0.01)
    options = {"checkpoints": tmp_path, "checkpoint_every": 100}
    assert rc.run_sync(app, stop=stop, **options).status == "stopped"
    resumed = rc.run_sync(app, resume="last", **options)
    assert [(m.values["phase"], m.values["round"]) for m in resumed.metrics if "phase" in m.values] == plan


def test_the_restart_of_one_start_call_keeps_the_metrics_of_another():
    failed = []

    class Steady(rc.Role):
        @rc.service
        async def run(self) -> None:
            for rounds in (6, 2):  # train, then fine-tune
                for round in range(1, rounds + 1):
                    self.log(round=round, loss=10 * rounds + round)
                    await anyio.sleep(1)

    class Flaky(rc.Role):
        @rc.service
        async def run(self) -> None:
            self.log(round=1, attempt=len(failed))
            await anyio.sleep(5.5)
            if not failed:
                failed.append(self.id)
                raise RuntimeError("once")

    roles = {"a": {"job": rc.RoleSpec(Steady)}, "b": {"job": rc.RoleSpec(Flaky)}}
    app = rc.App(name="two", nodes=dict.fromkeys("ab", rc.NodeSpec()), roles=roles, start=["a/job.run", "b/job.run"])
    history = rc.run_sync(rc.with_policy(app, "rerun", "b/*", backoff_s=0.01), engine="sim")
    assert [loss for _, loss in history.curve("loss")] == [61, 62, 63, 64, 65, 66, 21, 22]
    assert history.curve("attempt") == [(1, 1)]


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("builder", "options", "failing"),
    [
        (etree, {"steps": (3,)}, 11),
        (etree, {"steps": (2,)}, 3),
        (etree, {"steps": (3,), "organize_every": 1}, 10),
        (fedavg, {"quorum": 1.0}, 4),
    ],
)
def test_resuming_a_failed_round_counts_each_sample_once(builder, options, failing, tmp_path):
    is_broken = True

    class Fragile(Trainer):
        async def train(self, params, round):
            if is_broken and round == failing and (builder is etree or self.id.home == "client1"):
                raise RuntimeError("broken")
            return await super().train(params, round)

    data = load("digits")  # without a test split, so the clients of a server test while the next round runs
    tested = {"test": data} if builder is etree else {}
    app = builder.app(LogisticRegression, data, clients=4, rounds=5, trainer=Fragile, **options, **tested)
    saved = {"engine": "sim", "seed": 1, "checkpoints": tmp_path, "checkpoint_every": 100}
    with pytest.raises(rc.errors.ApplicationFailed):
        rc.run_sync(app, **saved)
    is_broken = False
    resumed, undisturbed = rc.run_sync(app, resume="failed", **saved), rc.run_sync(app, engine="sim", seed=1)
    assert resumed.resumed_round and resumed.records()[-1]["samples"] == undisturbed.records()[-1]["samples"]


@pytest.mark.sample(2)
@pytest.mark.parametrize("has_test_data", [True, False])
def test_a_stop_before_the_first_repeated_round_drops_all_abandoned_ones(has_test_data, tmp_path):
    seen, stop = [], threading.Event()

    class Flaky(fedavg.Coordinator):
        async def safe_point(self):
            if len(seen) == 8 and not stop.is_set():
                stop.set()
                await anyio.sleep(0.3)  # the event is polled
            await super().safe_point()

        async def round(self, round, params):
            seen.append(round)
            if seen == list(range(1, 9)):
                raise RuntimeError("once")
            return await super().round(round, params)

    def build(**more):
        data = "digits" if has_test_data else load("digits")
        return fedavg.app(LogisticRegression, data, clients=3, rounds=9, seed=1, **more)

    app = rc.with_policy(build(coordinator=Flaky), "rerun", snapshot_every=4, backoff_s=0.01)
    options = {"checkpoints": tmp_path, "checkpoint_every": 100}
    stopped, whole = rc.run_sync(app, stop=stop, **options), rc.run_sync(build())
    assert stopped.curve(whole.main_metric) == whole.curve(whole.main_metric)[:4]
    resumed = rc.run_sync(app, resume="last", **options)
    for name in (whole.main_metric, "train_loss"):
        assert resumed.curve(name) == whole.curve(name)
    assert resumed.records()[-1]["samples"] == whole.records()[-1]["samples"]


@pytest.mark.sample(2)
@pytest.mark.parametrize("rounds_left", [0, 1])
def test_a_budget_that_ends_the_repeated_rounds_leaves_the_scores_of_the_final_model(rounds_left):
    def run(failing):
        seen = []

        class Flaky(fedavg.Coordinator):
            async def round(self, round, params):
                seen.append(round)
                params = await super().round(round, params)
                if seen == list(range(1, failing + 1)):
                    raise RuntimeError("once")
                return params

        privacy = CentralDP(noise_multiplier=2.0, epsilon=6.0, clip=1.0, noise_seed=1)
        app = fedavg.app(LogisticRegression, "digits", clients=3, rounds=30, seed=1, privacy=privacy, coordinator=Flaky)
        return rc.run_sync(rc.with_policy(app, "rerun", snapshot_every=4, backoff_s=0.01), engine="sim")

    history = run(int(run(99).curve("loss")[-1][0]) - rounds_left)
    loss = LogisticRegression().evaluate(history.final, rc.learn.test_set("digits")).loss
    assert history.failures and history.curve("loss")[-1] == (4 + rounds_left, pytest.approx(loss))


def test_a_stop_drops_the_abandoned_rounds_of_a_worker_whose_caller_logs_nothing(tmp_path):
    seen, stop = [], threading.Event()

    class Worker(rc.Role):
        @rc.service
        async def train(self, round: int) -> None:
            self.log(round=round, loss=1 / round)

    class Loop(rc.Role):
        state = rc.State(Progress)
        worker = rc.one()

        @rc.task(resumable=True)
        async def run(self) -> None:
            while self.state.done < 8:
                await self.safe_point()
                seen.append(self.state.done + 1)
                if seen == [1, 2, 3, 4, 5, 6]:
                    raise RuntimeError("once")
                await self.worker.train(seen[-1])
                self.state.done += 1
                if len(seen) == 8:
                    stop.set()
                    await anyio.sleep(0.3)  # the event is polled

    app = build_loop_with_worker(Loop, Worker)
    app = rc.with_policy(app, "rerun", snapshot_every=100, backoff_s=0.01)
    options = {"checkpoints": tmp_path, "checkpoint_every": 100}
    assert rc.run_sync(app, stop=stop, **options).curve("loss") == [(1, 1), (2, 0.5)]
    assert rc.run_sync(app, resume="last", **options).curve("loss") == [(round, 1 / round) for round in range(1, 9)]


@pytest.mark.parametrize("is_main", [True, False])
@pytest.mark.parametrize(("tuned", "failing"), [(3, 3), (3, 1), (0, 1)])
def test_a_restart_keeps_the_rounds_of_a_phase_that_it_skips(tuned, failing, is_main):
    on_disk, failed = [], []

    async def work(role):
        if not on_disk:
            for round in range(1, 9):
                role.log(round=round, first_loss=1 / round)
            on_disk.append("weights")
        for round in range(1, tuned + 2):
            if round == failing and not failed:
                failed.append(round)
                raise RuntimeError("once")
            if round <= tuned:
                role.log(round=round, tuned_loss=1 / round)

    class Main(rc.Role):
        async def main(self) -> None:
            await work(self)

    class Called(rc.Role):
        @rc.service
        async def run(self) -> None:
            await work(self)

    roles, start = {"a": {"job": rc.RoleSpec(Main if is_main else Called)}}, {} if is_main else {"start": "a/job.run"}
    app = rc.App(name="phases", nodes={"a": rc.NodeSpec()}, roles=roles, **start)
    history = rc.run_sync(rc.with_policy(app, "rerun", backoff_s=0.01), engine="sim")
    rounds = [metric.values["round"] for metric in history.metrics if metric.role == "a/job"]
    assert failed and rounds == [*range(1, 9), *range(1, tuned + 1)]


@pytest.mark.parametrize("has_safe_points", [True, False])
@pytest.mark.parametrize("prepare_s", [0, 100])
def test_a_worker_with_a_start_call_of_its_own_has_its_repeated_rounds_once(prepare_s, has_safe_points):
    failed = []

    class Worker(rc.Role):
        @rc.service(concurrent=True)
        async def prepare(self) -> None:
            await anyio.sleep(prepare_s)

        @rc.service(concurrent=True)
        async def train(self, round: int) -> None:
            self.log(round=round, loss=1 / round)

    class Loop(rc.Role):
        state = rc.State(Progress)
        worker = rc.one()

        @rc.task(resumable=True)
        async def run(self) -> None:
            while self.state.done < 6:
                if has_safe_points:
                    await self.safe_point()
                await self.worker.train(self.state.done + 1)
                await anyio.sleep(1)
                if self.state.done == 4 and not failed:
                    failed.append(self.id)
                    raise RuntimeError("once")
                self.state.done += 1

    app = build_loop_with_worker(Loop, Worker, "b/worker.prepare")
    history = rc.run_sync(rc.with_policy(app, "rerun", "a/*", snapshot_every=3, backoff_s=0.01), engine="sim")
    assert failed and history.curve("loss") == [(round, 1 / round) for round in range(1, 7)]
    assert [metric.values["round"] for metric in history.metrics if "loss" in metric.values] == [*range(1, 7)]


@pytest.mark.parametrize("snapshot_every", [1, 100])
def test_a_routine_that_returns_without_logging_again_keeps_its_rounds(snapshot_every):
    on_disk, failed = set(), []

    class Loop(rc.Role):
        state = rc.State(Progress)

        @rc.task(resumable=True)
        async def run(self) -> None:
            while self.state.done < 6:
                await self.safe_point()
                if (round := self.state.done + 1) not in on_disk:
                    on_disk.add(round)
                    self.log(round=round, loss=1 / round)
                self.state.done = round
            if not failed:
                failed.append(self.id)
                raise OSError("the export fails once")

    app = rc.App(name="skips", nodes={"a": rc.NodeSpec()}, roles={"a": {"job": rc.RoleSpec(Loop)}}, start="a/job.run")
    history = rc.run_sync(rc.with_policy(app, "rerun", snapshot_every=snapshot_every, backoff_s=0.01), engine="sim")
    assert failed and history.curve("loss") == [(round, 1 / round) for round in range(1, 7)]


def test_a_restarted_routine_that_returns_sooner_has_abandoned_its_later_rounds():
    seen = []

    class Budgeted(fedavg.Coordinator):
        async def round(self, round, params):
            seen.append(round)
            if len(seen) == 9:
                raise RuntimeError("once")
            if len(seen) == 11:
                self.rounds = round
            return await super().round(round, params)

    def build(rounds, **options):
        return fedavg.app(LogisticRegression, "digits", clients=3, rounds=rounds, seed=1, **options)

    app = rc.with_policy(build(10, coordinator=Budgeted), "rerun", snapshot_every=100, backoff_s=0.01)
    history, short = rc.run_sync(app, engine="sim"), rc.run_sync(build(2), engine="sim")
    assert (history.curve("loss"), history.final) == (short.curve("loss"), short.final)
    assert history.records()[-1]["samples"] == short.records()[-1]["samples"]


@pytest.mark.parametrize("safe_rounds", [range(1, 7), range(7), ()], ids=str)
def test_a_routine_that_repeats_only_its_baseline_keeps_the_rounds_that_it_skips(safe_rounds):
    on_disk, failed = set(), []

    class Loop(rc.Role):
        @rc.task(resumable=True)
        async def run(self) -> None:
            for round in [0, *sorted({*range(1, 7)} - on_disk)]:
                if round in safe_rounds:
                    await self.safe_point()
                on_disk.add(round)
                self.log(round=round, loss=1 / (round + 1))
            if not failed:
                failed.append(self.id)
                raise OSError("the export fails once")

    app = rc.App(name="skips", nodes={"a": rc.NodeSpec()}, roles={"a": {"job": rc.RoleSpec(Loop)}}, start="a/job.run")
    history = rc.run_sync(rc.with_policy(app, "rerun", snapshot_every=100, backoff_s=0.01), engine="sim")
    assert failed and {round for round, _ in history.curve("loss")} == {*range(7)}
