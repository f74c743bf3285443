"""The commands that control runs and nodes, and `run -d`, with a run in a process of its own."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from rolecall.app.conversion import dump, read
from rolecall.cli.targets import complete_names, complete_roles

from .conftest import Rolecall

HERE = Path(__file__).parent


COMMANDS = (
    "ps",
    "status",
    "top",
    "logs",
    "call",
    "assign",
    "pause",
    "resume",
    "relate",
    "move",
    "drain",
    "offload",
    "stop",
)


def application(directory: Path, class_: str = "Adder", name: str = "adding", **nodes: Any) -> Path:
    app = {
        "name": name,
        "nodes": {"n[1-2]": {}, **nodes},
        "roles": {"n*": {"adder": {"class": f"managed:{class_}"}}},
        "until": {"seconds": 600},
        "import_from": [str(HERE)],
    }
    path = directory / f"{name}.yaml"
    path.write_text(dump(app))
    return path


def command(*arguments: Any) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, "-m", "rolecall", *map(str, arguments)]
    return subprocess.run(words, capture_output=True, text=True, check=False)


def detached(directory: Path, app: Path, *arguments: str) -> dict[str, Any]:
    done = command("run", app, "-d", "--format", "jsonl", "--runs-dir", directory / "runs", *arguments)
    assert done.returncode == 0, done.stderr
    told, last = (json.loads(line) for line in done.stdout.splitlines())
    assert last == {"event": "finished", "terminal": True, "status": "ok"}
    assert told.pop("event") == "detached"
    return dict(told)


def kill(run: dict[str, Any]) -> None:
    """Kill a detached run and wait for it: until the signal takes effect, the next test would find it."""
    process = psutil.Process(run["pid"])
    process.kill()
    process.wait(timeout=20)


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory, reaping: None) -> Iterator[Path]:
    """Use a directory of this module's own for records of what runs."""
    with pytest.MonkeyPatch.context() as patch:
        directory = tmp_path_factory.mktemp("managed")
        patch.setenv("ROLECALL_STATE", str(directory / "state"))
        for name in ("ROLECALL_CERTS", "ROLECALL_SECRET_FILE", "ROLECALL_LISTEN"):
            patch.delenv(name, raising=False)
        yield directory


@pytest.fixture(autouse=True)
def _state(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ROLECALL_STATE", str(state / "state"))


@pytest.fixture(scope="module")
def adding(state: Path) -> Iterator[dict[str, Any]]:
    """Return what is known of a run that goes on, with an adder on each of two nodes."""
    run = detached(state, application(state))
    yield run
    with contextlib.suppress(psutil.NoSuchProcess):
        kill(run)


# ------------------------------------------------------------------------------------------ what there is


@pytest.mark.integration
def test_runs_are_listed(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    [row] = rolecall("ps", "--format", "jsonl").of("run")
    assert row.pop("up_s") > 0
    assert row == {
        "event": "run",
        "id": f"adding-{adding['pid']}",
        "engine": "local",
        "application": "adding",
        "answers": True,
        "nodes": 2,
        "pid": adding["pid"],
        "listens": None,
        "run_dir": adding["run_dir"],
    }
    heading, line = rolecall("ps").out.splitlines()
    assert heading.split()[:2] == ["id", "what"]
    assert line.startswith(f"{adding['id']}  run, local")


@pytest.mark.integration
def test_the_status_of_nodes_is_shown(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    done = rolecall("status", "--format", "jsonl")
    assert [event["node"] for event in done.of("node")] == ["n1", "n2"]
    [node] = rolecall("status", "n2", "--format", "jsonl").of("node")
    assert (node["application"], node["dead_letters"]) == ("adding", 0)
    assert [(role["role"], role["class"], role["status"]) for role in node["roles"]][1] == (
        "n2/adder", "managed:Adder", "ready",
    )  # fmt: skip
    first, *rest = rolecall("status", "n1").out.splitlines()
    assert first.startswith("n1: up ")
    assert [line.split()[:2] for line in rest[:2]] == [["n1/node", "ready"], ["n1/adder", "ready"]]
    by_pattern = rolecall("status", "n[1-2]", "--format", "jsonl").of("node")
    assert [event["node"] for event in by_pattern] == ["n1", "n2"]
    by_run = rolecall("status", str(adding["pid"]), "--format", "jsonl").of("node")
    assert [event["node"] for event in by_run] == ["n1", "n2"]


def test_names_are_completed(adding: dict[str, Any]) -> None:
    assert complete_names("") == [adding["id"], "n1", "n2"]
    assert complete_names("n2") == ["n2"]
    assert complete_names("n1/") == complete_roles("n1") == ["n1/adder"]


# ------------------------------------------------------------------------------------------ what can be done


def test_a_role_is_called_and_its_log_is_read(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    first = json.loads(rolecall("call", "n1/adder", "add", "numbers=[1, 2]").out)
    done = rolecall("call", "n1/adder", "add", "--json", '{"numbers": [4]}', "--format", "jsonl")
    assert done.of("result") == [{"event": "result", "role": "n1/adder", "channel": "add", "result": first + 4}]
    assert done.last["status"] == "ok"
    assert rolecall("logs", "n1/adder", "-n", "1").out.endswith(f"  n1/adder  sum={first + 4}\n")
    lines = rolecall("logs", "*/adder", "-n", "2", "--format", "jsonl").of("log")
    assert [(line["source"], line["text"]) for line in lines] == [
        ("n1/adder", f"sum={first}"),
        ("n1/adder", f"sum={first + 4}"),
    ]
    assert rolecall("logs", "n2", "--level", "warning").out == ""


def test_the_items_of_a_stream_are_printed_as_they_come(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    assert rolecall("call", "n1/adder", "count", "to=3").out == "0\n1\n2\n"
    done = rolecall("call", "n1/adder", "count", "to=2", "--format", "jsonl")
    assert [event["result"] for event in done.of("result")] == [0, 1]
    assert done.last["status"] == "ok"


def test_roles_are_paused_and_go_on(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    assert rolecall("pause", "*/adder").out == "n1/adder is paused.\nn2/adder is paused.\n"
    late = rolecall("call", "n1/adder", "add", "numbers=[1]", "--timeout", "0.05")
    assert (late.code, "within 0.05 s" in late.err) == (1, True)
    assert rolecall("resume", "*/adder", "--format", "jsonl").of("resumed") == [
        {"event": "resumed", "role": "n1/adder"}, {"event": "resumed", "role": "n2/adder"}
    ]  # fmt: skip
    assert rolecall("call", "n1/adder", "add", "numbers=[]").code == 0


def test_relationships_are_made_to_name_others(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    def who() -> list[str]:
        return list(json.loads(rolecall("call", "n1/relating", "who").out))

    assert rolecall("assign", "n1", "relating", "managed:Asker", "--relate", "adders=n1/adder").code == 0
    said = rolecall("relate", "n1/relating", "adders", "n2/adder", "--add").out
    assert (said, who()) == ("adders of n1/relating now includes n2/adder.\n", ["n1/adder", "n2/adder"])
    absent = rolecall("relate", "n1/relating", "adders", "n1/*", "--remove")
    assert (absent.code, "n1/* cannot be removed; its targets are: n1/adder, n2/adder" in absent.err) == (2, True)
    assert rolecall("relate", "n1/relating", "adders", "n1/adder", "--remove").code == 0
    assert who() == ["n2/adder"]
    assert rolecall("relate", "n1", "friends", "*/adder").out == "friends of n1 is now */adder.\n"
    assert rolecall("relate", "n1/relating", "adders", "--alias", "friends").code == 0
    assert who() == ["n1/adder", "n2/adder"]
    done = rolecall("relate", "n1/relating", "adders", "--format", "jsonl")
    assert done.of("related") == [
        {"event": "related", "of": "n1/relating", "name": "adders", "how": "replace", "roles": []}
    ]
    assert who() == []
    for wrong in (["--add"], ["x/y", "--add", "--remove"], ["x/y", "--alias", "friends"]):
        assert rolecall("relate", "n1/relating", "adders", *wrong).code == 2
    assert rolecall("stop", "n1/relating").code == 0


@pytest.mark.integration
def test_the_log_is_followed_until_nobody_reads(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    words = [sys.executable, "-m", "rolecall", "logs", "n2", "-f", "-n", "0"]
    rolecall("call", "n2/adder", "add", "numbers=[1]")
    with subprocess.Popen([*words[:-1], "1"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as following:
        assert following.stdout is not None
        assert following.stdout.readline().endswith("n2/adder  sum=1\n")  # it has begun
        rolecall("call", "n2/adder", "add", "numbers=[7]")
        assert following.stdout.readline().endswith("n2/adder  sum=8\n")
        following.send_signal(signal.SIGINT)
        _, err = following.communicate(timeout=30)
        assert following.returncode == 130
        assert err == "aborted by Ctrl-C\n"


def test_roles_are_assigned_and_stopped(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    done = rolecall("assign", "n2", "more", "managed:Adder", "--set", "start=10", "--format", "jsonl")
    assert done.of("assigned") == [{"event": "assigned", "role": "n2/more"}]
    assert rolecall("call", "n2/more", "add", "numbers=[1]").out == "11\n"
    assert rolecall("assign", "n1", "asker", "managed:Asker", "--relate", "adders=*/adder,n2/more").code == 0
    assert json.loads(rolecall("call", "n1/asker", "who").out) == ["n1/adder", "n2/adder", "n2/more"]
    assert rolecall("stop", "n2/more").out == "n2/more has stopped.\n"
    assert json.loads(rolecall("call", "n1/asker", "who").out) == ["n1/adder", "n2/adder"]


def test_roles_move_and_are_found_where_they_are(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    done = rolecall("move", "n1/adder", "--to", "n2", "--format", "jsonl")
    [moved] = done.of("moved")
    assert (moved["role"], moved["from"], moved["to"]) == ("n1/adder", "n1", "n2") and moved["pause_s"] < 5
    assert rolecall("call", "n1/adder", "add", "numbers=[0]").code == 0
    assert rolecall("pause", "n1/adder").out == "n1/adder is paused.\n"
    assert rolecall("resume", "n1/adder").out == "n1/adder is resumed.\n"
    assert rolecall("assign", "n1", "resident", "managed:Adder").code == 0  # an empty n1 would count as drained
    done = rolecall("drain", "n2")
    assert "n2/adder moved to n1; it was paused for " in done.out and done.out.endswith("n2 has no roles.\n")
    assert "has not been drained" in rolecall("drain", "n1").err
    assert rolecall("move", "n2/adder", "--to", "n2", "--timeout", "60").code == 0
    assert rolecall("stop", "n1/resident").code == 0


@pytest.mark.integration
def test_all_of_a_node_is_offloaded_to_one_that_is_started_for_it(rolecall: Rolecall, state: Path) -> None:
    run = detached(state, application(state, name="offloading", spare={"join": "later", "engine": "local"}))
    try:
        chosen = ("--run", "offloading")
        assert "n1/adder moved to spare; it was paused" in rolecall("offload", "n1", "--into", "local", *chosen).out
        assert (
            "n2/adder moved to spare; it was paused" in rolecall("offload", "n2/adder", "--into", "local", *chosen).out
        )
        refused = rolecall("offload", "n1/adder", "--into", "containers", *chosen)
        assert "node 'containers': there is no such node" in refused.err
    finally:
        kill(run)


@pytest.mark.parametrize(
    ("words", "problem", "code"),
    [
        ("call n1/ader add", r"There is no role 'n1/ader'. Did you mean 'n1/adder'?", 2),
        ("call n1/adder ad", "Did you mean 'add'?", 2),
        ("call n1/adder add", "argument 'numbers' is missing", 2),
        ("call n1/adder add numbers=x", "expected list", 2),
        ("call n1/adder add numbers", "found 'numbers', expected NAME=VALUE", 2),
        ("call n1/adder add numbers=[1] numbers=[2]", "'numbers' is given twice", 2),
        ("call n1/adder add --json [1]", "this is not a JSON object", 2),
        ("call n1/adder add --json {", "invalid JSON", 2),
        ("call n1/adder add numbers=[1] --json {}", "both as NAME=VALUE and with --json", 2),
        ("call n1/adder fail", "ValueError: it went wrong", 1),
        ("call n1/adder wait --timeout 0.01", "n1/adder.wait did not answer within 0.01 s", 1),
        ("call adder add", "roles are named NODE/ROLE", 2),
        ("call m1/adder add", "no node 'm1' can be found on this machine. The nodes here: n1, n2", 2),
        ("status n3", "no node 'n3' can be found on this machine", 2),
        ("status --run adder", "no run or node is named 'adder'", 2),
        ("logs --level warn", "There is no level 'warn'. Did you mean 'warning'?", 2),
        ("assign n1 x managed.Adder", "a class is named module:QualName", 2),
        ("assign n1 x managed:Ader", "Did you mean 'Adder'?", 2),
        ("assign n1 adder managed:Adder", "there is already a role of this name", 2),
        ("assign n1 x managed:Failing", "no setup today", 1),
        ("assign n1 x managed:Adder --set begin=1", "begin", 2),
        ("move n1/adder --to n3", "node 'n3': there is no such node. The nodes are: n1, n2.", 2),
        ("stop n1", "it belongs to the run adding-", 2),
        ("stop n1/nobody", "There is no role 'n1/nobody'", 2),
        ("status n1[", "'n1[' has an unmatched bracket", 2),
        ("stop n1/[2-1]", "has a range that runs backwards; write [1-2]", 2),
        ("status n1 --at 127.0.0.1:1", "this node requires a certificate or a secret", 2),
    ],
)
def test_what_cannot_be_done_is_told(
    rolecall: Rolecall, adding: dict[str, Any], words: str, problem: str, code: int
) -> None:
    done = rolecall(*words.split(), "--format", "jsonl")
    assert problem in done.err
    assert done.code == code
    assert done.last["exit_code"] == code


# ------------------------------------------------------------------------------------------ beginnings and ends


@pytest.mark.integration
def test_a_run_is_stopped_in_good_order(rolecall: Rolecall, state: Path, adding: dict[str, Any]) -> None:
    run = detached(state, application(state, name="brief"), "--engine", "processes", "--seed", "0")
    ambiguous = rolecall("status", "n1")
    assert ambiguous.code == 2
    assert f"it matches 2 runs or nodes: {adding['id']}, {run['id']}. Choose one with --run" in ambiguous.err
    assert rolecall("call", "n1/adder", "add", "numbers=[5]", "--run", "brief").out == "5\n"
    done = rolecall("stop", "brief")
    assert done.out == f"{run['id']} has ended.\n", done.err
    assert [row["id"] for row in rolecall("ps", "--format", "jsonl").of("run")] == [adding["id"]]
    directory = Path(run["run_dir"])
    summary = json.loads((directory / "summary.json").read_text())
    assert (summary["status"], summary["seed"]) == ("stopped", 0)
    last = json.loads((directory / "output.txt").read_text().splitlines()[-1])
    assert (last["event"], last["terminal"]) == ("finished", True)


@pytest.mark.sample(2)
@pytest.mark.integration
@pytest.mark.parametrize(
    ("class_", "engine", "problem", "code"),
    [
        ("Ader", "local", "Did you mean 'Adder'?", 2),
        ("Adder", "nodes", "it has no address, which the engine `nodes` needs", 2),
        ("Failing", "processes", "no setup today", 1),
    ],
)
def test_a_detached_run_that_cannot_begin_says_why(
    state: Path, class_: str, engine: str, problem: str, code: int
) -> None:
    path = application(state, class_, name="wrong")
    words = ("run", path, "-d", "--engine", engine, "--runs-dir", state / "runs", "--format", "jsonl")
    done = command(*words)
    assert done.returncode == code
    assert problem in done.stderr
    last = json.loads(done.stdout.splitlines()[-1])
    assert (last["terminal"], last["exit_code"]) == (True, code)


@pytest.mark.integration
def test_a_run_that_cannot_be_controlled_is_detached_too(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (state / "file").touch()
    for engine, directory in (("sim", state / "state"), ("local", state / "file")):
        monkeypatch.setenv("ROLECALL_STATE", str(directory))
        run = detached(state, application(state, "Endless", name=engine), "--engine", engine)
        assert run["id"] is None
        assert (Path(run["run_dir"]) / "output.txt").exists()
        kill(run)


@pytest.mark.integration
def test_ctrl_c_ends_a_run_that_is_being_detached(state: Path) -> None:
    path = state / "slow.py"
    path.write_text("import os, time\nprint(os.getpid(), flush=True)\ntime.sleep(60)\n")
    words = [sys.executable, "-m", "rolecall", "run", str(path), "-d", "--runs-dir", str(state / "runs")]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        pid = int(process.stdout.readline())
        process.send_signal(signal.SIGINT)
        _, told = process.communicate()
    assert (process.returncode, told) == (130, "aborted by Ctrl-C\n")
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_without_runs_and_nodes(rolecall: Rolecall, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ROLECALL_STATE", str(tmp_path))
    tmp_path.chmod(0o700)
    assert rolecall("ps").out == "No runs or nodes were found on this machine.\n"
    assert "no run or node was found. Start one: rolecall run APP" in rolecall("status").err
    tmp_path.chmod(0o755)
    done = rolecall("ps")
    assert (done.code, "other users can read it" in done.err) == (2, True)


def test_a_run_goes_on_where_it_cannot_be_recorded(
    rolecall: Rolecall, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("ROLECALL_STATE", str(tmp_path / "file"))
    path = application(tmp_path)
    path.write_text(path.read_text().replace("seconds: 600", "seconds: 0.3"))
    done = rolecall("run", path, "--runs-dir", tmp_path / "runs")
    assert done.code == 0, done.err
    assert "warning: rolecall: the commands cannot find this run or node: " in done.out


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", COMMANDS)
def test_help_has_an_example(rolecall: Rolecall, name: str) -> None:
    done = rolecall(name, "--help")
    assert done.code == 0
    assert f"Example:  rolecall {name}" in done.out


# ------------------------------------------------------------------------------------------ nodes


@pytest.fixture
def edge(state: Path, tmp_path: Path) -> Iterator[tuple[subprocess.Popen[str], str, Path]]:
    """Return a node that serves, its address, and the file with its secret."""
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("what all nodes of this test know")
    words = ["node", "edge1", "--listen", "127.0.0.1:0", "--secret-file", str(secret), "--allow", "managed"]
    with subprocess.Popen(
        [sys.executable, "-m", "rolecall", *words, "--audit", str(tmp_path / "audit.jsonl"), "--format", "jsonl"],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env={**os.environ, "PYTHONPATH": str(HERE)},
    ) as process:  # fmt: skip
        assert process.stdout is not None
        yield process, json.loads(process.stdout.readline())["address"], secret
        process.kill()


@pytest.mark.integration
def test_a_node_is_controlled_too(
    rolecall: Rolecall, edge: tuple[subprocess.Popen[str], str, Path], tmp_path: Path
) -> None:
    process, address, secret = edge
    remote = ("--at", address, "--secret-file", secret, "--format", "jsonl")
    [there] = rolecall("status", *remote).of("node")
    assert (there["node"], there["application"]) == ("edge1", None)
    [row] = rolecall("ps", "--format", "jsonl").of("node")
    assert (row["id"], row["pid"], row["listens"], row["application"]) == ("edge1", process.pid, address, None)
    [here] = rolecall("status", "edge1", "--format", "jsonl").of("node")
    assert here["incarnation"] == there["incarnation"]
    wrong = tmp_path / "wrong"
    wrong.touch(0o600)
    wrong.write_text("what no node of this test knows")
    refused = rolecall("status", "--at", address, "--secret-file", wrong)
    assert (refused.code, "has another secret" in refused.err) == (1, True)
    assert rolecall("stop", "edge1").out == "edge1 has ended.\n"
    assert process.wait() == 0
    events = [json.loads(line)["event"] for line in (tmp_path / "audit.jsonl").read_text().splitlines()]
    assert (events[0], events[-1]) == ("begin", "end")


@pytest.mark.integration
def test_roles_are_assigned_to_nodes_of_a_run_only(
    rolecall: Rolecall, edge: tuple[subprocess.Popen[str], str, Path], state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, address, secret = edge
    refused = rolecall("assign", "edge1", "one", "managed:Adder", "--set", "start=10")
    assert refused.code == 2
    assert "node 'edge1' has no application. Run one on it with `rolecall run --engine nodes`" in refused.err
    app = application(state, name="conducted")
    tree = read(app.read_text(), "onnodes").tree | {"nodes": {"edge1": {"address": address}}, "until": {"seconds": 0.2}}
    app.write_text(dump({**tree, "roles": {"edge1": tree["roles"]["n*"]}}))
    monkeypatch.setenv("PYTHONPATH", str(HERE))
    words = ("run", app, "--engine", "nodes", "--secret-file", secret, "--runs-dir", state / "runs")
    assert rolecall(*words).code == 0


@pytest.mark.integration
def test_a_run_on_nodes_is_controlled_at_either_end(
    rolecall: Rolecall, edge: tuple[subprocess.Popen[str], str, Path], state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, address, secret = edge
    path = state / "onnodes.yaml"
    app = read(application(state, "Talking", name="onnodes").read_text(), "onnodes").tree
    app |= {"nodes": {"edge1": {"address": address}}, "roles": {"edge1": app["roles"]["n*"]}}
    path.write_text(dump(app))
    monkeypatch.setenv("PYTHONPATH", str(HERE))
    run = detached(state, path, "--engine", "nodes", "--secret-file", str(secret))
    assert rolecall("call", "edge1/adder", "add", "numbers=[2]").out == "2\n"
    assert rolecall("call", "edge1/adder", "add", "numbers=[2]", "--run", run["id"]).out == "4\n"
    assert rolecall("logs", "edge1/adder", "-n", "1").out.endswith("edge1/adder  sum=4\n")
    assert rolecall("assign", "edge1", "more", "managed:Adder").code == 0
    foreign = rolecall("assign", "edge1", "other", "json:JSONDecoder")
    assert (foreign.code, "does not import 'json:JSONDecoder'" in foreign.err) == (2, True)
    assert rolecall("stop", run["id"]).code == 0
    assert rolecall("stop", "edge1").code == 0
    log = (Path(run["run_dir"]) / "log.txt").read_text()
    for said in ("edge1: adds [2]", "edge1/adder: adds", "calculator: is warm"):
        assert f"info     {said}\n" in log


@pytest.mark.integration
def test_a_large_run_is_found_and_its_dormant_nodes_stay_closed(
    rolecall: Rolecall, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("ROLECALL_STATE", str(tmp_path / "state"))
    run = detached(tmp_path, application(tmp_path, "Dormant", "crowd", **{"nearly-idle[1-70000]": {}}))
    try:
        assert "ready (dormant)" in rolecall("status", "nearly-idle70000").out
        shown = rolecall("status", "--format", "jsonl")
        assert [event["node"] for event in shown.of("node")] == ["n1", "nearly-idle70000"]
        assert shown.of("dormant")[0]["nodes"] == 70_000
        assert Path(run["run_dir"], "app.yaml").stat().st_size < 2_000
    finally:
        kill(run)


@pytest.mark.integration
def test_relate_prints_what_has_no_effect(rolecall: Rolecall, adding: dict[str, Any]) -> None:
    assert rolecall("assign", "n1", "typing", "managed:Asker", "--relate", "adders=n1/adder").code == 0
    assert "n9/adder matches no role" in rolecall("relate", "n1/typing", "adders", "n9/adder").err
    assert "has no relationship 'adder'" in rolecall("relate", "n1/typing", "adder", "n1/adder").err
    assert "has no relationship 'adder'" in rolecall("relate", "n1/typing", "adder", "--alias", "adders").err
    assert rolecall("relate", "n1", "adders", "n2/adder").err == ""
    assert rolecall("move", "n1/typing", "--to", "n2").code == 0
    assert rolecall("relate", "n1", "unrelated", "n1/adder").err == ""
    assert "n1/typing has moved away" in rolecall("relate", "n1", "adders", "n1/adder").err
    assert rolecall("stop", "n1/typing").code == 0
