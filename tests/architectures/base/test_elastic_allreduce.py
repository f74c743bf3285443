"""The all-reduce that re-forms: survivors agree, whenever a member is lost or late."""

from __future__ import annotations

import os

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures.base.collectives.elastic import ElasticAllReduce
from rolecall.architectures.base.collectives.parts import PackedValues, TensorPart
from rolecall.core.tensor_buffers import TensorSpec

STEPS = 4
SEEDS = 60 if os.environ.get("ROLECALL_SOAK") else 6


def values(member, step, size=11):
    return np.random.default_rng([member, step]).normal(size=size)


class Member(ElasticAllReduce):
    """Averages a vector at each step, with its number as the weight."""

    on_failure = "continue"

    def __init__(self, number: int, deadline_s: float | None = None, size: int = 11):
        self.number, self.deadline_s, self.size = number, deadline_s, size

    async def main(self):
        for step in range(STEPS):
            await self.prepare(step)
            mine = rc.Tensors({"x": values(self.number, step, self.size)})
            found = await self.average_with_group(mine, step, weight=self.number)
            if found is None:
                self.log(step=step, late=True)
            else:
                group = "".join(who.home[4:] for who in found.weights)
                self.log(step=step, group=group, mean=found.values["x"].tobytes().hex())

    async def prepare(self, step):
        await anyio.sleep(self.rng("pause", step).uniform(0, 0.02))


def app(role=Member, count=5, **options):
    return rc.App(
        name="elastic",
        nodes={f"node[1-{count}]": rc.NodeSpec(device="edge")},
        roles={"node*": {"worker": rc.RoleSpec(role, {"number": {"$cycle": list(range(1, count + 1))}, **options})}},
        relationships={"node*/worker": {"members": "node*/worker"}},
        seed=1,
    )


def groups_of(history, size=11):
    """Return the group of each node at each step, having checked that its result is the mean of that group."""
    found = {}
    for metric in history.metrics:
        if "step" in metric.values:
            group, step = metric.values.get("group"), metric.values["step"]
            found.setdefault(int(metric.role.home[4:]), []).append(group)
            if group is not None and len(group) > 1:
                numbers = [int(number) for number in group]
                expected = np.average([values(number, step, size) for number in numbers], axis=0, weights=numbers)
                np.testing.assert_allclose(np.frombuffer(bytes.fromhex(metric.values["mean"])), expected, atol=1e-14)
    return found


@pytest.mark.parametrize(("count", "size"), [(1, 3), (2, 0), (5, 2), (4, 11)])
def test_all_members_get_the_weighted_mean(count, size):
    history = rc.run_sync(app(count=count, size=size), engine="sim")
    everybody = "123456"[:count]
    assert groups_of(history, size) == {number: [everybody] * STEPS for number in range(1, count + 1)}
    assert len({metric.values["mean"] for metric in history.metrics}) <= STEPS


def mixed_model(number):
    spec = [
        TensorSpec("weight", "bfloat16", (3, 3)),
        TensorSpec("count", "int64", (), "counter"),
        TensorSpec("frozen", "float32", (2,), "frozen"),
        TensorSpec("bias", "float32", (5,)),
        TensorSpec("variance", "float32", (4,), "statistics"),
    ]
    return rc.Tensors.from_flat(spec, 10 * values(number, 0, 21))


class Mixed(Member):
    async def main(self):
        among = [who for who in self.members if int(who.home[4:]) % 2 == self.number % 2]
        self.log(
            digest=(await self.all_reduce(mixed_model(self.number), 0, among=among, weight=self.number - 1)).digest()
        )


def test_any_dtypes_and_parts_are_averaged_as_one_process_would_among_some_members():
    history = rc.run_sync(app(Mixed, 7), verify_messages=True)
    for number in range(1, 8):
        numbers = range(2 - number % 2, 8, 2)
        mean = rc.Tensors.mean([mixed_model(other) for other in numbers], [other - 1 for other in numbers])
        [found] = [metric.values["digest"] for metric in history.metrics if metric.role.home == f"node{number}"]
        assert found == mean.replace(mixed_model(number).only("frozen")).digest()


@pytest.mark.sample(5)
@pytest.mark.simulation(seeds=SEEDS)
async def test_survivors_agree_whenever_a_node_crashes(sim_seed):
    rng = np.random.default_rng(sim_seed)
    victim = 1 if sim_seed % 2 else int(rng.integers(2, 6))  # the first is the leader
    how, deadline_s = [("reset", None), ("silence", 5.0), ("silence", None)][sim_seed % 3]
    async with rc.simulation(app(deadline_s=deadline_s), heartbeat_timeout_s=20) as sim:
        began_s = anyio.current_time()
        await sim.finished()
        duration_s = anyio.current_time() - began_s
    async with rc.simulation(app(deadline_s=deadline_s), heartbeat_timeout_s=20) as sim:
        sim.at(rng.uniform(0, 0.7 * duration_s)).crash(f"node{victim}", how=how)
        with anyio.fail_after(100):
            history = await sim.finished()
    found = groups_of(history)
    survivors = [found[number] for number in range(1, 6) if number != victim]
    assert survivors == [survivors[0]] * 4 and len(survivors[0]) == STEPS
    assert set(survivors[0]) <= {"12345", "12345".replace(str(victim), "")}


class AnswersOnlyOne(Member):
    """The third member answers the second with its part of the mean of step 1, and then leaves."""

    async def reduce_part(self, part: TensorPart) -> PackedValues:
        mean = await super().reduce_part(part)
        if self.number == 3 and self.finished_step == 0 and rc.caller() != "node2/worker":
            await anyio.sleep(1)
            self.leave()
            await anyio.sleep_forever()
        return mean


def test_a_result_that_one_survivor_holds_is_the_result_of_all():
    found = groups_of(rc.run_sync(app(AnswersOnlyOne), engine="sim"))
    assert [found[number] for number in (1, 2, 4, 5)] == [["12345", "12345", "1245", "1245"]] * 4


class Slow(Member):
    def __init__(self, number: int, deadline_s: float | None, slow: list[int], pause_s: float):
        super().__init__(number, deadline_s)
        self.pause_s = pause_s if number in slow else 0

    async def prepare(self, step):
        await anyio.sleep(self.pause_s if step == 1 else 0)


@pytest.mark.parametrize("slow", [1, 4])
def test_a_late_member_is_excluded_and_returns(slow):
    history = rc.run_sync(app(Slow, deadline_s=2.0, slow=[slow], pause_s=5.0), engine="sim")
    found, others = groups_of(history), "12345".replace(str(slow), "")
    assert found.pop(slow) == ["12345", None, None, "12345"]
    assert list(found.values()) == [["12345", others, others, "12345"]] * 4
    excluded = [(m.values["round"], m.values["left_out"]) for m in history.metrics if "left_out" in m.values]
    assert excluded == [(2, f"node{slow}/worker"), (3, f"node{slow}/worker")]


def test_a_fast_minority_waits_for_the_rest_but_not_forever():
    found = groups_of(rc.run_sync(app(Slow, deadline_s=2.0, slow=[1, 2, 3], pause_s=9.0), engine="sim"))
    assert list(found.values()) == [["12345"] * STEPS] * 5
    found = groups_of(rc.run_sync(app(Slow, deadline_s=2.0, slow=[1, 2, 3], pause_s=100.0), engine="sim"))
    assert found[4] == ["12345", "45", "45", "45"] and found[1] == ["12345", None, None, None]


def test_a_member_with_other_tensors_is_named_and_excluded():
    history = rc.run_sync(app(count=3, size={"$cycle": [12, 11, 11]}), engine="sim")
    assert groups_of(history) == {1: ["1"] * STEPS, 2: ["23"] * STEPS, 3: ["23"] * STEPS}
    assert history.last("left_out") == "node1/worker"


class Stuck(Member):
    on_failure = "fail"

    async def reduce_part(self, part: TensorPart) -> PackedValues:
        await anyio.sleep(10)
        return await super().reduce_part(part)


class Repeating(Member):
    on_failure = "fail"

    async def main(self):
        for _ in range(2):
            await self.all_reduce(rc.Tensors({"x": np.ones(2)}), 0)


class Diverged(Member):
    on_failure = "fail"

    async def main(self):
        await self.all_reduce(rc.Tensors({"x": np.array([1.0, np.nan])}), 0)


@pytest.mark.parametrize(
    ("role", "message"), [(Stuck, "Raise deadline_s"), (Repeating, "a larger step"), (Diverged, "not finite")]
)
def test_what_cannot_succeed_fails_with_the_cause(role, message):
    with pytest.raises(rc.errors.ApplicationFailed, match=message):
        rc.run_sync(app(role, 3, deadline_s=1.0), engine="sim")


class Uneven(Member):
    def _may_send_pieces(self):
        return True

    def divide_work(self, requests):
        return {who: int(who.home[4:]) ** 2 for who in requests}


@pytest.mark.sample(3)
@pytest.mark.parametrize("crash_s", [None, 0.03, 0.06, 0.09])
def test_large_unequal_parts_give_the_same_mean_in_several_pieces(crash_s):
    async def main():
        async with rc.simulation(app(Uneven, count=3, size=160_001, deadline_s=5)) as sim:
            if crash_s is not None:
                sim.at(crash_s).crash("node3", how="reset")
            return await sim.finished()

    groups = groups_of(rc.simulate(main, seed=1), size=160_001)
    assert groups[1] == groups[2]
    assert groups[1][STEPS - 1] == ("123" if crash_s is None else "12")
