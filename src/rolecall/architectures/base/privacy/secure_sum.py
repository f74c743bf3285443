"""Secure aggregation at a server: the messages of SecAgg+ between a coordinator and its trainers.

A client's side of a sum is one stream, whose local variables hold its secrets. So they are in no state or checkpoint,
and a client that is told to migrate finishes the sum first.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final, cast

import anyio
import msgspec
import numpy.typing as npt

import rolecall as rc
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.tolerance import Sent, Tolerant
from rolecall.architectures.base.training.trainers import Learner, LocalTester
from rolecall.core.disclosure import disclose
from rolecall.core.endpoints import ItemStream
from rolecall.core.errors import CallerError, ConfigError, summary_of
from rolecall.core.groups import Within
from rolecall.core.records import Loggable
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn import Score, Update
from rolecall.learn.merging import InvalidUpdate, validate_updates
from rolecall.learn.metrics import MOST_METRICS, get_summable_metrics, metrics_fault
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.privacy import MaskingClient, Neighbourhood, PublicKeys, SecureSum, SecureSumFailed, UnmaskingServer
from rolecall.learn.privacy.fixed_point import FixedPointOverflow
from rolecall.learn.privacy.score_sums import ScoreFormat
from rolecall.learn.privacy.summands import SummandFormat, UpdateSum

_TOKEN_BYTES: Final = 16


class SecureOrder(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the server sends to start the next stage of the sum `token`; each stage reads its own fields."""

    token: bytes
    neighbourhood: Neighbourhood | None = None
    shares: dict[str, bytes] = {}
    metrics: list[str] = []
    uploaded: list[str] = []
    weight_scale: float = 1.0
    score_format: ScoreFormat | None = None


class SecureReply(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a client sends at the end of a stage."""

    keys: PublicKeys | None = None
    metrics: list[str] = []
    shares: dict[str, bytes] = {}
    vectors: list[npt.NDArray[Any]] = []
    overflow: str | None = None
    noise_multiplier: float = 0.0
    min_clients: int = 0


class ScoreReply(SecureReply, frozen=True, omit_defaults=True):
    """A reply in a sum of scores. The first has only the `format`, which is None if the client holds nothing out."""

    format: ScoreFormat | None = None


class SecureTraining(rc.Extension, Learner):
    """Extends a trainer: contributes its update to a secure sum, and logs no loss or sample count of its own."""

    secure: SecureSum | None = rc.element(optional=True)
    secure_orders = rc.Inbox(SecureOrder, key=lambda order: order.token)
    _unreported = 0
    _hides_scores = False

    @rc.stream
    async def train_securely(
        self, params: Tensors, round: int, token: bytes, format: SummandFormat
    ) -> AsyncIterator[SecureReply]:
        """Train, then take part in the stages of a secure sum. Training comes first, as most failures happen there."""
        self.secure_orders.drain()  # of sums that this client dropped out of
        self._unreported = 0
        update = await self._release(await self.train(params, round), params, round, is_masked=True)
        noise: float = getattr(update, "noise_multiplier", 0.0)
        update = (await merging(self, params, validate_updates, {self.id: update}, params))[self.id]
        if format.needs_scale:
            magnitude = format.encode_magnitude(update)
            async for reply in self._take_part(token, noise, [], lambda metrics: magnitude):
                yield reply
            format = msgspec.structs.replace(format, weight_scale=(await self.secure_orders.take(token)).weight_scale)
        try:
            summand = await merging(self, params, format.encode, update, params, self._unreported)
        except FixedPointOverflow as error:
            without_values = "its change is beyond the range of the sum. Raise `step` or `bits` of SecureSum."
            yield SecureReply(overflow=without_values if get_site_policy().is_private else str(error))
            return
        for name in summand.omitted:
            self.logger.warning("its metric %r is not finite, or too large for a secure sum; not averaged", name)
        replies = self._take_part(token, noise, list(summand.metrics), partial(format.to_vectors, summand))
        del update, summand
        async for reply in replies:
            yield reply

    @rc.stream
    async def evaluate_securely(self, params: Tensors, round: int, token: bytes) -> AsyncIterator[ScoreReply]:
        """Test on the held-out data, and contribute the score and the states of its metrics to a secure sum."""
        self._hides_scores = True
        score = await cast(LocalTester, self).evaluate(params, round)
        yield ScoreReply(format=ScoreFormat.describe(score) if score.samples else None)
        if score.samples and (format := (await self.secure_orders.take(token)).score_format):
            async for reply in self._take_part(token, 0.0, [], lambda _: format.encode(score)):
                yield ScoreReply(**msgspec.structs.asdict(reply))

    def log(self, **values: Loggable) -> None:
        """Log metrics, except this client's own scores if they are masked: they would give its states away."""
        if self._hides_scores and any(name.startswith("client_") for name in values):
            values = {name: value for name, value in values.items() if not name.startswith("client_")}
            if values.keys() <= {"round"}:
                return
        super().log(**values)

    def _name_protection(self) -> str | None:
        return "secure" if self.secure else super()._name_protection()

    def _require_no_tensors(self, channel: str, value: object) -> object:
        if isinstance(value, Score) and value.states and self._name_protection():
            value = msgspec.structs.replace(value, states=NO_TENSORS)  # they leave only with masks
        return super()._require_no_tensors(channel, value)

    async def _release(self, result: Sent, params: Tensors, round: int, *, is_masked: bool = False) -> Sent:
        if self.secure is not None and not is_masked:
            hint = "Let the packaged round call it, or remove secure="
            raise ConfigError("secure", f"{self.id} sends its update only as part of a secure sum", hint=hint)
        return await super()._release(result, params, round, is_masked=is_masked)

    async def _take_part(
        self, token: bytes, noise: float, metrics: list[str], get_vectors: Callable[[list[str]], list[Array]]
    ) -> AsyncIterator[SecureReply]:
        """Yield the replies of one sum; `get_vectors` is called with the names of the metrics of all clients."""
        client, least = MaskingClient(str(self.id)), get_site_policy().min_secure_sum or 0
        yield SecureReply(keys=client.public_keys, metrics=metrics, noise_multiplier=noise, min_clients=least)

        order = await self.secure_orders.take(token)
        neighbourhood = order.neighbourhood or Neighbourhood({}, 0)
        # Counting the uploads would not do: without this client, the others could still reveal its seed.
        if neighbourhood.threshold < least:
            problem = f"its site requires a sum of {least} clients, and the threshold is {neighbourhood.threshold}"
            raise disclose(SecureSumFailed(f"{self.id}: {problem}. Give SecureSum(threshold={least})."))
        yield SecureReply(shares=await self.compute(client.share_secrets, neighbourhood, cost=0))

        order = await self.secure_orders.take(token)
        vectors = get_vectors(order.metrics)
        del get_vectors
        yield SecureReply(vectors=await self.compute(client.mask, vectors, order.shares, cost=0))
        del vectors

        order = await self.secure_orders.take(token)
        yield SecureReply(shares=client.reveal(set(order.uploaded)))

    async def report(
        self, round: int, samples: int, loss: float | None, began_s: float, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Keep the samples for the secure sum; the coordinator logs their total."""
        if self.secure is None:
            await super().report(round, samples, loss, began_s, metrics)
        else:
            self._unreported += samples


class SecureSummation(Tolerant):
    """Base of coordinators that learn only the sum of their trainers' updates."""

    secure: SecureSum | None = rc.element(optional=True)
    secure_trainers: rc.Group[SecureTraining] = rc.many("trainers")
    _revealed_round: int | None = None
    """The last round in which clients were asked for their shares, whether or not any has arrived."""

    async def sum_securely(
        self, chosen: list[rc.RoleId], round: int, params: Tensors, settings: SecureSum, format: SummandFormat
    ) -> UpdateSum:
        """Have clients train, and return the sum of the updates of those that upload. Each stage has `deadline_s`.

        Raises:
            QuorumMissed: fewer clients than the quorum have uploaded.
            SecureSumFailed: so many have dropped out that the masks cannot be removed.
            FixedPointOverflow: a client's weighted change is beyond the range of the sum.
        """
        token, clients = os.urandom(_TOKEN_BYTES), self.secure_trainers
        async with AsyncExitStack() as stack:
            stages = _Stages(self, params, round, {who: clients[who] for who in chosen if who in clients})
            for who, client in stages.clients.items():
                stream = client.train_securely(params, round, token, format)
                stages.streams[who] = await stack.enter_async_context(stream)
            try:
                orders = await self._find_scale(stages, round, token, settings, format) if format.needs_scale else {}
                layout = partial(format.describe_vectors, params)
                server, metrics = await self._collect_masked(stages, round, token, settings, layout, orders)
            except SecureSumFailed:
                self.leave_out(stages.failures, round)
                raise
            self._close_round(dict.fromkeys(stages.clients, Update(params, 1)), stages.failures, round)
            stages.failures = {}
            await self._reveal(stages, round, token, server)
        for who, error in stages.failures.items():
            self.logger.info("%s dropped out of round %d after its upload, which counts: %s", who, round, error)
        return await self.compute(lambda: format.decode(server.unmask(), metrics), cost=0)

    @property
    def masks_scores(self) -> bool:
        """Whether tests on the clients' held-out data are secure sums, as they are with pooled metrics."""
        return self.secure is not None and any(get_summable_metrics(getattr(self, "model", None)).values())

    async def sum_scores_securely(
        self, testers: Iterable[rc.RoleId], round: int, params: Tensors, limits: Within
    ) -> tuple[list[Score], int]:
        """Return one score for all clients, or none if their sum fails, and the number of clients that failed.

        Raises `QuorumMissed` if fewer clients than the quorum have tested.
        """
        token, clients, scores = os.urandom(_TOKEN_BYTES), self.secure_trainers, list[Score]()
        stages = _Stages(self, params, round, {who: clients[who] for who in testers if who in clients}, limits)
        asked, settings = len(stages.clients), cast(SecureSum, self.secure)
        async with AsyncExitStack() as stack:
            for who, client in stages.clients.items():
                stages.streams[who] = await stack.enter_async_context(client.evaluate_securely(params, round, token))
            format, failures = await _agree_on_format(stages), stages.failures
            orders: dict[str, SecureOrder] = dict.fromkeys(stages.clients, SecureOrder(token, score_format=format))
            try:
                server, _ = await self._collect_masked(
                    stages, round, token, settings, lambda _: format.encode(), orders
                )
                stages.failures = {}  # a client that drops out after its upload counts
                await self._reveal(stages, round, token, server)
                scores.append(await self.compute(lambda: format.decode(server.unmask()), cost=0))
            except (SecureSumFailed, ConfigError) as error:  # the settings may not suit the number of testers
                self.logger.warning("round %d has no scores on held-out data: %s", round, summary_of(error))
        self.leave_out(failures, round)
        if (tested := asked - len(failures)) < (needed := limits.least(asked)):
            raise rc.errors.QuorumMissed(f"{self.id}: test of round {round}", needed, tested, failures)
        return scores, len(failures)

    async def _reveal(self, stages: _Stages, round: int, token: bytes, server: UnmaskingServer) -> None:
        """Run the last stage of a sum, after which the server can remove the masks."""
        orders = {name: SecureOrder(token, uploaded=names) for name, names in server.list_uploaded().items()}
        self._revealed_round = round
        await stages.run(orders, lambda who, reply: server.add_revealed(who, reply.shares))

    async def _check_noise(self, added: Mapping[rc.RoleId, float], round: int) -> None:
        """Check the multipliers of the noise that clients have added themselves."""

    async def _find_scale(
        self, stages: _Stages, round: int, token: bytes, settings: SecureSum, format: SummandFormat
    ) -> dict[str, SecureOrder]:
        """Sum the magnitudes of the weights; return the orders that start the sum of the updates at that scale."""
        server, _ = await self._collect_masked(stages, round, token, settings, lambda _: format.encode_magnitude(), {})
        await self._reveal(stages, round, token, server)
        scale = format.decode_scale(await self.compute(server.unmask, cost=0))
        return dict.fromkeys(stages.clients, SecureOrder(token, weight_scale=scale))

    async def _collect_masked(
        self,
        stages: _Stages,
        round: int,
        token: bytes,
        settings: SecureSum,
        layout: Callable[[list[str]], list[Array]],
        orders: Mapping[str, SecureOrder],
    ) -> tuple[UnmaskingServer, list[str]]:
        """Run the stages up to the upload; return the server's side of the sum, and the names of the metrics in it."""
        keys, names = dict[str, PublicKeys](), set[str]()
        overflows, noises = dict[rc.RoleId, str](), dict[rc.RoleId, float]()
        required = dict[rc.RoleId, int]()

        def add_keys(who: rc.RoleId, reply: SecureReply) -> None:
            if reply.overflow is not None:
                overflows[who] = reply.overflow
                return
            if reply.keys is None or not reply.keys.is_valid():
                raise InvalidUpdate(who, "its public keys are invalid")
            if (problem := metrics_fault(dict.fromkeys(reply.metrics, 0.0))) is not None:
                raise InvalidUpdate(who, problem)
            keys[str(who)], noises[who] = reply.keys, reply.noise_multiplier
            names.update(reply.metrics)
            if reply.min_clients:
                required[who] = reply.min_clients

        await stages.run(orders, add_keys)
        if stages.sums_updates:
            await self._check_noise(noises, round)
        if overflows:  # excluding them would bias the model against the clients with the most data
            who = min(overflows)
            cause = "Each change is multiplied by its client's weight, by default the number of samples."
            raise FixedPointOverflow(f"{who} in round {round}: {overflows[who][:500]} {cause}")
        needed = max(1, Within(quorum=self.quorum).least(len(keys) + len(stages.failures)))
        if stages.sums_updates and len(keys) < needed:
            self._close_round(dict.fromkeys(stages.clients, Update(stages.params, 1)), stages.failures, round)
        metrics = sorted(names)[:MOST_METRICS]
        if required:
            settings = await self.compute(_raise_threshold, settings, required, len(keys), cost=0)
        hint = _explain_requirement(required, len(keys)) if settings.threshold in required.values() else ""
        server = await self.compute(UnmaskingServer, settings, keys, layout(metrics), hint, cost=0)

        orders = {name: SecureOrder(token, neighbourhood=own) for name, own in server.get_neighbourhoods().items()}
        await stages.run(orders, lambda who, reply: server.add_shares(str(who), reply.shares))
        routed = server.route_shares()
        orders = {name: SecureOrder(token, shares=shares, metrics=metrics) for name, shares in routed.items()}
        await stages.run(orders, lambda who, reply: server.add_masked(str(who), reply.vectors))
        return server, metrics


async def _agree_on_format(stages: _Stages) -> ScoreFormat:
    """Run the first stage of a sum of scores. Clients without a score leave it, as their zeros would hide nobody."""
    formats = dict[rc.RoleId, ScoreFormat]()

    def add_format(who: rc.RoleId, reply: SecureReply) -> None:
        if isinstance(reply, ScoreReply) and reply.format is not None:
            if (problem := metrics_fault(dict.fromkeys(reply.format.metrics, 0.0))) is not None:
                raise CallerError(problem)
            formats[who] = reply.format

    await stages.run({}, add_format)
    if any(each.has_loss for each in formats.values()):  # some models measure none
        diverged = (who for who in stages.clients if who in formats and not formats[who].has_loss)
        stages.failures |= {who: CallerError("its loss is not finite") for who in diverged}
    stages.clients = {
        who: each for who, each in stages.clients.items() if who in formats and who not in stages.failures
    }
    return ScoreFormat.combine([formats[who] for who in stages.clients])


def _raise_threshold(settings: SecureSum, required: Mapping[rc.RoleId, int], clients: int) -> SecureSum:
    """Return settings with which no sum can be unmasked that is smaller than a client's site requires."""
    if clients < (least := max(required.values())):
        raise SecureSumFailed(_explain_requirement(required, clients))
    return settings if settings.plan_graph(clients)[1] >= least else dataclasses.replace(settings, threshold=least)


def _explain_requirement(required: Mapping[rc.RoleId, int], clients: int) -> str:
    least, who = max((count, who) for who, count in required.items())
    return (
        f"The site of {who} requires a secure sum of {least} clients, and {clients} took part at its start. Select "
        f"more clients for a round, or wait for missing ones with min_clients={least} and min_clients_wait_s."
    )


class _Stages:
    """The clients that remain in a sum, with their streams, and the errors of those that have dropped out."""

    def __init__(
        self,
        role: Tolerant,
        params: Tensors,
        round: int,
        clients: dict[rc.RoleId, SecureTraining],
        test_limits: Within | None = None,
    ) -> None:
        self.sums_updates: bool = test_limits is None
        self._test_limits = test_limits
        self._role = role
        self._round = round
        self.params = params
        self.clients = clients
        self.streams: dict[rc.RoleId, ItemStream[Any]] = {}
        self.failures: dict[rc.RoleId, Exception] = {}

    async def run(self, orders: Mapping[str, SecureOrder], accept: Callable[[rc.RoleId, SecureReply], None]) -> None:
        """Send each client its order, if it has one, and pass the replies to `accept`, one at a time."""
        lock, errors = anyio.Lock(), dict[rc.RoleId, Exception]()
        missing = dict.fromkeys(self.clients)

        async def ask(who: rc.RoleId) -> None:
            try:
                reply = await self._receive(who, orders.get(who))
                async with lock:
                    await merging(self._role, self.params, accept, who, reply)
            except Exception as error:
                errors[who] = error
                await self.streams[who].aclose()
            del missing[who]

        with self._role.waiting_for(missing.keys, self._round, "secure sum"):
            async with anyio.create_task_group() as tasks:
                for who in self.clients:
                    tasks.start_soon(ask, who)
        self.failures |= {who: errors[who] for who in self.clients if who in errors}
        self.clients = {who: client for who, client in self.clients.items() if who not in errors}
        errors.clear()  # their frames refer to it

    async def _receive(self, who: rc.RoleId, order: SecureOrder | None) -> SecureReply:
        deadline_s = (self._test_limits or self._role).deadline_s
        with anyio.move_on_after(deadline_s):
            if order is not None:
                await self.clients[who].secure_orders.put(order)
            if (reply := await anext(self.streams[who], None)) is None:
                raise SecureSumFailed(f"{who} ended its part of a secure sum early.")
            return cast(SecureReply, reply)
        channel = "train_securely" if self.sums_updates else "evaluate_securely"
        stage = "Masking takes time for each parameter and neighbour" if order and order.shares else ""
        raise rc.errors.DeadlineExceeded(f"{who}.{channel}", deadline_s or 0, stage)
