"""The options of channels take effect, or are refused or warned of."""

from __future__ import annotations

from collections.abc import AsyncIterator

import anyio
import msgspec
import numpy as np
import pytest

import rolecall as rc


def make_app(server, client, network=None, **options):
    nodes = {"a": rc.NodeSpec(network=network), "b": rc.NodeSpec()}
    roles = {
        "a": {"s": rc.RoleSpec(server)},
        "b": {"c": client if isinstance(client, rc.RoleSpec) else rc.RoleSpec(client)},
    }
    return rc.App(name="test", nodes=nodes, roles=roles, relationships={"b": {"server": "a/s"}}, **options)


async def handler(self) -> None:
    pass


class Guarded(rc.Role):
    @rc.service(allow="chief", concurrent=True, idempotent=True)
    async def read(self) -> None:
        pass


def test_a_new_decorator_names_the_options_that_it_drops(caplog):
    class Whole(Guarded):
        @rc.service(allow=None, concurrent=4, idempotent=True)
        async def read(self) -> None:
            pass

    assert not caplog.text

    class Bare(Guarded):
        @rc.service(idempotent=False)
        async def read(self) -> None:
            pass

    assert "Bare.read is decorated again, and so does not inherit concurrent=True, allow='chief'." in caplog.text
    assert "callers that declare its base class still repeat calls" in caplog.text


def test_options_beside_the_handler_take_effect():
    class Server(rc.Role):
        read = rc.service(handler, allow="manager")

    class Client(rc.Role):
        server: Server = rc.one()

        async def main(self) -> None:
            await self.server.read()

    with pytest.raises(rc.errors.ApplicationFailed, match="NotAllowed"):
        rc.run_sync(make_app(Server, Client))


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"timeout": 3}, "rc.deadline"),
        ({"mailbx": 3}, "Did you mean 'mailbox'"),
        ({"given": ()}, "no option 'given'"),
        ({"mailbox": None}, "mailbox=None: give a number"),
        ({"concurrent": "4"}, "give a number"),
        ({"idempotent": "no"}, "give True or False"),
    ],
)
def test_a_wrong_option_names_its_channel(options, text):
    with pytest.raises(rc.errors.DeclarationError, match=f"handler.*{text}"):
        rc.service(**options)(handler)


def test_options_without_an_effect_are_warned_of(caplog):
    async def items(self) -> AsyncIterator[int]:
        yield 1

    rc.stream(idempotent=True)(items)
    rc.service(progress=int, mailbox=8, overflow="latest")(handler)
    assert all(f"{name}= has no effect" in caplog.text for name in ("idempotent", "progress", "mailbox"))


def test_a_mailbox_of_the_default_size_is_not_replaced_by_the_limit_of_the_application():
    class Server(rc.Role):
        @rc.service(mailbox=1024, overflow="fail")
        async def read(self) -> None:
            await anyio.sleep(1)

    class Client(rc.Role):
        server: Server = rc.one()

        async def main(self) -> None:
            async with anyio.create_task_group() as tasks:
                for _ in range(20):
                    tasks.start_soon(self.server.read)

    assert (
        rc.run_sync(make_app(Server, Client, limits=rc.config.Limits(mailbox_messages=4)), engine="sim").status == "ok"
    )


# ------------------------------------------------------------------------------------------------------------- progress


class Reporter(rc.Role):
    @rc.task(progress=np.ndarray)
    async def train(self, size: int, pause_s: float) -> None:
        for step in range(200):
            rc.progress(np.full(size, step, np.float32))
            if pause_s:
                await anyio.sleep(pause_s)


class Follower(rc.Role):
    server: Reporter = rc.one()
    size: int = rc.option(100_000, "the numbers in a report")
    pause_s: float = rc.option(0.01, "the time between reports")
    reads: bool = rc.option(True, "whether it has a handle")

    async def main(self) -> None:
        began_s = anyio.current_time()
        if self.reads:
            async for report in await self.server.train.start(self.size, self.pause_s):
                self.log(seen=int(report[0]))
        else:
            await self.server.train(self.size, self.pause_s)
        self.log(took_s=anyio.current_time() - began_s)


def follow(network="cable", **options):
    history = rc.run_sync(make_app(Reporter, rc.RoleSpec(Follower, options), network), engine="sim", seed=1)
    return [each.values["seen"] for each in history.metrics if "seen" in each.values], history.last("took_s")


def test_large_reports_on_a_slow_line_give_way_to_the_newest():
    seen, took_s = follow()  # all 80 MB would take 640 s
    assert (seen[0], seen[-1], seen == sorted(seen)) == (0, 199, True)
    assert took_s < 30
    assert follow(reads=False)[1] < 10


def test_a_burst_of_large_reports_arrives_whole_on_a_fast_line():
    assert follow(None, size=30_000, pause_s=0.0)[0] == list(range(200))


@pytest.mark.parametrize(("size", "pause_s"), [(1, 0.0), (2_000, 0.0), (100_000, 4.0)])
def test_a_reader_gets_every_report_that_the_line_can_carry(size, pause_s):
    assert follow(size=size, pause_s=pause_s)[0] == list(range(200))


# -------------------------------------------------------------------------------------------------------------- streams


class Position(msgspec.Struct):
    next: int = 0


class Loader(rc.Role):
    state = rc.State(Position)

    @rc.stream
    async def batches(self) -> AsyncIterator[int]:
        while self.state.next < 60:
            self.state.next += 1
            yield self.state.next


class Reader(rc.Role):
    server: Loader = rc.one()
    state = rc.State(Position)

    async def main(self) -> None:
        async with self.server.batches() as batches:
            async for self.state.next in batches:
                await self.safe_point()


def test_a_checkpoint_warns_of_a_stream_that_has_written_ahead(tmp_path, caplog):
    rc.run_sync(make_app(Loader, Reader), engine="sim", checkpoints=tmp_path, checkpoint_every=5)
    assert "Loader.batches is open at a checkpoint" in caplog.text
