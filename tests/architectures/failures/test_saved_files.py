"""The files of a run without a server agree with its history after a stop, an error or a restart."""

from __future__ import annotations

import json

import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import (
    adpsgd,
    allreduce,
    dedloc,
    dpsgd,
    easgd,
    edgegossip,
    fedavg,
    gossip,
    moshpit,
    rna,
    wagma,
)
from rolecall.engines.conductor.run_state import RunState
from rolecall.engines.node.saved_states import read_snapshot
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.engines.recovery.checkpoints import Checkpoints, checkpoints_for
from rolecall.learn import EarlyStopping, LogisticRegression, Transform, load


def build(builder, **options):
    given = {"clients": 4, "rounds": 10, "seed": 1, "devices": "edge", "test_every": 1} | options
    return builder.app(LogisticRegression, "digits", **given)


def fail_once(round, nodes=("node3",)):
    """Return a transform that raises on each of some nodes, the first time that it reaches a round."""
    pending = set(nodes)

    class Failing(Transform):
        def on_client(self, change, context):
            if context.client in pending and context.round == round:
                pending.remove(context.client)
                raise RuntimeError("once")
            return change

    return Failing()


def list_tests(history, node):
    found = [each.values for each in history.metrics if each.role.home == node and "accuracy" in each.values]
    return [(values["round"], values["accuracy"]) for values in found]


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [gossip, edgegossip, adpsgd])
def test_stopped_asynchronous_peers_save_their_final_model_and_all_tests(builder, tmp_path):
    def control(handle):
        handle.observers.append(lambda record: getattr(record, "values", {}).get("round") == 4 and handle.stop.set())

    stopped = rc.run_sync(build(builder, rounds=6), engine="sim", checkpoints=tmp_path, on_control=control)
    assert stopped.status == "stopped"
    assert rc.Tensors.load(tmp_path / "model.safetensors").distance(stopped.final) == 0
    resumed = rc.run_sync(build(builder, rounds=6), engine="sim", resume=tmp_path)
    for node in "node1", "node2", "node3", "node4":
        assert [round for round, _ in list_tests(resumed, node)] == [1, 2, 3, 4, 5, 6]


def watch_saved_rounds(directory, seen):
    def control(handle):
        def note(record):
            if "accuracy" in getattr(record, "values", ()) and (file := directory / "model.safetensors").exists():
                seen.add(rc.Tensors.load(file).digest())

        handle.observers.append(note)

    return control


def test_checkpoints_continue_after_every_peer_has_restarted(tmp_path):
    transforms, seen = [fail_once(5, ["node1", "node2", "node3"])], set()
    app = rc.with_policy(build(dpsgd, clients=3, rounds=20, transforms=transforms), "rerun")
    control = watch_saved_rounds(tmp_path, seen)
    history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=4, on_control=control)
    assert len(history.failures) == 3 and len(seen) > 2


def test_stop_saves_asynchronous_peers_before_it_waits_for_a_slow_one(tmp_path):
    saved_at_tests = []

    def control(handle):
        def note(record):
            if "accuracy" in getattr(record, "values", ()):
                saved_at_tests.append((record.role.home, (tmp_path / "model.safetensors").exists()))
                handle.stop.set()

        handle.observers.append(note)

    app = build(gossip, devices=[1, 1, 1, 0.02])
    rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=100, on_control=control)
    assert saved_at_tests[-1] == ("node4", True)


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [gossip, adpsgd])
def test_rounds_that_a_lost_peer_repeats_after_a_resume_are_recorded_once(builder, tmp_path):
    transforms = [fail_once(5)]
    app = rc.with_policy(build(builder, transforms=transforms), "continue")
    assert rc.run_sync(app, engine="sim", checkpoints=tmp_path).failures
    resumed = rc.run_sync(build(builder, rounds=12, transforms=transforms), engine="sim", resume=tmp_path)
    rounds = [round for round, _ in list_tests(resumed, "node3")]
    assert rounds == sorted(set(rounds)) and rounds[-1] == 12


def test_repeated_step_of_allreduce_is_not_a_round_of_its_checkpoints(tmp_path):
    app = build(allreduce, deadline_s=5, transforms=[fail_once(5)])
    history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=1)
    assert history.last("left_out") == "node3/worker" and history.best_round > 5
    for name, round in ("best", history.best_round), ("last", 10):
        file = tmp_path / f"{name}-checkpoint.safetensors"
        assert rc.run_sync(app, engine="sim", resume=file, checkpoints=tmp_path / name).resumed_round == round


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [moshpit, rna])
def test_peer_that_returns_after_the_others_have_finished_tests_their_model_as_the_last(builder, caplog):
    app = rc.with_policy(build(builder, deadline_s=5, transforms=[fail_once(5)]), "rerun", backoff_s=5)
    history = rc.run_sync(app, engine="sim")
    returned, stayed = list_tests(history, "node3"), list_tests(history, "node1")
    assert history.failures and returned[-1] == stayed[-1]
    assert set(returned) <= set(stayed)
    assert history.best_round == max(stayed, key=lambda test: test[1])[0]
    assert "lost contact" not in caplog.text


def test_summary_says_that_asynchronous_peers_have_stopped_early(tmp_path):
    app = build(gossip, rounds=30, devices=[0.5, 1, 1, 1], early_stopping=EarlyStopping(patience=3, min_delta=0.9))
    history = rc.run_sync(app, engine="sim", run_dir=tmp_path)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert history.curve("stopped_early")[0][0] < summary["rounds"] and summary["stopped_early"]


def crash_with_checkpoints(app, crashes, directory, monkeypatch, every, fault="crash"):
    """Crash each node in its round, in a simulation that saves checkpoints; return the history and the saved rounds."""
    saved = []

    def make_state(deployed, *args, **options):
        return RunState(deployed, *args, **options, checkpoints=checkpoints_for(deployed, directory, every, None))

    def write(self, checkpoint, *models, original=Checkpoints.write):
        saved.append(checkpoint.round)
        original(self, checkpoint, *models)

    async def main():
        saved.clear()
        async with rc.simulation(app) as sim:
            for node, round in crashes.items():
                await sim.until(lambda round=round: any(m.values.get("round") == round for m in sim.metrics))
                getattr(sim.at(sim.time_s), fault)(node, how="reset" if fault == "crash" else "silence")
            return await sim.finished()

    monkeypatch.setattr("rolecall.testing.harness.RunState", make_state)
    monkeypatch.setattr(Checkpoints, "write", write)
    return rc.simulate(main, seed=1), saved


@pytest.mark.sample(4)
@pytest.mark.parametrize("rounds", [(10, 10, 10), (10, 12, 14)])
@pytest.mark.parametrize("builder", [dpsgd, moshpit, gossip])
def test_checkpoints_continue_after_every_node_has_crashed(builder, rounds, tmp_path, monkeypatch, caplog):
    app = rc.with_policy(build(builder, clients=3, rounds=40), "rerun", backoff_s=0.01)
    crashes = dict(zip(("node1", "node2", "node3"), rounds, strict=True))
    history, saved = crash_with_checkpoints(app, crashes, tmp_path, monkeypatch, every=8)
    assert len(history.lost_nodes) == 3 and "none was saved" not in caplog.text
    assert len(saved) >= 4 if builder is gossip else saved == [8, 16, 24, 32, 40]


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [dpsgd, moshpit])
def test_checkpoints_continue_without_a_lost_peer_which_catches_up_after_a_resume(builder, tmp_path, monkeypatch):
    app = rc.with_policy(build(builder, clients=4, rounds=10), "continue")
    history, saved = crash_with_checkpoints(app, {"node3": 6}, tmp_path, monkeypatch, every=4)
    assert saved == [4, 8, 10]
    assert rc.Tensors.load(tmp_path / "model.safetensors") == history.final
    resumed = rc.run_sync(build(builder, clients=4, rounds=14), engine="sim", resume=tmp_path)
    assert [round for round, _ in list_tests(resumed, "node1")] == list(range(1, 15))
    rounds = [round for round, _ in list_tests(resumed, "node3")]
    assert rounds == sorted(set(rounds)) and rounds[-3:] == [12, 13, 14] and 8 not in rounds


def test_center_that_runs_ahead_after_a_restart_does_not_stall_the_next_checkpoint(tmp_path, monkeypatch):
    app = rc.with_policy(build(easgd, clients=3, rounds=16, tau=8), "rerun", backoff_s=0.01)
    history, saved = crash_with_checkpoints(app, {"center": 1}, tmp_path, monkeypatch, every=2)
    assert history.metrics[-1].time_s < 30 and saved[-4:] == [10, 12, 14, 16]


def test_run_without_any_checkpoint_keeps_the_model_of_an_earlier_run(tmp_path, monkeypatch, caplog):
    earlier = rc.run_sync(build(dpsgd, clients=3, rounds=1), engine="sim", checkpoints=tmp_path)

    def refuse(*args):
        raise rc.errors.DataError(tmp_path, "cannot be written")

    monkeypatch.setattr(Checkpoints, "write", refuse)
    rc.run_sync(build(dpsgd, clients=3, rounds=2), engine="sim", checkpoints=tmp_path)
    assert rc.Tensors.load(tmp_path / "model.safetensors") == earlier.final
    assert "the final model cannot be written" in caplog.text and "those of an earlier run" in caplog.text


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("builder", "node"), [(dpsgd, "node1"), (gossip, "node1"), (allreduce, "node1"), (easgd, "center")]
)
def test_best_model_survives_a_crash_of_its_node(builder, node):
    def lr(round):
        return 0.3 if round <= 8 else 300.0

    app = rc.with_policy(build(builder, clients=3, rounds=20, lr=lr, main_metric="loss"), "rerun", backoff_s=0.01)

    async def main():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: any(m.values.get("round") == 15 and m.role.home == node for m in sim.metrics))
            sim.at(sim.time_s).crash(node, how="reset")
            return await sim.finished()

    history, undisturbed = rc.simulate(main, seed=1), rc.run_sync(app, engine="sim")
    assert history.lost_nodes and history.best_round == undisturbed.best_round < 14
    assert history.best.distance(undisturbed.best) == 0


def test_failure_names_the_round_of_the_saved_model(tmp_path, monkeypatch, caplog):
    with pytest.raises(rc.errors.ApplicationFailed):
        crash_with_checkpoints(build(fedavg, rounds=10), {"server": 7}, tmp_path, monkeypatch, every=4)
    assert "model.safetensors is that of round 4" in caplog.text


def test_center_that_returns_after_the_last_mixing_warns(tmp_path, monkeypatch, caplog):
    app = rc.with_policy(build(easgd, clients=2, rounds=12, tau=2), "rerun", backoff_s=5)
    rc.run_sync(app, engine="sim")
    assert "last mixed" not in caplog.text
    crash_with_checkpoints(app, {"center": 7}, tmp_path, monkeypatch, every=100)
    assert "its model was last mixed in round 6 of 12" in caplog.text


def test_center_saves_no_rounds_that_no_worker_has_trained(tmp_path):
    transforms = [fail_once(6, ["node1", "node2"])]
    app = build(easgd, clients=2, rounds=20, tau=2, transforms=transforms)
    with pytest.raises(rc.errors.ApplicationFailed):
        rc.run_sync(app, engine="sim", checkpoints=tmp_path, checkpoint_every=4)
    assert rc.run_sync(app, engine="sim", resume=tmp_path).resumed_round == 4


@pytest.mark.sample(3)
@pytest.mark.parametrize("builder", [dpsgd, wagma, rna])
def test_peers_catch_up_in_a_resumed_run_without_further_rounds(builder, tmp_path, monkeypatch, caplog):
    app, crashes = rc.with_policy(build(builder, clients=4, rounds=12), "continue"), {"node1": 6, "node2": 6}
    history, _ = crash_with_checkpoints(app, crashes, tmp_path, monkeypatch, every=4)
    caplog.clear()
    resumed = rc.run_sync(app, engine="sim", resume=tmp_path)
    assert {state.round for role, state in resumed.states.items() if role.endswith("/worker")} == {12}
    assert resumed.final in [state.params for role, state in history.states.items() if role.endswith("/worker")]
    assert rc.Tensors.load(tmp_path / "model.safetensors") == resumed.final and "dead letter" not in caplog.text


def test_stop_while_a_lagging_peer_joins_keeps_its_state(tmp_path, monkeypatch):
    app = rc.with_policy(build(dpsgd, clients=4, rounds=12, network="wan"), "continue")
    crash_with_checkpoints(app, {"node1": 6}, tmp_path, monkeypatch, every=4)

    def control(handle):
        async def stop():
            handle.stop.set()

        handle.tasks.append(stop)

    rc.run_sync(app, engine="sim", resume=tmp_path, on_control=control)
    saved = read_checkpoint(tmp_path / "last-checkpoint.safetensors").roles["node1/worker"]
    assert read_snapshot(saved, "node1/worker", dpsgd.DPSGDNode).state.round >= 4


def test_lost_peer_that_cannot_catch_up_keeps_the_last_complete_checkpoint(tmp_path, monkeypatch):
    app = rc.with_policy(build(wagma, clients=4, rounds=12), "continue")
    related = {key: {k: v for k, v in of.items() if k != "peer_replicas"} for key, of in app.relationships.items()}
    app = structs.replace(app, relationships=related)
    history, saved = crash_with_checkpoints(app, {"node3": 6}, tmp_path, monkeypatch, every=4)
    assert saved == [4] and rc.Tensors.load(tmp_path / "model.safetensors") == history.final
    assert rc.run_sync(app, engine="sim", resume=tmp_path).resumed_round == 4


@pytest.mark.sample(4)
@pytest.mark.parametrize("network", ["lan", "wan"])
@pytest.mark.parametrize("lost", [(), ("node2", "node3")])
def test_moshpit_peers_that_are_behind_do_not_hold_each_other_back(lost, network, tmp_path, monkeypatch):
    def make(clients):
        return rc.with_policy(build(moshpit, clients=clients, rounds=8, network=network), "continue")

    history, _ = crash_with_checkpoints(make(4), dict.fromkeys(lost, 3), tmp_path, monkeypatch, every=2)
    resumed = rc.run_sync(make(4 if lost else 7), engine="sim", resume=tmp_path)
    assert resumed.final == history.final and resumed.last("left_out") == history.last("left_out")
    assert resumed.metrics[-1].time_s < history.metrics[-1].time_s + 10


def test_workers_that_are_rolled_back_count_the_repeated_step_once(caplog):
    app = rc.with_policy(build(allreduce, devices=[0.1, 1, 1, 1]), "rerun", backoff_s=0.01)

    async def main():
        async with rc.simulation(app) as sim:
            await sim.until(lambda: any(each.values.get("round") == 4 for each in sim.metrics))
            sim.at(sim.time_s + 1).crash("node1", how="reset")  # only node1 still computes its gradient
            return await sim.finished()

    def list_samples(history):
        return sorted(
            (m.role, m.values["round"], m.values["trained"]) for m in history.metrics if "trained" in m.values
        )

    crashed = rc.simulate(main, seed=1)
    assert crashed.lost_nodes and list_samples(crashed) == list_samples(rc.run_sync(app, engine="sim", seed=1))
    assert "not rolled back" not in caplog.text


def score(params):
    return LogisticRegression().evaluate(params, load("digits", "test")).accuracy


@pytest.mark.sample(4)
@pytest.mark.parametrize("rounds", [60, 70])
@pytest.mark.parametrize("builder", [gossip, adpsgd, edgegossip])
def test_asynchronous_peer_that_was_lost_catches_up_after_a_resume(builder, rounds, tmp_path, monkeypatch):
    app = rc.with_policy(build(builder, rounds=60), "continue")
    first, _ = crash_with_checkpoints(app, {"node1": 6}, tmp_path, monkeypatch, every=4)
    resumed = rc.run_sync(build(builder, rounds=rounds), engine="sim", resume=tmp_path)
    assert resumed.last("caught_up", "node1/worker") >= 60
    assert not [round for round, _ in list_tests(resumed, "node1") if 10 < round < 60]
    assert score(resumed.final) > score(first.final) - 0.03


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [dedloc, rna])
def test_peer_that_has_trained_alone_rejoins_the_group_after_a_resume(builder, tmp_path, monkeypatch):
    app = build(builder, rounds=12, deadline_s=1.0)
    first, _ = crash_with_checkpoints(app, {"node1": 2}, tmp_path, monkeypatch, every=None, fault="isolate")
    assert first.states["node1/worker"].is_cut_off and first.models["node1/worker"] != first.final
    resumed = rc.run_sync(build(builder, rounds=20), engine="sim", resume=tmp_path)
    assert [model.distance(resumed.final) for model in resumed.models.values()] == [0] * 4


def test_secure_peer_that_skips_to_the_end_does_not_provide_the_result(tmp_path, monkeypatch):
    app = rc.with_policy(build(dpsgd, clients=5, rounds=20, secure="secagg"), "continue")
    first, _ = crash_with_checkpoints(app, {"node1": 6}, tmp_path, monkeypatch, every=4)
    resumed = rc.run_sync(app, engine="sim", resume=tmp_path)
    assert resumed.states["node1/worker"].round == 20
    assert resumed.final == first.final == rc.Tensors.load(tmp_path / "model.safetensors")
