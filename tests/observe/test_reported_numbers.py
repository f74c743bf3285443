"""The numbers in curves and summaries are those of the run, also with uneven peers, a resume or a comparison."""

from __future__ import annotations

import io
import json
import math
import threading
from collections import Counter
from statistics import fmean

import anyio
import msgspec
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import easgd, etree, fedavg, gossip
from rolecall.architectures.base import Trainer
from rolecall.comparing import Comparison
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.dashboard.curves import CurveIndex
from rolecall.learn import LogisticRegression, load
from rolecall.observe.curve import Series
from rolecall.observe.events import Summary
from rolecall.observe.progress import PlainProgress


def read_summary(directory):
    return json.loads((directory / "summary.json").read_text())


@pytest.fixture(scope="module", params=[None, 2], ids=["complete", "stopped early"])
def uneven(request):
    options = {"rounds": 100, "lr": 0.5, "test_every": 5, "devices": [1, 1, 1, 0.2], "early_stopping": request.param}
    history = rc.run_sync(gossip.app(LogisticRegression, "digits", clients=4, **options), engine="sim", seed=1)
    last_rounds = {row["role"]: row["round"] for row in history.records() if "accuracy" in row}
    assert (len(set(last_rounds.values())) > 1) == bool(request.param)
    return history


def test_a_curve_over_time_has_the_newest_score_of_each_peer(uneven):
    rows = [row for row in uneven.records() if "accuracy" in row]
    common = min({row["role"]: row["round"] for row in rows}.values())
    end_s = max(row["time_s"] for row in rows if row["round"] == common)  # then only fast peers are left
    curve = [(x, y) for x, y in uneven.curve("accuracy", over="time_s") if x <= end_s]
    assert len(curve) >= common // 5
    for time_s, found in curve:
        newest = {row["role"]: row["accuracy"] for row in rows if row["time_s"] <= time_s}
        assert found == pytest.approx(fmean(newest.values()))


def test_the_dashboard_does_not_mix_late_rounds_of_fast_peers_with_early_ones(uneven):
    index = CurveIndex()
    for metric in uneven.metrics:
        index.add(metric)
    by_round, by_time = (index.curve("accuracy", axis, lambda _: None, (0, 1)) for axis in ("round", "time"))
    common = min(Counter(metric.role for metric in uneven.metrics if "accuracy" in metric.values).values())
    assert common > 1 and by_time.y == by_round.y[:common]


def test_a_curve_over_time_has_only_the_clients_of_each_round():
    app = fedavg.app(LogisticRegression, "digits", clients=6, rounds=4, fraction=0.5)
    history = rc.run_sync(app, engine="sim", seed=1)
    by_round, by_time = (history.curve("train_loss", over, role="client*/trainer") for over in ("round", "time_s"))
    assert [y for _, y in by_time] == pytest.approx([y for _, y in by_round])


def test_the_main_metric_does_not_change_whose_accuracy_is_in_the_summary(tmp_path):
    app = easgd.app(LogisticRegression, "digits", clients=4, rounds=16, main_metric="min train_loss")
    history = rc.run_sync(app, engine="sim", seed=1, run_dir=tmp_path / "run")
    score = LogisticRegression().evaluate(history.final, rc.learn.test_set("digits"))
    summary = read_summary(history.run_dir)
    assert (summary["accuracy"], summary["loss"]) == pytest.approx((score.accuracy, score.loss))


def test_the_summary_of_a_resumed_run_says_from_which_round_its_time_counts(tmp_path):
    found = []
    for rounds in (2, 3):
        app = fedavg.app(LogisticRegression, "digits", clients=2, rounds=rounds)
        history = rc.run_sync(app, seed=1, checkpoints=tmp_path / "kept", resume="last", run_dir=tmp_path / "run")
        found.append(read_summary(history.run_dir)["resumed_round"])
    assert found == [None, 2]


def test_the_directories_of_a_comparison_have_its_names_and_its_epsilon(tmp_path):
    options = {"clients": 4, "rounds": 2, "seeds": 1, "privacy": "central(1.0, clip=0.5)", "run_dir": tmp_path}
    compared = rc.compare({"λ-Fed": fedavg, "联邦": fedavg}, LogisticRegression, "digits", **options)
    for row in compared.summary():
        assert read_summary(tmp_path / f"{row['name']}-seed0")["epsilon"] == row["epsilon"] > 0


def test_the_directory_of_a_comparison_names_the_clients_that_were_late(tmp_path):
    options = {"clients": 3, "rounds": 2, "seeds": 1, "devices": [1, 1, 1e-6], "deadline_s": 5, "quorum": 2}
    rc.compare([fedavg], LogisticRegression, "digits", run_dir=tmp_path, **options)
    assert list(read_summary(tmp_path / "fedavg-seed0")["left_out"]) == ["client3/trainer"]


def test_a_saved_comparison_keeps_an_infinite_option(tmp_path):
    [run] = rc.compare([fedavg], LogisticRegression, "digits", clients=2, rounds=1, seeds=1).runs
    options = {"limit": math.inf, "floor": -math.inf, "fill": math.nan, "norm": "inf", "lr": 0.1}
    Comparison([structs.replace(run, options=options)]).save(tmp_path / "a.json")
    assert repr(Comparison.load(tmp_path / "a.json").runs[0].options) == repr(options)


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


def test_the_terminal_counts_the_peers_of_the_last_test(uneven):
    out = io.StringIO()
    progress = PlainProgress(out)
    for metric in uneven.metrics:
        progress.record(metric)
    progress.finished(Summary(status="ok", architecture="gossip", rounds=1, accuracy=0.5, wall_s=1, digest="a"))
    rounds = [row["round"] for row in uneven.records() if "accuracy" in row]
    count = rounds.count(max(rounds))
    assert f"mean of {'4 roles' if count == 4 else f'the {count} of 4 roles that got furthest'};" in out.getvalue()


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
    assert read_summary(stopped.run_dir)["accuracy"] == score.accuracy
    whole = rc.run_sync(fedavg.app(LogisticRegression, "digits", clients=3, rounds=6), seed=1)
    resumed = rc.run_sync(app, resume="last", **options)
    assert count_work(resumed) == count_work(whole)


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

    Loop.__annotations__["worker"] = Worker  # a local class cannot be named in text
    roles = {"a": {"job": rc.RoleSpec(Loop)}, "b": {"worker": rc.RoleSpec(Worker)}}
    nodes, related = dict.fromkeys("ab", rc.NodeSpec()), {"a/job": {"worker": "b/worker"}}
    app = rc.App(name="skips", nodes=nodes, roles=roles, start="a/job.run", relationships=related)
    history = rc.run_sync(rc.with_policy(app, "rerun", snapshot_every=3, backoff_s=0.01), engine="sim")
    assert failed and history.curve("loss") == [(round, 1 / round) for round in range(1, 9)]


@pytest.mark.parametrize(("snapshot_every", "repeated"), [(6, 1), (4, 2)])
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


def test_the_summary_has_the_scores_of_peers_beside_a_monitor_of_the_main_metric():
    monitor = Metric(1.0, RoleId("watch/monitor"), {"round": 1, "fairness": 0.5})
    peers = [Metric(1.0, RoleId(f"p{n}/peer"), {"round": 1, "accuracy": n / 4, "loss": n}) for n in (1, 2)]
    series = Series([monitor, *peers], "fairness")
    assert (series.tested("accuracy"), series.tested("loss")) == (0.375, 1.5)


def test_the_summary_keeps_to_a_server_that_logs_the_main_metric():
    server = Metric(1.0, RoleId("server/judge"), {"round": 1, "auc": 0.7, "loss": 0.9})
    clients = [Metric(1.0, RoleId(f"c{n}/learner"), {"round": 1, "accuracy": 0.99, "loss": 0.01}) for n in (1, 2)]
    series = Series([server, *clients], "auc")
    assert (series.tested("accuracy"), series.tested("loss")) == (None, 0.9)


def test_the_dashboard_counts_peers_and_not_their_records():
    index = CurveIndex()
    for time_s, peer, round in [(1, "a", 1), (2, "a", 2), (3, "b", 1)]:
        for _ in range(2):
            index.add(Metric(time_s, RoleId(f"{peer}/peer"), {"round": round, "loss": 1 / round}))
    assert index.curve("loss", "time", lambda _: None, (0, 1)).y == [1.0]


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
