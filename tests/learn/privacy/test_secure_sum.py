"""SecAgg+ without a transport: masks cancel exactly, and no sum comes out beyond the threshold."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from rolecall.errors import ConfigError
from rolecall.learn.privacy import (
    FixedPoint,
    FixedPointOverflow,
    MaskingClient,
    PublicKeys,
    SecureSum,
    SecureSumFailed,
    UnmaskingServer,
    make_secure,
)
from rolecall.learn.privacy.shamir import combine_shares, split_secret
from tests.conftest import SOAK

BEFORE_SHARES, BEFORE_UPLOAD, BEFORE_REVEAL, NEVER = range(4)


class Sum:
    """One sum, in which client i drops out at `drops[i]`."""

    def __init__(self, settings, drops, size=5):
        rng = np.random.default_rng(list(drops))
        self.drops = {f"client{index}": stage for index, stage in enumerate(drops)}
        self.inputs = {
            name: [rng.integers(0, 2**32, size, np.uint32), rng.integers(0, 2**64, 3, np.uint64)] for name in self.drops
        }
        self.clients = {name: MaskingClient(name) for name in self.drops}
        keys = {name: client.public_keys for name, client in self.clients.items()}
        self.server = UnmaskingServer(settings, keys, self.inputs["client0"])
        self.neighbourhoods = self.server.get_neighbourhoods()
        self.masked, self.revealed = {}, {}

    def run(self, tamper=lambda stage, name, message: message):
        for name in self.passing(BEFORE_SHARES):
            shares = self.clients[name].share_secrets(self.neighbourhoods[name])
            self.server.add_shares(name, tamper("shares", name, shares))
        routed = self.server.route_shares()
        for name in self.passing(BEFORE_UPLOAD):
            self.masked[name] = self.clients[name].mask(self.inputs[name], routed[name])
            self.server.add_masked(name, tamper("masked", name, self.masked[name]))
        uploaded = self.server.list_uploaded()
        for name in self.passing(BEFORE_REVEAL):
            self.revealed[name] = self.clients[name].reveal(uploaded[name])
            self.server.add_revealed(name, tamper("revealed", name, self.revealed[name]))
        return self.server.unmask()

    def passing(self, stage):
        return [name for name, drop in self.drops.items() if drop > stage]

    def assert_exact(self, found):
        for index, vector in enumerate(found):
            rows = [self.inputs[name][index] for name in self.passing(BEFORE_UPLOAD)]
            np.testing.assert_array_equal(vector, np.sum(rows, axis=0, dtype=vector.dtype))
        assert len(found) == 2


@pytest.mark.parametrize(("clients", "threshold"), [(4, 2), (4, 3), (5, 3), (6, 4)] if SOAK else [(4, 2), (3, 3)])
def test_every_pattern_of_drop_outs_gives_the_exact_sum_or_none(clients, threshold):
    for drops in itertools.product(range(4), repeat=clients):
        attempt = Sum(SecureSum(threshold=threshold), drops)
        if drops.count(NEVER) >= threshold:
            attempt.assert_exact(attempt.run())
            continue
        with pytest.raises(SecureSumFailed, match=f"threshold of {threshold}"):
            attempt.run()
        assert not attempt.revealed or len(attempt.masked) >= threshold


def test_on_a_sparse_graph_the_threshold_holds_for_each_neighbourhood():
    rng = np.random.default_rng(0)
    for count in [0, 1, 2, 2, 3, 3, 4, 5, 6, 8] * (20 if SOAK else 1):
        drops = rng.permutation([*rng.integers(0, 3, count), *[NEVER] * (12 - count)]).tolist()
        attempt = Sum(SecureSum(neighbours=6, threshold=5), drops)
        assert {len(own.keys) for own in attempt.neighbourhoods.values()} == {7}
        remaining = set(attempt.passing(BEFORE_REVEAL))
        counts = [len(remaining & set(attempt.neighbourhoods[name].keys)) for name in attempt.passing(BEFORE_SHARES)]
        if min(counts) >= 5:
            attempt.assert_exact(attempt.run())
        else:
            with pytest.raises(SecureSumFailed, match="threshold of 5"):
                attempt.run()


def test_a_graph_that_drop_outs_have_split_is_not_unmasked():
    attempt = Sum(SecureSum(neighbours=2, threshold=2), [NEVER] * 8)
    ring = ["client0"]
    while len(ring) < 8:
        ring.append(next(name for name in attempt.neighbourhoods[ring[-1]].keys if name not in ring))
    attempt.drops |= {ring[0]: BEFORE_UPLOAD, ring[4]: BEFORE_UPLOAD}
    with pytest.raises(SecureSumFailed, match="split"):
        attempt.run()
    assert not attempt.revealed


def test_a_threshold_that_the_corrupt_clients_reach_alone_is_refused():
    with pytest.raises(ConfigError, match="10 of 100 clients may collude"):
        SecureSum(threshold=10).plan_graph(100)
    assert SecureSum(threshold=11).plan_graph(100)[1] == 11


def test_uploads_look_random_and_differ_from_run_to_run():
    uploads = []
    for _ in range(2):
        attempt = Sum(SecureSum(), [NEVER] * 3, size=100_001)  # several chunks
        attempt.inputs["client0"][0][:] = 0
        attempt.assert_exact(attempt.run())
        uploads.append(attempt.masked["client0"][0])
    assert np.unpackbits(uploads[0].view(np.uint8)).mean() == pytest.approx(0.5, abs=0.005)
    assert len(np.unique(uploads)) > 199_900


def test_a_client_never_reveals_both_shares_of_another():
    attempt = Sum(SecureSum(threshold=2), [NEVER] * 3)
    attempt.run()
    with pytest.raises(SecureSumFailed, match="runs once"):
        attempt.clients["client0"].reveal(["client0", "client1"])


def test_a_client_refuses_to_unmask_too_few():
    attempt = Sum(SecureSum(threshold=3), [NEVER, NEVER, NEVER, BEFORE_REVEAL])
    attempt.run()
    with pytest.raises(SecureSumFailed, match="below the threshold 3"):
        attempt.clients["client3"].reveal(["client3", "client1", "nobody"])


def test_damaged_messages_never_give_a_wrong_sum():
    def damage(damaged, change):
        return lambda stage, name, message: change(message) if (stage, name) == (damaged, "client0") else message

    def reverse(shares):
        return {name: share[::-1] for name, share in shares.items()}

    def reverse_one(shares):
        return {**shares, "client1": shares["client1"][::-1]}

    attempt = Sum(SecureSum(), [NEVER] * 4)
    attempt.assert_exact(attempt.run(damage("shares", reverse_one)))
    for stage, change, problem in [
        ("shares", reverse, "1 shares of client0"),
        ("shares", lambda shares: {}, "client0 did not send one share"),
        ("masked", lambda vectors: vectors[1:], "client0 sent masked vectors of another size"),
        ("revealed", reverse, "did not cancel"),
    ]:
        with pytest.raises(SecureSumFailed, match=problem):
            Sum(SecureSum(), [NEVER] * 4).run(damage(stage, change))
    assert not PublicKeys(bytes(32), b"short").is_valid()


def test_any_threshold_of_shares_gives_the_secret_and_fewer_do_not():
    for secret in bytes(32), b"\xff" * 32:
        shares = dict(enumerate(split_secret(secret, 5, 3)))
        for count in 2, 3, 5:
            for chosen in itertools.combinations(shares, count):
                assert (combine_shares({index: shares[index] for index in chosen}) == secret) == (count >= 3)


@pytest.mark.parametrize("clients", [100, 1000, 100_000])
def test_the_graph_is_the_smallest_that_meets_the_bounds(clients):
    hypergeom = pytest.importorskip("scipy.stats").hypergeom

    def is_safe(degree, threshold):
        exposed = hypergeom.sf(threshold - 1, clients - 1, clients // 10, degree)
        aborted = hypergeom.cdf(threshold - 1, clients - 1, clients - 1 - clients // 5, degree)
        return (clients * np.maximum(exposed, 0.3 ** (degree / 2)) < 2**-41) & (clients * aborted < 2**-20)

    degree, threshold = SecureSum(corrupt=0.1, dropouts=0.2).plan_graph(clients)
    assert degree % 2 == 0 and degree < 99 and is_safe(degree, threshold)
    assert not is_safe(degree - 2, np.arange(1, degree)).any()


def test_small_rounds_use_the_complete_graph():
    assert [SecureSum().plan_graph(clients) for clients in (2, 5, 20)] == [(1, 2), (4, 3), (19, 11)]
    assert SecureSum(dropouts=0.7).plan_graph(20) == (19, 6)
    assert SecureSum(corrupt=0.7).plan_graph(20) == (19, 15)


@pytest.mark.parametrize("bits", [32, 64])
def test_fixed_point_sums_never_wrap_around(bits):
    encoding = FixedPoint(bits, 2.0**-8)
    largest = 2.0 ** (bits - 9) / 7
    values = np.array([largest * 0.999, -largest * 0.999, 0.3, -0.3])
    total = encoding.encode(values, 7) * encoding.dtype.type(7)
    np.testing.assert_allclose(encoding.decode(total), 7 * values, rtol=1e-15, atol=7 * 2.0**-9)
    assert (np.abs(encoding.decode(encoding.encode(values, 7, truncate=True))) <= np.abs(values)).all()
    for value in largest * 1.001, -largest * 1.001, np.nan, np.inf:
        with pytest.raises(FixedPointOverflow, match="Raise `bits` or `step`" if bits == 32 else "Raise `step`"):
            encoding.encode([0, value], 7)
    with pytest.raises(FixedPointOverflow):
        encoding.encode([2.0 ** (bits - 9) / 4], 4)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("secagg(bits=16)", "bits is 16"),
        ("secagg(neighbours=3)", "even"),
        ("secagg(neighbours=2, threshold=4)", "cannot be reached"),
        ("secagg(threshold=1)", "2 or more"),
        ("secagg(corrupt=0.5, dropouts=0.5)", "below 1"),
        ("secagg(step=tiny)", "step is 'tiny'"),
        ("secag", "secagg"),
        ("os:getcwd()", "Give SecureSum"),
    ],
)
def test_invalid_settings_are_refused(text, problem):
    with pytest.raises(ConfigError, match=problem):
        make_secure(text)
