"""A transform with state sees the gradients of a synchronous step in a fixed order, however fast the workers are."""

from __future__ import annotations

import pytest
import torch

import rolecall as rc
from rolecall.architectures import ps, ssp
from rolecall.learn import ArrayDataset, Objective, Transform
from tests.architectures.conftest import small_net, small_shards

DATA = [ArrayDataset(x, y, 3) for x, y in small_shards()]
SLOW_FIRST = [0.1, 0.2, 0.5, 1]


class Smooth(Transform):
    def on_server(self, change, context):
        context.state["last"] = change = change + context.state.get("last", change * 0) * 0.5
        return change


def run(speeds, rounds=4, engine="sim", saving=None, **options):
    options = {"test": DATA[0], "batch_size": 32, "lr": 0.1, "seed": 1, "transforms": [Smooth()], **options}
    return rc.run_sync(
        ps.app(small_net(), DATA, rounds=rounds, devices=speeds, **options), engine=engine, **saving or {}
    )


def list_pushes(history):
    return [metric.values["pushed"] for metric in history.metrics if "pushed" in metric.values]


@pytest.mark.parametrize(("speeds", "engine"), [(SLOW_FIRST, "sim"), (None, "local")])
def test_the_result_equals_a_serial_loop(speeds, engine):
    net, last = small_net(), 0
    for _ in range(4):
        total = 0
        for x, y in small_shards():
            loss = torch.nn.functional.cross_entropy(net(torch.from_numpy(x)), torch.from_numpy(y))
            last = torch.cat([each.flatten() for each in torch.autograd.grad(loss, list(net.parameters()))]) + last / 2
            total = total + last
        weights = torch.nn.utils.parameters_to_vector(net.parameters()).detach()
        torch.nn.utils.vector_to_parameters(weights - 0.1 * total / 4, net.parameters())
    assert run(speeds, engine=engine).final.distance(rc.Tensors(net.state_dict())) < 1e-6


@pytest.mark.parametrize("options", [{}, {"fraction": 0.75, "upload": "ef(topk(0.5))"}])
def test_a_resumed_run_on_other_devices_has_the_same_result(options, tmp_path):
    run(SLOW_FIRST, 2, saving={"checkpoints": tmp_path}, **options)
    assert run(SLOW_FIRST, saving={"resume": tmp_path}, **options).final == run(SLOW_FIRST[::-1], **options).final


class FailOnce(Objective):
    def on_start(self, net, context):
        if (context.client, context.round) == ("client2", 2):
            raise RuntimeError("a bad batch")


def test_a_failed_worker_is_skipped():
    slow, fast = (run(speeds, objective=FailOnce()) for speeds in (SLOW_FIRST, SLOW_FIRST[::-1]))
    assert slow.final == fast.final and len(list_pushes(slow)) == 15


def test_a_subclass_gets_the_fastest_first_and_a_warning(caplog):
    used = []

    class FirstTwo(ssp.StaleSynchronousServer):
        async def on_update(self, worker, update, staleness):
            if self.jobs_done <= 2:
                used.append(worker.home)
                await super().on_update(worker, update, staleness)

    run(SLOW_FIRST, 1, coordinator=FirstTwo)
    assert used == ["client4", "client3"]
    assert sum("depends on the order of arrival" in text for text in caplog.messages) == 1


class Halve(Transform):
    def on_server(self, change, context):
        return change * 0.5


def test_a_transform_without_state_gets_each_gradient_as_it_arrives():
    assert list_pushes(run(SLOW_FIRST, 1, transforms=[Halve()])) == [f"client{n}/trainer" for n in (4, 3, 2, 1)]


class Spoil(Transform):
    def on_client(self, change, context):
        return change if context.client == "client1" or context.round == 1 else change * float("nan")


def test_invalid_gradients_cost_the_quorum_without_a_wait_for_the_slowest():
    with pytest.raises(rc.errors.ApplicationFailed, match="QuorumMissed") as failed:
        run([1e-4, 1, 1, 1], transforms=[Spoil(), Smooth()])
    one_round_s = run([1e-4, 1, 1, 1], 1).metrics[-1].time_s
    assert failed.value.history.metrics[-1].time_s < 1.5 * one_round_s
