"""The limits of a message are options of the application."""

from __future__ import annotations

import re

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.config import Limits
from rolecall.engines.node.relaying import Relays
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import LogisticRegression
from rolecall.wire import LimitExceeded, WireLimits, decode, encode
from rolecall.wire.link.frames import ReplyFrame
from tests.engines.recovery.large_roles import LIMIT, Caller, Echo

ENGINES = [
    pytest.param({"verify_messages": True}, id="local"),
    pytest.param({"engine": "sim"}, id="sim"),
    pytest.param({"engine": "processes", "workers": 2}, id="processes", marks=pytest.mark.integration),
]


def echoing(arrays, size, **limits):
    return rc.App(
        name="echoing",
        nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
        roles={"a": {"caller": rc.RoleSpec(Caller)}, "b": {"echo": rc.RoleSpec(Echo)}},
        relationships={"a": {"echo": "b/echo"}},
        start=rc.Call("a/caller.run", {"arrays": arrays, "size": size}),
        limits=Limits(**limits),
    )


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", ENGINES)
@pytest.mark.parametrize("app", [echoing(8_193, 1), echoing(1, LIMIT, message_bytes=LIMIT)], ids=["arrays", "bytes"])
def test_error_at_a_limit_names_the_option_that_raises_it(app, options):
    with pytest.raises(ApplicationFailed) as raised:
        rc.run_sync(app, **options)
    [override] = re.findall(r"`--set (limits\.message_\w+=\d+)`", str(raised.value))
    assert rc.run_sync(app, overrides=[override], **options).returned == {"a/caller.run": True}


def test_limit_of_arrays_raises_that_of_segments():
    segments = encode([np.ones(1)] * 10)
    limits = WireLimits(segments=4, tensors=2)
    with pytest.raises(LimitExceeded, match=r"--set limits\.message_arrays=16"):
        decode(segments, limits=limits)
    assert len(decode(segments, limits=limits.with_message_limits(None, 10))) == 10


@pytest.mark.soak
@pytest.mark.parametrize("options", ENGINES)
def test_message_may_have_more_arrays_than_the_default_number_of_segments(options):
    assert rc.run_sync(echoing(70_000, 1, message_arrays=70_000), **options).returned == {"a/caller.run": True}


@pytest.mark.soak
def test_verified_message_may_be_larger_than_a_chunk():
    assert rc.run_sync(echoing(1, (64 << 20) + 1), verify_messages=True).returned == {"a/caller.run": True}


def test_limits_are_set_for_builders_and_kept_in_files(tmp_path):
    app = fedavg.app(LogisticRegression, "digits", clients=2, rounds=3)
    history = rc.run_sync(app, overrides=["limits.message_bytes=8e9", "rounds=1"])
    assert (history.app.limits.message_bytes, history.last("round")) == (8_000_000_000, 1)
    rc.save(history.app, tmp_path / "app.yaml")
    again = rc.run_sync(tmp_path / "app.yaml", overrides=["limits.message_arrays=9000"])
    assert again.app.limits == Limits(message_bytes=8_000_000_000, message_arrays=9_000)


@pytest.mark.parametrize(
    ("override", "problem"),
    [
        ("limits.message_byte=1e9", "Did you mean 'message_bytes'"),
        ("limits.message_bytes=8GB", "expected a positive integer"),
        ("limits.message_arrays=2.5", "expected a positive integer"),
        ("limits.message_arrays=nan", "expected a positive integer"),
        ("limits.message_bytes=1000", "expected at least 1048576"),
    ],
)
def test_wrong_limit_is_refused(override, problem):
    with pytest.raises(ConfigError, match=problem):
        rc.run_sync(echoing(1, 1), overrides=[override])


async def test_relayed_message_is_carried_in_parts_within_the_limit():
    class Network:
        def join(self, peer, relay):
            self.relay, relay.on_frame = relay, lambda frame, payload: came.append((frame, list(map(bytes, payload))))

    async def carry(peer, batches):
        sizes.append(sum(len(part) for batch in batches for part in batch.payload))
        there.taken("here", batches)

    came, sizes, network = [], [], Network()
    payload = [b"head", b"", np.random.default_rng(0).bytes(LIMIT - 4)]
    async with anyio.create_task_group() as tasks:
        wiring = carry, lambda work, name: tasks.start_soon(work), pytest.fail, lambda: WireLimits(message_bytes=LIMIT)
        here, there = Relays(network, *wiring), Relays(Network(), *wiring)
        here.open("there")
        network.relay.send(ReplyFrame(1), payload)
        network.relay.send(ReplyFrame(2), [b"small"])
        with pytest.raises(LimitExceeded, match=r"limits\.message_bytes"):
            network.relay.send(ReplyFrame(3), [*payload, b"!"])
        await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
    assert came == [(ReplyFrame(1), payload), (ReplyFrame(2), [b"small"])]
    assert max(sizes) <= LIMIT // 2
