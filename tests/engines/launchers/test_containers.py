"""The engine `containers`, on a real Docker Engine: it gives what `local` gives, and leaves nothing there."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiodocker import DockerError
from aiodocker.tasks import DockerTasks
from typer.testing import CliRunner

import rolecall as rc
from rolecall.app.conversion import app_of
from rolecall.app.files import save
from rolecall.cli import app as cli
from rolecall.core.records import Metric, Record
from rolecall.wire import load_value
from rolecall.wire.transport.certificates import create_authority, issue
from tests.docs.test_code_blocks import run_page
from tests.engines.recovery.test_moving import WRITERS, ledger_app
from tests.ports import choose_port

HERE = Path(__file__).parent
PAGE = HERE.parents[2] / "docs" / "deployment" / "containers.md"
EXAMPLE = HERE.parents[2] / "examples" / "fedavg" / "app.yaml"

SECRET_BY_BCRYPT = "$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _engine(docker_engine: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Use the engine of the tests; fail a test that leaves anything on it."""
    monkeypatch.setenv("DOCKER_HOST", docker_engine.host)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    assert docker_engine.left == []


def toy(docker_engine: Any, workers: int = 2, **containers: Any) -> rc.App:
    """Return an application of a boss and some workers."""
    spec = {
        "name": "toy",
        "nodes": {"server": {}, f"w[1-{workers}]": {}},
        "roles": {
            "server": {"boss": {"class": "process_roles:Boss"}},
            "w*": {"worker": {"class": "process_roles:Worker"}},
        },
        "relationships": {"server": {"workers": "w*/worker"}},
        "start": "server/boss.run",
        "on_failure": "fail",
        "seed": 3,
        "import_from": [str(HERE)],
        "containers": {**docker_engine.containers, **containers},
    }
    return rc.expand(app_of(spec, rc.App(name="toy").source))


def command(*arguments: str | Path, **options: Any) -> subprocess.Popen[str]:
    """Begin a command of `rolecall`."""
    words = [sys.executable, "-m", "rolecall", *map(str, arguments)]
    return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options)


def events(*arguments: str) -> list[dict[str, Any]]:
    """Return the events of one kind, the last argument, that a command prints."""
    *words, kind = arguments
    done = CliRunner().invoke(cli, [*words, "--format", "jsonl"])
    return [event for event in map(json.loads, done.output.splitlines()) if event["event"] == kind]


def test_the_example_ends_with_the_digest_of_one_process(docker_engine: Any, tmp_path: Path) -> None:
    app = {"include": str(EXAMPLE), "name": "fedavg", "containers": docker_engine.containers}
    (tmp_path / "app.yaml").write_text(json.dumps(app))
    run = partial(rc.run_sync, tmp_path / "app.yaml", seed=7, overrides=["rounds=2"])
    assert run(engine="containers", workers=1).digest == run().digest


def test_images_are_built_without_internet_and_found_again_as_the_page_says(
    docker_engine: Any, tmp_path: Path, surrounding: Path, reaping: None
) -> None:
    docker_engine.make_base("offline", without="packaging")
    wheel = tmp_path / f"packaging-{metadata.version('packaging')}-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for file in metadata.files("packaging") or ():
            if "__pycache__" not in file.parts:
                archive.write(file.locate(), str(file))
    app = inside(docker_engine, image=None, mounts=[], base="offline", extras=[], wheels=str(tmp_path))
    for wrong, why in (
        ({"extras": ["troch"]}, "Did you mean 'torch'"),
        ({"wheels": "/no/such"}, "no wheels found in /no/such"),
        ({"packages": ["tqdm"]}, f"tqdm=={metadata.version('tqdm')}"),  # which is not among the wheels
    ):
        changed = msgspec.structs.replace(app, containers=msgspec.structs.replace(app.containers, **wrong))
        with pytest.raises(rc.errors.ConfigError, match=why):
            rc.run_sync(changed, engine="containers")
    assert rc.run_sync(app, engine="containers").last("user") == 10001

    [built] = docker_engine.docker("image", "ls", "-q", "rolecall").split()
    docker_engine.docker("tag", built, "python:{}.{}-slim".format(*sys.version_info))  # no registry is asked for it
    run_page(PAGE, PAGE.read_text(), surrounding)
    assert len(docker_engine.docker("image", "ls", "-q", "rolecall").split()) == 2  # its second run has built none


def test_a_run_removes_its_containers_and_what_a_killed_one_leaves_is_listed_and_removed(
    docker_engine: Any, tmp_path: Path
) -> None:
    save(inside(docker_engine, "wait"), tmp_path / "app.yaml")
    runs = [command("run", "app.yaml", "--engine", "containers", "--format", "jsonl", cwd=tmp_path) for _ in range(2)]
    for run in runs:
        assert run.stdout is not None
        assert any('"begins"' in line for line in run.stdout)
    killed, living = runs
    killed.kill()
    killed.communicate()

    [left] = events("ps", "--all", "left")
    assert (left["application"], left["pid"], len(left["containers"])) == ("inside", killed.pid, 1)
    labels = docker_engine.docker("ps", "--format", '{{.Label "rolecall.run"}}').split()
    [kept] = {*labels} - {left["id"]}
    refused = CliRunner().invoke(cli, ["clean", kept])
    assert refused.stderr.startswith(f"error: run '{kept}': its process {living.pid} is still running. Use `rolecall")
    assert [run["id"] for run in events("clean", "removed")] == [left["id"]]
    assert events("ps", "--all", "left") == []
    assert len(docker_engine.left) == 2  # the container and the network of the living one
    container = docker_engine.docker("ps", "-q")
    _, *check = json.loads(docker_engine.docker("inspect", "--format", "{{json .Config.Healthcheck.Test}}", container))
    docker_engine.docker("exec", container, *check)  # Docker itself asks after 30 s

    living.send_signal(signal.SIGINT)
    assert '"stopped"' in living.communicate()[0].splitlines()[-1]
    assert CliRunner().invoke(cli, ["clean"]).output == "Nothing to remove.\n"


# -------------------------------------------------------------------------------------------------- what containers may


def inside(docker_engine: Any, does: str = "", boxes: int = 1, **containers: Any) -> rc.App:
    """Return an application whose roles look at their containers, or do something else."""
    role = rc.RoleSpec("contained_roles:Inside", options={"does": does})
    return rc.App(
        name="inside",
        nodes={f"box{number}": rc.NodeSpec() for number in range(1, boxes + 1)},
        roles={"box*": {"inside": role}},
        containers=rc.config.Containers(**{**docker_engine.containers, **containers}),
        import_from=[str(HERE)],
    )


def test_a_node_is_no_root_writes_nowhere_and_has_its_share(docker_engine: Any) -> None:
    app = inside(docker_engine, boxes=3, cpus=0.5, memory_mb=1_000, gpus=1)
    history = rc.run_sync(app, engine="containers", workers="each")
    gpus = []
    for box in app.nodes:
        found = {
            key: value for metric in history.metrics if metric.role.home == box for key, value in metric.values.items()
        }
        gpus.append(found.pop("gpus"))
        assert found == {"begins": 1, "user": 10001, "is_writable": 0, "quota": 50_000}
    assert sorted(gpus) == ["0", "0", "1"]  # each has its own as long as there are enough


def test_a_node_that_takes_too_much_memory_is_named(docker_engine: Any) -> None:
    with pytest.raises(rc.errors.ApplicationFailed) as failed:
        rc.run_sync(inside(docker_engine, "take memory", memory_mb=400), engine="containers")
    assert "ran out of memory (containers.memory_mb is 400) and was killed" in str(failed.value)


def test_a_container_that_is_paused_is_lost(docker_engine: Any) -> None:
    def pause(record: Record) -> None:
        if isinstance(record, Metric):
            docker_engine.docker("pause", docker_engine.docker("ps", "-q"))

    with pytest.raises(rc.errors.ApplicationFailed, match=r"node box1 failed .* nothing was heard"):
        rc.run_sync(inside(docker_engine, "wait"), engine="containers", heartbeat_timeout_s=2, observers=[pause])


# --------------------------------------------------------------------------------------------------------------- errors


def test_what_the_engine_cannot_do_is_named_with_what_helps(docker_engine: Any) -> None:
    for containers, says in (
        ({"image": "localhost:1/none"}, "image localhost:1/none: not found on the Docker Engine, and the pull failed"),
        ({"image": None, "base": "machine"}, "image rolecall:.*: the build from machine failed: .*/bin/sh"),
        ({"mounts": ["/nowhere"]}, "container of box1: the Docker Engine refused to create it: .*/nowhere"),
        ({"gpus": 3}, "GPUs of the containers: each container asks for 3, but the machine has 2"),
        ({"mounts": []}, "its container .* ended with exit code 127; its last output: .*python"),
        ({"engine": "unix:///nowhere"}, "Docker Engine unix:///nowhere: cannot connect .No such file"),
        ({"engine": "nowhere"}, "Docker Engine nowhere: invalid connection settings .Missing protocol"),
    ):
        with pytest.raises((rc.errors.ConfigError, rc.errors.ApplicationFailed), match=says):
            rc.run_sync(inside(docker_engine, **containers), engine="containers")
        assert docker_engine.left == []


def test_a_port_that_is_taken_is_named(docker_engine: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = "{}:{}".format(*taken.getsockname())
        monkeypatch.setenv("ROLECALL_LISTEN", address)
        with pytest.raises(rc.errors.ConfigError, match=f"listen on {address}: .*[Aa]ddress already in use"):
            rc.run_sync(inside(docker_engine), engine="containers")


def test_containers_that_cannot_reach_this_machine_are_told_of(docker_engine: Any, tmp_path: Path) -> None:
    save(inside(docker_engine), tmp_path / "app.yaml")
    run = f"ip link set lo up; exec {sys.executable} -m rolecall run app.yaml --engine containers"
    elsewhere = ["unshare", "--net", "sh", "-c", run]  # a machine with no way to that of the engine
    done = subprocess.run(elsewhere, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "error: listen on 10." in done.stderr
    assert "pass an address that they can reach with --listen HOST:PORT." in done.stderr


def test_a_socket_that_is_not_for_this_user_is_named(docker_engine: Any, tmp_path: Path) -> None:
    private = tmp_path / "private"
    private.mkdir(mode=0o700)
    (private / "socket").symlink_to(docker_engine.host.removeprefix("unix://"))
    os.chown(private, 1, 1)
    without_power = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]  # as other users than root are
    words = [*without_power, sys.executable, "-m", "rolecall", "clean", "--docker-host", f"unix://{private}/socket"]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert "/socket: permission denied on its socket. Add this user to the group `docker`" in done.stderr


def test_a_full_disk_is_named(docker_engine: Any, tmp_path: Path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", tmp_path], check=True)
    try:
        engine = type(docker_engine)(tmp_path)
        engine.start()
        try:
            engine.make_image("machine", PATH=f"{sys.prefix}/bin:/usr/bin:/bin", PYTHONPATH="/source")
            with pytest.raises(rc.errors.ConfigError, match=r"GPUs of the .* Install the NVIDIA Container Toolkit"):
                rc.run_sync(inside(docker_engine, engine=engine.host, gpus=1), engine="containers")
            with suppress(OSError), (tmp_path / "filling").open("wb", buffering=0) as filling:
                while filling.write(bytes(4096)):
                    pass
            with pytest.raises(rc.errors.ConfigError, match=r"no space left on device. Free disk space with"):
                rc.run_sync(inside(docker_engine, engine=engine.host), engine="containers")
            (tmp_path / "filling").unlink()
            assert engine.left == []
        finally:
            engine.stop()
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)


def test_an_engine_that_goes_away_ends_the_run(docker_engine: Any, tmp_path: Path) -> None:
    save(inside(docker_engine, "wait"), tmp_path / "app.yaml")
    with command("run", "app.yaml", "--engine", "containers", "--format", "jsonl", cwd=tmp_path) as run:
        assert run.stdout is not None
        lines = iter(run.stdout)
        assert any('"begins"' in line for line in lines)
        docker_engine.kill()
        began_s = time.monotonic()
        *said, last = lines
    assert "its container" in last and "is unreachable because the Docker Engine does not respond" in last
    assert any("could not remove the containers of this run" in line for line in said)
    assert time.monotonic() - began_s < 60
    docker_engine.start()
    assert [len(removed["containers"]) for removed in events("clean", "removed")] == [1]


@pytest.fixture
def registry(docker_engine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Start a registry that has the image `private` for the user `ann`, whose credentials are not yet in place."""
    if shutil.which("docker-registry") is None:
        missing = "the registry is Debian's package docker-registry"
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(missing)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    (tmp_path / "users").write_text(f"ann:{SECRET_BY_BCRYPT}\n")
    settings = {
        "version": 0.1,
        "storage": {"filesystem": {"rootdirectory": str(tmp_path)}},
        "http": {"addr": "127.0.0.1:0"},
        "auth": {"htpasswd": {"realm": "tests", "path": str(tmp_path / "users")}},
    }
    (tmp_path / "registry.yaml").write_text(json.dumps(settings))
    words = ["docker-registry", "serve", str(tmp_path / "registry.yaml")]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as serving:
        try:
            assert serving.stderr is not None
            found = next(found for line in serving.stderr if (found := re.search(r"listening on ([\d.:]+)", line)))
            docker_engine.docker("login", "-u", "ann", "--password-stdin", found[1], input=b"secret")
            docker_engine.docker("tag", "machine", f"{found[1]}/private")
            docker_engine.docker("push", f"{found[1]}/private")
            docker_engine.docker("rmi", f"{found[1]}/private")
            (tmp_path / "docker" / "config.json").rename(tmp_path / "ann.json")
            yield found[1]
        finally:
            serving.terminate()


HELPER = """#!/bin/sh
read server
[ "$1 $server" = "get REGISTRY" ] && echo '{"ServerURL": "REGISTRY", "Username": "ann", "Secret": "secret"}'
"""


def test_credentials_of_docker_login_are_used(
    docker_engine: Any, registry: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = tmp_path / "docker" / "config.json"
    helper = tmp_path / "docker-credential-ours"
    app = inside(docker_engine, image=f"{registry}/private", mounts=[])
    refused = f"image {registry}/private: {registry} denied access to an anonymous user"

    def says(error: str) -> None:
        with pytest.raises((rc.errors.ConfigError, rc.errors.ApplicationFailed), match=error):
            rc.run_sync(app, engine="containers")

    says(refused + r" .*`docker login 127\S+` as a user with access")
    known.write_text(json.dumps({"credHelpers": {registry: "ours"}}))
    says(refused + " .the stored credentials are unreadable: .*docker-credential-ours")
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    helper.write_text(HELPER.replace("REGISTRY", registry))
    helper.chmod(0o755)
    there = "exit code 127"  # the image is there, and has no Python
    says(there)
    docker_engine.docker("rmi", f"{registry}/private")
    (tmp_path / "ann.json").rename(known)
    says(there)


# ------------------------------------------------------------------------------------------------------- several places


def placed(app: rc.App, **places: str) -> rc.App:
    """Return an application with some nodes on engines of their own."""
    nodes = {name: rc.NodeSpec(engine=places.get(name)) for name in app.nodes}
    return msgspec.structs.replace(app, nodes=nodes)


def test_one_run_has_nodes_in_processes_in_containers_and_where_somebody_started_them(
    docker_engine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certs = tmp_path / "certs"
    create_authority(certs)
    issue(certs, "w2")
    port = choose_port()
    monkeypatch.setenv("ROLECALL_CERTS", str(certs))
    monkeypatch.setenv("ROLECALL_LISTEN", f"0.0.0.0:{port}")
    monkeypatch.setenv("PYTHONPATH", f"{HERE}:{os.environ.get('PYTHONPATH', '')}")
    app = toy(docker_engine, workers=2)
    with command("node", "w2", "--join", f"127.0.0.1:{port}", "--allow", "process_roles") as standing:
        try:
            history = rc.run_sync(placed(app, w1="containers", w2="nodes"), workers="each")
        finally:
            standing.terminate()
    assert history.digest == rc.run_sync(app).digest
    pids = dict(pair.split("=") for pair in str(history.last("pids")).split())
    assert int(pids["w1"]) < 100  # the processes of a container count from 1
    assert int(pids["w2"]) == standing.pid


SCRIPT = """
import rolecall as rc
import helping

class Hello(rc.Role):
    async def main(self) -> None:
        self.log(said=helping.TEXT)

if __name__ == "__main__":
    roles = {"a": {"hello": rc.RoleSpec(Hello)}}
    app = rc.App(name="hello", nodes={"a": rc.NodeSpec()}, roles=roles, containers=rc.config.Containers(**CONTAINERS))
    print(rc.run_sync(app, engine="containers").last("said"))
"""


@pytest.fixture
def elsewhere() -> Iterator[list[str]]:
    """Make a machine that has a way to this one, as far as the network is concerned; return what runs a command there.

    From there, the engine looks like a rootless one, whose networks are in a namespace of its own.
    """
    name, number = f"rolecall-{os.getpid()}", os.getpid() % 16_384 * 4
    here, there = (f"10.255.{number // 256}.{number % 256 + end}" for end in (1, 2))
    for words in (
        f"netns add {name}",
        f"link add rc{number} type veth peer name uplink netns {name}",
        f"address add {here}/30 dev rc{number}",
        f"link set rc{number} up",
        f"-n {name} address add {there}/30 dev uplink",
        f"-n {name} link set lo up",
        f"-n {name} link set uplink up",
        f"-n {name} route add default via {here}",
    ):
        subprocess.run(["ip", *words.split()], check=True)
    yield ["ip", "netns", "exec", name]
    subprocess.run(["ip", "netns", "delete", name], check=True)


def test_a_script_and_the_modules_beside_it_go_along_from_a_machine_without_the_bridge(
    docker_engine: Any, tmp_path: Path, elsewhere: list[str]
) -> None:
    (tmp_path / "hello.py").write_text(SCRIPT.replace("CONTAINERS", repr(docker_engine.containers)))
    (tmp_path / "helping.py").write_text("TEXT = 'hi'")
    words = [*elsewhere, sys.executable, "hello.py"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout == "hi\n", done.stderr


def test_a_swarm_runs_it_too(docker_engine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    listed, errors = DockerTasks.list, [DockerError(503, "The swarm does not have a leader.")]

    async def after_an_election(*args: Any, **options: Any) -> Any:  # which a swarm of one machine never has
        if errors:
            raise errors.pop()
        return await listed(*args, **options)

    monkeypatch.setattr(DockerTasks, "list", after_an_election)
    engine = type(docker_engine)(tmp_path)
    engine.start()
    try:
        bridge = f"com.docker.network.bridge.name=br-{os.getpid()}"  # its usual name might be taken on this machine
        engine.docker("network", "create", "--opt", bridge, "docker_gwbridge")
        where = engine.docker("network", "inspect", "--format", "{{(index .IPAM.Config 0).Gateway}}", "docker_gwbridge")
        engine.docker("swarm", "init", "--advertise-addr", where, "--listen-addr", where)
        engine.make_image("machine", PATH=f"{sys.prefix}/bin:/usr/bin:/bin", PYTHONPATH="/source")
        before = engine.left
        app = toy(docker_engine, engine=engine.host, constraints=["node.role==manager"], cpus=0.5, memory_mb=500)
        assert rc.run_sync(app, engine="swarm").digest == rc.run_sync(app).digest

        failing = inside(docker_engine, "fail", engine=engine.host)
        with pytest.raises(rc.errors.ApplicationFailed, match=r"its task \w+ ended: .*\(3\); its last output: out"):
            rc.run_sync(failing, engine="swarm")

        replaced = msgspec.structs.replace(
            inside(docker_engine, boxes=2, engine=engine.host),
            roles={
                "box1": {"survivor": rc.RoleSpec("contained_roles:Survivor")},
                "box2": {"mortal": rc.RoleSpec("contained_roles:Mortal")},
            },
            relationships={"box1": {"mortals": "box*/mortal"}},
            start="box1/survivor.run",
        )
        history = rc.run_sync(replaced, engine="swarm", checkpoints=tmp_path / "saved", checkpoint_every=1)
        assert (history.returned, history.last("shared_mb")) == ({"box1/survivor.run": 2}, 1024)
        assert engine.left == before
        assert engine.docker("service", "ls", "-q") == engine.docker("secret", "ls", "-q") == ""
    finally:
        engine.stop()


def test_a_role_moves_into_a_container_and_out_of_it(docker_engine: Any) -> None:
    app = ledger_app("cbcac", 40)
    nodes = {**app.nodes, "c": rc.NodeSpec(engine="containers")}
    containers = rc.config.Containers(**docker_engine.containers)
    app = msgspec.structs.replace(app, nodes=nodes, containers=containers)
    book = rc.run_sync(app, engine="processes").returned["c/mover.around"]
    whole = {who: list(range(40)) for who in WRITERS}
    assert (book.calls, book.events, book.messages) == (whole, whole, whole)


def test_relative_paths_lead_to_mounts_and_a_file_that_would_be_lost_is_refused(
    docker_engine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "given").write_text("data")

    def run(file: str) -> None:
        app = inside(docker_engine, mounts=[*docker_engine.containers["mounts"], "out:rw"], env={"GREETING": "hi"})
        role = rc.RoleSpec("contained_roles:Collector", elements={"found": rc.ElementSpec(value=[], save=file)})
        rc.run_sync(msgspec.structs.replace(app, roles={"box1": {"collector": role}}), engine="containers")

    for file, why in ("found", "removed with its container"), ("out/found", "may not write to"):
        with pytest.raises(rc.errors.RolecallError, match=why):
            run(file)
    (tmp_path / "out").chmod(0o777)
    run("out/found")
    assert load_value(tmp_path / "out" / "found", list[str]) == ["data", "hi"]


def test_a_spare_that_was_refused_is_tried_again_and_may_end_when_it_is_empty(
    docker_engine: Any, tmp_path: Path
) -> None:
    def switch_off(record: Record) -> None:
        if isinstance(record, Metric):
            docker_engine.docker("kill", docker_engine.docker("ps", "-q"))

    app = msgspec.structs.replace(
        inside(docker_engine, mounts=[*docker_engine.containers["mounts"], str(tmp_path / "late")]),
        nodes={"a": rc.NodeSpec(), "spare": rc.NodeSpec(engine="containers", join="later")},
        roles={"a": {name.lower(): rc.RoleSpec(f"contained_roles:{name}") for name in ("Mortal", "Offloader")}},
        relationships={"a/offloader": {"nodes": "*/node"}, "*/node": {"manager": "a/offloader"}},
        start=rc.Call("a/offloader.run", {"mount": str(tmp_path / "late")}),
    )
    assert rc.run_sync(app, engine="processes", observers=[switch_off]).status == "ok"


EDITED = """
from pathlib import Path
import rolecall as rc

class Writer(rc.Role):
    @rc.service
    async def write(self) -> None:
        Path("edited/out/result").write_text("first")

class Editor(rc.Role):
    nodes: rc.Group[rc.NodeRole] = rc.many()
    writer: Writer = rc.one()

    async def main(self) -> None:
        Path(__file__).write_text(Path(__file__).read_text().replace("first", "second"))
        await self.nodes[rc.RoleId("a/node")].move(self.writer.id, "containers")
        await self.writer.write()
"""


@pytest.mark.parametrize("mount", ["edited/out:rw", ".:rw"])
def test_a_late_container_has_the_code_that_the_run_began_with_and_writes_to_a_mount_within_it(
    mount: str, docker_engine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (out := tmp_path / "edited" / "out").mkdir(parents=True)
    (out / ".gitkeep").touch()
    (out.parent / "__init__.py").write_text(EDITED)
    for directory in tmp_path, out:
        directory.chmod(0o777)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    app = msgspec.structs.replace(
        inside(docker_engine, mounts=[*docker_engine.containers["mounts"], mount]),
        nodes={"a": rc.NodeSpec(), "spare": rc.NodeSpec(engine="containers", join="later")},
        roles={"a": {name.lower(): rc.RoleSpec(f"edited:{name}") for name in ("Writer", "Editor")}},
        relationships={"a/editor": {"nodes": "*/node", "writer": "a/writer"}, "*/node": {"manager": "a/editor"}},
    )
    try:
        rc.run_sync(app, engine="processes")
    finally:
        sys.modules.pop("edited", None)
    assert (out / "result").read_text() == "first"
