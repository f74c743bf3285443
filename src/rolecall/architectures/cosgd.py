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

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any, Unpack

import numpy as np
import numpy.typing as npt
from msgspec import structs

import rolecall as rc
from rolecall.app.hardware import with_hardware
from rolecall.architectures.base.building.architecture import role_class
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters, check_ranges
from rolecall.architectures.base.building.ranges import warn_of_long_period
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import refer_to_training
from rolecall.architectures.base.peers.changing_graphs import AnyTopology
from rolecall.architectures.base.peers.peer import Peer
from rolecall.architectures.base.peers.replicas import LocalTraining
from rolecall.architectures.base.peers.sharing import AnySharing
from rolecall.architectures.base.stoppers import PeerEarlyStopper
from rolecall.architectures.base.training.testers import Tester
from rolecall.architectures.dpsgd import AdaptThenCombine, mixing_app
from rolecall.core.errors import ConfigError
from rolecall.core.ids import expand_range
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, Dataset, LearningRate

__all__ = ("AuxiliaryVariable", "CooperativeWorker", "MixingWorker", "app")

_TOLERANCE = 1e-6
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
    """Mixes with its neighbours. The weight of a neighbour that is lost or late stays with the worker's own model.

    Args:
        weights: the weight of each neighbour by its role, or one for all; None for Metropolis-Hastings weights.
    """

    def __init__(
        self,
        rounds: int = 100,
        local_steps: int = 1,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        deadline_s: float | None = None,
        tau: int = 4,
        weights: Mapping[str, float] | float | None = None,
    ) -> None:
        super().__init__(rounds, local_steps, batch_size, lr, test_every, deadline_s)
        check_ranges(self, tau=tau)
        self.tau = tau
        self.weights = weights

    async def mix(self, params: Tensors, round: int) -> Tensors:
        return await self.mix_with_neighbours(params, round)

    def mixing_weights(self, degree: int, degrees: Mapping[rc.RoleId, int]) -> list[float]:
        if self.weights is None:
            return super().mixing_weights(degree, degrees)
        theirs = [self.weights[who] if isinstance(self.weights, Mapping) else self.weights for who in degrees]
        return [max(0.0, 1 - sum(theirs)), *theirs]


class AuxiliaryVariable(MixingWorker):
    """Holds a model that is mixed, never trained. It may be the workers' only link, so losing it ends the run."""

    on_failure = "fail"
    data: Dataset = rc.element(optional=True)

    async def run_local_steps(self, params: Tensors, round: int) -> Tensors:
        return params


def app(
    model: AnyModel,
    data: AnyData,
    *,
    tau: int = 4,
    topology: AnyTopology | None = None,
    weights: npt.ArrayLike | None = None,
    auxiliary: int = 0,
    sharing: AnySharing = None,
    epochs: int | None = None,
    keep_optimizer: bool = True,
    deadline_s: float | None = None,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model, data, sharing, epochs, keep_optimizer, deadline_s, common: as for `dpsgd.app`.
        tau: the number of rounds between two mixing steps; a round has `local_steps` steps (1 by default).
        topology: W as a graph of the workers, with Metropolis-Hastings weights; by default "regular(4)".
        weights: W as a symmetric matrix without negative entries, whose rows sum to 1. It has a row for each worker,
            and then one for each auxiliary variable.
        auxiliary: v, the number of auxiliary variables, on the nodes `auxiliary1` and so on. They need `weights`.
    """
    if weights is not None and topology is not None:
        raise ConfigError("cosgd", "weights= overrides topology=", hint="Give only one of them")
    if auxiliary < 0 or (auxiliary and weights is None):
        hint = "Give 0, or a larger number and weights= with a row for each worker and each auxiliary variable"
        raise ConfigError("cosgd", f"auxiliary is {auxiliary}", hint=hint)
    warn_of_long_period("cosgd", common.get("rounds", 200), "mixing of the models", tau=tau)
    training = LocalTraining(epochs, keep_optimizer)
    if weights is None:
        graph = "regular(4)" if topology is None else topology
        return build_workers("cosgd", model, data, common, tau, graph, sharing, training, deadline_s)
    of_workers = omit_server_network(common) if auxiliary else common
    built = build_workers("cosgd", model, data, of_workers, tau, None, sharing, training, deadline_s)
    workers = list_workers(built)
    ids = [*workers, *(f"auxiliary{number + 1}/worker" for number in range(auxiliary))]
    matrix = _read_matrix(weights, len(workers), auxiliary)
    rows = [{ids[j]: row[j] for j in range(len(ids)) if j != i and row[j]} for i, row in enumerate(matrix)]
    built = rc.replace(built, "node*/worker", weights={"$cycle": rows[: len(workers)]})
    if auxiliary:
        nodes = f"auxiliary[1-{auxiliary}]"
        built = add_auxiliary(
            built, nodes, AuxiliaryVariable, {"weights": {"$cycle": rows[len(workers) :]}}, model, common
        )
    return connect(built, {who: list(row) for who, row in zip(ids, rows, strict=True)})


def build_workers(
    name: str,
    model: AnyModel,
    data: AnyData,
    common: Common,
    tau: int,
    topology: AnyTopology | None,
    sharing: AnySharing,
    training: LocalTraining,
    deadline_s: float | None,
) -> rc.App:
    """Build an application of `MixingWorker`s; without a topology, `connect` gives them their neighbours."""
    parameters = BuilderParameters(name, rounds=200, lr=0.3)
    options = parameters.refer(tau=tau)
    return mixing_app(
        MixingWorker,
        model,
        data,
        common,
        parameters,
        topology=topology,
        deadline_s=deadline_s,
        sharing=sharing,
        options=options,
        elements=refer_to_training(training.epochs, training.keep_optimizer, common, parameters),
    )


def list_workers(built: rc.App) -> list[str]:
    """Return the roles of the workers, before auxiliary variables are added."""
    return [f"{node}/worker" for nodes in built.nodes for node in expand_range(nodes)]


def omit_server_network(common: Common) -> Common:
    """Return the options for the workers of an application whose other nodes are added later."""
    return {**common, "server_network": None}


def add_auxiliary(
    built: rc.App, nodes: str, class_: type[rc.Role], options: Mapping[str, Any], model: AnyModel, common: Common
) -> rc.App:
    """Return the application with auxiliary variables on these nodes. They are tested, and stop early, like workers."""
    worker = next(iter(built.roles.values()))["worker"]
    shared = {
        key: value for key, value in worker.options.items() if key in ("rounds", "test_every", "deadline_s", "tau")
    }
    extensions = [each for each in worker.extensions if role_class(each) in (Tester, PeerEarlyStopper)]
    elements = {key: value for key, value in worker.elements.items() if key in _SHARED_ELEMENTS}
    if getattr(model, "has_personal_layers", False) is True:
        extensions = [each for each in extensions if each is not Tester]
        elements.pop("test_data", None)
    role = rc.RoleSpec(class_, {**shared, **options}, elements, extensions)
    relationships = dict(built.relationships)
    if PeerEarlyStopper in extensions:
        stopping = {"stopping_peers": "*/worker"}
        relationships["node*/worker"] = {**relationships["node*/worker"], **stopping}
        relationships[f"{nodes}/worker"] = stopping
    hardware = with_hardware(
        structs.replace(built, nodes={**built.nodes, nodes: rc.NodeSpec()}),
        common.get("devices"),
        common.get("network"),
        server_network=common.get("server_network"),
        clients="node*",
    )
    return structs.replace(hardware, roles={**built.roles, nodes: {"worker": role}}, relationships=relationships)


def connect(built: rc.App, neighbours: Mapping[str, list[str] | str]) -> rc.App:
    """Return the application with the neighbours of each role, or pattern of roles."""
    relationships = dict(built.relationships)
    for role, others in neighbours.items():
        relationships[role] = {**relationships.get(role, {}), "neighbours": others}
    return structs.replace(built, relationships=relationships)


def _read_matrix(weights: npt.ArrayLike, workers: int, auxiliary: int) -> list[list[float]]:
    size = workers + auxiliary
    hint = f"Give a symmetric {size} x {size} matrix without negative entries, whose rows sum to 1"
    try:
        matrix = np.asarray(weights, np.float64)
    except (TypeError, ValueError):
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
