"""Groups: the ordered members of a relationship; and the protocol of the runtime that hosts a role."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from numbers import Integral
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, ParamSpec, Protocol, TypeAlias, TypeVar, cast, get_args

import msgspec

from rolecall.core.channels import Bound, Inbox
from rolecall.core.endpoints import Endpoint, EventOverflow, GroupCall, InboxEnd, SentMessage, Subscription, TopicEnd
from rolecall.core.errors import RelationshipError
from rolecall.core.ids import RoleId
from rolecall.core.records import MetricValue
from rolecall.core.topics import Topic, UnboundTopic

if TYPE_CHECKING:
    import numpy as np

P = ParamSpec("P")
T = TypeVar("T")
M = TypeVar("M")
M_contra = TypeVar("M_contra", contravariant=True)
RoleT = TypeVar("RoleT")
Role_co = TypeVar("Role_co", covariant=True)
EventHandler: TypeAlias = Callable[[Any, RoleId, M], Coroutine[Any, Any, None]]
MemberHandler: TypeAlias = Callable[[Any, RoleId], Coroutine[Any, Any, None]]
Late: TypeAlias = Literal["cancel", "ignore", "keep"]
_ROUNDING = 1e-9  # 0.07 * 100 is a little more than 7


class Within(msgspec.Struct, frozen=True, kw_only=True):
    """When a group call ends, and how many answers it needs: see `Group.within`."""

    quorum: int | float | None = None
    enough: int | float | None = None
    deadline_s: float | None = None
    late: Late = "cancel"
    wait_for_transfers: bool = False

    def needed(self, members: int) -> int:
        """Return how many answers end the wait."""
        if self.enough is None:
            return members
        return max(_count(self.enough, members), self.least(members))

    def least(self, members: int) -> int:
        """Return how many answers the call fails without."""
        if self.quorum is not None:
            return _count(self.quorum, members)
        if self.deadline_s is not None:
            return min(1, members)
        return members if self.enough is None else _count(self.enough, members)

    def check(self) -> None:
        """Raise `ValueError` for an option out of its range."""
        for name, wanted, least in (("quorum", self.quorum, 0), ("enough", self.enough, 1)):
            if wanted is None:
                continue
            if _is_share(wanted) and not 0 < wanted <= 1:
                raise ValueError(f"within({name}={wanted}): a fraction must be in (0, 1]; give an int for a number")
            if not _is_share(wanted) and wanted < least:
                raise ValueError(f"within({name}={wanted}): give {least} or more")
        if self.deadline_s is not None and not self.deadline_s > 0:
            raise ValueError(f"within(deadline_s={self.deadline_s}): give a number of seconds above 0")
        if self.late not in get_args(Late):
            raise ValueError(f"within(late={self.late!r}): give one of {', '.join(get_args(Late))}")


def _is_share(wanted: Any) -> bool:
    return not isinstance(wanted, Integral)  # numbers of numpy may be either


def _count(wanted: int | float, members: int) -> int:
    """Return a number of answers as it is, and a share of the members rounded up."""
    return math.ceil(wanted * members - _ROUNDING) if _is_share(wanted) else int(wanted)


def count_share(fraction: float, members: int) -> int:
    """Return how many members a fraction is: at least one, and with halves rounded up, unlike `round`."""
    return min(members, max(1, int(fraction * members + 0.5 + _ROUNDING)))


class _Puttable(Protocol[M_contra]):
    """An inbox of another role: it takes what is put into it, be it of a subclass of what it is declared for."""

    def put(self, item: M_contra, /) -> Coroutine[Any, Any, None]: ...


_WITHIN: Final = Within()


class Group(Generic[Role_co]):
    """An ordered, immutable set of roles: the current members of a relationship, or a subset of them.

    Members change as roles join and leave. Read the relationship again (`self.trainers`) to get the current ones.
    """

    __slots__ = ("_host", "_ids", "_index", "_relationship", "_within")

    def __init__(self, host: Host, relationship: str, ids: tuple[RoleId, ...], within: Within | None = None) -> None:
        self._host, self._relationship, self._ids = host, relationship, ids
        self._within = within or _WITHIN
        self._index: dict[RoleId, int] = {}

    # ------------------------------------------------------------------------------------------ members

    @property
    def ids(self) -> tuple[RoleId, ...]:
        """The members in order."""
        return self._ids

    def __len__(self) -> int:
        return len(self._ids)

    def __iter__(self) -> Iterator[RoleId]:
        return iter(self._ids)

    def __contains__(self, role: object) -> bool:
        return isinstance(role, str) and role in self._ranks

    def __repr__(self) -> str:
        return f"Group({self._relationship}: {', '.join(self._ids)})"

    def __getitem__(self, role: RoleId) -> Role_co:
        """Return the member with this id.

        Raises:
            RelationshipError: it is not a member.
        """
        if role not in self:
            raise self._error(f"has no member {str(role)!r}", hint=f"Its members: {', '.join(self._ids) or 'none'}")
        return cast("Role_co", self._host.proxy(self._relationship, role))

    def at(self, rank: int) -> Role_co:
        """Return the member at a position; positions wrap around, as on a ring."""
        if not self._ids:
            raise self._error("has no members", hint="Wait for members with `await group.wait(n)`")
        return self[self._ids[rank % len(self._ids)]]

    def rank(self, role: RoleId) -> int:
        """Return the position of a member."""
        if role not in self:
            raise self._error(f"has no member {str(role)!r}")
        return self._ranks[role]

    @property
    def others(self) -> Group[Role_co]:
        """The members, without the calling role."""
        return self._with(tuple(role for role in self._ids if role != self._host.id))

    def only(self, roles: Iterable[RoleId]) -> Group[Role_co]:
        """Return the group of these members, in the order of the group."""
        return self._with(tuple(self._ids[rank] for rank in sorted(set(map(self.rank, roles)))))

    def choice(self, step: int | None = None) -> Role_co:
        """Return a random member other than the calling role.

        The same `step` gives the same member. Without a step, each call returns the next draw of a seeded sequence.
        """
        others = self.others
        if not others:
            raise self._error("has no other member to choose")
        return others.at(int(self._host.draw(f"choice/{self._relationship}", step).integers(len(others))))

    def sample(self, fraction: float, step: int | None = None) -> Group[Role_co]:
        """Return a random fraction of the members (at least one), in group order; see `choice` for `step`."""
        if not 0 < fraction <= 1:
            raise ValueError(f"sample({fraction}): the fraction must be above 0 and at most 1")
        count = count_share(fraction, len(self._ids))
        chosen = self._host.draw(f"sample/{self._relationship}", step).choice(len(self._ids), count, replace=False)
        return self._with(tuple(self._ids[i] for i in sorted(chosen)))

    async def wait(self, count: int) -> Group[Role_co]:
        """Wait until the relationship has at least `count` members and return them."""
        return cast("Group[Role_co]", await self._host.wait_for_members(self._relationship, count))

    # ------------------------------------------------------------------------------------------ calling

    def within(
        self,
        *,
        quorum: int | float | None = None,
        enough: int | float | None = None,
        deadline_s: float | None = None,
        late: Late = "cancel",
        wait_for_transfers: bool = False,
    ) -> Group[Role_co]:
        """Return the same group with a quorum or a deadline for its calls.

        By default, a call waits for all members and needs a reply from each. `within(quorum=0.8, deadline_s=30)` waits
        up to 30 s for all members, and needs 80 % of them. Members that fail or are late are in `replies.failures`.

        A call raises `QuorumMissed` as soon as the quorum is out of reach, and is not sent to a group that is too
        small.

        Args:
            quorum: the replies that a call needs: an int for a number, or a float for a fraction of the members. The
                call still waits for the others. The default is all, or one if there is a deadline; with 0 a call never
                fails.
            enough: the number or fraction of replies at which a call stops waiting, so slower members are always
                excluded. Without `quorum` and `deadline_s`, this is also the quorum.
            deadline_s: the seconds after which a call stops waiting.
            late: what happens to late members: `cancel` their calls, `ignore` their replies, or `keep` these for
                `replies.late` of a later call of the same channel.
            wait_for_transfers: restart the deadline whenever a transfer to or from the node of a member that has not
                replied makes progress, so that a slow line does not make it late. Transfers of other calls and roles
                count too, so steady traffic keeps the call open for a hung member. The members are not told the
                deadline, and a caller that is cancelled does not wait for them.
        """
        within = Within(
            quorum=quorum, enough=enough, deadline_s=deadline_s, late=late, wait_for_transfers=wait_for_transfers
        )
        within.check()
        group: Group[Role_co] = Group(self._host, self._relationship, self._ids, within)
        group._index = self._index
        return group

    def call(
        self: Group[RoleT], channel: Callable[[RoleT], Endpoint[P, T]], *args: P.args, **kwargs: P.kwargs
    ) -> GroupCall[T]:
        """Call a service or task of every member with the same arguments, which are serialised once."""
        name = self._channel_name(channel)
        bound: Bound[RoleT, T] = Bound(name, args, kwargs)
        return self._host.group_call(self._relationship, dict.fromkeys(self._ids, bound), self._within)

    def call_each(self: Group[RoleT], plan: Callable[[RoleId], Bound[RoleT, T]]) -> GroupCall[T]:
        """Call each member with its own arguments: `call_each(lambda who: Trainer.train.bind(plan[who]))`."""
        return self._host.group_call(self._relationship, {role: plan(role) for role in self._ids}, self._within)

    async def put(self: Group[RoleT], inbox: Callable[[RoleT], _Puttable[M]], item: M) -> None:
        """Put a message into the inbox of every member, and wait until all have admitted it.

        Raises:
            RoleLost: a member is gone. The others still receive the message.
        """
        await self._offer(inbox, item).wait()

    def _offer(self: Group[RoleT], inbox: Callable[[RoleT], _Puttable[M]], item: M) -> SentMessage:
        """Send as `put` does, without waiting."""
        return self._host.group_offer(self._relationship, self._ids, self._channel_name(inbox), item)

    def subscribe(
        self: Group[RoleT],
        topic: Callable[[RoleT], TopicEnd[M]],
        *,
        where: Mapping[str, Any] | None = None,
        capacity: int = 64,
        overflow: EventOverflow = "wait",
    ) -> Subscription[M]:
        """Return a subscription to a topic of these members, to be entered with `async with`."""
        return self._host.subscribe(self._relationship, self._ids, self._topic(topic), where or {}, capacity, overflow)

    # ------------------------------------------------------------------------------------------ handlers

    def on(
        self: Group[RoleT],
        topic: Callable[[RoleT], TopicEnd[M]],
        *,
        where: Mapping[str, Any] | None = None,
        capacity: int = 64,
        overflow: EventOverflow = "wait",
    ) -> Callable[[EventHandler[M]], EventHandler[M]]:
        """Decorate a method that handles a topic of all current and future members; see `rc.on`."""
        raise self._class_body_only("on")

    def on_join(self, handler: MemberHandler) -> MemberHandler:
        """Decorate a method that is called with the id of each member that joins.

        It is first called for the initial members, in order. Joins and leaves are reported one at a time, each once.
        """
        raise self._class_body_only("on_join")

    def on_late_join(self, handler: MemberHandler) -> MemberHandler:
        """Like `on_join`, but skip the initial members."""
        raise self._class_body_only("on_late_join")

    def on_leave(self, handler: MemberHandler) -> MemberHandler:
        """Decorate a method that is called with the id of each member that leaves or is lost; see `on_join`."""
        raise self._class_body_only("on_leave")

    # ------------------------------------------------------------------------------------------ inside

    @property
    def _ranks(self) -> dict[RoleId, int]:
        """The position of each member, so that choosing a few of very many does not search them all."""
        if not self._index:
            self._index.update(zip(self._ids, range(len(self._ids)), strict=True))
        return self._index

    def _with(self, ids: tuple[RoleId, ...]) -> Group[Role_co]:
        return Group(self._host, self._relationship, ids, self._within)

    def _channel_name(self, channel: Any) -> str:
        name = getattr(channel, "name", None)
        if isinstance(name, str):
            return name
        return cast(str, channel(self._host.proxy(self._relationship, None)).name)

    def _topic(self, topic: object) -> Topic[Any]:
        if isinstance(topic, UnboundTopic):
            return topic.topic
        raise self._error(f"{topic!r} is not a topic of a role class", hint="Write it as `Trainer.trained`")

    def _error(self, problem: str, *, hint: str = "") -> RelationshipError:
        return RelationshipError(self._host.id, self._relationship, problem, hint=hint)

    def _class_body_only(self, name: str) -> RelationshipError:
        return self._error(f"`{name}` belongs in the class body", hint="To listen at run time, use `subscribe`")


# -------------------------------------------------------------------------------------------------------------- host


class Host(Protocol):
    """The runtime's half of one role instance."""

    id: RoleId
    seed: int
    proxies: dict[Any, Any]
    """What stands for the member of each `one()` relationship, as far as it has been asked for."""

    @property
    def logger(self) -> logging.Logger:
        """A logger that carries the role's name."""

    def group(self, attribute: str) -> Group[Any]:
        """Return the members of the relationship declared under `attribute`."""

    def single(self, attribute: str) -> Any:
        """Return the one member of the relationship declared under `attribute`."""

    def proxy(self, attribute: str, role: RoleId | None) -> Any:
        """Return what stands for a member of a relationship; None: any member, to learn a channel's name."""

    def wait_for_members(self, attribute: str, count: int) -> Coroutine[Any, Any, Group[Any]]:
        """Wait until a relationship has `count` members."""

    def group_call(self, attribute: str, calls: Mapping[RoleId, Bound[Any, Any]], within: Within) -> GroupCall[Any]:
        """Prepare calls to several members."""

    def start_own(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        """Start a task of the role itself."""

    def leave(self) -> None:
        """End the role."""

    def group_offer(self, attribute: str, ids: tuple[RoleId, ...], name: str, item: Any) -> SentMessage:
        """Send one message to the inbox of several members."""

    def subscribe(
        self,
        attribute: str,
        ids: tuple[RoleId, ...],
        topic: Topic[Any],
        where: Mapping[str, Any],
        capacity: int,
        overflow: EventOverflow,
    ) -> Subscription[Any]:
        """Prepare a subscription to several members."""

    def topic(self, topic: Topic[Any]) -> TopicEnd[Any]:
        """Return the role's own topic."""

    def inbox(self, inbox: Inbox[Any]) -> InboxEnd[Any]:
        """Return the role's own inbox."""

    def compute(
        self, function: Callable[..., Any], args: tuple[Any, ...], cost: float | None
    ) -> Coroutine[Any, Any, Any]:
        """Run a function in a worker thread."""

    def draw(self, purpose: str, step: int | None) -> np.random.Generator:
        """Return a keyed generator; without a step, the next of a sequence of its own for each purpose."""

    def record(self, values: dict[str, MetricValue]) -> None:
        """Record metrics."""

    def safe_point(self) -> Coroutine[Any, Any, None]:
        """End the current resumable task here if the role is being paused."""

    def may_work_ahead(self) -> bool:
        """Return whether the current routine may pass its next safe point with work of the last round unfinished."""
