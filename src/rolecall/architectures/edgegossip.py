"""EdgeGossip (Han, Li, Wang, Liu, Xin and Chen 2021): gossip learning in which slow devices train on less data.

A round is one epoch, but a node that cannot finish an epoch within the time budget trains only on its most useful
samples. So all nodes gossip at about the same pace.

This implementation is based on the paper's abstract, which names the goals but not the mechanism. We assumed that:

- a node predicts its speed from its last round, and measures it on a single batch at first;
- similar samples are grouped by their label, and then along a random direction of the input space;
- a group is as useful as the model's loss on one of its samples, resampled in each round;
- every label keeps the same fraction of its samples, since batches of a few labels ruin batch normalization;
- the models are exchanged and merged as in `gossip`, and a model's age counts its rounds.
"""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial
from typing import Any, Unpack

import anyio
import numpy as np
import numpy.typing as npt

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.host import warn_once
from rolecall.architectures.base.training.local import count_samples
from rolecall.architectures.base.training.model_needs import STEPS, ModelNeed
from rolecall.architectures.gossip import GOSSIP, GossipNode, GossipState
from rolecall.core.errors import CallerError, ConfigError
from rolecall.core.protocols import conforms
from rolecall.core.tensors import Tensors
from rolecall.learn import ArrayDataset, Dataset, Scorable
from rolecall.learn.data.dataset import class_labels, is_regression
from rolecall.learn.data.views import part_of
from rolecall.learn.model import computation

__all__ = ("EdgeGossipNode", "EdgeGossipState", "app")

Indices = npt.NDArray[np.int64]
_ROUNDING = 1e-9  # virtual time is a sum of floats


class EdgeGossipState(GossipState):
    """A gossip node's state, and the latest durations of a step and of ranking its data."""

    step_s: float | None = None
    ranking_s: float = 0.0


class EdgeGossipNode(GossipNode, takes="rounds batch_size lr test_every budget_s groups period_s"):
    """Trains on as much of an epoch as fits into `budget_s`, and logs the fraction as the metric `data_fraction`."""

    state = rc.State(EdgeGossipState)
    _groups: list[Indices] | None = None
    _labels: Indices | None = None

    budget_s: float = rc.option(
        1.0,
        "the maximum training time per round, on the node's own clock; at least one batch is always trained. "
        "Simulated nodes need `devices`, without which training takes no time",
        above=0,
    )
    groups: int = rc.option(16, "the number of groups of similar samples that a node ranks", minimum=1)
    period_s: float = rc.option(
        0.0,
        "the minimum round duration. Set it to about `budget_s` if some nodes finish an epoch much sooner: otherwise "
        "they end early, and the others drift toward their own data",
        minimum=0,
    )

    def _list_model_needs(self) -> list[ModelNeed]:
        return [STEPS._replace(hint="Use gossip with epochs=1")]

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        counts = count_samples(self.model, self.data, self.batch_size)
        whole_epoch = counts.steps_per_epoch
        steps = self._count_steps(whole_epoch)
        data = self.data
        if steps < whole_epoch:
            began_s = anyio.current_time()
            chosen = await self.select_samples(params, round, steps * counts.step)
            data = await self.compute(part_of, self.data, chosen, cost=0)
            self.state.ranking_s = anyio.current_time() - began_s
        began_s = anyio.current_time()
        trained = await self.run_steps(params, round, range(round * steps, (round + 1) * steps), data)
        self.state.step_s = (anyio.current_time() - began_s) / steps
        self.log(round=round + 1, data_fraction=len(data) / len(self.data))
        return trained

    def _number_steps(self, steps: range, round: int) -> int:
        return round  # the number of steps varies, so two rounds may begin with the same one

    def _count_steps(self, whole_epoch: int) -> int:
        step_s, budget_s = self.state.step_s, self.budget_s * (1 + _ROUNDING)
        if step_s is None:
            return 1
        if whole_epoch * step_s <= budget_s:
            return whole_epoch
        return max(1, math.floor((budget_s - self.state.ranking_s) / step_s))

    async def select_samples(self, params: Tensors, round: int, count: int) -> Indices:
        """Return the indices of `count` samples: of each label, those in the groups with the highest loss."""
        model: object = self.model
        if not conforms(model, Scorable):
            raise ConfigError("edgegossip", "the model has no `evaluate`, which ranks the samples", hint="Add one")
        if self._groups is None or self._labels is None:
            self._labels = await self.compute(_number_labels, self.data, cost=0)
            divide = partial(_group_samples, self.data, self._labels, self.groups, self.rng("groups"))
            self._groups = await self.compute(divide, cost=0)
        rng = self.rng("representatives", round)
        groups = [rng.permutation(group) for group in self._groups]
        own = self.personal(params)

        def score_groups() -> list[float]:
            return [model.evaluate(own, part_of(self.data, group[:1])).loss for group in groups]

        losses = await self.compute(computation(score_groups, model, self.data), cost=len(groups) / 3)
        if round and len(np.unique(losses)) == 1 < len(groups):  # the initial model may well give equal losses
            text = "round %d: the loss of each single sample is %g, so it takes samples at random. %s."
            warn_once(self, None, text, round + 1, losses[0], "To rank them, let evaluate= return a loss for each")
        ties = rng.random(len(groups))  # else the same groups would come first in every round
        ranked: list[int] = np.lexsort((ties, -np.array(losses))).tolist()
        return _take_first_of_each_label(np.concatenate([groups[at] for at in ranked]), self._labels, count)


def _number_labels(data: Dataset) -> Indices:
    """Return a number for the label of each sample, or zeros for data without classes."""
    with suppress(CallerError):  # the labels are not one array, as for language models
        if not is_regression(data) and (labels := class_labels(data.y)) is not None:
            return np.unique(labels, return_inverse=True)[1]
    return np.zeros(len(data), np.int64)


def _take_first_of_each_label(ranked: Indices, labels: Indices, count: int) -> Indices:
    """Return `count` of the ranked samples in ascending order, about the same fraction of every label."""
    quantiles = np.empty(len(ranked))
    for label in range(int(labels.max()) + 1):
        samples = ranked[labels[ranked] == label]
        quantiles[samples] = (np.arange(len(samples)) + 0.5) / len(samples)
    return np.sort(np.argsort(quantiles, kind="stable")[:count])


def _group_samples(data: Dataset, labels: Indices, count: int, rng: np.random.Generator) -> list[Indices]:
    """Return at most `count` groups of equal size, of samples sorted by label and then along a random direction.

    Samples that are read on demand are sorted by their label alone.
    """
    keys: list[npt.NDArray[Any]] = [np.arange(len(data))]
    if isinstance(data, ArrayDataset) and data.x.dtype.kind in "biuf":
        rows = data.x.reshape(len(data), -1)
        keys.append(np.einsum("ij,j->i", rows, rng.standard_normal(rows.shape[1])))  # without a float copy of the rows
    keys.append(labels)
    return np.array_split(np.lexsort(keys), min(count, len(data)))


EDGEGOSSIP = GOSSIP.variant(
    "edgegossip",
    trainer=EdgeGossipNode,
    defaults={"rounds": 50},
    refuses=dict.fromkeys(
        ("epochs", "local_steps"), "the time budget decides the steps of a round. Set budget_s, or use gossip"
    ),
)


@EDGEGOSSIP.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.EdgeGossip]) -> rc.App:
    """Build an application from a model and data, as `gossip.app` does."""
    return EDGEGOSSIP.build(model, data, given)
