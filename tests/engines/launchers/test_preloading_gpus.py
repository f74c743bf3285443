"""The fork server must not start a GPU's driver: the nodes that it forks could not use the GPU then."""

from __future__ import annotations

import os
import sys
from types import ModuleType

import pytest

import rolecall as rc
from rolecall.engines.launchers.fork import client


@pytest.mark.parametrize(("kind", "is_preloaded"), [(None, True), ("cuda", True), ("mps", False), ("xpu", False)])
def test_transformers_is_preloaded_only_where_its_questions_start_no_driver(kind, is_preloaded, monkeypatch):
    own, large = ModuleType("own"), ModuleType("transformers")
    own.__file__, own.transformers = "/home/me/own.py", large
    for module in (own, large):
        monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr(client, "find_accelerator_type", lambda: kind)
    found = client.preloaded({"roles": {"n": {"role": {"class": "own:Role"}}}})
    assert "torch" in found
    assert any(name.startswith("transformers") for name in found) == is_preloaded


class Asking(rc.Role):
    async def main(self) -> None:
        self.log(uses_nvml=int(os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"]))


@pytest.mark.integration
def test_cuda_is_asked_for_without_its_driver(monkeypatch):
    monkeypatch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK", raising=False)
    app = rc.App(name="asking", nodes={"a": rc.NodeSpec()}, roles={"a": {"asking": rc.RoleSpec(Asking)}})
    assert rc.run_sync(app, engine="processes").last("uses_nvml") == 1
