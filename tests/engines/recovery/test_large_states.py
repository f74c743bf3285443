"""States of any size are saved, moved and returned, whatever the limit of a message is."""

from __future__ import annotations

import os
from pathlib import Path

import anyio
import msgspec
import numpy as np
import pytest
import safetensors
from hypothesis import given, settings
from hypothesis import strategies as st

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.config import Limits
from rolecall.engines.node.shipments import SegmentCollector, split_segments
from rolecall.learn import LogisticRegression
from rolecall.sim.transport.frames import FramesConnection
from rolecall.wire import Malformed, WireLimits, load_value, save_value
from rolecall.wire.serialization import inspection
from tests.engines.recovery.large_roles import FAILURES, LIMIT, Hoarder, Mover, hoard_after

LAST = "last-checkpoint.safetensors"
SMALL = Limits(message_bytes=LIMIT, message_arrays=100)


def hoarding(rounds, table=None, **options):
    hoarder = rc.RoleSpec(Hoarder, {"rounds": rounds, **options}, {} if table is None else {"table": table})
    return rc.App(
        name="hoarding",
        nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
        roles={"a": {"hoarder": hoarder}, "b": {"mover": rc.RoleSpec(Mover)}},
        relationships={"b/mover": {"nodes": "*/node"}, "*/node": {"manager": "b/mover"}},
        start=["a/hoarder.run", *(["b/mover.move"] if "pause_s" in options else [])],
        limits=SMALL,
    )


def assert_complete(history, rounds, arrays=3):
    state, expected = history.states["a/hoarder"], hoard_after(rounds, arrays)
    assert (state.round, state.params, state.blob) == (rounds, expected.params, expected.blob)
    assert [array.tolist() for array in state.arrays] == [array.tolist() for array in expected.arrays]
    assert history.final == history.returned["a/hoarder.run"] == expected.params
    assert history.best == hoard_after(1).params


@pytest.mark.parametrize("engine", ["local", pytest.param("processes", marks=pytest.mark.integration)])
def test_large_state_is_checkpointed_resumed_and_returned(tmp_path, engine):
    table = np.zeros(2 * LIMIT, np.uint8)
    rc.run_sync(hoarding(1, table, arrays=8_200), engine=engine, checkpoints=tmp_path)
    history = rc.run_sync(hoarding(2, table, arrays=300), engine=engine, checkpoints=tmp_path, resume="last")
    assert history.resumed_round == 1
    assert history.last("table") == 2 * LIMIT
    assert_complete(history, 2, 300)
    assert rc.Tensors.load(tmp_path / "model.safetensors") == history.final


@pytest.mark.simulation
async def test_large_state_is_restarted_from_its_snapshot():
    FAILURES["a/hoarder"] = True
    async with rc.simulation(hoarding(3, fails_at=3), conductor="node", on_failure="rerun") as sim:
        history = await sim.finished()
    assert len(history.failures) == 1
    assert [round for round, _ in history.curve("loss")] == [1, 2, 3]
    assert_complete(history, 3)


def test_messages_of_a_simulated_transfer_do_not_depend_on_earlier_runs(monkeypatch):
    """A number that counts on from run to run would at some point take more bytes, and so more virtual time."""
    write, sent = FramesConnection.write, []

    def record(connection, segments):
        if connection.reader is not None:  # the handshake has random bytes, of a fixed size
            sent[-1].append([bytes(segment) for segment in segments])
        write(connection, segments)

    async def restart():
        FAILURES["a/hoarder"] = True
        async with rc.simulation(hoarding(2, fails_at=2), conductor="node", on_failure="rerun") as sim:
            assert len((await sim.finished()).failures) == 1

    monkeypatch.setattr(FramesConnection, "write", record)
    for _ in range(2):
        sent.append([])
        rc.simulate(restart, seed=0)
    assert any(b"take_arguments" in segment for chunk in sent[0] for segment in chunk)
    assert [at for at, (first, second) in enumerate(zip(*sent, strict=True)) if first != second] == []


@pytest.mark.simulation
async def test_large_state_moves_to_another_node():
    async with rc.simulation(hoarding(3, arrays=300, pause_s=10), conductor="node") as sim:
        history = await sim.finished()
    assert "b/mover.move" in history.returned
    assert_complete(history, 3, 300)


def test_header_of_a_checkpoint_does_not_grow_with_the_state(tmp_path):
    rc.run_sync(hoarding(1, arrays=1_000), checkpoints=tmp_path)
    whole = (tmp_path / LAST).read_bytes()
    assert int.from_bytes(whole[:8], "little") < 400
    assert sorted(name for name, _ in safetensors.deserialize(whole)) == ["content", "sizes"]


def test_checkpoint_that_cannot_be_read_back_replaces_nothing(tmp_path, monkeypatch, caplog):
    rc.run_sync(hoarding(1), checkpoints=tmp_path)
    before = (tmp_path / LAST).read_bytes()
    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", lambda descriptor: os.pwrite(descriptor, b"lost", LIMIT))  # a faulty disk
        rc.run_sync(hoarding(2), checkpoints=tmp_path, resume="last")
    assert f"{LAST}: what was written cannot be read back" in caplog.text
    assert (tmp_path / LAST).read_bytes() == before


def test_checkpoint_of_format_2_resumes(tmp_path):
    """The file is the one that release b932679 has written after two rounds of this application."""
    file = Path(__file__).with_name("format-2-checkpoint.safetensors")
    assert b'"rolecall.format":"2"' in file.read_bytes()[:200]

    def app(rounds):
        return fedavg.app(LogisticRegression, "digits", clients=2, rounds=rounds, seed=1)

    resumed, whole = rc.run_sync(app(3), checkpoints=tmp_path, resume=file), rc.run_sync(app(3))
    assert resumed.resumed_round == 2
    assert resumed.final.distance(whole.final) < 1e-5
    assert b'"rolecall.format":"3"' in (tmp_path / LAST).read_bytes()[:200]


@pytest.mark.parametrize("attachment", [None, {"extra": b"x" * 5_000}])
def test_value_with_a_large_header_is_saved_and_loaded(tmp_path, monkeypatch, attachment):
    monkeypatch.setattr(inspection, "_HEADER_BYTES", 1_000)
    value = {"blob": bytes(range(256)) * 20, "arrays": [np.arange(n) for n in range(30)]}
    save_value(tmp_path / "value", value, attachment=attachment)
    assert int.from_bytes((tmp_path / "value").read_bytes()[:8], "little") < 400
    np.testing.assert_equal(load_value(tmp_path / "value"), value)
    assert inspection.load_attachment(tmp_path / "value", dict) == attachment
    os.truncate(tmp_path / "value", 5_000)
    with pytest.raises(rc.errors.DataError, match="value: is not a complete safetensors file"):
        load_value(tmp_path / "value")


@settings(max_examples=25)
@given(st.lists(st.binary(max_size=40), max_size=12), st.integers(4, 200), st.integers(1, 5))
def test_parts_keep_to_the_limits_and_give_the_segments_back(segments, message_bytes, arrays):
    collector = SegmentCollector()
    for _ in range(2):
        for part in split_segments(segments, WireLimits(message_bytes=message_bytes, tensors=arrays)):
            assert len(part) <= arrays and sum(map(len, part)) <= message_bytes
            with pytest.raises(Malformed, match="missing"):
                collector.take()
            collector.add(part)
        with pytest.raises(Malformed, match="not announced"):
            collector.add([np.zeros(1, np.uint8)])
        assert list(map(bytes, collector.take())) == segments


def test_saving_creates_directories_and_errors_name_the_given_path(tmp_path):
    model = rc.Tensors({"w": [1.0]})
    model.save(tmp_path / "new" / "deep" / "model.safetensors")
    assert rc.Tensors.load(tmp_path / "new" / "deep" / "model.safetensors") == model
    with pytest.raises(IsADirectoryError) as raised:
        model.save(tmp_path / "new")
    assert (raised.value.filename, raised.value.filename2) == (str(tmp_path / "new"), None)


@pytest.mark.simulation
async def test_states_of_a_failed_run_are_kept_as_long_as_they_keep_arriving():
    FAILURES["a/hoarder"] = True
    app = hoarding(3, fails_at=2)
    app.nodes["a"] = rc.NodeSpec(network="dsl")
    with pytest.raises(rc.errors.ApplicationFailed, match="planned") as raised:
        async with rc.simulation(msgspec.structs.replace(app, limits=Limits()), conductor="node") as sim:
            await sim.finished()
    assert raised.value.history.states["a/hoarder"].blob == hoard_after(1).blob
    assert anyio.current_time() > 20
