"""The worker of a parameter server, and the messages between the two."""

from __future__ import annotations

from typing import ClassVar, Literal, TypeAlias, cast, get_args

import anyio
import msgspec
from msgspec import structs

import rolecall as rc
from rolecall import learn
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.parameters import require_kept_optimizer
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.architectures.base.encoding import EXACT, encode_trained, require_model_codec
from rolecall.architectures.base.host import is_newcomer, merging, warn_of_lost_state, warn_once
from rolecall.architectures.base.server.links import PulledModel, ServerLink
from rolecall.architectures.base.server.links import Push as Push
from rolecall.architectures.base.tolerance import has_own_hook
from rolecall.architectures.base.training.local import (
    compute_gradient,
    copy_states,
    may_keep_memory,
    require_objectives_used,
    restore_states,
    train_locally,
)
from rolecall.architectures.base.training.model_needs import GRADIENTS, ModelNeed, list_training_needs
from rolecall.architectures.base.training.trainers import LocalTester, Worker
from rolecall.architectures.base.transforming import has_transforms, transform_change
from rolecall.core import notices
from rolecall.core.tensors import Tensors
from rolecall.learn.metrics import unwrap_numbers
from rolecall.learn.model import resolve_batch_size
from rolecall.learn.transforms import Stage

Pushed: TypeAlias = Literal["gradient", "model", "change"]


class Job(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One unit of work for a worker. Subclasses can add fields, and keep their type when they are sent.

    Attributes:
        pull: whether the server's model is sent with the job. If not, the worker starts from `training.local`, and an
            upload codec rounds the whole model instead of its change, which can lose small updates.
        epochs, local_steps, batch_size: override the worker's own settings for this job.
        is_probe: the server discards the result, so the worker's optimizer, personal layers, transforms and codec
            forget the job.
        round: the server's round, counted from 1. The server sets this and the following fields.
        clock: the number of the worker's earlier jobs; it selects the batches.
        version: the version of the server's model.
        bypasses_shards: the gradient goes to the coordinator, whose rule or transforms need all of it.
    """

    pull: bool = True
    epochs: int | None = None
    local_steps: int | None = None
    batch_size: int | None = None
    round: int = 1
    clock: int = 0
    version: int = 0
    is_probe: bool = False
    bypasses_shards: bool = False


class PushWorkerState(msgspec.Struct):
    """What a worker keeps between jobs; `params` says that none of it is the model of the run.

    `memory` has the optimizer's state and the personal layers. `local` is for subclasses that keep their own model.
    `codecs` has the state of the upload codec for each receiver, and with shards, `codec_tensors` the tensors of each.
    """

    params: None = None
    memory: Tensors | None = None
    local: Tensors | None = None
    version: int = 0
    codecs: dict[str, Tensors] = {}
    codec_tensors: dict[str, list[str]] = {}


class PushWorker(Worker, LocalTester, ServerLink):
    """Receives the model of a `ParameterServer`, trains, and pushes the result; subclasses override `compute_push`.

    It `pushes` the "gradient" of one batch, the "model" after training, or its "change" from the pulled one. A subclass
    that pushes models must set this option, because the upload codec depends on it.
    """

    model: learn.Model = rc.element()  # pyright: ignore[reportIncompatibleVariableOverride] - no code assigns it
    training = rc.State(PushWorkerState)
    activate_on_call: ClassVar[bool] = True
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_client",)
    _mirrored_options = ("lr",)  # if the server has one

    pushes: Pushed = rc.option("gradient", "what a job returns", choices=get_args(Pushed))
    epochs: int = options.EPOCHS
    local_steps: int | None = options.LOCAL_STEPS
    batch_size: int = options.BATCH_SIZE
    lr: learn.LearningRate = options.LR
    mu: float = options.MU
    keep_optimizer: bool = options.KEEP_OPTIMIZER

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.local_steps is not None and self.epochs != 1:
            reason = f"local_steps={self.local_steps} overrides it"
            warn_of_no_effect(self, f"epochs={self.epochs}", reason, "Give only one of them")

    def _list_model_needs(self) -> list[ModelNeed]:
        return [GRADIENTS] if self.pushes == "gradient" else list_training_needs(self.local_steps, self.mu)

    @rc.task
    async def work(self, pulled: PulledModel | None, job: Job) -> Push:
        """Run a job, starting from the server's model if it was sent, and otherwise from the worker's own."""
        params = await self._pull(pulled, job) if job.pull else self.training.local
        if params is None:
            if job.clock and is_newcomer(self):  # the server may have missed a short absence
                why = "it has restarted or joined without its model, and its job has pull=False"
                raise rc.errors.RoleLost(self.id, why, "none")
            cure = "Give its first job pull=True, and assign self.training.local in `compute_push`"
            raise rc.Refused(f"{self.id} has no model of its own yet. {cure}.")
        if job.pull:
            self.training.version = job.version
        began_s = anyio.current_time()
        before = copy_states(self, "training", "transform_state", "objective_state") if job.is_probe else {}
        try:
            with self.busy():
                push = unwrap_numbers(await self.compute_push(params, job))
            require_objectives_used(self)
            push = structs.replace(push, seconds=anyio.current_time() - began_s, version=self.training.version)
            return await self._send(await self._transform_push(push, job, params), job, params)
        finally:
            restore_states(self, before)

    async def compute_push(self, params: Tensors, job: Job) -> Push:
        """Return the result of a job that starts from `params`."""
        lengths = {job.epochs, job.local_steps}
        if 0 in lengths or (self.pushes == "gradient" and lengths - {None, 1}):
            reason = "to skip a worker, use `may_start` instead of 0" if 0 in lengths else "it pushes one gradient"
            warn_once(self, None, "`epochs` and `local_steps` of its job have no effect: %s.", reason)
        if self.pushes == "gradient":
            given = {"epochs": self.epochs != 1, "local_steps": self.local_steps not in (None, 1), "mu": self.mu}
            name = next(filter(given.get, given), None)
            if name and not has_own_hook(type(self), "compute_push", "compute_gradient"):
                notices.warn_once(f"{name}= has no effect, since the workers push gradients. Use fedbuff.")
            began_s = anyio.current_time()
            gradient = await self.compute_gradient(params, job, job.clock)
            await self.report(job.round, gradient.samples, gradient.loss, began_s)
            return Push(values=gradient.values, buffers=gradient.buffers, samples=gradient.samples, loss=gradient.loss)
        update = await self.train_model(params, job)
        push = Push(values=update.params, samples=update.samples, loss=update.loss, metrics=update.metrics)
        return push if self.pushes == "model" else await merging(self, params, _subtract, push, params)

    async def compute_gradient(self, params: Tensors, job: Job, batch: int) -> learn.Gradient:
        """Return the gradient of the batch with this index; the caller reports the samples."""
        model, size, lr = cast(learn.Differentiable, self.model), self._batch_size(job), learn.lr_at(self.lr, job.round)
        return await compute_gradient(
            self, model, params, self.data, step=batch, batch_size=size, lr=lr, round=job.round
        )

    async def train_model(self, params: Tensors, job: Job, data: learn.Dataset | None = None) -> learn.Update:
        """Train for the job's steps or epochs, on `data` or else the local data, and report the samples."""
        if self.keep_optimizer:
            require_kept_optimizer(self.model)
        began_s = anyio.current_time()
        data = self.data if data is None else data
        steps = job.local_steps or (None if job.epochs else self.local_steps)
        found = await train_locally(
            self,
            self.model,
            params,
            data,
            epochs=job.epochs or self.epochs,
            steps=range(job.clock * steps, (job.clock + 1) * steps) if steps else None,
            batch_size=self._batch_size(job),
            lr=learn.lr_at(self.lr, job.round),
            mu=self.mu,
            seed=self.seed("batches") if steps else self.seed("fit", job.clock + 1),
            round=job.round,
            keep_optimizer=self.keep_optimizer,
            memory=self.training.memory,
        )
        if await may_keep_memory(self, found, job.round):
            self.training.memory = found.memory or None
        update = found.update
        await self.report(job.round, found.samples_read, update.loss, began_s, update.metrics)
        return structs.replace(update, samples=len(data)) if steps else update  # its weight in a mean, as with epochs

    def personal(self, params: Tensors) -> Tensors:
        return learn.personal(params, self.training.memory)

    async def _pull(self, pulled: PulledModel | None, job: Job) -> Tensors | None:
        """Return the server's model."""
        return None if pulled is None else await self._accept_model(pulled)

    async def _transform_push(self, push: Push, job: Job, start: Tensors) -> Push:
        """Return a push after the transforms, and with the parts of the model, which they and a codec need."""
        is_encoded = self._encodes_model_pushes if self.pushes == "model" else self.upload_codec is not None
        if not push.values or not (is_encoded or has_transforms(self, "on_client")):
            return push
        values = await transform_change(
            self,
            "on_client",
            push.values.of_spec(start.spec, "the pushed tensors"),
            (self._choose_reference(job, start) or start) if self.pushes == "model" else None,
            round=job.round,
            samples=push.samples,
            is_gradient=self.pushes == "gradient",
            step=job.clock,
        )
        return structs.replace(push, values=values)

    async def _send(self, push: Push, job: Job, start: Tensors) -> Push:
        """Return the push of a job that began at `start` as it is sent to the server."""
        reference = self._choose_reference(job, start) if self.pushes == "model" else None
        if push.values and self.pushes == "model" and reference is None:
            problem = "encodes changes, and this job did not start from the server's model"
            require_model_codec(self.upload_codec, "upload", problem)
        return await self._encode_push(push, job, "server", reference)

    def _choose_reference(self, job: Job, start: Tensors) -> Tensors | None:
        """Return the model whose difference from the pushed one is encoded; the server must know it too."""
        return start if job.pull else None

    async def _encode_push(self, push: Push, job: Job, to: str, pulled: Tensors | None = None) -> Push:
        if not push.values or (self.upload_codec is None and (pulled is None or not self._encodes_model_pushes)):
            return push
        states, rng = self.training.codecs, self.rng(f"upload {to}", job.clock)
        encoded, state = await merging(
            self, push.values, encode_trained, self._upload, push.values, pulled, states.get(to), rng
        )
        if state is not None:
            states[to] = state
            warn_of_lost_state(self, state)
        return structs.replace(push, values=push.values.only(*EXACT), encoded=encoded, is_relative=pulled is not None)

    def _batch_size(self, job: Job) -> int:
        return resolve_batch_size(self.data, job.batch_size or self.batch_size)


def _subtract(push: Push, pulled: Tensors) -> Push:
    """Turn the push of a model into that of its change, which is zero for all that is not trained."""
    model = push.values.of_spec(pulled.spec, "the trained model")
    buffers = model.only("statistics", "counter")
    return structs.replace(push, values=model - pulled.replace(buffers), buffers=buffers)
