"""Bounded queues: the messages of an inbox, the events of a subscription, the items of a stream."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import Generic, NamedTuple, TypeAlias, TypeVar

from rolecall.core.channels import MAILBOX_BYTES
from rolecall.core.endpoints import EventOverflow, SentMessage
from rolecall.core.errors import RoleLost, pass_interrupt
from rolecall.core.ids import RoleId
from rolecall.core.notices import warn_once

M = TypeVar("M")
RequireAlive: TypeAlias = Callable[[Iterable[RoleId]], None]


class QueueAdmission:
    """A message that waits for room: await `future`, or take it back."""

    __slots__ = ("future", "withdraw")

    def __init__(self, future: asyncio.Future[None], withdraw: Callable[[], None]) -> None:
        self.future, self.withdraw = future, withdraw


async def admitted(waiting: Sequence[QueueAdmission]) -> None:
    """Wait until all messages have been admitted; leaving the wait takes back those that have not.

    Raises the error of the first message that was refused, after the others are in. A lost receiver comes last: callers
    continue after `RoleLost`, and assume that all other receivers have the message.
    """
    errors: list[Exception] = []
    try:
        for admission in waiting:
            try:
                await admission.future
            except Exception as error:
                errors.append(error)
    except asyncio.CancelledError:
        for admission in waiting:
            admission.withdraw()
            admission.future.add_done_callback(_heard)
        raise
    if errors:
        raise min(errors, key=lambda error: isinstance(error, RoleLost))


class InboxMessage(SentMessage):
    """The waits of one message for room in several inboxes, and the errors of receivers that were gone already."""

    __slots__ = ("_lost", "_waiting")

    def __init__(self, waiting: Sequence[QueueAdmission], lost: Sequence[Exception]) -> None:
        self._waiting, self._lost = waiting, lost
        for admission in waiting:
            admission.future.add_done_callback(partial(_let_go, admission))

    async def wait(self) -> None:
        await admitted(self._waiting)
        if self._lost:
            raise self._lost[0]

    def withdraw(self) -> None:
        for admission in self._waiting:
            if not admission.future.done():
                admission.withdraw()

    def on_error(self, callback: Callable[[BaseException], None]) -> None:
        def report(future: asyncio.Future[None]) -> None:
            if not future.cancelled() and (error := future.exception()) is not None:
                callback(error)

        for error in self._lost:
            callback(error)
        for admission in self._waiting:
            admission.future.add_done_callback(report)


def _let_go(admission: QueueAdmission, future: asyncio.Future[None]) -> None:
    """Free the payload of a message that has been answered, which `withdraw` refers to."""
    _heard(future)
    if not future.cancelled():
        admission.withdraw = lambda: None


def _heard(future: asyncio.Future[None]) -> None:
    """Take note of an error for which nobody waits any more: asyncio would report it as forgotten."""
    if not future.cancelled():
        future.exception()


class _Entry(Generic[M]):
    """A message with its sender, its key and, while it waits for room, its sender's wait."""

    __slots__ = ("admission", "bytes", "is_saved", "item", "key", "source")

    def __init__(self, source: RoleId, key: Hashable, item: M, size: int) -> None:
        self.source, self.key, self.item, self.bytes = source, key, item, size
        self.admission: asyncio.Future[None] | None = None
        self.is_saved = False

    def let_go(self) -> None:
        """Let the sender go on."""
        if self.admission is not None and not self.admission.done():
            self.admission.set_result(None)


class _Announced(NamedTuple):
    """A message on another node that waits for room; see `BoundedQueue.reserve`."""

    source: RoleId
    size: int
    ready: Callable[[bool], bool]


class _Receipt(Generic[M]):
    """Someone who waits for one message of any source (None), or for one of each of several sources."""

    __slots__ = ("future", "key", "lacking", "taken")

    def __init__(self, key: Hashable, sources: Iterable[RoleId | None]) -> None:
        self.key = key
        self.taken: dict[RoleId | None, _Entry[M] | None] = dict.fromkeys(sources)
        self.lacking = len(self.taken)
        self.future: asyncio.Future[None] | None = None

    @property
    def missing(self) -> list[RoleId]:
        """The sources a message is still wanted from."""
        return [source for source, entry in self.taken.items() if entry is None and source is not None]

    @property
    def entries(self) -> list[_Entry[M]]:
        """What is there, in the order in which the sources were named."""
        return [entry for entry in self.taken.values() if entry is not None]

    def take(self, source: RoleId | None, entry: _Entry[M]) -> None:
        """Take a message that is wanted from a source."""
        self.taken[source] = entry
        self.lacking -= 1

    def accept(self, entry: _Entry[M]) -> bool:
        """Take a message, if it is wanted."""
        if not self.lacking or not _same(self.key, entry.key):
            return False
        if self.future is not None and self.future.done():
            return False
        source: RoleId | None = entry.source
        if source not in self.taken:
            source = None
        if self.taken.get(source, entry) is not None:
            return False
        self.take(source, entry)
        if self.future is not None and not self.lacking:
            self.future.set_result(None)
        return True


def _fits(entry: _Entry[M], key: Hashable, source: RoleId | None) -> bool:
    return (source is None or source == entry.source) and _same(key, entry.key)


def _same(wanted: Hashable, key: Hashable) -> bool:
    """Return whether a message with this key is wanted; one that cannot be compared must not keep others away."""
    if wanted is None:
        return True
    try:
        return bool(wanted == key)
    except BaseException as error:
        pass_interrupt(error)
        return False


def warn_of_dropped_source(label: str, capacity: int) -> None:
    """Warn that a queue with `overflow="latest"` has dropped the only event of a source."""
    limits = f"capacity={capacity} or {MAILBOX_BYTES >> 20} MiB"
    problem = f"{label} has no room for the latest event of each source ({limits}), and drops the oldest"
    cure = "Raise the capacity to the number of sources, or emit smaller events"
    warn_once(f"{problem}. {cure}.", key=f"latest {label.partition('/')[2]}")


class BoundedQueue(Generic[M]):
    """A bounded queue with selective taking. All logic is synchronous; only waiting is not."""

    def __init__(
        self,
        capacity: int,
        overflow: EventOverflow = "wait",
        key: Callable[[M], Hashable] | None = None,
        capacity_bytes: int = MAILBOX_BYTES,
        label: str = "",
    ) -> None:
        self._label = label
        self.capacity, self.capacity_bytes, self.overflow, self._key = capacity, capacity_bytes, overflow, key
        self._bytes = 0
        self._items: list[_Entry[M]] = []  # an empty deque takes ten times the memory
        self._parked: list[_Entry[M]] = []
        self._receipts: list[_Receipt[M]] = []
        self._announced: dict[Callable[[bool], bool], _Announced] = {}
        self._distant_turn = True
        self._reserved: dict[Callable[[bool], bool], _Announced] = {}
        self._reserved_bytes = self._saved = 0
        self.is_read_by_key: bool | None = None  # None before the first read

    def __len__(self) -> int:
        return len(self._items)

    # ------------------------------------------------------------------------------------------ putting

    def offer(self, source: RoleId, item: M, size: int, *, reserved: bool = False) -> QueueAdmission | None:
        """Hand over an item of `size` bytes; return its wait when there is no room and its sender waits.

        An item with `reserved` room is admitted, unless an earlier one of its sender still waits.
        """
        entry = _Entry(source, self._key(item) if self._key is not None else None, item, size)
        for receipt in self._receipts:
            if receipt.accept(entry):
                return None
        if self.overflow == "latest":
            self._forget(source)
        if reserved:
            waits = any(earlier.source == source for earlier in self._parked)
        else:
            waits = bool(self._parked or self._announced) or not self._has_room(entry.bytes)
        if waits:
            return self._overflow(entry)
        self._admit(entry)
        return None

    def _has_room(self, size: int) -> bool:
        waiting, held = len(self._items) + len(self._reserved), self._bytes + self._reserved_bytes
        return waiting == 0 or (waiting < self.capacity and held + size <= self.capacity_bytes)

    def _admit(self, entry: _Entry[M]) -> None:
        self._items.append(entry)
        self._bytes += entry.bytes

    def _forget(self, source: RoleId) -> None:
        for entry in [entry for entry in self._items if entry.source == source]:
            self._discard(entry)

    def _discard(self, entry: _Entry[M]) -> None:
        self._items.remove(entry)
        self._bytes -= entry.bytes

    def _overflow(self, entry: _Entry[M]) -> QueueAdmission | None:
        if self.overflow == "wait":
            entry.admission = asyncio.get_running_loop().create_future()
            self._parked.append(entry)
            self._unpark()
            return None if entry.admission.done() else QueueAdmission(entry.admission, partial(self._withdraw, entry))
        if self.overflow == "latest":
            warn_of_dropped_source(self._label, self.capacity)
        while not self._has_room(entry.bytes):
            self._discard(self._items[0])
        self._admit(entry)
        return None

    def _withdraw(self, entry: _Entry[M]) -> None:
        if entry in self._parked:
            self._parked.remove(entry)
            self._unpark()

    def _unpark(self) -> None:
        """Admit messages that wait for room: of senders here and on other nodes in turn.

        Where only bytes are lacking, a sender that has nothing here may add one message: peers that first send to each
        other, and take afterwards, would else wait for ever.
        """
        while self._parked or self._announced:
            distant = bool(self._announced) and (self._distant_turn or not self._parked)
            first = next(iter(self._announced.values())) if distant else self._parked[0]
            if not self._has_room(first.size if isinstance(first, _Announced) else first.bytes):
                break
            self._distant_turn = not distant
            self._let_in(first)
        if (self._parked or self._announced) and len(self._items) + len(self._reserved) < self.capacity:
            here = {entry.source for entry in self._items} | {each.source for each in self._reserved.values()}
            everybody: list[_Entry[M] | _Announced] = [*self._parked, *self._announced.values()]
            for waiting in everybody:
                if waiting.source not in here and len(self._items) + len(self._reserved) < self.capacity:
                    here.add(waiting.source)
                    self._let_in(waiting)

    def _let_in(self, waiting: _Entry[M] | _Announced) -> None:
        """Admit a message that waits, or reserve room for one that was announced."""
        if isinstance(waiting, _Announced):
            del self._announced[waiting.ready]
            if waiting.ready(True):
                self._reserved[waiting.ready] = waiting
                self._reserved_bytes += waiting.size
        else:
            self._parked.remove(waiting)
            self._admit(waiting)
            waiting.let_go()

    def put_first(self, items: Iterable[tuple[RoleId, M]], size_of: Callable[[M], int]) -> None:
        """Put items before all others, whether there is room or not."""
        entries = [
            _Entry(source, self._key(i) if self._key is not None else None, i, size_of(i)) for source, i in items
        ]
        self._items[:0] = entries
        self._bytes += sum(entry.bytes for entry in entries)

    # ------------------------------------------------------------------------------------------ from other nodes

    def reserve(self, source: RoleId, size: int, ready: Callable[[bool], bool]) -> None:
        """Call `ready` when there is room for a message of another node, whose payload has been announced.

        `ready(True)` means that the room is reserved until `release`; it returns False for a cancelled message.
        `ready(False)` asks for the payload without room, since a receiver waits for a message of that source.
        """
        self._announced[ready] = _Announced(source, size, ready)
        self._unpark()
        for receipt in self._receipts:
            self._ask_for(receipt)

    def _ask_for(self, receipt: _Receipt[M]) -> None:
        """Ask for the announced messages that a receiver may be waiting for: a full queue may hold others."""
        missing = [source for source, entry in receipt.taken.items() if entry is None]
        for announced in [each for each in self._announced.values() if None in missing or each.source in missing]:
            del self._announced[announced.ready]
            announced.ready(False)

    def release(self, ready: Callable[[bool], bool]) -> None:
        """End a reservation or the wait for one; call `admit_waiting` afterwards."""
        self._announced.pop(ready, None)
        if (reserved := self._reserved.pop(ready, None)) is not None:
            self._reserved_bytes -= reserved.size

    def admit_waiting(self) -> None:
        """Admit messages that wait for room."""
        self._unpark()

    # ------------------------------------------------------------------------------------------ taking

    async def take(
        self, key: Hashable = None, source: RoleId | None = None, alive: RequireAlive | None = None
    ) -> tuple[RoleId, M]:
        """Return the oldest item with this key and source, waiting for it; `alive` as for `collect`."""
        [entry] = await self._receive(key, (source,), alive)
        return entry.source, entry.item

    async def collect(
        self, sources: Iterable[RoleId], key: Hashable = None, alive: RequireAlive | None = None
    ) -> dict[RoleId, M]:
        """Return one item of each source, in the order of `sources`; a wait that is cancelled puts back what it has.

        `alive` raises what is to be raised when the sources it is given are waited for in vain.
        """
        entries = await self._receive(key, sources, alive)
        return {entry.source: entry.item for entry in entries}

    def holds(self, sources: Iterable[RoleId], key: Hashable = None) -> bool:
        """Return whether `collect` would return without waiting."""
        return {entry.source for entry in self._items if _fits(entry, key, None)}.issuperset(sources)

    def list_awaited(self) -> list[RoleId]:
        """Return the sources for whose items somebody is waiting."""
        return [source for receipt in self._receipts for source in receipt.missing]

    async def _receive(
        self, key: Hashable, sources: Iterable[RoleId | None], alive: RequireAlive | None
    ) -> list[_Entry[M]]:
        self.is_read_by_key = self.is_read_by_key or key is not None
        receipt: _Receipt[M] = _Receipt(key, sources)
        try:
            for source in list(receipt.taken):
                if (entry := self._pop(key, source)) is not None:
                    receipt.take(source, entry)
            if receipt.lacking:
                if alive is not None:
                    alive(receipt.missing)
                await self._wait(receipt)
        except BaseException:
            self._give_back(receipt)
            raise
        return receipt.entries

    async def _wait(self, receipt: _Receipt[M]) -> None:
        receipt.future = asyncio.get_running_loop().create_future()
        self._receipts.append(receipt)
        self._ask_for(receipt)
        try:
            await receipt.future
        finally:
            self._receipts.remove(receipt)
            receipt.future = None  # its error refers to this frame

    def _pop(self, key: Hashable, source: RoleId | None) -> _Entry[M] | None:
        """Take the oldest fitting item out, of those that wait for room too: a full queue may hold others."""
        for entry in self._items:
            if _fits(entry, key, source):
                self._discard(entry)
                self._unpark()
                return entry
        for entry in self._parked:
            if _fits(entry, key, source):
                self._parked.remove(entry)
                entry.let_go()
                return entry
        return None

    def _give_back(self, receipt: _Receipt[M]) -> None:
        """Return what someone took who did not get everything, to others who wait or to the front."""
        for entry in reversed(receipt.entries):
            if any(other.accept(entry) for other in self._receipts) or self._outdated(entry):
                continue
            self._items.insert(0, entry)
            self._bytes += entry.bytes

    def _outdated(self, entry: _Entry[M]) -> bool:
        """Whether an item that is given back has had to give way meanwhile."""
        if self.overflow == "latest":
            return any(other.source == entry.source for other in self._items)
        return self.overflow == "drop_oldest" and not self._has_room(entry.bytes)

    def drain(self) -> list[tuple[RoleId, M]]:
        """Return and remove all there is, items that wait for room included."""
        self.is_read_by_key = bool(self.is_read_by_key)
        drained = [*self._items, *self._parked]
        self._items.clear()
        self._bytes = 0
        self.drop_waiting()
        self._unpark()
        return [(entry.source, entry.item) for entry in drained]

    # ------------------------------------------------------------------------------------------ rolling back

    def note_snapshot(self) -> None:
        """Mark the items that are waiting now."""
        for entry in (*self._items, *self._parked):
            entry.is_saved = True
        self._saved = len(self._items) + len(self._parked)

    def compare_with_snapshot(self) -> tuple[int, int]:
        """Return how many items of the last snapshot have been taken, and how many later ones are waiting."""
        kept = sum(entry.is_saved for entry in (*self._items, *self._parked))
        return self._saved - kept, len(self._items) + len(self._parked) - kept

    # ------------------------------------------------------------------------------------------ ending

    def mark_lost(self, source: RoleId | None, error: RoleLost) -> None:
        """Fail those who wait for an item of a source that is gone; None for those who wait for any."""
        for receipt in self._receipts:
            waits = source in receipt.missing if source is not None else receipt.lacking
            if waits and receipt.future is not None and not receipt.future.done():
                receipt.future.set_exception(error.copied())

    def drop_waiting(self) -> None:
        """Drop the items that wait for room, as if they had been admitted."""
        for entry in self._parked:
            entry.let_go()
        self._parked.clear()

    def close(self, error: RoleLost) -> None:
        """Fail the senders that wait for room."""
        for entry in self._parked:
            if entry.admission is not None and not entry.admission.done():
                entry.admission.set_exception(error.copied())
        self._parked.clear()
        while self._announced:  # each payload comes, and is answered with the reason
            self._announced.pop(next(iter(self._announced))).ready(False)


# -------------------------------------------------------------------------------------------------------------- items


class Items(Generic[M]):
    """The items of a stream between its writer and its reader, at most `window` of them."""

    def __init__(self, window: int) -> None:
        self.window = window
        self.waiting: deque[M] = deque()
        self.closed = False
        self.on_read: Callable[[], None] | None = None
        self._news: asyncio.Future[None] | None = None
        self._room: asyncio.Future[None] | None = None

    def arrived(self, item: M) -> None:
        """Add an item that came from another node, whose writer keeps to the window."""
        self.waiting.append(item)
        _resolve(self._news)

    async def write(self, item: M) -> None:
        """Add an item, waiting while the reader is a window behind."""
        while len(self.waiting) >= self.window:
            self._room = asyncio.get_running_loop().create_future()
            await self._room
        self.waiting.append(item)
        _resolve(self._news)

    async def read(self) -> M:
        """Return the next item; raise `StopAsyncIteration` after the last."""
        while not self.waiting:
            if self.closed:
                raise StopAsyncIteration
            if self._news is None or self._news.done():
                self._news = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._news)  # there may be several readers
        item = self.waiting.popleft()
        _resolve(self._room)
        if self.on_read is not None:
            self.on_read()
        return item

    def close(self) -> None:
        """Say that no more will come."""
        self.closed = True
        _resolve(self._news)


def _resolve(future: asyncio.Future[None] | None) -> None:
    if future is not None and not future.done():
        future.set_result(None)
