"""A worker is one host: its links, certificate and management do not grow with the nodes on it."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import rolecall as rc
from rolecall.app.portable import FOLDED, portable, received
from rolecall.app.spec import Recovery
from rolecall.engines.conductor import snapshots
from rolecall.engines.handle import ControlHandle
from rolecall.engines.launchers import workers
from rolecall.engines.launchers.processes import ProcessLauncher
from rolecall.engines.node import mapped_arrays
from rolecall.runtime.remote.sending import PeerLinks
from rolecall.wire.link import frames

ROUNDS = [[3, 4, 5, 6], [7, 8, 3, 4], [9, 10, 5, 8], [3, 11, 12, 13]]


def population(clients: int, data: Any = None, *, rounds: list[list[int]] = ROUNDS, **more: Any) -> rc.App:
    server = {key: more.pop(key) for key in ("kills_in", "marker") if key in more}
    server_class = more.pop("server", "Server")
    values = np.arange(clients, dtype=np.float64) ** 2 if data is None else data
    element = rc.ElementSpec(factory="hosted_roles:load", options={"values": values})
    return rc.App(
        name="population",
        nodes={"server": rc.NodeSpec(), f"c[1-{clients}]": rc.NodeSpec()},
        roles={
            "server": {"server": rc.RoleSpec(f"hosted_roles:{server_class}", {"rounds": rounds, **server})},
            "c*": {"client": rc.RoleSpec("hosted_roles:Client", {"index": "$ordinal"}, {"data": element})},
        },
        relationships={"server": {"clients": "c*/client"}},
        start="server/server.run",
        seed=1,
        import_from=[str(Path(__file__).parent)],
        **more,
    )


def steer(app: rc.App, work: Any, **options: Any) -> rc.History:
    """Run an application on `processes` until `work`, which gets the control handle, has returned."""

    def on_control(handle: ControlHandle) -> None:
        async def run() -> None:
            try:
                await work(handle)
            finally:
                handle.stop.set()

        handle.tasks.append(run)

    return rc.run_sync(app, engine="processes", on_control=on_control, **options)


def test_a_large_population_is_sent_as_ranges_and_patterns() -> None:
    app = rc.expand(population(2_000))
    tree = portable(app, folds=True)
    assert FOLDED in tree
    assert (list(tree["nodes"]), list(tree["roles"])) == (["server", "c[1-2000]"], ["server", "c*"])
    unfolded, listed = received(tree), received(portable(app))
    assert list(unfolded.nodes) == list(listed.nodes)
    for node in ("c1", "c1234", "c2000"):
        one, other = unfolded.roles[node]["client"], listed.roles[node]["client"]
        assert (one.class_, one.options) == (other.class_, other.options) == ("hosted_roles:Client", one.options)
        assert one.options == {"index": int(node[1:]) - 1}


def test_datasets_of_single_clients_are_listed_by_node() -> None:
    parts = [np.full(1, index) for index in range(1_001)]
    assert FOLDED not in portable(rc.expand(population(1_001, {"$cycle": parts})), folds=True)


@pytest.mark.integration
def test_links_certificates_and_requests_do_not_grow_with_the_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    counts, send, issue, joined = Counter[str](), PeerLinks.send, workers.issue, workers.WorkerEngine._joined

    def count_send(self: PeerLinks, peer: str, frame: Any, *args: Any, **options: Any) -> None:
        counts["requests"] += isinstance(frame, frames.CallFrame)
        send(self, peer, frame, *args, **options)

    monkeypatch.setattr(PeerLinks, "send", count_send)  # of the conductor: the workers are other processes
    monkeypatch.setattr(workers, "issue", lambda *args: counts.update(["certificates"]) or issue(*args))
    monkeypatch.setattr(workers.WorkerEngine, "_joined", lambda *args: counts.update(["links"]) or joined(*args))
    monkeypatch.setattr(ProcessLauncher, "host", "localhost")  # as for containers, links then need certificates
    found = []
    for clients, rounds in ((20, ROUNDS), (2_000, [list(range(start, start + 50)) for start in (1, 51, 101, 151)])):
        app = population(clients, rounds=rounds)
        history, local = rc.run_sync(app, engine="processes", workers=2), rc.run_sync(app)
        assert (history.returned, history.states) == (local.returned, local.states)
        assert list(history.returned.values()) == [clients]
        found.append(dict(counts))
        counts.clear()
    assert found[0] == found[1]
    assert (found[0]["links"], found[0]["certificates"]) == (2, 3)


@pytest.mark.integration
@pytest.mark.parametrize("clients", [2_000, pytest.param(20, marks=pytest.mark.soak)])
def test_a_killed_host_returns_with_its_dormant_nodes(clients: int, tmp_path: Path) -> None:
    rounds = [*ROUNDS, [clients - 2, clients - 1, clients]]
    recovery = Recovery(backoff_s=0.05)
    app = population(
        clients, rounds=rounds, kills_in=2, marker=str(tmp_path / "killed"), on_failure="rerun", recovery=recovery
    )
    history = rc.run_sync(app, engine="processes", workers=2)  # the server is with the even clients
    undisturbed = rc.run_sync(population(clients, rounds=rounds))
    assert set(history.lost_nodes) == {f"c{number}" for number in range(1, clients, 2)}
    assert (history.returned, history.states) == (undisturbed.returned, undisturbed.states)
    assert len(history.failures) < 120


@pytest.mark.sample(3)
@pytest.mark.parametrize("policy", ["rerun", "reassign"])
@pytest.mark.parametrize(
    "engine", ["local", "sim", pytest.param("processes", marks=[pytest.mark.integration, pytest.mark.soak])]
)
def test_clients_that_were_opened_in_a_long_round_are_rolled_back(
    engine: str, policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "PERIOD_S", 0.05)
    app = population(40, server="SlowlyFailingServer", on_failure=policy, recovery=Recovery(backoff_s=0.01))
    history = rc.run_sync(app, engine=engine)
    assert [failure.role for failure in history.failures] == ["server/server"]
    assert history.states == rc.run_sync(population(40)).states


@pytest.mark.integration
def test_the_loss_of_a_host_is_summarized_and_rolled_back_past_a_checkpoint(tmp_path: Path) -> None:
    rounds, recovery = [[3, 4], [6, 7], [8, 9]], Recovery(backoff_s=0.05, snapshot_every=3)
    app = population(
        40, rounds=rounds, kills_in=2, marker=str(tmp_path / "killed"), on_failure="rerun", recovery=recovery
    )
    records: list[Any] = []
    history = rc.run_sync(
        app, engine="processes", workers=2, checkpoints=tmp_path / "run", checkpoint_every=1, observers=[records.append]
    )
    assert "server" in history.lost_nodes
    assert history.states == rc.run_sync(population(40, rounds=rounds)).states
    errors = [record.text for record in records if getattr(record, "level", None) == "error"]
    assert sum("the node is lost" in text for text in errors) == 5
    assert sum("with 15 more nodes" in text for text in errors) == 1 and len(history.lost_nodes) == 21


@pytest.mark.integration
def test_a_host_cannot_report_on_a_node_of_another_host() -> None:
    records: list[Any] = []
    history = rc.run_sync(
        population(40, server="MisreportingServer"), engine="processes", workers=2, observers=[records.append]
    )  # the server is with the even clients
    assert [record.role for record in records if "marked" in getattr(record, "values", ())] == ["c2/client"]
    errors = [record.text for record in records if getattr(record, "level", None) == "error"]
    assert len(errors) == 3
    for text, subject in zip(errors, ("c1/client", "c3", "c39"), strict=True):
        assert f"report of {subject}" in text
    assert history.states == rc.run_sync(population(40)).states


@pytest.mark.integration
def test_dormant_nodes_are_managed_and_move_roles_within_and_between_hosts(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mapped_arrays, "LEAST_BYTES", 1)
    role, seen = rc.RoleId("c1001/client"), []

    async def work(handle: ControlHandle) -> None:
        assert "c1001" in handle.dormant
        for source, to in (("c1001", "c1003"), ("c1003", "c1004"), ("c1004", "c1001")):
            seen.append(await handle.node(source).call(role, "describe", {}))
            await handle.node(source).call(role, "work", {})
            assert (await handle.node(source).move(role, to)).node == to
        assert [info.role for info in (await handle.node("c1001").status()).roles] == ["c1001/node", role]
        assert len(handle.dormant) > 1_980

    history = steer(population(2_000, until="stopped"), work, workers=2)
    (first, is_copy, is_writable), (second, *_), (third, *_) = seen
    assert first == second != third
    assert (is_copy, is_writable) == (False, True)
    assert (history.states[role].round, history.states[role].total) == (3, 3 * 1000**2)
    assert capfd.readouterr().out.splitlines() == [f"{node}: described 1000" for node in ("c1001", "c1003", "c1004")]


@pytest.mark.integration
def test_more_workers_than_the_limit_of_links_are_refused() -> None:
    with pytest.raises(rc.errors.ConfigError, match=r"limits\.links.*needs links to 3 workers, and its limit is 2"):
        rc.run_sync(population(20), engine="processes", workers=3, overrides=["limits.links=2"])


@pytest.mark.integration
@pytest.mark.soak
def test_a_population_resumes_on_hosts(tmp_path: Path) -> None:
    options: dict[str, Any] = {"engine": "processes", "checkpoints": tmp_path, "checkpoint_every": 1}
    rc.run_sync(population(2_000, rounds=ROUNDS[:2]), **options)  # each checkpoint makes the clients dormant again
    resumed = rc.run_sync(population(2_000), resume="last", **options)
    assert resumed.states == rc.run_sync(population(2_000)).states
