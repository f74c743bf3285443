"""`examples/hospitals` as the tutorial deploys it: each party has its own network and sees only its own files."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pandas as pd
import pytest
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from tests.namespaces import namespaces

pytestmark = pytest.mark.integration

EXAMPLE = Path(__file__).parents[3] / "examples" / "hospitals"
SITES = ("north", "south", "east")
ROLECALL = (sys.executable, "-m", "rolecall")


class Party:
    """A machine on which the party's folder is mounted over the folders of all."""

    def __init__(self, machine, folder, stack):
        self.address, self.folder, self._stack = machine.address, folder, stack
        hide = 'mount --bind "$0" "${0%/*}" && cd "${0%/*}" && exec "$@"'
        self._prefix = (*machine.prefix, "unshare", "--mount", "sh", "-c", hide, str(folder))
        self._env = {k: v for k, v in os.environ.items() if not k.startswith("ROLECALL_") and "proxy" not in k.lower()}
        self._env["ROLECALL_STATE"] = str(folder.parent / "state")
        (folder / "saved").mkdir(parents=True)

    def run(self, *command):
        done = subprocess.run([*self._prefix, *command], env=self._env, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, log, *command, **env):
        with (self.folder / log).open("w") as file:
            process = subprocess.Popen([*self._prefix, *command], env=self._env | env, stdout=file, stderr=file)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process


@pytest.fixture
def parties(tmp_path):
    if shutil.which("tinyproxy") is None:
        pytest.skip("needs Debian's tinyproxy-bin")
    names = ("centre", "proxy", *SITES)
    with ExitStack() as stack:
        try:
            machines = stack.enter_context(namespaces(len(names)))
        except OSError, subprocess.CalledProcessError:
            pytest.skip("needs root and iproute2 for network namespaces")
        yield {name: Party(one, tmp_path / "parties" / name, stack) for name, one in zip(names, machines, strict=True)}


def score_on_pooled_data(data):
    pooled, test = pd.concat(pd.read_csv(data / f"{site}.csv") for site in SITES), pd.read_csv(data / "test.csv")
    columns = make_column_transformer(
        (make_pipeline(SimpleImputer(), StandardScaler()), ["age", "platelets", "troponin"]),
        (OneHotEncoder(), ["ward", "smoking"]),
    )
    return make_pipeline(columns, LogisticRegression()).fit(pooled, pooled.readmitted).score(test, test.readmitted)


def read_metric(run, name):
    lines = (run / "metrics.jsonl").read_text().split("\n")[:-1]
    return [record[name] for record in map(json.loads, lines) if name in record]


@pytest.mark.timeout(400)
def test_the_study_with_a_proxy_a_late_site_and_a_revoked_one(parties, tmp_path):
    subprocess.run([sys.executable, EXAMPLE / "make_tables.py"], cwd=tmp_path, check=True)
    centre, proxy, data = parties["centre"], parties["proxy"], tmp_path / "data"
    at, runs = f"{centre.address}:4000", centre.folder / "runs"
    shutil.copy(data / "test.csv", centre.folder)
    shutil.copy(EXAMPLE / "study.py", centre.folder)
    centre.run(*ROLECALL, "certs", "init", "--dir", "certs")
    centre.run(*ROLECALL, "certs", "issue", "conductor", "manager", "server", "--dir", "certs")
    for name in SITES:
        site = parties[name]
        shutil.copy(data / f"{name}.csv", site.folder / "patients.csv")
        site.run(*ROLECALL, "certs", "request", name, "--dir", "certs")
        shutil.copy(site.folder / "certs" / f"{name}.csr", centre.folder)
        centre.run(*ROLECALL, "certs", "sign", f"{name}.csr", "--dir", "certs")
        for file in ("ca.pem", f"{name}.pem"):
            shutil.copy(centre.folder / "certs" / file, site.folder / "certs")
    pooled_accuracy, test = score_on_pooled_data(data), pd.read_csv(data / "test.csv")
    shutil.rmtree(data)
    assert centre.run("find", tmp_path, "-name", "patients.csv") == ""

    (proxy.folder / "proxy.conf").write_text(f"Port 8888\nListen {proxy.address}\nConnectPort 4000\n")
    proxy.start("proxy.log", "tinyproxy", "-d", "-c", "proxy.conf")
    parties["north"].run("ip", "route", "add", "prohibit", centre.address)

    def start_site(name, **env):
        policy = ("--private", "--save-dir", "saved", "--data", "patients=patients.csv")
        parties[name].start("node.log", *ROLECALL, "node", name, "--join", at, "--certs", "certs", *policy, **env)

    def wait_for_rounds(clients):
        while not any(read_metric(f.parent, "clients")[-10:] == [clients] * 10 for f in runs.glob("*/metrics.jsonl")):
            assert conductor.poll() is None, (centre.folder / "run.log").read_text()
            time.sleep(0.1)

    server = ("node", "server", "--join", at, "--certs", "certs", "--data", "holdout=test.csv")
    centre.start("server.log", *ROLECALL, *server)
    start_site("north", HTTPS_PROXY=f"http://{proxy.address}:8888")
    start_site("south")
    study = (*ROLECALL, "run", "study.py", "--engine", "nodes", "--listen", at, "--certs", "certs", "--seed", "7")
    study += ("--min-nodes", "3", "--wait-for-nodes", "1", "--resume", "last")
    conductor = centre.start("run.log", *study, "--set", "rounds=1000000")  # so that no event can come too late
    wait_for_rounds(clients=2)
    start_site("east")
    wait_for_rounds(clients=3)
    (first,) = runs.iterdir()
    assert read_metric(first, "accuracy")[-1] == pytest.approx(pooled_accuracy, abs=0.02)
    assert "east/trainer" in centre.run(*ROLECALL, "status", "--at", at, "--certs", "certs", "--format", "jsonl")
    centre.run(*ROLECALL, "certs", "revoke", "south", "--dir", "certs")
    wait_for_rounds(clients=2)
    conductor.terminate()
    conductor.wait()
    assert "revoked" in (centre.folder / "run.log").read_text()

    centre.run(*study, "--set", f"rounds={len(read_metric(first, 'clients')) + 10}")
    (last,) = set(runs.iterdir()) - {first}
    assert read_metric(last, "clients")[-5:] == [2] * 5
    predicted = centre.run(sys.executable, EXAMPLE / "predict.py", f"runs/{last.name}", "test.csv").split()
    accuracy = (test.readmitted == predicted).mean()
    assert accuracy == pytest.approx(read_metric(last, "accuracy")[-1])
    assert accuracy == pytest.approx(pooled_accuracy, abs=0.02)
    assert pooled_accuracy > 0.8
