"""A real Kubernetes cluster with two nodes, and a namespace in it for one test or benchmark."""

from __future__ import annotations

import compileall
import fcntl
import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = Path(__file__).with_name("cluster.sh")
PROGRAMS = ROOT / ".nox" / "kubernetes"
_WANTED = {Path("/usr"), ROOT, Path(sys.prefix), Path(sys.base_prefix)}
SHARED = sorted(path for path in _WANTED if _WANTED.isdisjoint(path.parents))
KINDS = "jobs,pods,secrets,services,configmaps,serviceaccounts,roles,rolebindings"


class NoCluster(Exception):
    """The cluster cannot start on this machine."""


@contextmanager
def running_cluster(directory):
    """Start a cluster, unless another process has; the last process that leaves stops it."""
    directory.mkdir(exist_ok=True)
    with open(directory / "turn", "w") as turn, open(directory / "users", "w") as users:
        fcntl.flock(turn, fcntl.LOCK_EX)
        if not (directory / "state").exists():
            env = {**os.environ, "K8S_SHARE": ":".join(map(str, SHARED))}
            started = subprocess.run([SCRIPT, "up", directory, PROGRAMS], env=env, capture_output=True, text=True)
            if started.returncode:
                raise NoCluster(started.stderr.strip()[-500:])
        fcntl.flock(users, fcntl.LOCK_SH)
        fcntl.flock(turn, fcntl.LOCK_UN)
        try:
            yield directory
        finally:
            fcntl.flock(turn, fcntl.LOCK_EX)
            try:
                fcntl.flock(users, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                pass
            else:
                subprocess.run([SCRIPT, "down", directory], check=True)


def make_image(directory):
    """Return an image that links to this Python, its packages and this checkout, which the nodes share with pods."""
    compileall.compile_dir(ROOT / "src", quiet=2)  # pods cannot write bytecode
    tag = f"rolecall:test-{secrets.token_hex(4)}"
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        root.chmod(0o755)
        links = {path: f"/host{path}" for path in SHARED}
        links |= {Path("/", top): f"usr/{top}" for top in ("bin", "lib", "lib64")}
        for path, target in links.items():
            link = root / path.relative_to("/")
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(target)
        variables = [f"PATH=/host{sys.prefix}/bin:/usr/bin", f"PYTHONPATH=/host{ROOT}/src"]
        subprocess.run([SCRIPT, "image", directory, tag, root, *variables], check=True)
    return tag


class Cluster:
    """A new namespace that enforces restricted Pod Security. Commands run in `cwd`, on the cluster's network."""

    def __init__(self, directory, image, cwd):
        self.directory, self.image, self.cwd = directory, image, cwd
        self.namespace = f"test-{secrets.token_hex(4)}"
        self.kubeconfig = directory / "state" / f"{self.namespace}.conf"
        self.volumes = {}
        """The directory of each claim on this machine."""
        self._processes = []

    def __enter__(self):
        admin = (self.directory / "state" / "admin.conf").read_text()
        self.kubeconfig.write_text(admin.replace("namespace: default", f"namespace: {self.namespace}"))
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace, "labels": labels}})
        self.wait_until(lambda: self.get("serviceaccounts") and self.get("configmaps"))
        return self

    def __exit__(self, *error):
        for process in self._processes:
            with process:
                process.kill()
        volumes = [f"persistentvolume/{path.name}" for path in self.volumes.values()]
        self.kubectl("delete", f"namespace/{self.namespace}", *volumes, "--wait=false")
        for path in self.volumes.values():
            shutil.rmtree(path, ignore_errors=True)

    def _words(self, command):
        programs = {"rolecall": [sys.executable, "-m", "rolecall"], "python": [sys.executable]}
        words = [*programs.get(command[0], command[:1]), *command[1:]]
        return list(map(str, [SCRIPT, "run", self.directory, "env", f"KUBECONFIG={self.kubeconfig}", *words]))

    def run(self, *command, **options):
        """Run a command, such as `rolecall` or `python`; return the completed process, whatever its exit code."""
        return subprocess.run(self._words(command), **{"cwd": self.cwd, "capture_output": True, "text": True} | options)

    def start(self, *command, **options):
        """Start a command with pipes for its output; it is killed when the namespace is deleted."""
        usual = {"cwd": self.cwd, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        self._processes.append(subprocess.Popen(self._words(command), **usual | options))
        return self._processes[-1]

    def kubectl(self, *arguments, input=None):
        """Return the output of kubectl, which must succeed."""
        done = self.run("kubectl", *arguments, input=input)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def apply(self, *manifests):
        self.kubectl("apply", "--validate=false", "-f", "-", input="\n".join(map(json.dumps, manifests)))

    def get(self, kinds, *arguments):
        """Return the objects of some kinds: `get("pods", "-l", "a=b")`."""
        return json.loads(self.kubectl("get", kinds, *arguments, "-o", "json"))["items"]

    def claim(self, name="runs"):
        """Create a volume claim that both nodes can mount; return its name."""
        path = self.volumes[name] = self.directory / "state" / f"{self.namespace}-{name}"
        path.mkdir()
        path.chmod(0o777)
        size, both = {"storage": "1Gi"}, {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
        owner = {"namespace": self.namespace, "name": name}
        volume = {**both, "capacity": size, "hostPath": {"path": str(path)}, "claimRef": owner}
        claim = {**both, "resources": {"requests": size}, "volumeName": path.name}
        self.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": volume})
        self.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": claim})
        self.wait_until(lambda: all(each["status"]["phase"] == "Bound" for each in self.get("pvc")))
        return name

    def wait_until(self, condition, timeout_s=240):
        """Return the first result of `condition()` that is true."""
        end = time.monotonic() + timeout_s
        while not (result := condition()):
            assert time.monotonic() < end, self.kubectl("get", "pods,events")
            time.sleep(0.5)
        return result

    def leftovers(self, *expected, timeout_s=120):
        """Return what remains after garbage collection, apart from claims and `expected`, such as "secret/pull"."""
        end, usual = time.monotonic() + timeout_s, {"configmap/kube-root-ca.crt", "serviceaccount/default", *expected}
        while True:
            left = {f"{each['kind'].lower()}/{each['metadata']['name']}" for each in self.get(KINDS)} - usual
            if not left or time.monotonic() > end:
                return sorted(left)
            time.sleep(1)

    def power_off(self, node):
        """End the node with this number for good, which affects all namespaces."""
        subprocess.run([SCRIPT, "power_off", self.directory, str(node)], check=True)
