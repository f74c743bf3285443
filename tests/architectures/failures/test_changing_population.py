"""What depends on the number of clients, when nodes join later or are lost."""

from __future__ import annotations

import asyncio

import anyio
import pytest
import torch
from msgspec import structs
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import allreduce, ditto, dpsgd, easgd, fedavg, feddyn, prsgd
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import LogisticRegression, TorchModel
from rolecall.learn.privacy import CentralDP


def build(builder, **options):
    return builder.app(LogisticRegression, "digits", **{"seed": 1, "devices": "edge"} | options)


def with_later(app, *nodes):
    app = rc.expand(app)
    return structs.replace(app, nodes=app.nodes | {n: structs.replace(app.nodes[n], join="later") for n in nodes})


def joining(node, round):
    def control(handle):
        is_due = anyio.Event()
        handle.observers.append(lambda record: getattr(record, "values", {}).get("round") == round and is_due.set())

        async def join():
            await is_due.wait()
            await handle.join(node)

        handle.tasks.append(join)

    return control


@pytest.mark.sample(2)
@pytest.mark.parametrize(("builder", "options"), [(dpsgd, {}), (prsgd, {"local_steps": 1})])
def test_last_checkpoint_is_saved_after_a_peer_has_joined(builder, options, tmp_path):
    app = with_later(build(builder, clients=4, rounds=30, test_every=1, **options), "node4")
    history = rc.run_sync(app, engine="sim", on_control=joining("node4", 4), checkpoints=tmp_path)
    assert any("caught_up" in metric.values for metric in history.metrics)
    assert rc.Tensors.load(tmp_path / "model.safetensors").distance(history.final) == 0
    resumed = rc.run_sync(build(builder, clients=4, rounds=31, **options), engine="sim", resume=tmp_path)
    assert resumed.resumed_round == 30


def test_resumed_run_names_the_saved_nodes_that_have_yet_to_join(tmp_path, caplog):
    def run(rounds, **given):
        app = with_later(build(ditto, clients=4, rounds=rounds), "client2", "client3")
        return rc.run_sync(app, engine="sim", checkpoints=tmp_path, **given)

    run(3, on_control=joining("client2", 1))
    run(4, resume="last")
    assert "the checkpoint has roles of client2, which take no part until they join again" in caplog.text


def test_resume_with_fewer_clients_says_how_to_continue(tmp_path):
    rc.run_sync(build(fedavg, clients=4, rounds=1), engine="sim", checkpoints=tmp_path)
    with pytest.raises(ConfigError, match=r"client4/trainer, which the application lacks.*join: later"):
        rc.run_sync(build(fedavg, clients=3, rounds=2), engine="sim", resume=tmp_path)
    history = rc.run_sync(with_later(build(fedavg, clients=4, rounds=2), "client4"), engine="sim", resume=tmp_path)
    assert history.curve("clients") == [(1, 4), (2, 3)]


def test_feddyn_averages_over_all_clients_that_have_trained(tmp_path):
    def add_one(net, loader, context):
        optimizer = torch.optim.SGD(net.parameters(), lr=0.0)
        net(torch.ones(1, 1)).sum().backward()
        optimizer.step()
        net.weight.data += 1

    def run(rounds, *absent):
        model = TorchModel(torch.nn.Linear(1, 1, bias=False), loss="mse", train=add_one)
        data = [TensorDataset(torch.ones(8, 1), torch.ones(8, 1))] * 4
        app = with_later(feddyn.app(model, data, test=data[0], rounds=rounds, seed=1), *absent)
        return rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last").final.flat[0]

    first, second = run(1, "client3", "client4"), run(2, "client1", "client2")
    assert second - first == pytest.approx(1 + 1)  # the mean change, and the mean of the four clients' sums


def run_with_a_loss(**options):
    async def main():
        async with rc.simulation(build(fedavg, clients=20, rounds=6, deadline_s=5, **options)) as sim:
            await sim.until(lambda: any("accuracy" in metric.values for metric in sim.metrics))
            sim.at(sim.time_s).crash("client2", how="reset")
            return await sim.finished()

    return rc.simulate(main, seed=1)


def test_lost_client_stays_in_the_simulated_population():
    def run(**population):
        privacy = CentralDP(noise_multiplier=1.0, noise_cohort=20, noise_seed=1, **population)
        return run_with_a_loss(fraction=0.25, privacy=privacy)

    found, expected = run(), run(population=20)
    assert found.lost_nodes and found.final.distance(expected.final) == 0
    assert found.last("simulated_epsilon") == expected.last("simulated_epsilon")


def test_samples_that_become_too_small_for_a_secure_sum_are_blamed_on_the_loss():
    with pytest.raises(ApplicationFailed, match="sample of the 19 clients that are present"):
        run_with_a_loss(fraction=0.7, secure="secagg", privacy=CentralDP(noise_multiplier=1.0))


def test_center_waits_for_its_first_worker():
    def control(handle):
        async def join():
            await anyio.sleep(5)
            await handle.join("node1")

        handle.tasks.append(join)

    app = with_later(build(easgd, clients=2, rounds=8, tau=2, test_every=1), "node1", "node2")
    history = rc.run_sync(app, engine="sim", on_control=control)
    assert [m.values["round"] for m in history.metrics if "trained" in m.values and m.role.home == "node1"] == [
        *range(1, 9)
    ]


class LateReturner(allreduce.AllReduceWorker):
    """Ends with the state of an earlier round, as a worker does that is restarted after the last step."""

    async def finish_round(self, params):
        await super().finish_round(params)
        if self.state.round == 2:
            self.early = params
        if self.state.round == 6 and self.id.home != "node3":
            self.state.round, self.state.params = 2, self.early


@pytest.mark.sample(2)
@pytest.mark.parametrize("kind", ["ring", "tree"])
def test_allreduce_workers_that_are_behind_in_a_checkpoint_download_the_model(kind, tmp_path):
    def run(rounds, trainer=None, **options):
        app = build(allreduce, clients=3, rounds=rounds, kind=kind, trainer=trainer)
        return rc.run_sync(app, engine="sim", **options)

    run(6, LateReturner, checkpoints=tmp_path)
    resumed, whole = run(9, resume=tmp_path), run(9)
    assert [model.distance(whole.final) for model in resumed.models.values()] == [0, 0, 0]


class Brief(rc.Role):
    async def main(self):
        self.log(begun=True)
        await anyio.sleep(0.1)


class NeverReady(rc.Role):
    async def setup(self):
        await anyio.sleep_forever()


async def test_a_join_does_not_outlive_the_run():
    handles, joins = [], []

    def join(record):
        if "begun" in getattr(record, "values", {}):
            joins.append(asyncio.ensure_future(handles[0].join("late")))

    nodes = {"first": rc.NodeSpec(), "late": rc.NodeSpec(join="later")}
    roles = {"first": {"brief": rc.RoleSpec(Brief)}, "late": {"slow": rc.RoleSpec(NeverReady)}}
    await rc.run(rc.App(name="brief", nodes=nodes, roles=roles), on_control=handles.append, observers=[join])
    for wait in (lambda: joins[0], lambda: handles[0].join("late")):
        with anyio.fail_after(60), pytest.raises(rc.errors.LifecycleError, match="the run has ended"):
            await wait()


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_join_in_a_task_of_the_handle_ends_with_the_run(engine):
    def control(handle):
        handle.tasks.append(lambda: handle.join("late"))

    nodes = {"first": rc.NodeSpec(), "late": rc.NodeSpec(join="later")}
    roles = {"first": {"brief": rc.RoleSpec(Brief)}, "late": {"slow": rc.RoleSpec(NeverReady)}}
    assert rc.run_sync(rc.App(name="brief", nodes=nodes, roles=roles), engine=engine, on_control=control).status == "ok"
