"""The link to one life of another node: its session, and the connection that carries it for the time being."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from math import inf
from typing import Final, Literal, Protocol, TypeAlias, cast

from rolecall.wire.link import frames as f
from rolecall.wire.link.chunk_header import Flow, chunk_header
from rolecall.wire.link.large_messages import Packed
from rolecall.wire.link.session import Session
from rolecall.wire.link.shared_lane import SharedLane, SharedMemoryLost
from rolecall.wire.link.timers import FlushScheduler
from rolecall.wire.serialization.extensions import Segment
from rolecall.wire.serialization.limits import LinkOverflow, Malformed
from rolecall.wire.transport.chunk import compress_segments
from rolecall.wire.transport.connection import Connection, Pace, PacedConnection
from rolecall.wire.transport.identity import NodeIdentity, has_ended, is_stopped, printable

logger = logging.getLogger(__name__)

FrameHandler: TypeAlias = Callable[[f.Frame, Sequence[memoryview]], None]
PROTOCOL_VIOLATION = "it does not keep to the protocol"
Ending: TypeAlias = Literal["closed", "left", "lost"]
"""By this side, by the other side on purpose, or against the will of at least one."""

_EARLY_FRAMES: Final = 4_096
_FLUSH_FRAMES: Final = 32  # sent in one turn of the loop: the other side may begin with them
_QUIET_S: Final = 2.0  # after which an idle link sends a heartbeat, unless a short timeout makes it a twelfth of that
_DOUBT_S: Final = 1.0
"""Length of a silence after which the kernel is asked for the process of a peer on this machine."""
_EXIT_REPORT_S: Final = 0.3
"""How long a link outlasts its peer's process, so that a launcher can first report the exit code and last output."""
_SILENCE_S: Final = 5.0
"""Length of a silence that the owner is told of, unless a short timeout makes it a quarter of that."""
_TRANSFER_BYTES: Final = 2_048
"""Fewer bytes in transit are heartbeats and polls, which do not count as a transfer."""
_RETRANSMISSION_TRIPS: Final = 8  # two timeouts of TCP in a row
_RETRANSMISSION_MAX_S: Final = 10.0


class Owner(Protocol):
    """Whose link it is: a `LinkManager`."""

    def link_confirmed(self, link: Link) -> None:
        """Called when the dialling side has sent something, and so knows of the link."""

    def link_cut(self, link: Link, reason: str) -> None:
        """Called when a link has lost its connection."""

    def link_silent(self, link: Link, silent_s: float, *, still: bool) -> None:
        """Called after so long a silence, and again, with `still`, each time it has doubled."""

    def link_heard(self, link: Link, silent_s: float) -> None:
        """Called when such a silence has ended."""

    def link_revocations(self, link: Link, content: bytes) -> None:
        """Called with a revocation list that the peer has sent."""

    def link_ended(self, link: Link, how: Ending, reason: str) -> None:
        """Called when a link has ended."""


class Link:
    """A conversation with one life of a node, over however many connections it takes.

    Made by a `LinkManager`. `peer` is who is at the other end, `session` keeps what has not arrived, `dialled` is the
    address that this side dials, or None where the other side does. All is used from one event loop.
    """

    __slots__ = (
        "_acknowledging", "_complete_bytes", "_connection", "_early", "_exited_s", "_flusher", "_flushing",
        "_heard_bytes", "_heard_s", "_loop", "_on_frame", "_owner", "_progressed_at_s", "_received_before",
        "_room_wanted", "_sent_before", "_silence_s", "_spoke_bytes", "_spoke_s", "_unwritten", "_waiting", "confirmed",
        "connection_number", "dialled", "ended", "lane", "number", "pace", "peer", "pid", "session",
    )  # fmt: skip

    def __init__(
        self,
        peer: NodeIdentity,
        session: Session,
        flusher: FlushScheduler,
        *,
        number: int,
        dialled: str | None,
        owner: Owner,
    ) -> None:
        self.peer, self.session, self.number, self.dialled = peer, session, number, dialled
        self.confirmed = dialled is not None
        """Whether both sides know of the link: who has dialled may have given up at the end of the handshake."""
        self.connection_number = -1
        """The number of the present connection, or of the last one; the first is 0."""
        self.ended: str | None = None
        """Why the link has ended, once it has."""
        self.lane: SharedLane | None = None
        """By which memory is shared with a peer on this machine, once that has come about."""
        self.pace: Pace | None = None
        """What slows its connections down from the next one on, if anything does."""
        self.pid: int | None = None
        """The process of the peer, if that is on this machine."""
        self._exited_s: float | None = None
        self._flusher = flusher
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._connection: Connection | None = None
        self._heard_s = self._spoke_s = self._loop.time()
        self._progressed_at_s = self._heard_s
        self._silence_s = 0.0  # the length of the present silence when the owner was last told of it
        self._unwritten = 0
        self._flushing = self._acknowledging = False  # whether its turn is to come
        self._heard_bytes = self._spoke_bytes = 0
        self._complete_bytes = 0  # received on this connection up to the end of the last chunk
        self._sent_before = self._received_before = 0  # on earlier connections
        self._early: list[tuple[f.Frame, Sequence[memoryview]]] | None = []
        self._on_frame: FrameHandler | None = None
        self._waiting: list[tuple[Callable[[], bool], asyncio.Future[None]]] | None = None
        self._room_wanted: list[Callable[[], None]] | None = None

    def __repr__(self) -> str:
        state = self.ended or ("connected" if self._connection is not None else "disconnected")
        return f"Link({self.peer.name}, {state})"

    # ------------------------------------------------------------------------------------------- for the owner

    @property
    def connected(self) -> bool:
        """Whether there is a connection at the moment."""
        return self._connection is not None

    @property
    def connection(self) -> Connection | None:
        """The present connection, if there is one."""
        return self._connection

    @property
    def silent_s(self) -> float:
        """How long nothing has been heard of the peer."""
        return self._loop.time() - self._heard_s

    @property
    def progressed_at_s(self) -> float:
        """When the handshake ended, or a transfer in either direction last made progress.

        While one is unfinished, the time for retransmissions is added, during which a lossy line is silent.
        """
        if not self._is_transferring():
            return self._progressed_at_s
        return self._progressed_at_s + min(_RETRANSMISSION_TRIPS * self.session.round_trip_s, _RETRANSMISSION_MAX_S)

    def _is_transferring(self) -> bool:
        return max(self._heard_bytes - self._complete_bytes, self.session.kept_bytes) > _TRANSFER_BYTES

    @property
    def is_silent(self) -> bool:
        """Whether a silence that the owner was told of still lasts."""
        return self._silence_s > 0

    @property
    def why_silent(self) -> str:
        """What the kernel knows of a silence, in words."""
        if self.pid is not None and is_stopped(self.pid):
            return f"its process {self.pid} is stopped, as by Ctrl-Z; `kill -CONT {self.pid}` resumes it"
        if self._connection is None:
            return "its connection has broken, and there is no new one yet"
        if self.pid is not None:
            return f"its process {self.pid} runs, but its event loop does not: something blocks it, or holds the GIL"
        if self._connection.acknowledged:
            return "its machine answers, but the node does not: its process is stopped, or its event loop is blocked"
        return "its machine does not answer either: the machine or the network is down"

    @property
    def on_frame(self) -> FrameHandler | None:
        """What is called with each frame and its payload, in order; it must not raise.

        What has come before it is set, is handed over when it is.
        """
        return self._on_frame

    @on_frame.setter
    def on_frame(self, handler: FrameHandler) -> None:
        self._on_frame = handler
        early, self._early = self._early, None
        for frame, payload in early or ():
            self._hand_over(frame, payload)

    def send(
        self, frame: f.Frame, segments: Sequence[Segment] = (), *, urgent: bool = False, compress: bool = False
    ) -> None:
        """Queue a frame; see `Session.send`, also for what it raises. On a link that has ended, do nothing."""
        if self.ended is not None:
            return
        if compress:
            self.session.pack_later = self._pack_later
        self.session.send(frame, segments, urgent=urgent, compress=compress)
        self._unwritten += 1
        if self._unwritten >= _FLUSH_FRAMES:
            self._write()
        if not self._flushing:
            self.wake()

    def _pack_later(self, segments: Sequence[Segment]) -> Packed:
        packed = self._loop.run_in_executor(None, compress_segments, segments)
        packed.add_done_callback(lambda _: self.wake())
        return packed

    def withdraw(self, flow: Flow) -> bool:
        """Send no more of the large message of a flow; return False if there is none, or it has been sent."""
        self.wake()
        return self.session.withdraw(flow)

    def when_room(self, go_on: Callable[[], None]) -> None:
        """Call a function once, when there is room again after a `LinkOverflow`; never, if the link ends before."""
        if self._room_wanted is None:
            self._room_wanted = []
        self._room_wanted.append(go_on)

    async def drained(self, below_bytes: int = 1) -> None:
        """Wait until fewer than `below_bytes` wait to be sent, or the link has ended."""
        await self._until(lambda: self.session.queued_bytes < below_bytes)

    async def acknowledged(self) -> None:
        """Wait until the other side has everything that was sent, or the link has ended."""
        await self._until(lambda: self.session.idle)

    async def delivered(self, like: f.Frame) -> None:
        """Like `acknowledged`, but only for the frames in the flows of `like`, so that other traffic may go on."""
        await self._until(self.session.watch_flows(like))
        written = self.session.written
        await self._until(lambda: self.session.acknowledged >= written)

    def close(self, reason: str) -> None:
        """End the link, and tell the other side why; what it has not acknowledged may be lost."""
        self.end("closed", reason, goodbye=reason)

    @property
    def sent_bytes(self) -> int:
        """Bytes of chunks written, on all connections."""
        return self._sent_before + (self._connection.sent_bytes if self._connection else 0)

    @property
    def received_bytes(self) -> int:
        """Bytes of chunks read, on all connections."""
        return self._received_before + (self._connection.received_bytes if self._connection else 0)

    # ---------------------------------------------------------------------------------------- for the exchange

    def attach(self, connection: Connection, number: int, peer_received: int) -> None:
        """Go on over a connection, from the next `resume` on; raise `Malformed` for impossible acknowledgements."""
        try:
            self.session.connected(peer_received)
        except Malformed as error:
            self.end("lost", f"{PROTOCOL_VIOLATION}: {error}")
            raise
        self.connection_number = number
        if self.pace is not None:
            connection = cast(Connection, PacedConnection(connection, self.pace))
        self._connection, self._heard_bytes = connection, -1  # the handshake is a sign of life
        self._complete_bytes = 0

    def resume(self) -> None:
        """Read and write what has been waiting for a connection."""
        connection = self._connection
        if connection is None:
            return
        connection.start_reading(self, self.session.limits.wire)
        if connection.closed is not None and self._connection is connection:
            self.connection_lost(connection.closed)
        self.wake()

    def greet(self) -> None:
        """Send a chunk, of acknowledgements if of nothing else, by which the other side knows of the link."""
        self.session.ack_now()
        self.wake()

    def share(self, lane: SharedLane) -> None:
        """Have large payloads go by memory that both sides see, as long as that works."""
        if self.ended is not None:
            lane.close()
            return
        self.lane = lane
        self.session.use(lane)

    def detach(self, reason: str) -> None:
        """Do without a connection, until the next `attach`."""
        if self._connection is not None:
            self._drop_pipe().abort(reason)

    def tick(self, now_s: float, timeout_s: float) -> None:
        """Send a heartbeat if one is due, and end the link when nothing has been heard for `timeout_s`."""
        connection = self._connection
        if connection is not None and connection.received_bytes != self._heard_bytes:
            self._heard_bytes = connection.received_bytes
            self._heard(now_s)
            if self._is_transferring():
                self._progressed_at_s = now_s
        if connection is not None and connection.sent_bytes != self._spoke_bytes:
            self._spoke_bytes, self._spoke_s = connection.sent_bytes, now_s
        silent_s = now_s - self._heard_s
        if self.pid is not None and (connection is None or silent_s > _DOUBT_S) and has_ended(self.pid):
            if self._exited_s is None:
                self._exited_s = now_s
            elif now_s - self._exited_s >= _EXIT_REPORT_S:
                self.mark_lost(f"its process {self.pid} has ended")
            return
        if silent_s > timeout_s:
            self.mark_lost(
                f"nothing was heard from it for {silent_s:.1f} s{'' if connection else ', nor was there a connection'}"
            )
            return
        if silent_s > max(2 * self._silence_s, min(_SILENCE_S, timeout_s / 4)):
            still, self._silence_s = self._silence_s > 0, silent_s
            self._owner.link_silent(self, silent_s, still=still)
        if self._connection is not None and self._is_heartbeat_due(now_s, min(_QUIET_S, timeout_s / 12)):
            self._send_about_connection(f.HeartbeatFrame(now_s))

    def _is_heartbeat_due(self, now_s: float, quiet_s: float) -> bool:
        """Return whether to ask for the round trip of what is on its way, or for a sign of life.

        A heartbeat and its answer are signs of both sides, so that one that asks is enough: the one that has dialled.
        """
        if not self.session.idle or self.session.round_trip_s == inf:
            return True
        if self._heard_bytes > self._complete_bytes and now_s - self._spoke_s > quiet_s / 2:
            return True  # the peer's heartbeats wait behind the chunk that is arriving, so it gets no answers
        return now_s - self._heard_s > (quiet_s if self.dialled is not None else 2 * quiet_s)

    def _heard(self, now_s: float) -> None:
        if self._silence_s:
            self._owner.link_heard(self, now_s - self._heard_s)
            self._silence_s = 0.0
        self._heard_s = now_s

    def ignore_pause(self, stall_s: float) -> None:
        """Do not hold a silence against the peer that is this process's own."""
        self._heard_s += stall_s

    def mark_lost(self, reason: str) -> None:
        """End the link because its peer is gone, or as good as gone."""
        if self.confirmed:
            self.end("lost", reason, goodbye=f"this node is considered lost: {reason}")
        else:
            self.end("closed", reason)

    def end(self, how: Ending, reason: str, goodbye: str = "") -> None:
        """End the link because of `reason`, and tell the other side with `goodbye` as the reason, if given."""
        if self.ended is not None:
            return
        self.ended = reason
        if self._connection is not None:
            if goodbye:
                frame = f.encode_frame(f.GoodbyeFrame(goodbye[:1_000]))
                self._connection.write([chunk_header(self.session.received, 0, (), [frame])])
            self._drop_pipe().close(reason)
        self._early = None
        self.session.close()
        if self.lane is not None:
            self.lane.close()
        self._room_wanted = None
        self._check_waiting()
        self._owner.link_ended(self, how, reason)

    # -------------------------------------------------------------------------------------------------- ending

    def violated(self, error: Malformed) -> None:
        """End the link because its peer does not keep to the protocol, on the connection or beside it."""
        problem = f"{PROTOCOL_VIOLATION}: {error}"
        self.end("lost", problem, goodbye=problem)

    def connection_lost(self, reason: str) -> None:
        """Go on without the connection, which has ended."""
        self.detach(reason)
        self._owner.link_cut(self, reason)

    def _drop_pipe(self) -> Connection:
        connection, self._connection = self._connection, None
        assert connection is not None
        connection.reader = None
        self._sent_before += connection.sent_bytes
        self._received_before += connection.received_bytes
        self.session.disconnected()
        return connection

    # ------------------------------------------------------------------------------------------------- reading

    def on_chunk(self, segments: list[memoryview]) -> None:
        """Take a chunk that has come; raise `Malformed` where it cannot be one of this conversation."""
        try:
            received = self.session.receive(segments)
        except SharedMemoryLost as error:
            self._do_without(str(error))
            return
        if (connection := self._connection) is not None:
            if not received and sum(map(len, segments)) > _TRANSFER_BYTES:  # a piece, and more will follow
                self._progressed_at_s = self._loop.time()
            self._complete_bytes = connection.received_bytes
        if not self.confirmed:
            self.confirmed = True
            self._owner.link_confirmed(self)
        for frame, payload in received:
            if self.ended is not None:
                return
            if type(frame) in f.CONNECTION_FRAMES:
                self._about_connection(frame)
            else:
                self._hand_over(frame, payload)
                if not self._acknowledging:
                    self._acknowledging = True
                    self._flusher.acknowledge_later(self)
        if self._waiting or self._room_wanted or self.session.has_work:
            self.wake()

    def _do_without(self, reason: str) -> None:
        """Have the payload that cannot be seen sent again, over another connection."""
        if self._connection is not None:
            self.connection_lost(reason)

    def acknowledge(self) -> None:
        """Tell the other side what has come, unless it knows; called when it is this link's turn."""
        self._acknowledging = False
        if self._connection is not None:
            self.session.ack_soon()
            if self.session.has_work:
                self.wake()

    def _about_connection(self, frame: f.Frame) -> None:
        if isinstance(frame, f.HeartbeatFrame):
            self._send_about_connection(f.HeartbeatReplyFrame(frame.sent_s))
        elif isinstance(frame, f.HeartbeatReplyFrame):
            self.session.measured(self._loop.time() - frame.sent_s)
        elif isinstance(frame, f.RevocationsFrame):
            self._owner.link_revocations(self, frame.content)
        elif isinstance(frame, f.GoodbyeFrame):
            self.end("left", f"it has ended the link: {printable(frame.reason)}")

    def _send_about_connection(self, frame: f.HeartbeatFrame | f.HeartbeatReplyFrame) -> None:
        try:
            self.send(frame)
        except LinkOverflow:
            self.mark_lost("it no longer accepts data")

    def _hand_over(self, frame: f.Frame, payload: Sequence[memoryview]) -> None:
        if self._on_frame is None:
            if self._early is None:
                self._early = []
            self._early.append((frame, payload))
            if len(self._early) > _EARLY_FRAMES:
                self.mark_lost(f"the first {_EARLY_FRAMES:,} frames were not handled")
            return
        try:
            self._on_frame(frame, payload)
        except Exception:
            logger.exception("%s: a frame could not be handled: %.200r", self.peer.name, frame)
            self.mark_lost("a frame could not be handled, which is this node's fault")

    # ------------------------------------------------------------------------------------------------- writing

    def wake(self) -> None:
        """Look soon whether something can be sent."""
        if not self._flushing:
            self._flushing = True
            self._flusher.write_soon(self)

    def flush(self) -> None:
        """Write what there is to write, as far as the connection takes it; called when it is this link's turn."""
        self._flushing = False
        self._write()
        if self._room_wanted:
            self._give_room()
        if self._waiting:
            self._check_waiting()

    def _write(self) -> None:
        self._unwritten = 0
        session = self.session
        while session.has_work and (connection := self._connection) is not None and connection.writable:
            chunk = session.next_chunk()
            if chunk is None:
                break
            connection.write(chunk)

    def _give_room(self) -> None:
        """Have those go on who wait for room, each in turn; one that needs more comes again at the end."""
        for _ in range(len(self._room_wanted or ())):
            if not self._room_wanted or not self.session.has_room:
                return
            self._room_wanted.pop(0)()

    def _check_waiting(self) -> None:
        going_on = []
        for is_over, waiter in self._waiting or ():
            if waiter.done():
                continue
            if self.ended is not None or is_over():
                waiter.set_result(None)
            else:
                going_on.append((is_over, waiter))
        self._waiting = going_on or None

    async def _until(self, is_over: Callable[[], bool]) -> None:
        if self.ended is None and not is_over():
            waiter = self._loop.create_future()
            if self._waiting is None:
                self._waiting = []
            self._waiting.append((is_over, waiter))
            await waiter
