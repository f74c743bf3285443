"""Options that another option makes useless get a warning; one that gives a wrong result is refused."""

from __future__ import annotations

import importlib
from typing import Any

import numpy as np
import pytest

import rolecall as rc
from rolecall.learn import ArrayDataset
from rolecall.learn.sharing import JWINS, TopK
from rolecall.learn.sharing.transforms import make_transform
from tests.architectures.conftest import small_net, small_shards

DATA = [ArrayDataset(x, y) for x, y in small_shards((4, 4, 4))]


def run(name: str, overrides: Any = (), **options: Any) -> None:
    builder = importlib.import_module(f"rolecall.architectures.{name}").app
    app = builder(small_net(), DATA, **{"test": DATA[0], "rounds": 2, "seed": 1, **options})
    rc.run_sync(app, engine="sim", overrides=overrides)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "options", "repair", "says"),
    [
        ("fedasync", {"discount_b": 1}, {"discount": "hinge"}, "discount_b=1 has no effect"),
        ("fedasync", {"overrides": ["discount_b=1"]}, {"discount": "hinge"}, "discount_b=1 has no effect"),
        ("fedasync", {"discount": "constant", "discount_a": 2}, {"discount": "hinge"}, "discount_a=2"),
        ("fedasync", {"halve_at": [2, 6]}, {"rounds": 3}, "halve_at=[6] has no effect"),
        ("fedasync", {"concurrency": 4}, {"concurrency": 2}, "concurrency=4 has no effect"),
        ("fedbuff", {"buffer_size": 7}, {"buffer_size": 6}, "buffer_size=7 exceeds the run's 6 updates"),
        ("cosgd", {"tau": 3, "topology": "ring"}, {"tau": 2}, "rounds=2 is less than tau=3"),
        ("gossip_pga", {"period": 3}, {"period": 2}, "rounds=2 is less than period=3"),
        ("gossip_pga", {"period": 1, "adaptive": True, "warmup": 3}, {"warmup": 1}, "less than warmup=3"),
        ("gossip_pga", {"period": 1, "sharing": "half"}, {"period": 2}, "sharing= has no effect"),
        ("ps", {"shards": 5}, {"shards": 4}, "only 4 of the 5 shards"),
        ("gossip", {"early_stopping": 1, "topology": "ring"}, {"test_every": 1}, "patience=1 has no effect"),
    ],
)
def test_a_useless_option_gets_one_warning(
    name: str, options: dict[str, Any], repair: dict[str, Any], says: str, caplog: pytest.LogCaptureFixture
) -> None:
    run(name, **{**options, **repair})
    assert not caplog.records
    run(name, **options)
    assert len({id(record) for record in caplog.records}) == 1 and says in caplog.text


def test_a_level_without_a_wavelet_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    TopK(transform="fft", level=7)
    assert "level=7 has no effect" in caplog.text


def test_every_accepted_wavelet_is_invertible() -> None:
    pywt = pytest.importorskip("pywt")
    vector = np.random.default_rng(0).normal(size=301)
    with pytest.raises(rc.errors.ConfigError, match="'dmey' only approximates"):
        JWINS(transform="dmey")
    for name in sorted({*pywt.wavelist(kind="discrete")} - {"dmey"}):
        transform = make_transform(None, name, 4)
        assert np.allclose(transform.inverse(transform.forward(vector), len(vector)), vector, atol=1e-8), name


@pytest.mark.sample(6)
@pytest.mark.parametrize(
    ("name", "used", "ignored"),
    [
        ("fedavg", "local_steps", "epochs"),
        ("fedbuff", "local_steps", "epochs"),
        ("etree", "local_steps", "epochs"),
        ("dpsgd", "epochs", "local_steps"),
        ("prsgd", "epochs", "local_steps"),
    ],
)
@pytest.mark.parametrize("length", [1, 2])
def test_a_length_of_one_beside_the_other_unit_gets_a_warning(name, used, ignored, length, caplog):
    run(name, **{used: length})
    assert "has no effect" not in caplog.text
    run(name, **{used: length, ignored: 1})
    assert f"{ignored}=1 has no effect, since {used}={length} overrides it" in caplog.text


def test_a_function_as_test_data_is_refused_by_name():
    with pytest.raises(rc.errors.ConfigError, match="test: found a function"):
        run("fedavg", test=lambda: DATA[0])


def test_an_override_changes_the_unit_of_a_round_if_it_removes_the_other():
    from rolecall.architectures import fedavg

    options = {"test": DATA[0], "rounds": 2, "seed": 1, "batch_size": 1}
    by_steps, by_epochs = (fedavg.app(small_net(), DATA, **options, **more) for more in ({"local_steps": 2}, {}))
    changed = rc.run_sync(by_steps, engine="sim", overrides=["local_steps=null", "epochs=1"])
    assert changed.final == rc.run_sync(by_epochs, engine="sim").final != rc.run_sync(by_steps, engine="sim").final


@pytest.mark.parametrize("name", ["dpsgd", "gossip", "prsgd"])
def test_peers_warn_of_keep_optimizer_beside_a_training_function(name, caplog):
    builder = importlib.import_module(f"rolecall.architectures.{name}").app
    model = rc.learn.TorchModel(small_net(), train=lambda net, loader, context: None)
    given = {"test": DATA[0]} | ({} if name == "prsgd" else {"topology": "ring"})
    builder(model, DATA, **given)
    builder(small_net(), DATA, **given, keep_optimizer=True)
    assert not caplog.records
    builder(model, DATA, **given, keep_optimizer=True)
    assert "keep_optimizer=True has no effect, since the model has a custom training function" in caplog.text
