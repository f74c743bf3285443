"""Trainers: of models, of gradients, and by a plan."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import ClassVar, Literal

import anyio
import msgspec

import rolecall as rc
from rolecall import learn
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.parameters import require_kept_optimizer
from rolecall.architectures.base.host import merging, require_callable, warn_of_lost_state
from rolecall.architectures.base.training.local import compute_gradient, count_samples, may_keep_memory, train_locally
from rolecall.architectures.base.training.model_needs import GRADIENTS, ModelNeed, list_training_needs
from rolecall.architectures.base.training.releasing import ReleasingClient
from rolecall.core.caching import cache_in_class
from rolecall.core.notices import warn_once
from rolecall.core.options import added_later, constructor_options, declared_options
from rolecall.core.randomness import is_packaged
from rolecall.core.tensors import Tensors
from rolecall.learn.metrics import numbers, unwrap_numbers
from rolecall.learn.model import computation, resolve_batch_size
from rolecall.learn.transforms import Stage


class TrainingReport(msgspec.Struct, frozen=True):
    """One training job: its round, the number of samples, their mean loss, and its duration on the role's clock.

    The loss is None if it was not measured.
    """

    round: int
    samples: int
    loss: float | None
    seconds: float
    layer: int = 0


class WorkerStatus(msgspec.Struct, frozen=True):
    """A worker's status: how many jobs it has completed, and how long the current one has been running."""

    done: int = 0
    working_s: float | None = None


class Worker(rc.Role):
    """Base class of roles that train: they report their work and whether they are busy.

    An application continues when a worker is lost; roles that call it get the error.
    """

    on_failure: ClassVar[Literal["fail", "continue", "resign", "rerun", "reassign"]] = "continue"
    trained = rc.Topic(TrainingReport)
    layer = 0
    _done = 0
    _since: float | None = None
    _subclasses_share_needs: ClassVar[bool] = False
    """Whether users' subclasses are checked too. Most can replace the training, and then need other methods."""

    def _list_model_needs(self) -> list[ModelNeed]:
        """Return what the role needs of its element `model` with its present options, beyond the element's type."""
        return []

    def _check_elements(self) -> None:
        if not self._subclasses_share_needs and _has_custom_code(self.__class__):
            return
        for need in self._list_model_needs():
            model = getattr(self, "model", None)
            if not need.is_met(model):
                raise rc.errors.ElementError(self.id, "model", f"{type(model).__name__} {need.problem}", hint=need.hint)
            if need.uses_gradients and (require_gradients := getattr(model, "require_gradients", None)):
                require_gradients()

    @rc.service(concurrent=True)
    async def pulse(self) -> WorkerStatus:
        """Return the worker's status immediately, even while it is busy."""
        since = self._since
        return WorkerStatus(self._done, None if since is None else anyio.current_time() - since)

    @contextmanager
    def busy(self) -> Generator[None]:
        """Mark the worker as busy for `pulse`, and count the job when it completes."""
        self._since = anyio.current_time()
        try:
            yield
            self._done += 1
        finally:
            self._since = None

    async def report(
        self, round: int, samples: int, loss: float | None, began_s: float, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Log the samples as the metric `trained`, and publish a report to the topic of that name.

        The role also logs this client's own loss and metrics, as `train_loss` and so on.
        """
        measured = {**(metrics or {}), **({} if loss is None else {"loss": loss})}
        self.log(**{f"train_{name}": value for name, value in measured.items()}, round=round, trained=samples)
        seconds = anyio.current_time() - began_s
        await self.trained.emit(TrainingReport(round, samples, loss, seconds, self.layer))


@cache_in_class  # thousands of clients have one class
def _has_custom_code(role_class: type) -> bool:
    return not all(is_packaged(base) or base.__module__ in ("abc", "typing") for base in role_class.__mro__)


class Learner(Worker, ReleasingClient):
    """Base class of roles that train a model and return an update: trainers, and aggregators with learners below."""

    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_client",)

    @rc.task
    @abstractmethod
    async def train(self, params: Tensors, round: int) -> learn.Update: ...


class LocalTester(rc.Role):
    """Tests models on the part of the local data that is held out of training; see `rolecall.learn.hold_out`."""

    model: learn.Scorable = rc.element()
    data: learn.Dataset = rc.element()

    @rc.service(concurrent=True)
    async def has_held_out(self) -> bool:
        """Return whether a part of the local data is held out."""
        return getattr(self.data, "held_out", None) is not None

    @rc.service
    async def evaluate(self, params: Tensors, round: int) -> learn.Score:
        """Test the model of a round, with the client's personal layers, on the held-out data, and log the score.

        Raises `ElementError` if no data is held out.
        """
        held_out: learn.Dataset | None = getattr(self.data, "held_out", None)
        if held_out is None:
            hint = "Add `initialize: rolecall.learn:hold_out` to the element, which holds out a fifth"
            raise rc.errors.ElementError(self.id, "data", "no part of it is held out to test a model on", hint=hint)
        if not len(held_out):  # of a single sample
            return learn.Score(accuracy=0.0, loss=0.0, samples=0)
        is_personal = getattr(self, "has_personal_model", False) or getattr(self.model, "has_personal_layers", False)
        warn_of_lost_state(self, is_personal)
        evaluate = computation(self.model.evaluate, self.model, held_out)
        score = await self.compute(evaluate, self.personal(params), held_out, cost=len(held_out) / 3)
        self.log(**{f"client_{name}": value for name, value in numbers(score).items()}, round=round)
        return score

    def personal(self, params: Tensors) -> Tensors:
        """Return the model of this client: `params` with its personal layers, if it has any."""
        return params


class TrainerState(msgspec.Struct):
    """What the training of a client remembers of its earlier rounds; `params` says that it is no model."""

    params: None = None
    memory: Tensors | None = None


class Trainer(Learner, LocalTester):
    """Trains a model on the local data; `epochs`, `batch_size` and `lr` apply unless a call overrides them.

    With `local_steps`, each round continues one endless sequence of batches. The optimizer is reset in each round,
    unless `keep_optimizer` is set.
    """

    model: learn.Model = rc.element()  # pyright: ignore[reportIncompatibleVariableOverride] - no code assigns it
    training = rc.State(TrainerState)
    activate_on_call: ClassVar[bool] = True
    mu = 0.0
    control: Tensors | None = None
    own_objective: learn.Objective | Sequence[learn.Objective] | None = None
    """An objective of this client alone, which applies after those of `objective=`. Assign it before each training."""
    _phase_objective: learn.Objective | None = None
    """An objective of the algorithm that applies after the user's."""
    round = 1
    """The current round."""
    steps_made: int | None = None
    """The number of steps in the last training call, or None if the model does not count them."""
    _layer_steps: Mapping[str, int] = {}
    _samples_read: int | None = None
    _extra_samples = 0
    """The samples of this round that have trained a model which stays on the client."""
    _given_local_steps: int | None = None
    _may_apply_steps = False
    """Whether a user's class declares `local_steps`; its own `fitted` then needs a new seed in each round."""

    epochs: int = options.EPOCHS
    batch_size: int = options.BATCH_SIZE
    lr: learn.LearningRate = options.LR
    keep_optimizer: bool = options.KEEP_OPTIMIZER
    local_steps: int | None = added_later(options.LOCAL_STEPS)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require_one_length(self.epochs)
        if self._given_local_steps is not None:
            declared = declared_options(type(self)).get("local_steps")
            self._may_apply_steps = declared is not None and not is_packaged(declared.owner)

    def _list_model_needs(self) -> list[ModelNeed]:
        return list_training_needs(self._given_local_steps, self.mu)

    def _require_one_length(self, epochs: int) -> None:
        if self._given_local_steps is not None and epochs != 1:
            problem = f"local_steps={self._given_local_steps} overrides epochs={epochs}"
            raise rc.errors.ConfigError(type(self).__name__, problem, hint="Give only one of them")

    @rc.task
    async def train(self, params: Tensors, round: int) -> learn.Update:
        lr = learn.lr_at(self.lr, round)
        return await self.train_as(params, round, learn.PlanStep(self.epochs, self.batch_size, lr))

    @rc.task
    async def train_as(self, params: Tensors, round: int, step: learn.PlanStep) -> learn.Update:
        """Train with the settings of `step`."""
        began_s, samples = anyio.current_time(), step.epochs * len(self.data)
        with self.busy():
            self.round, self._samples_read, self._extra_samples = round, None, 0
            is_new = self._given_local_steps is None or self._may_apply_steps
            seed = self.seed("fit", round) if is_new else self.seed("batches")
            update = unwrap_numbers(await self.fitted(params, self._complete_step(step), seed=seed))
        if self._given_local_steps is not None and self._samples_read is None:
            self._require_own_local_steps()
        samples = samples if self._samples_read is None else self._samples_read  # type: ignore[redundant-expr]
        await self.report(round, samples + self._extra_samples, update.loss, began_s, update.metrics)
        return update

    @rc.task
    async def _train_configured(self, params: Tensors, round: int, step: learn.PlanStep) -> learn.Update:
        """Train with the step of a configurator, and warn of what that replaces."""
        require_callable(self, "train_as")
        if (owner := next(base for base in type(self).__mro__ if "train" in vars(base))) is not Trainer:
            warn_once(f"PerClientSettings calls `train_as`, so `train` of {owner.__name__} has no effect.")
        for name, own in ("batch_size", self.batch_size), ("lr", learn.lr_at(self.lr, round)):
            if name not in step.inherits and own != getattr(step, name) == getattr(learn.PlanStep(), name):
                problem = f"The configurator's {name}={getattr(step, name)} replaces the trainer's"
                warn_once(f"{problem}. If it is only PlanStep's default, give the step inherits=({name!r},).")
        return await self.train_as(params, round, step)

    def _require_own_local_steps(self) -> None:
        if constructor_options(type(self)).get("local_steps") == constructor_options(Trainer)["local_steps"]:
            hint = "Call super().fitted(), or declare the option local_steps in the class and apply it"
            raise rc.errors.ConfigError("local_steps", f"{self.id} overrides `fitted`, which bypasses it", hint=hint)

    def _complete_step(self, step: learn.PlanStep) -> learn.PlanStep:
        """Return the step with the settings that it leaves to the trainer or to a `DataLoader`."""
        batch_size = self.batch_size if "batch_size" in step.inherits else step.batch_size
        lr = learn.lr_at(self.lr, self.round) if "lr" in step.inherits else step.lr
        return msgspec.structs.replace(step, batch_size=resolve_batch_size(self.data, batch_size), lr=lr, inherits=())

    def personal(self, params: Tensors) -> Tensors:
        return learn.personal(params, self.training.memory)

    async def fitted(self, params: Tensors, step: learn.PlanStep, seed: int) -> learn.Update:
        """Train once, in a worker thread. Variants override this method."""
        if self.keep_optimizer:
            require_kept_optimizer(self.model)
        found = await self._train_model(self.model, params, step, seed, self.training.memory)
        if await may_keep_memory(self, found, self.round):
            self.training.memory = found.memory or None
        return found.update

    async def _train_model(
        self, model: learn.Model, params: Tensors, step: learn.PlanStep, seed: int, memory: Tensors | None
    ) -> learn.Trained:
        self._require_one_length(step.epochs)
        count = self._given_local_steps
        if self._may_apply_steps and seed == self.seed("fit", self.round):
            seed = self.seed("batches")
        found = await train_locally(
            self,
            model,
            params,
            self.data,
            epochs=step.epochs,
            steps=None if count is None else range((self.round - 1) * count, self.round * count),
            batch_size=resolve_batch_size(self.data, step.batch_size),
            lr=step.lr,
            mu=self.mu,
            seed=seed,
            round=self.round,
            keep_optimizer=self.keep_optimizer,
            memory=memory,
            control=self.control,
            also=self._phase_objective,
        )
        self.steps_made, self._layer_steps = found.steps, found.layer_steps
        self._samples_read = (self._samples_read or 0) + found.samples_read
        if count is None:
            return found
        update = msgspec.structs.replace(found.update, samples=len(self.data))  # its weight in a mean, as with epochs
        return msgspec.structs.replace(found, update=update)


# ----------------------------------------------------------------------------------------------------------- gradients


class GradientTrainer(Worker, ReleasingClient):
    """Computes the gradient of one batch of local data per round; the batches of an epoch do not overlap.

    Args:
        batch_size: the number of samples per batch; None for all.
        lr: the learning rate of the role that applies the gradients, for models with a custom training function.
    """

    model: learn.Differentiable = rc.element()
    data: learn.Dataset = rc.element()
    computed = rc.Topic(learn.Gradient)
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_client",)
    activate_on_call: ClassVar[bool] = True
    _mirrored_options = ("lr",)

    batch_size: int | None = options.BATCH_SIZE
    lr: learn.LearningRate = options.LR

    def _list_model_needs(self) -> list[ModelNeed]:
        return [GRADIENTS]

    @rc.task
    async def gradient(self, params: Tensors, round: int) -> learn.Gradient:
        """Return the mean gradient at `params` of batch number `round` (from 1)."""
        began_s = anyio.current_time()
        with self.busy():
            found = unwrap_numbers(await self.batch(params, round - 1))
        await self.computed.emit(found)
        await self.report(round, found.samples, found.loss, began_s)
        return found

    async def batch(self, params: Tensors, step: int) -> learn.Gradient:
        """Compute the gradient of batch number `step` (from 0) in a worker thread."""
        size = max(1, len(self.data)) if self.batch_size is None else resolve_batch_size(self.data, self.batch_size)
        lr = learn.lr_at(self.lr, step + 1)
        return await compute_gradient(
            self, self.model, params, self.data, step=step, batch_size=size, lr=lr, round=step + 1
        )


class ContinuousTrainer(GradientTrainer):
    """Accumulates the mean gradient over batches until `finish` is called.

    Reports the number of samples processed, both as the task's progress and on a topic.
    """

    progressed = rc.Topic(int)

    most: int | None = rc.option(None, "the number of samples after which it finishes by itself")
    _steps = 0
    _finish = False

    def snapshot(self) -> int:
        return self._steps

    def restore(self, snapshot: int) -> None:
        self._steps = snapshot

    @rc.task(progress=int)
    async def accumulate(self, params: Tensors, round: int) -> learn.Gradient:
        """Return the mean gradient at `params` of the batches read until `finish` is called (at least one)."""
        began_s, self._finish = anyio.current_time(), False
        with self.busy():
            mean = await self._next(params)
            while not self._finish and (self.most is None or mean.samples < self.most):
                mean = await merging(self, params, learn.mean_gradient, [mean, await self._next(params)])
                rc.progress(mean.samples)
                await self.progressed.emit(mean.samples)
        await self.report(round, mean.samples, mean.loss, began_s)
        return mean

    @rc.service
    async def finish(self) -> None:
        """End the running `accumulate` after its current batch."""
        self._finish = True

    async def _next(self, params: Tensors) -> learn.Gradient:
        self._steps += 1
        return unwrap_numbers(await self.batch(params, self._steps - 1))


# ------------------------------------------------------------------------------------------------------------- planned


class PlannedTrainer(Trainer, takes="keep_optimizer"):
    """Asks its plan for the settings of each step of a round, and passes it the results of the previous steps.

    The optimizer is reset at every step, unless `keep_optimizer` is set. If the plan ends a round before its first
    step, the plan is finished and the call is refused.
    """

    plan: learn.TrainingPlan = rc.element(default=learn.FixedPlan)

    @rc.task
    async def train(self, params: Tensors, round: int) -> learn.Update:
        began_s = anyio.current_time()
        results: list[learn.StepResult] = []
        update: learn.Update | None = None
        self.round = round
        with self.busy():
            while (step := self.plan.next(round, results)) is not None:
                purpose = "fit" if not results else f"fit {len(results)}"
                step = self._complete_step(step)
                update = unwrap_numbers(await self.fitted(params, step, seed=self.seed(purpose, round)))
                params = update.params
                loss = math.nan if update.loss is None else update.loss
                read = step.epochs * count_samples(self.model, self.data, step.batch_size).epoch
                results.append(learn.StepResult(loss, read))
        if update is None:
            raise rc.Refused(f"{self.id} reached the end of its training plan before round {round}.")
        samples = sum(result.samples for result in results)
        await self.report(round, samples, update.loss, began_s, update.metrics)
        return update


class LayeredPlannedTrainer(PlannedTrainer, takes="layer keep_optimizer"):
    """A planned trainer that reports its layer in a tree, for nodes that host several roles of the tree."""

    layer: int = rc.option(0, "its layer in the tree")
