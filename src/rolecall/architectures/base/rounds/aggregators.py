"""Aggregators: of all at once, of a layer of a tree, of each as it comes, and of gradients."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, ClassVar, cast

import msgspec

import rolecall as rc
from rolecall import learn
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.needs import Need, find_needs
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.architectures.base.host import merging, resume_optimizer
from rolecall.architectures.base.rounds.trees import HeadReport, TreeHead
from rolecall.architectures.base.tolerance import UPDATE_HOOKS, choose_rule, has_own_hook
from rolecall.architectures.base.training.trainers import Learner
from rolecall.architectures.base.transforming import (
    Transforming,
    require_transformed,
    transform_change,
    transform_result,
)
from rolecall.core.annotations import members_of
from rolecall.core.caching import cache_in_class
from rolecall.core.declarations import name_without_extensions
from rolecall.core.deprecation import load_adapter
from rolecall.core.elements import Element
from rolecall.core.notices import warn_once
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import (
    InvalidUpdate,
    Weighting,
    apply_rule,
    count_needed_updates,
    keep_parts,
    match_layout,
    step_trained,
    update_fault,
    warn_of_changed_constants,
)
from rolecall.learn.metrics import mean_metrics
from rolecall.learn.transforms import Stage


class MergingState(msgspec.Struct):
    """What an aggregator remembers: its server optimizer's state, and how many updates a round without failures has."""

    optimizer: learn.OptimizerState = learn.OptimizerState()
    expected: int = 0
    optimizer_class: str = ""


class _WatchedElement(Element):
    """An element that records being read, since an override of `merged` may use it or ignore it."""

    def __get__(self, obj: Any, owner: type) -> Any:
        if obj is not None:
            obj._read_elements |= {self.name}
        return super().__get__(obj, owner)


@cache_in_class
def _list_watched(role_class: type) -> frozenset[str]:
    return frozenset(members_of(role_class, _WatchedElement))


class _Combiner(rc.Role):
    """Base of the roles that combine the results of a round with a rule, and apply the transforms `on_result`."""

    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_result",)
    _round = 0
    _read_elements: frozenset[str] = frozenset()

    @rc.service
    async def _announce_round(self, round: int, model: str = "") -> None:
        """Tell the transforms of the result which round it is, and which model if there are several."""
        self._round, self._read_elements = round, frozenset()
        if isinstance(self, Transforming):
            self.transform_state.announced = round, model

    @rc.service
    async def _check_used_parts(self, applies_rule: bool = True) -> None:
        """Raise `ConfigError` if the result of the round has not passed the transforms; warn of other parts."""
        if isinstance(self, Transforming):
            self.transform_state.announced = None
        if not self._round:
            return  # the role has moved during the round, and what it had used stayed behind
        require_transformed(self, "on_result", reset=True)
        if not applies_rule:  # the top of a tree has the builder's own rule, and the user's applies further down
            self._read_elements |= {"rule"}
        self._warn_of_unread_parts()

    def _warn_of_unread_parts(self) -> None:
        for name in _list_watched(type(self)) - self._read_elements:
            part, self._read_elements = vars(self).get(name), self._read_elements | {name}
            if part is not None and getattr(part, "weighting", None) != "samples":
                option, reason = f"{name.removeprefix('builder_')}=", "an override combines the updates without it"
                warn_of_no_effect(str(self.id), option, reason, "Build on the result of super()")

    @rc.service
    async def list_needs(self) -> dict[str, str]:
        """Return what the role needs of the updates, each with the class or the hook that needs it."""
        return find_needs(self)


def _count_expected(role: UpdateAggregator | GradientStepper, rule: learn.Rule) -> int:
    if isinstance(role, TreeHead):
        return role._expect_children(role.state, count_needed_updates(rule))  # pyright: ignore[reportPrivateUsage]
    return role.state.expected


def check_own_merge(role: rc.Role, sent: Mapping[rc.RoleId, object], merged: Tensors) -> Tensors:
    """Return the result of `merged` with the parts of the model; warn if an override has changed a mask or indices."""
    if has_own_hook(type(role), "merged") and isinstance(cast(object, merged), Tensors):
        models = [each.params for each in sent.values() if isinstance(each, learn.Update)]
        warn_of_changed_constants(f"{name_without_extensions(type(role))}.merged", merged, models)
        return keep_parts(merged, models[0] if models else None)
    return merged


def _keep_parts(update: learn.Update, params: Tensors) -> learn.Update:
    """Return an update with the parts of the model, which it lacks if an override has rebuilt it from a dict."""
    found = keep_parts(update.params, params)
    return update if found is update.params else msgspec.structs.replace(update, params=found)


class UpdateAggregator(_Combiner):
    """Merges updates with an aggregation rule, and applies the server optimizer.

    The updates must be valid, as `Tolerant.usable` returns them. A subclass that overrides `merged` or `aggregate` gets
    all updates of a round. With `needs = ()` it gets their mean instead, so it also works with `secure=` and
    `privacy=`; with `needs = ("other_shapes",)`, the updates may have other names and shapes than the model.
    """

    rule: learn.Rule = cast(Any, _WatchedElement(learn.WeightedMean, optional=True))
    optimizer: learn.ServerOptimizer | None = cast(Any, _WatchedElement(None, optional=True))
    state = rc.State(MergingState)
    _hook_needs: ClassVar[Mapping[str, Need]] = {"merged": "all_updates"}

    async def merged(self, updates: Mapping[rc.RoleId, learn.Update], params: Tensors) -> Tensors:
        """Return the next model, given the updates of a round that began with `params`."""
        updates = await load_adapter("services:screen")(self, updates, params)
        rule = choose_rule(self, self.rule, len(updates), _count_expected(self, self.rule))
        listed = [_keep_parts(each, params) for each in updates.values()]
        merged = await self.compute(apply_rule, rule, listed, params, cost=0)
        samples = sum(update.samples for update in updates.values())
        merged = await transform_change(self, "on_result", merged, params, round=self._round, samples=samples)
        state = self.state.optimizer = resume_optimizer(self, self.state, self.state.optimizer)
        if self.optimizer is not None:
            merged, state = await self.compute(self._optimize, self.optimizer, params, merged, cost=0)
        if not await merging(self, merged, merged.isfinite):  # a coordinator of the user's may not have validated them
            await self.compute(learn.validate_updates, updates, params, cost=0)
        self.state.optimizer = state
        return merged

    def _optimize(
        self, optimizer: learn.ServerOptimizer, params: Tensors, mean: Tensors
    ) -> tuple[Tensors, learn.OptimizerState]:
        mean = mean.of_spec(params.spec, f"{self.id}: the merged model")
        return step_trained(optimizer, params, mean, self.state.optimizer)

    def _streamed_rule(self) -> learn.WeightedMean | None:
        """Return the rule if updates may be averaged one at a time before they are merged, else None."""
        is_mean = type(vars(self).get("rule")) is learn.WeightedMean  # this does not count as reading it
        return cast(learn.WeightedMean, self.rule) if is_mean and not find_needs(self) else None


class CollectiveAggregator(UpdateAggregator):
    """Merges the updates of a round into the next model."""

    _hook_needs: ClassVar[Mapping[str, Need]] = dict.fromkeys(("merged", "aggregate"), "all_updates")

    @rc.service
    async def aggregate(self, updates: dict[rc.RoleId, learn.Update], params: Tensors) -> Tensors:
        """Merge the updates of a round that began with `params`, in the order of `updates`."""
        return check_own_merge(self, updates, match_layout(await self.merged(updates, params), params))

    @rc.service
    async def expect_updates(self, count: int) -> None:
        """Set the number of updates in a round without failures, which decides how many a robust rule tolerates."""
        self.state.expected = max(self.state.expected, count)

    @rc.service
    async def _expect_exactly(self, count: int) -> None:
        self.state.expected = count

    @rc.service
    async def streamed_weighting(self) -> Weighting | None:
        """Return the weighting that a caller may use to average the updates itself before calling `aggregate`.

        Returns None if the aggregator needs the individual updates, because of its rule or an overridden method.
        """
        rule = self._streamed_rule()
        return None if rule is None else rule.weighting


class LayeredCollectiveAggregator(UpdateAggregator, Learner, TreeHead):
    """An inner node of a tree: merges its children's updates into one, and acts as a learner toward its parent."""

    children: rc.Group[Learner] = rc.many()
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_server", "on_result")
    _hook_needs: ClassVar[Mapping[str, Need]] = {**UPDATE_HOOKS, "merged": "all_updates", "gathered": "own_calls"}

    steps: int = rc.option(1, "the number of the children's rounds in one of its own", minimum=1)
    layer: int = rc.option(1, "its layer in the tree; the leaves are layer 0")
    quorum: int | float = options.QUORUM
    deadline_s: float | None = options.DEADLINE_S

    @rc.task
    async def train(self, params: Tensors, round: int) -> learn.Update:
        """Run `steps` rounds on the children, each starting from the mean of the previous one."""
        samples, means = 0, dict[str, float]()
        with self.busy():
            for step in range(self.steps):
                self._round = child_round = (round - 1) * self.steps + step + 1
                params = keep_parts(await self.prepare_download(params, child_round), params)
                with self._skipping_empty_round(child_round):
                    updates = await self._collect_updates(params, child_round)
                    params = check_own_merge(self, updates, match_layout(await self.merged(updates, params), params))
                    self._require_server_transforms()
                    require_transformed(self, "on_result", reset=True)
                    samples, means = sum(each.samples for each in updates.values()), mean_metrics(updates.values())
        if samples:
            self._warn_of_unread_parts()
        return learn.Update(params, samples, means.pop("loss", None), means)

    async def _collect_updates(self, params: Tensors, round: int) -> dict[rc.RoleId, learn.Update]:
        """Return the updates of the children, or their running mean alone where nothing needs them all."""
        rule = self._streamed_rule()
        if rule is None:
            return await self.gathered(params, round)
        call = self.call_round(self._current_children(), Learner.train, params, round)
        mean, _ = await self.average_updates(call, params, round, rule)
        return {self.id: mean}

    async def gathered(self, params: Tensors, round: int) -> dict[rc.RoleId, learn.Update]:
        """Return the updates of the children, excluding those that fail."""
        return await self.usable(self.call_round(self._current_children(), Learner.train, params, round), params, round)

    def describe_head(self) -> HeadReport:
        try:
            return HeadReport(self.layer, list(self.own))
        except rc.errors.RelationshipError:  # all of them are lost
            return HeadReport(self.layer, [])

    def _current_children(self) -> rc.Group[Learner]:
        return self.with_assigned(self.children) if self._assigned else self.own

    @property
    def own(self) -> rc.Group[Learner]:
        """Return the current children."""
        return self.children


class Versioned(msgspec.Struct, frozen=True):
    """A model and its version: how many updates have gone into it."""

    params: Tensors
    version: int


class CumulativeState(msgspec.Struct):
    """The model so far, its version, and the version from which each source started last."""

    params: Tensors | None = None
    version: int = 0
    started: dict[str, int] = {}


class CumulativeAggregator(rc.Role):
    """Merges each update on arrival, with the weight `mixing` times a staleness discount (Xie et al. 2019).

    A second update from the same source and model version is refused, so no work counts twice.
    """

    model: learn.Parametric = rc.element()
    state = rc.State(CumulativeState)
    merged = rc.Topic(Versioned)

    mixing: float = rc.option(0.6, "the weight of an update that is not stale", above=0, maximum=1)
    staleness: str = rc.option("polynomial", "the discount of a stale one; see `rolecall.learn.discount`")

    async def teardown(self) -> None:
        """Load the merged parameters into the element `model`, so that they are saved."""
        if self.state.params is not None:
            self.model.load(self.state.params)

    @rc.service
    async def current(self) -> Versioned:
        """Return the current model."""
        return Versioned(self.state.params or self.model.parameters(), self.state.version)

    @rc.service
    async def add(self, update: learn.Update, version: int) -> Versioned:
        """Merge an update that was trained from version `version` of the model, and return the new model.

        Raises `InvalidUpdate` if it cannot be averaged, and `Refused` if it was already merged.
        """
        source, now = rc.caller(), await self.current()
        await merging(self, now.params, self._judge, source, update, version, now)
        share = self.mixing * learn.discount(now.version - version, self.staleness)
        mean = await merging(self, now.params, Tensors.mean, [now.params, update.params], [1 - share, share])
        merged = Versioned(mean, now.version + 1)
        self.state.params, self.state.version = merged.params, merged.version
        self.state.started[source] = version
        await self.merged.emit(merged)
        return merged

    def _judge(self, source: rc.RoleId, update: learn.Update, version: int, now: Versioned) -> None:
        problem = update_fault(update, now.params)
        if problem is None and version > now.version:
            problem = f"it is based on version {version}, but the latest is {now.version}"
        if problem is not None:
            raise InvalidUpdate(source, problem)
        if version <= self.state.started.get(source, -1):
            raise rc.Refused(f"{source} has already sent an update based on version {version} or later.")


class SteppingState(msgspec.Struct):
    """The memory of the optimizer of the model, and how many gradients a step without failures has."""

    memory: Tensors | None = None
    expected: int = 0


class GradientStepper(_Combiner):
    """Makes steps of the model's optimizer, whose state goes on from step to step, along the mean of gradients."""

    model: learn.Differentiable = rc.element()
    builder_rule: learn.Rule | None = cast(Any, _WatchedElement(None, optional=True))
    state = rc.State(SteppingState)
    lr: learn.LearningRate = 0.1
    _hook_needs: ClassVar[Mapping[str, Need]] = {"stepped": "all_updates"}

    async def stepped(
        self, gradients: Mapping[rc.RoleId, learn.Gradient], params: Tensors, round: int, *, equal: bool = False
    ) -> Tensors:
        """Return `params` after a step in a round (from 1).

        Without the builder's `rule=`, the gradients are weighted by their samples, or all `equal`.
        """
        gradients = await load_adapter("services:screen")(self, gradients, params)
        rule = self.builder_rule
        rule = None if rule is None else choose_rule(self, rule, len(gradients), _count_expected(self, rule))
        mean = await self.compute(self._combine, list(gradients.values()), rule, equal, cost=0)
        mean = await transform_result(self, "on_result", mean, params, round)
        step = partial(learn.apply_gradient, lr=learn.lr_at(self.lr, round), memory=self.state.memory)
        found = await self.compute(step, self.model, params, mean, cost=0)
        self.state.memory = found.memory
        return found.update.params

    def _combine(self, gradients: list[learn.Gradient], rule: learn.Rule | None, equal: bool) -> learn.Gradient:
        mean = learn.mean_gradient(gradients, equal=equal)
        if rule is None:
            return mean
        updates = [learn.Update(each.values.replace(each.buffers), each.samples, each.loss) for each in gradients]
        merged = apply_rule(rule, updates)
        buffers = merged.select({name: name for name in mean.buffers})
        return msgspec.structs.replace(mean, values=mean.values.replace(merged.only("trained")), buffers=buffers)

    def _accepts_mean(self) -> bool:
        return vars(self).get("builder_rule") is None and not find_needs(self)


class GradientAggregator(GradientStepper):
    """Takes one optimizer step per round, along the mean gradient weighted by samples."""

    lr: learn.LearningRate = options.LR
    _hook_needs: ClassVar[Mapping[str, Need]] = dict.fromkeys(("stepped", "apply"), "all_updates")

    @rc.service
    async def apply(self, gradients: dict[rc.RoleId, learn.Gradient], params: Tensors, round: int) -> Tensors:
        """Return `params` after the optimizer step of a round (counted from 1)."""
        if vars(self).get("builder_rule") is None and getattr(self.model, "_sums_loss", False):
            problem = "with a summed loss, each batch counts by the square of its size"
            warn_once(f"{self.id}: {problem}. Unless all have one size, use reduction='mean'.")
        return await self.stepped(gradients, params, round)

    @rc.service
    async def expect_updates(self, count: int) -> None:
        """Set the number of gradients in a round without failures, which decides how many a robust rule tolerates."""
        self.state.expected = max(self.state.expected, count)

    @rc.service
    async def accepts_mean(self) -> bool:
        """Return whether `apply` accepts pre-averaged gradients; False with a rule, or if a subclass needs them all."""
        return self._accepts_mean()
