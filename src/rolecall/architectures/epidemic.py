"""Epidemic Learning (de Vos et al. 2023): every node sends its model to a few others, resampled in each round.

A node trains, sends its model to `s` others, and takes the plain mean of its own and those it received:
`x_i <- (y_i + sum_j y_j) / (1 + number received)`. The modes differ in who sends to whom, and in who waits.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Literal, Unpack, get_args

import anyio
import numpy as np

import rolecall as rc
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters, check_ranges
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import peers_app, refer_to_training
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.changing_graphs import ChangingGraph, name_members
from rolecall.architectures.base.peers.sharing import AnySharing, refer_to_sharing
from rolecall.architectures.dpsgd import AdaptThenCombine
from rolecall.architectures.gossip import AgedModel, GossipNode, PushAggregator
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate

__all__ = ("EpidemicNode", "ListeningNode", "PeerSampler", "app")

Mode = Literal["oracle", "local", "timeout"]


class PeerSampler(ChangingGraph):
    """Samples the receivers of each of `count` nodes in each round.

    In the mode `local`, nodes choose independently. Every node computes all choices, so it knows which peers to wait
    for.
    """

    def __init__(self, mode: Literal["oracle", "local"], fanout: int, count: int) -> None:
        self.fanout = fanout
        self.is_directed = mode == "local"
        draw = _draw_receivers if self.is_directed else _draw_regular
        super().__init__(partial(draw, fanout), name_members("worker", count))

    def check(self) -> None:
        """Raise `ConfigError` if no such graph can be generated."""
        fanout, count = self.fanout, len(self.members)
        check_ranges("epidemic", fanout=fanout)
        if not self.is_directed and fanout < count and (fanout * count % 2 or (fanout == 1 and count > 2)):
            problem = f"fanout is {fanout}, and no connected graph gives each of {count} nodes that many neighbours"
            raise ConfigError("epidemic", problem, hint=f"Give fanout={fanout + 1}, or mode='local'")


def _draw_regular(fanout: int, round: int, ids: Sequence[rc.RoleId], rng: np.random.Generator) -> str:
    return f"regular({fanout})"


def _draw_receivers(
    fanout: int, round: int, ids: Sequence[rc.RoleId], rng: np.random.Generator
) -> dict[rc.RoleId, list[rc.RoleId]]:
    others = len(ids) - 1
    offsets = (1 + rng.choice(others, min(fanout, others), replace=False) for _ in ids)
    return {ids[at]: [ids[(at + int(step)) % len(ids)] for step in steps] for at, steps in enumerate(offsets)}


class EpidemicNode(AdaptThenCombine):
    """D-PSGD on a graph that changes in each round, with the same weight for every model."""

    async def setup(self) -> None:
        await super().setup()
        if isinstance(self.changing_graph, PeerSampler):
            self.changing_graph.check()

    def mixing_weights(self, degree: int, degrees: Mapping[rc.RoleId, int]) -> list[float]:
        return [1 / (1 + len(degrees))] * (1 + len(degrees))


class ListeningNode(GossipNode):
    """Trains, pushes, listens for `listen_s`, and averages the latest model of each sender, from any round."""

    def __init__(
        self,
        rounds: int = 100,
        local_steps: int = 1,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        listen_s: float = 0.1,
    ) -> None:
        super().__init__(rounds, local_steps, batch_size, lr, test_every)
        self.listen_s = _check_listening(listen_s)

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        params = await self.run_local_steps(params, round)
        self.state.age += self.steps_per_round
        await self.push_model(params, round)
        await anyio.sleep(self.listen_s)
        return await self.merge(params, await self.aggregator.fetch())

    async def merge(self, params: Tensors, received: Mapping[rc.RoleId, AgedModel]) -> Tensors:
        round = self.state.round
        if self.has_sharing_method:
            decoded = await self.decode_models(received, params, round)
            return await self.merge_decoded(params, decoded, [1 / (1 + len(decoded))] * len(decoded))
        good = await self.averageable({who: model.params for who, model in received.items()}, params, round + 1)
        return await merging(self, params, Tensors.mean, [params, *(received[who].params for who in good)])


def _check_listening(listen_s: float) -> float:
    if not 0 <= listen_s < math.inf:
        raise ConfigError("epidemic", f"listen_s is {listen_s}", hint="Give a finite number of seconds, 0 or more")
    return listen_s


def app(
    model: AnyModel,
    data: AnyData,
    *,
    mode: Mode = "oracle",
    fanout: int = 4,
    sharing: AnySharing = None,
    epochs: int | None = None,
    keep_optimizer: bool = True,
    listen_s: float | None = None,
    deadline_s: float | None = None,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model: as for `fedavg.app`; it must compute gradients (`rolecall.learn.Differentiable`).
        data: one dataset per node; or a single dataset, or its name.
        mode: `oracle` samples a regular graph in each round. In `local`, each node samples its receivers independently.
            `timeout` sends in the same way, and then listens for a fixed time instead of waiting for its senders.
        fanout: the number of peers that a node sends to; `s` in the paper.
        sharing: what nodes send instead of whole models, such as `"topk(0.1)"`; see `rolecall.learn.sharing`.
        epochs: train for whole epochs in each round, instead of `local_steps` batches.
        keep_optimizer: keep the optimizer's state, such as momentum, from round to round.
        listen_s: how long a node listens in the mode `timeout`, 0.1 s by default.
        deadline_s: how long a round waits for its senders, or None for no limit. In the mode `timeout`, how
            long a node waits for a receiver to accept its model, 5 s by default.
        common: see `rolecall.architectures.base.peers.peer.Common`.
    """
    if mode not in get_args(Mode):
        raise ConfigError("epidemic", f"mode is {mode!r}", hint=f"Give one of {', '.join(get_args(Mode))}")
    if listen_s is not None and mode != "timeout":
        raise ConfigError("epidemic", f"listen_s has no effect in the mode {mode}", hint="Give mode='timeout'")
    parameters = BuilderParameters("epidemic", rounds=100, lr=0.3)
    elements = refer_to_sharing(sharing, parameters, lockstep=mode != "timeout")
    elements |= refer_to_training(epochs, keep_optimizer, common, parameters)
    build = partial(peers_app, "epidemic", model=model, data=data, common=common, parameters=parameters)
    if mode == "timeout":
        pushing = parameters.refer(fanout=fanout, deadline_s=5.0 if deadline_s is None else deadline_s)
        return build(
            ListeningNode,
            options=parameters.refer(listen_s=_check_listening(0.1 if listen_s is None else listen_s)),
            elements=elements,
            beside={"aggregator": rc.RoleSpec(PushAggregator, pushing)},
            related={"aggregator": {"neighbours": "node*/aggregator"}},
        )
    sampling = {"mode": mode, "count": "$count", **parameters.refer(fanout=fanout)}
    return build(
        EpidemicNode,
        options=parameters.refer(deadline_s=deadline_s),
        elements={**elements, "changing_graph": rc.ElementSpec(PeerSampler, options=sampling)},
        related={"worker": {"neighbours": rc.Topology("dynamic", of="node*/worker")}},
    )
