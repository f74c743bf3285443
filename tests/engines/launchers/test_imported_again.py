"""Workers import the user's modules again; what they then see differently gets a warning."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys

import pytest
import torch

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import TorchModel

SCRIPT = """
import argparse, enum, functools, logging, os, time
import numpy as np
import rolecall as rc
import settings

args = argparse.Namespace(rate=1, out="a")
SCALE = 1
UNUSED = 1
NAMES = set("abcdefghijklmnop")
HERE = os.path.join(os.getcwd(), str(os.getpid()))
SEEDED = np.random.default_rng(0).random(5000)
NOISE = np.random.default_rng().random(5000)
LOG = logging.getLogger("mine")
CACHE, LOADED = {"pid": os.getpid()}, None
COUNTS = {"adds": 0}
Mode = enum.Enum("Mode", "FAST SLOW")
MODE = Mode.FAST

class Lazy:
    def __getattribute__(self, name):
        raise SystemExit("it was evaluated")

LAZY = Lazy()

@functools.cache
def factor(by=1):
    return by * SCALE

def load():
    global LOADED
    LOADED = CACHE[0] = time.time()
    return LOADED

def offset():
    return 0

class Adder(rc.Role):
    bias = 0
    calls = 0

    @rc.service
    async def add(self) -> float:
        Adder.calls += 1
        COUNTS["adds"] += 1
        self.rate = args.rate
        LOG.debug("%s", (NAMES, HERE, SEEDED, NOISE, MODE, LAZY, load()))
        return self.rate * factor() + self.bias + offset() + settings.SHIFT

if __name__ == "__main__":
    SCALE = UNUSED = args.rate = Adder.bias = Adder.calls = settings.SHIFT = settings.OTHER = 2
    args.out, MODE = "b", Mode.SLOW
    load()

    def offset():
        return 1

    class Inner(rc.Role):
        pass

    nodes = {"n[1-3]": rc.NodeSpec()}
    app = rc.App(name="sum", nodes=nodes, roles={"*": {"adder": rc.RoleSpec(Adder)}}, start="n1/adder.add")
    for engine in ("local", "processes"):
        rc.run_sync(app, engine=engine, observers=[lambda record: print(getattr(record, "text", ""))])
    try:
        rc.run_sync(rc.replace(app, "n2/adder", Inner), engine="processes")
    except rc.errors.RolecallError as error:
        print(error)
"""


@pytest.mark.integration
def test_a_script_is_told_once_what_differs_in_its_workers(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "settings.py").write_text("SHIFT = OTHER = 0\n")
    out = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    [warning] = [line for line in out.splitlines() if "import your modules again" in line]
    names = "settings.SHIFT, train.Adder.bias, train.MODE, train.NOISE, train.SCALE, train.args.rate, train.offset"
    assert f"than this process: {names}. Pass" in warning
    assert "has no 'Inner'. Move its definition to the top level" in out


@pytest.mark.integration
def test_an_edited_module_and_a_setting_of_torch_get_a_warning(tmp_path, monkeypatch, caplog):
    def run():
        caplog.clear()
        roles = {"n": {"idle": rc.RoleSpec(module.Idle)}}
        rc.run_sync(rc.App(name="idle", nodes={"n": rc.NodeSpec()}, roles=roles), engine="processes")
        return caplog.text

    file = tmp_path / "edited_roles.py"
    file.write_text("import torch\nimport rolecall as rc\nclass Idle(rc.Role):\n  async def main(self): ...\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "edited_roles", module := importlib.import_module("edited_roles"))
    forget_warnings()
    assert not run()
    os.utime(file, (1, 1))
    torch.set_default_dtype(torch.float64)
    try:
        text = run()
    finally:
        torch.set_default_dtype(torch.float32)
    assert "edited_roles.py has changed since" in text
    assert "than this process: torch.set_default_dtype." in text
    importlib.reload(module)
    forget_warnings()
    assert not run()
    monkeypatch.setattr(torch.backends.cudnn, "deterministic", True)
    assert "than this process: torch.backends.cudnn.deterministic." in run()


WRAPPED = """
import torch

class Items(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.ones(4) * index, index % 2

class Plain(torch.optim.SGD):
    def step(self):
        return super().step()

def train(net, loader, context):
    optimizer = Plain(net.parameters(), context.lr)
    for x, y in loader:
        torch.nn.functional.cross_entropy(net(x), y).backward()
        optimizer.step()
"""


@pytest.mark.integration
def test_methods_that_an_earlier_run_has_wrapped_get_no_warning(tmp_path, monkeypatch, caplog):
    (tmp_path / "wrapped_methods.py").write_text(WRAPPED)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "wrapped_methods", module := importlib.import_module("wrapped_methods"))
    app = fedavg.app(TorchModel(torch.nn.Linear(4, 2), train=module.train), module.Items(), clients=2, rounds=1)
    here, there = (rc.run_sync(app, seed=1, engine=engine).digest for engine in ("local", "processes"))
    assert here == there and "other values" not in caplog.text
