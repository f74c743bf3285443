"""Saving, resuming, restarting and moving a role restore the same content."""

from __future__ import annotations

from pathlib import Path

import pytest

import rolecall as rc
from rolecall.core.records import LogLine
from tests.conftest import SOAK

HERE = str(Path(__file__).parent)
VARIANTS = range(40 if SOAK else 3)


@pytest.fixture(autouse=True)
def _roles(monkeypatch):
    monkeypatch.syspath_prepend(HERE)


@pytest.fixture(autouse=True)
def _one_thread(monkeypatch):
    """The roles compute with plain torch, whose last bits depend on the threads that earlier tests have left it."""
    torch = pytest.importorskip("torch")
    monkeypatch.setattr("rolecall.learn.pytorch.training._threads", [])  # or each run gives those back at its end
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def one_role(name, options, elements=None, **more):
    role = rc.RoleSpec(f"snapshot_roles:{name}", options=options, elements=elements or {})
    roles = {"a": {"role": role}, "b": {"mover": rc.RoleSpec("snapshot_roles:Mover")}}
    return rc.App(
        name="snapshots",
        seed=1,
        nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
        roles=roles,
        relationships={"b/mover": {"nodes": "*/node"}, "*/node": {"manager": "b/mover"}},
        import_from=[HERE],
        **more,
    )


def generated(variant, rounds=6, name="Generated", files=None, **more):
    built = rc.ElementSpec(factory="snapshot_roles:make_tree", options={"variant": variant}, **(files or {}))
    return one_role(name, {"variant": variant, "rounds": rounds, "pause_s": 1.0}, {"built": built}, **more)


def run(app, **options):
    return rc.run_sync(app, engine="sim", **options)


def seen(history):
    return history.states["a/role"].seen


def begins(history):
    return [metric.values["begins"] for metric in history.metrics if "begins" in metric.values]


@pytest.mark.sample(6)
@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize(("name", "crashing"), [("Generated", "Crashing"), ("Prepared", "PreparedCrashing")])
def test_a_resumed_a_moved_and_a_restarted_role_continue_as_an_undisturbed_one(name, crashing, variant, tmp_path):
    expected = seen(run(generated(variant, 6, name)))
    assert len(set(expected)) == 6
    run(generated(variant, 2, name), checkpoints=tmp_path)
    run(generated(variant, 4, name), checkpoints=tmp_path, resume="last")
    resumed = run(generated(variant, 6, name), checkpoints=tmp_path, resume="last")
    assert (begins(resumed), seen(resumed)) == ([0, 2, 4], expected)
    moved = run(generated(variant, 6, name, start="b/mover.move"))
    assert (begins(moved), seen(moved)) == ([0, 3], expected)
    restarted = run(generated(variant, name=crashing))
    assert (begins(restarted), seen(restarted)) == ([0, 3], expected)


@pytest.mark.parametrize("variant", VARIANTS)
def test_a_saved_element_continues_as_an_undisturbed_one(variant, tmp_path):
    file = str(tmp_path / "built.safetensors")
    parts = seen(run(generated(variant, 2, "Saved", {"save": file})))
    for _ in range(2):
        parts += seen(run(generated(variant, 2, "Saved", {"save": file, "restore": file})))
    assert parts == seen(run(generated(variant, 6, "Saved")))


def tuning(rounds, changes="", **elements):
    return one_role("Tuning", {"rounds": rounds, "changes": changes}, elements)


@pytest.mark.parametrize(("changes", "most_bytes"), [("", 20_000), ("frozen", 1_100_000)])
def test_a_checkpoint_has_only_what_has_changed(changes, most_bytes, tmp_path):
    run(tuning(2, changes), checkpoints=tmp_path)
    assert (tmp_path / "last-checkpoint.safetensors").stat().st_size < most_bytes
    assert seen(run(tuning(4, changes), checkpoints=tmp_path, resume="last")) == seen(run(tuning(4, changes)))


def test_a_new_setting_replaces_an_element_that_the_role_has_not_changed(tmp_path):
    run(tuning(1), checkpoints=tmp_path)
    step = rc.ElementSpec(factory="snapshot_roles:make_step")
    first, second = (float(text[1:].partition(",")[0]) for text in seen(run(tuning(2, step=step), resume=tmp_path)))
    assert second - first == pytest.approx(5)


def test_other_frozen_weights_are_refused_by_name(tmp_path):
    run(tuning(1), checkpoints=tmp_path)
    with pytest.raises(rc.errors.DataError, match=r"a/role\.net: .*frozen entry '0\.weight' now has other values"):
        run(tuning(2), resume=tmp_path, seed=2)


@pytest.mark.parametrize(("changes", "why"), [("things", "_thread.lock"), ("foreign", "argparse:Namespace")])
def test_a_changed_element_that_cannot_be_captured_is_named_once(changes, why, tmp_path):
    records = []
    run(tuning(3, changes), checkpoints=tmp_path, checkpoint_every=1, observers=[records.append])
    [error] = [record.text for record in records if isinstance(record, LogLine) and record.level == "error"]
    assert "'things' cannot be saved" in error and why in error
    run(tuning(4), resume=tmp_path, observers=[records.append])
    assert any(isinstance(record, LogLine) and "'things' was not saved" in record.text for record in records)


def test_a_snapshot_cannot_name_other_code_than_the_users():
    from rolecall.runtime.hosting.snapshot_packing import find_trusted

    for name in ("argparse:Namespace", "snapshot_roles:threading.Thread", "torch:load", "rolecall.app.files:load"):
        with pytest.raises(ValueError, match=name):
            find_trusted(name, rc.Role)


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_a_failed_save_fails_the_run(engine, tmp_path):
    things = rc.ElementSpec(factory="snapshot_roles:make_things", save=str(tmp_path / "things"))
    with pytest.raises(rc.errors.ApplicationFailed, match=r"a/role failed in saving its element 'things'") as failed:
        rc.run_sync(tuning(1, "foreign", things=things), engine=engine)
    assert failed.value.history.states["a/role"].round == 1
