"""Which role holds the model of a run, and which round is the best."""

from __future__ import annotations

from pathlib import Path

import pytest

import rolecall as rc
from rolecall.core.records import Metric

from .model_roles import (
    Compressor,
    FailingServer,
    FromZero,
    Holder,
    Judge,
    Judged,
    Learner,
    Server,
    Unnamed,
    WithResidual,
    weights,
)


def application(roles, **fields):
    by_node = {role.split("/")[0]: {role.split("/")[1]: spec} for role, spec in roles.items()}
    nodes = dict.fromkeys(by_node, rc.NodeSpec())
    return rc.App(name="models", nodes=nodes, roles=by_node, import_from=[str(Path(__file__).parent)], **fields)


CLIENTS = {f"client{n}/trainer": rc.RoleSpec(Holder, {"value": n}) for n in (1, 2)}
SERVER = {"server/server": rc.RoleSpec(Server, {"value": 9})}
RESIDUAL = {"client1/trainer": rc.RoleSpec(Compressor)}


@pytest.mark.parametrize(
    ("roles", "fields", "value"),
    [
        (RESIDUAL | SERVER, {}, 9),
        ({"server/server": rc.RoleSpec(Server, {"value": 9}, extensions=[WithResidual])}, {}, 9),
        (CLIENTS, {}, 1),
        (CLIENTS | SERVER, {"start": "server/server.run"}, 9),
        (CLIENTS | SERVER, {"model": "server/server"}, 9),
        (CLIENTS | SERVER, {"model": "client2/trainer", "start": "server/server.run"}, 2),
    ],
)
def test_the_history_and_the_file_have_the_model_of_the_same_role(roles, fields, value, tmp_path, caplog):
    history = rc.run_sync(application(roles, **fields), checkpoints=tmp_path)
    assert history.final == rc.Tensors.load(tmp_path / "model.safetensors") == weights(value)
    assert not caplog.text


def test_an_ambiguous_model_is_reported_once_with_the_key_to_set(tmp_path, caplog):
    assert rc.run_sync(application(CLIENTS | SERVER), checkpoints=tmp_path).final == weights(9)
    [warning] = caplog.messages
    assert "both server/server and client1/trainer" in warning and 'model="server/server"' in warning


def test_several_unnamed_tensors_are_reported(caplog):
    assert rc.run_sync(application({"a/b": rc.RoleSpec(Unnamed)})).final == weights(1)
    assert "Name the field that holds the model `params`" in caplog.text


def test_a_server_that_fails_before_its_first_round_leaves_no_model():
    with pytest.raises(rc.errors.ApplicationFailed) as raised:
        rc.run_sync(application(RESIDUAL | {"server/server": rc.RoleSpec(FailingServer)}))
    assert raised.value.history.final is None


@pytest.mark.parametrize(("model", "message"), [("server/servr", "Did you mean"), ("client*/trainer", "the one role")])
def test_the_key_model_must_name_one_role(model, message):
    with pytest.raises(rc.errors.ConfigError, match=f"model: .*{message}"):
        rc.run_sync(application(CLIENTS | SERVER, model=model))


def learner(**options):
    return application({"a/learner": rc.RoleSpec(Learner, options)})


@pytest.mark.parametrize(
    "style", ["log first", "store first", "log first, no safe points", "store first, no safe points"]
)
def test_the_best_model_is_that_of_the_first_round_with_the_highest_accuracy(style):
    history = rc.run_sync(learner(style=style))
    assert (history.best_round, history.best, history.final) == (3, weights(3), weights(7))


@pytest.mark.parametrize("engine", ["local", "sim", "processes"])
def test_the_best_round_needs_no_checkpoint_and_survives_a_resume(engine, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    rc.run_sync(learner(rounds=4), engine=engine, checkpoints=first, checkpoint_every=2)
    assert rc.Tensors.load(first / "best-model.safetensors") == weights(3)
    (first / "best-model.safetensors").unlink()
    history = rc.run_sync(learner(), engine=engine, checkpoints=second, resume=first)
    assert (history.best_round, history.best, history.resumed_round) == (3, weights(3), 4)
    assert rc.Tensors.load(second / "best-model.safetensors") == weights(3)
    assert [round for round, _ in history.curve("accuracy")] == [1, 2, 3, 4, 5, 6, 7]
    times = [metric.time_s for metric in history.metrics]
    assert times == sorted(times)


@pytest.mark.parametrize(("fails_at", "best"), [(3, 2), (5, 3)])
def test_a_run_that_fails_leaves_its_best_completed_round(fails_at, best, tmp_path):
    with pytest.raises(rc.errors.ApplicationFailed) as raised:
        rc.run_sync(learner(fails_at=fails_at), checkpoints=tmp_path, checkpoint_every=100)
    assert raised.value.history.best == rc.Tensors.load(tmp_path / "best-model.safetensors") == weights(best)


def test_there_is_no_best_model_if_the_tested_parameters_are_uncertain():
    history = rc.run_sync(application({"a/learner": rc.RoleSpec(FromZero)}))
    assert (history.best_round, history.best) == (None, None)


def test_a_tester_on_another_node_says_what_it_has_tested():
    roles = {"a/learner": rc.RoleSpec(Judged), "b/judge": rc.RoleSpec(Judge)}
    history = rc.run_sync(application(roles, relationships={"a": {"judge": "b/judge"}}), engine="sim")
    assert (history.best_round, history.best) == (3, weights(3))


# ---------------------------------------------------------------------------------------------------- checkpoint files


@pytest.fixture
def checkpoint(tmp_path):
    rc.run_sync(learner(rounds=2), checkpoints=tmp_path)
    return tmp_path / "last-checkpoint.safetensors"


def test_no_changed_byte_of_a_checkpoint_changes_what_is_resumed(checkpoint):
    from rolecall.engines.recovery.checkpoint_file import read_checkpoint

    whole = checkpoint.read_bytes()
    expected = repr(read_checkpoint(checkpoint))
    for at in range(len(whole)):
        checkpoint.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        try:
            assert repr(read_checkpoint(checkpoint)) == expected  # base64 has spare bits
        except rc.errors.DataError as error:
            assert str(checkpoint) in str(error)


def test_a_newer_checkpoint_and_a_model_file_are_refused_by_name(checkpoint):
    checkpoint.write_bytes(checkpoint.read_bytes().replace(b'"rolecall.format":"3"', b'"rolecall.format":"4"'))
    with pytest.raises(rc.errors.DataError, match=r"last-checkpoint.safetensors: .*format 4.*Upgrade rolecall"):
        rc.run_sync(learner(), resume=checkpoint)
    with pytest.raises(rc.errors.DataError, match=r"model.safetensors: this is not a checkpoint"):
        rc.run_sync(learner(), resume=checkpoint.with_name("model.safetensors"))


def test_what_a_killed_write_has_left_is_removed_and_nothing_else(checkpoint):
    left, own = checkpoint.with_name(".model.safetensors.x1y2z3_4"), checkpoint.with_name(".notes")
    for directory in left, own:
        directory.mkdir()
        (directory / "model.safetensors").write_bytes(b"half")
    rc.run_sync(learner(), resume=checkpoint)
    assert (left.exists(), own.exists()) == (False, True)


def test_parameters_that_differ_from_the_checkpoint_are_named(tmp_path, caplog):
    app = application(
        {"a/b": rc.RoleSpec(Learner, {"rounds": "${rounds}"})}, parameters={"rounds": 2, "o": {"lr": 0.1}}
    )
    rc.run_sync(app, overrides=["o.lr=0.5"], checkpoints=tmp_path)
    caplog.clear()  # no role uses o.lr, which `--set` reports
    rc.run_sync(app, overrides=["rounds=3"], resume=tmp_path)
    assert caplog.messages == ["resume: o.lr was 0.5 and is now 0.1"]


def test_the_curve_of_a_long_run_of_several_roles():
    """With a pass over all points for each round, this would take hours."""
    roles = [rc.RoleId(f"n{n}/peer") for n in (1, 2)]
    metrics = [Metric(0.0, role, {"round": r, "loss": r + n}) for r in range(100_000) for n, role in enumerate(roles)]
    history = rc.History(
        app=learner(), status="ok", metrics=metrics, returned={}, states={}, final=None, digest="", wall_s=0.0
    )
    assert history.curve("loss", role="n*/peer") == [(r, r + 0.5) for r in range(100_000)]
