"""Codecs: what they keep, what they cost on the wire, and what they refuse."""

from __future__ import annotations

import struct

import numpy as np
import pytest
import zstandard

import rolecall as rc
from rolecall.app.importing import ImportPolicy, modules
from rolecall.app.portable import portable
from rolecall.errors import ConfigError
from rolecall.learn.codecs import (
    QSGD,
    STC,
    Encoded,
    ErrorFeedback,
    Half,
    Lossless,
    MalformedUpdate,
    Quantize,
    Sparsify,
    VectorCodec,
    decode_indices,
    decode_update,
    encode_indices,
    make_codec,
)
from tests.learn.damage import damage, mixed_model, over_the_wire, wire_bytes

SIZES = {  # the most that each takes on the wire, as a fraction of float32
    "uncompressed": 1.001,
    "lossless": 0.86,
    "half": 0.501,
    "bf16": 0.501,
    "quantize(8)": 0.254,
    "quantize(3, bucket=None, stochastic=False)": 0.095,
    "qsgd(16)": 0.076,
    "sign": 0.033,
    "topk(0.1)": 0.12,
    "topk(0.1, half)": 0.07,
    "topk(0.1, values=lossless)": 0.105,
    "randomk(0.1)": 0.105,
    "randomk(0.1, quantize(4), unbiased=True)": 0.015,
    "ef(topk(0.1))": 0.12,
    "ef(qsgd(1))": 0.02,
    "stc(0.01)": 0.005,
}
every_codec = pytest.mark.parametrize("name", SIZES)


@pytest.fixture
def rng():
    return np.random.default_rng(7)


def update(vector, dtype="f4"):
    return rc.Tensors({"w": np.asarray(vector, dtype)})


def send(codec, delta, rng, state=None):
    encoded, state = codec.encode(delta, state, rng)
    return decode_update(codec, over_the_wire(encoded), delta), state


@pytest.mark.sample(2)
@every_codec
def test_a_message_is_small_on_the_wire(name, rng):
    delta = update(rng.normal(size=50_000))
    assert wire_bytes(make_codec(name).encode(delta, None, rng)[0]) <= SIZES[name] * delta.nbytes


@every_codec
def test_statistics_counters_and_frozen_tensors_arrive_exactly(name, rng):
    codec, delta, state = make_codec(name), mixed_model(rng), None
    for _ in range(2):
        decoded, state = send(codec, delta, rng, state)
        assert decoded.spec == delta.spec
        assert decoded.only("statistics", "counter", "frozen") == delta.only("statistics", "counter", "frozen")
        assert np.dot(decoded.only("trained").flat, delta.only("trained").flat) > 0


@every_codec
def test_frozen_tensors_of_an_update_cost_nothing(name, rng):
    delta = rc.Tensors({"base": np.zeros(10_000, "f4"), "head": np.ones(8, "f4")}, {"base": "frozen"})
    assert wire_bytes(make_codec(name).encode(delta, None, rng)[0]) < 200
    assert not send(make_codec(name), delta, rng)[0]["base"].any()


@every_codec
@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
def test_updates_that_are_zero_tiny_or_empty_are_sent(name, dtype, rng):
    for delta in (update(np.zeros(700), dtype), update([0], dtype), update([], dtype), rc.Tensors({})):
        assert send(make_codec(name), delta, rng)[0] == delta


@pytest.mark.parametrize("name", [name for name in SIZES if not name.startswith("randomk")])
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_a_diverged_update_does_not_decode_to_a_plausible_one(name, bad, rng):
    vector = rng.normal(size=600)
    vector[300] = bad
    decoded, state = send(make_codec(name), update(vector), rng)
    assert not decoded.isfinite()
    assert state is None


@pytest.mark.parametrize("name", ["uncompressed", "lossless", "topk(1.0)", "randomk(1.0)"])
def test_lossless_codecs_keep_every_bit(name, rng):
    for delta in (mixed_model(rng), update(rng.normal(size=999), "f8"), update([1e-45, 3e38, -1.5])):
        assert send(make_codec(name), delta, rng)[0].digest() == delta.digest()


def test_values_of_a_16_bit_model_take_16_bits(rng):
    model = mixed_model(rng)
    for name in "bc":
        delta = model.select({name: name})
        assert make_codec("uncompressed").encode(delta, None, rng)[0].nbytes == delta.nbytes


@pytest.mark.parametrize("scale", [1e-12, 1.0, 1e12])
@pytest.mark.parametrize(("name", "precision"), [("fp16", 2**-11), ("bf16", 2**-8)])
def test_half_precision_neither_overflows_nor_vanishes(name, precision, scale, rng):
    delta = update(scale * rng.normal(size=1000))
    np.testing.assert_allclose(send(make_codec(name), delta, rng)[0]["w"], delta["w"], rtol=precision)


@pytest.mark.parametrize(
    "name", ["quantize(2)", "quantize(5, bucket=7)", "qsgd(1)", "qsgd(4, bucket=None)", "randomk(0.25, unbiased=True)"]
)
def test_stochastic_codecs_are_unbiased_with_slope_one(name, rng):
    codec, vector, count = make_codec(name), rng.normal(size=40).astype("f4"), 400
    samples = np.array([codec.unpack(codec.pack(vector, rng), 40, vector.dtype) for _ in range(count)])
    slopes = samples @ vector / (vector @ vector)
    assert abs(slopes.mean() - 1) < 4 * slopes.std() / count**0.5 < 0.1
    assert (abs(samples.mean(0) - vector) < 4 * samples.std(0) / count**0.5 + 0.05).all()


@pytest.mark.parametrize("bits", [2, 7, 8, 9, 16])
def test_rounding_to_the_nearest_level_equals_its_formula(bits, rng):
    vector, levels = rng.normal(size=101), 2 ** (bits - 1) - 1
    expected = np.round(vector * levels / abs(vector).max()) * abs(vector).max() / levels
    decoded, _ = send(Quantize(bits, stochastic=False), update(vector, "f8"), rng)
    np.testing.assert_allclose(decoded["w"], expected, atol=1e-12)


def test_qsgd_rounds_to_a_neighbouring_multiple_of_the_norm(rng):
    vector = rng.normal(size=100)
    step = np.linalg.norm(vector) / 8
    decoded = send(QSGD(8), update(vector, "f8"), rng)[0]["w"]
    np.testing.assert_allclose(decoded / step, np.round(decoded / step), atol=1e-9)
    assert abs(decoded - vector).max() < step


@pytest.mark.parametrize(("size", "fraction"), [(66, 0.25), (50, 0.001), (300_000, 0.1), (300_000, 1e-5)])
@pytest.mark.parametrize("kind", ["normal", "tied", "sorted", "sparse", "signs"])
def test_top_k_keeps_the_largest_and_of_equal_ones_the_first(size, fraction, kind, rng):
    vector = rng.normal(size=size).astype("f4")
    many_ties = {"sparse": np.where(vector > 2.5, vector, 0), "signs": np.sign(vector)}
    vector = {"normal": vector, "tied": vector.round(), "sorted": np.sort(vector), **many_ties}[kind]
    kept = np.argsort(-abs(vector), kind="stable")[: max(1, round(fraction * size))]
    expected = np.zeros_like(vector)
    expected[kept] = vector[kept]
    assert send(Sparsify(fraction), update(vector), rng)[0] == update(expected)


@pytest.mark.parametrize(
    "name", ["stc(0.1)", "ef(topk(0.05))", "ef(sign)", "ef(qsgd(1))", "ef(randomk(unbiased=True))"]
)
def test_error_feedback_loses_nothing_and_stays_bounded(name, rng):
    codec, state, missing = make_codec(name), None, 0
    for _ in range(60):
        delta = mixed_model(rng)
        decoded, state = send(codec, delta, rng, state)
        missing = missing + delta.only("trained").flat.astype("f8") - decoded.only("trained").flat
    np.testing.assert_allclose(state["residual"], missing, atol=1e-4)
    assert state.norm() < 10 * delta.norm()


def test_stc_equals_the_paper(rng):
    residual, state = np.zeros(200), None
    for vector in rng.normal(size=(5, 200)):
        total = residual + vector
        kept = abs(total) >= np.sort(abs(total))[-20]
        expected = kept * np.sign(total) * abs(total[kept]).mean()
        residual = total - expected
        decoded, state = send(STC(0.1), update(vector, "f8"), rng, state)
        np.testing.assert_allclose(decoded["w"], expected, atol=1e-12)


def test_error_feedback_keeps_the_state_of_its_codec(rng):
    class Counting(Sparsify):
        def encode(self, delta, state, rng):
            calls = 1 if state is None else state["residual"] + 1
            return super().encode(delta, rc.Tensors({"residual": calls}), rng)

    state = None
    for _ in range(3):
        _, state = send(ErrorFeedback(Counting()), update(np.ones(20)), rng, state)
    assert state["codec.residual"] == 3


def test_indices_come_back_exactly_in_the_bits_of_elias_gamma(rng):
    cases = [[], [0], [2**33 - 2], range(100), [0, 2**31, 2**32, 2**33]]
    cases += [np.cumsum(2 ** rng.uniform(0, rng.uniform(0, 32), rng.integers(200))).astype(int) for _ in range(200)]
    for case in cases:
        indices = np.unique(np.array(case, int))
        code = encode_indices(indices)
        assert decode_indices(code, 2**45).tolist() == indices.tolist()
        bits = sum(2 * gap.bit_length() - 1 for gap in np.diff(indices, prepend=-1).tolist())
        assert bits / 8 <= len(code) - 16 < bits / 8 + 2


@pytest.mark.parametrize("indices", [[3, 3], [5, 2], [-1]])
def test_indices_that_do_not_increase_cannot_be_encoded(indices):
    with pytest.raises(ValueError, match="integers from 1"):
        encode_indices(np.array(indices))


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (encode_indices(np.array([1, 10])), "index 10, but there are 10"),
        (encode_indices(np.arange(11)), "11 numbers, at most 10"),
        (struct.pack("<QQ", 2**60, 0), "at most 10"),
        (struct.pack("<QQ", 1, 2**60), "does not fit"),
        (encode_indices(np.array([1, 9]))[:-1], "truncated"),
        (encode_indices(np.array([1, 9])) + b"\0", "too long"),
    ],
)
def test_wrong_indices_are_malformed(code, message):
    with pytest.raises(MalformedUpdate, match=message):
        decode_indices(code, 10)


@pytest.mark.parametrize("announces", [True, False])
def test_a_frame_that_would_decompress_to_more_is_not_decompressed(announces):
    frame = zstandard.ZstdCompressor(write_content_size=announces).compress(bytes(5_000_000))
    with pytest.raises(MalformedUpdate, match="would decompress"):
        Lossless().decode(Encoded(blobs={"zstd": frame}), update(np.zeros(10)))


@every_codec
def test_a_damaged_message_is_malformed_or_fits_the_model(name, rng):
    codec, delta, refused = make_codec(name), mixed_model(rng), 0
    encoded, _ = codec.encode(delta, None, rng)
    for _ in range(150):
        try:
            assert codec.decode(damage(encoded, rng), delta).spec == delta.spec
        except MalformedUpdate:
            refused += 1
    assert refused > 30


def test_whatever_a_users_decoder_does_wrong_is_malformed(rng):
    class Careless(VectorCodec):
        def pack(self, vector, rng):
            return Encoded({"v": vector})

        def unpack(self, encoded, size, dtype):
            return encoded.arrays["v"]

    like = update(np.ones(4))
    for encoded in (Encoded(), Encoded({"v": np.ones(1)}), Encoded({"v": np.array(list("abcd"))}), None, Encoded(1, 2)):
        with pytest.raises(MalformedUpdate):
            decode_update(Careless(), encoded, like)


def test_text_names_codecs_and_their_options():
    assert make_codec(None) is make_codec("none") is None
    assert make_codec(given := Half()) is given
    made = make_codec(" rolecall.learn.codecs:Sparsify(1e-2, values=rolecall.learn.codecs:Half(bfloat16))")
    assert (made.fraction, made.values.dtype) == (0.01, "bfloat16")


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("topc(0.1)", "Did you mean 'topk'"),
        ("topk(10)", "fraction is 10"),
        ("topk(0)", "fraction is 0"),
        ("topk(nan)", "fraction is 'nan'"),
        ("topk(0.1", "not a name or a call"),
        ("", "not a name or a call"),
        ("topk(k=3)", "unexpected keyword argument 'k'"),
        ("topk(1/10)", "not a number"),
        ("topk(0.1, topk)", "sends all of its values"),
        ("quantize(1)", "from 2 to 16"),
        ("quantize(stochastic=no)", "True or False"),
        ("ef(stc)", "twice"),
        ("ef(0.1)", "Give a codec"),
        ("ef(" * 300 + ")" * 300, "not a name or a call"),
        ("x" * 5000, "at most 2,000"),
        ("nowhere:Codec", "No module named 'nowhere'"),
        ("math:sqrt(4)", "not a class with the methods"),
        ("rolecall.learn.codecs:Halve", "Did you mean 'Half'"),
        (Half, "Give an instance"),
        (0.1, "not a codec"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_what_is_no_codec_is_refused_with_the_reason(given, message):
    with pytest.raises(ConfigError, match=message):
        make_codec(given)


class Sender(rc.Role):
    codec: object = rc.element()


def test_the_import_policy_of_a_node_covers_classes_named_in_text():
    element = rc.ElementSpec(factory=make_codec, options={"given": "ef(other.codecs:Mine(0.1))"})
    app = rc.App(
        name="a", nodes={"n": rc.NodeSpec()}, roles={"n": {"r": rc.RoleSpec(Sender, elements={"codec": element})}}
    )
    tree = portable(rc.expand(app))
    assert "other.codecs" in modules(tree)
    with pytest.raises(ConfigError, match=r"does not import 'other\.codecs:Mine'"):
        ImportPolicy(("rolecall", __name__)).check(tree, "n")


def test_a_number_in_a_message_is_sent_as_an_array():
    encoded = Encoded({"scale": np.float32(2.5), "count": 3})
    assert encoded.array("scale", np.float32, 1).tolist() == [2.5] and encoded.array("count", np.int64, 1) == 3


def test_an_array_of_any_shape_is_read_as_a_vector():
    encoded = Encoded({"rows": np.arange(6, dtype=np.float16).reshape(2, 3).T, "one": np.array(2, np.float16)})
    assert encoded.array("rows", np.float16, 6).tolist() == [0, 3, 1, 4, 2, 5]
    assert encoded.array("one", np.float16).shape == (1,)
    with pytest.raises(MalformedUpdate, match=r"is float16 \[3, 2\], expected float16 \[5\]"):
        encoded.array("rows", np.float16, 5)


@pytest.mark.parametrize(("name", "entry"), [("qsgd(4)", "qsgd.s"), ("polyline(6)", "polyline.p")])
def test_a_resolution_is_checked_and_is_the_receivers_in_messages_of_old_checkpoints(name, entry, rng):
    codec, delta = make_codec(name), update(rng.normal(size=100))
    sent, _ = codec.encode(delta, None, rng)
    old = Encoded(sent.arrays, {key: blob for key, blob in sent.blobs.items() if key != entry})
    assert old.nbytes < sent.nbytes
    assert decode_update(codec, old, delta) == decode_update(codec, sent, delta)
    with pytest.raises(MalformedUpdate, match=f"'{entry}' is 16777215"):
        decode_update(codec, old | Encoded(blobs={entry: b"\xff" * 3}), delta)


def test_a_polyline_that_may_have_another_precision_gets_a_warning(rng, caplog):
    delta = update([1.0])
    decode_update(make_codec("polyline(7)"), make_codec("polyline").encode(delta, None, rng)[0], delta)
    assert "Polyline(7) has received a message that states no precision" in caplog.text
