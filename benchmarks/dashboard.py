"""Measure what the dashboard costs a run of 100 nodes, and how long it takes to open a run of 10,000 clients.

    python benchmarks/dashboard.py [cost|open] [--repeats 5] [--rounds 60] [--quick]

`cost` times whole commands in alternating order: `rolecall run` without a trace, and `rolecall run --dashboard` with
the page open in Chromium on the same machine. `open` times from the start of `rolecall dashboard` until the page is
drawn, in an idle browser. The exit code is 1 if a median misses its goal: 3 % and 2 s.
It needs Playwright, and `chromium` on the PATH.
"""

# ruff: noqa: T201 - it prints its results

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from time import perf_counter, sleep

import psutil
from playwright.sync_api import Browser, Page, sync_playwright
from ruamel.yaml import YAML

COST_GOAL = 0.03
OPEN_GOAL_S = 2.0
ROLECALL = [sys.executable, "-m", "rolecall"]
EXAMPLE = Path(__file__).resolve().parents[1] / "examples" / "fedavg" / "app.yaml"
SAMPLED = """
import numpy as np
from rolecall import learn

def sample_digits(client):
    digits = learn.load("digits")
    chosen = np.random.default_rng(client).choice(len(digits), 128)
    return learn.ArrayDataset(digits.x[chosen], digits.y[chosen])
"""
CHROMIUM_FLAGS = ["--disable-gpu", "--disable-background-networking", "--disable-component-update", "--disable-sync"]


def write_application(directory: Path, clients: int) -> Path:
    """Write the example of federated averaging with more clients, each of which has 128 of the digits."""
    app = YAML(typ="safe").load(EXAMPLE.read_text().replace("[1-10]", f"[1-{clients}]"))
    data = {"factory": "sampled:sample_digits", "options": {"client": "$ordinal"}}
    app["roles"][f"client[1-{clients}]"]["trainer"]["elements"]["data"] = data
    (directory / "sampled.py").write_text(SAMPLED)
    (directory / "app.yaml").write_text(json.dumps(app))
    return directory / "app.yaml"


def open_tab(browser: Browser) -> Page:
    """Return an empty tab once the browser is idle: a new window keeps it busy for a second or two."""
    page = browser.new_page()
    for _ in range(40):
        before_s = read_cpu_s(psutil.Process().children(recursive=True))
        sleep(0.5)
        if read_cpu_s(psutil.Process().children(recursive=True)) - before_s < 0.05:
            break
    return page


def time_run(app: Path, rounds: int, browser: Browser | None) -> tuple[float, str]:
    """Return the seconds of a run, and a text with the CPU time of its parts.

    The dashboard is open if there is a browser; otherwise the run has no trace.
    """
    command = [*ROLECALL, "run", str(app), "--seed=1", f"--set=rounds={rounds}", *(["--dashboard"] if browser else [])]
    environment = {**os.environ, "ROLECALL_TRACE": "1" if browser else "0"}
    page = open_tab(browser) if browser else None
    ended_cpu_s, browser_cpu_s = sum(os.times()[2:4]), read_cpu_s(psutil.Process().children(recursive=True))
    began_s = perf_counter()
    with subprocess.Popen(
        command, cwd=app.parent, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as run:
        assert run.stderr is not None
        servers = []
        if page is not None:
            url = run.stderr.readline().split()[1]
            servers = [child for child in psutil.Process(run.pid).children() if "dashboard" in child.cmdline()]
            page.goto(url)
        errors = run.communicate()[1]
    took_s = perf_counter() - began_s
    cpu = f"run {sum(os.times()[2:4]) - ended_cpu_s:.2f} s"
    if page is not None:
        browser_cpu_s = read_cpu_s(psutil.Process().children(recursive=True)) - browser_cpu_s
        cpu += f", server {read_cpu_s(servers):.2f} s, browser {browser_cpu_s:.2f} s"
        page.locator("#facts", has_text=f"round{rounds}").wait_for()
        page.close()
    for server in servers:
        server.terminate()
    if run.returncode:
        sys.exit(errors)
    return took_s, cpu


def read_cpu_s(processes: list[psutil.Process]) -> float:
    """Return the CPU time that processes have used so far."""
    total_s = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


def measure_cost(browser: Browser, directory: Path, rounds: int, repeats: int) -> bool:
    """Print how much longer a run of 100 nodes takes with the dashboard; return whether that meets the goal."""
    app = write_application(directory, 99)
    time_run(app, 1, None)  # fills the caches
    costs = []
    for repeat in range(repeats):
        took_s = {}
        for one in (None, browser) if repeat % 2 else (browser, None):
            which = "with" if one else "without"
            took_s[which], cpu = time_run(app, rounds, one)
            print(f"100 nodes, {rounds} rounds, {which} the dashboard: {took_s[which]:.2f} s; CPU: {cpu}")
        costs.append(took_s["with"] / took_s["without"] - 1)
    cost = statistics.median(costs)
    print(f"cost: {cost:+.1%} (from {min(costs):+.1%} to {max(costs):+.1%}); the goal is under {COST_GOAL:.0%}")
    return cost < COST_GOAL


def measure_opening(browser: Browser, directory: Path, repeats: int) -> bool:
    """Print how long a run of 10,000 clients takes to appear; return whether that meets the goal."""
    app = write_application(directory, 10_000)
    options = ["--seed=1", "--set=rounds=10", "--set=fraction=0.02"]
    subprocess.run([*ROLECALL, "run", str(app), *options], cwd=directory, stdout=subprocess.DEVNULL, check=True)
    totals_s = []
    for _ in range(repeats):
        page = open_tab(browser)
        began_s = perf_counter()
        with subprocess.Popen([*ROLECALL, "dashboard"], cwd=directory, stdout=subprocess.PIPE, text=True) as server:
            assert server.stdout is not None
            try:
                url = server.stdout.readline().split()[1]
                started_s = perf_counter() - began_s
                page.goto(url)
                page.wait_for_function("() => document.body.dataset.ready")
                totals_s.append(perf_counter() - began_s)
                cpu_s = read_cpu_s([psutil.Process(server.pid)])
                assert "10,001" in page.inner_text("#facts") and not page.inner_text("#problems")
            finally:
                page.close()
                server.terminate()
        print(f"10,000 clients, 10 rounds of 200: drawn after {totals_s[-1]:.2f} s, {started_s:.2f} s of it to start")
        print(f"  CPU of the server: {cpu_s:.2f} s")
    total_s = statistics.median(totals_s)
    print(f"opening, with the start of the command: {total_s:.2f} s; the goal is under {OPEN_GOAL_S:g} s")
    return total_s < OPEN_GOAL_S


def main() -> int:
    """Run the measurements that the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="?", choices=("cost", "open"), help="by default both")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=60, help="of the run of 100 nodes")
    parser.add_argument("--quick", action="store_true", help="3 repeats of 20 rounds: about three minutes in all")
    if parser.parse_args().quick:
        parser.set_defaults(repeats=3, rounds=20)
    arguments = parser.parse_args()
    chromium = shutil.which("chromium") or sys.exit("chromium is not on the PATH")
    met = []
    with tempfile.TemporaryDirectory() as directory, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=CHROMIUM_FLAGS)
        if arguments.what != "open":
            met.append(measure_cost(browser, Path(directory), arguments.rounds, arguments.repeats))
        if arguments.what != "cost":
            met.append(measure_opening(browser, Path(directory), arguments.repeats))
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())
