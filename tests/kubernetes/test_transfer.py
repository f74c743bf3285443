"""What a submitter and a conductor's pod exchange, without a cluster between them."""

from __future__ import annotations

import os

import anyio
import msgspec
import pytest

pytest.importorskip("kubernetes_asyncio")

import rolecall as rc
from rolecall.app.portable import portable
from rolecall.architectures import CATALOGUE
from rolecall.comparing.workload import packaged
from rolecall.engines.launchers.kubernetes.exchange import JobOptions, JobRequest, PackedHistory, separate_objects
from rolecall.engines.launchers.kubernetes.job_client import JobClient
from rolecall.engines.launchers.kubernetes.protocol import PIECE_BYTES, RemoteFile
from rolecall.engines.launchers.kubernetes.transfer_server import TransferServer
from rolecall.engines.run import prepare
from rolecall.wire.serialization.inspection import fingerprint, load_value, save_value

SECRET = b"s" * 32


@pytest.fixture
def with_client(tmp_path):
    (pod := tmp_path / "pod").mkdir()

    async def call(work, secret=SECRET):
        async with JobClient.open_address(f"127.0.0.1:{port}", "test", secret) as client:
            return await work(client)

    with TransferServer(SECRET, pod, exchange=pod).serve(0) as port:
        yield lambda *arguments: anyio.run(call, *arguments)


@pytest.mark.parametrize("size", [0, PIECE_BYTES, PIECE_BYTES + 1])
def test_file_goes_both_ways_and_links_are_not_served(with_client, tmp_path, size):
    (file := tmp_path / "sent").write_bytes(os.urandom(size))
    (tmp_path / "pod" / "link").symlink_to(file)
    with_client(lambda client: client.upload("model", file))
    assert with_client(lambda client: client.fetch_directory(tmp_path / "back")) == ["model"]
    assert (tmp_path / "back" / "model").read_bytes() == file.read_bytes()


def test_pod_says_that_it_is_stopping(with_client):
    assert with_client(JobClient.read_phase) == "waiting"
    with_client(JobClient.stop)
    assert with_client(JobClient.read_phase) == "stopping"


def test_listed_version_is_fetched_although_the_run_replaces_it(with_client, tmp_path):
    (tmp_path / "pod" / "model").write_text("old")
    listed = with_client(JobClient.list_files)["model"]
    (tmp_path / "next").write_text("newer")
    (tmp_path / "next").replace(tmp_path / "pod" / "model")
    with_client(lambda client: client.download(listed, tmp_path))
    assert (tmp_path / "model").read_text() == "old"


def test_other_secret_is_refused(with_client):
    with pytest.raises(rc.errors.ConfigError, match="not that of this run"):
        with_client(JobClient.stop, b"x" * 32)


def test_file_larger_than_the_disk_is_refused(with_client, tmp_path):
    with pytest.raises(rc.errors.DataError, match="are free"):
        with_client(lambda client: client.download(RemoteFile("model", 1 << 62, ""), tmp_path))


@pytest.mark.parametrize("name", ["..", "../a", "/a", "a/b", "a\\b", "C:a", "a\n", ""])
def test_listing_cannot_name_a_path(name):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"name": name, "size": 1, "identity": ""}, RemoteFile)


@pytest.mark.soak
@pytest.mark.parametrize("name", CATALOGUE)
def test_architecture_and_its_history_survive_the_exchange(name, tmp_path):
    def send(value):
        save_value(tmp_path / "value", value)
        return load_value(tmp_path / "value", type(value))

    here = prepare(packaged(name, nodes=None, overrides=["rounds=2"], where="test", what="demo"), (), 3)
    tree, tables = separate_objects(portable(here.app, folds=True))
    unused = dict.fromkeys(("project_dir", "checkpoint_every", "resume")) | {"has_claim": False, "modules": {}}
    request = JobRequest(application=tree, tables=tables, options=JobOptions(), keeps_checkpoints=False, **unused)
    there = prepare(send(request).build_app(), (), 3)
    history = send(PackedHistory.pack(rc.run_sync(there, engine="sim"), there)).unpack(here, 0.0)
    expected = rc.run_sync(here, engine="sim")
    assert (history.digest, history.metrics) == (expected.digest, expected.metrics)
    assert fingerprint([history.states, history.returned]) == fingerprint([expected.states, expected.returned])
