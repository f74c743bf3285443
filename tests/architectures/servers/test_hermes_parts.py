"""The parts of Hermes on their own: the gate, the weights, the allocator and the shards."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Subset

from rolecall import wire
from rolecall.architectures.hermes import (
    AllocationState,
    Allocator,
    GateState,
    PushGate,
    RoundTiming,
    WorkerLoad,
    is_outlier,
    weigh_push,
    z_score,
)
from rolecall.architectures.hermes.shards import ItemShard, pack, unpack
from rolecall.errors import ConfigError
from rolecall.learn import dataset_of

# ---------------------------------------------------------------------------------------------------------------- gate


def feed(gate, losses):
    state, opened = GateState(), []
    for loss in losses:
        is_open, state = gate.decide(state, loss)
        opened.append(is_open)
    return opened, state


@pytest.mark.parametrize("count", [2, 3, 10])
def test_the_z_score_is_bounded_and_reaches_its_bound(count):
    for losses in np.random.default_rng(count).lognormal(sigma=3, size=(50, count)):
        assert z_score(losses.tolist()) == pytest.approx((losses[-1] - losses.mean()) / losses.std())
        assert abs(z_score(losses.tolist())) <= math.sqrt(count - 1) + 1e-12
    assert z_score([1.0] * (count - 1) + [0.0]) == pytest.approx(-math.sqrt(count - 1))


def test_the_third_round_is_the_first_that_can_push():
    assert feed(PushGate(), [100.0, 1e-9])[0] == [False, False]
    assert feed(PushGate(), [1.0, 1.0, 0.9] * 2) == ([False, False, True] * 2, GateState())


def test_equal_losses_and_losses_that_are_not_finite_do_not_push():
    assert math.isnan(z_score([0.1] * 7))  # whose mean in floating point is not 0.1
    assert not any(feed(PushGate(alpha=0.0), [0.1] * 12)[0])
    assert feed(PushGate(), [1.0, math.nan, -math.inf, 1.0, 0.5])[0] == [False] * 4 + [True]


def test_the_threshold_relaxes_after_the_patience_and_is_reset_only_on_request():
    gate = PushGate()
    thresholds = [gate.threshold(feed(gate, range(rounds))[1]) for rounds in (4, 5, 6, 7)]
    assert thresholds == pytest.approx([-1.3, -1.17, -1.053, -0.9477])
    losses = [*range(7), -100, 2, 1]
    assert feed(gate, losses)[0][-3:] == [True, False, True]
    assert feed(PushGate(reset=True), losses)[0][-3:] == [True, False, False]


def test_the_window_forgets_old_losses():
    losses = [0.0, 5.0, 5.0, 4.9]
    assert feed(PushGate(window=3), losses)[0][-1] and not feed(PushGate(), losses)[0][-1]


# ------------------------------------------------------------------------------------------------------------- weights


@pytest.mark.parametrize(
    ("losses", "weight"),
    [((3, 1), 0.75), ((1, 3), 0.25), ((0, 0), 0.5), ((0, 1), 0), ((1, 0), 1), ((1, math.nan), 0), ((math.inf, 1), 1)],
)
def test_a_model_counts_by_the_inverse_of_its_loss(losses, weight):
    assert weigh_push(*losses) == weight


# ---------------------------------------------------------------------------------------------------------- allocation


def timing(seconds, shard_size=1000, batch_size=16):
    return RoundTiming(seconds, 5, WorkerLoad(shard_size, batch_size))


def test_k_is_the_time_of_a_step():
    assert timing(25.0, 2500, 16).step_s == 25 * 16 / (5 * 2500)


def test_outliers_are_beyond_the_fences_of_the_others():
    others = [1, 2, 3, 4, 5]  # the quartiles are 2 and 4
    assert [is_outlier(seconds, others) for seconds in (-1, -0.9, 6.9, 7)] == [True, False, False, True]
    assert not is_outlier(9, [])


@pytest.mark.parametrize(("freeze", "target_s"), [(True, 2), (False, 10)])
def test_the_target_is_the_median_once_all_have_reported(freeze, target_s):
    allocator, state = Allocator(freeze_target=freeze), AllocationState()
    assert not allocator.record(state, "a", timing(1), "abc") and not allocator.record(state, "b", timing(2), "abc")
    assert state.target_s is None
    assert allocator.record(state, "c", timing(30), "abc") and state.target_s == 2
    allocator.record(state, "a", timing(10), "abc")
    assert state.target_s == target_s


def allocate(allocator, seconds_of, rounds=1):
    """Return a worker's loads, beside two workers that take 10 s."""
    state, loads = AllocationState({"b": 10.0, "c": 10.0}), [WorkerLoad(1000, 16)]
    for _ in range(rounds):
        measured = RoundTiming(seconds_of(loads[-1]), 5, loads[-1])
        is_off = allocator.record(state, "a", measured, "abc")
        loads.append(allocator.choose(state, "a", measured, batch_size=16, available=5000) if is_off else loads[-1])
    return loads[1:]


def test_the_allocation_lands_within_the_tolerance():
    sizes = set()
    for k in np.geomspace(1e-3, 0.1, 60):
        [load] = allocate(Allocator(max_shard_size=2000), lambda load, k=k: k * 5 * load.shard_size / load.batch_size)
        assert abs(k * 5 * load.shard_size / load.batch_size - 10) <= 0.5 or load == WorkerLoad(2000, 2)
        assert load.batch_size <= load.shard_size <= 2000
        assert load.batch_size == 16 or 10 * 16 / (5 * k) > 2000  # it changes only where the shard cannot grow
        sizes.add(load.batch_size)
    assert sizes == {2, 4, 8, 16}


@pytest.mark.parametrize(
    ("options", "size"), [({}, 1), ({"batch_sizes": [2, 4, 8, 16, 32, 64]}, 1), ({"batch_sizes": [8]}, 8)]
)
def test_a_batch_size_of_one_changes_only_to_sizes_that_were_asked_for(options, size):
    allocator, state, measured = Allocator(**options), AllocationState({"b": 10.0, "c": 10.0}), timing(800, 100, 1)
    assert allocator.record(state, "a", measured, "abc")
    assert allocator.choose(state, "a", measured, batch_size=1, available=100).batch_size == size


def test_the_batch_size_returns_where_it_makes_no_difference_to_the_time():
    loads = allocate(Allocator(), lambda load: load.shard_size / 1000, rounds=6)
    assert loads[0] == WorkerLoad(5000, 8) and loads[-2:] == [WorkerLoad(5000, 16)] * 2


@pytest.mark.parametrize(
    ("part", "options"),
    [
        *((PushGate, {"alpha": value}) for value in (0.1, math.nan)),
        (PushGate, {"beta": 1.5}),
        (PushGate, {"patience": 0}),
        (PushGate, {"window": 1}),
        (PushGate, {"alpha": -3.1, "beta": 0}),
        (Allocator, {"tolerance": 0}),
        (Allocator, {"batch_sizes": (8, 0)}),
        (Allocator, {"max_shard_size": 1}),
    ],
)
def test_invalid_settings_are_refused_by_name(part, options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        part(**options)


# -------------------------------------------------------------------------------------------------------------- shards


def send(items, **options):
    data = dataset_of(DataLoader(Subset(items, range(len(items))), batch_size=2, **options))
    return unpack(wire.decode(wire.encode(pack([data])), ItemShard), data)


def test_items_arrive_with_their_types_and_shapes():
    items = [
        ({"ids": torch.arange(n), "half": torch.tensor(n, dtype=torch.bfloat16)}, [np.ones((n, 2)), np.float64(n)], n)
        for n in (3, 1, 2)
    ]
    assert repr(send(items).items) == repr(items)
    texts = [{"text": "ab", "tokens": [1, 2], "label": True}, {"text": "", "tokens": [], "label": False}]
    arrived = send(texts, collate_fn=list)
    assert (arrived.items, arrived.collate, arrived.loading["batch_size"]) == (texts, list, 2)


def test_items_that_cannot_be_sent_are_named():
    with pytest.raises(ConfigError, match=r"items that hold a range.*data_server=False"):
        send([(range(2), 0)])
