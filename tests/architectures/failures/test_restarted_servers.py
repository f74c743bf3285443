"""Parameter servers and their workers that are restarted from a snapshot, or resumed after a failure."""

from __future__ import annotations

from collections import Counter

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import asp, ebsp, fedasync, fedat, fedbuff, hermes, ps
from rolecall.errors import ApplicationFailed
from rolecall.learn import LogisticRegression, Median, Transform
from rolecall.observe.run_directory import read_metrics


def build(builder, **options):
    return builder.app(LogisticRegression, "digits", **{"clients": 4, "seed": 1, "devices": "edge"} | options)


def run(app, directory, resume="last"):
    return rc.run_sync(app, engine="sim", checkpoints=directory, resume=resume)


def count_pushes(history, after=0):
    values = [metric.values for metric in history.metrics]
    return Counter(rc.RoleId(each["pushed"]).home for each in values if "pushed" in each and each["round"] > after)


class Broken(Transform):
    client: str | None = None
    until: int = 100

    def on_client(self, change, context):
        if context.client == self.client and 1 < context.round <= self.until:
            raise OSError("the disk is not mounted")
        return change


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [ps, asp, fedasync])
def test_run_that_missed_its_quorum_resumes_once_the_client_is_repaired(builder, tmp_path):
    with pytest.raises(ApplicationFailed, match="not mounted"):
        run(build(builder, rounds=4, quorum=1.0, transforms=[Broken("client2")]), tmp_path)
    history = run(build(builder, rounds=4, quorum=1.0, transforms=[Broken()]), tmp_path, "failed")
    assert history.curve("loss")[-1][0] == 4


def test_resumed_run_keeps_an_exclusion_and_says_when_it_ends(tmp_path, caplog):
    transforms = [Broken("client2", until=10)]
    run(build(ps, rounds=10, transforms=transforms), tmp_path)
    history = run(build(ps, rounds=18, transforms=transforms), tmp_path)
    assert "client2/trainer is excluded until round 17" in caplog.text
    assert count_pushes(history, after=10)["client2"] == 2
    assert history.digest == rc.run_sync(build(ps, rounds=18, transforms=transforms), engine="sim").digest


def make_counter(fails_at):
    """Return a transform with which each push adds 1 to every weight, and one step of the server fails."""
    steps = []

    class Counting(Transform):
        def on_client(self, change, context):
            return change.like(np.ones(change.size, np.float32))

        def on_result(self, change, context):
            steps.append(context.round)
            if len(steps) == fails_at:
                raise RuntimeError("the server fails once")
            return change

    return Counting()


def test_step_that_fails_keeps_the_buffer(tmp_path):
    options = {"buffer_size": 10, "server_lr": 10.0, "discount": "constant", "local_steps": 1}
    app = build(fedbuff, rounds=5, transforms=[make_counter(fails_at=1)], **options)
    with pytest.raises(ApplicationFailed, match="fails once"):
        run(app, tmp_path)
    final = run(app, tmp_path, "failed").final.flat  # the initial weights are small
    assert final.mean() == pytest.approx(20 + 2, abs=0.1)  # the failed round had two pushes


def test_run_directory_has_the_numbers_of_the_repeated_rounds(tmp_path):
    app = build(asp, clients=8, devices=[1, 0.7, 0.4, 0.1], rounds=5, transforms=[make_counter(fails_at=23)])
    history = rc.run_sync(rc.with_policy(app, "rerun", snapshot_every=4), engine="sim", run_dir=tmp_path)
    assert len(history.failures) == 1
    assert [each.values for each in read_metrics(tmp_path)] == [each.values for each in history.metrics]


def test_ebsp_follows_a_lower_lookahead_at_once(tmp_path):
    run(build(ebsp, devices=[0.3, 0.2, 0.13, 0.1], rounds=2, lookahead=15), tmp_path)
    history = run(build(ebsp, devices=[0.3, 0.2, 0.13, 0.1], rounds=6, lookahead=1), tmp_path)
    pushes = count_pushes(history, after=2).values()
    assert len(pushes) == 4 and max(pushes) - min(pushes) <= 1


def test_fedat_forms_new_tiers_for_a_rule_that_needs_larger_ones(tmp_path):
    run(build(fedat, tiers=4, local_steps=1, rounds=3), tmp_path)
    history = run(build(fedat, clients=12, tiers=4, local_steps=1, rounds=6, rule=Median()), tmp_path)
    tiers = {each.values["client"]: each.values["tier"] for each in history.metrics if "tier" in each.values}
    assert Counter(tiers.values()) == {1: 3, 2: 3, 3: 3, 4: 3}


def test_hermes_does_not_add_a_push_to_a_model_that_the_restarted_worker_has_forgotten(caplog):
    sent, pulled_in, errors, due = {}, {}, [], []

    class Worker(hermes.HermesWorker):
        async def compute_push(self, params, job):
            if job.pull and job.clock:
                pulled_in[self.id] = job.round
            sent[self.id] = await super().compute_push(params, job)
            return sent[self.id]

    class Server(hermes.HermesServer):
        async def on_update(self, worker, update, staleness):
            if update.values:
                errors.append(update.values.distance(sent[worker].values))
            elif pulled_in.get(worker) == self.state.round + 1 and not self.is_round_over():
                due.append(worker)  # it has pulled since its snapshot
            await super().on_update(worker, update, staleness)

    async def main():
        options = {"fraction": 0.25, "devices": [0.02], "rounds": 16, "lr": 0.3, "shard_size": 100}
        app = build(hermes, allocation=False, quorum=1.0, coordinator=Server, trainer=Worker, **options)
        async with rc.simulation(rc.with_policy(app, "rerun")) as sim:
            while not (due and due[0] in sim.role("server/coordinator").clocks.idle):
                due.clear()
                await sim.until(lambda: bool(due), 2000)
                await anyio.sleep(0.01)
            sim.at(sim.time_s).crash(due[0].home, how="reset")
            return await sim.finished()

    history = rc.simulate(main, seed=1)
    assert max(errors) < 0.01
    assert history.last("left_out") is None and "after a restart" in caplog.text
