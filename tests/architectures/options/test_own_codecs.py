"""A codec of the protocol gets the same tensors among peers as with a server, and its misplaced state is reported."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn.codecs import Encoded, ErrorFeedback, Uncompressed
from rolecall.learn.sharing import Choco, Full


def run(builder=fedavg, *, checkpoints=None, resume=None, **options):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 10))
    app = builder.app(net, "digits", **{"clients": 3, "rounds": 2, **options})
    return rc.run_sync(app, engine="sim", seed=1, checkpoints=checkpoints, resume=resume)


@pytest.fixture(autouse=True)
def _warn_again():
    forget_warnings()


class RankOne:
    """Sends the best approximation of rank one of each matrix, and vectors as they are."""

    def encode(self, delta, state, rng):
        arrays = {}
        for name, value in delta.items():
            if value.ndim < 2:
                arrays[name] = value
            else:
                left, sizes, right = np.linalg.svd(value, full_matrices=False)
                arrays[name], arrays[f"{name}/right"] = left[:, 0] * sizes[0], right[0]
        return Encoded(arrays), state

    def decode(self, encoded, like):
        def read(name, value):
            first = encoded.array(name, value.dtype)
            return first if value.ndim < 2 else np.outer(first, encoded.array(f"{name}/right", value.dtype))

        return rc.Tensors({name: read(name, value) for name, value in like.items()})


class Rounding:
    encodes_models = True

    def encode(self, delta, state, rng):
        return Encoded({"values": np.round(delta.flat.astype(np.float32))}), state

    def decode(self, encoded, like):
        return like.like(encoded.array("values", np.float32))


@pytest.mark.parametrize("dtype", [np.float32, np.float16])
def test_choco_gives_a_codec_the_layers(dtype):
    rng = np.random.default_rng(0)
    arrays = {"a": rng.normal(size=(5, 4)).astype(dtype), "b": rng.normal(size=3).astype(np.float32)}
    params = rc.Tensors({**arrays, "c": rng.normal(size=(2, 6)).astype(dtype)})
    method = Choco(codec=RankOne(), gamma=1.0)
    encoded, _ = method.share(params, method.start(params), 0, rng)
    zeros = params.like(np.zeros(params.size))
    _, state = method.share(zeros, method.start(zeros), 0, rng)
    merged, _ = method.merge(zeros, {"other": method.decode(encoded, zeros)}, {"other": 1.0}, state)
    for name in "ac":
        left, sizes, right = np.linalg.svd(params[name].astype(np.float64))
        np.testing.assert_allclose(merged[name], sizes[0] * np.outer(left[:, 0], right[0]), atol=2e-3)
    np.testing.assert_array_equal(merged["b"], params["b"])


def test_peers_send_less_with_a_codec_of_layers():
    compressed, whole = (run(dpsgd, sharing=each).sent_bytes[-1] for each in (RankOne(), None))
    assert compressed < 0.6 * whole


def test_peers_send_statistics_beside_a_codec_of_models():
    arrays = {"weight": np.float32([0.4, 1.7]), "running_var": np.float32([0.25]), "num_batches_tracked": np.int64(3)}
    params = rc.Tensors(arrays, parts={"running_var": "statistics", "num_batches_tracked": "counter"})
    method = Full(Rounding())
    encoded, _ = method.share(params, method.start(params), 0, np.random.default_rng(0))
    received = method.decode(encoded, params)
    assert {name: value.tolist() for name, value in received.items()} == {
        "weight": [0, 2],
        "running_var": [0.25],
        "num_batches_tracked": 3,
    }


class Remembering(Uncompressed):
    def __init__(self):
        self.last = {}

    def pack(self, vector, rng):
        self.last["vector"] = vector
        return super().pack(vector, rng)


class Counting(Rounding):
    def encode(self, delta, state, rng):
        calls = 1 + (0 if state is None else state["calls"])
        return super().encode(delta, None, rng)[0], rc.Tensors({"calls": np.asarray(calls, np.int64)})


@pytest.mark.parametrize(
    ("builder", "make_options"),
    [
        (fedavg, lambda: {"upload": Remembering()}),
        (fedavg, lambda: {"upload": ErrorFeedback(Remembering())}),
        (fedavg, lambda: {"download": Remembering()}),
        (dpsgd, lambda: {"sharing": Remembering()}),
        (dpsgd, lambda: {"sharing": Choco(codec=Remembering())}),
    ],
)
def test_state_on_the_codec_is_reported(builder, make_options, caplog):
    run(builder, **make_options())
    assert caplog.text.count("Remembering changes its attribute 'last'") == 1


def test_state_that_a_download_of_models_drops_is_reported(caplog):
    run(upload=Counting())
    assert not caplog.messages
    run(download=Counting())
    assert caplog.text.count("Counting returns a state") == 1


def test_error_feedback_starts_anew_after_another_codec(tmp_path, caplog):
    run(upload=Counting(), checkpoints=tmp_path / "with state")
    run(upload=Rounding(), checkpoints=tmp_path / "without")
    found, wanted = (
        run(upload="ef(topk(0.1))", rounds=4, checkpoints=tmp_path / name, resume="last")
        for name in ("with state", "without")
    )
    assert found.final.distance(wanted.final) == 0
    assert "the state of another codec" in caplog.text


def test_a_codec_that_fails_on_the_state_of_another_names_the_cause(tmp_path):
    run(upload="ef(topk(0.1))", checkpoints=tmp_path)
    with pytest.raises(rc.errors.RolecallError, match=r"Counting\.encode .* resumed with another codec"):
        run(upload=Counting(), rounds=4, checkpoints=tmp_path, resume="last")


def test_the_state_that_a_codec_had_with_statistics_starts_anew():
    params = rc.Tensors({"weight": np.float32([0.4]), "mean": np.float32([2])}, parts={"mean": "statistics"})
    _, state = Full(Counting()).share(params, {"codec": params}, 0, np.random.default_rng(0))
    assert [kept["calls"] for kept in state.values() if "calls" in kept] == [1]
