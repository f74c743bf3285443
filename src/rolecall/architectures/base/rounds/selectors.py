"""Who trains in a round, with which settings, and in which group."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any, Literal, cast

import anyio
import numpy as np

import rolecall as rc
from rolecall.architectures.base.building import options
from rolecall.architectures.base.host import warn_once
from rolecall.architectures.base.tolerance import Tolerant, answered
from rolecall.architectures.base.training.local import train_locally
from rolecall.architectures.base.training.testers import DataReport, DataReporter
from rolecall.architectures.base.training.trainers import Trainer, TrainingReport, Worker
from rolecall.core.channels import Channel
from rolecall.core.errors import ConfigError
from rolecall.core.groups import count_share
from rolecall.core.options import with_default
from rolecall.core.randomness import is_packaged
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, Dataset, LearningRate, Model, PlanStep, Update, lr_at
from rolecall.learn.model import resolve_batch_size

_LONG_FIRST_PASS = 10


class ClientSelector(rc.Role):
    """Base class of roles that select the clients of a round."""

    @rc.service
    @abstractmethod
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]: ...


class _ShareSelector(ClientSelector):
    """Chooses a share of the clients, at least one."""

    fraction: float = options.FRACTION

    def count(self, clients: list[rc.RoleId]) -> int:
        return count_share(self.fraction, len(clients))

    def _choose_lowest(self, clients: list[rc.RoleId], key: Callable[[rc.RoleId], float]) -> list[rc.RoleId]:
        lowest = set(sorted(clients, key=key)[: self.count(clients)])
        return [client for client in clients if client in lowest]


class RandomSelector(_ShareSelector):
    """Selects a random fraction of the clients, at least one."""

    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        return draw_members(self.rng("select", round), clients, self.count(clients))


class CyclicSelector(_ShareSelector):
    """Selects a fraction of the clients in round-robin order, so that all train equally often."""

    _next: tuple[int, int, rc.RoleId | None] = (0, 0, None)
    """The next round, with the index and the id of its first client. The id finds it if the list has changed."""
    _kept_in_snapshots = ("_next",)

    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        if not (count := self.count(clients)):
            return []
        due, first, who = self._next
        if due != round:
            first = (round - 1) * count
        elif who is not None and clients[first % len(clients)] != who and who in clients:
            first = clients.index(who)
        after = (first + count) % len(clients)
        self._next = round + 1, after, clients[after]
        return [clients[(first + i) % len(clients)] for i in range(count)]


class LossSelector(_ShareSelector):
    """Selects the fraction of the clients with the highest latest training loss.

    Clients that have not trained yet come first, in the order of their list. This is Power-of-Choice with previously
    reported losses (Cho et al. 2020). The losses come from the topic `trained` of the relationship `trainers`. Selected
    clients that report no finite loss are tried again about every fourth round, in at most a quarter of the places. A
    loss counts even if the coordinator rejects the update.
    """

    trainers: rc.Group[Worker] = rc.many()
    needs = ("client_reports",)

    _losses: Mapping[rc.RoleId, float | None] = {}
    _subscriptions: Sequence[rc.types.Subscription[TrainingReport]] = ()
    _subscribed: frozenset[rc.RoleId] = frozenset()

    async def setup(self) -> None:
        self._stack = AsyncExitStack()

    async def teardown(self) -> None:
        await self._stack.aclose()

    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        if new := [who for who in self.trainers if who not in self._subscribed]:  # `setup` would not wait for them
            events = self.trainers.only(new).subscribe(Worker.trained, capacity=len(new), overflow="latest")
            cast(Any, self._stack.push_async_exit(events)).enter()  # without waiting for a client that may hang
            self._subscriptions = (*self._subscriptions, events)
            self._subscribed = self._subscribed.union(new)
        losses: dict[rc.RoleId, float] = {}
        for source, loss in self._read_losses().items():
            if loss is None:
                hint = "Make the trainer report a loss, or use another selector"
                raise rc.errors.ConfigError(f"{self.id}: LossSelector", f"{source} reports no loss", hint=hint)
            losses[source] = loss
        if (first_pass := (len(clients) - len(losses)) // max(1, self.count(clients))) > _LONG_FIRST_PASS:
            text = "for the next %d rounds it takes untrained clients in the order of their list, whatever the losses."
            warn_once(self, None, f"{text} If that is sorted, shuffle it, or use RandomSelector.", first_pass)
        failed = [who for who in clients if not math.isfinite(losses.get(who, 0))]
        most = min(len(failed), self.count(clients))
        retried = draw_members(self.rng("retry", round), failed, most * round // 4 - most * (round - 1) // 4)
        ranks = losses | dict.fromkeys(failed, -math.inf) | dict.fromkeys(retried, math.inf)
        return self._choose_lowest(clients, lambda client: -ranks.get(client, math.inf))

    def _guard_handler(self, channel: Channel[Any, Any], handler: Callable[..., Any]) -> Callable[..., Any]:
        guarded = super()._guard_handler(channel, handler)

        async def select(*args: Any, **kwargs: Any) -> Any:
            chosen = await guarded(*args, **kwargs)  # an override may have changed the choice
            self._losses = {**self._losses, **dict.fromkeys(chosen, -math.inf)}  # until they report
            return chosen

        return select if channel.name == "select" else guarded

    @trainers.on_leave
    async def _forget_subscription(self, who: rc.RoleId) -> None:
        """Subscribe to a lost client again if it returns."""
        self._subscribed -= {who}

    def snapshot(self) -> dict[rc.RoleId, float | None] | None:
        return dict(self._read_losses())

    def restore(self, snapshot: dict[rc.RoleId, float | None]) -> None:
        self._read_losses()  # discards the reports of a round that is rolled back
        self._losses = snapshot

    def _read_losses(self) -> Mapping[rc.RoleId, float | None]:
        """Return the latest loss of each client, with the reports that have arrived since the last call."""
        reports = {source: report.loss for events in self._subscriptions for source, report in events.drain()}
        self._losses = {**self._losses, **reports}
        return self._losses


class TrainingTimeProber(rc.Extension):
    """Extends a trainer: measures how long an epoch over its data takes, or its `local_steps` if it has any."""

    model: Model = rc.element()
    data: Dataset = rc.element()

    @rc.task
    async def probe(self) -> float:
        """Train, discard the result, and return the duration in seconds on the role's clock."""
        began_s = anyio.current_time()
        size = resolve_batch_size(self.data, getattr(self, "batch_size", None) or DEFAULT_BATCH_SIZE)
        count = getattr(self, "_given_local_steps", None)
        steps = None if count is None else range(count)
        settings: dict[str, Any] = {"steps": steps, "seed": self.seed("probe"), "objective": []}
        await train_locally(self, self.model, self.model.parameters(), self.data, batch_size=size, **settings)
        return anyio.current_time() - began_s


class FastestSelector(_ShareSelector):
    """Selects the fraction of the clients that were fastest in a probe before the first round.

    A client whose probe fails, or takes longer than `deadline_s`, counts as the slowest. One that is lost is
    probed once more when it returns.
    """

    probers: rc.Group[TrainingTimeProber] = rc.many("trainers")

    deadline_s: float | None = options.DEADLINE_S

    def __post_init__(self) -> None:
        super().__post_init__()
        self.seconds: dict[rc.RoleId, float] = {}
        self._lost_once: set[rc.RoleId] = set()

    def snapshot(self) -> dict[rc.RoleId, float] | None:
        return self.seconds

    def restore(self, snapshot: dict[rc.RoleId, float]) -> None:
        self.seconds = snapshot

    @rc.service
    async def select(self, round: int, clients: list[rc.RoleId]) -> list[rc.RoleId]:
        new = [client for client in clients if client not in self.seconds]
        if new:
            patient = self.probers.only(new).within(quorum=0, deadline_s=self.deadline_s)
            replies = await answered(self, patient.call(TrainingTimeProber.probe))
            lost = {who for who, error in replies.failures.items() if isinstance(error, rc.errors.RoleLost)}
            lost -= self._lost_once  # all wait for a probe, which may also be what ends the client
            self._lost_once |= lost
            self.seconds.update({client: replies.get(client, math.inf) for client in new if client not in lost})
            if (timed := sum(math.isfinite(self.seconds.get(who, math.inf)) for who in clients)) < self.count(clients):
                text = "only %d of %d clients have finished their probe, so untimed clients are selected too. %s."
                self.logger.warning(text, timed, len(clients), "Raise the selector's deadline_s if they were late")
        return self._choose_lowest(clients, lambda client: self.seconds.get(client, math.inf))


def draw_members(rng: np.random.Generator, members: Sequence[rc.RoleId], count: int) -> list[rc.RoleId]:
    """Return `count` random members, in their order."""
    return [members[at] for at in sorted(rng.choice(len(members), count, replace=False).tolist())]


# --------------------------------------------------------------------------------------------------------- configuring


class ClientConfigurator(rc.Role):
    """Gives every client of a round its settings."""

    @rc.service
    @abstractmethod
    async def configure(self, round: int, clients: list[rc.RoleId]) -> dict[rc.RoleId, PlanStep]: ...


class EpochsByData(ClientConfigurator):
    """Gives clients with less data more epochs, so that each trains on about `samples` samples per round.

    It asks each client once for the size of its data, which requires the extension `DataReporter`. A client that has
    not replied trains for one epoch and is asked again. Without `batch_size` or `lr`, each trainer uses its own.
    """

    loaders: rc.Group[DataReporter] = rc.many("trainers")

    samples: int = rc.option(doc="the number of samples that a client should read in a round", minimum=1)
    most: int = rc.option(20, "the largest number of epochs", minimum=1)
    batch_size: int | None = with_default(options.BATCH_SIZE, None)
    lr: LearningRate | None = with_default(options.LR, None)

    async def setup(self) -> None:
        self._sizes: dict[rc.RoleId, int] = {}

    @rc.service
    async def configure(self, round: int, clients: list[rc.RoleId]) -> dict[rc.RoleId, PlanStep]:
        new = [client for client in clients if client not in self._sizes and client in self.loaders]
        if new:
            reports = await answered(self, self.loaders.only(new).within(quorum=0).call(DataReporter.describe))
            self._sizes.update({client: report.samples for client, report in reports.items()})
        names: tuple[Literal["batch_size", "lr"], ...] = ("batch_size", "lr")
        inherits: tuple[Literal["batch_size", "lr"], ...] = tuple(name for name in names if getattr(self, name) is None)
        lr = 0.1 if self.lr is None else lr_at(self.lr, round)
        return {client: PlanStep(self._epochs(client), self.batch_size or 32, lr, inherits) for client in clients}

    def _epochs(self, client: rc.RoleId) -> int:
        if client not in self._sizes:
            return 1
        return min(self.most, max(1, round(self.samples / max(1, self._sizes[client]))))


class PerClientSettings(Tolerant):
    """Extends a coordinator: each client trains with the settings that the role `configurator` gives it."""

    configurator: ClientConfigurator = rc.one()
    configured: rc.Group[Trainer] = rc.many("trainers")

    async def ask(self, chosen: list[rc.RoleId], round: int, params: Tensors) -> rc.Replies[Update]:
        """Fetch the settings of the round, and call each client with its own."""
        self._report_replaced_ask()
        steps = await self.configurator.configure(round, chosen)
        there = self.configured.only(who for who in chosen if who in self.configured)
        return await self.call_round(there, Trainer._train_configured, params, round, steps)  # pyright: ignore[reportPrivateUsage]

    def _report_replaced_ask(self) -> None:
        bases = type(self).__mro__
        owner = next((base for base in bases[bases.index(PerClientSettings) + 1 :] if "ask" in vars(base)), None)
        if owner is None or (is_packaged(owner) and owner.__name__ == "Coordinator"):  # its module imports this one
            return
        problem = f"it replaces `ask` of {owner.__name__}"
        if is_packaged(owner):
            hint = 'Give fixed settings instead, such as epochs={"$cycle": [1, 2]}'
            raise ConfigError("PerClientSettings", f"{problem}, which the algorithm needs", hint=hint)
        warn_once(self, None, "PerClientSettings: %s, which therefore has no effect.", problem)


# ---------------------------------------------------------------------------------------------------------- organizing


class Organizer(rc.Role):
    """Groups the clients so that each group's label distribution is close to the global one.

    The clients need the extension `DataReporter`; one that does not reply goes into any group with room. The result is
    only a proposal, which a coordinator applies.
    """

    clients: rc.Group[DataReporter] = rc.many("trainers")

    @rc.service
    async def organize(self, groups: int) -> list[list[rc.RoleId]]:
        """Return the clients in `groups` groups whose sizes differ by at most one."""
        found = await answered(self, self.clients.within(quorum=0).call(DataReporter.describe))
        roles = self.clients.ids  # without those that are lost
        reports = [found.get(role, DataReport(0, [])) for role in roles]
        return [[roles[at] for at in group] for group in balanced(reports, groups)]


def balanced(reports: Sequence[DataReport], groups: int) -> list[list[int]]:
    """Return the indices of `reports` in groups whose label distributions are close to the global one.

    Reports are assigned greedily, largest first. Raises `ConfigError` if there are fewer clients than groups.
    """
    if not 1 <= groups <= len(reports):
        raise ConfigError("Organizer", f"{groups} groups of {len(reports)} clients", hint="Each group needs a client")
    counts = np.zeros((len(reports), max(1, *(len(report.labels) for report in reports))))
    for row, report in zip(counts, reports, strict=True):
        row[: len(report.labels)] = report.labels or [report.samples]
    wanted = counts.sum(axis=0) / max(1.0, counts.sum())

    def distance(group: list[int]) -> float:
        total = counts[group].sum()
        return float(np.abs(counts[group].sum(axis=0) / total - wanted).sum()) if total else 2.0

    room = [len(part) for part in np.array_split(np.arange(len(reports)), groups)]
    members: list[list[int]] = [[] for _ in range(groups)]
    for at in sorted(range(len(reports)), key=lambda at: (-counts[at].sum(), at)):
        free = [group for group, size in zip(members, room, strict=True) if len(group) < size]
        changes = [distance([*group, at]) - distance(group) for group in free]
        free[changes.index(min(changes))].append(at)
    return [sorted(group) for group in members]
