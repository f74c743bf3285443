"""MKL has chosen its kernels before two threads compute, since a thread that meets the choice gets an inexact one.

The race cannot be forced. Instead, MKL's debugging variable makes a first call see the processor type that the losing
thread sees. It has no effect once the choice is made.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

pytest.importorskip("torch")
pytestmark = pytest.mark.integration

COMMON = """
import os
import numpy as np
import rolecall as rc

def error():
    import torch
    x = torch.linspace(0.1, 1.1, 100)
    os.environ["MKL_VML_DEBUG_CPU_TYPE"] = "9"
    return float(np.abs(x.sqrt().numpy() / np.sqrt(x.numpy()) - 1).max())
"""
OWN_ROLE = """
class Rooting(rc.Role):
    async def main(self):
        await self.compute(os.getpid)  # a thread has run before torch is there
        import torch
        self.log(error=await self.compute(error))

app = rc.App(name="roots", nodes={"a": rc.NodeSpec()}, roles={"a": {"rooting": rc.RoleSpec(Rooting)}})
print(rc.run_sync(app).last("error"))
"""
MODEL = """
import torch
from rolecall.learn import TorchModel

TorchModel(torch.nn.Linear(2, 2))
print(error())
"""


@pytest.mark.parametrize("script", [OWN_ROLE, MODEL], ids=["own role", "model"])
def test_the_first_square_root_of_a_process_is_exact(script):
    done = subprocess.run([sys.executable, "-c", COMMON + script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert float(done.stdout) < 1e-6
