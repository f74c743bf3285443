"""A role that moves or restarts keeps its place in its group, and its count of rounds for checkpoints."""

from __future__ import annotations

import anyio
import msgspec
import pytest
from msgspec.structs import replace

import rolecall as rc
from rolecall.architectures import allreduce, dpsgd, fedavg
from rolecall.engines.recovery.checkpoint_file import read_checkpoint

learn = pytest.importorskip("rolecall.learn")
pytest.importorskip("torch")

LATER = rc.NodeSpec(device="edge", join="later")


def run_allreduce(roles, policy=None, late=(), pauses=False):
    app = rc.expand(allreduce.app(learn.LogisticRegression, "digits", clients=4, rounds=20, devices="edge", seed=0))
    app = replace(app, nodes={**app.nodes, **dict.fromkeys([*late, "spare"], LATER)})

    async def main():
        async with rc.simulation(app, on_failure=policy) as sim:
            await anyio.sleep(0.2)
            for node in late:
                await sim.join(node)
            await anyio.sleep(0.2)
            for role in map(rc.RoleId, roles):
                node = sim.proxy(f"{role.home}/node")
                if pauses:
                    await node.pause(role)
                    await node.resume(role)
                else:
                    await node.move(role, to="spare")
            with anyio.fail_after(25):
                return (await sim.finished()).digest

    return rc.simulate(main, seed=0)


@pytest.mark.sample(2)
@pytest.mark.parametrize("policy", ["reassign", "continue"])
def test_an_aggregator_of_allreduce_moves_under_a_policy(policy):
    assert run_allreduce(["node2/aggregator", "node2/worker"], policy) == run_allreduce([], policy)


@pytest.mark.parametrize(
    ("role", "pauses"), [("node2/aggregator", False), ("node1/coordinator", False), ("node1/coordinator", True)]
)
def test_a_late_worker_of_allreduce_takes_no_part_after_a_move_or_pause(role, pauses):
    assert run_allreduce([role], late=["node4"], pauses=pauses) == run_allreduce([], late=["node4"])


def test_a_checkpoint_while_a_peer_moves_does_not_stall_the_run(tmp_path):
    options = {"clients": 3, "rounds": 6, "seed": 0, "devices": [1, 1, 0.1], "network": "lte", "topology": "ring"}
    app = dpsgd.app(learn.LogisticRegression, "digits", **options)
    app = replace(app, nodes={**app.nodes, "spare": replace(LATER, network="lte")})

    def control(handle):
        async def move():
            await handle.join("spare")
            await anyio.sleep(2.04)  # its state is in transit when the others continue after a checkpoint
            await handle.node("node1").move(rc.RoleId("node1/worker"), to="spare")

        handle.tasks.append(move)

    history = rc.run_sync(app, engine="sim", on_control=control, checkpoints=tmp_path, checkpoint_every=1)
    assert history.metrics[-1].time_s < 20
    assert read_checkpoint(tmp_path / "last-checkpoint.safetensors").round == 6


class Progress(msgspec.Struct):
    round: int = 0
    params: rc.Tensors | None = None


class Counter(rc.Role):
    state = rc.State(Progress)
    failures = []

    async def main(self):
        while self.state.round < 12:
            await self.safe_point()
            if self.state.round in self.failures:
                self.failures.remove(self.state.round)
                raise RuntimeError("once")
            await anyio.sleep(1)
            round = self.state.round + 1
            self.state = Progress(round, rc.Tensors({"w": [float(round)]}))
            self.log(round=round, accuracy=1 - abs(round - 9) / 20)


@pytest.mark.sample(2)
@pytest.mark.parametrize("policy", ["rerun", "reassign"])
@pytest.mark.parametrize(("failures", "every"), [([5], 1), ([1, 7], 1), ([6], 1), ([4], 5)])
def test_checkpoints_have_the_right_round_after_a_main_restarts(policy, failures, every, tmp_path, monkeypatch):
    monkeypatch.setattr(Counter, "failures", list(failures))
    app = rc.App(name="c", nodes={"a": rc.NodeSpec(), "spare": LATER}, roles={"a": {"c": rc.RoleSpec(Counter)}})
    app = replace(app, recovery=replace(app.recovery, snapshot_every=every))
    rc.run_sync(app, engine="sim", on_failure=policy, checkpoints=tmp_path, checkpoint_every=3)
    assert read_checkpoint(tmp_path / "last-checkpoint.safetensors").round == 12
    again = rc.run_sync(
        app, engine="sim", checkpoints=tmp_path / "again", resume=tmp_path / "best-checkpoint.safetensors"
    )
    assert [round for round, _ in again.curve("accuracy")] == list(range(1, 13))
    assert again.resumed_round == 9


class FailsOnce(fedavg.Coordinator):
    failures = []

    async def round(self, round, params):
        if round in self.failures:
            self.failures.remove(round)
            raise RuntimeError("once")
        return await super().round(round, params)


def test_a_reassigned_coordinator_keeps_its_count_when_it_moves_again(tmp_path, monkeypatch):
    monkeypatch.setattr(FailsOnce, "failures", [7])
    options = {"clients": 3, "rounds": 20, "seed": 0, "devices": "edge", "coordinator": FailsOnce}
    app = rc.expand(fedavg.app(learn.LogisticRegression, "digits", **options))
    app, tested = replace(app, nodes={**app.nodes, "spare": LATER}), anyio.Event()

    def observe(record):
        if getattr(record, "values", {}).get("round") == 8:
            tested.set()

    def control(handle):
        async def move():
            await tested.wait()
            await handle.node("spare").move(rc.RoleId("server/coordinator"), to="client1")

        handle.observers.append(observe)
        handle.tasks.append(move)

    rc.run_sync(app, engine="sim", on_failure="reassign", on_control=control, checkpoints=tmp_path, checkpoint_every=5)
    assert read_checkpoint(tmp_path / "last-checkpoint.safetensors").round == 20
