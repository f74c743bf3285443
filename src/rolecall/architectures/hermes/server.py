"""The server: merges each pushed model by its validation loss, and allocates the workers' next rounds."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

import rolecall as rc
from rolecall import learn
from rolecall.architectures.base.host import derive_data_seed, merging
from rolecall.architectures.base.server.combining import MergingServer
from rolecall.architectures.base.server.worker import Job, Push
from rolecall.architectures.hermes.allocation import AllocationState, Allocator, WorkerLoad
from rolecall.architectures.hermes.worker import HermesJob, HermesPush
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import InvalidUpdate
from rolecall.learn.model import NO_TENSORS


class HermesState(msgspec.Struct):
    """The allocator's measurements and choices, and the workers that continue from a model of their own.

    `pulled` has the exact model that each worker pulled last, if a codec or a transform needs the difference from it,
    and `pulled_versions` its version. `settings` are the workers' options during the measurements.
    """

    timings: AllocationState = msgspec.field(default_factory=AllocationState)
    workloads: dict[str, WorkerLoad] = {}
    independent: dict[str, bool] = {}
    pulled: dict[str, Tensors] = {}
    pulled_versions: dict[str, int] = {}
    settings: dict[str, str] = {}


def weigh_push(global_loss: float, pushed_loss: float) -> float:
    """Return the weight of a pushed model when it and the global model are weighted by their inverse losses."""
    if not math.isfinite(pushed_loss):
        return 0.0
    if not math.isfinite(global_loss):
        return 1.0
    return 0.5 if global_loss == pushed_loss else global_loss / (global_loss + pushed_loss)


def require_shared_layers(model: object) -> None:
    """Raise `ConfigError` for a model whose loss the server cannot measure."""
    if getattr(model, "has_personal_layers", False) is True:
        problem = "loss_weights needs the server to test the model, but only the workers have its personal layers"
        raise ConfigError("hermes", problem, hint="Give loss_weights=False")


class HermesServer(MergingServer, takes="rounds quorum deadline_s loss_weights allocation fraction"):
    """Merges pushed models, and replies to the pusher alone.

    Each merge is logged with `merged` (the worker), `push_weight` and, with loss weights, `global_loss` and
    `pushed_loss`. Each new workload is logged with `allocated` (the worker) and `target_s`.
    """

    model: learn.Model = rc.element()  # pyright: ignore[reportIncompatibleVariableOverride] - no code assigns it
    validation_data: rc.Fresh[list[learn.Dataset]] = rc.element()
    allocator: Allocator = rc.element(default=Allocator)
    hermes = rc.State(HermesState)
    _validation: Sequence[learn.Dataset] = ()
    receives = "model"

    loss_weights: bool = rc.option(True, "weight the global and the pushed model by their inverse losses, or equally")
    allocation: bool = rc.option(True, "balance the workers' round times")

    async def setup(self) -> None:
        await super().setup()
        if self.loss_weights:
            require_shared_layers(self.model)
            self._validation = await self.validation_data(seed=derive_data_seed(self))
            if not self._validation:
                hint = "Give validation= a fraction above 0 or a dataset, or give loss_weights=False"
                raise ConfigError(self.id, "there are no validation samples to measure losses on", hint=hint)

    def assign(self, worker: rc.RoleId) -> Job:
        lacks_reference = self._needs_reference() and worker not in self.hermes.pulled  # resumed with a codec
        pull = worker not in self.hermes.independent or lacks_reference
        if not self.allocation:
            return HermesJob(pull=pull)
        workload = self.hermes.workloads.get(worker)
        sizes = {} if workload is None else msgspec.structs.asdict(workload)
        return HermesJob(pull=pull, max_shard_size=self.allocator.max_shard_size, **sizes)

    async def on_update(self, worker: rc.RoleId, update: Push, staleness: int) -> None:
        if self.allocation and isinstance(update, HermesPush):
            self._allocate(worker, update)
        if update.values:
            await self._merge(worker, update.values, update.samples)
            self.hermes.independent.pop(worker, None)
            self.hermes.pulled.pop(worker, None)
        else:
            self.hermes.independent[worker] = True

    def on_exclude(self, worker: rc.RoleId) -> None:
        self.hermes.independent.pop(worker, None)
        self.hermes.pulled.pop(worker, None)

    def _choose_reference(self, worker: rc.RoleId, job: Job) -> Tensors | None:
        if job.pull:
            self.hermes.pulled[worker], self.hermes.pulled_versions[worker] = self.params, job.version
        return self.hermes.pulled.get(worker)

    def _validate(self, worker: rc.RoleId, push: Push, pulled: Tensors | None) -> Push | InvalidUpdate:
        found = super()._validate(worker, push, pulled)
        sent = None if pulled is None else self.hermes.pulled_versions.get(worker)
        if isinstance(found, InvalidUpdate) or sent in (None, found.version):
            return found
        text = "after a restart, %s builds on version %d of the model, not %d, so it pulls again instead of pushing"
        self.logger.warning(text, worker, found.version, sent)
        self.hermes.pulled.pop(worker, None)
        return msgspec.structs.replace(found, values=NO_TENSORS)

    @rc.task(resumable=True)
    async def run(self) -> None:
        await super().run()
        if self.state.round and not self.version:
            text = "no gate has opened in %d rounds, so the model is untrained. Give more rounds, or gate=False."
            self.logger.warning(text, self.state.round)

    async def _merge(self, worker: rc.RoleId, pushed: Tensors, samples: int) -> None:
        """Average the two cumulative gradients `(w0 - w) / lr`, which is to average the two models."""
        weight = 0.5
        losses: dict[str, float] = {}
        if self.loss_weights:
            losses["global_loss"] = await self._measure_loss(self.params)
            losses["pushed_loss"] = await self._measure_loss(pushed)
            self._require_weights(**losses)
            weight = weigh_push(**losses)
        if weight and not self.version:  # the initial model has no gradient to average with
            weight = 1.0
        self.log(round=self.state.round + 1, merged=worker, push_weight=weight, **losses)
        if weight:
            mixed = await merging(self, pushed, Tensors.mean, [self.params, pushed], [1 - weight, weight])
            self.progress.optimizer = await self._move_to(mixed, samples, self.progress.optimizer)

    async def _measure_loss(self, params: Tensors) -> float:
        scores = [
            await self.compute(self.model.evaluate, params, part, cost=len(part) / 3) for part in self._validation
        ]
        scores = [score for score in scores if score.labels != 0] or scores
        counts = [score.labels or score.samples for score in scores]
        return sum(score.loss * count for score, count in zip(scores, counts, strict=True)) / sum(counts)

    def _require_weights(self, global_loss: float, pushed_loss: float) -> None:
        if global_loss < 0 or pushed_loss < 0 or not (math.isfinite(global_loss) or math.isfinite(pushed_loss)):
            problem = (
                f"the validation losses are {global_loss} and {pushed_loss}, whose inverses cannot be used as weights"
            )
            hint = "Let the model's test return a finite loss that is not negative, or give loss_weights=False"
            raise ConfigError(self.id, problem, hint=hint)

    def _allocate(self, worker: rc.RoleId, push: HermesPush) -> None:
        if self.hermes.settings.setdefault(worker, push.settings) != push.settings:  # the target would undo the change
            self.hermes.timings, self.hermes.workloads, self.hermes.settings = AllocationState(), {}, {}
        timings, timing = self.hermes.timings, push.timing
        if timing is None or not self.allocator.record(timings, worker, timing, self.clocks):
            return
        chosen = self.allocator.choose(timings, worker, timing, batch_size=push.batch_size, available=push.available)
        if chosen != self.hermes.workloads.get(worker):
            self.hermes.workloads[worker] = chosen
            self.log(round=self.state.round + 1, allocated=worker, target_s=timings.target_s or 0.0)
