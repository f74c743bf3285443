"""What the architectures without a server share: all-reduce, and the builder of their applications."""

from __future__ import annotations

import inspect
import operator
from abc import abstractmethod
from collections.abc import Collection, Mapping
from typing import Any

import anyio
import msgspec
import numpy as np
import numpy.typing as npt

import rolecall as rc
from rolecall.architectures.base.options import BuilderParameters
from rolecall.architectures.base.replicas import LocalTraining, check_local_training
from rolecall.architectures.base.replicas import Peer as Peer
from rolecall.architectures.base.replicas import PeerState as PeerState
from rolecall.architectures.base.replicas import Replica as Replica
from rolecall.architectures.base.replicas import require_finite as require_finite
from rolecall.architectures.base.stoppers import PeerEarlyStopper
from rolecall.architectures.base.testers import HeldOutTester, Tester
from rolecall.architectures.base.tolerance import merging
from rolecall.architectures.base.workloads import (
    AnyData,
    AnyModel,
    Settings,
    check_options,
    client_data,
    count_clients,
    default_batch_size,
    may_hold_out,
    model_element,
    refer_to_partition,
    role_class,
    test_element,
    with_early_stopping,
    with_roles,
)
from rolecall.core.annotations import signature_of
from rolecall.core.errors import WrongType
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE
from rolecall.learn.data.classes import align_data
from rolecall.learn.merging import median

# ---------------------------------------------------------------------------------------------------------- all-reduce

Vector = npt.NDArray[Any]


class PartialSum(msgspec.Struct, frozen=True):
    """A part of a sum on its way: of which step, after how many hops, and how long the whole vector is."""

    step: int
    hop: int
    of: int
    data: Vector


class AllReduceAggregator(rc.Role):
    """Sums vectors with the other members, so that all end with the same bits; subclasses say by which way.

    The members are those there are at the first sum; who joins later has no part in it. When one of them is lost,
    `reduce` fails at every other with `RoleLost`, which names it.
    """

    members: rc.Group[AllReduceAggregator] = rc.many()
    parts = rc.Inbox(PartialSum, key=lambda part: (part.step, part.hop))

    async def setup(self) -> None:
        self.all: rc.Group[AllReduceAggregator] | None = None
        self.lost: rc.RoleId | None = None
        self.reducing = anyio.CancelScope()

    @rc.service
    async def reduce(self, mine: Tensors, step: int) -> Tensors:
        """Return the mean of what all members give for a step, summed as float32 or a dtype that holds more.

        Counters and frozen tensors stay as they are here.
        """
        self.all = self.all or self.members
        with anyio.CancelScope() as self.reducing:
            if self.lost is None:
                total = await self.total(await merging(self, mine, vector_of, mine), step)
                return await merging(self, mine, mean_of, mine, total, len(self.all))
        raise rc.errors.RoleLost(str(self.lost), f"{self.id} cannot go on with step {step} without it", "unknown")

    @abstractmethod
    async def total(self, vector: Vector, step: int) -> Vector:
        """Return the sum of the vectors of all members."""

    @members.on_leave
    async def gone(self, who: rc.RoleId) -> None:
        if self.all and who in self.all:
            self.lost = self.lost or who
            self.reducing.cancel()

    @property
    def ring(self) -> rc.Group[AllReduceAggregator]:
        """The members whose vectors are summed, in the order that all of them see."""
        return self.all or self.members

    @property
    def rank(self) -> int:
        """This member's place in that order."""
        return self.ring.rank(self.id)

    async def send(self, rank: int, step: int, hop: int, data: Vector, of: Vector) -> None:
        """Send a part of a sum to the member of this rank; `of` is the whole vector."""
        await self.ring.at(rank).parts.put(PartialSum(step, hop, of.size, data))

    async def receive(self, rank: int, step: int, hop: int, of: Vector) -> Vector:
        """Wait for the part that the member of this rank sends; raise `WrongType` when its vector differs in length."""
        source = self.ring.ids[rank % len(self.ring)]
        part = await self.parts.take((step, hop), source=source)
        if part.of != of.size:
            raise WrongType(f"all-reduce of step {step}: what {source} gives", f"{of.size:,} values", f"{part.of:,}")
        return part.data

    async def added(self, mine: Vector, theirs: Vector) -> Vector:
        """Return the sum of two parts."""
        return await merging(self, mine, operator.add, mine, theirs)


def vector_of(model: Tensors) -> Vector:
    """Return what is averaged of a model."""
    vector = model.only("trained", "statistics").flat
    return vector.astype(np.result_type(vector, np.float32), copy=False)


def mean_of(model: Tensors, total: Vector, count: int) -> Tensors:
    """Return a model with the mean in it, given the sum of the vectors of so many."""
    return model.replace(model.only("trained", "statistics").like(total / count))


# ------------------------------------------------------------------------------------------------------------ building


def carried(current: Tensors, before: Tensors, after: Tensors) -> Tensors:
    """Return a model that moved while it was trained, with what training has made of it: `current + (after - before)`.

    Running statistics stay between those of `current` and `after`: else a variance could fall below zero.
    """
    moved = current.add_difference(after, before)
    if not any(entry.part in ("statistics", "counter") for entry in current.spec):
        return moved
    return moved.replace(median([model.only("statistics", "counter") for model in (moved, current, after)]))


def neighbours(topology: str, of: str, parameters: BuilderParameters | None = None) -> rc.Topology | str:
    """Return the relationship of a role to its neighbours; everybody is a pattern, so that who joins is in it."""
    if topology == "complete":
        return of
    return rc.Topology(parameters.refer(topology=topology)["topology"] if parameters else topology, of=of)


class Common(Settings, total=False):
    """Options of the builders of these architectures, beside their own.

    `rounds`, `local_steps`, `batch_size`, `lr` and `test_every` are those of `Replica`. `nodes` is another name for
    `clients`.
    """

    local_steps: int
    batch_size: int
    nodes: int | None


def refer_to_training(
    epochs: int | None, keep_optimizer: bool, common: Common, parameters: BuilderParameters
) -> dict[str, rc.ElementSpec]:
    """Return the worker's element for the options `epochs` and `keep_optimizer`."""
    check_local_training(parameters.builder, LocalTraining(epochs, keep_optimizer), common.get("local_steps", 1))
    options = parameters.refer(epochs=epochs, keep_optimizer=keep_optimizer)
    return {"local_training": rc.ElementSpec(LocalTraining, options=options)}


_OF_WORKERS = ("rounds", "lr", "local_steps", "batch_size", "test_every")


def peers_app(
    name: str,
    worker: type[Replica],
    model: AnyModel,
    data: AnyData,
    common: Common,
    *,
    options: Mapping[str, Any] | None = None,
    elements: Mapping[str, rc.ElementSpec] | None = None,
    beside: Mapping[str, rc.RoleSpec] | None = None,
    related: Mapping[str, Mapping[str, rc.Topology | str]],
    parameters: BuilderParameters | None = None,
    unused: Collection[str] = (),
) -> rc.App:
    """Build an application of equal nodes, `node1` and so on, each with a role `worker`; for the builders.

    Args:
        options: further options of the workers.
        elements: further elements of the workers.
        beside: further roles that every node has.
        related: the relationships of these roles of every node, by role.
        parameters: those that the builder has collected, with its defaults.
        unused: options of `Replica` that this kind of worker has no use for.
    """
    check_options(common, Common)
    parameters = parameters or BuilderParameters(name)
    is_personal = getattr(model, "has_personal_layers", False) is True
    data, test = align_data(data, common.get("test"), is_personal=is_personal)
    share, count = client_data(data, common.get("partition", "iid"), count_clients(common.get("nodes"), common))
    tested = test_element(data, test)
    share = refer_to_partition(share, common, parameters, tested)
    taken = signature_of(role_class(common.get("trainer") or worker)).parameters
    for key in _OF_WORKERS:
        if key in taken and taken[key].default is not inspect.Parameter.empty:
            parameters.defaults.setdefault(key, taken[key].default)
    if parameters.defaults.get("batch_size") == DEFAULT_BATCH_SIZE:
        parameters.defaults["batch_size"] = default_batch_size(share)
    names = [key for key in _OF_WORKERS if key not in unused and (key in common or key in parameters.defaults)]
    own = parameters.refer_to(common, *names)
    elements = {"model": model_element(model), "data": share, **(elements or {})}
    elements |= {"test_data": tested} if tested else {}
    extensions: list[type[rc.Role]] = [Tester] if tested else []
    if may_hold_out(share):
        extensions.append(HeldOutTester)
    working = rc.RoleSpec(worker, {**own, **(options or {})}, elements, extensions)
    relationships = {f"node*/{role}": dict(targets) for role, targets in related.items()}
    if common.get("early_stopping") is not None:
        working = with_early_stopping(working, PeerEarlyStopper, common, parameters)
        relationships.setdefault("node*/worker", {})["stopping_peers"] = "node*/worker"
    app = rc.App(
        name=name,
        parameters=parameters.values,
        nodes={f"node[1-{count}]": rc.NodeSpec()},
        roles={f"node[1-{count}]": {"worker": working, **(beside or {})}},
        relationships=relationships,
        seed=common.get("seed"),
    )
    places = {"trainer": "node*/worker", "aggregator": "node*/aggregator", "selector": "node*/selector"}
    return with_roles(app, common, defaults=parameters.defaults, **places)
