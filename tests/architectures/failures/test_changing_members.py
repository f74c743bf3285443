"""Selectors, clocks, tiers and early stopping when clients fail or return, or a run resumes with other settings."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedat, fedavg, fedbuff, ps
from rolecall.architectures.base import ClientSelector, LossSelector
from rolecall.errors import ApplicationFailed
from rolecall.learn import ArrayDataset, EarlyStopping, Median, TorchModel, Transform

X = np.random.default_rng(0).standard_normal((20, 3)).astype("f")


def make_sites(shifts=(0, 1, 2, 3, 4, 20)):
    return [ArrayDataset(X, X.sum(1, keepdims=True) + shift) for shift in shifts]


def make_net():
    torch.manual_seed(0)
    return torch.nn.Linear(3, 1)


def build(builder, sites=None, **options):
    sites = sites or make_sites()
    return builder.app(TorchModel(make_net(), loss="mse"), sites, **{"test": sites[0], "seed": 1, "lr": 0.05} | options)


def with_late_client(app):
    spec = app.nodes["client[1-6]"]
    nodes = {"server": app.nodes["server"], "client[1-5]": spec, "client6": structs.replace(spec, join="later")}
    return structs.replace(app, nodes=nodes)


def list_rounds(history, role):
    return [each.values["round"] for each in history.metrics if each.role == role and "trained" in each.values]


class FailingOnce(fedavg.Trainer):
    async def fitted(self, params, step, seed):
        if (self.id.home, self.round) == ("client6", 40):
            raise OSError("the disk has failed")
        return await super().fitted(params, step, seed)


class Failing(Transform):
    rounds: tuple = ()
    spared: tuple = ()

    def on_client(self, change, context):
        return change * np.nan if context.round in self.rounds and context.client not in self.spared else change


def test_loss_selector_ranks_more_clients_than_a_default_queue_holds():
    shifts = [5 + number * 37 % 200 for number in range(200)]
    app = build(fedavg, make_sites(shifts), rounds=3, fraction=0.5, selector=LossSelector, lr=1e-6)
    history = rc.run_sync(app, engine="sim")
    chosen = [shift for number, shift in enumerate(shifts, 1) if 3 in list_rounds(history, f"client{number}/trainer")]
    assert sorted(chosen) == sorted(shifts)[100:]


@pytest.mark.parametrize("how", ["restarts", "joins late"])
def test_loss_selector_hears_a_client_that_arrives_during_the_run(how):
    app = build(fedavg, rounds=30, fraction=1 / 3, selector=LossSelector, devices="edge")

    async def main():
        given = app if how == "restarts" else with_late_client(app)
        async with rc.simulation(given, heartbeat_timeout_s=1, on_failure="rerun") as sim:
            await sim.until(lambda: any(each.values.get("round") == 4 for each in sim.metrics))
            if how == "restarts":
                sim.at(sim.time_s).crash("client6", how="reset", for_s=0.1)
            else:
                await sim.join("client6")
            return await sim.finished()

    assert list_rounds(rc.simulate(main, threads="inline"), "client6/trainer")[-5:] == [26, 27, 28, 29, 30]


def test_loss_selector_retries_a_client_after_the_losses_have_levelled_off():
    app = build(fedavg, rounds=60, fraction=1 / 3, selector=LossSelector, trainer=FailingOnce)
    assert list_rounds(rc.run_sync(app, engine="sim"), "client6/trainer")[-15:] == list(range(46, 61))


@pytest.mark.parametrize(
    ("answer", "text"),
    [(["client1/trainer", "client2"], "'client2', which is not a client"), (["client1/trainer"] * 2, "a client twice")],
)
def test_answer_of_a_selector_that_cannot_be_followed_is_reported(answer, text, caplog):
    class Mine(ClientSelector):
        @rc.service
        async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
            return answer

    assert rc.run_sync(build(fedavg, rounds=3, selector=Mine)).last("clients") == 1
    assert caplog.text.count(text) == 1


@pytest.mark.sample(2)
@pytest.mark.parametrize("saved", [1, 30])
def test_ps_is_synchronous_after_a_resume_without_sampling(saved, tmp_path):
    before = rc.run_sync(build(ps, rounds=saved, fraction=0.5, lr=0.001), engine="sim", checkpoints=tmp_path).final
    after = rc.run_sync(build(ps, rounds=saved + 3), engine="sim", checkpoints=tmp_path, resume="last").final
    net = make_net()
    net.load_state_dict(before.torch())
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    for _ in range(3):
        optimizer.zero_grad()
        (sum((net(torch.tensor(X)) - torch.tensor(site.y)).square().mean() for site in make_sites()) / 6).backward()
        optimizer.step()
    torch.testing.assert_close(after.torch(), dict(net.state_dict()))


def test_worker_that_joins_a_resumed_run_starts_at_the_slowest_clock(tmp_path):
    rc.run_sync(build(ps, rounds=2, devices="edge"), engine="sim", checkpoints=tmp_path)

    class Inviting(ps.StaleSynchronousServer):
        async def after_round(self, round, params):
            if round == 10:
                await handles[0].join("client6")
            await super().after_round(round, params)

    handles, app = [], with_late_client(build(ps, rounds=14, devices="edge", coordinator=Inviting))
    history = rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last", on_control=handles.append)
    pushes = [each.values for each in history.metrics if "pushed" in each.values]
    assert len({each["pushed"] for each in pushes if each["round"] == 14}) == 6
    assert all(each["clock"] == each["round"] - 1 for each in pushes)


def test_fedat_forms_fewer_tiers_if_too_few_clients_are_left_for_the_rule(caplog):
    class Broken(Transform):
        def on_client(self, change, context):
            return change * np.nan if context.client == "client2" else change

    history = rc.run_sync(build(fedat, rounds=3, tiers=2, rule=Median(), transforms=[Broken()]), engine="sim")
    assert {tier for _, tier in history.curve("merged_tier")} == {1}
    assert "5 clients are too few for 2 tiers with this rule" in caplog.text


def test_fedbuff_resumes_with_distinct_and_every_client_in_its_buffer(tmp_path):
    class Dying(fedbuff.FedBuffServer):
        async def after_round(self, round, params):
            if round == 2 and not self.distinct:
                raise OSError("the server has failed")
            await super().after_round(round, params)

    options = {"rounds": 3, "devices": "edge", "coordinator": Dying}
    with pytest.raises(ApplicationFailed):
        rc.run_sync(build(fedbuff, **options), engine="sim", checkpoints=tmp_path, checkpoint_every=1)
    resumed = rc.run_sync(build(fedbuff, distinct=True, **options), engine="sim", checkpoints=tmp_path, resume="last")
    assert resumed.curve("loss")[-1][0] == 3


@pytest.mark.parametrize("builder", [fedavg, ps])
def test_round_that_a_rule_skips_uses_no_patience(builder):
    failing = Failing((2, 3, 4, 5), ("client1",))
    stopping = EarlyStopping(3, "loss", min_delta=100)
    app = build(builder, rounds=20, quorum=0, rule=Median(), early_stopping=stopping, transforms=[failing])
    history = rc.run_sync(app, engine="sim")
    skipped = {each.values["round"] for each in history.metrics if "skipped" in each.values}
    assert skipped and history.curve("loss")[-1][0] == 4 + len(skipped)


def test_skipped_round_after_a_resume_uses_no_patience(tmp_path):
    def run(rounds, **options):
        stopping, failing = EarlyStopping(3, "loss", min_delta=100), Failing((2, 3, 5, 6, 7))
        app = build(fedavg, rounds=rounds, quorum=0, early_stopping=stopping, transforms=[failing])
        return rc.run_sync(app, engine="sim", **options).curve("loss")[-1]

    run(5, checkpoints=tmp_path)
    assert run(40, checkpoints=tmp_path, resume="last") == run(40)


def test_fedat_does_not_fall_back_to_the_model_of_a_tier_that_returns():
    class Advancing(Transform):
        def on_client(self, change, context):
            return change.like(np.ones(change.size))

        def on_result(self, change, context):
            positions.append(positions[-1] + float(change.flat[0]))
            return change

    positions = [0.0]
    options = {"tiers": 2, "devices": [1, 1, 0.4, 0.15], "rounds": 120, "deadline_s": 1, "transforms": [Advancing()]}
    app = rc.with_policy(build(fedat, make_sites(range(4)), **options), "rerun")

    async def main():
        async with rc.simulation(app, heartbeat_timeout_s=30) as sim:
            for node in "client3", "client4":
                sim.at(2).crash(node, how="reset", for_s=3)
            return await sim.finished()

    history = rc.simulate(main, seed=1)
    assert max(each.time_s for each in history.metrics if each.values.get("merged_tier") == 2) > 6
    assert max(np.maximum.accumulate(positions) - positions) < max(positions) / 5
