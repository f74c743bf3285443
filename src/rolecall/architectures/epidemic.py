"""Epidemic Learning (de Vos et al. 2023): every node sends its model to a few others, resampled in each round.

A node trains, sends its model to `s` others, and takes the plain mean of its own and those it received:
`x_i <- (y_i + sum_j y_j) / (1 + number received)`. The modes differ in who sends to whom, and in who waits.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Literal, Unpack, get_args

import anyio
import numpy as np

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import assemble_peers, fill_defaults
from rolecall.architectures.base.peers.changing_graphs import ChangingGraph, name_members
from rolecall.architectures.base.peers.sharing import sharing_elements
from rolecall.architectures.dpsgd import MIXING, AdaptThenCombine, mixing_elements
from rolecall.architectures.gossip import AgedModel, GossipNode, PushAggregator
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable, check_values, with_default
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import count_needed_updates

__all__ = ("EpidemicNode", "ListeningNode", "PeerSampler", "app")

Mode = Literal["oracle", "local", "timeout"]
_FANOUT = rc.option(4, "the number of peers that a node sends to; `s` in the paper", minimum=1)
_LISTEN_S = rc.option(0.1, "how long a node listens in the mode `timeout`, 0.1 s by default", minimum=0)


class PeerSampler(ChangingGraph):
    """Samples the receivers of each of `count` nodes in each round.

    In the mode `local`, nodes choose independently. Every node computes all choices, so it knows which peers to wait
    for.
    """

    def __init__(self, mode: Literal["oracle", "local"], fanout: int, count: int, names: Sequence[str] = ()) -> None:
        self.fanout = fanout
        self.is_directed = mode == "local"
        super().__init__(partial(_draw_graph, self.is_directed, fanout), name_members("worker", count, names))

    def check(self) -> None:
        """Raise `ConfigError` if no such graph can be generated."""
        fanout, count = self.fanout, len(self.members)
        check_values("epidemic", _FANOUT, fanout=fanout)
        if not self.is_directed and fanout < count and (fanout * count % 2 or (fanout == 1 and count > 2)):
            problem = f"fanout is {fanout}, and no connected graph gives each of {count} nodes that many neighbours"
            raise ConfigError("epidemic", problem, hint=f"Give fanout={fanout + 1}, or mode='local'")


def _draw_graph(is_directed: bool, fanout: int, round: int, ids: Sequence[rc.RoleId], rng: np.random.Generator) -> Any:
    if not is_directed:
        return f"regular({fanout})"
    others = len(ids) - 1
    offsets = (1 + rng.choice(others, min(fanout, others), replace=False) for _ in ids)
    return {ids[at]: [ids[(at + int(step)) % len(ids)] for step in steps] for at, steps in enumerate(offsets)}


class EpidemicNode(AdaptThenCombine):
    """D-PSGD on a graph that changes in each round, with the same weight for every model."""

    async def setup(self) -> None:
        await super().setup()
        if isinstance(self.changing_graph, PeerSampler):
            self.changing_graph.check()
            self._check_fanout(self.changing_graph)

    def _check_fanout(self, graph: PeerSampler) -> None:
        """Raise `ConfigError` if the rule can never apply; in the mode `local`, all others may send at once."""
        most = len(graph.members) - 1 if graph.is_directed else min(graph.fanout, len(graph.members) - 1)
        if (rule := self.neighbourhood_rule) is not None and most < (needed := count_needed_updates(rule) - 1):
            problem = f"{type(rule).__name__} needs {needed} neighbours, and each node has {most}"
            raise ConfigError("rule", problem, hint="Raise fanout or the number of nodes, or choose another rule")

    def mixing_weights(self, degree: int, degrees: Mapping[rc.RoleId, int]) -> list[float]:
        return [1 / (1 + len(degrees))] * (1 + len(degrees))


class ListeningNode(GossipNode, takes="rounds local_steps batch_size lr test_every listen_s"):
    """Trains, pushes, listens for `listen_s`, and averages the latest model of each sender, from any round."""

    listen_s: float = _LISTEN_S

    async def _wait_for_pushes(self, began_s: float) -> None:
        await anyio.sleep(self.listen_s)

    async def merge(self, params: Tensors, received: Mapping[rc.RoleId, AgedModel]) -> Tensors:
        models = await self._read_models(received, params, self.state.round)
        weights = [1 / (1 + len(models))] * len(models)
        return await self._merge_read_models(
            params, models, weights, lambda found: Tensors.mean([params, *found.values()])
        )


class _Sampling(Configurable):
    mode: Mode = rc.option(
        "oracle",
        "`oracle` samples a regular graph in each round. In `local`, each node samples its receivers independently. "
        "`timeout` sends in the same way, and then listens for a fixed time instead of waiting for its senders",
        choices=get_args(Mode),
    )
    fanout: int = _FANOUT
    listen_s: float | None = with_default(_LISTEN_S, None)
    deadline_s: float | None = with_default(
        options.DEADLINE_S,
        None,
        "how long a round waits for its senders, or None for no limit. In the mode `timeout`, how long a node waits "
        "for a receiver to accept its model, 5 s by default",
    )


def _assemble(build: Build) -> rc.App:
    mode = build["mode"]
    for name in ("rule",) if mode == "timeout" else ("listen_s", "aggregator"):
        if build[name] is not None:
            hint = "Give mode='oracle'" if mode == "timeout" else "Give mode='timeout'"
            raise ConfigError("epidemic", f"{name} has no effect in the mode {mode}", hint=hint)
    if mode == "timeout":
        build.architecture = EPIDEMIC.variant(build.name, trainer=ListeningNode)
        build.adopt_own_defaults()
        fill_defaults(build, listen_s=0.1, deadline_s=5.0)
        related = {"aggregator": {"neighbours": "node*/aggregator"}}
        return assemble_peers(build, related, sharing_elements(build), {"aggregator": build.role("aggregator")})
    sampler = rc.ElementSpec(PeerSampler, options={"mode": mode, "count": "$count", **build.refer("fanout")})
    elements = {**mixing_elements(build, is_static=False), "changing_graph": sampler}
    return assemble_peers(build, {"worker": {"neighbours": rc.Topology("dynamic", of="node*/worker")}}, elements)


EPIDEMIC = MIXING.variant(
    "epidemic",
    _assemble,
    trainer=EpidemicNode,
    aggregator=PushAggregator,
    settings=[_Sampling],
    refuses={"topology": "it samples its own graph in each round. Set fanout and mode, or use dpsgd"},
)


@EPIDEMIC.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.Epidemic]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does."""
    return EPIDEMIC.build(model, data, given)
