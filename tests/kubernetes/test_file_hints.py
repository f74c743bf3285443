"""Errors about files say how a pod gets or keeps them."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.errors import ConfigError, DataError
from rolecall.runtime.hosting.contents import SCRATCH
from rolecall.runtime.hosting.element_files import require_savable


def test_saving_recommends_the_volumes_of_the_engine(tmp_path, monkeypatch):
    monkeypatch.setenv(SCRATCH, str(tmp_path))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "")
    with pytest.raises(DataError, match=r"containers\.claims"):
        require_savable(str(tmp_path / "model"), None, "model")
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST")
    with pytest.raises(DataError, match=r"containers\.mounts"):
        require_savable(str(tmp_path / "model"), None, "model")


@pytest.mark.parametrize("is_container", [True, False])
def test_missing_file_beside_a_module_recommends_the_image(tmp_path, monkeypatch, is_container):
    (tmp_path / "reads_sibling.py").write_text("open(__file__ + '.json')")
    monkeypatch.syspath_prepend(tmp_path)
    if is_container:
        monkeypatch.setenv(SCRATCH, str(tmp_path))
    app = rc.App(name="a", nodes={"a": rc.NodeSpec()}, roles={"a": {"a": rc.RoleSpec("reads_sibling:Role")}})
    with pytest.raises(ConfigError, match="FileNotFoundError") as caught:
        rc.run_sync(app)
    assert ("--with-project" in str(caught.value)) is is_container
