"""A history's records, and its curves over samples, time and bytes."""

from __future__ import annotations

import anyio
import pytest

import rolecall as rc
from rolecall.errors import CallerError


class Pinger(rc.Role):
    peers: rc.Group[Pinger] = rc.many()

    def __init__(self, index: int) -> None:
        self.index = index

    @rc.service
    async def take(self, payload: bytes) -> None:
        pass

    async def main(self) -> None:
        for round in (1, 2):
            await anyio.sleep(2 + self.index)
            await self.peers.others.call(Pinger.take, bytes(10_000))
            self.log(round=round, trained=5, accuracy=round / 10 + self.index / 5, role="text")


APP = rc.App(
    name="ping",
    nodes={"n[1-2]": rc.NodeSpec()},
    roles={"n*": {"pinger": rc.RoleSpec(Pinger, {"index": "$ordinal"})}},
    relationships={"n*": {"peers": "n*/pinger"}},
)


def test_a_round_of_several_roles_is_placed_where_the_last_has_logged_it():
    history = rc.run_sync(APP, engine="sim", seed=0)
    for over, expected in (("time_s", (3, 6)), ("samples", (10, 20)), ("bytes", (20_000, 40_000))):
        xs, ys = zip(*history.curve("accuracy", over), strict=True)
        assert (xs, ys) == (pytest.approx(expected, rel=0.01), pytest.approx((0.2, 0.3)))
    assert history.curve("accuracy", "samples", role="n1/pinger") == [(5, 0.1), (15, 0.2)]
    first = history.records()[0]
    assert first == {
        "role": "n1/pinger",
        "time_s": pytest.approx(2, rel=0.01),
        "samples": 5,
        "bytes": pytest.approx(10_000, rel=0.01),
        "round": 1,
        "trained": 5,
        "accuracy": 0.1,
        "logged_role": "text",
    }
    with pytest.raises(CallerError, match="Did you mean 'accuracy'"):
        history.curve("acuracy", "time_s")
    history.sent_bytes = None  # as on other engines
    assert "bytes" not in history.records()[0]
    with pytest.raises(CallerError, match="only with engine"):
        history.curve("accuracy", "bytes")
