"""DeDLOC, distributed deep learning in open collaborations (Diskin et al. 2021).

Peers accumulate gradients at their own pace and publish their sample counts b_i in the background. When these add up to
the target batch size, all run one all-reduce, `g = sum_i b_i g_i / sum_i b_i`, and take the same optimizer step. A peer
that has fallen behind downloads the state from another.

Each peer reduces a fraction of the gradient that suits its bandwidth, and helpers without data may reduce the rest. So
the all-reduce turns into a parameter server where one machine has most of the bandwidth.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Unpack

import anyio
from msgspec import UNSET

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures import keywords
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.useless_options import warn_of_no_effect
from rolecall.architectures.base.collectives.gradients import SharedStepPeer, run_with_background
from rolecall.architectures.base.collectives.parts import PartReducer
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.groups import (
    GROUPS,
    NO_LOCAL_STEPS,
    GroupCodec,
    OuterOptimizer,
    connect_groups,
    refer_to_codec,
)
from rolecall.architectures.base.families.peers import finish_peers, prepare_peers
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.matchmaking import NEAR_S, JoinRequest
from rolecall.architectures.base.tolerance import has_own_hook
from rolecall.core.options import Configurable, check_values
from rolecall.core.running_mean import RunningMean
from rolecall.core.tensors import Tensors
from rolecall.runtime.hosting.event_loop import is_virtual_time

__all__ = ("DeDLOCHelper", "DeDLOCWorker", "app", "balance_load")

REPLY_WAIT: Final = 0.1
"""For which fraction of a batch's duration a worker waits for the total, so as not to begin a needless batch."""
_SIMULATED_BATCH_S: Final = 0.01
"""The duration of a batch without `devices`. In no time, the leader would reach the target before all others."""


@dataclass
class _Progress:
    """A worker's samples in a round, how many of them the leader has confirmed, and the total of all at that time."""

    samples: int = 0
    reported: int = 0
    total: float = 0.0


class DeDLOCWorker(SharedStepPeer, takes="rounds batch_size lr test_every deadline_s"):
    """Accumulates gradients until all workers together have `target_batch_size` samples."""

    reducers: rc.Group[PartReducer] = rc.many()

    deadline_s: float | None = 30.0
    target_batch_size: int = rc.option(
        256, "the samples of all workers that trigger a step; each worker still finishes its batch", minimum=1
    )
    bandwidth: float = rc.option(1.0, "this worker's bandwidth, in any unit", above=0)
    helpers: dict[str, float] | None = rc.option(None, "the bandwidth of each helper, by the name of its node")

    def __post_init__(self) -> None:
        super().__post_init__()
        self.helpers = self.helpers or {}
        check_values(self, rc.option(above=0), helpers=list(self.helpers.values()))

    async def contribute(self, params: Tensors, round: int) -> tuple[Tensors, float]:
        mean, progress = RunningMean(), _Progress()
        accumulate = partial(self._accumulate, params, mean, progress)
        await run_with_background(accumulate, partial(self._report_progress, progress, round))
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
            if anyio.current_time() == began_s and is_virtual_time():
                await anyio.sleep(_SIMULATED_BATCH_S)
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

    def _may_send_pieces(self) -> bool:
        return not has_own_hook(type(self), "reduce_part", "pack")

    def divide_work(self, requests: Mapping[rc.RoleId, JoinRequest]) -> dict[rc.RoleId, float]:
        # A helper that has stopped answering cannot be told from a slow one, so a second attempt uses none.
        is_first_attempt = not any(request.attempt for request in requests.values())
        known = self.helpers or {}
        helpers = [who for who in self.reducers if is_first_attempt and who.home in known]
        helpers = [who for who in helpers if not any(who in request.unreachable for request in requests.values())]
        bandwidths = [request.bandwidth for request in requests.values()]
        fractions = balance_load(bandwidths, [known[who.home] for who in helpers])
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


class Bandwidths(Configurable):
    """The keywords that balance the load."""

    bandwidths: Sequence[float] = rc.option(
        (), "the workers' bandwidths in any unit; a short list is repeated", above=0
    )
    helpers: Sequence[float] = rc.option(
        (), "the bandwidths of additional nodes, `helper1` and so on, that only reduce gradients", above=0
    )


def _read_bandwidths(build: Build, name: str) -> list[float]:
    if not isinstance(build[name], list | tuple) or not all(isinstance(value, int | float) for value in build[name]):
        raise rc.errors.ConfigError("dedloc", f"{name} is {build[name]!r}", hint="Give a list of bandwidths above 0")
    return [float(value) for value in build[name]]


def _assemble(build: Build) -> rc.App:
    options: dict[str, Any] = {}
    if bandwidths := _read_bandwidths(build, "bandwidths"):
        options["bandwidth"] = {"$cycle": bandwidths}
    if helpers := _read_bandwidths(build, "helpers"):
        options["helpers"] = {f"helper{number}": bandwidth for number, bandwidth in enumerate(helpers, 1)}
    workload = prepare_peers(build)
    if len(bandwidths) > (count := workload.clients):
        reason = f"there are only {count} workers"
        warn_of_no_effect("dedloc", f"bandwidths[{count}:]", reason, "Give at most one for each")
    related = {"worker": {"members": "node*/worker", "reducers": "node*/worker"}}
    built = connect_groups(build, related, workload=workload, without=["helpers"], **options)
    if helpers:
        nodes = f"helper[1-{len(helpers)}]"
        of_workers = {**built.relationships["node*/worker"], "reducers": ["node*/worker", "helper*/reducer"]}
        built = with_fields(
            built,
            nodes={**built.nodes, nodes: rc.NodeSpec()},
            roles={**built.roles, nodes: {"reducer": rc.RoleSpec(DeDLOCHelper, elements=refer_to_codec(build))}},
            relationships={**built.relationships, "node*/worker": of_workers, nodes: {"members": "node*/worker"}},
        )
    return finish_peers(build, built)


DEDLOC = GROUPS.variant(
    "dedloc",
    _assemble,
    trainer=DeDLOCWorker,
    settings=[Bandwidths, GroupCodec, OuterOptimizer],
    defaults={"rounds": 60, "lr": 0.5},
    fixed={"bandwidth": UNSET},
    refuses=NO_LOCAL_STEPS,
)


@DEDLOC.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.DeDLOC]) -> rc.App:
    """Build an application from a model and data, as `dpsgd.app` does. A round is one step."""
    return DEDLOC.build(model, data, given)
