"""Hierarchical federated learning (Abad et al. 2020): devices, cells, and a macro cell.

The devices of a cell run FedSGD with the cell's aggregator. Every `steps` steps, the macro cell averages the cells'
models and sends the mean back to them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import pairwise
from typing import Any, ClassVar, Unpack

import anyio

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base import GradientTrainer, Learner, RoundCoordinator, TrainingReport
from rolecall.architectures.base.building import options
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.copies import with_own_copies
from rolecall.architectures.base.building.needs import Need
from rolecall.architectures.base.families.common import finish
from rolecall.architectures.base.families.elements import AnyData, AnyModel, prepare_workload
from rolecall.architectures.base.families.rounds import (
    ROUNDS,
    aggregation_elements,
    make_coordinator,
    make_trainer,
    require_group_for_rule,
)
from rolecall.architectures.base.rounds.aggregators import GradientStepper
from rolecall.architectures.base.rounds.compression import (
    CompressingClient,
    CompressingRelay,
    CompressingServer,
    with_codecs,
)
from rolecall.architectures.base.rounds.trees import WITHOUT_PRIVACY, HeadReport, TreeHead, TreeKeeper, wait_for_heads
from rolecall.architectures.base.tolerance import UPDATE_HOOKS, Sent
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable, added_later
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, LearningRate, Update, WeightedMean, lr_at
from rolecall.learn.merging import keep_parts
from rolecall.learn.metrics import mean_metrics
from rolecall.learn.transforms import Stage

__all__ = ("Cell", "CellKeeper", "CompressingCell", "app", "divided", "lr_of_step")


class Cell(Learner, TreeHead, GradientStepper):
    """The aggregator of a cell: takes `steps` steps along the unweighted mean of its devices' gradients.

    `quorum` is how many of its devices a step needs, and `deadline_s` how long it waits for them; see `Tolerant`.
    """

    devices: rc.Group[GradientTrainer] = rc.many()
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_server",)
    _hook_needs: ClassVar[Mapping[str, Need]] = {**UPDATE_HOOKS, "stepped": "all_updates"}

    steps: int = rc.option(4, "the steps in a cell between two global averages, the paper's H", minimum=1)
    lr: LearningRate = options.LR
    quorum: int | float = options.QUORUM
    deadline_s: float | None = options.DEADLINE_S
    fraction: float = added_later(options.FRACTION)

    @rc.task
    async def train(self, params: Tensors, round: int) -> Update:
        samples, means = 0, dict[str, float]()
        began_s = anyio.current_time()
        with self.busy():
            for step in range((round - 1) * self.steps, round * self.steps):
                with self._skipping_empty_round(round):
                    stepped, gradients = await self._train_step(params, step + 1, round)
                    params = keep_parts(stepped, params)
                    self._require_server_transforms()
                    samples += sum(gradient.samples for gradient in gradients.values())
                    means = mean_metrics(gradients.values())
        if samples:
            self._warn_of_unread_parts()
        report = TrainingReport(round, samples, means.get("loss"), anyio.current_time() - began_s, layer=1)
        await self.trained.emit(report)  # for selectors; the devices have logged their samples
        return Update(params, samples, means.get("loss"))

    def describe_head(self) -> HeadReport:
        return HeadReport(1, list(self.devices))

    async def _train_step(self, params: Tensors, step: int, round: int) -> tuple[Tensors, dict[rc.RoleId, Gradient]]:
        """Return the model after a step, and the devices' results; their tensors are kept only where needed."""
        self._round = step
        params = keep_parts(await self.prepare_download(params, step), params)
        devices = self._sample(self.with_assigned(self.devices), step)
        call = self.call_round(devices, GradientTrainer.gradient, params, step)
        if not self._accepts_mean():
            gradients = await self.usable(call, params, round)
            return await self.stepped(gradients, params, round, equal=True), gradients
        mean, gradients = await self.average_gradients(call, params, round, equal=True)
        return await self.stepped({self.id: mean}, params, round, equal=True), gradients

    async def _receive_result(self, who: rc.RoleId, sent: Sent, like: Tensors, round: int) -> Sent:
        return await super()._receive_result(who, sent, like, self._round)  # transforms count steps, as on the devices


class CellKeeper(rc.Extension, TreeKeeper, RoundCoordinator):
    """Extends the macro cell's coordinator: while a cell is lost, the other cells adopt its devices."""

    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_result",)  # the cells have applied `on_server`

    def _get_all_clients(self) -> rc.Group[Any] | None:
        return self.tree_leaves

    async def round(self, round: int, params: Tensors) -> Tensors:
        await self.repair_tree(round)
        return await super().round(round, params)  # type: ignore[safe-super]


class CompressingCell(CompressingRelay):
    """Extends a cell: compresses its links to the macro cell and to its devices."""

    compressing_clients: rc.Group[CompressingClient] = rc.many("devices")


class Cells(Configurable):
    """The shape of the hierarchy."""

    cells: int = rc.option(2, "the number of cells, among which the clients are divided in order")


def _assemble(build: Build) -> rc.App:
    workload, cells = prepare_workload(build), build["cells"]
    of_cells, of_devices = dict[str, Any](), dict[str, Any]()
    if callable(build["lr"]):  # the schedule of the devices is made for this number of steps, so it is no parameter
        of_cells, of_devices = {"steps": build["steps"]}, {"lr": partial(lr_of_step, build["lr"], build["steps"])}
    of_macro = aggregation_elements(build)
    ranges, smallest = divided(workload.clients, cells), workload.clients // cells
    elements = {"model": workload.model}
    if "rule" in of_macro:
        elements |= {
            "builder_rule": with_own_copies(of_macro["rule"]),
            "smallest_group": rc.ElementSpec(value=smallest),
        }
    cell = build.role("cell", elements, **of_cells)
    keeping = wait_for_heads(cell.options["deadline_s"], [cell.options["steps"]], cells)
    first = make_coordinator(build, workload, keeping, [CellKeeper], in_tree=True)
    equal = rc.ElementSpec(WeightedMean, options={"weighting": "equal"})
    aggregator = build.role("aggregator", {**of_macro, "rule": equal})
    selector = build.role("selector")
    devices = f"device[1-{workload.clients}]"
    members = {
        f"cell{number}": {"devices": f"device[{low}-{high}]/trainer"} for number, (low, high) in enumerate(ranges, 1)
    }
    require_group_for_rule(build, smallest, "cell")
    app = rc.App(
        name="hfl",
        nodes={"macro": rc.NodeSpec(), f"cell[1-{cells}]": rc.NodeSpec(), devices: rc.NodeSpec()},
        roles={
            "macro": {"coordinator": first, "selector": selector, "aggregator": aggregator},
            "cell*": {"cell": cell},
            devices: {"trainer": make_trainer(build, workload, first, **of_devices)},
        },
        relationships={
            "macro": {"trainers": "cell*/cell", "heads": "cell*/cell", "leaves": "device*/trainer"},
            **members,
        },
        start="macro/coordinator.run",
        model="macro/coordinator",
    )
    app = finish(build, app, trainer="device*/trainer", **{kind: f"macro/{kind}" for kind in app.roles["macro"]})
    extensions = {"coordinator": CompressingServer, "cell": CompressingCell, "trainer": CompressingClient}
    return with_codecs(app, build["upload"], build["download"], extensions=extensions)


HFL = ROUNDS.variant(
    "hfl",
    _assemble,
    cell=Cell,
    trainer=GradientTrainer,
    settings=[Cells],
    defaults={"rounds": 50},
    refuses={
        **WITHOUT_PRIVACY,
        **dict.fromkeys(("epochs", "local_steps"), "a device takes no steps of its own. Give steps=, or use etree"),
        "keep_optimizer": "its devices have no optimizer, and each cell always keeps its own. Remove it",
    },
    on_request=["fraction"],
    withholds={"coordinator": ["deadline_s"], "selector": ["fraction"]},
)


@HFL.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.HFL]) -> rc.App:
    """Build an application for `rc.run` from a model and data, as `fedavg.app` does.

    `batch_size` is the number of samples per gradient, or None for all of a device's data. `quorum` applies both to the
    devices in a cell's step and to the cells in a round. `deadline_s` is how long a step waits for the devices; the
    deadline for a cell is derived from it. `fraction` and `rule` apply to the devices in each step of a cell, and
    `optimizer` to the mean of the cells.
    """
    return HFL.build(model, data, given)


def lr_of_step(lr: Callable[[int], float], steps: int, step: int) -> float:
    """Return the learning rate of a device's step (counted from 1), given `steps` steps per round."""
    return lr_at(lr, (step - 1) // steps + 1)


def divided(devices: int, cells: int) -> list[tuple[int, int]]:
    """Return the first and last device (counted from 1) of each cell, split in order and as evenly as possible."""
    if not 1 <= cells <= devices:
        raise ConfigError("hfl", f"{cells} cells for {devices} devices", hint="Each cell needs at least one device")
    ends = [devices * cell // cells for cell in range(cells + 1)]
    return [(before + 1, end) for before, end in pairwise(ends)]
