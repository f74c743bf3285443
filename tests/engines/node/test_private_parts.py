"""The errors, allow-lists and files of a private node."""

from __future__ import annotations

import errno
import json
import os
import re

import pytest

import rolecall as rc
from rolecall.core import errors, site_policy
from rolecall.core.declarations import declarations
from rolecall.core.disclosure import disclose
from rolecall.core.error_summary import summarize_for_others
from rolecall.core.files import sync_directory
from rolecall.core.records import DeadLetter
from rolecall.engines.node.private_agent import PrivateAgent
from rolecall.engines.node.private_rules import SERVICES, filter_record
from rolecall.engines.node.private_store import NEWEST_KEPT, RUNS_KEPT, PrivateStore, SiteSnapshot
from rolecall.engines.node.reports import KeepRequest, TypedValue
from rolecall.observe.failures import exit_code_of
from rolecall.runtime.hosting.element_files import _place
from rolecall.runtime.messaging.failures import from_wire, to_wire

ROLE = rc.RoleId("north/trainer")
NAME = "Jane Roe"


@pytest.fixture
def private(monkeypatch):
    monkeypatch.setattr(site_policy, "_policy", site_policy.SitePolicy(is_private=True))


@pytest.mark.parametrize(
    "error",
    [
        KeyError(NAME),
        UnicodeDecodeError("utf-8", NAME.encode(), 0, 1, NAME),
        rc.Refused(NAME),
        errors.DataError(NAME, NAME),
        errors.ConfigError(NAME, NAME),
        errors.NodeLost(ROLE, NAME, "unknown"),
        errors.QuorumMissed("train", 2, 1, {ROLE: ValueError(NAME)}),
        errors.RemoteError.of(json.JSONDecodeError(NAME, NAME, 0), "train"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_error_leaves_as_its_type_and_an_id_that_the_log_explains(private, caplog, error):
    sent = to_wire(error, "north/trainer.train")
    assert NAME not in repr(sent) + summarize_for_others(error)
    arrived = from_wire(sent)
    assert (type(arrived), exit_code_of(arrived)) == (type(error), exit_code_of(error))
    for name in ("role", "effect", "needed", "type_name"):
        assert getattr(arrived, name, None) == getattr(error, name, None)
    assert re.search(f"{re.search('error [0-9a-f]{12}', str(arrived))[0]}: .*{NAME}", caplog.text)


def test_disclosed_cause_does_not_disclose_the_error_around_it(private, caplog):
    error = errors.ElementError(ROLE, "data", NAME)
    error.__cause__ = disclose(errors.ConfigError("data", "there is no such name"))
    error.__cause__.args = (NAME,)
    sent = to_wire(error, "setup")
    assert "there is no such name" in sent.message
    assert NAME not in repr(sent)
    assert re.search(f"{re.search('error [0-9a-f]{12}', sent.message)[0]}: .*{NAME}", caplog.text)


def test_allowed_services_exist():
    assert declarations(PrivateAgent).channels.keys() >= SERVICES >= {"deliver_events", "roll_back", "snapshots"}


def test_only_the_dead_letter_of_a_failed_save_leaves_and_without_its_text():
    assert filter_record(DeadLetter(0.0, "event", ROLE, "news", NAME)) is None
    assert NAME not in filter_record(DeadLetter(0.0, "element", ROLE, "model", NAME)).reason


def test_state_directory_that_others_can_read_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("ROLECALL_STATE", str(tmp_path))
    tmp_path.chmod(0o755)
    with pytest.raises(errors.ConfigError, match="chmod 700"):
        PrivateStore(None, "north", "study")


def test_directory_sync_may_be_unsupported_but_must_not_fail(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(codes.pop(0), "no sync")

    codes = [errno.EINVAL, errno.EIO]
    monkeypatch.setattr(os, "fsync", fail)
    sync_directory(tmp_path)
    with pytest.raises(OSError, match="no sync"):
        sync_directory(tmp_path)


def test_name_of_a_run_cannot_lead_out_of_the_models(tmp_path):
    PrivateStore(str(tmp_path), "north", "study").write_models({"m": rc.Tensors({})}, "/../../x" * 99, 10**300, False)
    [file] = tmp_path.rglob("m.safetensors")
    assert file.parents[1] == tmp_path / "rolecall-private/north/study/models"


def write(store, content=b"x", run=0, purpose="checkpoint", needed=()):
    return store.write(SiteSnapshot({ROLE: TypedValue(content)}), KeepRequest(f"{run:016x}", purpose, list(needed)))


def test_needed_and_pending_snapshots_outlive_later_ones(tmp_path):
    store = PrivateStore(str(tmp_path), "north", "study")
    needed = write(store, b"needed")
    for _ in range(10):
        pending = write(store, b"pending", needed=[needed])
    for _ in range(10):
        write(store, purpose="restart")
    assert [store.read(key, ROLE).roles[ROLE].head for key in (needed, pending)] == [b"needed", b"pending"]
    assert len(list(tmp_path.rglob("*.safetensors"))) == 2 * NEWEST_KEPT + 1


def test_old_runs_are_deleted_unless_they_are_needed(tmp_path):
    store = PrivateStore(str(tmp_path), "north", "study")
    needed = write(store, b"needed")
    for run in range(1, RUNS_KEPT + 10):
        write(store, run=run, needed=[needed])
    assert store.read(needed, ROLE).roles[ROLE].head == b"needed"
    assert len(list(tmp_path.rglob("*.safetensors"))) <= RUNS_KEPT + 1


def test_names_from_the_conductor_cannot_lead_to_other_files(tmp_path):
    key = write(PrivateStore(str(tmp_path), "north", "other"))
    store = PrivateStore(str(tmp_path), "north", "../../study")
    own = write(store)
    assert [each.name for each in tmp_path.iterdir()] == ["rolecall-private"]
    assert (tmp_path / "rolecall-private").stat().st_mode & 0o077 == 0
    for wrong, role in ((key, ROLE), (f"../../other/snapshots/{key}", ROLE), (own, rc.RoleId("north/other"))):
        with pytest.raises(errors.DataError, match="is missing"):
            store.read(wrong, role)
    with pytest.raises(errors.DataError, match="id of the run"):
        store.write(SiteSnapshot({}), KeepRequest("..", "restart", []))
    with pytest.raises(errors.DataError, match="no access"):
        _place(f"x/../rolecall-private/north/other/snapshots/{key}.safetensors", str(tmp_path))


def test_damaged_snapshot_and_failed_write_are_reported(tmp_path):
    store = PrivateStore(str(tmp_path), "north", "study")
    key = write(store)
    [file] = tmp_path.rglob("*.safetensors")
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(errors.DataError, match="is damaged"):
        store.read(key, ROLE)
    with pytest.raises(errors.DataError, match=r"cannot be written \(Not a directory\)"):
        write(PrivateStore(str(file), "north", "study"))
