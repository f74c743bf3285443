"""E-Tree learning (Yang et al. 2021): a tree of aggregators that run on the devices that hold the data.

The leaves train. A cluster of the first layer averages its leaves, weighted by samples, `steps` times per aggregation
of the layer above, and so on up to the root, so most messages stay within a cluster. Every aggregator runs on one of
the devices below it, and a device may host several. An organizer can rebuild the lowest layer during the run so that
each cluster's label distribution matches the global one, which is our interpretation of the paper's clustering.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any, Unpack

import msgspec
import numpy as np
from msgspec import UNSET

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base import (
    DataReporter,
    LayeredCollectiveAggregator,
    Learner,
    Organizer,
    RoundCoordinator,
    Trainer,
)
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import Architecture, Build
from rolecall.architectures.base.building.copies import with_own_copies
from rolecall.architectures.base.families.common import CommonSettings, finish
from rolecall.architectures.base.families.elements import AnyData, AnyModel, prepare_workload
from rolecall.architectures.base.families.rounds import (
    Aggregation,
    aggregation_elements,
    make_coordinator,
    make_trainer,
    require_group_for_rule,
)
from rolecall.architectures.base.host import warn_once
from rolecall.architectures.base.rounds.compression import Codecs, CompressingClient, CompressingRelay, with_codecs
from rolecall.architectures.base.rounds.min_clients import MinimumSettings
from rolecall.architectures.base.rounds.trees import WITHOUT_PRIVACY, TreeKeeper, wait_for_heads
from rolecall.architectures.base.tolerance import answered
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable, added_later, with_default
from rolecall.core.tensors import Tensors
from rolecall.learn.merging import count_needed_updates, keep_parts

__all__ = ("Adopted", "Cluster", "ETreeCoordinator", "LayerStages", "Relocated", "Reorganized", "app", "tree")

_ORGANIZE_EVERY = rc.option(5, "the rounds after which an organizer rebuilds the lowest layer", minimum=1)


class Adopted(msgspec.Struct):
    """The children assigned to a cluster, or None if it uses all members of its relationship."""

    children: list[rc.RoleId] | None = None


class Cluster(LayeredCollectiveAggregator):
    """Averages its children `steps` times per aggregation of the layer above.

    `children` lists all potential children; `adopt` selects a subset of them.
    """

    adopted = rc.State(Adopted)
    fraction: float = added_later(options.FRACTION)

    @rc.service
    async def adopt(self, children: list[rc.RoleId]) -> None:
        """Train with these children from the next step on."""
        # Without `smallest_group`, only the earlier steps show that losses have made the group too small for the rule.
        rule = vars(self).get("rule")  # reading the element would count as applying it
        needed = 0 if rule is None else count_needed_updates(rule)
        self.adopted, self.state.expected = Adopted(children), min(self.state.expected, needed)

    @property
    def own(self) -> rc.Group[Learner]:
        """Return the current children."""
        own = self.children
        if self.adopted.children is not None:
            own = own.only(child for child in self.adopted.children if child in own)
        if not own:
            raise rc.errors.RelationshipError(self.id, "children", "has no member that could train")
        return own

    def _current_children(self) -> rc.Group[Learner]:
        return self._sample(super()._current_children(), self._round)


class LayerStages(rc.Extension):
    """Extends a cluster: applies only the stages of transforms that belong to its layer."""

    layer_stages: list[str] = rc.element()

    @property
    def transform_stages(self) -> list[str]:
        return self.layer_stages


class ETreeCoordinator(RoundCoordinator, TreeKeeper):
    """Runs the rounds of the tree's root; the children of a lost cluster are adopted by other clusters."""

    root: Cluster = rc.one()

    rounds: int = 20
    organize_every: int = _ORGANIZE_EVERY
    cluster: Mapping[str, Any] | None = rc.option(None, "the options of the clusters that extensions assign")

    def __post_init__(self) -> None:
        super().__post_init__()
        self.cluster = self.cluster or {"steps": 2}

    async def round(self, round: int, params: Tensors) -> Tensors:
        await self.before_round(round)
        await self.repair_tree(round)
        with nullcontext() if self.head_deadline_s is None else rc.deadline(self.head_deadline_s):
            update = await self.root.train(keep_parts(params, self._round_start), round)
        if update.samples:
            self.log_means(round, "train", [update])
        else:
            self._report_empty_round(round, "no cluster has sent an update")
        await self.after_round(round, update.params)
        return update.params

    async def before_round(self, round: int) -> None:
        """Run before each round; extensions override it."""


class Reorganized(ETreeCoordinator):
    """Extends the coordinator: rebuilds the lowest layer in the first round and every `organize_every` rounds.

    An organizer proposes groups of the current leaves, and the clusters adopt them.
    """

    organizer: Organizer = rc.one()
    clusters: rc.Group[Cluster] = rc.many()

    async def before_round(self, round: int) -> None:
        if (round - 1) % self.organize_every == 0:
            groups = await self.organizer.organize(len(self.clusters))
            await self.rebuild(groups)
            self.log(round=round, groups="; ".join(" ".join(group) for group in groups))
        await super().before_round(round)

    async def rebuild(self, groups: list[list[rc.RoleId]]) -> None:
        """Assign one group to each existing cluster."""
        plan = dict(zip(self.clusters, groups, strict=False))  # a cluster may have come or gone meanwhile
        if len(groups) != len(self.clusters):
            text = "its organizer has made %d groups for %d clusters, so some leaves may train twice or not at all."
            warn_once(self, None, text, len(groups), len(self.clusters))
        clusters = self.clusters.only(plan).within(quorum=0, deadline_s=self.head_deadline_s)
        replies = await answered(self, clusters.call_each(lambda cluster: Cluster.adopt.bind(plan[cluster])))
        if replies.failures:
            self._whole_tree = None


class Relocated(Reorganized):
    """Extends the coordinator of a two-level tree: each cluster moves to a device of its group.

    If a group has no cluster on its first device, one is assigned there. Clusters that are no longer needed are
    stopped.
    """

    nodes: rc.Group[rc.NodeRole] = rc.many()

    async def rebuild(self, groups: list[list[rc.RoleId]]) -> None:
        wanted = {rc.RoleId(f"{group[0].home}/cluster1"): group for group in groups}
        before = self.clusters.ids
        for cluster, children in wanted.items():
            if cluster not in before:
                spec = rc.RoleSpec("rolecall.architectures.etree:Cluster", self.cluster or {})
                everybody = sorted({f"*/{child.name}" for child in children})
                await self.node(cluster).assign(spec, cluster.name, {"children": everybody})
            await self.clusters[cluster].adopt(children)
        await self.root.adopt(list(wanted))
        for cluster in before:
            if cluster not in wanted:
                await self.node(cluster).stop(cluster)

    def node(self, role: rc.RoleId) -> rc.NodeRole:
        """Return the native role of a role's node."""
        return self.nodes[rc.RoleId(f"{role.home}/node")]


class Layers(Configurable):
    """The shape of the tree."""

    clusters: Sequence[int] = rc.option((2,), "the clusters in each layer below the root: (4, 2) gives three levels")
    steps: Sequence[int] = rc.option(
        (2,), "for each of these layers, how often a cluster averages per aggregation of the layer above", minimum=1
    )
    relocate: bool = rc.option(False, "with `organize_every`, move each cluster to a device of its new group")
    organize_every: int | None = with_default(_ORGANIZE_EVERY, None)
    nodes: int | Sequence[str] | None = options.NODES


def _assemble(build: Build) -> rc.App:
    clusters, steps, relocate = build["clusters"], build["steps"], build["relocate"]
    organized, top = build["organize_every"] is not None, len(clusters) + 1
    if len(steps) != len(clusters):
        raise ConfigError("etree", f"steps={(*steps,)} for clusters={(*clusters,)}", hint="Give steps for each layer")
    if relocate and (not organized or top != 2):
        raise ConfigError("etree", "relocate=True", hint="It needs organize_every and a tree of two levels")
    workload = prepare_workload(build)
    count, limits = workload.clients, build.refer("quorum", "deadline_s")
    lowest = {"steps": (*steps, 1)[0], **limits, **(build.refer("fraction") if build.is_changed("fraction") else {})}
    extensions: list[type[rc.Role]] = [Relocated if relocate else Reorganized] if organized else []
    extensions.append(TreeKeeper)  # so that a user's class of coordinator takes its relationships too
    keeping = wait_for_heads(limits["deadline_s"], [*steps, 1], sum(clusters) + 1)
    idle = [] if organized else ["organize_every"]
    first = make_coordinator(build, workload, keeping, extensions, in_tree=True, without=idle, cluster=lowest)
    leaf = msgspec.structs.replace(make_trainer(build, workload, first), extensions=[DataReporter])
    roles = {f"node[1-{count}]": {"leaf": leaf}, "node1": {"coordinator": first}}
    below = {"root": f"node1/cluster{top}", "heads": "node*/cluster*", "leaves": "node*/leaf"}
    relationships: dict[str, dict[str, Any]] = {"node1/coordinator": below}
    heads, smallest = tree(count, clusters), count // (*clusters, 1)[0]
    for node, layer, children in heads:
        roles.setdefault(node, {})[f"cluster{layer}"] = _make_cluster(build, layer, lowest, smallest)
        everybody = organized and layer == 1
        relationships[f"{node}/cluster{layer}"] = {"children": "node*/leaf" if everybody else children}
    if organized:
        roles["node1"]["organizer"] = rc.RoleSpec(Organizer)
        relationships["node1/organizer"] = {"trainers": "node*/leaf"}
        below["clusters"] = "node*/cluster1"
    if relocate:
        below["nodes"] = "node*/node"
        relationships["node*/node"] = {"manager": "node1/coordinator"}
        relationships["node1/cluster2"]["children"] = "node*/cluster1"
    app = rc.App(
        name="etree",
        nodes={f"node[1-{count}]": rc.NodeSpec()},
        roles=roles,
        relationships=relationships,
        start="node1/coordinator.run",
        model="node1/coordinator",
    )
    app = finish(build, app, coordinator="node1/coordinator", trainer="node*/leaf", aggregator="node*/cluster*")
    if relocate:
        _require_plain_clusters(build, app.roles["node1"]["cluster1"])
    require_group_for_rule(build, smallest, "cluster")
    extended = {"leaf": CompressingClient, "cluster": CompressingRelay}
    return with_codecs(app, build["upload"], build["download"], extensions=extended)


def _make_cluster(build: Build, layer: int, lowest: dict[str, Any], smallest: int) -> rc.RoleSpec:
    """Return a cluster; the lowest layer handles the clients' updates, and the root the result of a round."""
    steps = (*build["steps"], 1)
    layers = {"rule": 1, "on_server": 1, "on_result": len(steps), "optimizer": len(steps)}
    own = [part for part in layers if layers[part] == layer]
    elements = {} if layer == 1 else wait_for_heads(lowest["deadline_s"], steps[: layer - 1])
    elements |= {name: each for name, each in aggregation_elements(build).items() if name in own}
    if "rule" in elements:
        elements["rule"] = with_own_copies(elements["rule"])
        elements["smallest_group"] = rc.ElementSpec(value=smallest)
    if build["transforms"]:
        elements["layer_stages"] = rc.ElementSpec(value=[part for part in own if part.startswith("on_")])
    higher = {"steps": steps[layer - 1], "layer": layer, "quorum": lowest["quorum"]}
    return rc.RoleSpec(
        Cluster, lowest if layer == 1 else higher, elements, [LayerStages] if build["transforms"] else []
    )


def _require_plain_clusters(build: Build, cluster: rc.RoleSpec) -> None:
    """Raise `ConfigError` for a part of the lowest layer that the clusters of `Relocated` would lack."""
    lost = [f"{word}=" for word in ("aggregator", "upload", "download", "rule") if build[word] is not None]
    held = cluster.elements.get("update_transforms")
    if held is not None and any("on_server" in each.list_stages() for each in held.value):
        lost.append("the transforms' `on_server`")
    if lost:
        problem = f"relocate=True creates new, plain clusters, so {lost[0]} would have no effect"
        raise ConfigError("etree", problem, hint="Remove one of these options")


ETREE = Architecture(
    "etree",
    _assemble,
    {"coordinator": ETreeCoordinator, "trainer": Trainer, "aggregator": Cluster},
    settings=(CommonSettings, MinimumSettings, Codecs, Aggregation, Layers),
    fixed={"cluster": UNSET, "layer": UNSET},
    refuses=WITHOUT_PRIVACY,
    on_request=["local_steps", "keep_optimizer"],
)


@ETREE.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.ETree]) -> rc.App:
    """Build an application for `rc.run` from a model and data, as `fedavg.app` does.

    `quorum` is how many of its children a cluster needs in a round, and `deadline_s` how long a cluster of the lowest
    layer waits for its leaves; the deadlines of higher layers are derived from it. `fraction` and `rule` apply to the
    leaves in each step of a cluster, and `optimizer` to the result of the root.
    """
    return ETREE.build(model, data, given)


def tree(nodes: int, clusters: Sequence[int]) -> list[tuple[str, int, list[str]]]:
    """Return the aggregators of a tree over `node1`, `node2`, ...: the node, layer (from 1) and children of each.

    Each layer is split into one part per cluster; an aggregator runs on the first node of its part.
    """
    if list(clusters) != sorted(clusters, reverse=True) or not all(1 <= count <= nodes for count in clusters):
        hint = f"Give each layer 1 to {nodes} clusters, and no more than the layer below it"
        raise ConfigError("etree", f"clusters={(*clusters,)} for {nodes} nodes", hint=hint)
    found: list[tuple[str, int, list[str]]] = []
    below = [(f"node{number}", "leaf") for number in range(1, nodes + 1)]
    for layer, count in enumerate((*clusters, 1), 1):
        parts = [[below[int(at)] for at in part] for part in np.array_split(np.arange(len(below)), count)]
        found += [(part[0][0], layer, [f"{node}/{role}" for node, role in part]) for part in parts if part]
        below = [(part[0][0], f"cluster{layer}") for part in parts if part]
    return found
