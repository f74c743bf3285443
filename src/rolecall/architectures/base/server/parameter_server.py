"""The parameter server: one loop that starts workers, receives their pushes, and excludes those that fail."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, ClassVar, NamedTuple, TypeVar, TypeVarTuple

import anyio
import msgspec
from anyio.abc import TaskGroup
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.building import options
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.rounds.coordinators import RoundCoordinator
from rolecall.architectures.base.server.clocks import Clocks
from rolecall.architectures.base.server.links import PulledModel, ServerLink
from rolecall.architectures.base.server.worker import Job, Push, Pushed, PushWorker
from rolecall.architectures.base.tolerance import WARNINGS, has_own_hook
from rolecall.architectures.base.transforming import has_transforms, require_transformed, transform_change
from rolecall.core.error_summary import summarize_for_others
from rolecall.core.errors import CallerError, ConfigError, Parked, QuorumMissed, RolecallError, RoleLost
from rolecall.core.groups import Within
from rolecall.core.options import with_default
from rolecall.core.tensors import Tensors
from rolecall.learn import OptimizerState, Update
from rolecall.learn.merging import InvalidUpdate, keep_parts, update_fault
from rolecall.learn.model import NO_TENSORS
from rolecall.learn.transforms import Stage

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class Exclusion(msgspec.Struct, frozen=True):
    """Why a worker was excluded, how often in a row it has failed, and the round in which it is tried again."""

    why: str
    failures: int
    until: int


class ServerProgress(msgspec.Struct):
    """How often the model has changed, the clock of each worker, and the workers whose last job has failed.

    `optimizer` is the state of the server optimizer; `params` says that it is no model.
    """

    version: int = 0
    clocks: dict[rc.RoleId, int] = {}
    excluded: dict[rc.RoleId, Exclusion] = {}
    optimizer: OptimizerState = OptimizerState()
    params: None = None
    optimizer_class: str = ""


class Arrival(NamedTuple):
    worker: rc.RoleId
    result: Push | Exception
    pulled: Tensors | None = None  # codecs and transforms see a pushed model as its difference from this one
    is_probe: bool = False


class ParameterServer(RoundCoordinator, ServerLink):
    """Base class of servers whose workers run at their own pace; subclasses define `on_update` and `may_start`.

    The server gives a job and its model to each idle worker that may start, and handles pushes one at a time, in the
    order of arrival. Hooks never run concurrently. Each push is logged with the metrics `pushed` (the worker), `clock`,
    `version` (the model's, on arrival) and `staleness`, from which a run can be replayed.

    **A round is as many jobs as there are workers**, from any of them. Between rounds the model is tested and
    checkpoints are taken, while busy workers keep working. Jobs that are unfinished when a run is resumed, or when the
    server migrates, start again from the current model.

    A worker that is lost, raises an error, misses the deadline or pushes values that are not finite is excluded: it
    leaves `clocks`, so nobody waits for it. It is retried in the next round, then after 2, 4, 8... rounds. That
    sequence begins again if it is lost while idle, and its first loss after a successful job is not counted. A server
    that samples its workers without a barrier admits a lost one as soon as it returns, unless that job is lost too.

    A fractional `quorum` counts all workers seen so far; those that have returned count as present. With 0, a round
    ends when no worker is left, and all are tried again in the next.

    Attributes:
        clocks: the clocks of the active workers, and which of them are busy.
        jobs_done: how many jobs have ended in this round, failed ones included.
        receives: what the workers push, as in `PushWorker.pushes`. Transforms of the stage `on_server` need it.
    """

    trainers: rc.Group[PushWorker] = rc.many()
    progress = rc.State(ServerProgress)
    clocks: Clocks
    jobs_done = 0
    _workers_in_round = 1
    _busy_limits: dict[rc.RoleId, int]
    """For workers that `candidates` has drawn, the limit on busy ones; it holds even if an override sorts them."""
    _tasks: TaskGroup
    receives: ClassVar[Pushed | None] = None
    transform_stages: ClassVar[tuple[Stage, ...]] = ("on_server",)

    quorum: int | float = with_default(
        options.QUORUM, 0.5, "how many workers must remain: a fraction, or an int for a count"
    )
    deadline_s: float | None = with_default(options.DEADLINE_S, None, "how long a job may take; None for no limit")

    # ------------------------------------------------------------------------------------------ hooks

    def may_start(self, worker: rc.RoleId, clocks: Clocks) -> bool:
        """Return whether an idle worker may start its next job now; called again after each job of any worker."""
        return True

    @abstractmethod
    async def on_update(self, worker: rc.RoleId, update: Push, staleness: int) -> None:
        """Handle a valid push that is `staleness` versions old. Call `set_model` to update the model."""

    def candidates(self) -> Iterable[rc.RoleId]:
        """Return the idle workers in the order in which `may_start` is called; a generator sees earlier starts."""
        return list(self.clocks.idle)

    def assign(self, worker: rc.RoleId) -> Job:
        """Return the next job of a worker that is starting."""
        return Job()

    def on_exclude(self, worker: rc.RoleId) -> None:
        """Forget a worker that has just been removed from `clocks`."""

    async def after_job(self) -> None:
        """Run after each push or failure, before any worker starts. Barriers are implemented here."""

    def is_round_over(self) -> bool:
        """Return whether the job that has just finished ends the round."""
        return self.jobs_done >= self._workers_in_round

    async def finish_round(self) -> None:
        """Run at the end of a round, before its model is tested; `state.round` does not count the round yet."""

    # ------------------------------------------------------------------------------------------ for subclasses

    @property
    def params(self) -> Tensors:
        """The current model."""
        if self.state.params is None:
            self.state.params = self.model.parameters()
        return self.state.params

    @property
    def version(self) -> int:
        """The number of times the model has been updated."""
        return self.progress.version

    @property
    def _ended_fraction(self) -> float:
        """The fraction of the current round's jobs that have ended."""
        return min(1.0, self.jobs_done / self._workers_in_round)

    def _count_model_updates(self, round: int) -> int:
        # A later round without a new version counts: workers may stop pushing because they have converged.
        return super()._count_model_updates(round) if self.version else 0

    def set_model(self, params: Tensors) -> None:
        """Make `params` the next version of the model."""
        require_transformed(self, "on_result")
        self.state.params = keep_parts(params, self.state.params)
        self.progress.version += 1

    def run_in_background(self, function: Callable[[*Ts], Awaitable[None]], *args: *Ts) -> None:
        """Run a function concurrently with the server's loop, until that loop ends. An error in it ends the run."""

        async def run() -> None:
            try:
                await function(*args)
            except Exception as error:  # the task group would wrap it
                self._arrive.send_nowait(error)

        self._tasks.start_soon(run)

    async def compute(self, function: Callable[[*Ts], T], *args: *Ts, cost: float | None = None) -> T:
        """Run a function in a worker thread; it takes no simulated time without a `cost`, so tests delay no worker."""
        return await super().compute(function, *args, cost=cost or 0)

    # ------------------------------------------------------------------------------------------ the loop

    @rc.task(resumable=True)
    async def run(self) -> None:
        """Run the remaining rounds, then cancel the unfinished jobs."""
        await self._prepare()
        self._arrive, self._arrivals = anyio.create_memory_object_stream[Arrival | Exception](math.inf)
        ended: BaseException | None = None
        with self._arrive, self._arrivals:
            async with anyio.create_task_group() as self._tasks:
                try:
                    await super().run()
                except (Exception, Parked) as error:  # the task group would wrap it
                    ended = error
                self._tasks.cancel_scope.cancel()
            while ended is None and self._arrivals.statistics().current_buffer_used:  # no round will read them
                ended = arrival if isinstance(arrival := self._arrivals.receive_nowait(), Exception) else None
        if ended is not None:
            raise ended

    async def _prepare(self) -> None:
        if self.receives is None and has_transforms(self, "on_server"):
            hint = 'Set receives = "gradient", "model" or "change" in its class, or transform `on_client`'
            raise ConfigError("transforms", f"{self.id} does not declare what its workers push", hint=hint)
        self.clocks = Clocks(self.progress.clocks)
        self._members: tuple[rc.RoleId, ...] = ()
        self._member_set = frozenset[rc.RoleId]()
        self._merely_lost = set[rc.RoleId]()  # excluded, but counted as present once they have returned
        self._retried_early, self._lost_in_retry = set[rc.RoleId](), set[rc.RoleId]()  # within this round
        self._busy_limits = {}
        waiting = [(who, each) for who, each in self.progress.excluded.items() if each.until > self.state.round + 2]
        for worker, exclusion in waiting[:WARNINGS]:  # the user may have repaired it before resuming
            self.logger.warning("%s is excluded until round %d: %s", worker, exclusion.until, exclusion.why)

    async def round(self, round: int, params: Tensors) -> Tensors:
        """Serve the workers until the round is over, and test the model."""
        self.state.params = keep_parts(params, self._round_start)
        version, self._has_skipped_step = self.version, False
        await self._begin_round()
        while True:
            await self._start_workers()
            await self._receive_next()
            self._exclude_departed()
            if self._measured and self._admits_within_rounds():  # a round whose jobs are all lost must miss its quorum
                self._admit_returned()
            if is_deserted := not self.clocks:
                await self._readmit_workers()  # hooks may rely on there being a worker
            await self._call_after_job()
            if is_deserted or self.is_round_over():
                break
        if has_own_hook(type(self), "finish_round"):
            await self._collect_model()
        await self.finish_round()
        if not self._measured and not self.quorum:
            self._report_empty_round(round, "every job has failed")
        elif self._has_skipped_step and self.version == version:
            self._report_empty_round(round, "too few updates have arrived for the rule")
        self.log(round=round, failures=self._failures)
        self._selected = list(dict.fromkeys(worker for worker, _ in self._measured))
        self.name_odd_metrics(dict(self._measured), round)
        self.log_means(round, "train", [update for _, update in self._measured], clients=len(self._selected))
        await self.after_round(round, self.params)
        return self.params

    async def _call_after_job(self) -> None:
        await self.after_job()

    async def _prepare_assignment(self) -> None:
        """Make `params` the model that a starting worker pulls, if the server holds pushes back."""

    async def _collect_model(self) -> None:
        """Make `params` the current model, if other roles make the steps."""

    async def _begin_round(self) -> None:
        self.jobs_done = 0
        self._failures = 0
        self._measured: list[tuple[rc.RoleId, Update]] = []
        self._retried_early.clear()
        self._lost_in_retry.clear()
        self._exclude_departed()
        self._admit_workers()
        if self.trainers and len(self.clocks) < self._count_needed():  # a run that has missed its quorum is resumed
            await self._readmit_workers()
        self._require_quorum()
        if not self.clocks:
            await self._readmit_workers()
        self._workers_in_round = len(self.clocks)

    async def _start_workers(self) -> None:
        started: dict[rc.RoleId, Job] = {}
        # An override of `may_start` has to see the same model for all workers.
        may_step = has_own_hook(type(self), "assign") and not has_own_hook(type(self), "may_start")
        self._busy_limits = {}
        for worker in self.candidates():
            has_room = len(self.clocks.busy) < self._busy_limits.get(worker, math.inf)
            if has_room and worker in self.clocks.idle and self.may_start(worker, self.clocks):
                if may_step and not started:
                    await self._prepare_assignment()
                self.clocks.start(worker)
                started[worker] = self.assign(worker)
        if started:
            await self._send_jobs(started)
        elif not self.clocks.busy:
            problem = f"no worker is busy in round {self.state.round + 1}, and may_start() admits none"
            raise CallerError(f"{self.id}: {problem}. Let it admit the slowest worker when all are idle.")

    async def _send_jobs(self, jobs: dict[rc.RoleId, Job]) -> None:
        pulled = await self._offer_model(jobs)
        for worker, job in jobs.items():
            job = structs.replace(job, round=self.state.round + 1, clock=self.clocks[worker], version=self.version)
            exact = self._choose_reference(worker, job) if self._needs_reference() else None
            self.run_in_background(self._call_worker, worker, job, pulled if job.pull else None, exact)

    def _needs_reference(self) -> bool:
        if self.upload_codec is not None or (self.receives == "model" and has_transforms(self, "on_server")):
            return True
        is_undeclared = has_own_hook(type(self), "on_update") and not has_own_hook(type(self), "receives")
        return self._encodes_model_pushes and (self.receives == "model" or is_undeclared)

    def _choose_reference(self, worker: rc.RoleId, job: Job) -> Tensors | None:
        """Return the exact model that an encoded difference from this job is added to; None if the push is whole."""
        return self.params if job.pull else None

    async def _offer_model(self, jobs: Mapping[rc.RoleId, Job]) -> PulledModel | None:
        """Return the model as it is sent with these jobs."""
        is_pulled = any(job.pull for job in jobs.values())
        return await self._offer(self.params, self.version) if is_pulled else None

    async def _call_worker(
        self, worker: rc.RoleId, job: Job, pulled: PulledModel | None, exact: Tensors | None
    ) -> None:
        if worker not in self.trainers:
            self._arrive.send_nowait(Arrival(worker, _departure_of(worker)))
            return
        called = self.trainers.only([worker]).within(quorum=0, deadline_s=self.deadline_s)
        replies = await called.call(PushWorker.work, pulled, job)
        result = replies[worker] if replies else replies.failures[worker]
        self._arrive.send_nowait(Arrival(worker, result, exact, job.is_probe))

    async def _take_validated(self) -> Arrival:
        arrival = await self._arrivals.receive()
        if isinstance(arrival, Exception):
            raise arrival
        worker, result, pulled, _ = arrival
        if not isinstance(result, Exception):
            result = await merging(self, self.params, self._validate, worker, result, pulled)
        return arrival._replace(result=result)

    async def _take_transformed(self) -> tuple[rc.RoleId, Push | Exception]:
        arrival = await self._take_validated()
        return arrival.worker, await self._transform_received(arrival)

    async def _receive_next(self) -> None:
        worker, result = await self._take_transformed()
        clock = self.clocks[worker]
        self.clocks.finish(worker)  # after a failure too, so that a bad batch is not tried again
        self.jobs_done += 1
        if isinstance(result, Exception):
            self._exclude(worker, result)
            return
        self.progress.excluded.pop(worker, None)
        staleness = max(0, self.version - result.version)
        self.log(round=self.state.round + 1, pushed=worker, clock=clock, version=self.version, staleness=staleness)
        self._measured.append((worker, Update(NO_TENSORS, result.samples, result.loss, result.metrics)))
        await self.on_update(worker, result, staleness)

    async def _transform_received(self, arrival: Arrival) -> Push | Exception:
        worker, push, pulled, is_probe = arrival
        if isinstance(push, Exception) or not push.values or is_probe:
            return push
        start, is_gradient = (pulled or self.params) if self.receives == "model" else None, self.receives == "gradient"
        known: dict[str, Any] = {"round": self.state.round + 1, "samples": push.samples, "step": self.clocks[worker]}
        values = await transform_change(
            self, "on_server", push.values, start, client=worker, is_gradient=is_gradient, **known
        )
        if values is push.values:
            return push
        problem = await merging(self, values, update_fault, Update(values, 1), self.params)
        return structs.replace(push, values=values) if problem is None else InvalidUpdate(worker, problem)

    def _validate(self, worker: rc.RoleId, push: Push, pulled: Tensors | None) -> Push | InvalidUpdate:
        try:
            push = self._accept_push(worker, push, self.params, pulled)
        except InvalidUpdate as error:
            return error
        problem = self.fault(push, self.params)
        return push if problem is None else InvalidUpdate(worker, problem)

    # ------------------------------------------------------------------------------------------ membership

    def _get_all_clients(self) -> rc.Group[Any] | None:
        return self.trainers

    def _admit_workers(self) -> None:
        """Add new and returning workers at the slowest clock, so that they hold nobody back."""
        known, excluded = self.progress.clocks, self.progress.excluded
        for worker, exclusion in excluded.items():
            if worker not in self.trainers:  # a worker that has been restarted is tried at once
                excluded[worker] = Exclusion(exclusion.why, 0, 0)
        absent = [worker for worker in self.trainers if worker not in self.clocks]
        for worker in () if self.clocks else absent:  # a resumed run begins with the saved clocks
            if worker in known and worker not in excluded:
                self.clocks.admit(worker)
        slowest = self.clocks.slowest if self.clocks else max(known.values(), default=0)  # the others may return
        for worker in absent:
            is_due = worker not in excluded or excluded[worker].until <= self.state.round + 1
            if is_due and worker not in self.clocks:
                self.clocks.admit(worker, slowest)
        self._merely_lost = {who for who, each in excluded.items() if not each.failures and who not in self.clocks}

    def _admits_within_rounds(self) -> bool:
        """Return whether returned workers are admitted at once; with few busy, a round takes many jobs' time."""
        return False

    def _admit_returned(self) -> None:
        for worker in sorted((self._merely_lost & self._member_set) - self._lost_in_retry):
            self._merely_lost.remove(worker)
            self._retried_early.add(worker)
            if worker not in self.clocks:
                self.clocks.admit(worker, self.clocks.slowest)

    async def _readmit_workers(self) -> None:
        """Try the excluded workers again at once, since too few are left; wait for one if all are lost."""
        while not self.trainers:
            await self._await_member(self.trainers, self.state.round + 1)
        excluded = self.progress.excluded
        excluded |= {worker: Exclusion(exclusion.why, 0, 0) for worker, exclusion in excluded.items()}
        self._admit_workers()

    def _exclude_departed(self) -> None:
        """Exclude the idle workers that have left; the job of a busy one fails by itself."""
        if (members := self.trainers.ids) is not self._members:
            self._members, self._member_set = members, frozenset(members)
            for worker in [worker for worker in self.clocks.idle if worker not in self._member_set]:
                self._exclude(worker, _departure_of(worker), has_worked=False)

    def _exclude(self, worker: rc.RoleId, error: Exception, *, has_worked: bool = True) -> None:
        round, before = self.state.round + 1, self.progress.excluded.get(worker)
        failures = 1 if before is None else before.failures + 1
        if isinstance(error, RoleLost) and (before is None or not has_worked):
            failures = 0  # only repeated losses during jobs suggest that the jobs are the cause
        elif isinstance(error, RoleLost) and worker in self._retried_early:
            failures = 0  # an early retry must not cost the quorum
            self._lost_in_retry.add(worker)
        until = round + 2 ** max(0, failures - 1)
        self.progress.excluded[worker] = Exclusion(summarize_for_others(error), failures, until)
        self.clocks.remove(worker)
        if not failures:
            self._merely_lost.add(worker)
        self._failures += 1
        self.leave_out({worker: error}, round)
        self.on_exclude(worker)
        self._require_quorum({worker: error})

    def _count_needed(self) -> int:
        return max(1, Within(quorum=self.quorum).least(len(self.progress.clocks))) if self.quorum else 0

    def _require_quorum(self, latest: dict[rc.RoleId, Exception] | None = None) -> None:
        if (missing := (needed := self._count_needed()) - len(self.clocks)) <= 0:
            return
        returned = self._merely_lost.intersection(self.trainers.ids).difference(latest or ())
        is_empty_round = self.jobs_done and not (self.clocks or self._measured)
        if not is_empty_round and len(returned) >= missing:  # they work from the next round on, at the latest
            return
        earlier = {who: RolecallError(one.why) for who, one in self.progress.excluded.items() if who not in self.clocks}
        where = f"{self.id}: round {self.state.round + 1}"
        cause = next(iter((latest or {}).values()), None)
        hint = "If only some workers fail, lower quorum to continue without them" if self.clocks else ""
        raise QuorumMissed(where, needed, len(self.clocks), {**earlier, **(latest or {})}, hint=hint) from cause


def blend_statistics(params: Tensors, pushed: Tensors, staleness: float) -> Tensors:
    """Return the running statistics and counters of `params` after a push, for `params.replace(...)`.

    Statistics move toward those in `pushed` by `1 / (1 + staleness)`, and counters take the maximum. Adding a stale
    difference could make a variance negative, and taking the pushed values would forget all other workers.
    """
    if not pushed:
        return pushed
    current = params.only("statistics", "counter")
    theirs = current.replace(pushed.only("statistics", "counter"))
    return Tensors.mean([current, theirs], [staleness, 1]) if staleness and current else theirs


def _departure_of(worker: rc.RoleId) -> RoleLost:
    return RoleLost(worker, "it has left the run", "none")
