"""`rolecall shell`, and the client of the first release, with a run in a process of its own."""

from __future__ import annotations

import io

import pytest

from rolecall.control.registry import entries

from .test_manage import _state, adding, state  # noqa: F401 - fixtures

pytestmark = pytest.mark.usefixtures("adding")


@pytest.fixture
def shell(rolecall, monkeypatch):
    def type_lines(*lines, options=()):
        monkeypatch.setattr("sys.stdin", io.StringIO("\n".join(lines) + "\n"))
        done = rolecall("shell", *options)
        return done.code, done.out.replace("rolecall> ", "").splitlines()[2:], done.err

    return type_lines


@pytest.mark.integration
def test_commands_and_python_share_a_run(shell):
    code, lines, errors = shell(
        "await assign('n1', 'more', {'class': 'managed:Adder', 'options': {'start': 10}})",
        "call n1/more add 'numbers=[1, 2]'",
        "sums = [await call('n1/more', 'add', numbers=[n]) for n in (1, 2)]",
        "sums",
        "_[0]",
        "(await status('n1')).application",
        "await stop('n1/m*')",
        options=["--run", "adding"],
    )
    assert (code, errors) == (0, "")
    assert lines == ["'n1/more'", "13", "[14, 16]", "14", "'adding'", "['n1/more']"]


def test_an_error_ends_its_line_and_not_the_shell(shell):
    wrong = ("status --nonsense", "call n9/adder add", "await call('n1/adder', 'fail')", "1 / 0", "1 +", "call 'open")
    code, lines, errors = shell(*wrong, "6 * 7", "exit", "'after the end'")
    assert (code, lines) == (0, ["42"])
    for text in ("--nonsense", "no node 'n9'", "it went wrong", "ZeroDivisionError", "SyntaxError", "quotation"):
        assert text in errors


def test_an_unknown_run_is_refused_at_once(shell):
    code, _, errors = shell("1", options=["--run", "addin"])
    assert code == 2
    assert "no run or node is named 'addin'" in errors


@pytest.mark.may_block("reads the registry")
@pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")
async def test_the_old_client_stops_the_roles_that_it_is_given_and_not_the_run():
    from rolecall.fleet.client import manage

    [entry] = entries()
    async with manage(entry.address, secret=entry.secret) as client:
        role = await client.assign("other", {"class": "managed:Adder"}, node="n2")
        assert await client.call(role, "add", {"numbers": [4]}, deadline_s=60) == 4
        assert [item async for item in client.stream(role, "count", {"to": 2})] == [0, 1]
        assert await client.pause("n2/o*") == await client.resume("n2/o*") == [role]
        assert [info.role for info in (await client.status("n2", "*/other")).roles] == [role]
        await client.relate("n2", "friends", ["n1/adder"])
        await client.alias("n2", "others", "friends")
        assert await client.stop(role) == [role]
        assert [info.role for info in (await client.status("n2")).roles] == ["n2/node", "n2/adder"]
        with pytest.raises(Exception, match="has no links"):
            await client.call("n2/node", "meet", {"contacts": {}})
