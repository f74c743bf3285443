"""What a node imports without `--allow`."""

from __future__ import annotations

import sys
from functools import partial

import numpy as np
import pytest

import rolecall as rc
from rolecall.app.importing import find
from rolecall.app.portable import packed, portable, unpacked
from rolecall.architectures import fedavg
from rolecall.core.import_guard import set_import_guard
from rolecall.engines.node.server import NodeServerConfig
from rolecall.errors import ConfigError
from rolecall.learn import ArrayDataset, TorchModel
from rolecall.learn.codecs import make_codec
from rolecall.learn.sharing import make_sharing

torch = pytest.importorskip("torch")
nn = torch.nn
POLICY = NodeServerConfig(name="north").make_policy()
DATA = ArrayDataset(np.zeros((8, 2), np.float32), np.arange(8) % 2)


@pytest.fixture
def guarded():
    POLICY.guard_process()
    yield
    set_import_guard(None)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"optimizer": "adam", "loss": "mse", "clip_norm": 1.0},
        {"optimizer": "adamw", "loss": "bce", "local": "0.*", "autocast": "bfloat16"},
        {"optimizer": torch.optim.RMSprop, "loss": nn.CrossEntropyLoss(torch.ones(2)), "device": "cpu"},
        {"optimizer": partial(torch.optim.SGD, momentum=0.9), "loss": nn.functional.nll_loss},
        {"batched": True},
    ],
)
def test_torch_model_is_admitted(options):
    model = TorchModel(nn.Sequential(nn.Linear(2, 4), nn.ReLU(), nn.Linear(4, 2)), **options)
    tree = portable(rc.expand(fedavg.app(model, DATA, clients=1)))
    for node in tree["roles"]:
        POLICY.check(tree, node)
        POLICY.check_origins(tree, node)


def test_standard_layers_are_admitted(guarded):
    attention = nn.TransformerEncoderLayer(4, 2, 4, activation="gelu")
    layers = nn.Sequential(attention, nn.LSTM(2, 2), nn.Conv2d(1, 1, 1), nn.BatchNorm2d(1), nn.Embedding(2, 2))
    layers.functions = [torch.tanh, torch.float16, nn.functional.avg_pool2d, torch.optim.lr_scheduler.StepLR]
    assert repr(unpacked(packed(layers))) == repr(layers)


@pytest.mark.parametrize(
    "name",
    [
        "torch:load",
        "torch:save",
        "torch:from_file",
        "torch:compile",
        "torch:ops",
        "torch:ScriptModule",
        "torch.hub:load",
        "torch.fx:GraphModule",
        "torch.nn:Module.apply",
        "torch.nn.functional:torch",
        "torch.nn.functional:handle_torch_function",
        "torch.utils.data:DataLoader",
        "rolecall.core.site_policy:set_site_policy",
        "rolecall.core.import_guard:set_import_guard",
        "rolecall.architectures.fedavg:rc.run",
        "rolecall.learn:TorchModel.fit.__globals__",
        "rolecall.learn.models:_network",
        "rolecall.learn.data.items:_Column.__array_ufunc__",
    ],
)
def test_other_names_are_refused(guarded, name):
    with pytest.raises(ConfigError, match=r"does not import|allows only|internal to rolecall"):
        find(name)


@pytest.mark.parametrize(
    "use",
    [
        make_codec,
        make_sharing,
        lambda name: make_codec(f"ef({name}())"),
        lambda name: fedavg.app(nn.Linear(2, 2), DATA, trainer=name),
        lambda name: fedavg.app(nn.Linear(2, 2), DATA, objective=name),
        lambda name: fedavg.app(nn.Linear(2, 2), DATA, transforms=[name]),
        lambda name: unpacked([["name", name]]),
    ],
)
def test_name_in_an_argument_imports_nothing(guarded, tmp_path, monkeypatch, use):
    (tmp_path / "unapproved.py").write_text("class Part: ...")
    monkeypatch.syspath_prepend(tmp_path)
    try:
        with pytest.raises((ConfigError, ValueError), match="does not import 'unapproved:Part'"):
            use("unapproved:Part")
    finally:
        assert sys.modules.pop("unapproved", None) is None


def test_gradient_entry_cannot_hide_a_name():
    with pytest.raises(ValueError, match="an entry of kind 'gradient'"):
        unpacked([["gradient", ["name", "absent:Part"], None]])
