"""Takes the checkpoints of a run, from the snapshots that the agents send between two rounds."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from math import inf
from typing import Any, Final, NamedTuple

import anyio
import anyio.to_thread
import msgspec

from rolecall.app.main_metric import read_main_metric
from rolecall.app.structure import calls
from rolecall.core.errors import NodeLost, RolecallError, list_some
from rolecall.core.ids import RoleId
from rolecall.core.records import Audited, Metric, Record
from rolecall.core.scores import STOPPING_SCORE, list_candidates, ranks_by_stopping, score_of
from rolecall.core.tensors import Tensors
from rolecall.engines.conductor.attendance import can_catch_up
from rolecall.engines.conductor.final_states import CallAll, collect_best, deliver_events, whole_best
from rolecall.engines.conductor.model_role import started_roles
from rolecall.engines.conductor.private_sites import choose_model_role, collect_snapshots
from rolecall.engines.conductor.run_state import DRAIN_S, RunState, run_until
from rolecall.engines.handle import IN_CONDUCTOR_POD
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.models import HeldModel, StateSummary, params_of, round_of
from rolecall.engines.node.reports import FOREVER, Legend, SnapshotReference, TypedValue
from rolecall.engines.node.saved_states import read_snapshot
from rolecall.engines.recovery.checkpoint_file import Checkpoint, MetricPacker, is_after, list_until
from rolecall.engines.recovery.checkpoints import Checkpoints
from rolecall.engines.recovery.layers import note_layers, require_same_frozen
from rolecall.engines.recovery.migration import RolePlaces
from rolecall.engines.recovery.resuming import choose_best, find_stopping_rule, require_same_legends, score_rounds
from rolecall.observe.curve import Series

PERIOD_S: Final = 60.0
"""How often there is a checkpoint, about, where nobody has said after how many rounds."""
PATIENCE_S: Final = 60.0
"""How long routines wait for the others, besides three times as long as since the last checkpoint."""
_JOB_END_S: Final = 5.0
"""How much earlier than the conductor the hosts of a job may learn of its end."""

logger = logging.getLogger(__name__)


class _Taken(NamedTuple):
    """A checkpoint that has yet to be written, with the last model and, if it has changed, the best."""

    checkpoint: Checkpoint
    metrics: list[Metric]
    model: Tensors | None
    best_model: Tensors | None
    holder: RoleId | None
    counters: dict[RoleId, int]
    """The field `round` of each state that has one."""
    held: HeldModel | None


class Checkpointer:
    """Takes the checkpoints of a run: all its routines wait at a safe point after as many rounds each, for a moment.

    No routine waits for those that are not in `lockstep`: where there are no others, the fastest counts the rounds.
    `call` calls a service of all agents.
    """

    def __init__(self, run: RunState, checkpoints: Checkpoints, call: CallAll, places: RolePlaces) -> None:
        self._run, self._checkpoints, self._call, self._places = run, checkpoints, call, places
        self._round = checkpoints.resumed.round if checkpoints.resumed is not None else 0
        self._before_finish: int | None = None
        """`_round` when `finish` was first called; it is called again if a node is restarted meanwhile."""
        self._limit = checkpoints.every or 1
        """After how many rounds since the last checkpoint all wait for the next."""
        self._waiting: set[str] = set()
        self._late: set[RoleId] = set()
        """Those whose main routines have begun since the last checkpoint, so that nobody waits for them at the next."""
        self._ahead: set[RoleId] = set()
        """Those of them that were past the last checkpoint, and may be past the next too."""
        self.returned: set[RoleId] = set()
        """Those whose main routines have returned."""
        self.restart_snapshots: dict[RoleId, TypedValue] = {}
        """Snapshots for restarts that are newer than the last checkpoint; the next has them if their roles are lost."""
        self._asynchronous = run.asynchronous_roles
        self._saved_rounds: dict[RoleId, int] = {}
        self._is_asynchronous = run.is_asynchronous
        """Whether no routine counts rounds for all, or none is left that does."""
        self._news, self._running, self._taking = anyio.Event(), anyio.CancelScope(), anyio.Lock()
        self._writing = anyio.CapacityLimiter(1)
        self._written: anyio.Event | None = None
        """Set when `run` has written its latest checkpoint."""
        self._metrics: list[Metric] = []
        """All metrics since this run began or resumed."""
        self._packer = MetricPacker(checkpoints.earlier_metrics)
        self._tests: list[Metric] = []
        """Those with a score since the last checkpoint."""
        self._last_tests: dict[str, Metric] = {}
        self._tested = (self._round, self._round)
        """The last two rounds whose model was tested."""
        self._legends: dict[RoleId, Legend] = {}
        self._noted_holder: RoleId | None = None
        self._is_changed = False
        self._is_job = run.job is not None or IN_CONDUCTOR_POD.get()
        """Whether a cluster may end the hosts together with this process, and then resume the run."""
        self._most_failures = 0
        named, rule = read_main_metric(run.app), find_stopping_rule(run.deployed)
        is_judged = rule is not None and ranks_by_stopping(named, rule.criterion, is_lockstep=not run.is_asynchronous)
        self._metric = None if is_judged else named
        self._rule = rule if self._metric is None else None
        self._criterion: str | None = None if self._rule is None else self._rule.criterion
        if self._metric is not None:
            self._criterion = f"main {self._metric}"
        self._is_ranked_anew = checkpoints.has_outdated_scores(self._criterion)
        if self._is_ranked_anew:
            other = "another model" if checkpoints.has_other_layers else "other test data"
            logger.warning("resume: earlier scores are of %s, so only later rounds can be the best", other)
            run.best = None
            checkpoints.forget_best()
        if self._round and rule is not None:
            run.outdated_round = self._round if checkpoints.has_outdated_scores(rule.criterion) else 0
        run.observers.append(self._observe)
        run.on_routine_ended = self._tell

    async def prepare(self) -> None:
        """Compare the roles, once they are set up, with the checkpoint that the run resumes from.

        Raises:
            ConfigError: their data or frozen weights do not fit it.
        """
        self._legends = await self._collect_legends()
        if (resumed := self._checkpoints.resumed) is not None:
            await self._compare_with(resumed)
            self._warn_of_absent_nodes(resumed)
            if not self._run.policies.any_restarts:  # a restart before the first snapshot needs them
                self._checkpoints.release(role for roles in self._places.roles.values() for role in roles)

    def _warn_of_absent_nodes(self, resumed: Checkpoint) -> None:
        homes = {role.home for role in resumed.roles} if self._places.join is not None else ()  # else they join unasked
        if absent := [node for node in self._places.later if node in homes]:
            text = "checkpoints: the checkpoint has roles of %s, which take no part until they join again."
            logger.warning(text, list_some(absent))

    async def _compare_with(self, resumed: Checkpoint) -> None:
        checkpoints = self._checkpoints
        require_same_legends(resumed.legends, self._legends)
        if not checkpoints.frozen and resumed.criterion == self._criterion:
            return
        states, kept = self._read_states(resumed.roles)
        holder = self._find_holder(states, kept)
        if holder is None or holder in kept:
            return
        if checkpoints.frozen and holder in self._places.roles.get(holder.home, ()):
            wholes, _ = await self._call(Agent.whole_model, holder, nodes=[holder.home])
            if (whole := wholes.get(holder.home)) is not None:
                held = HeldModel.among(states, holder)
                frozen = checkpoints.frozen if held is None else held.drop_personal(checkpoints.frozen)
                await anyio.to_thread.run_sync(require_same_frozen, frozen, whole, holder)
        if resumed.criterion != self._criterion and not self._is_ranked_anew:
            await anyio.to_thread.run_sync(self._rescore, holder, None if self._is_asynchronous else states[holder])

    async def _collect_legends(self) -> dict[RoleId, Legend]:
        """Ask the first role of each name that has loaded its data."""
        elements = ((each.id.name, each.elements) for each in self._run.deployed.samples())
        names = {name for name, own in elements if "data" in own or "test_data" in own}
        found = {}
        for role in sorted(role for roles in self._places.roles.values() for role in roles if role.name in names):
            if role.name in names:
                answers, _ = await self._call(Agent.legend, role, nodes=[role.home])
                if (legend := answers.get(role.home)) is not None:
                    names.remove(role.name)
                    found[role] = legend
        return found

    def _rescore(self, holder: RoleId, state: Any) -> None:
        """Make the best model and checkpoint from before the resume comparable with the rounds to come."""
        metrics = [metric for metric in self._checkpoints.earlier_metrics if metric.role.name == holder.name]
        scores = score_rounds(metrics, self._rule, self._metric)
        self._checkpoints.rescore({round: scored.score for round, scored in scores.items()})
        if self._rule is None:  # each peer has its own best round
            scores = score_rounds((metric for metric in metrics if metric.role == holder), None, self._metric)
        self._run.best = choose_best(scores, self._run.best, state)

    @property
    def _unawaited(self) -> set[RoleId]:
        """The roles for whose main routines no other waits."""
        return (self._late | self._asynchronous).intersection(self._places.mains)

    def _observe(self, record: Record) -> None:
        if isinstance(record, Audited):
            self._warn_of_change(record)
        if not isinstance(record, Metric):
            return
        self._metrics.append(record)
        if isinstance(failures := record.values.get("failures"), int) and failures > self._most_failures:
            self._most_failures = failures
            if self._is_job and self._run.stopped:
                self._run.disruption = "clients failed while the job was ending"
        round = record.values.get("round")
        if isinstance(round, int) and any(each.name in record.values for each in list_candidates(self._metric)):
            self._tests.append(record)
            if round != self._tested[1]:
                self._tested = self._tested[1], round

    def _warn_of_change(self, record: Audited) -> None:
        """Warn of the first change to the application's roles or relationships."""
        if self._is_changed or record.what not in ("relate", "stop", "assign"):
            return
        role = str(record.facts.get("role"))
        is_own = "/" in role and role in self._run.roles
        if is_own or record.what == "relate":
            self._warn_of_undoing(record.what, role if is_own else record.node, "Change the application too")

    def note_departure(self, role: RoleId) -> None:
        """Learn that a role has left, or was stopped."""
        if role in self._run.roles:
            self._warn_of_undoing("departure", role, "It then repeats its work since the last checkpoint that had it")

    def _warn_of_undoing(self, what: str, changed: str, hint: str) -> None:
        if not self._is_changed:
            self._is_changed = True
            logger.warning(
                "checkpoints: a resume undoes the %s of %s, and any later such change. %s.", what, changed, hint
            )

    def waits(self, routine: str, rounds: int) -> None:
        """Learn that a routine waits at its safe point, after so many rounds since the last checkpoint."""
        if rounds >= self._limit:  # else it has gone on meanwhile
            self._waiting.add(routine)
            self._tell()

    @property
    def round(self) -> int:
        """The rounds before the last checkpoint."""
        return self._round

    async def continue_counting(self, node: str, routine: str, rounds: int | None) -> None:
        """Count the rounds of a start call that is restarted after so many; None if it has no snapshot."""
        async with self._taking:
            self._waiting.discard(routine)
            begun = 0 if rounds is None else rounds - self._round
            await self._call(Agent.continue_counting, routine, begun, self._limit, nodes=[node])

    def note_late(self, mains: Iterable[RoleId]) -> None:
        """Learn that main routines begin while others are at work."""
        self._late.update(mains)
        self._tell()

    def _tell(self) -> None:
        self._news.set()
        self._news = anyio.Event()

    async def run(self) -> None:
        """Take checkpoints until `finish`; the next rounds go on while one is written."""
        self._run.hold_at = FOREVER  # who comes now is behind
        done, began_s = 0, anyio.current_time()
        with self._running:
            while True:
                await self._come_together()
                async with self._taking:
                    self._round += self._limit
                    done += self._limit
                    taken = await self._taken()
                    self._limit = self._checkpoints.every or self._rounds((anyio.current_time() - began_s) / done)
                    self._waiting.clear()
                    self._late &= self._ahead
                    await self._call(Agent.go_on, self._limit, self._round)
                    self._written = anyio.Event()
                with anyio.CancelScope(shield=True):  # `finish` may halt the rounds meanwhile
                    await self._write(taken)
                del taken  # or two checkpoints would be in memory while the next is taken
                self._written.set()

    def _rounds(self, round_s: float) -> int:
        """Return after how many rounds of so many seconds the next checkpoint is due: if possible, after a test."""
        rounds, (before, last) = max(1, int(PERIOD_S / max(round_s, 1e-3))), self._tested
        untested = (self._round + rounds - last) % (abs(last - before) or 1)
        return rounds - untested if untested < rounds else rounds

    async def _come_together(self) -> None:
        """Return when all routines wait after as many rounds.

        Where one takes too long, that checkpoint is skipped: the others go on, and wait for it longer next time.
        """
        rounds, began_s, begun = self._limit, anyio.current_time(), dict[str, int]()
        is_estimated = self._checkpoints.every is None and rounds > 1
        overdue_s = began_s + 2 * PERIOD_S if is_estimated else inf
        while True:
            while not self._waiting:
                if self._are_all_late():
                    await self._count_late_routines()
                    if self._waiting:
                        break
                end_s = anyio.current_time() + PERIOD_S if self._asynchronous else overdue_s
                with anyio.CancelScope(deadline=end_s) as period:
                    await self._news.wait()
                if period.cancelled_caught and not self._asynchronous:  # rounds have become slower than estimated
                    rounds, overdue_s = await self._hold_soon(), inf
                    continue
                is_due = period.cancelled_caught and (self._checkpoints.every is None or not self._run.is_asynchronous)
                if is_due and len(self._unawaited) == self._run.routines:
                    self._is_asynchronous = True
                    return  # the routines that the limit was reckoned for may have ended
            patience_s = PATIENCE_S + 3 * (anyio.current_time() - began_s)
            with anyio.move_on_after(patience_s):
                await self._all_wait()
                return
            who = ", ".join(sorted(self._waiting)[:3])
            self._report_unsaved(f"{who} waited {patience_s:.0f} s for others to end round {self._round + self._limit}")
            begun, overdue_s = await self._skip(rounds, begun), inf

    async def _hold_soon(self) -> int:
        """Have all wait after the round that the fastest has begun; return how many rounds that makes."""
        async with self._taking:
            await self._hold_at(max([1, *(await self._hold_at(0)).values()]))
        return self._limit

    def _are_all_late(self) -> bool:
        """Return whether every routine that counts rounds is late, so that none would stop for the next checkpoint."""
        mains = self._places.mains.keys()
        if not self._late or len(mains) != self._run.routines:
            return False
        counting = set(mains) if self._run.is_asynchronous else mains - self._asynchronous
        return bool(counting) and counting <= self._late

    async def _count_late_routines(self) -> None:
        """Have the late routines stop for the next checkpoint; it waits only for peers, whose counts are right."""
        async with self._taking:
            self._late = {role for role in self._late & self._run.lockstep_mains if not can_catch_up(self._run, role)}
            limit = self._limit
            await self._hold_at(max([limit, *(await self._hold_at(0)).values()]))

    async def _skip(self, rounds: int, before: dict[str, int]) -> dict[str, int]:
        """Have all go on, to wait after some rounds more; return how many each has begun since the last checkpoint.

        `before` is what this returned for the checkpoint skipped before. While a routine has begun none since then,
        nobody waits: it may never come to a safe point again.
        """
        while True:
            async with self._taking:
                begun = await self._hold_at(0)  # or some would be further than the limit when they hear of it
                mains = {f"{role}.main" for role in self._places.mains.keys() - self._unawaited}  # others have ended
                moved = {name for name, count in begun.items() if count > before.get(name, 0)}
                moving = [name for name in moved if name in mains or not name.endswith(".main")]
                stuck = len(moving) < self._run.routines - len(self._unawaited)
                await self._hold_at(FOREVER if stuck else max(begun.values(), default=0) + rounds)
            if not stuck:
                return begun
            await anyio.sleep(PATIENCE_S)

    async def _hold_at(self, limit: int) -> dict[str, int]:
        """Have all wait after so many rounds since the last checkpoint; return how many each has begun."""
        self._limit = limit
        self._waiting.clear()  # who still waits says so again
        answers, _ = await self._call(Agent.hold_at, limit)
        counts: dict[str, int] = {}
        for name, count in (found for begun in answers.values() for found in begun.items()):
            counts[name] = max(count, counts.get(name, 0))  # a node from which a role has moved still knows an old one
        return counts

    async def finish(self) -> None:
        """Take the last checkpoint, when the run has not failed.

        After a stop or at a time limit, routines with safe points first come to the end of the same round.
        """
        stopped_s = self._run.elapsed_s
        async with self._taking:
            if self._before_finish is None:
                self._before_finish = self._round
            self._running.cancel()
            done = max((await self._hold_at(0)).values(), default=0)
            if self._run.routines and not (done or self._round):
                if not self._run.stopped and self._run.failure is None:
                    cure = "Await self.safe_point() there, or make a resumable task the start call"
                    logger.warning("checkpoints: none was saved, since no routine has passed a safe point. %s.", cure)
                return
            await self._hold_at(done)
            if self._run.routines:
                await self._call(Agent.end_pauses)
            if overtime_s := await self._estimate_overtime():
                self._run.log("info", "checkpoints", "the time limit has passed; waiting for the end of the round")
                with anyio.move_on_after(overtime_s):
                    await run_until(self._all_wait, self._run.stop, self._run.failed)
            with anyio.move_on_after(self._run.last_round_s or DRAIN_S) as scope:
                await self._all_wait()
            if self._written is not None:  # what a checkpoint must include depends on what has been saved before
                await self._written.wait()
            self._round = max(self._round, self._before_finish + done)  # a restarted node has counted none
            if scope.cancelled_caught:
                self._report_unsaved("not all roles finished the round in time")
                return
            taken = await self._taken()
            if not (self._run.stopped or self._run.routines):  # no round will be repeated
                self._run.disruption = None
            elif self._is_job and self._run.last_loss_s > stopped_s - _JOB_END_S:
                self._run.disruption = "nodes were lost while the job was ending"
            await self._write(taken)
            del taken
            if self._run.is_asynchronous and self._run.routines and self._run.disruption is None:
                await self._save_between_rounds()

    async def _estimate_overtime(self) -> float:
        """Return how much longer than a stop a time limit waits for the end of the round."""
        if self._run.stopped or not self._run.routines or self._is_asynchronous:
            return 0.0
        answers, _ = await self._call(Agent.routine_times)
        rounds_s: list[float] = [times.longest_s for answer in answers.values() for times in answer.values()]
        return max(0.0, 1.5 * max(rounds_s, default=0.0) - DRAIN_S)

    async def _save_between_rounds(self) -> None:
        """Save asynchronous roles again once each has ended its round; a slow one must not delay the first save."""
        await self._hold_at(0)
        with anyio.move_on_after(DRAIN_S):
            while len(self._waiting) < self._run.routines:
                await self._news.wait()
        await self._write(await self._taken())

    async def rescue(self) -> None:
        """Save the roles of a run that has failed as they are, beside the last checkpoint between two rounds.

        That takes the roles that were started, and no main routines in lockstep: they would be in different rounds.
        """
        if self._run.lockstep_mains - self.returned:
            return
        try:
            taken = await self._take()
            if taken.holder is not None and all(role in taken.checkpoint.roles for role in started_roles(self._run)):
                done = max(self._round, self._round + max((await self._hold_at(0)).values(), default=0) - 1)
                last = taken.counters.get(taken.holder, done)
                metrics = taken.metrics if self._is_asynchronous else list_until(taken.metrics, taken.holder, last)
                checkpoint = msgspec.structs.replace(taken.checkpoint, round=done)
                taken = taken._replace(checkpoint=checkpoint, metrics=metrics)
                await anyio.to_thread.run_sync(self._write_failed, taken, limiter=self._writing)
        except RolecallError as error:
            logger.warning("checkpoints: none was saved for the failed round: %s", error)

    async def _all_wait(self) -> None:
        while True:
            late = self._unawaited
            if len(self._waiting) >= self._run.routines - len(late):
                there = {role for roles in self._places.roles.values() for role in roles}
                self._waiting = {name for name in self._waiting if RoleId(name.rpartition(".")[0]) in there}
                self._waiting.difference_update(f"{role}.main" for role in late)
                if len(self._waiting) >= self._run.routines - len(late):
                    return
            await self._news.wait()

    async def _taken(self) -> _Taken | None:
        """Return what all roles go on from, and the model; log why there is no checkpoint now."""
        try:
            async with self._places.at_rest():
                if self._run.handlers_with_state or (self._run.event_handlers and not self._run.routines):
                    await deliver_events(self._run, self._call)
                taken = await self._take()
        except RolecallError as error:
            self._report_unsaved(str(error))
            return None
        finally:  # now, since the next rounds begin before this one is written
            tests, self._tests = self._tests, [] if self._before_finish is None else self._tests
        if self._is_asynchronous:  # there is no round in common: the last test on the node whose model is saved counts
            self._last_tests.update({test.role.home: test for test in tests})
            tests = [test for node, test in self._last_tests.items() if taken.holder and node == taken.holder.home]
        else:
            if (counted := self._read_round(taken)) is not None:
                self._round = counted  # a round may have been repeated, or refused by a budget
            tests = [test for test in tests if test.values["round"] == self._round]
        checkpoint = msgspec.structs.replace(
            taken.checkpoint, round=self._round, score=self._score(tests, taken.holder)
        )
        return taken._replace(checkpoint=checkpoint)

    def _read_round(self, taken: _Taken) -> int | None:
        """Return the round in the state of the started role, if its class vouches for it; safe points may mislead."""
        started = calls(self._run.app)
        for call in started:
            role = RoleId(call.role)
            if role in taken.counters and (role == taken.holder or len(started) == 1):
                is_counted = getattr(self._run.roles[role].role_class, "_counts_rounds", None)
                if is_counted is not None and is_counted(call.channel):
                    return taken.counters[role]
        return None

    def _score(self, tests: list[Metric], holder: RoleId | None) -> float | None:
        """Return the score of a checkpoint from the tests of its round; of several peers, the mean."""
        series = Series(tests, self._metric.name if self._metric else None, holder)
        values = {name: last for name in (STOPPING_SCORE, *series.names()) if (last := series.last(name)) is not None}
        if self._rule is None or STOPPING_SCORE in values:
            return score_of(values, self._metric)
        scored = self._rule.score(values)  # only the peer that decides logs the score
        return None if scored is None else float(scored[1])

    async def _take(self, *, is_retry: bool = False) -> _Taken:
        """Collect the snapshots of all roles, the metrics so far, and the last and the best model."""
        answers, failures = await collect_snapshots(self._run, self._places, self._call, "checkpoint")
        for node, error in failures.items():
            if not isinstance(error, NodeLost):
                raise RolecallError(f"{node}: {error}") from error
        roles = {role: found for answer in answers.values() for role, found in answer.items()}
        if absent := sorted(self._run.list_unrestored().intersection(started_roles(self._run))):
            raise RolecallError(f"{absent[0]} has failed, and has not been restored")
        if (assigned := next((role for role in roles if role not in self._run.roles), None)) is not None:
            raise RolecallError(f"{assigned} was assigned while the application ran, and would be missing later")
        may_lag = {role for role in self._run.lockstep_mains if can_catch_up(self._run, role)}
        if lost := (self._checkpoints.roles & self._run.lockstep_mains).difference(roles, may_lag):
            fate = "has left" if min(lost) in self._places.dismissed else "is lost"
            raise RolecallError(f"{min(lost)} {fate}, and its peers would wait for it; the last one with it is kept")
        states, kept = self._read_states(roles)
        counters = {role: round for role, state in states.items() if (round := round_of(state)) is not None}
        counters |= {role: reference.round for role, reference in kept.items() if reference.round is not None}
        self._check_peers(may_lag, roles.keys(), counters)
        # Asynchronous roles and peers that are behind have not waited, and may repeat the rounds since their snapshots.
        free = self._asynchronous | may_lag
        self._saved_rounds |= {role: counters[role] for role in free & counters.keys()}  # a lost one keeps its state
        saved = dict.fromkeys(may_lag.difference(roles), 0) | self._saved_rounds
        logged = self._run.repeats.settle(self._metrics)[0] if self._run.policies.any_restarts else self._metrics
        metrics = [m for m in logged if m.role not in saved or not is_after(m, saved[m.role])]
        if self._is_asynchronous:
            self._round = max((counters[role] for role in self._asynchronous & counters.keys()), default=self._round)
        holder = self._find_holder(states, kept)
        try:
            model, best_model = await self._models(holder, states[holder]) if holder in states else (None, None)
        except RolecallError:
            if is_retry or holder in started_roles(self._run):
                raise
            return await self._take(is_retry=True)  # a peer may stand in for one that was lost just now
        self.restart_snapshots = {
            role: saved for role, saved in self.restart_snapshots.items() if role not in roles and self._is_driven(role)
        }
        app = self._run.app
        checkpoint = Checkpoint(
            application=app.name,
            seed=app.seed or 0,
            round=self._round,
            roles=self.restart_snapshots | roles,
            best_model=self._run.best,
            legends=self._legends,
            criterion=self._criterion,
            job=self._run.job,
        )
        held = None if holder is None else HeldModel.among(states, holder)
        return _Taken(checkpoint, metrics, model, best_model, holder, counters, held)

    def _is_driven(self, role: RoleId) -> bool:
        return role in self._run.roles and role not in started_roles(self._run) and not self._run.has_main(role)

    def _check_peers(self, peers: set[RoleId], present: Collection[RoleId], counters: dict[RoleId, int]) -> None:
        """Raise `RolecallError` unless the peers that are behind can catch up with one that has trained this round."""
        training = {role for role in peers if not self._run.roles[role].role_class._is_auxiliary}  # pyright: ignore[reportPrivateUsage]
        have_all_waited = peers == training.intersection(present) - self._late  # their counters may then mean anything
        if not have_all_waited and all(counters.get(role, 0) < self._round for role in training):
            raise RolecallError("no peer that trains has finished this round")
        self._ahead = {role for role in self._late & peers if counters.get(role, 0) > self._round}
        if self._ahead:
            raise RolecallError(f"{min(self._ahead)} has returned, and is ahead of its peers")

    async def _models(self, holder: RoleId, state: Any) -> tuple[Tensors | None, Tensors | None]:
        """Return the whole last model, and the best unless it has been written already."""
        node = self._places.node_of(holder)
        whole, failures = await self._call(Agent.whole_model, holder, nodes=[node])
        if failures:  # its state alone may lack frozen layers
            raise RolecallError(f"{node}: {failures[node]}") from failures[node]
        model = whole.get(node) or params_of(state)
        await collect_best(self._run, self._call, holder, is_between_rounds=holder not in self._unawaited)
        if self._run.best is self._checkpoints.saved_best:
            return model, None
        return model, await whole_best(self._run, self._call, holder, node, model)

    def _read_states(
        self, roles: dict[RoleId, TypedValue]
    ) -> tuple[dict[RoleId, Any], dict[RoleId, SnapshotReference]]:
        """Return the states in some snapshots, and the references to those that private nodes have kept."""
        kept = {role: reference for role, saved in roles.items() if (reference := saved.reference) is not None}
        return {role: self._state(role, saved) for role, saved in roles.items() if role not in kept}, kept

    def _find_holder(self, states: dict[RoleId, Any], kept: dict[RoleId, SnapshotReference]) -> RoleId | None:
        summaries = {role: StateSummary.of(state) for role, state in states.items()}
        return choose_model_role(self._run, summaries | {role: each.model for role, each in kept.items()}, kept)

    def _state(self, role: RoleId, saved: TypedValue) -> Any:
        return read_snapshot(saved, role, self._run.roles[role].role_class).state

    def _report_unsaved(self, why: str) -> None:
        self._checkpoints.is_model_stale = True
        logger.warning("checkpoints: none was saved after round %d: %s", self._round, why)

    async def _write(self, taken: _Taken | None) -> None:
        if taken is None:
            return
        if self._run.disruption is not None:
            self._report_unsaved(self._run.disruption)
            return
        try:
            await anyio.to_thread.run_sync(self._write_now, taken, limiter=self._writing)
        except RolecallError as error:
            self._report_unsaved(str(error))

    def _write_now(self, taken: _Taken) -> None:
        self._note_frozen(taken)
        self._checkpoints.write(self._add_metrics(taken.checkpoint, taken.metrics), taken.model, taken.best_model)
        self._run.saved_round, self._checkpoints.model_role = taken.checkpoint.round, taken.holder

    def _write_failed(self, taken: _Taken) -> None:
        known = self._checkpoints.unsent
        if known is None or known.role != taken.holder:  # else an edit of the model may be the cause, and be undone
            self._note_frozen(taken)
        self._checkpoints.write_failed(self._add_metrics(taken.checkpoint, taken.metrics))

    def _note_frozen(self, taken: _Taken) -> None:
        """Compute the checksums of the frozen and personal layers, unless they are known of that role's model."""
        if taken.holder and taken.holder != self._noted_holder and taken.held and taken.model is not None:
            note_layers(self._checkpoints, taken.holder, taken.held, taken.model)
            self._noted_holder = taken.holder

    def _add_metrics(self, checkpoint: Checkpoint, metrics: list[Metric]) -> Checkpoint:
        return msgspec.structs.replace(checkpoint, packed_metrics=self._packer.pack(metrics))
