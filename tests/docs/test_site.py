"""The manual builds without a warning or a dead link, and its search finds the right pages."""

from __future__ import annotations

import functools
import http.server
import os
import re
import subprocess
import sys
import threading
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from rolecall.cli import app
from tests.dashboard.scenes import CHROMIUM, launch_browser

ROOT = Path(__file__).parents[2]
OTHER_PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("examples/*/*.md")])
SEARCHES = {
    "resume": "experiments/checkpoints",
    "checkpoint": "experiments/checkpoints",
    "early stopping": "experiments/options",
    "LoRA": "experiments/pytorch",
    "non-IID": "experiments/non-iid",
    "straggler": "experiments/simulation",
    "compression": "algorithms/compression",
    "differential privacy": "algorithms/privacy",
    "GPU": "experiments/gpus",
    "out of memory": "reference/errors",
}

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", f"--site-dir={directory}"]
    built = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert built.returncode == 0, built.stderr
    return directory


def test_the_reference_has_the_public_api_and_every_command(site):
    assert 'id="rolecall.Role.safe_point"' in (site / "reference/api/rolecall/index.html").read_text()
    assert "early_stopping" in (site / "reference/api/rolecall.architectures.fedavg/index.html").read_text()
    commands = (site / "reference/commands/index.html").read_text()
    names = [command.name for command in [*app.registered_commands, *app.registered_groups]]
    assert [name for name in names if f'id="rolecall-{name}"' not in commands] == []


@pytest.mark.skipif(CHROMIUM is None and not os.environ.get("CI"), reason="needs chromium")
def test_the_first_result_of_a_search_is_the_page_on_it(site):
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=site)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, launch_browser() as browser:
        threading.Thread(target=server.serve_forever).start()
        try:
            page, hosts, found = browser.new_page(), set(), {}
            page.on("request", lambda request: hosts.add(urlsplit(request.url).hostname))
            page.set_default_timeout(120_000)
            page.goto(f"http://127.0.0.1:{server.server_port}/")
            box, results = page.get_by_role("textbox", name="Search"), page.locator(".md-search-result__link")
            for query in SEARCHES:
                box.click()
                page.keyboard.insert_text(query)
                page.keyboard.press("End")
                found[query] = urlsplit(results.first.get_attribute("href")).path.strip("/")
                box.fill("")
                page.keyboard.press("End")
                results.first.wait_for(state="detached")
        finally:
            server.shutdown()
    assert found == SEARCHES
    assert hosts == {"127.0.0.1"}


@pytest.mark.parametrize("path", OTHER_PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_outside_the_manual_lead_somewhere(path):
    for target in re.findall(r"\]\((?!https?:)([^)]+)\)", path.read_text()):
        name, _, anchor = target.partition("#")
        linked = path.parent / name if name else path
        assert linked.exists(), f"{path}: {target}"
        if anchor:
            headings = re.findall(r"^#+ (.+)", linked.read_text(), re.MULTILINE)
            assert anchor in [re.sub(r"[^\w -]", "", text).lower().replace(" ", "-") for text in headings], target
