"""Nodes that train a model of their own, in architectures without a server."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, cast

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.building import options
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.tolerance import RoundHooks, has_own_hook
from rolecall.architectures.base.training.local import (
    compute_gradient,
    count_samples,
    require_objectives_used,
    train_locally,
)
from rolecall.architectures.base.training.model_needs import STEPS, ModelNeed
from rolecall.architectures.base.training.trainers import Worker
from rolecall.architectures.base.transforming import require_transformed, transform_change
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.options import check_values, with_default
from rolecall.core.tensors import Tensors, find_not_finite
from rolecall.learn import Dataset, Differentiable, Gradient, LearningRate, Update, lr_at, mean_metrics, personal
from rolecall.learn.merging import keep_parts
from rolecall.learn.model import LOCAL, NO_TENSORS, Trainable, resolve_batch_size, select_personal_layers
from rolecall.learn.sharing import SharingState
from rolecall.learn.stopping import StoppingState

if TYPE_CHECKING:
    _PeerModel = Differentiable
else:
    _PeerModel = Differentiable | Trainable  # whole epochs need no gradients; see `_list_model_needs`


class NotFinite(CallerError):
    """A model or a gradient holds NaN or infinite values."""


class _KeywordFields(msgspec.Struct, kw_only=True):
    # By keyword, so that these come after the fields of subclasses.
    stopping: StoppingState | None = None
    rejoined: dict[rc.RoleId, int] = {}
    overlay: dict[rc.RoleId, list[rc.RoleId]] | None = None
    sharing_state: SharingState | None = None
    sharing_name: str = ""
    downloaded_round: int = 0
    reachable_peers: int = 0
    is_cut_off: bool = False
    is_unmixed: bool = False
    overlay_k: int = 0


class PeerState(_KeywordFields):
    """The completed rounds, the node's own model after them, and its training state.

    Attributes:
        rejoined: for each neighbour that was lost and has returned, the round from which the two exchange again.
        overlay: the neighbours of every node in the topology `knn`; `overlay_k` is its k, or 0 if that is unknown.
        sharing_state: the state of the sharing method, which `sharing_name` names.
        downloaded_round: the round that the node skips to after downloading the model of a peer that was ahead.
        reachable_peers: how many peers, including itself, it could average with in its last round; 0 if not tracked.
        is_cut_off: whether it ran its last round without most of its peers, or skipped it without their model.
        is_unmixed: whether it is meant to merge its neighbours' models, and no such merge has been recorded yet.
    """

    round: int = 0
    params: Tensors | None = None
    memory: Tensors | None = None


class LocalTraining(msgspec.Struct, frozen=True):
    """How a node trains in a round.

    Attributes:
        epochs: full passes over its data, instead of `local_steps` batches.
        keep_optimizer: the optimizer keeps its state, such as momentum, from round to round.
    """

    epochs: int | None = None
    keep_optimizer: bool = True


class Replica(RoundHooks, Worker):
    """Holds a model and its optimizer state, and trains it on the local data.

    A node's batches form one endless sequence, determined by its seed; a round uses `local_steps` of them. Every
    `test_every` rounds and after the last one, it reports and calls `after_round`, which testers extend.
    """

    model: _PeerModel = rc.element()
    data: Dataset = rc.element()
    local_training: LocalTraining = rc.element(default=LocalTraining)
    # Builders fill these three for the subclasses that use them. They are here so that any worker can replace those.
    sharing_method: Any = rc.element(optional=True)
    changing_graph: Any = rc.element(optional=True)
    peer_replicas: rc.Group[rc.Role] = rc.many(optional=True)
    uses_sharing: ClassVar[bool] = False
    uses_changing_graph: ClassVar[bool] = False
    transform_stages: ClassVar[tuple[str, ...]] = ("on_client",)
    state = rc.State(PeerState)
    transforms_each_call = True
    """If False, steps and gradients are not transformed; the subclass calls `transform_trained` once in a round."""
    left_out: int | None = None  # the last round whose steps were discarded
    _bad_gradients = 0  # in a row
    _has_trained = False
    _subclasses_share_needs = True
    _starts_from_own_model = True

    rounds: int = with_default(options.ROUNDS, 100)
    local_steps: int = with_default(options.LOCAL_STEPS, 1)
    batch_size: int = options.BATCH_SIZE
    lr: LearningRate = options.LR
    test_every: int = with_default(options.TEST_EVERY, 10)
    deadline_s: float | None = options.DEADLINE_S

    def __post_init__(self) -> None:
        super().__post_init__()
        self.unreported: list[Update] = []  # what was measured since the last report, without parameters
        self.since_s: float | None = None

    def _list_model_needs(self) -> list[ModelNeed]:
        return [STEPS] if self.local_training.epochs is None else []

    async def setup(self) -> None:
        """Raise `ConfigError` for settings that would have no effect."""
        await super().setup()
        self._forget_stop(self.state)
        name = type(self).__name__
        check_local_training(name, self.local_training, self.local_steps)
        if self.sharing_method is not None and not self.uses_sharing:
            raise ConfigError(name, "it does not take sharing", hint="Derive it from the architecture's own worker")
        if self.changing_graph is not None and not self.uses_changing_graph:
            raise ConfigError(name, "it takes only a fixed topology", hint="Derive it from GraphPeer")

    async def teardown(self) -> None:
        """Load the node's parameters into the element `model`, so that they are saved."""
        if self.state.params is not None:
            self.model.load(self.personal(self.state.params))

    def personal(self, params: Tensors) -> Tensors:
        return personal(params, self.state.memory)

    def snapshot(self) -> Any:
        """Return what was measured since the last report."""
        measured = [(each.samples, each.loss, each.metrics) for each in self.unreported]
        return msgspec.to_builtins(measured, enc_hook=float)

    def restore(self, snapshot: Any) -> None:
        self.unreported = [Update(NO_TENSORS, *measured) for measured in snapshot or ()]
        self._restored_samples = sum(update.samples for update in self.unreported)

    @property
    def params(self) -> Tensors:
        """The node's current model; all nodes start from the same one."""
        if self.state.params is None:
            self.state.params = self.model.parameters()
        return self.state.params

    def _begin_work(self) -> None:
        self._has_trained |= self.transforms_each_call
        self.since_s = anyio.current_time() if self.since_s is None else self.since_s

    async def gradient(self, params: Tensors, step: int, data: Dataset | None = None) -> Gradient:
        """Return the mean gradient at `params` of the batch with index `step`, from `data` or the node's own data.

        Local steps do not call this method; an objective changes their gradients.
        """
        data = self.data if data is None else data
        self._begin_work()
        with self.busy():
            found = await compute_gradient(
                self, self.model, params, data, step=step, **self._batch_settings(data, self.state.round)
            )
        self.unreported.append(Update(NO_TENSORS, found.samples, found.loss))
        await merging(self, params, require_finite, found.values, f"{self.id}: the gradient of step {step}")
        if not self.transforms_each_call:
            return found
        values = await self.transform_trained(found.values, None, self.state.round, found.samples, step)
        return found if values is found.values else msgspec.structs.replace(found, values=values)

    async def try_gradient(self, params: Tensors, step: int, data: Dataset | None = None) -> Gradient | None:
        """Like `gradient`, but report a non-finite gradient, such as that of a bad batch, and return None.

        Raises `CallerError` for the third in a row. Two are allowed, since one bad sample can end an epoch and begin
        the next.
        """
        try:
            found = await self.gradient(params, step, data)
        except NotFinite as error:
            self._bad_gradients += 1
            if self._bad_gradients >= 3:
                raise
            self.leave_out({self.id: error}, self.state.round + 1)
            return None
        self._bad_gradients = 0
        return found

    @property
    def steps_per_round(self) -> int:
        """How many batches `run_local_steps` trains on."""
        if (epochs := self.local_training.epochs) is None:
            return self.local_steps
        return epochs * count_samples(self.model, self.data, self.batch_size).steps_per_epoch

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        """Return `params` after the epochs of a round (counted from 0), or else after `run_steps` of its steps."""
        if (epochs := self.local_training.epochs) is not None:
            if has_own_hook(type(self), "run_steps"):
                warn_once("An override of `run_steps` has no effect with epochs=. Override `run_local_steps` instead.")
            return await self._run_training(params, round, self.data, epochs=epochs, seed=self.seed("epochs", round))
        return await self.run_steps(params, round, range(round * self.local_steps, (round + 1) * self.local_steps))

    async def run_steps(self, params: Tensors, round: int, steps: range, data: Dataset | None = None) -> Tensors:
        """Return `params` after one step on each batch with an index in `steps`, from `data` or the node's own data.

        Steps that end in NaN or infinite values, as after a bad batch, are discarded: the node keeps its earlier model.
        Raises `CallerError` if this happens again in the next round.
        """
        data = self.data if data is None else data
        return await self._run_training(params, round, data, steps=steps, seed=self.seed("batches"))

    async def _run_training(self, params: Tensors, round: int, data: Dataset, **extent: Any) -> Tensors:
        kept: dict[str, Any] = {"keep_optimizer": self.local_training.keep_optimizer, "memory": self.state.memory}
        self._begin_work()
        with self.busy():
            found = await train_locally(
                self, self.model, params, data, **self._batch_settings(data, round), **kept, **extent
            )
        self.unreported.append(msgspec.structs.replace(found.update, params=NO_TENSORS, samples=found.samples_read))
        what = f"{self.id}: the model after the steps of round {round + 1}"
        try:
            trained = await merging(self, params, require_finite, found.update.params, what, found.memory)
            if self.transforms_each_call:
                step = self._number_steps(extent["steps"], round) if "steps" in extent else round
                trained = await self.transform_trained(trained, params, round, found.update.samples, step)
        except NotFinite as error:
            self._discard_round(error, round)
            return params
        self.state.memory = found.memory
        return trained

    def _number_steps(self, steps: range, round: int) -> int:
        """Return a number that no other training of this node has, for the random numbers of transforms."""
        return steps.start

    def _discard_round(self, error: NotFinite, round: int) -> None:
        if self.left_out == round - 1:
            raise error
        self.left_out = round
        self.leave_out({self.id: error}, round + 1)

    async def transform_trained(
        self, values: Tensors, start: Tensors | None, round: int, samples: int, step: int | None = None
    ) -> Tensors:
        """Return a model that was trained from `start`, or else a gradient, after the transforms `on_client`."""
        self._has_trained = True
        known: dict[str, Any] = {"round": round + 1, "samples": samples, "is_gradient": start is None, "step": step}
        found = await transform_change(self, "on_client", values, start, **known)
        what = f"{self.id}: the result of its transforms in round {round + 1}"
        return found if found is values else await merging(self, found, require_finite, found, what)

    def _batch_settings(self, data: Dataset, round: int) -> dict[str, Any]:
        return {
            "batch_size": resolve_batch_size(data, self.batch_size),
            "lr": lr_at(self.lr, round + 1),
            "round": round + 1,
        }

    async def finish_round(self, params: Tensors) -> None:
        """Store `params` as the node's model, and advance to the next round."""
        self._require_parts_used(self.state.round + 1)
        self.state.params = params = keep_parts(params, self.state.params)
        self.state.round += 1
        await self.report_round(self.state.round, params)

    def _require_parts_used(self, round: int) -> None:
        """Raise `ConfigError` if an override trains without the objective or the transforms."""
        if "on_client" in self.transform_stages and self.is_test_round(round):  # a subclass may skip some rounds
            require_objectives_used(self)
            if not self._has_trained:
                require_transformed(self, "on_client")

    async def _learn_of_stop(self) -> None:
        """Find out whether the others have stopped early while this node was away; see `PeerEarlyStopper`."""

    def trains_with(self, who: rc.RoleId) -> bool:
        """Return whether a peer takes part in the current round, as far as this node knows."""
        return True

    def is_test_round(self, round: int) -> bool:
        """Return whether the node reports and is tested after a round (counted from 1)."""
        return round % self.test_every == 0 or round == self.rounds

    async def report_round(self, round: int, params: Tensors) -> None:
        """Report the work up to a round (counted from 1), and test the model, if a test is due."""
        if self.is_test_round(round):
            self._start_personal_layers(params)
            samples, means = sum(update.samples for update in self.unreported), mean_metrics(self.unreported)
            self.unreported = []
            now_s = anyio.current_time()
            began_s = now_s if self.since_s is None else self.since_s
            await self.report(round, samples, means.pop("loss", None), began_s, means)
            self.since_s = now_s
            await self.after_round(round, params)

    def _start_personal_layers(self, params: Tensors) -> None:
        """Give a node that has not trained yet the initial personal layers, for its test and its saved model."""
        model, memory = cast(Any, self.model), self.state.memory or NO_TENSORS
        names = {name: LOCAL + name for name in getattr(model, "_personal_names", ())}
        if names and not self._is_auxiliary and select_personal_layers(memory) is None:
            self.state.memory = memory | model.whole(params).select(names)


def check_local_training(where: str, settings: LocalTraining, local_steps: int) -> None:
    """Raise `ConfigError` for a number of epochs that is out of range, or that is given beside `local_steps`."""
    check_values(where, options.EPOCHS, epochs=settings.epochs)
    if settings.epochs is not None and local_steps != 1:
        raise ConfigError(
            where, f"epochs={settings.epochs} contradicts local_steps={local_steps}", hint="Give one of them"
        )


def require_finite(params: Tensors, what: str, memory: Tensors | None = None) -> Tensors:
    """Return `params`; raise `CallerError`, which names `what`, where they or `memory` hold NaN or infinite values."""
    for tensors in filter(None, (params, memory)):
        if not tensors.isfinite():
            name, hint = find_not_finite(tensors), "The step size may be too large, or the data may contain NaN"
            if tensors.only("trained").isfinite():
                cure = "leave it out of exchange=" if tensors is params else "register it with persistent=False"
                hint += f". If that buffer is meant to be infinite, {cure}"
            raise NotFinite(f"{what} is not finite in {name!r}. {hint}.")
    return params
