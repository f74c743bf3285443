"""Sharding by key: several servers each hold some of the model's tensors, and make the optimizer's steps for them.

Tensors go directly between workers and shards. The coordinator keeps the clocks and tells all shards the same sequence
of additions and steps, so a worker pulls one version from all of them, and a push counts on all of them or on none.
A rule, or a transform on the server, needs whole gradients: they then go to the coordinator, which divides the result.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, ClassVar

import msgspec
from msgspec import structs

import rolecall as rc
from rolecall import learn
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building.architecture import extend_role
from rolecall.architectures.base.host import merging, repeat_round, warn_once
from rolecall.architectures.base.peers.peer import carried
from rolecall.architectures.base.rounds.trees import derive_deadline
from rolecall.architectures.base.server.gradients import GradientMean, GradientServer, make_gradient
from rolecall.architectures.base.server.links import PulledModel, ServerLink
from rolecall.architectures.base.server.worker import Job, Push, PushWorker
from rolecall.architectures.base.tolerance import has_own_hook
from rolecall.architectures.base.training.local import copy_states, restore_states
from rolecall.core.errors import ConfigError, QuorumMissed, RelationshipError, RoleLost, summary_of
from rolecall.core.ids import natural_key
from rolecall.core.tensor_buffers import Spec
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.feedback import regroup_states
from rolecall.learn.codecs.vectors import join_tensors
from rolecall.learn.model import NO_TENSORS, scale_step, scales_with_lr


class ShardState(msgspec.Struct):
    """The optimizer's state for a shard's tensors; `params` says that the model is in the coordinator's state.

    `names` are those of the tensors that `memory` belongs to.
    """

    params: None = None
    memory: Tensors | None = None
    names: list[str] | None = None


class _Reservation(msgspec.Struct):
    """What a shard holds for a busy worker: the tensors that it pulls, and then the part of its push."""

    clock: int
    pulled: PulledModel
    push: Push | None = None


class ParameterShard(ServerLink):
    """Holds some tensors of the model, and their optimizer state.

    It cannot migrate. The run fails without it, unless a failure policy says otherwise; see `ShardCoordinator`.
    """

    model: learn.Differentiable = rc.element()
    state = rc.State(ShardState)
    movable: ClassVar[bool] = False

    def __init__(self) -> None:
        self._tensors = NO_TENSORS
        self._mean = GradientMean()
        self._reserved: dict[rc.RoleId, _Reservation] = {}
        self._is_loaded = False

    async def setup(self) -> None:
        require_shardable(self.model)

    @rc.service
    async def load(self, tensors: Tensors) -> None:
        """Load these tensors, and discard all unfinished jobs."""
        if self.state.memory and self.state.names not in (None, list(tensors)):
            self.logger.warning("it now holds different tensors, so its optimizer state is reset")
            self.state.memory = None
        self.state.names = list(tensors)
        self._is_loaded = True
        self._tensors = tensors
        self._mean = GradientMean()
        self._reserved.clear()

    @rc.service
    async def _replace_tensors(self, tensors: Tensors) -> None:
        self._require_loaded()
        self._tensors = tensors

    @rc.service
    async def read(self) -> Tensors:
        """Return the current tensors."""
        self._require_loaded()
        return self._tensors

    @rc.service
    async def reserve(self, clocks: dict[rc.RoleId, int], version: int) -> None:
        """Keep the current tensors for the jobs that these workers are about to start."""
        self._require_loaded()
        pulled = await self._offer(self._tensors, version)
        self._reserved |= {worker: _Reservation(clock, pulled) for worker, clock in clocks.items()}

    @rc.service
    async def release(self, workers: list[rc.RoleId]) -> None:
        """Discard the jobs of workers that are excluded, or that have pushed to the coordinator."""
        self._require_loaded()
        for worker in workers:
            self._reserved.pop(worker, None)

    @rc.service
    async def pull(self, clock: int) -> PulledModel:
        """Return the tensors for the caller's job; empty if the shard has restarted and is not loaded yet."""
        return self._find_reservation(clock).pulled if self._is_loaded else PulledModel()

    @rc.service
    async def push(self, clock: int, push: Push) -> None:
        """Keep the caller's gradient until `add`; raise `InvalidUpdate` if it cannot be applied."""
        if not self._is_loaded:
            return
        reservation = self._find_reservation(clock)
        reservation.push = await merging(self, self._tensors, self._accept_push, rc.caller(), push, self._tensors)

    @rc.service
    async def add(self, worker: rc.RoleId, weight: float) -> None:
        """Add the gradient of a worker to the running mean."""
        self._require_loaded()
        push = self._reserved.pop(worker).push
        if push is None:
            raise rc.Refused(f"{worker} has pushed nothing to {self.id}.")
        await merging(self, self._tensors, self._mean.add, push.values, push.buffers, weight)

    @rc.service
    async def step(self, lr: float, staleness: int, scale: float = 1.0) -> None:
        """Take an optimizer step along the running mean, at `scale` times the rate."""
        self._require_loaded()
        mean, self._mean = self._mean, GradientMean()
        values, buffers = await merging(self, self._tensors, mean.result)
        gradient = await merging(self, self._tensors, make_gradient, self._tensors, values, buffers, staleness)
        step = partial(_step_part, self.model, self._tensors, gradient, memory=self.state.memory)
        found = await self.compute(scale_step, self.model, step, self._tensors, lr, scale, cost=0)
        self._tensors = found.update.params
        self.state.memory = found.memory

    @rc.service
    async def _step_along(
        self, values: Tensors, buffers: Tensors, lr: float, staleness: int, scale: float = 1.0
    ) -> None:
        self._require_loaded()
        if has_own_hook(type(self), "push", "add"):
            warn_once(self, None, "its override of `push` or `add` is not called: the server needs whole gradients.")
        await merging(self, self._tensors, self._mean.add, values, buffers, 1.0)
        await (self.step(lr, staleness) if scale == 1 else self.step(lr, staleness, scale))

    def _require_loaded(self) -> None:
        if not self._is_loaded:
            raise RoleLost(self.id, "it has been restarted, and has no tensors", "none")

    def _find_reservation(self, clock: int) -> _Reservation:
        reservation = self._reserved.get(rc.caller())
        if reservation is None or reservation.clock != clock:
            raise rc.Refused(f"job {clock} of {rc.caller()} has been cancelled.")
        return reservation


class _ShardsChanged(Exception):
    """Raised between two rounds when a shard has left or joined."""


class ShardCoordinator(rc.Extension, GradientServer):
    """Extends a `GradientServer`: the shards apply the gradients, and it collects the model after each round.

    When a shard is lost, returns or joins, the model of the last round is redistributed among the live shards, and the
    round restarts. A shard keeps its optimizer state only if it gets the same tensors as before.
    """

    shards: rc.Group[ParameterShard] = rc.many()
    _is_in_round = False
    _shared: Tensors
    """The model that the shards were last given or read for."""
    _has_stepped = False
    """Whether they have made a step since."""

    async def _prepare(self) -> None:
        await super()._prepare()
        self._released: list[rc.RoleId] = []
        if has_own_hook(type(self), "set_model"):
            text = "the steps of shards bypass its override of `set_model`. Use `finish_round` instead."
            warn_once(self, None, text)
        if self.stepping.memory:
            self.logger.warning("shards now make the steps, so the optimizer state is reset")
            self.stepping.memory = None
        # A shard that is lost must fail the calls, not just leave the group.
        self._all_shards = self.shards.within(quorum=1.0, deadline_s=derive_deadline(self.deadline_s, [1]))
        if not self._all_shards:
            raise RelationshipError(self.id, "shards", "has no member left", hint='Give them on_failure="rerun"')
        self._names = names = assign_keys(self.params.spec, self._all_shards.ids)
        if len(names) > len(self.params):
            text = "only %d of the %d shards get a tensor, since tensors are not split. Lower shards."
            self.logger.warning(text, len(self.params), len(names))
        parts = await merging(self, self.params, split_tensors, self.params, names)
        await self._all_shards.call_each(lambda shard: ParameterShard.load.bind(parts[shard]))
        self._shared, self._has_stepped = self.params, False

    @rc.task(resumable=True)
    async def run(self) -> None:
        self._before_round = copy_states(self, "progress", "transform_state")
        while True:
            try:
                return await super().run()
            except _ShardsChanged:
                why = "the shards have changed"
            except QuorumMissed as missed:
                lost = self._list_lost_shards(missed.failures)
                if not lost and self.shards.ids == self._all_shards.ids:  # the workers may have noticed a loss first
                    asked = await self._all_shards.within(quorum=0).call(ParameterShard.release, [])
                    if not (lost := self._list_lost_shards(asked.failures)):
                        raise
                why = summary_of(lost[0]) if lost else "the shards have changed"
                restore_states(self, self._before_round)  # also forgets the jobs that failed because of the shard
            self.logger.warning("round %d starts again from the last model: %s", self.state.round + 1, why)
            if self._is_in_round:
                self._is_in_round = False
                repeat_round(self, "run")

    def _list_lost_shards(self, failures: Mapping[Any, BaseException]) -> list[RoleLost]:
        return [error for who, error in failures.items() if who in self._all_shards and isinstance(error, RoleLost)]

    async def _run_round(self, round: int, params: Tensors) -> Tensors:
        self._is_in_round = True
        try:
            params = await super()._run_round(round, params)
        except QuorumMissed:
            self.state.params = params  # an override has changed it, and will again if the round is repeated
            raise
        self._is_in_round = False
        return params

    async def round(self, round: int, params: Tensors) -> Tensors:
        if self.shards.ids != self._all_shards.ids:
            raise _ShardsChanged
        params = await super().round(round, params)
        self._before_round = copy_states(self, "progress", "transform_state")
        return params

    def fault(self, sent: Push, like: Tensors) -> str | None:
        return super().fault(sent, like) if self._needs_whole_gradients() else None  # else the shards have checked it

    def on_exclude(self, worker: rc.RoleId) -> None:
        super().on_exclude(worker)
        self._released.append(worker)

    async def after_job(self) -> None:
        if released := self._released:
            self._released = []
            await self._all_shards.call(ParameterShard.release, released)
        await super().after_job()

    async def finish_round(self) -> None:
        await super().finish_round()
        await self._collect_model()  # an override may not have called the base class

    def set_model(self, params: Tensors, *args: Any, **kwargs: Any) -> None:
        super().set_model(params, *args, **kwargs)
        if self._has_stepped:  # also for the very model that the shards have started from, as in a rollback
            self._warn_of_outdated_model()

    def _warn_of_outdated_model(self) -> None:
        text = "with shards, `params` lacks the latest steps, so your change is added as a difference. %s."
        warn_once(self, None, text, "Change the model in `on_update`, `after_job` or `finish_round`")

    async def _collect_model(self) -> None:
        if self._has_stepped:
            parts = await self._all_shards.call(ParameterShard.read)
            current = await merging(self, self.params, join_tensors, parts.values(), self.params.spec)
            if is_changed := self.params is not self._shared:
                self._warn_of_outdated_model()
            # Not in a thread: a background task could change the model meanwhile.
            self.state.params = carried(current, self._shared, self.params) if is_changed else current
            self._shared, self._has_stepped = current, False

    async def _share_changes(self) -> None:
        """Give the shards a model that an override has changed."""
        if self.params is self._shared:
            return
        await self._collect_model()
        self._shared = self.params
        parts = await merging(self, self.params, split_tensors, self.params, self._names)
        await self._all_shards.call_each(lambda shard: ParameterShard._replace_tensors.bind(parts[shard]))  # pyright: ignore[reportPrivateUsage]

    async def _send_jobs(self, jobs: dict[rc.RoleId, Job]) -> None:
        whole = self._needs_whole_gradients()
        await super()._send_jobs({who: structs.replace(job, bypasses_shards=whole) for who, job in jobs.items()})
        if has_own_hook(type(self), "on_update", "after_job"):  # they may read or change the model
            await self._collect_model()

    async def _prepare_assignment(self) -> None:
        await super()._prepare_assignment()
        if has_own_hook(type(self), "on_update", "after_job"):  # most overrides of `assign` alone read no model
            await self._collect_model()

    async def _offer_model(self, jobs: Mapping[rc.RoleId, Job]) -> None:
        await self._share_changes()
        clocks = {worker: self.clocks[worker] for worker in jobs}
        await self._all_shards.call(ParameterShard.reserve, clocks, self.version)

    async def _add_gradient(self, worker: rc.RoleId, update: Push) -> None:
        if self._needs_whole_gradients():
            self._released.append(worker)
            return await super()._add_gradient(worker, update)
        await self._all_shards.call(ParameterShard.add, worker, self.weigh(update))

    async def _step(self, lr: float, staleness: int, scale: float) -> None:
        await self._share_changes()
        self._has_stepped = True
        if self._needs_whole_gradients():
            return await super()._step(lr, staleness, scale)
        await self._all_shards.call(ParameterShard.step, *await self._list_step_arguments(lr, staleness, scale))
        self.progress.version += 1

    async def _list_step_arguments(self, lr: float, staleness: int, scale: float) -> Any:
        # An override may not take `scale`.
        is_plain = scale == 1 or await self.compute(scales_with_lr, self.model, cost=0)
        return (lr * scale, staleness) if is_plain else (lr, staleness, scale)

    async def _apply_gradient(self, values: Tensors, buffers: Tensors, lr: float, staleness: int, scale: float) -> None:
        parts = await merging(self, values, split_tensors, values, self._names)
        statistics, step = split_tensors(buffers, self._names), ParameterShard._step_along  # pyright: ignore[reportPrivateUsage]
        arguments = await self._list_step_arguments(lr, staleness, scale)
        await self._all_shards.call_each(lambda shard: step.bind(parts[shard], statistics[shard], *arguments))
        self.progress.version += 1


class ShardClient(rc.Extension, PushWorker):
    """Extends a `PushWorker`: pulls from the shards and pushes to them; the coordinator gets no tensors."""

    shards: rc.Group[ParameterShard] = rc.many()
    _spec: Spec | None = None

    async def _pull(self, pulled: PulledModel | None, job: Job) -> Tensors:
        if self._spec is None:
            self._spec = (await self.compute(self.model.parameters, cost=0)).spec
        shards = self.shards
        # The coordinator may already do without a shard whose loss this worker notices only now.
        replies = await shards.within(quorum=1).call(ParameterShard.pull, job.clock)
        parts = {shard: await self._accept_model(reply) for shard, reply in replies.items()}
        if replies.failures and sum(map(len, parts.values())) < len(self._spec):
            raise QuorumMissed(f"{self.id}: shards.pull", len(shards), len(replies), replies.failures)
        self._names = {shard: list(part) for shard, part in parts.items()}
        largest = max(parts.values(), key=lambda part: part.nbytes)
        return await merging(self, largest, join_tensors, parts.values(), self._spec)

    async def _send(self, push: Push, job: Job, start: Tensors) -> Push:
        if self.upload_codec is not None:
            await self._regroup_codec_states(start, {"server": list(start)} if job.bypasses_shards else self._names)
        if job.bypasses_shards:
            return await super()._send(push, job, start)
        gradient = push.values.of_spec(start.spec, "the gradient")
        values = await merging(self, gradient, split_tensors, gradient, self._names)
        buffers = split_tensors(push.buffers, self._names)
        parts: dict[rc.RoleId, Push] = {}
        for shard in values:
            part = Push(values=values[shard], buffers=buffers[shard], samples=push.samples)
            parts[shard] = await self._encode_push(part, job, shard)
        await self.shards.only(parts).call_each(lambda shard: ParameterShard.push.bind(job.clock, parts[shard]))
        return structs.replace(push, values=NO_TENSORS, buffers=NO_TENSORS)

    async def _regroup_codec_states(self, model: Tensors, receivers: Mapping[Any, list[str]]) -> None:
        """Keep the codec's states with their tensors, which may have other receivers than in the last job."""
        kept, names = self.training, {str(who): own for who, own in receivers.items() if own}
        if kept.codecs and kept.codec_tensors != names:
            before = kept.codec_tensors or _infer_parts(model, kept.codecs)
            kept.codecs, is_lossless = await merging(self, model, regroup_states, kept.codecs, model, before, names)
            if not is_lossless:
                text = "the shards now divide the model differently, so its upload codec loses all state but residuals"
                warn_once(self, None, text)
        kept.codec_tensors = names


def _infer_parts(model: Tensors, receivers: Iterable[str]) -> dict[str, list[str]]:
    """Return the tensors of each receiver in a checkpoint without them: of a run without shards, or of release 0.3."""
    shards = sorted((rc.RoleId(who) for who in receivers if who != "server"), key=natural_key)
    divided = assign_keys(model.spec, shards) if shards else {}
    return {"server": list(model)} | {str(who): names for who, names in divided.items()}


def assign_keys(spec: Spec, shards: Iterable[rc.RoleId]) -> dict[rc.RoleId, list[str]]:
    """Return the names of each shard's tensors: the largest first, each to the shard that has the fewest values."""
    names: dict[rc.RoleId, list[str]] = {shard: [] for shard in shards}
    sizes = dict.fromkeys(names, 0)
    for entry in sorted(spec, key=lambda entry: -entry.size):
        emptiest = min(sizes, key=sizes.__getitem__)
        names[emptiest].append(entry.name)
        sizes[emptiest] += entry.size
    return names


def split_tensors(tensors: Tensors, names: Mapping[rc.RoleId, Iterable[str]]) -> dict[rc.RoleId, Tensors]:
    """Return the tensors of each shard."""
    return {shard: tensors.select({name: name for name in own}) for shard, own in names.items()}


def _step_part(model: Any, part: Tensors, gradient: learn.Gradient, lr: float, memory: Tensors | None) -> learn.Trained:
    """Step some tensors of a model; one that cannot do that steps all, the others along a gradient of zero."""
    step = getattr(model, "apply_gradient_to_part", None)
    found: learn.Trained | None = None if step is None else step(part, gradient, lr=lr, memory=memory)
    if found is not None:
        return found
    whole: Tensors = model.parameters().replace(part)
    buffers = gradient.buffers and whole.only("statistics", "counter").replace(gradient.buffers)
    padded = structs.replace(gradient, values=(whole * 0).replace(gradient.values), buffers=buffers)
    found = learn.apply_gradient(model, whole, padded, lr=lr, memory=memory)
    moved = found.update.params.select({name: name for name in part})
    return structs.replace(found, update=structs.replace(found.update, params=moved))


def require_shardable(model: object) -> None:
    """Raise `ConfigError` for a model whose steps need the whole gradient."""
    if isinstance(getattr(model, "clip_norm", None), int | float):  # of a class, it is a property
        problem = "the model's clip_norm needs the norm of the whole gradient, and a shard has only a part"
        raise ConfigError("shards", problem, hint="Remove shards= or clip_norm=")


def with_shards(app: rc.App, shards: int, clients: str = "client*") -> rc.App:
    """Return the application of `parameter_server_app` with the nodes `shard1`, `shard2`... as its servers."""
    nodes, model = f"shard[1-{shards}]", app.roles["server"]["coordinator"].elements["model"]
    roles: dict[str, dict[str, rc.RoleSpec]] = {}
    for key, specs in app.roles.items():
        added = ShardCoordinator if key == "server" else ShardClient
        roles[key] = {name: extend_role(spec, added) for name, spec in specs.items()}
    roles[nodes] = {"shard": rc.RoleSpec(ParameterShard, elements={"model": model})}
    to_shards = {"shards": "shard*/shard"}
    relationships = {**app.relationships, "server": {**app.relationships["server"], **to_shards}, clients: to_shards}
    return with_fields(app, nodes={**app.nodes, nodes: app.nodes["server"]}, roles=roles, relationships=relationships)
