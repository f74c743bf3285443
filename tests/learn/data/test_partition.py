from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.tensors import Array
from rolecall.learn import ArrayDataset, partition, shard

LABELS = np.repeat(np.arange(10), 60)

schemes = st.one_of(
    st.just("iid"),
    st.integers(1, 4).map("shards({})".format),
    st.sampled_from([0.01, 0.1, 0.5, 1.0, 100.0]).map("dirichlet({})".format),
    st.tuples(st.sampled_from([0.05, 0.5]), st.integers(1, 5)).map(lambda pair: "dirichlet({}, {})".format(*pair)),
    st.sampled_from([0.01, 0.5, 100.0]).map("dirichlet-equal({})".format),
    st.sampled_from([0.01, 0.5, 100.0]).map("quantity({})".format),
    st.just("noise(0.1)"),
)


@given(schemes, st.lists(st.integers(0, 9), min_size=60, max_size=300), st.integers(1, 12), st.integers(0, 2**64))
def test_parts_are_disjoint_complete_and_not_empty(scheme: str, labels: list[int], parts: int, seed: int) -> None:
    found = partition(scheme, labels, parts, seed)
    assert len(found) == parts
    assert all(len(part) for part in found)
    assert sorted(np.concatenate(found).tolist()) == list(range(len(labels)))
    assert all((np.diff(part) > 0).all() for part in found)


@given(schemes, st.integers(0, 2**64))
def test_a_seed_decides(scheme: str, seed: int) -> None:
    once, again = (partition(scheme, LABELS, 5, seed) for _ in range(2))
    # `shards(1)` has only 120 outcomes, so two seeds can give the same one.
    others = (partition(scheme, LABELS, 5, seed + step) for step in range(1, 6))
    assert [part.tolist() for part in once] == [part.tolist() for part in again]
    assert any([part.tolist() for part in once] != [part.tolist() for part in other] for other in others)


@given(st.lists(st.integers(1, 50), min_size=1, max_size=8))
def test_sizes(sizes: list[int]) -> None:
    found = partition(f"sizes({', '.join(map(str, sizes))})", LABELS, len(sizes))
    assert [len(part) for part in found] == sizes
    assert len(np.unique(np.concatenate(found))) == sum(sizes)


def test_iid_parts_are_of_equal_size() -> None:
    assert {len(part) for part in partition("iid", LABELS, 7)} == {85, 86}


def test_shards_bound_the_labels_of_a_client() -> None:
    for part in partition("shards(2)", LABELS, 10, seed=3):
        assert len(part) == 60
        assert len(np.unique(LABELS[part])) <= 4  # a shard of 30 of 60 sorted samples spans at most two labels


def test_small_alpha_means_few_labels() -> None:
    def mean_entropy(alpha: float) -> float:
        shares = [
            np.bincount(LABELS[part], minlength=10) / len(part) for part in partition(f"dirichlet({alpha})", LABELS, 5)
        ]
        return float(np.mean([-(share[share > 0] * np.log(share[share > 0])).sum() for share in shares]))

    assert mean_entropy(0.05) < mean_entropy(0.5) < mean_entropy(100)


def test_dirichlet_keeps_a_least_size() -> None:
    assert min(len(part) for part in partition("dirichlet(0.01, 20)", LABELS, 20)) >= 20


def test_small_clients_are_topped_up_with_every_label() -> None:
    found = [partition("dirichlet(0.001, 10)", np.repeat(np.arange(10), 200), 20, seed=seed) for seed in range(30)]
    small = np.concatenate([part for parts in found for part in parts if len(part) == 10])
    shares = np.bincount(small // 200, minlength=10) / len(small)
    assert len(small) > 2000
    assert shares == pytest.approx(np.full(10, 0.1), abs=0.04)  # the last label alone had a quarter


def test_equal_parts_have_labels_as_a_dirichlet_distribution_draws_them() -> None:
    def largest(alpha: float) -> list[float]:
        parts = partition(f"dirichlet-equal({alpha})", np.repeat(np.arange(10), 1000), 20, seed=1)
        assert {len(part) for part in parts} == {500}
        return [np.bincount(part // 1000).max() / 500 for part in parts[:10]]  # the last get what is left

    assert np.median(largest(0.1)) > 0.9
    assert 0.15 < np.median(largest(10)) < 0.35  # shares of Dir(1, ..., 1): the largest of ten is 0.29 on average
    assert max(largest(10_000)) < 0.15


def test_quantities_differ_and_labels_do_not() -> None:
    labels = np.repeat(np.arange(10), 600)
    parts = partition("quantity(0.5, 100)", labels, 10)
    sizes = sorted(map(len, parts))
    assert sizes[0] == 100 and sizes[-1] > 1000
    assert np.bincount(labels[max(parts, key=len)]) / sizes[-1] == pytest.approx(np.full(10, 0.1), abs=0.03)


def test_noise_grows_from_client_to_client() -> None:
    whole = ArrayDataset(np.full((4000, 5), 51, np.uint8), LABELS[:1].repeat(4000))
    shares = [shard(whole, "noise(0.8)", index, 4, seed=2) for index in range(4)]
    assert [share.x.std() for share in shares] == pytest.approx([0.2, 0.4, 0.6, 0.8], rel=0.03)
    assert [share.x.mean() for share in shares] == pytest.approx([0.2] * 4, abs=0.03)
    assert np.array_equal(shares[3].x, shard(whole, "noise(0.8)", 3, 4, seed=2).x)


def by_size(data: ArrayDataset, clients: int, rng: np.random.Generator) -> list[Array]:
    """Give client 1 a third of the samples, client 2 the rest."""
    return np.split(rng.permutation(len(data)), [len(data) // 3])


def test_a_function_of_ones_own() -> None:
    whole = ArrayDataset(np.arange(9), np.zeros(9, int))
    first, second = (shard(whole, by_size, index, 2, seed=3).x.tolist() for index in range(2))
    assert len(first) == 3 and sorted(first + second) == list(range(9))


@pytest.mark.parametrize(
    ("returned", "says"),
    [
        ([[0, 1]], "it returned 1 parts for 2 clients. Return one for each"),
        ([[0, 1], []], "client 2 gets no sample. Give each at least one"),
        ([[0], [3]], r"client 2 gets int64 \[1\], not indices\. Return indices from 0 to 2"),
        ([[0.5], [1]], r"client 1 gets float64 \[1\], not indices"),
    ],
)
def test_what_a_function_returns_is_checked(returned: list[list[float]], says: str) -> None:
    def mine(*_: object) -> list[list[float]]:
        return returned

    with pytest.raises(ConfigError, match=rf"partition '.*mine': {says}"):
        shard(ArrayDataset(np.zeros(3), [0, 1, 2]), mine, 0, 2)


@pytest.mark.parametrize(
    "form",
    [
        lambda y: y.astype(float),
        lambda y: y[:, None],
        lambda y: np.eye(10)[y],
        lambda y: y.astype(object),
        lambda y: np.array(list("abcdefghij"))[y],
        lambda y: np.array(list("abcdefghij"))[y].astype(object),
    ],
    ids=["float", "column", "one-hot", "object", "text", "text objects"],
)
@pytest.mark.parametrize("scheme", ["dirichlet(0.5)", "shards(2)"])
def test_every_form_of_labels(scheme: str, form: Callable[[Array], Array]) -> None:
    expected, found = partition(scheme, LABELS, 5), partition(scheme, form(LABELS), 5)
    assert [part.tolist() for part in found] == [part.tolist() for part in expected]


@pytest.mark.parametrize(
    ("scheme", "message"),
    [
        ("dirichlett(0.5)", r"partition 'dirichlett\(0.5\)': there is no such scheme.*Did you mean 'dirichlet'\?"),
        ("", "there is no such scheme"),
        ("iid(2)", "1 arguments. Write it as 'iid'"),
        ("shards", r"0 arguments. Write it as 'shards\(2\)'"),
        ("shards(0)", "'0' is not an integer of at least 1"),
        ("shards(two)", "'two' is not an integer"),
        ("shards(1000)", "5 parts of 1000 shards are more than the 600 samples"),
        ("dirichlet()", "0 arguments"),
        ("dirichlet(-1)", "alpha is '-1'"),
        ("dirichlet(nan)", "alpha is 'nan'"),
        ("dirichlet(much)", "alpha is 'much'"),
        ("dirichlet(1, 121)", "5 parts of at least 121 are more than the 600 samples"),
        ("dirichlet-equal(1, 2)", r"2 arguments\. Write it as 'dirichlet-equal\(0\.5\)'"),
        ("quantity(0)", "beta is '0'. It must be a number from 0.001"),
        ("noise(loud)", "sigma is 'loud'"),
        ("sizes(1, 2)", "2 sizes for 5 parts"),
        ("sizes(1, 2, 3, 4, 600)", "610 samples requested, 600 available"),
    ],
)
def test_schemes_that_cannot_be(scheme: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        partition(scheme, LABELS, 5)


def test_too_few_samples() -> None:
    with pytest.raises(ConfigError, match="3 samples are too few for 4 parts"):
        partition("iid", [0, 1, 2], 4)
    with pytest.raises(ConfigError, match="into 0 parts"):
        partition("iid", LABELS, 0)


def test_targets_that_are_no_labels() -> None:
    with pytest.raises(ConfigError, match=r"one class label for each sample, found float64 \[600\]"):
        partition("dirichlet(0.5)", LABELS * 0.5, 5)
    assert len(partition("iid", LABELS * 0.5, 5)) == 5


class TestByUser:
    USERS = np.array(list("aabbbccddde")).repeat(3)
    LABELS = np.arange(33) % 4

    def test_users_stay_whole(self) -> None:
        found = partition("users", self.LABELS, 2, seed=1, users=self.USERS)
        held = [set(self.USERS[part]) for part in found]
        assert held[0] | held[1] == set("abcde") and not held[0] & held[1]
        assert sorted(map(len, held)) == [2, 3]
        assert sorted(np.concatenate(found).tolist()) == list(range(33))

    def test_a_client_for_each(self) -> None:
        found = partition("users", self.LABELS, 5, users=self.USERS)
        assert sorted("".join(set(self.USERS[part])) for part in found) == list("abcde")

    def test_users_of_a_data_set_find_their_way(self) -> None:
        whole = ArrayDataset(np.arange(33)[:, None], self.LABELS, users=self.USERS)
        parts = [shard(whole, "users", index, 3, seed=2) for index in range(3)]
        assert [part.users is not None for part in parts] == [True] * 3
        assert sum(len(set(part.users.tolist())) for part in parts if part.users is not None) == 5

    def test_a_column_may_say_whose_they_are(self) -> None:
        class Recordings(torch.utils.data.Dataset[Any]):
            speaker = self.USERS

            def __len__(self) -> int:
                return 33

            def __getitem__(self, index: int) -> Any:
                return float(index), 0

        parts = [np.asarray(shard(Recordings(), "users(speaker)", index, 5).x).astype(int) for index in range(5)]
        assert sorted("".join(set(self.USERS[part])) for part in parts) == list("abcde")
        with pytest.raises(ConfigError, match=r"the dataset has no column 'writer'\. Give the dataset `users`"):
            shard(Recordings(), "users(writer)", 0, 5)

    def test_what_cannot_be(self) -> None:
        with pytest.raises(ConfigError, match=r"has no users\. Give the dataset `users`"):
            partition("users", self.LABELS, 2)
        with pytest.raises(ConfigError, match="5 users are too few for 6 parts"):
            partition("users", self.LABELS, 6, users=self.USERS)
        with pytest.raises(ConfigError, match=r"users are \[3\] for 33 samples"):
            partition("users", self.LABELS, 2, users=[1, 2, 3])
        with pytest.raises(CallerError, match=r"users are \[2\] for 3 samples"):
            ArrayDataset(np.zeros(3), [0, 1, 0], users=[1, 2])


@pytest.mark.sample(3)
@pytest.mark.parametrize("alpha", [0.5, 10, 1000])
def test_dirichlet_favours_no_client_if_classes_are_small(alpha):
    labels = np.repeat(np.arange(100), 6)
    sizes = [[*map(len, partition(f"dirichlet({alpha})", labels, 20, seed))] for seed in range(30)]
    np.testing.assert_allclose(np.mean(sizes, axis=0), 30, atol=4)  # about four standard errors


def test_dirichlet_spreads_small_classes_evenly_beside_a_large_one():
    labels = np.concatenate([np.repeat(np.arange(1, 101), 6), np.zeros(20_000, int)])
    counts = [[np.sum(labels[part] > 0) for part in partition("dirichlet(10)", labels, 20, seed)] for seed in range(30)]
    np.testing.assert_allclose(np.mean(counts, axis=0), 30, atol=4)


def test_a_function_may_return_a_dict_of_sets():
    data = ArrayDataset(np.arange(4.0)[:, None], [0, 1, 0, 1])
    assert shard(data, lambda *_: {1: {2, 1}, 0: {3, 0}}, 0, 2).x.ravel().tolist() == [0, 3]
