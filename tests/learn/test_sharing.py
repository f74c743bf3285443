"""Sharing methods on a small graph, without roles, against serial references."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.errors import ConfigError
from rolecall.learn.codecs import Half, MalformedUpdate, Sparsify
from rolecall.learn.sharing import (
    Choco,
    FixedSets,
    Full,
    GrowingFraction,
    ManualFraction,
    RandomFraction,
    RandomGrowingFraction,
    RandomSubset,
    RoundRobin,
    TopK,
    check_sharing,
    decode_shared,
    make_sharing,
)
from rolecall.learn.sharing.names import METHODS
from tests.learn.damage import damage, mixed_model, over_the_wire, wire_bytes

NEIGHBOURS = [[1, 2, 3], [0, 2], [0, 1], [0, 4], [3]]
W = np.array([[(j in mine) / (1 + max(len(mine), len(NEIGHBOURS[j]))) for j in range(5)] for mine in NEIGHBOURS])
W += np.diag(1 - W.sum(1))
SIZE = 48
every_method = pytest.mark.parametrize("name", [*METHODS, "half", "lossless", "qsgd", "topk(0.2, values=half)"])


@pytest.fixture
def rng():
    return np.random.default_rng(11)


def model(vector):
    return rc.Tensors({"a": vector[:40], "b": vector[40:]})


class Graph:
    """The nodes of `NEIGHBOURS`, which all start from one model."""

    def __init__(self, sharing, initial):
        self.sharing, self.round = sharing, 0
        self.models, self.states = [initial] * 5, [sharing.start(initial)] * 5

    @property
    def vectors(self):
        return np.array([each.flat for each in self.models])

    def step(self, changes=None, lost=()):
        if changes is not None:
            self.models = [model(vector) for vector in self.vectors + changes]
        rngs = [np.random.default_rng([i, self.round]) for i in range(5)]
        shared = [self.sharing.share(self.models[i], self.states[i], self.round, rngs[i]) for i in range(5)]
        self.sent = [encoded for encoded, _ in shared]
        self.states = [state for _, state in shared]
        for i, mine in enumerate(self.models):
            senders = [j for j in NEIGHBOURS[i] if (j, i) not in lost]
            received = {str(j): decode_shared(self.sharing, over_the_wire(self.sent[j]), mine) for j in senders}
            weights = {str(j): W[i, j] for j in senders}
            self.models[i], self.states[i] = self.sharing.merge(mine, received, weights, self.states[i])
        self.round += 1


def largest(scores, count):
    return np.argsort(-abs(scores), kind="stable")[:count]


def haar(size, level):
    """Return the orthogonal matrix of the Haar transform, for a size that is a multiple of 2**level."""
    if not level:
        return np.eye(size)
    sums, differences = (np.kron(np.eye(size // 2), pair) / 2**0.5 for pair in ([1, 1], [1, -1]))
    return np.vstack([haar(size // 2, level - 1) @ sums, differences])


TRANSFORMS = {
    "identity": (np.copy, np.copy),
    "fft": (np.fft.rfft, np.fft.irfft),
    "haar": (lambda rows: rows @ haar(SIZE, 4).T, lambda rows: rows @ haar(SIZE, 4)),
}


def serial_top_k(x, changes, fractions, transform="identity", accumulate="none", rank_by="change", **options):
    forward, inverse = TRANSFORMS[transform]
    kept = forward(0 * x)
    for change, fraction in zip(changes, fractions, strict=True):
        before, mine = x, forward(x + change)
        scores = forward(change) + kept
        kept = scores.copy() if accumulate == "training" else kept
        scores = {"change": scores, "value": mine, "relative": scores / (abs(mine) + 1e-8)}[rank_by]
        sent = np.zeros(mine.shape, bool)
        for i in range(5):
            for layer in np.split(np.arange(mine.shape[1]), [40] if options.get("per_layer") else []):
                count = len(layer) if fraction >= options.get("dense_from", 1) else round(fraction * len(layer))
                sent[i, layer[largest(scores[i, layer], count)]] = True
        kept[sent] = 0
        if options.get("averaging") == "senders":
            adjacent = (W > 0) & ~np.eye(5, dtype=bool)
            x = inverse((mine + adjacent @ (mine * sent)) / (1 + adjacent @ (1 * sent)))
        else:
            x = inverse(np.array([W[i] @ np.where(sent, mine, mine[i]) for i in range(5)]))
        if accumulate == "all":
            kept += forward(x - before)
    return x


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "options",
    [
        *({"transform": name, "accumulate": mode} for name in TRANSFORMS for mode in ("none", "training", "all")),
        {"transform": "haar", "accumulate": "all", "dense_from": 0.5},
        {"transform": "fft", "accumulate": "training", "dense_from": 0.5},
        {"transform": "haar", "rank_by": "value"},
        {"rank_by": "relative"},
        {"per_layer": True},
        {"averaging": "senders"},
    ],
    ids=str,
)
def test_top_k_equals_its_serial_reference(options, rng):
    initial, changes, fractions = rng.normal(size=SIZE), rng.normal(size=(6, 5, SIZE)), [0.2, 0.3, 0.5, 0, 1, 0.2]
    graph = Graph(TopK(lambda round, rng: fractions[round - 1], **options), model(initial))
    for change in changes:
        graph.step(change)
    expected = serial_top_k(np.tile(initial, (5, 1)), changes, fractions, **options)
    np.testing.assert_allclose(graph.vectors, expected, atol=1e-10)


@pytest.mark.parametrize("warm_start", [False, True])
def test_choco_equals_the_paper_and_keeps_the_mean(warm_start, rng):
    x = np.tile(rng.normal(size=SIZE), (5, 1))
    graph, estimates = Graph(Choco(0.25, gamma=0.4, warm_start=warm_start), model(x[0])), x * warm_start
    for change in rng.normal(size=(8, 5, SIZE)):
        x = x + change
        mean = x.mean(0)
        for i in range(5):
            sent = largest(x[i] - estimates[i], 12)
            estimates[i, sent] = x[i, sent]
        x = x + 0.4 * (W @ estimates - estimates)
        graph.step(change)
        np.testing.assert_allclose(graph.vectors, x, atol=1e-12)
        np.testing.assert_allclose(graph.vectors.mean(0), mean, atol=1e-12)


@pytest.mark.sample(4)
@pytest.mark.parametrize("lost", [{0: (3, 4)}, {3: (3, 4)}, {3: (3, 4), 4: (4, 3)}, {3: (3, 4), 5: (3, 4)}], ids=str)
def test_choco_repairs_a_lost_message(lost, rng):
    graph, whole = Graph(Choco(0.25), model(rng.normal(size=SIZE))), 0
    for round in range(12):
        graph.step(rng.normal(size=(5, SIZE)), lost=[lost.get(round)])
        whole += sum("estimate" in encoded.arrays for encoded in graph.sent)
    assert 1 <= whole <= len(lost)
    mean = graph.vectors.mean(0)
    for _ in range(100):
        graph.step()
    np.testing.assert_allclose(graph.vectors.mean(0), mean, atol=1e-12)
    np.testing.assert_allclose(graph.vectors, np.tile(mean, (5, 1)), atol=0.02)


def test_choco_keeps_the_mean_of_those_left_when_a_node_is_gone(rng):
    graph = Graph(Choco(0.25), model(rng.normal(size=SIZE)))
    for _ in range(3):
        graph.step(rng.normal(size=(5, SIZE)))
    mean = graph.vectors[:4].mean(0)
    for _ in range(5):
        graph.step(lost=[(4, 3)])
    np.testing.assert_allclose(graph.vectors[:4].mean(0), mean, atol=1e-12)


@pytest.mark.parametrize("name", ["full", "half", "quantize(3)", "choco", "qsgd(1)", "sign", "randomk"])
def test_the_mean_of_all_models_is_kept(name, rng):
    graph, changes = Graph(make_sharing(name), model(np.zeros(SIZE))), rng.normal(size=(5, 5, SIZE))
    for change in changes:
        graph.step(change)
    np.testing.assert_allclose(graph.vectors.mean(0), changes.sum(0).mean(0), atol=1e-12)


def test_full_sharing_multiplies_by_the_weights(rng):
    graph, changes = Graph(Full(), model(np.zeros(SIZE))), rng.normal(size=(5, SIZE))
    graph.step(changes)
    np.testing.assert_allclose(graph.vectors, W @ changes, atol=1e-12)


@every_method
def test_equal_models_stay_equal(name, rng):
    initial = mixed_model(rng)
    graph = Graph(make_sharing(name), initial)
    for _ in range(3):
        graph.step()
    exact = "half" not in name
    assert all(each == initial if exact else each.allclose(initial, atol=2e-3) for each in graph.models)


@every_method
def test_statistics_are_averaged_whole_and_frozen_tensors_stay(name, rng):
    graph = Graph(make_sharing(name), mixed_model(rng))
    before = [mixed_model(rng, batches=2**60 + i) for i in range(5)]
    graph.models = list(before)
    graph.step()
    variances = [each["variance"] for each in graph.models]
    np.testing.assert_allclose(variances, W @ [each["variance"] for each in before], rtol=1e-6)
    assert [each["batches"] - 2**60 for each in graph.models] == [3, 2, 2, 4, 4]
    for new, old in zip(graph.models, before, strict=True):
        assert new.spec == old.spec
        assert new.only("frozen") == old.only("frozen")
        assert new.distance(old) > 0


@every_method
def test_the_state_that_is_given_is_not_changed(name, rng):
    graph = Graph(make_sharing(name), model(rng.normal(size=SIZE)))
    graph.step(rng.normal(size=(5, SIZE)))
    states, changes, vectors = graph.states, rng.normal(size=(5, SIZE)), graph.vectors
    results = []
    for _ in range(2):
        graph.models, graph.states, graph.round = [model(vector) for vector in vectors], list(states), 1
        graph.step(changes)
        results.append(graph.vectors)
    np.testing.assert_array_equal(*results)


@pytest.mark.parametrize("transform", ["fft", "haar", "sym2", "db8"])
@pytest.mark.parametrize("size", [1, 2, 5, 67])
def test_sending_all_coefficients_is_full_sharing_at_any_size(transform, size, rng):
    sharing, (mine, theirs) = TopK(1.0, transform), (rc.Tensors({"w": row}) for row in rng.normal(size=(2, size)))
    received = {"other": sharing.decode(sharing.share(theirs, sharing.start(mine), 0, rng)[0], mine)}
    merged, _ = sharing.merge(mine, received, {"other": 0.25}, sharing.start(mine))
    np.testing.assert_allclose(merged["w"], 0.75 * mine["w"] + 0.25 * theirs["w"], atol=1e-10)


def sent_masks(sharing, rounds, rng, size=1000):
    """Return which parameters a node sends in each round, where those with a higher index always change more."""
    zero = rc.Tensors({"w": np.zeros(size)})
    state, masks = sharing.start(zero), []
    for round in range(rounds):
        encoded, state = sharing.share(zero.like(np.arange(1.0, size + 1) * (round + 1)), state, round, rng)
        merged, _ = sharing.merge(zero, {"other": sharing.decode(encoded, zero)}, {"other": 0.5}, sharing.start(zero))
        masks.append(merged["w"] != 0)
    return np.array(masks)


def test_round_robin_sends_one_block_after_another(rng):
    masks = sent_masks(RoundRobin(0.3), 8, rng)
    first = masks[0].argmax() // 300
    assert masks.tolist() == [(np.arange(1000) // 300 == (first + round) % 4).tolist() for round in range(8)]
    assert len({sent_masks(RoundRobin(0.3), 1, rng).argmax() for _ in range(30)}) == 4


def test_fixed_sets_partition_the_model_alike_on_all_nodes(rng):
    one, other = (sent_masks(FixedSets(4), 4, rng) for _ in range(2))
    assert (one.sum(0) == 1).all()
    assert sorted(one.tolist()) == sorted(other.tolist())
    assert 0.15 < one[0, :500].mean() < 0.35


def test_subsampling_sends_every_parameter_equally_often(rng):
    masks = sent_masks(RandomSubset(0.2), 200, rng, size=101)
    assert masks.mean() == pytest.approx(0.2, abs=0.01)
    assert 0.1 < masks.mean(0).min() <= masks.mean(0).max() < 0.3


def test_top_k_plus_random_sends_half_of_each(rng):
    masks = sent_masks(make_sharing("topk_plus_random(0.1)"), 20, rng)
    assert (masks.sum(1) == 100).all()
    assert masks[:, -50:].all()
    assert masks[:, :-50].any(0).mean() > 0.6


def test_a_lower_bound_sends_what_top_k_never_would(rng):
    masks = sent_masks(TopK(0.1, lower_bound=0.05), 60, rng)
    assert masks[:, -100:].all()
    assert masks.sum(0).min() >= 3
    assert masks.sum(1).max() <= 150


def test_schedules(rng):
    assert [GrowingFraction(0, 0.6, every=2, steps=3)(round, rng) for round in range(1, 10)] == pytest.approx(
        [0, 0, 0.2, 0.2, 0.4, 0.4, 0.6, 0.6, 0.6]
    )
    assert [ManualFraction({3: 0.1, 1: 0.5})(round, rng) for round in range(1, 5)] == [0.5, 0.5, 0.1, 0.1]
    assert np.mean([RandomFraction()(1, rng) for _ in range(2000)]) == pytest.approx(0.343, abs=0.02)
    early, late = (np.array([RandomGrowingFraction()(round, rng) for _ in range(100)]) for round in (1, 50))
    assert 0.1 <= early.min() < early.max() <= 0.2
    assert 0.1 <= late.min() < 0.9 < late.max() <= 1
    assert sent_masks(make_sharing("topk(manual({1: 0.5, 2: 0, 3: 0.1}))"), 3, rng).sum(1).tolist() == [500, 0, 100]


@pytest.mark.parametrize(
    ("name", "most"),
    [
        ("full", 1.001),
        ("half", 0.501),
        ("topk(0.1)", 0.12),
        ("fft(0.1)", 0.11),
        ("jwins(0.1)", 0.11),
        ("jwins(0.5)", 0.86),
        ("choco(0.1)", 0.12),
        ("subsampling(0.1)", 0.105),
        ("round_robin(0.1)", 0.101),
        ("fixed_sets(10)", 0.101),
    ],
)
def test_a_message_is_small_on_the_wire(name, most, rng):
    arrays = {"w": rng.normal(size=50_000).astype("f4"), "frozen": np.ones(50_000, "f4")}
    sharing, params = make_sharing(name), rc.Tensors(arrays, {"frozen": "frozen"})
    encoded, _ = sharing.share(params, sharing.start(params * 0), 0, rng)
    assert most / 1.2 < wire_bytes(encoded) / 200_000 <= most


@pytest.mark.parametrize("name", ["full", "half", "topk", "fft", "jwins", "choco", "subsampling", "fixed_sets"])
def test_a_damaged_message_is_malformed_or_can_be_merged(name, rng):
    sharing, params, refused = make_sharing(name), mixed_model(rng), 0
    encoded, state = sharing.share(params, sharing.start(mixed_model(rng)), 0, rng)
    for _ in range(150):
        with np.errstate(all="ignore"):
            try:
                received = {"other": sharing.decode(damage(encoded, rng), params)}
            except MalformedUpdate:
                refused += 1
                continue
            assert sharing.merge(params, received, {"other": 0.5}, state)[0].spec == params.spec
    assert refused > 30


@every_method
def test_a_model_that_is_not_finite_is_malformed(name, rng):
    sharing, params = make_sharing(name), model(np.zeros(SIZE))
    encoded, _ = sharing.share(params + np.nan, sharing.start(params), 0, rng)
    with pytest.raises(MalformedUpdate, match="not a number"):
        decode_shared(sharing, encoded, params)


def test_a_bare_codec_compresses_models_if_it_can_and_else_differences():
    assert isinstance(make_sharing(Half()), Full)
    assert isinstance(make_sharing(Sparsify()), Choco)
    assert make_sharing(None).codec is None


def test_choco_is_refused_where_it_is_wrong():
    check_sharing(Choco(), "dpsgd", static_graph=True, lockstep=True, reliable=False)
    check_sharing(TopK(), "gossip", static_graph=False, lockstep=False, reliable=False)
    with pytest.raises(ConfigError, match="epidemic: Choco needs a static, symmetric graph: it sends changes"):
        check_sharing(Choco(), "epidemic", static_graph=False, lockstep=True, reliable=True)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("jwin", "Did you mean 'jwins'"),
        ("topk(1.5)", "fraction is 1.5"),
        ("topk(transform=sym22)", "Did you mean 'sym2"),
        ("topk(accumulate=True)", "one of none, training, all"),
        ("fft(per_layer=True)", "no single layer"),
        ("jwins(rank_by=value)", "does not use the accumulated"),
        ("choco(gamma=0)", "gamma is 0"),
        ("choco(0.1, codec=sign)", "both"),
        ("stc", "twice"),
        ("full(topk)", "is for updates"),
        ("manual({5: 0.1})", "beginning with round 1"),
        ("random_fraction([])", "Give a list"),
        (TopK, "Give an instance"),
        (0.1, "not a sharing method"),
    ],
    ids=str,
)
def test_what_is_no_sharing_method_is_refused_with_the_reason(given, message):
    with pytest.raises(ConfigError, match=message):
        make_sharing(given)


def test_a_wrong_schedule_is_named(rng):
    with pytest.raises(ConfigError, match=r"does not take \(round, rng\)"):
        TopK(lambda round: 0.1)
    with pytest.raises(ConfigError, match="the fraction of round 2 is 2"):
        sent_masks(TopK(lambda round, rng: round), 2, rng)


@pytest.mark.parametrize("text", ["topk(0.3, values=sign)", "jwins(values=qsgd(1))", "round_robin(values=sign)"])
def test_weights_are_not_sent_through_a_codec_of_differences(text):
    with pytest.raises(ConfigError, match="sends weights, not differences"):
        make_sharing(text)
