"""What a user computes with `Tensors`, seeds and group calls is right, or is refused with the reason."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import etree, fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import ArrayDataset, TorchModel, partition, weighted_mean

ONES = rc.Tensors({"w": np.ones(3, np.float32)})


def test_a_copy_of_tensors_keeps_dtypes_and_parts():
    values = {"w": torch.tensor([0.5, -2], dtype=torch.bfloat16), "steps": torch.tensor(3)}
    given = rc.Tensors(values, {"steps": "counter"})
    assert rc.Tensors(given).spec == given.spec
    assert rc.Tensors(given).torch()["w"].tolist() == [0.5, -2]
    assert [entry.part for entry in rc.Tensors(given, {"w": "frozen"}).spec] == ["frozen", "counter"]


def test_a_number_of_torch_is_a_factor():
    assert (ONES * torch.tensor(0.5))["w"].tolist() == [0.5] * 3


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda: rc.Tensors.reduce([ONES, 2 * ONES], np.median), "axis=0"),
        (lambda: ONES.only("trainable"), "'trained'"),
        (lambda: ONES.only(("trained", "statistics")), "no part"),
        (lambda: rc.Tensors.mean([ONES, 3 * ONES], {0: 3, 1: 1}), r"\.values\(\)"),
        (lambda: rc.Tensors.mean([dict(ONES), dict(ONES)]), "expected Tensors"),
        (lambda: ONES.replace({"w": np.zeros(3, np.float32)}), "expected Tensors"),
    ],
)
def test_a_near_miss_is_refused(call, text):
    with pytest.raises(rc.errors.CallerError, match=text):
        call()


@pytest.mark.parametrize("kind", [np.int64, np.uint32])
def test_a_seed_may_be_a_number_of_numpy(kind):
    rng = np.random.default_rng(0)
    data = ArrayDataset(rng.random((40, 4), np.float32), rng.integers(2, size=40))
    model = TorchModel(nn.Sequential(nn.Dropout(), nn.Linear(4, 2)))
    params = model.parameters()

    def compute(seed):
        trained = model.fit(params, data, batch_size=8, seed=seed).params
        gradient = model.gradient(params, data, batch_size=8, seed=seed).values
        return trained.digest(), gradient.digest(), partition("iid", data.y, 2, seed=seed)[0].tolist()

    assert compute(kind(7)) == compute(7) != compute(8)


class Masked(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)
        self.norm = nn.BatchNorm1d(64)
        self.register_buffer("mask", torch.ones(10, 64, dtype=torch.bool))

    def forward(self, x):
        return nn.functional.linear(self.norm(x.flatten(1)), self.weight * self.mask, self.bias)


def by_sum(updates):
    return sum(update.params for update in updates) / len(updates)


def by_trained_sum(updates):
    return weighted_mean(updates).replace(by_sum(updates).only("trained"))


@pytest.mark.parametrize("rule", [by_sum, by_trained_sum])
def test_a_rule_that_rounds_a_mask_away_is_reported(rule, caplog):
    forget_warnings()
    history = rc.run_sync(fedavg.app(Masked, "digits", clients=4, rounds=1, rule=rule), engine="sim", seed=1)
    assert history.final["mask"].all() == (rule is not by_sum)
    assert ("changes 'mask', which is equal in all updates" in caplog.text) == (rule is by_sum)


class Member(rc.Role):
    calls = 0

    @rc.service
    async def count(self) -> int:
        self.calls += 1
        return self.calls


class Caller(rc.Role):
    members: rc.Group[Member] = rc.many()

    async def main(self) -> None:
        async def keep(who, answer):
            return answer

        call = self.members.call(Member.count)
        found = [
            await call,
            await call,
            await call.fold(keep),
            {w: n async for w, n in call.as_completed()},
            await call,  # the replies that `as_completed` has just gathered
            await call,
        ]
        assert [list(each.values()) for each in found] == [[number] * 2 for number in (1, 2, 3, 4, 4, 5)]
        self.log(uses=len(found))


def test_each_use_of_a_group_call_gets_its_own_answers():
    roles = {"here": {"caller": rc.RoleSpec(Caller), "first": rc.RoleSpec(Member), "second": rc.RoleSpec(Member)}}
    related = {"here": {"members": ["here/first", "here/second"]}}
    app = rc.App(name="test", nodes={"here": rc.NodeSpec()}, roles=roles, relationships=related)
    assert rc.run_sync(app, engine="sim").last("uses") == 6


@pytest.mark.sample(3)
@pytest.mark.parametrize("uses_mean", [False, True])
@pytest.mark.parametrize(
    ("module", "role", "base"),
    [
        (fedavg, "aggregator", fedavg.Aggregator),
        (fedavg, "coordinator", fedavg.Coordinator),
        (etree, "aggregator", etree.Cluster),
    ],
)
def test_an_override_that_rounds_a_mask_away_is_reported(module, role, base, uses_mean, caplog):
    class HalfStep(base):
        async def merged(self, updates, params):
            merged = await super().merged(updates, params)
            return rc.Tensors.mean([params, merged]) if uses_mean else (params + merged) / 2

    app = module.app(Masked, "digits", rounds=1, **{role: HalfStep})
    assert rc.run_sync(app, engine="sim", seed=1).final["mask"].all() == uses_mean
    assert ("HalfStep.merged changes 'mask'" in caplog.text) != uses_mean
