"""Docker Engines and swarms that tests and benchmarks start for themselves. They need root, and no registry."""

from __future__ import annotations

import ipaddress
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib import metadata
from pathlib import Path
from site import getsitepackages
from typing import Any

import psutil
from packaging.requirements import Requirement


class DockerEngine:
    """A Docker Engine of the tests' own, with the image `machine`, in which containers see this machine's programs."""

    def __init__(self, directory: Path, namespace: str | None = None) -> None:
        # Not `ip netns exec`, which hides the cgroups.
        self._enter = ["nsenter", f"--net=/run/netns/{namespace}"] if namespace else []
        self.directory, self.host = directory, f"unix://{directory}/docker.sock"
        self._own = tempfile.TemporaryDirectory(prefix="dockerd-")  # the paths of sockets must be short
        self._log = (directory / "log").open("ab")
        block, second = divmod(os.getpid(), 250)  # engines of other processes have other addresses
        self._pool = ipaddress.ip_network(f"10.{second}.{block % 16 * 16}.0/20")

    def start(self) -> None:
        """Start it, also again after it was killed; return when it answers."""
        (self.directory / "pid").unlink(missing_ok=True)
        paths = [f"--data-root={self.directory}/data-root", f"--exec-root={self._own.name}"]
        paths.append(f"--pidfile={self.directory}/pid")
        networks = ["--bridge=none", "--iptables=false", "--ip6tables=false"]
        networks.append(f"--default-address-pool=base={self._pool},size=24")
        programs = f"{self.directory / 'drivers'}:{os.environ['PATH']}"
        self.process = subprocess.Popen(
            [*self._enter, "setpriv", "--pdeathsig=TERM", "dockerd", f"--host={self.host}", *paths, *networks],
            stdout=self._log,
            stderr=self._log,
            env={**os.environ, "PATH": programs},
        )
        for _ in range(600):
            with suppress(OSError), socket.socket(socket.AF_UNIX) as asking:  # it waits there for an answer
                asking.settimeout(60)
                asking.connect(self.host.removeprefix("unix://"))
                asking.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
                if b" 200 OK" in asking.recv(100):
                    return
            assert self.process.poll() is None, (self.directory / "log").read_text()[-3000:]
            time.sleep(0.1)
        raise TimeoutError(f"dockerd does not answer: {(self.directory / 'log').read_text()[-3000:]}")

    def give_gpus(self) -> None:
        """Have it think, from its next start on, that NVIDIA's toolkit is there; containers see which GPUs they get."""
        (self.directory / "drivers").mkdir()
        (self.directory / "drivers" / "nvidia-container-runtime-hook").symlink_to("/bin/true")

    def kill(self) -> None:
        """Kill it; its containers live on."""
        for process in (self.process, *psutil.Process(self.process.pid).children()):  # such as its containerd
            with suppress(psutil.NoSuchProcess):  # a child may end with its parent
                process.kill()
                process.wait()

    def stop(self) -> None:
        """End it, and all containers with it."""
        if self.process.poll() is not None:  # containers outlive an engine that was killed
            self.start()
        self.process.terminate()
        self.process.wait(timeout=60)
        for mount in Path("/proc/self/mounts").read_text().splitlines():  # those of host networks, and of one killed
            if (place := mount.split()[1]).startswith((f"{self.directory}/", f"{self._own.name}/")):
                subprocess.run(["umount", "--lazy", place], check=True)
        self._log.close()
        self._own.cleanup()
        for name, addresses in psutil.net_if_addrs().items():  # a network whose making has failed leaves its bridge
            found = [ipaddress.ip_address(known.address) for known in addresses if known.family == socket.AF_INET]
            if not self._enter and name.startswith("br-") and any(address in self._pool for address in found):
                subprocess.run(["ip", "link", "delete", name], check=True)

    @property
    def env(self) -> dict[str, str]:
        """The environment of commands that use it."""
        return {**os.environ, "DOCKER_HOST": self.host}

    def docker(self, *arguments: str, **options: Any) -> str:
        """Run `docker` with it, and return what that prints."""
        command = ["docker", *arguments]
        done = subprocess.run(command, env=self.env, capture_output=True, check=False, timeout=100, **options)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode().strip()

    @property
    def left(self) -> list[str]:
        """The containers, networks and volumes there are."""
        networks = ("network", "ls", "-q", "--filter", "type=custom")
        return [
            line for what in (("ps", "-aq"), networks, ("volume", "ls", "-q")) for line in self.docker(*what).split()
        ]

    @property
    def containers(self) -> dict[str, Any]:
        """The key `containers` of an application that runs on it: this source, and this Python with its packages."""
        source = Path(__file__).parents[1] / "src"
        programs = ["/usr", "/bin", "/lib", "/lib64", sys.base_prefix, sys.prefix]
        return {"image": "machine", "mounts": [*dict.fromkeys(programs), f"{source}:/source"]}

    def make_image(self, name: str, files: Mapping[str, Path] | None = None, **environment: str) -> None:
        """Import an image with some files, by their paths there, and the directories that every image has."""
        with tempfile.TemporaryFile() as content:
            with tarfile.open(fileobj=content, mode="w", dereference=True) as tar:
                for directory, mode in (("tmp", 0o1777), ("root", 0o755)):
                    info = tarfile.TarInfo(directory)
                    info.type, info.mode = tarfile.DIRTYPE, mode
                    tar.addfile(info)
                for path, file in (files or {}).items():
                    tar.add(file, path)
            content.seek(0)
            changes = [f"--change=ENV {key}={value}" for key, value in environment.items()]
            self.docker("import", *changes, "-", name, stdin=content)

    def make_machine_image(self, files: Mapping[str, Path] | None = None) -> None:
        """Import the image `machine`, which finds its programs in the mounts of `containers`."""
        self.make_image("machine", files, PATH=f"/driver:{sys.prefix}/bin:/usr/bin:/bin", PYTHONPATH="/source")

    def make_base(self, name: str, *, without: str = "", also: Sequence[str] = ()) -> None:
        """Import an image such as `python:3.14-slim`, which has the requirements of rolecall too, but for one."""
        library, site = Path(sysconfig.get_path("stdlib")), Path(sysconfig.get_path("purelib"))
        there = "usr/local/lib/python{}.{}".format(*sys.version_info)
        files = {"bin/sh": Path("/bin/sh"), "usr/local/bin/python": Path(sys.executable).resolve()}
        files |= {f"bin/{program}": Path(shutil.which(program) or "") for program in ("ls", "rm")}
        unneeded = {"site-packages", "test", "tests", "__pycache__", "ensurepip", "idlelib"}
        for top, directories, names in os.walk(library):
            directories[:] = set(directories) - unneeded
            inside = f"{there}{top.removeprefix(str(library))}"
            files |= {f"{inside}/{name}": Path(top, name) for name in names if not name.endswith(".a")}
        # Debian's Python refuses pip by a file, has links to packages that may be missing, and looks in dist-packages.
        files = {path: file for path, file in files.items() if file.exists() and file.name != "EXTERNALLY-MANAGED"}
        packages = Path(getsitepackages([sys.base_prefix])[-1]).name
        waiting = ["rolecall", "pip", *also]
        for package in waiting:
            wanted = map(Requirement, metadata.requires(package) or ())
            names = {wish.name for wish in wanted if wish.marker is None or wish.marker.evaluate({"extra": ""})}
            waiting += sorted(names - {*waiting, without})
            for file in metadata.files(package) or () if package != "rolecall" else ():
                if not {"..", "tests", "__pycache__"}.intersection(file.parts):
                    files[f"{there}/{packages}/{file}"] = site / file
        binaries = [str(file) for path, file in files.items() if path.endswith(".so") or "bin/" in path]
        linked = subprocess.run(["ldd", *binaries], capture_output=True, text=True, check=False).stdout
        for found in set(re.findall(r"(/\S+) \(0x", linked)):
            if not found.startswith(sys.prefix):  # packages bring theirs
                files[os.path.normpath(found)[1:]] = Path(found)  # conda's Python finds libraries through ".."
        self.make_image(name, files, PATH="/usr/local/bin:/bin", LD_LIBRARY_PATH=f"{sys.base_prefix}/lib")


@contextmanager
def start_engine(namespace: str | None = None, *, gpus: bool = False) -> Iterator[DockerEngine]:
    """Run an engine that has the image `machine`, in a network namespace if one is named."""
    with tempfile.TemporaryDirectory(prefix="rolecall-docker-") as directory, ExitStack() as stack:
        # In memory: on some disks it takes half a minute to remove the files of its images.
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", directory], check=True)
        engine = DockerEngine(Path(directory), namespace)
        files = {}
        if gpus:
            engine.give_gpus()
            smi = files["driver/nvidia-smi"] = Path(directory) / "nvidia-smi"  # the toolkit puts it into containers
            smi.write_text("#!/bin/sh\necho 0\necho 1\n")
            smi.chmod(0o755)
        engine.start()
        stack.callback(engine.stop)
        engine.make_machine_image(files)
        yield engine


def _ip(words: str) -> str:
    return subprocess.run(["ip", *words.split()], check=True, stdout=subprocess.PIPE, text=True).stdout


class Swarm:
    """Engines in network namespaces of their own, on a bridge of this machine. The first is the manager."""

    def __init__(self, stack: ExitStack, size: int) -> None:
        pid = os.getpid()
        addresses = [f"10.254.{pid % 256}.{number + 2}" for number in range(size)]
        self._names = [f"rcs{pid}-{number}" for number in range(size)]
        bridge = f"rcs{pid}"
        _ip(f"link add {bridge} up type bridge")
        stack.callback(_ip, f"link delete {bridge}")
        _ip(f"address add 10.254.{pid % 256}.1/24 dev {bridge}")
        self.engines: list[DockerEngine] = []
        for name, address in zip(self._names, addresses, strict=True):
            _ip(f"netns add {name}")
            stack.callback(_ip, f"netns delete {name}")
            _ip(f"link add {name} up master {bridge} type veth peer name uplink netns {name}")
            stack.callback(_ip, f"link delete {name}")
            _ip(f"-n {name} address add {address}/24 dev uplink")
            _ip(f"-n {name} link set uplink up")
            _ip(f"-n {name} link set lo up")
            self.engines.append(stack.enter_context(start_engine(name)))
            stack.callback(_ip, f"link set {name} up")  # an engine that is cut off waits for its manager as it starts
        self.manager = self.engines[0]
        self.manager.docker("swarm", "init", "--advertise-addr", addresses[0])
        token = self.manager.docker("swarm", "join-token", "-q", "worker")
        for engine in self.engines[1:]:
            engine.docker("swarm", "join", "--token", token, addresses[0])

    def cut_power(self, engine: DockerEngine) -> None:
        """Disconnect the machine of an engine, then kill the engine and its containers; nobody is notified."""
        name = self._names[self.engines.index(engine)]
        _ip(f"link set {name} down")
        engine.kill()
        for pid in _ip(f"netns pids {name}").split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)

    def restore_power(self, engine: DockerEngine) -> None:
        """Reconnect the machine of an engine and start the engine again."""
        _ip(f"link set {self._names[self.engines.index(engine)]} up")
        engine.start()


@contextmanager
def start_swarm(size: int) -> Iterator[Swarm]:
    """Run a swarm whose engines have the image `machine`."""
    with ExitStack() as stack:
        yield Swarm(stack, size)
