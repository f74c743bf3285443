"""DeDLOC, distributed deep learning in open collaborations (Diskin et al. 2021).

Peers accumulate gradients at their own pace and publish their sample counts b_i in the background. When these add up to
the target batch size, all run one all-reduce, `g = sum_i b_i g_i / sum_i b_i`, and take the same optimizer step. A peer
that has fallen behind downloads the state from another.

Each peer reduces a fraction of the gradient that suits its bandwidth, and helpers without data may reduce the rest. So
the all-reduce turns into a parameter server where one machine has most of the bandwidth.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Unpack, cast

import anyio
import msgspec

import rolecall as rc
from rolecall.app.hardware import with_hardware
from rolecall.architectures.base.building.old_settings import Common
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.building.ranges import check_at_least, warn_of_no_effect
from rolecall.architectures.base.collectives.gradients import SharedStepPeer, refuse_local_steps
from rolecall.architectures.base.collectives.parts import PartReducer, refer_to_codec
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.peers import peers_app
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.matchmaking import NEAR_S, JoinRequest
from rolecall.core.ids import expand_range
from rolecall.core.running_mean import RunningMean
from rolecall.core.tensors import Tensors
from rolecall.learn import DEFAULT_BATCH_SIZE, LearningRate
from rolecall.learn.codecs import Codec

__all__ = ("DeDLOCHelper", "DeDLOCWorker", "app", "balance_load")

REPLY_WAIT: Final = 0.1
"""For which fraction of a batch's duration a worker waits for the total, so as not to begin a needless batch."""


@dataclass
class _Progress:
    """A worker's samples in a round, how many of them the leader has confirmed, and the total of all at that time."""

    samples: int = 0
    reported: int = 0
    total: float = 0.0


class DeDLOCWorker(SharedStepPeer):
    """Accumulates gradients until all workers together have `target_batch_size` samples.

    `helpers` maps the node name of each helper to its bandwidth, in the same unit as the workers' `bandwidth`.
    """

    reducers: rc.Group[PartReducer] = rc.many()

    def __init__(
        self,
        rounds: int = 100,
        batch_size: int = DEFAULT_BATCH_SIZE,
        lr: LearningRate = 0.1,
        test_every: int = 10,
        deadline_s: float | None = 30.0,
        target_batch_size: int = 256,
        bandwidth: float = 1.0,
        helpers: dict[str, float] | None = None,
    ) -> None:
        super().__init__(rounds, 1, batch_size, lr, test_every, deadline_s)
        self.helpers = helpers or {}
        _check_options(type(self).__name__, target_batch_size, [bandwidth], list(self.helpers.values()))
        self.target_batch_size = target_batch_size
        self.bandwidth = bandwidth

    async def contribute(self, params: Tensors, round: int) -> tuple[Tensors, float]:
        mean, progress = RunningMean(), _Progress()
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._report_progress, progress, round)
                await self._accumulate(params, mean, progress)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from errors.exceptions[0].__cause__
        return await merging(self, params, mean.result), progress.samples

    async def _accumulate(self, params: Tensors, mean: RunningMean, progress: _Progress) -> None:
        target = self.target_batch_size

        def has_share_left() -> bool:
            # The total is a round trip old, so each worker computes only its share of what was missing then.
            missing = target - progress.total
            return missing <= 0 or (progress.samples - progress.reported) * len(self.members) < missing

        while progress.total < target:
            began_s = anyio.current_time()
            gradient, batch_size = await self.compute_next_gradient(params)
            await merging(self, params, mean.add, gradient, batch_size)
            progress.samples += batch_size
            self.wake_waiters()
            least_s = NEAR_S if self._round_trip_s <= NEAR_S else 0.0
            with anyio.move_on_after(max(least_s, REPLY_WAIT * (anyio.current_time() - began_s))):
                await self.wait_until(lambda: progress.reported == progress.samples or progress.total >= target)
            await self.wait_until(has_share_left)

    async def _report_progress(self, progress: _Progress, round: int) -> None:
        while progress.total < self.target_batch_size:
            await self.wait_until(lambda: progress.samples > progress.reported)
            samples = progress.samples
            progress.total = await self.share_progress(round, samples)
            progress.reported = samples
            self.wake_waiters()

    def divide_work(self, requests: Mapping[rc.RoleId, JoinRequest]) -> dict[rc.RoleId, float]:
        # A helper that has stopped answering cannot be told from a slow one, so a second attempt uses none.
        is_first_attempt = not any(request.attempt for request in requests.values())
        helpers = [who for who in self.reducers if is_first_attempt and who.home in self.helpers]
        helpers = [who for who in helpers if not any(who in request.unreachable for request in requests.values())]
        bandwidths = [request.bandwidth for request in requests.values()]
        fractions = balance_load(bandwidths, [self.helpers[who.home] for who in helpers])
        return {who: fraction for who, fraction in zip([*requests, *helpers], fractions, strict=True) if fraction}


class DeDLOCHelper(PartReducer):
    """Reduces a part of the workers' gradients, and trains nothing. The run continues without it."""

    on_failure = "continue"
    movable = False  # it has no safe point: some worker's part may be waiting for the others at any time


def balance_load(workers: Sequence[float], helpers: Sequence[float] = ()) -> list[float]:
    """Return the fraction that each worker and then each helper reduces, given their bandwidths.

    With p workers, a worker that reduces the fraction a sends and receives `1 + (p - 2) a` gradients, and a helper
    `p a`. The fractions minimize the longest of these transfers, by bisection on its time.
    """
    count = len(workers)
    if count <= 2:  # a worker's load does not depend on its fraction
        return [1 / count] * count + [0.0] * len(helpers)

    def fit_into(time: float) -> list[float]:
        of_workers = [max(0.0, (time * bandwidth - 1) / (count - 2)) for bandwidth in workers]
        return of_workers + [time * bandwidth / count for bandwidth in helpers]

    low, high = 0.0, count / max([*workers, *helpers])
    for _ in range(60):
        middle = (low + high) / 2
        if sum(fit_into(middle)) < 1:
            low = middle
        else:
            high = middle
    fractions = fit_into(high)
    total = sum(fractions)
    return [fraction / total for fraction in fractions]


def _are_bandwidths(values: object) -> bool:
    if not isinstance(values, list | tuple):
        return False
    return all(isinstance(value, int | float) and 0 < value < math.inf for value in cast("Sequence[object]", values))


def _check_options(who: str, target_batch_size: int, bandwidths: Sequence[float], helpers: Sequence[float]) -> None:
    check_at_least(who, 1, target_batch_size=target_batch_size)
    for name, values in (("bandwidths", bandwidths), ("helpers", helpers)):
        if not _are_bandwidths(values):
            raise rc.errors.ConfigError(who, f"{name} is {values!r}", hint="Give a list of bandwidths above 0")


def app(
    model: AnyModel,
    data: AnyData,
    *,
    target_batch_size: int = 256,
    bandwidths: Sequence[float] = (),
    helpers: Sequence[float] = (),
    codec: Codec | str | None = None,
    deadline_s: float | None = 30.0,
    **common: Unpack[Common],
) -> rc.App:
    """Build an application for `rc.run` from a model and data.

    Args:
        model, data: as for `dpsgd.app`. Steps use the model's optimizer.
        target_batch_size: the total number of samples, over all workers, that triggers a step. Each worker finishes its
            current batch, so a step has slightly more.
        bandwidths: the workers' bandwidths in any unit, for load balancing; a short list is repeated. By default all
            are 1.
        helpers: the bandwidths of additional nodes, `helper1` and so on, that only reduce gradients.
        codec: a dense codec for the gradients, such as `"half"`.
        deadline_s: how long a step waits for late workers, or None for no limit.
        common: see `dpsgd.app`. A round is one step, and `batch_size` is the size of one
            local batch; `local_steps` other than 1 is refused.
    """
    _check_options("dedloc", target_batch_size, bandwidths, helpers)
    refuse_local_steps("dedloc", common)
    parameters = BuilderParameters("dedloc", rounds=60, lr=0.5)
    options = parameters.refer(target_batch_size=target_batch_size, deadline_s=deadline_s)
    if bandwidths:
        options["bandwidth"] = {"$cycle": [float(bandwidth) for bandwidth in bandwidths]}
    if helpers:
        options["helpers"] = {f"helper{number}": float(bandwidth) for number, bandwidth in enumerate(helpers, 1)}
    elements = refer_to_codec(codec, parameters)
    built = peers_app(
        "dedloc",
        DeDLOCWorker,
        model,
        data,
        {**common, "server_network": None} if helpers else common,  # it applies to the helpers, which are added below
        options=options,
        elements=elements,
        related={"worker": {"members": "node*/worker", "reducers": "node*/worker"}},
        parameters=parameters,
        unused=["local_steps"],
    )
    if len(bandwidths) > (count := len(expand_range(next(iter(built.nodes))))):
        warn_of_no_effect(
            "dedloc", f"bandwidths[{count}:]", f"there are only {count} workers", "Give at most one for each"
        )
    if not helpers:
        return built
    nodes = f"helper[1-{len(helpers)}]"
    of_workers = {**built.relationships["node*/worker"], "reducers": ["node*/worker", "helper*/reducer"]}
    built = msgspec.structs.replace(
        built,
        nodes={**built.nodes, nodes: rc.NodeSpec()},
        roles={**built.roles, nodes: {"reducer": rc.RoleSpec(DeDLOCHelper, elements=elements)}},
        relationships={**built.relationships, "node*/worker": of_workers, nodes: {"members": "node*/worker"}},
    )
    return with_hardware(
        built,
        common.get("devices"),
        common.get("network"),
        clients="node*",
        server_network=common.get("server_network"),
    )
