"""Hierarchical federated learning (Abad et al. 2020): devices, cells, and a macro cell.

The devices of a cell run FedSGD with the cell's aggregator. Every `steps` steps, the macro cell averages the cells'
models and sends the mean back to them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Unpack

import anyio
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base import (
    CollectiveAggregator,
    Coordinator,
    EarlyStopper,
    GradientTrainer,
    LeafTester,
    Learner,
    LocalTester,
    RandomSelector,
    RoundCoordinator,
    TrainingReport,
)
from rolecall.architectures.base.building.parameters import BuilderParameters, check_ranges
from rolecall.architectures.base.building.workloads import (
    AnyData,
    AnyModel,
    Federated,
    clients_test,
    coordinator,
    federated_data,
    model_element,
    refer_to_batch_size,
    with_early_stopping,
    with_roles,
    with_test_limits,
    with_validation,
)
from rolecall.architectures.base.rounds.aggregators import STEP_HOOKS, GradientStepper
from rolecall.architectures.base.rounds.compression import (
    AnyCodec,
    CompressingClient,
    CompressingRelay,
    CompressingServer,
    with_codecs,
)
from rolecall.architectures.base.rounds.min_clients import LeafMinimumGuard, with_min_clients
from rolecall.architectures.base.rounds.trees import HeadReport, TreeHead, TreeKeeper, derive_deadline
from rolecall.architectures.base.tolerance import UPDATE_HOOKS, overrides
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, Gradient, LearningRate, Update, WeightedMean, lr_at
from rolecall.learn.metrics import mean_metrics

__all__ = ("Cell", "CellKeeper", "CompressingCell", "app", "divided", "lr_of_step")


class Cell(Learner, TreeHead, GradientStepper):
    """The aggregator of a cell: takes `steps` steps along the unweighted mean of its devices' gradients.

    `quorum` is how many of its devices a step needs, and `deadline_s` how long it waits for them; see `Tolerant`.
    """

    devices: rc.Group[GradientTrainer] = rc.many()

    def __init__(
        self, steps: int = 4, lr: LearningRate = 0.1, quorum: int | float = 0.5, deadline_s: float | None = None
    ) -> None:
        check_ranges(self, steps=steps, lr=lr, quorum=quorum, deadline_s=deadline_s)
        self.steps, self.lr, self.quorum, self.deadline_s = steps, lr, quorum, deadline_s

    @rc.task
    async def train(self, params: Tensors, round: int) -> Update:
        samples, means = 0, dict[str, float]()
        began_s = anyio.current_time()
        with self.busy():
            for step in range((round - 1) * self.steps, round * self.steps):
                with self._skipping_empty_round(round):
                    params, gradients = await self._train_step(params, step + 1, round)
                    samples += sum(gradient.samples for gradient in gradients.values())
                    means = mean_metrics(gradients.values())
        report = TrainingReport(round, samples, means.get("loss"), anyio.current_time() - began_s, layer=1)
        await self.trained.emit(report)  # for selectors; the devices have logged their samples
        return Update(params, samples, means.get("loss"))

    def describe_head(self) -> HeadReport:
        return HeadReport(1, list(self.devices))

    async def _train_step(self, params: Tensors, step: int, round: int) -> tuple[Tensors, dict[rc.RoleId, Gradient]]:
        """Return the model after a step, and the devices' results; their tensors are kept only for overridden hooks."""
        params = await self.prepare_download(params, step)
        call = self.call_round(self.with_assigned(self.devices), GradientTrainer.gradient, params, step)
        if overrides(self, Cell, (*STEP_HOOKS, *UPDATE_HOOKS)):
            gradients = await self.usable(call, params, round)
            return await self.stepped(gradients, params, round, equal=True), gradients
        mean, gradients = await self.average_gradients(call, params, round, equal=True)
        return await self.stepped({self.id: mean}, params, round, equal=True), gradients


class CellKeeper(rc.Extension, TreeKeeper, RoundCoordinator):
    """Extends the macro cell's coordinator: while a cell is lost, the other cells adopt its devices."""

    async def round(self, round: int, params: Tensors) -> Tensors:
        await self.repair_tree(round)
        return await super().round(round, params)  # type: ignore[safe-super]


class CompressingCell(CompressingRelay):
    """Extends a cell: compresses its links to the macro cell and to its devices."""

    compressing_clients: rc.Group[CompressingClient] = rc.many("devices")


def app(
    model: AnyModel,
    data: AnyData,
    *,
    cells: int = 2,
    steps: int = 4,
    batch_size: int | None = DEFAULT_BATCH_SIZE,
    upload: AnyCodec | None = None,
    download: AnyCodec | None = None,
    **common: Unpack[Federated],
) -> rc.App:
    """Build an application for `rc.run` from a model and data, with the options of `fedavg.app` and 50 rounds by
    default.

    The clients are split into `cells` cells, in order and as evenly as possible. `steps` is the number of steps in a
    cell between two global averages (the paper's H). `batch_size` is the number of samples per gradient, or None for
    all of a device's data. `quorum` applies both to the devices in a cell's step and to the cells in a round.
    `deadline_s` is how long a step waits for the devices, or None for no limit; the deadline for a cell is derived from
    it.
    """
    parameters = BuilderParameters("hfl", rounds=50, lr=0.1, quorum=0.5, deadline_s=None)
    share, count, tested = federated_data(model, data, None, common, parameters)
    limits = parameters.refer_to(common, "quorum", "deadline_s")
    first = coordinator(Coordinator, parameters.refer_to(common, "rounds", "quorum"), model, tested, tester=LeafTester)
    first = with_test_limits(with_validation(first, share, common, in_tree=True), limits)
    own = parameters.refer_to(common, "lr") | limits
    training = refer_to_batch_size(batch_size, share, parameters) | {"lr": own["lr"]}
    if callable(
        lr := common.get("lr")
    ):  # the schedule of the devices is made for this number of steps, so it is no parameter
        training["lr"] = partial(lr_of_step, lr, steps)
        own["steps"] = steps
    else:
        own |= parameters.refer(steps=steps)
    deadline = rc.ElementSpec(
        factory=derive_deadline, options={"deadline_s": own["deadline_s"], "steps": [own["steps"]]}
    )
    keeping = {"head_deadline_s": deadline, "head_count": rc.ElementSpec(value=int(cells))}
    first = structs.replace(first, elements={**first.elements, **keeping}, extensions=[*first.extensions, CellKeeper])
    first = with_min_clients(first, common, count, parameters, LeafMinimumGuard)
    equal = rc.ElementSpec(WeightedMean, options={"weighting": "equal"})
    macro = {
        "coordinator": with_early_stopping(first, EarlyStopper, common, parameters),
        "selector": rc.RoleSpec(RandomSelector),
        "aggregator": rc.RoleSpec(CollectiveAggregator, elements={"rule": equal}),
    }
    elements = {"model": model_element(model), "data": share}
    device = rc.RoleSpec(GradientTrainer, training, elements, [LocalTester] if clients_test(first) else [])
    members = {
        f"cell{number}": {"devices": f"device[{first}-{last}]/trainer"}
        for number, (first, last) in enumerate(divided(count, cells), 1)
    }
    below = {"trainers": "cell*/cell", "heads": "cell*/cell", "leaves": "device*/trainer"}
    app = rc.App(
        name="hfl",
        parameters=parameters.values,
        nodes={"macro": rc.NodeSpec(), f"cell[1-{cells}]": rc.NodeSpec(), f"device[1-{count}]": rc.NodeSpec()},
        roles={
            "macro": macro,
            "cell*": {"cell": rc.RoleSpec(Cell, own, {"model": model_element(model)})},
            f"device[1-{count}]": {"trainer": device},
        },
        relationships={"macro": below, **members},
        start="macro/coordinator.run",
        model="macro/coordinator",
        seed=common.get("seed"),
    )
    places = {"trainer": "device*/trainer", "aggregator": "macro/aggregator", "selector": "macro/selector"}
    app = with_roles(app, common, defaults=parameters.defaults, **places)
    extensions = {"coordinator": CompressingServer, "cell": CompressingCell, "trainer": CompressingClient}
    return with_codecs(app, upload, download, extensions=extensions)


def lr_of_step(lr: Callable[[int], float], steps: int, step: int) -> float:
    """Return the learning rate of a device's step (counted from 1), given `steps` steps per round."""
    return lr_at(lr, (step - 1) // steps + 1)


def divided(devices: int, cells: int) -> list[tuple[int, int]]:
    """Return the first and last device (counted from 1) of each cell, split in order and as evenly as possible."""
    if not 1 <= cells <= devices:
        raise ConfigError("hfl", f"{cells} cells for {devices} devices", hint="Each cell needs at least one device")
    ends = [devices * cell // cells for cell in range(cells + 1)]
    return [(before + 1, end) for before, end in pairwise(ends)]
