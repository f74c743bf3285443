"""Runs, a server and a browser, for the dashboard's tests, pictures and benchmark."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, redirect_stdout, suppress
from http.client import HTTPConnection
from io import StringIO
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

from rolecall.cli import main
from rolecall.control.client import connect_to_entry
from rolecall.control.registry import entries
from rolecall.dashboard.address import DashboardAddress
from rolecall.dashboard.server import DashboardServer

ROOT = Path(__file__).parents[2]
CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
CHROMIUM_FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]


def write_fedavg(
    directory, *, name="fedavg", clients=4, rounds=3, fraction=1.0, lr=0.5, sample_s=0.0, deadline_s=None, **keys
):
    """Write an application of federated averaging with a spare node; `client` has the keys of the clients' nodes."""
    model = {"class": "tests.dashboard.softmax:Softmax", "options": {"sample_s": sample_s}}
    partition = "dirichlet(0.5)" if clients < 50 else "iid"
    shard = {"dataset": "digits", "partition": partition, "index": "$ordinal", "of": "$count"}
    base = "rolecall.architectures.base"
    coordinator = {
        "class": f"{base}:Coordinator",
        "options": {"rounds": rounds, "quorum": 0.5, "deadline_s": deadline_s},
        "elements": {
            "model": model,
            "test_data": {"factory": "rolecall.learn:test_set", "options": {"dataset": "digits"}},
        },
        "extensions": [f"{base}:Tester"],
    }
    trainer = {
        "class": "tests.dashboard.softmax:KillableTrainer",
        "options": {"lr": lr},
        "elements": {"model": model, "data": {"factory": "rolecall.learn:shard", "options": shard}},
    }
    app = {
        "name": name,
        "seed": 1,
        "nodes": {"server": {}, f"client[1-{clients}]": keys.pop("client", {}), "spare": {}},
        "roles": {
            "server": {
                "coordinator": coordinator,
                "selector": {"class": f"{base}:RandomSelector", "options": {"fraction": fraction}},
                "aggregator": {"class": f"{base}:CollectiveAggregator"},
            },
            "client*": {"trainer": trainer},
        },
        "relationships": {"server": {"trainers": "client*/trainer"}},
        "start": "server/coordinator.run",
        "import_from": [str(ROOT)],
        **keys,
    }
    file = Path(directory) / f"{name}.yaml"
    file.write_text(json.dumps(app, indent=1))
    return file


def run_to_end(file, engine="sim"):
    """Run an application in this process, and return its run directory."""

    def run():
        with redirect_stdout(StringIO()) as out:
            code = main(["run", str(file), f"--engine={engine}", f"--runs-dir={file.parent}/runs", "--format=jsonl"])
        last = json.loads(out.getvalue().splitlines()[-1])
        assert code == 0, last
        return Path(last["run_dir"])

    with pytest.MonkeyPatch.context() as patch:
        patch.delitem(sys.modules, "opacus", raising=False)  # other tests import it, and it withholds the label counts
        return in_thread(run)


def in_thread(function, *arguments):
    """Call a function that starts an event loop; Playwright has one running in the main thread."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@contextmanager
def serve(*directories):
    """Serve the dashboard of run directories from a thread, and yield its address."""
    server = DashboardServer([Path(one).resolve() for one in directories])
    address = DashboardAddress.open()
    url, done = address.url, threading.Event()

    async def listen():
        async with server.listen(address):
            await asyncio.to_thread(done.wait)

    thread = threading.Thread(target=asyncio.run, args=(listen(),))
    thread.start()
    try:
        yield url
    finally:
        done.set()
        thread.join()


@contextmanager
def launch_browser():
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        with playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_FLAGS) as browser:
            yield browser


class LiveRun:
    """`rolecall run --dashboard` in a process of its own. Leaving the context ends it and its dashboard."""

    def __init__(self, file, *options):
        self._command = [sys.executable, "-m", "rolecall", "run", str(file), "--dashboard", *options]
        self._directory = file.parent

    def __enter__(self):
        self.process = subprocess.Popen(
            self._command, cwd=self._directory, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )
        line = self.process.stderr.readline()
        assert line.startswith("dashboard: "), line + self.process.communicate()[1]
        self.url = line.split()[1]
        (self.server,) = (one for one in psutil.Process(self.process.pid).children() if "dashboard" in one.cmdline())
        self.path = Path(self.server.cmdline()[-1])
        return self

    def __exit__(self, *error):
        with suppress(psutil.NoSuchProcess):
            self.server.kill()
        self.process.terminate()
        self.process.communicate(timeout=60)

    def wait_until(self, condition):
        """Return the state of the run, as the dashboard tells it, once it meets a condition."""
        while not condition(state := request(self.url, "/api/runs")[1][0]):
            assert self.process.poll() is None, state
            time.sleep(0.2)
        return state

    def wait_for_server_to_end(self):
        with suppress(psutil.NoSuchProcess):
            while self.server.status() != psutil.STATUS_ZOMBIE:  # the first process of a container may not reap it
                time.sleep(0.1)

    def call(self, role, channel):
        async def call():
            (entry,) = (entry for entry in entries() if entry.pid == self.process.pid)
            async with connect_to_entry(entry) as client:
                return await client.call(role, channel)

        return in_thread(asyncio.run, call())

    def kill_node(self, node):
        os.kill(self.call(f"{node}/trainer", "pid"), 9)


def request(url, path, method="GET", body=None, **headers):
    """Ask the dashboard at `url` as its page does; a header that is None is left out. Return status and content."""
    address = urlsplit(url)
    headers = {"Authorization": f"Bearer {address.fragment.removeprefix('token=')}", **headers}
    with closing(HTTPConnection(address.netloc, timeout=60)) as connection:
        connection.request(method, path, body, {name: value for name, value in headers.items() if value is not None})
        response = connection.getresponse()
        content = response.read()
    return response.status, json.loads(content) if "json" in response.headers["Content-Type"] else content


def append_metrics(directory, *metrics):
    with (directory / "metrics.jsonl").open("a") as file:
        file.writelines(json.dumps({"event": "metric", **metric}) + "\n" for metric in metrics)
