"""Faults to be planted in the runtime: each puts one wrong line in the place of a right one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from rolecall.runtime.hosting.group_calls import Gathering
from rolecall.runtime.messaging.invocation import Invocation
from rolecall.runtime.messaging.mailbox import Mailbox
from rolecall.runtime.remote.server import PeerRequestServer
from rolecall.wire.link.chunk_header import ChunkHeader
from rolecall.wire.link.receiver import Receiver
from rolecall.wire.link.session import Session


def no_duplicate_detection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither ask, on a new connection, what has come over the last one, nor see that something comes once more."""

    def known(receiver: Receiver, header: ChunkHeader, known: int) -> int:
        receiver.received = header.first
        return 0

    connected = Session.connected

    def forgetful(session: Session, peer_received: int) -> None:
        connected(session, session._sender.acknowledged)

    monkeypatch.setattr(Receiver, "_count_known", known)
    monkeypatch.setattr(Session, "connected", forgetful)


def acknowledged_then_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Drop a message of another node that finds no room in the mailbox, as if it waited for some."""
    overflow = Mailbox._overflow

    def dropping(mailbox: Mailbox, invocation: Invocation) -> None:
        overflow(mailbox, invocation)
        if invocation.answer is not None and invocation in mailbox.blocked:
            mailbox.blocked.remove(invocation)

    monkeypatch.setattr(Mailbox, "_overflow", dropping)


def lost_cancel(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do nothing when a cancellation comes."""
    monkeypatch.setattr(PeerRequestServer, "cancel", lambda inbound, number: None)


def unbounded_mailbox(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have room for everything."""
    monkeypatch.setattr(Mailbox, "_fits", lambda dispatcher, size: True)


def order_of_arrival(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the answers of a group in the order in which they came."""

    def ordered(call: Gathering[Any], by_role: Mapping[Any, Any]) -> dict[Any, Any]:
        return dict(by_role)

    monkeypatch.setattr(Gathering, "_ordered", ordered)


PLANTS: Mapping[str, Callable[[pytest.MonkeyPatch], None]] = {
    "no-duplicate-detection": no_duplicate_detection,
    "acknowledged-then-dropped": acknowledged_then_dropped,
    "lost-cancel": lost_cancel,
    "unbounded-mailbox": unbounded_mailbox,
    "order-of-arrival": order_of_arrival,
}
