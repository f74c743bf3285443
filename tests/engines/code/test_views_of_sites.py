"""What the commands and the dashboard show of the sites of a name pattern."""

from __future__ import annotations

import json

import pytest

from rolecall.cli import main
from rolecall.observe.run_reader import RunReader
from tests.engines.code import test_sites_with_code as study

pytestmark = pytest.mark.integration
sites = study.sites

APP = """
import anyio
import rolecall as rc

class Site(rc.Role):
    async def main(self) -> None:
        print("working", flush=True)
        await anyio.sleep_forever()

app = rc.App(name="survey", nodes={"site-*": rc.NodeSpec()}, roles={"site-*": {"site": rc.RoleSpec(Site)}})
"""


def test_site_is_shown_while_it_waits_for_approval_and_the_template_never(sites, capsys):
    def ask(*words):
        capsys.readouterr()
        assert main([*words, "--at", sites.address]) == 0
        output = capsys.readouterr().out
        assert "ANY_NODE" not in output
        return output

    (sites.root / "conductor").mkdir()
    (sites.root / "conductor" / "study.py").write_text(APP)
    node, run = sites.node(name="site-a"), sites.run("--wait-for-nodes", "0")
    digest = run.expect_hash("site-a")
    why = f"waits for its operator to approve the application's code: rolecall code approve {digest}"
    assert ask("status") == ask("status", "site-a") == f"site-a: {why}\n"
    event = json.loads(ask("status", "--format", "jsonl").splitlines()[0])
    assert event.items() >= {"event": "waiting", "node": "site-a", "why": why}.items()

    node.code("approve", digest)
    node.expect("working")
    assert "site-a/site" in (status := ask("status"))
    assert digest not in status
    assert "site-a" in ask("top", "--interval", "0.2")
    ask("stop", "conductor")
    run.expect_exit(5)  # stopped
    [directory] = (run.home / "runs").iterdir()
    (reader := RunReader(directory)).refresh()
    assert (reader.nodes, reader.incidents) == ({"site-a": ["site-a/site"]}, [])
    assert "ANY_NODE" not in run.log.read_text() + (directory / "trace.jsonl").read_text()
