"""User code whose results would depend on the engine gives the same everywhere, or gets a warning."""

from __future__ import annotations

import copy
import random

import msgspec
import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import LogisticRegression, Transform


class Holder(rc.Role):
    net = rc.element()

    async def main(self):
        pass


@pytest.mark.parametrize(
    ("net", "options", "warnings"),
    [
        (torch.nn.Linear(1, 1), {}, 1),
        (torch.nn.Linear(1, 1), {"initialize": copy.deepcopy}, 0),
        (torch.nn.Linear(1, 1).requires_grad_(False), {}, 0),
        (torch.nn.Linear(1, 1).eval(), {}, 0),
    ],
    ids=["shared", "copied", "frozen", "teacher"],
)
def test_warning_for_one_trainable_module_in_several_roles(net, options, warnings, caplog):
    holder = rc.RoleSpec(Holder, elements={"net": rc.ElementSpec(value=net, **options)})
    rc.run_sync(rc.App(name="x", nodes={"c[1-3]": rc.NodeSpec()}, roles={"c*": {"holder": holder}}))
    assert caplog.text.count("is the same Linear") == warnings


class Noise(Transform):
    def on_client(self, change, context):
        return change * float(torch.rand(1))


class SeededNoise(Transform):
    def on_client(self, change, context):
        return change * context.rng.random()


def pick_one(updates):
    return updates[np.random.randint(len(updates))].params


class Jitter:
    def step(self, params, mean, state):
        return mean * random.random(), state


@pytest.mark.sample(6)
@pytest.mark.parametrize("engine", ["local", "sim"])
@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"transforms": [Noise()]}, "Noise"),
        ({"rule": pick_one}, "pick_one"),
        ({"optimizer": Jitter()}, "Jitter"),
        ({"transforms": [SeededNoise()]}, None),
    ],
    ids=["transform", "rule", "optimizer", "seeded"],
)
def test_warning_for_a_part_that_uses_a_global_generator(options, named, engine, caplog):
    forget_warnings()
    net = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Dropout(), torch.nn.Linear(64, 10))
    rc.run_sync(fedavg.app(net, "digits", clients=3, rounds=3, **options), engine=engine, seed=1)
    found = [each.message for each in caplog.records if "has used the global generator" in each.message]
    assert [text.partition(",")[0] for text in found] == ([named] if named else [])


class Measuring(fedavg.Trainer):
    async def fitted(self, params, step, seed):
        update = await super().fitted(params, step, seed)
        metrics = {"drift": np.linalg.norm(update.params.flat - params.flat), "half": torch.tensor(0.5)}
        return msgspec.structs.replace(update, loss=torch.tensor(update.loss), metrics=metrics)


def by_drift(updates):
    return rc.Tensors.mean([each.params for each in updates], [1 / each.metrics["drift"] for each in updates])


def test_tensors_and_numpy_numbers_in_an_update_become_floats():
    app = fedavg.app(LogisticRegression, "digits", clients=4, rounds=3, trainer=Measuring, rule=by_drift)
    local, simulated = (rc.run_sync(app, engine=engine, seed=1) for engine in ("local", "sim"))
    assert local.digest == simulated.digest
    assert simulated.last("train_half") == 0.5


@pytest.mark.parametrize("node", ["node1", "node2", "node3", "node4"])
def test_all_neighbours_learn_of_a_visible_crash_at_once_as_from_a_conductor(node):
    app = dpsgd.app(LogisticRegression, "digits", clients=4, rounds=8, seed=0, devices="edge", network="wifi")

    async def main():
        async with rc.simulation(app, on_failure="continue", heartbeat_timeout_s=1000) as sim:
            sim.at(sim.time_s + 0.25).crash(node, how="reset")  # a neighbour that it has dialled cannot dial back
            return await sim.finished(), sim.time_s

    history, time_s = rc.simulate(main, seed=0)
    assert list(history.lost_nodes) == [node] and history.last("round") == 8 and time_s < 10


def test_crash_that_finds_a_node_down_is_not_announced_once_it_is_back():
    app = fedavg.app(LogisticRegression, "digits", clients=4, rounds=30, seed=0, devices="edge", network="wifi")

    async def main():
        async with rc.simulation(app, on_failure="rerun", heartbeat_timeout_s=20) as sim:
            now_s = sim.time_s
            sim.at(now_s + 0.2).crash("server", how="reset", for_s=5)
            sim.at(now_s + 0.3).restart("server", state="kept").crash("server", how="reset", for_s=50)
            sim.at(now_s + 1).crash("server", how="reset", for_s=0.1)
            return await sim.finished()

    assert rc.simulate(main, seed=0).last("round") == 30
