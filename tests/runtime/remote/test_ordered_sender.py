from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from rolecall.core.errors import RolecallError
from rolecall.runtime.remote.sending import ANNOUNCED_BYTES, WINDOW, OrderedSender
from rolecall.wire.serialization.limits import LinkOverflow


class Message:
    def __init__(self, link: Link, text: str, size: int = 1) -> None:
        self.target, self.text, self.order = link, text, 0
        self.segments = [bytes(size)]

    def __repr__(self) -> str:
        return self.text


class Link:
    """What an `OrderedSender` sends on: it takes so many messages, and then has no room until it is emptied."""

    def __init__(self, room: int = 1_000) -> None:
        self.room = room
        self.sent: list[str] = []
        self.confirmations: list[Message] = []
        self.failed: list[str] = []
        self._waiting: list[Callable[[], None]] = []
        self.line = OrderedSender[Any](self._waiting.append)

    def submit(self, *texts: str) -> list[Message]:
        """Submit messages; those in capitals are large."""
        made = [Message(self, text, ANNOUNCED_BYTES + 1 if text.isupper() else 1) for text in texts]
        for message in made:
            self.line.submit(message)
        return made

    def announce(self, message: Message, size: int) -> None:
        assert size == ANNOUNCED_BYTES + 1
        self._take(f"announce {message.text}")

    def send(self, message: Message, *, confirm: bool) -> None:
        self._take(message.text)
        if confirm:
            self.confirmations.append(message)

    def _take(self, text: str) -> None:
        if text.startswith("bad"):
            raise RolecallError(text)
        if not self.room:
            raise LinkOverflow("b", "frames", 1, 1)
        self.room -= 1
        self.sent.append(text)

    def unsendable(self, message: Message, error: RolecallError) -> None:
        self.failed.append(message.text)

    def empty(self, room: int = 1_000) -> None:
        """Have room again, and say so."""
        self.room = room
        waiting, self._waiting[:] = self._waiting.copy(), []
        for go_on in waiting:
            go_on()


def test_messages_that_find_no_room_on_the_link_go_later_and_in_order() -> None:
    link = Link(room=1)
    link.submit(*"abc")
    assert link.sent == ["a"] and link.line._kept
    link.empty(room=1)
    assert link.sent == ["a", "b"]
    link.empty()
    assert link.sent == ["a", "b", "c"] and not link.line._kept


def test_a_large_message_asks_first_and_those_after_it_wait() -> None:
    link = Link()
    _, large, *_ = link.submit("a", "B", "c", "D", "e")
    assert link.sent == ["a", "announce B"]
    link.line.reserved(large)
    assert link.sent == ["a", "announce B", "B", "c", "announce D"]
    link.line.reserved(large)  # once more, which says nothing of the next
    assert link.sent[-1] == "announce D"


def test_a_large_message_waits_for_the_mailbox_and_then_for_the_link() -> None:
    link = Link(room=1)
    [large] = link.submit("B")
    link.line.reserved(large)
    assert link.sent == ["announce B"]
    link.empty()
    assert link.sent == ["announce B", "B"]


def test_a_large_message_that_is_dropped_makes_way() -> None:
    link = Link()
    large, small, other = link.submit("B", "c", "d")
    assert not link.line.forget(small)
    assert link.line.forget(large)
    assert link.sent == ["announce B", "d"]
    assert not link.line.forget(other)


def test_so_many_go_before_some_are_confirmed() -> None:
    link = Link()
    sent = link.submit(*["x"] * (WINDOW + 10))
    assert len(link.sent) == WINDOW
    [asked] = link.confirmations
    link.line.confirm(asked)
    assert len(link.sent) == WINDOW + 10 and not link.line._kept
    link.line.confirm(sent[0])  # an old one, which says nothing new
    link.submit(*["x"] * WINDOW)
    assert len(link.sent) < 2 * WINDOW + 10


def test_calls_one_after_another_need_no_confirmation() -> None:
    link = Link()
    for _ in range(3 * WINDOW):
        [message] = link.submit("x")
        link.line.confirm(message)
    assert len(link.sent) == 3 * WINDOW and not link.confirmations


def test_one_that_cannot_be_sent_fails_alone() -> None:
    link = Link(room=0)
    link.submit("a", "bad", "c")
    link.empty()
    assert (link.sent, link.failed) == (["a", "c"], ["bad"])


def test_nothing_goes_once_the_receiver_is_lost() -> None:
    link = Link(room=2)
    link.submit("a", "B", "c")
    assert [message.text for message in link.line.drop()] == ["B", "c"]
    link.empty()
    assert link.sent == ["a", "announce B"] and not link.line._kept


@given(st.lists(st.booleans(), max_size=200), st.randoms())
def test_each_message_is_sent_once_and_in_order(kinds: list[bool], chance: Any) -> None:
    link = Link(room=5)
    messages = [message for n, large in enumerate(kinds) for message in link.submit(f"B{n}" if large else f"b{n}")]
    while link.line._kept:
        choice = chance.randrange(3)
        if choice == 0:
            link.empty(room=chance.randrange(1, 9))
        elif choice == 1 and link.confirmations:
            link.line.confirm(chance.choice(link.confirmations))
        elif link.sent and link.sent[-1].startswith("announce"):
            link.line.reserved(messages[int(link.sent[-1].removeprefix("announce B"))])
    sent = [text for text in link.sent if not text.startswith("announce")]
    assert sent == [message.text for message in messages]
