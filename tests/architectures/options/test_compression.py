"""Codecs between a server and its clients: the options `upload` and `download`."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import etree, fedavg, fednova, fedprox, fedsgd, hfl, qfedavg, scaffold
from rolecall.architectures.base import Coordinator, Learner
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import MLP, ArrayDataset, Median, TorchModel
from rolecall.learn.codecs import STC, Encoded, ErrorFeedback, Sparsify, Uncompressed, make_codec
from tests.architectures.references import serial_federated as serial
from tests.architectures.servers.test_drift import data
from tests.architectures.small import shares

OPTIONS = {"rounds": 6, "epochs": 1, "lr": 0.3, "seed": 7}


def flat(params):
    return np.concatenate([np.ravel(value) for value in params.values()])


def shaped(vector, like):
    ends = np.cumsum([value.size for value in like.values()])
    return {name: part.reshape(like[name].shape) for name, part in zip(like, np.split(vector, ends[:-1]), strict=True)}


def sparse(vector):
    kept = np.argsort(-np.abs(vector), kind="stable")[: round(0.2 * vector.size)]
    return np.where(np.isin(np.arange(vector.size), kept), vector, 0)


def ternary(vector):
    kept = sparse(vector)
    return np.sign(kept) * np.abs(kept[kept != 0]).mean()


def serial_stc(module, shards, compress_up, compress_down, *, rounds, epochs, lr, seed):
    """Sattler et al. 2019, algorithm 2, with two clients a round; the last mean is not compressed."""
    like = serial.of(module)
    model, residuals, unsent = flat(like), [0.0] * len(shards), 0.0
    for round in range(1, rounds + 1):
        at, sent = serial.chosen(seed, "server/selector", round, len(shards), 2), []
        for k in at:
            own = serial.seed_for(seed, f"client{k + 1}/trainer", "fit", round)
            trained = serial.trained(module, shaped(model, like), shards[k], epochs=epochs, size=5, lr=lr, seed=own)
            change = residuals[k] + flat(trained) - model
            sent.append(compress_up(change))
            residuals[k] = change - sent[-1]
        mean = np.average(sent, axis=0, weights=[len(shards[k][1]) for k in at])
        if round == rounds:
            return model + mean
        down = compress_down(unsent + mean)
        model, unsent = model + down, unsent + mean - down
    raise AssertionError


@pytest.mark.parametrize(
    ("upload", "download", "references"),
    [(STC(0.2), None, (ternary, np.copy)), ("ef(topk(0.2))", "stc(0.2)", (sparse, ternary))],
)
def test_error_feedback_follows_the_paper_when_clients_miss_rounds(upload, download, references, net, shards):
    options = {"upload": upload, "download": download, "fraction": 2 / len(shards), "batch_size": 5, **OPTIONS}
    final = rc.run_sync(fedavg.app(net, data(shards), **options), verify_messages=True).final
    np.testing.assert_allclose(flat(final), serial_stc(net, shards, *references, **OPTIONS), atol=1e-10)


def normed():
    torch.manual_seed(0)
    layers = nn.Flatten(), nn.Linear(shares(1)[0].x[0].size, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.Linear(8, 3)
    layers[3].requires_grad_(False)
    return nn.Sequential(*layers).double()


@pytest.mark.sample(8)
@pytest.mark.parametrize("architecture", [fedavg, fedprox, fednova, scaffold, qfedavg, fedsgd, hfl, etree])
def test_codecs_that_lose_nothing_change_nothing(architecture):
    def final(**codecs):
        app = architecture.app(TorchModel(normed()), shares(4), test=shares(1)[0], rounds=2, seed=1, **codecs)
        return rc.run_sync(app, engine="sim", verify_messages=True).final

    download = "lossless" if architecture in (hfl, etree, fedprox) else "topk(1.0)"
    assert final(upload="ef(topk(1.0))", download=download).allclose(final(), rtol=0, atol=1e-12)


def test_running_statistics_are_exact_under_any_codec():
    def final(**codecs):
        app = fedavg.app(TorchModel(normed()), shares(3), test=shares(1)[0], rounds=1, seed=1, **codecs)
        return rc.run_sync(app, engine="sim").final

    plain, sparse = final(), final(upload=Sparsify(0.01))
    assert sparse.only("statistics", "counter") == plain.only("statistics", "counter") != sparse.only("trained")
    assert not sparse.allclose(plain)


def test_small_changes_survive_a_download_in_16_bits(net, shards):
    options = {**OPTIONS, "lr": 1e-5, "batch_size": 5}
    start = flat(serial.of(net))
    plain, rounded = (
        flat(rc.run_sync(fedavg.app(net, data(shards), download=codec, **options)).final) - start
        for codec in (None, "bf16")
    )
    assert np.linalg.norm(rounded - plain) < 0.02 * np.linalg.norm(plain)


class Truncating(Uncompressed):
    """Sends a message that is too short if the update is large."""

    def pack(self, vector, rng):
        return Encoded({"values": vector[:-1] if np.abs(vector).max() > 100 else vector})


@pytest.mark.parametrize("rule", [None, Median()], ids=["streamed", "all at once"])
def test_a_malformed_update_excludes_its_sender_by_name(rule):
    parts = shares(4)
    parts[1] = ArrayDataset(parts[1].x * 1e6, parts[1].y, parts[1].classes)
    module = nn.Sequential(nn.Flatten(), nn.Linear(parts[0].x[0].size, 3)).double()
    app = fedavg.app(module, parts, test=parts[0], upload=Truncating(), rule=rule, rounds=1, seed=1)
    history = rc.run_sync(app, engine="sim")
    assert (history.last("left_out"), history.last("clients")) == ("client2/trainer", 3)
    assert "malformed" in history.last("why")


def test_a_resumed_run_ends_with_the_same_digest(tmp_path):
    def app(rounds):
        codecs = {"upload": ErrorFeedback(Sparsify(0.2)), "download": "ef(topk(0.2, values=qsgd))"}
        return fedavg.app(
            TorchModel(normed()), shares(4), test=shares(1)[0], fraction=0.5, rounds=rounds, seed=1, **codecs
        )

    rc.run_sync(app(3), checkpoints=tmp_path)
    assert rc.run_sync(app(6), resume=tmp_path).digest == rc.run_sync(app(6)).digest


class AsksDirectly(Coordinator):
    async def ask(self, chosen, round, params):
        return await self.trainers.call(Learner.train, params, round)


def test_codecs_that_would_have_no_effect_are_refused():
    app = fedavg.app(TorchModel(normed()), shares(2), upload="half", rounds=1)
    with pytest.raises(ApplicationFailed, match="call_round"):
        rc.run_sync(rc.replace(app, "server/coordinator", AsksDirectly), engine="sim")
    with pytest.raises(ConfigError, match="encodes changes"):
        hfl.app(MLP, "digits", download="topk(0.1)")
    with pytest.raises(ConfigError, match="relocate"):
        etree.app(MLP, "digits", upload="half", relocate=True, organize_every=1)
    with pytest.raises(ConfigError, match="topk"):
        fedavg.app(MLP, "digits", upload="topj(0.1)")


@pytest.mark.parametrize(
    ("of_server", "of_clients"),
    [
        ("qsgd(16)", "qsgd(4)"),
        ("ef(topk(0.5, qsgd(4)))", "ef(topk(0.5, qsgd(16)))"),
        ("polyline(4)", "polyline(6)"),
        ("polyline(5)", "polyline(3)"),
        ("randomk(0.1, unbiased=True)", "randomk(0.5, unbiased=True)"),
    ],
)
def test_an_update_is_decoded_with_the_resolution_of_its_sender(of_server, of_clients):
    def app(upload):
        return fedavg.app(TorchModel(normed()), shares(2), test=shares(1)[0], upload=upload, rounds=2, seed=1)

    mixed = rc.replace(app(of_server), "client*/trainer", upload_codec=make_codec(of_clients))
    assert rc.run_sync(mixed, engine="sim").final == rc.run_sync(app(of_clients), engine="sim").final
