"""Cooperative SGD, A(tau, W, v) (Wang and Joshi 2018): local steps, and a mixing of the models every `tau` rounds.

`X <- (X - lr G) S`, where the columns of X are the models of the n workers and v auxiliary variables, which have no
gradient, and S is the matrix W in every `tau`-th round and the identity otherwise. The step comes before the mixing
(adapt-then-combine), so these are instances in their adapt-then-combine variants:

=======================  ====  ==========================  =
fully synchronous SGD    1     the mean of all             0
`prsgd`                  any   the mean of all             0
`dpsgd`                  1     a sparse graph              0
`easgd`                  any   a star around the variable  1
=======================  ====  ==========================  =
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Mapping
from operator import attrgetter
from typing import Any, Unpack, cast

import anyio
import numpy as np
import numpy.typing as npt
from msgspec import structs

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build, extend_role, role_class
from rolecall.architectures.base.building.useless_options import warn_of_long_period
from rolecall.architectures.base.families.elements import AnyData, AnyModel, WorkloadElements, has_personal_layers
from rolecall.architectures.base.families.peers import connect_peers, fill_defaults, finish_peers, prepare_peers
from rolecall.architectures.base.host import awaiting_return, is_restarted
from rolecall.architectures.base.peers.catching_up import CommonModel, PeerGreeting
from rolecall.architectures.base.peers.changing_graphs import AnyTopology, name_members
from rolecall.architectures.base.peers.peer import Peer
from rolecall.architectures.base.peers.sharing import read_sharing
from rolecall.architectures.base.stoppers import PeerEarlyStopper
from rolecall.architectures.base.tolerance import RETURN_WAIT_S
from rolecall.architectures.base.training.model_needs import ModelNeed
from rolecall.architectures.base.training.testers import Tester
from rolecall.architectures.dpsgd import MIXING, AdaptThenCombine, SharedModel, assemble_mixing, mixing_elements
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable, constructor_options
from rolecall.core.tensors import Tensors
from rolecall.learn import Dataset

__all__ = ("AuxiliaryVariable", "CooperativeWorker", "MixingWorker", "app")

_TOLERANCE = 1e-6
_SHARED_OPTIONS = ("rounds", "test_every", "deadline_s", "tau")
_SHARED_ELEMENTS = ("model", "test_data", "early_stopping", "sharing_method")


class CooperativeWorker(Peer):
    """Takes local steps in each round, and mixes every `tau` rounds; subclasses define `mix`."""

    tau = 1

    async def one_round(self, params: Tensors, round: int) -> Tensors:
        trained = await self.run_local_steps(params, round)
        return await self.mix(trained, round) if (round + 1) % self.tau == 0 else trained

    @abstractmethod
    async def mix(self, params: Tensors, round: int) -> Tensors:
        """Return this worker's column of `X W`."""


class MixingWorker(CooperativeWorker, AdaptThenCombine):
    """Mixes with its neighbours. The weight of a neighbour that is lost or late stays with the worker's own model."""

    _common_options = ("tau",)

    tau: int = rc.option(4, "the number of rounds between two mixing steps", minimum=1)
    weights: Mapping[str, float] | float | None = rc.option(
        None, "the weight of each neighbour by its role, or one for all; None for Metropolis-Hastings weights"
    )

    async def mix(self, params: Tensors, round: int) -> Tensors:
        return await self.mix_with_neighbours(params, round)

    def mixing_weights(self, degree: int, degrees: Mapping[rc.RoleId, int]) -> list[float]:
        if self.weights is None:
            return super().mixing_weights(degree, degrees)
        theirs = [self.weights[who] if isinstance(self.weights, Mapping) else self.weights for who in degrees]
        return [max(0.0, 1 - sum(theirs)), *theirs]


class AuxiliaryVariable(MixingWorker):
    """Holds a model that is mixed, never trained. It may be the workers' only link, so losing it ends the run.

    It reaches each mixing step long before the workers, so its deadline starts when a neighbour's model arrives.
    """

    on_failure = "fail"
    _is_auxiliary = True
    data: Dataset = rc.element(optional=True)
    transform_stages = ("on_server", "on_result")
    _mixed_rounds = 0
    _is_deserted = False

    def _list_model_needs(self) -> list[ModelNeed]:
        return []

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        return params

    async def main(self) -> None:
        self._mixed_rounds = self.state.round // self.tau * self.tau
        if not self.neighbours and self.weights and self.state.round < self.rounds:  # alone, it would end at once
            await self._await_member(self.neighbours, self.state.round + 1)
        await super().main()
        if self.weights and self._mixed_rounds <= self.state.round - self.tau:
            text = "its model was last mixed in round %d of %d, and lacks the workers' training since."
            self.logger.warning(text, self._mixed_rounds, self.state.round)

    async def rejoin_peers(self) -> None:
        await self._await_workers()
        await super().rejoin_peers()

    async def _await_workers(self) -> None:
        """Wait for a while if all workers are away; alone, it would run through its rounds."""
        if self.weights and not self.neighbours and not self._is_deserted:
            with awaiting_return(self, RETURN_WAIT_S if is_restarted(self) else self.deadline_s or RETURN_WAIT_S):
                await self.neighbours.wait(1)
        self._is_deserted = not self.neighbours

    async def collected(self, round: int) -> Mapping[rc.RoleId, SharedModel]:
        if self.deadline_s is not None:
            await self._await_first_model(round)
        while not (found := await super().collected(round)) and not self.neighbours and not self._is_deserted:
            self._sent_round = round - 1  # its model was lost with them, so those that return mix in this round
            await self._await_workers()
            await self._await_first_model(round)  # meanwhile, the others return too
            await self.share(self.params, round)
        if found:
            self._mixed_rounds = round + 1
        return found

    async def _await_first_model(self, round: int) -> None:
        buffer = cast(Any, self.models).buffer
        while sources := await self.sources_in(round):
            with self.waiting_for(sources.__iter__, round + 1, "exchange"), anyio.CancelScope() as self._wait:
                buffer.put_first([await buffer.take(round)], attrgetter("params.nbytes"))  # an inbox cannot peek
                break

    async def note_absent_peer(self, who: rc.RoleId) -> None:
        await super().note_absent_peer(who)
        if self._wait is not None:
            self._wait.cancel()

    def _make_greeting(self, who: rc.RoleId) -> PeerGreeting:
        """Tell a worker that it is behind only if it has missed a mixing step."""
        return structs.replace(super()._make_greeting(who), finished=max(0, self._mixed_rounds - 1))

    def describe_model(self) -> CommonModel:
        """Return the model with the round of its last mixing step; a worker would skip the rounds since then."""
        return structs.replace(super().describe_model(), round=self._mixed_rounds)

    async def adopt_model(self, found: CommonModel) -> None:
        """Keep a model that has been mixed; a single worker's is no substitute for it."""
        await super().adopt_model(structs.replace(found, params=self.params) if self._mixed_rounds else found)


class _Matrix(Configurable):
    topology: AnyTopology | None = rc.option(
        None, 'W as a graph of the workers, with Metropolis-Hastings weights; by default "regular(4)"'
    )
    weights: npt.ArrayLike | None = rc.option(
        None,
        "W as a symmetric matrix without negative entries, whose rows sum to 1. It has a row for each worker, and then "
        "one for each auxiliary variable",
    )
    auxiliary: int = rc.option(
        0, "v, the number of auxiliary variables, on the nodes `auxiliary1` and so on; they need `weights`", minimum=0
    )


def _assemble(build: Build) -> rc.App:
    weights, auxiliary = build["weights"], build["auxiliary"]
    if auxiliary and weights is None:
        hint = "Give 0, or a larger number and weights= with a row for each worker and each auxiliary variable"
        raise ConfigError("cosgd", f"auxiliary is {auxiliary}", hint=hint)
    warn_of_long_period("cosgd", build["rounds"], "mixing of the models", tau=build["tau"])
    if weights is None:
        fill_defaults(build, topology="regular(4)")
        return assemble_mixing(build, without=["weights"])
    for name in "topology", "rule", "secure":  # each of them implies its own weights
        if build[name] is not None:
            raise ConfigError("cosgd", f"weights= overrides {name}=", hint="Give only one of them")
    workload = prepare_peers(build)
    count = workload.clients
    ids = [*map(str, name_members("worker", count)), *(f"auxiliary{number + 1}/worker" for number in range(auxiliary))]
    matrix = _read_matrix(weights, count, auxiliary)
    linked = [[j for j in range(len(ids)) if j != i and row[j]] for i, row in enumerate(matrix)]
    # `finish_peers` gives the sites' names to relationships, but not to options.
    named = [*map(str, name_members("worker", count, build.sites.names if build.sites else ())), *ids[count:]]
    if apart := _find_unreachable(linked):
        text = "cosgd: weights has no path from %s to %s, so their models never mix. Link them by a weight above 0."
        logging.getLogger(__name__).warning(text, named[0], named[min(apart)])
    rows = [{named[j]: row[j] for j in others} for row, others in zip(matrix, linked, strict=True)]
    nodes = f"auxiliary[1-{auxiliary}]"
    variables = {nodes: rc.RoleSpec(AuxiliaryVariable, {"weights": {"$cycle": rows[count:]}})} if auxiliary else {}
    neighbours = {who: [ids[j] for j in others] for who, others in zip(ids, linked, strict=True)}
    return assemble_weighted(build, workload, {"$cycle": rows[:count]}, variables, neighbours)


def assemble_weighted(
    build: Build,
    workload: WorkloadElements,
    weights: object,
    variables: Mapping[str, rc.RoleSpec],
    neighbours: Mapping[str, Any],
) -> rc.App:
    """Return an application of workers with `weights`, auxiliary `variables` by node, and `neighbours` by role."""
    app = connect_peers(build, {}, mixing_elements(build, is_static=True), workload=workload, weights=weights)
    if getattr(read_sharing(build["sharing"]), "averaging", None) == "senders":
        text = "%s: sharing= ignores the mixing weights, and takes a plain mean. Give it averaging='weighted'."
        logging.getLogger(__name__).warning(text, build.name)
    for nodes, variable in variables.items():
        app = _add_auxiliary(build, app, nodes, variable)
    related = {role: {**app.relationships.get(role, {}), "neighbours": others} for role, others in neighbours.items()}
    return finish_peers(build, structs.replace(app, relationships={**app.relationships, **related}))


def _add_auxiliary(build: Build, app: rc.App, nodes: str, variable: rc.RoleSpec) -> rc.App:
    """Return the application with auxiliary variables on these nodes. They are tested, and stop early, like workers."""
    worker = next(iter(app.roles.values()))["worker"]
    own = build["trainer"] if isinstance(build["trainer"], rc.RoleSpec) else worker  # it overrides the builder's values
    taken = constructor_options(build.role_class("trainer")).keys() & _SHARED_OPTIONS
    shared = {key: value for key, value in {**worker.options, **own.options}.items() if key in taken}
    elements = {key: value for key, value in {**worker.elements, **own.elements}.items() if key in _SHARED_ELEMENTS}
    present = {role_class(each) for each in (*worker.extensions, *own.extensions)}
    if has_personal_layers(build.model):
        present.discard(Tester)
        elements.pop("test_data", None)
    extensions = [each for each in (Tester, PeerEarlyStopper) if each in present]
    relationships = dict(app.relationships)
    if PeerEarlyStopper in extensions:
        stopping = {"stopping_peers": "*/worker"}
        relationships["node*/worker"] = {**relationships["node*/worker"], **stopping}
        relationships[f"{nodes}/worker"] = stopping
    roles = dict(app.roles)
    if PeerEarlyStopper in extensions and getattr(variable.class_, "holds_run_model", False):
        place, specs = next(iter(roles.items()))
        roles[place] = {**specs, "worker": extend_role(worker, is_stand_in=rc.ElementSpec(value=True))}
    roles[nodes] = {"worker": rc.RoleSpec(variable.class_, {**shared, **variable.options}, elements, extensions)}
    return structs.replace(app, nodes={**app.nodes, nodes: rc.NodeSpec()}, roles=roles, relationships=relationships)


def _find_unreachable(linked: list[list[int]]) -> set[int]:
    """Return the nodes to which the first has no path, given the neighbours of each."""
    import networkx  # slow to import, and most runs give no matrix

    graph = networkx.from_dict_of_lists(dict(enumerate(linked)))
    return set(graph) - networkx.node_connected_component(graph, 0)


def _read_matrix(weights: npt.ArrayLike, workers: int, auxiliary: int) -> list[list[float]]:
    size = workers + auxiliary
    hint = f"Give a symmetric {size} x {size} matrix without negative entries, whose rows sum to 1"
    try:
        matrix = np.asarray(weights, np.float64)
    except TypeError, ValueError:
        raise ConfigError("cosgd", "weights is not a matrix of numbers", hint=hint) from None
    if matrix.shape != (size, size):
        problem = f"weights has the shape {list(matrix.shape)}, for {workers} workers and auxiliary={auxiliary}"
    elif not (matrix >= -_TOLERANCE).all():
        problem = f"weights has the entry {matrix.min()}"
    elif not np.allclose(matrix, matrix.T, rtol=_TOLERANCE, atol=0):
        problem = "weights is not symmetric"
    elif not np.allclose(sums := matrix.sum(axis=1), 1, rtol=0, atol=_TOLERANCE):
        problem = f"a row of weights sums to {sums[np.abs(sums - 1).argmax()]:g}"
    else:
        rows: list[list[float]] = matrix.clip(0).tolist()
        return rows
    raise ConfigError("cosgd", problem, hint=hint)


COSGD = MIXING.variant(
    "cosgd", _assemble, trainer=MixingWorker, settings=[_Matrix], defaults={"rounds": 200}, refuses={"secure": None}
)


@COSGD.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.CoSGD]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does."""
    return COSGD.build(model, data, given)
