"""The messages between a conductor and its agents: requests, reports in batches, and the states of roles."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import msgspec
import numpy as np

from rolecall.app.portable import portable_role
from rolecall.app.spec import RoleSpec
from rolecall.core.data_layout import DataLayout
from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError, NotEncodable
from rolecall.core.ids import RoleId
from rolecall.core.records import Audited, DeadLetter, LogLine, Metric, StatusChange, sound_text
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.core.trace import TraceBatch, TraceLevel
from rolecall.engines.node.models import StateSummary, tensors_in
from rolecall.runtime.hosting.sketches import Sketch
from rolecall.runtime.hosting.weights import find_weights, hash_weights, run_hashing
from rolecall.wire import decode, encode
from rolecall.wire.link.frames import WireError
from rolecall.wire.serialization.codec import encodable
from rolecall.wire.serialization.extensions import keeping_torch
from rolecall.wire.serialization.limits import ANY_SIZE

if TYPE_CHECKING:
    from rolecall.runtime.hosting.role_host import RoleInstance

WAITING_RECORDS = 100_000
BATCH_RECORDS = 1_000
GATHER_S = 0.05
"""How long a record that may wait does so for others."""
_INLINE_BYTES = 64 << 10
FOREVER = 1 << 62
"""A number of rounds that no routine reaches."""
ACTIVATION = "activation"
"""The phase in which a dormant role loads its elements."""


class DeployRequest(msgspec.Struct, frozen=True, kw_only=True):
    """An application to host: plain data as `portable` returns it, objects replaced by numbers as `apart` does.

    `elapsed_s` is the time since the run began. `arguments` is the command
    line of the conductor's process, `script` the module that it runs as a script. Roles that are `elsewhere` are not
    hosted; those in `moved` are, which have come from other nodes and were lost with a former life of this one. Where
    checkpoints are taken, routines wait for the next after `hold_at` rounds.
    """

    application: dict[str, Any]
    elapsed_s: float = 0.0
    verify_messages: bool = False
    script: str | None = None
    arguments: list[str] = []
    elsewhere: list[RoleId] = []
    moved: dict[RoleId, RoleSpec] = {}
    is_asynchronous: bool = False
    hold_at: int | None = None
    snapshot_every: int | None = None
    may_work_ahead: bool = False
    outdated_round: int = 0
    """Up to this round, the scores that early stopping has counted are of other test data."""
    checks_held_out: bool = False
    """Whether checkpoints get fingerprints of the clients' held-out data; never under `secure=` or `privacy=`."""
    compares_weights: bool = False
    """Whether nodes report `WeightsBuilt`: in a run of several processes, without `secure=` or `privacy=`."""
    trace: TraceLevel = "off"
    is_late: bool = False
    """Whether the node joins while others work; none of its roles is dormant then, so that errors fail the join."""
    was_lost: bool = False
    run_name: str = ""
    """The name of the conductor's directory of checkpoints, which a private node puts in that of its models."""


@encodable.register
def portable_request(request: DeployRequest) -> DeployRequest:
    """Return a request with the objects in its roles as `portable` makes data of them."""
    return msgspec.structs.replace(request, moved={r: portable_role(spec) for r, spec in request.moved.items()})


class HostedRole(msgspec.Struct, frozen=True, omit_defaults=True):
    """A role that was deployed, whether it has a main routine, and whether its node is private."""

    role: RoleId
    has_main: bool
    is_private: bool = False


class RoleLocations(msgspec.Struct, frozen=True):
    """Which roles are on which nodes, and the addresses of the nodes."""

    roles: dict[str, list[RoleId]]
    contacts: dict[str, str]


class HostPlacement(msgspec.Struct, frozen=True):
    """The nodes of a host: the open ones, and the dormant ones grouped by the names of their roles.

    The names of dormant nodes are one text, separated by spaces: there may be a million.
    """

    host: str
    nodes: list[str]
    dormant: list[tuple[tuple[str, ...], str]] = []

    @classmethod
    def of(cls, host: str, nodes: Iterable[str], dormant: Mapping[str, tuple[str, ...]]) -> HostPlacement:
        """Return the placement of some nodes; `dormant` has the names of the roles of those that are."""
        groups: defaultdict[tuple[str, ...] | None, list[str]] = defaultdict(list)
        for node in nodes:
            groups[dormant.get(node)].append(node)
        asleep = [(roles, " ".join(group)) for roles, group in groups.items() if roles is not None]
        return cls(host, groups[None], asleep)

    def list_dormant(self) -> dict[str, tuple[str, ...]]:
        """Return the names of the roles of each dormant node."""
        found: dict[str, tuple[str, ...]] = {}
        for roles, nodes in self.dormant:
            found |= dict.fromkeys(nodes.split(), roles)
        return found


Purpose: TypeAlias = Literal["checkpoint", "restart"]


class KeepRequest(msgspec.Struct, frozen=True):
    """Asks a private node to keep a snapshot for a run; it may delete earlier ones whose keys are not `needed`."""

    run: str
    purpose: Purpose
    needed: list[str]


class SnapshotReference(msgspec.Struct, frozen=True):
    """A snapshot that a private node has kept: its random key, and what a checkpoint has to know of the state."""

    node: str
    key: str
    model: StateSummary
    round: int | None


class TypedValue(msgspec.Struct, frozen=True):
    """A value for another node or a file: encoded by its declared type, or the object itself (`local`).

    It shares the memory of the arrays in the value, which must not be changed any more. A large `head` is the first of
    the `arrays` instead (`is_head_apart`), so that it is not copied into the message or file that has this value.
    """

    head: bytes = b""
    arrays: list[Array] = []
    local: Any = None
    is_head_apart: bool = False
    kept: SnapshotReference | msgspec.UnsetType = msgspec.UNSET  # not encoded, so other checkpoints stay as they were

    @property
    def reference(self) -> SnapshotReference | None:
        """Where the value is, if it is a snapshot that a private node has kept."""
        return None if self.kept is msgspec.UNSET else self.kept

    @classmethod
    def encoded(cls, value: Any, hint: Any, where: str) -> TypedValue:
        """Return a value encoded as its declared type, so that instances of subclasses stay that."""
        with keeping_torch():
            head, *arrays = encode(value, hint, where=where)
        if len(head) > _INLINE_BYTES:
            return cls(arrays=[np.frombuffer(raw, np.uint8) for raw in (head, *arrays)], is_head_apart=True)
        return cls(bytes(head), [np.frombuffer(raw, np.uint8) for raw in arrays])

    def of_type(self, hint: Any, where: str) -> Any:
        """Return the value as one of its declared type."""
        if self.reference is not None:
            problem = f"the private node {self.reference.node!r} has kept it, and the checkpoint has only a reference"
            hint = "Resume with --engine nodes, and start that node with --private and the same --save-dir"
            raise disclose(ConfigError(where, problem, hint=hint))
        if not self.head and not self.is_head_apart:
            return self.local
        return decode(self.list_segments(), hint, limits=ANY_SIZE, where=where)

    def list_segments(self) -> list[bytes | memoryview]:
        """Return the encoded value, beginning with its head."""
        head = [] if self.is_head_apart else [self.head]
        return [*head, *(array.data for array in self.arrays)]


def list_keys(snapshots: Iterable[TypedValue | None]) -> set[str]:
    """Return the keys of those snapshots that private nodes have kept."""
    return {each.kept.key for each in snapshots if each is not None and each.kept is not msgspec.UNSET}


class RoleEnded(msgspec.Struct, frozen=True, tag="ended", omit_defaults=True):
    """A role has ended; `node` is where, if its host has several."""

    role: RoleId
    why: str
    node: str | None = None
    is_dismissed: bool = False
    """Whether it has left or was stopped, and so does not return with its node."""


class NodeOpened(msgspec.Struct, frozen=True, tag="opened"):
    """A dormant node has been opened on its host; with `error`, its roles could not be created."""

    node: str
    error: WireError | None = None


class RoutineEnded(msgspec.Struct, frozen=True, tag="routine"):
    """The main routine of a role has ended, or its setup has failed (`phase`).

    `policy` is `on_failure` in the specification of a role that was assigned.
    """

    role: RoleId
    phase: str
    error: WireError | None
    policy: str | None


class RoutineWaits(msgspec.Struct, frozen=True, tag="waits"):
    """A routine, such as `server/coordinator.run`, waits at a safe point for a checkpoint.

    `rounds` is how many it has begun since the last one.
    """

    routine: str
    rounds: int


Legend: TypeAlias = dict[str, dict[str, int]]
"""The numbers of the names under "feature" and "class", as far as a role's data name them."""


class ClassesFound(msgspec.Struct, frozen=True, tag="classes"):
    """A role that was dormant has loaded data with these layouts."""

    role: RoleId
    classes: list[DataLayout]


class WeightsBuilt(msgspec.Struct, frozen=True, tag="weights"):
    """A role has built an element whose weights no server replaces, as the first of its kind in its process."""

    role: RoleId
    element: str
    sketches: dict[str, Sketch]


class Logged(msgspec.Struct, frozen=True, tag="logged", omit_defaults=True):
    """A record of Python's own logging in the process of the node, with the name of the logger."""

    logger: str
    level: int
    text: str
    node: str | None = None

    def replay(self, node: str) -> None:
        """Log the record of a node as if it had been made here."""
        logger = logging.getLogger(self.logger)
        named = self.logger.startswith(("rolecall.node", "rolecall.role")) or self.text.startswith(f"{node}: ")
        text = self.text if named else f"{node}: {self.text}"
        logger.handle(logger.makeRecord(self.logger, self.level, node, 0, "%s", (text,), None))


Reported: TypeAlias = (
    Metric
    | StatusChange
    | DeadLetter
    | LogLine
    | Audited
    | RoleEnded
    | NodeOpened
    | RoutineEnded
    | RoutineWaits
    | ClassesFound
    | WeightsBuilt
    | Logged
    | TraceBatch
)


def packed(record: Reported) -> bytes:
    """Return a record as it stands in a report; raise `NotEncodable` for one with a value that cannot travel."""
    try:
        segments = encode(record, where=type(record).__name__)
    except NotEncodable:
        fields = {name: getattr(record, name) for name in record.__struct_fields__}
        texts = {name: sound_text(value) for name, value in fields.items() if type(value) is str}
        segments = encode(msgspec.structs.replace(record, **texts), where=type(record).__name__)
    return bytes(segments[0])


def unpacked(data: bytes) -> Reported:
    """Return a record from a report; raise `RolecallError` for any other data."""
    record: Reported = decode([data], Reported, limits=ANY_SIZE, where="a record")
    return record


class ReportQueue:
    """Records that wait to be reported; above the limit the newest are dropped, and counted."""

    def __init__(self, limit: int = WAITING_RECORDS) -> None:
        self.limit = limit
        self._waiting: deque[Reported] = deque()
        self._dropped = 0
        self._news = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._added = self._sent = 0
        self._batch_sent = asyncio.Event()

    def add(self, record: Reported, *, may_wait: bool = False) -> None:
        """Queue a record; one that `may_wait` is sent within `GATHER_S`, or with the next that may not."""
        if len(self._waiting) >= self.limit:
            self._dropped += 1
            return
        self._waiting.append(record)
        self._added += 1
        if not may_wait:
            self._news.set()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(GATHER_S, self._end_gathering)

    def _end_gathering(self) -> None:
        self._timer = None
        self._news.set()

    async def flow(self, send: Callable[[list[Reported]], Coroutine[Any, Any, None]]) -> None:
        """Send queued records in batches, for ever; `send` returns when a batch has arrived."""
        while True:
            await self._news.wait()
            self._news.clear()
            due = self._added
            while self._sent < due:
                batch = [self._waiting.popleft() for _ in range(min(len(self._waiting), BATCH_RECORDS))]
                await send(batch)
                self._sent += len(batch)
                self._batch_sent.set()
                self._batch_sent.clear()

    async def all_sent(self) -> None:
        """Wait until the queued records have arrived, and those that were added meanwhile.

        Later ones are not awaited, since a thread that outlives its role may log for ever.
        """
        for _ in range(2):
            wanted = self._added
            if self._waiting:
                self._news.set()
            while self._sent < wanted:
                await self._batch_sent.wait()

    def take_dropped(self) -> int:
        """Return how many records have been dropped since the last call."""
        dropped, self._dropped = self._dropped, 0
        return dropped


# ----------------------------------------------------------------------------------------------------------- states


class RoleState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The declared state of a role, without the state itself: digests of its tensors, whether it has parameters."""

    has_main: bool
    model: StateSummary
    digests: list[str]
    has_state: bool = True
    """False for a role that has weights only in its elements."""
    is_private: bool = False
    """Whether the state stays on its node."""
    tied_names: dict[str, str] = {}


class DeclaredState(msgspec.Struct, frozen=True):
    """The declared state of a role, with its declared type."""

    value: Any
    type: Any
    has_main: bool

    @classmethod
    def of(cls, instance: RoleInstance) -> DeclaredState | None:
        """Return the state of a role, if it has one."""
        value, declared = instance.state_value(), instance.declared.state
        return cls(value, declared.type, instance.has_main) if value is not None and declared is not None else None

    def summary(self) -> RoleState:
        """Return the digests of the `Tensors` in the state or, without any, of its other arrays."""
        return RoleState(self.has_main, StateSummary.of(self.value), _compute_digests(self._list_weights()))

    async def summarize(self) -> RoleState:
        """Return `summary()`; a large state is hashed in a thread, so that its node keeps answering."""
        digests = await run_hashing(_compute_digests, self._list_weights())
        return RoleState(self.has_main, StateSummary.of(self.value), digests)

    def _list_weights(self) -> list[Any]:
        return list(tensors_in(self.value)) or list(find_weights(self.value))


def _compute_digests(weights: Sequence[Any]) -> list[str]:
    if all(isinstance(each, Tensors) for each in weights):
        return [tensors.digest() for tensors in weights]
    return [found] if (found := hash_weights(weights)) else []
