"""The states of roles, as the conductor gets them from the agents: at the end of a run, and for checkpoints."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from typing import Any, Final, TypeAlias

import anyio
import anyio.to_thread

from rolecall.app.structure import calls
from rolecall.core.declarations import declarations
from rolecall.core.errors import NodeLost, RolecallError
from rolecall.core.ids import RoleId, matches
from rolecall.core.records import Metric, Record
from rolecall.core.tensors import Tensors
from rolecall.engines.checkpoints import Checkpoint, Checkpoints
from rolecall.engines.moving import RolePlaces
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import TypedValue, params_of
from rolecall.engines.run_state import DRAIN_S, Connections, RunResult, RunState
from rolecall.observe.curve import Series
from rolecall.runtime.hosting.role_host import snapshot_type

CallAll: TypeAlias = Callable[..., Coroutine[Any, Any, tuple[dict[str, Any], dict[str, Exception]]]]

_Taken: TypeAlias = tuple[dict[RoleId, TypedValue], Tensors | None, list[Metric]]

PERIOD_S: Final = 60.0
"""How often there is a checkpoint, about, where nobody has said after how many rounds."""
PATIENCE_S: Final = 60.0
"""How long routines wait for the others, besides three times as long as since the last checkpoint."""
FOREVER: Final = 1 << 62
_SCORES: Final = ("accuracy", "client_accuracy", "loss", "client_loss")

logger = logging.getLogger(__name__)


class FinalStates:
    """Gets the digests of all states, the states that are wanted, and the final parameters.

    Wanted are the states of the roles that were started, by a call or as a main routine, and of those that the
    caller of the run asked for. `call` calls a service of all agents.
    """

    def __init__(self, run: RunState, connections: Connections, call: CallAll) -> None:
        self._run, self._connections, self._call = run, connections, call

    async def collect(self, result: RunResult, with_failed: bool) -> dict[str, Exception]:
        """Complete a result; return the errors of nodes that have not answered."""
        started = _started(self._run)
        wanted: dict[str, list[RoleId]] = {}
        with_params: dict[RoleId, str] = {}
        summaries, failures = await self._call(Agent.summarize_states, with_failed)
        for node, states in summaries.items():
            for role, state in states.items():
                result.digests[role] = state.digests
                if state.has_main or role in started or any(matches(pattern, role) for pattern in self._run.states):
                    wanted.setdefault(node, []).append(role)
                if state.has_params:
                    with_params[role] = node
        result.states = await self._states(wanted, failures)
        result.final = await self._final_params(started, with_params, result.states, failures)
        return failures

    async def _final_params(
        self,
        started: Iterable[RoleId],
        with_params: Mapping[RoleId, str],
        found: dict[str, Any],
        failures: dict[str, Exception],
    ) -> Tensors | None:
        role = _holder_of_final(started, found, with_params)
        if role is None:
            return None
        node = with_params[role]
        async for _, whole in self._connections.call(Agent.whole_model, {node: (role,)}, failures):
            if whole is not None:
                return whole
        return params_of((found if role in found else await self._states({node: [role]}, failures)).get(role))

    async def _states(self, wanted: Mapping[str, list[RoleId]], failures: dict[str, Exception]) -> dict[str, Any]:
        """Return the states of some roles, given by their nodes; add the errors of nodes to `failures`."""
        found: dict[str, Any] = {}
        plan = {node: (roles,) for node, roles in wanted.items()}
        async for _, states in self._connections.call(Agent.states, plan, failures):
            for role, value in states.items():
                hosted = self._run.roles.get(role)  # the class of a role that was assigned is known to its node alone
                declared = declarations(hosted.role_class).state if hosted is not None else None
                found[role] = value.of_type(declared.type if declared is not None else Any, f"{role}: state")
        return found


def _started(run: RunState) -> dict[RoleId, None]:
    """Return the roles that the application starts with a call, in order."""
    return dict.fromkeys(RoleId(call.role) for call in calls(run.app))


def _holder_of_final(
    started: Iterable[RoleId], states: Mapping[Any, Any], with_params: Collection[RoleId]
) -> RoleId | None:
    """Return the role whose parameters are the final ones: the first that was started and has any, else the first.

    None where a started role has not come to its first parameters.
    """
    first = (who for who in started if who in with_params or getattr(states.get(who), "params", ...) is None)
    role = next(first, None) or min(with_params, default=None)
    return role if role in with_params else None


# -------------------------------------------------------------------------------------------------------- checkpoints


class Checkpointer:
    """Takes the checkpoints of a run: all its routines wait at a safe point after as many rounds each, for a moment.

    No routine waits for those that are not in `lockstep`: where there are no others, the fastest counts the rounds.
    `call` calls a service of all agents.
    """

    def __init__(self, run: RunState, checkpoints: Checkpoints, call: CallAll, places: RolePlaces) -> None:
        self._run, self._checkpoints, self._call, self._places = run, checkpoints, call, places
        self._round = checkpoints.resumed.round if checkpoints.resumed is not None else 0
        self._limit = checkpoints.every or 1
        """After how many rounds since the last checkpoint all wait for the next."""
        self._waiting: set[str] = set()
        self.late: set[RoleId] = set()
        """Those whose main routines have begun since the last checkpoint, so that nobody waits for them at the next."""
        self.returned: set[RoleId] = set()
        """Those whose main routines have returned."""
        self._asynchronous = {role for role, hosted in run.roles.items() if not hosted.role_class.lockstep}
        self._is_asynchronous = run.is_asynchronous
        """Whether no routine counts rounds for all, or none is left that does."""
        self._news, self._running, self._taking = anyio.Event(), anyio.CancelScope(), anyio.Lock()
        self._writing = anyio.CapacityLimiter(1)
        self._metrics, self._last_tests = list[Metric](), dict[str, Metric]()
        self._tested = (self._round, self._round)
        """The last two rounds whose model was tested."""
        run.observers.append(self._observe)
        run.on_routine_ended = self._tell

    @property
    def _unawaited(self) -> set[RoleId]:
        """The roles for whose main routines no other waits."""
        return (self.late | self._asynchronous).intersection(self._places.mains)

    def _observe(self, record: Record) -> None:
        if not isinstance(record, Metric) or not any(name in record.values for name in _SCORES):
            return
        if isinstance(round := record.values.get("round"), int):
            self._metrics.append(record)
            if round != self._tested[1]:
                self._tested = self._tested[1], round

    def waits(self, routine: str, rounds: int) -> None:
        """Learn that a routine waits at its safe point, after so many rounds since the last checkpoint."""
        if rounds >= self._limit:  # else it has gone on meanwhile
            self._waiting.add(routine)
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
                    self.late.clear()
                    await self._call(Agent.go_on, self._limit)
                with anyio.CancelScope(shield=True):  # `finish` may halt the rounds meanwhile
                    await self._write(taken)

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
        while True:
            while not self._waiting:
                with anyio.move_on_after(PERIOD_S if self._asynchronous else None) as period:
                    await self._news.wait()
                is_due = period.cancelled_caught and (self._checkpoints.every is None or not self._run.is_asynchronous)
                if is_due and len(self._unawaited) == self._run.routines:
                    self._is_asynchronous = True
                    return  # the routines that the limit was reckoned for may have ended
            patience_s = PATIENCE_S + 3 * (anyio.current_time() - began_s)
            with anyio.move_on_after(patience_s):
                await self._all_wait()
                return
            who = ", ".join(sorted(self._waiting)[:3])
            self._warn(f"{who} waited {patience_s:.0f} s for others to end round {self._round + self._limit}")
            begun = await self._skip(rounds, begun)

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

        Where it is stopped, its routines come to the end of the same round first, if they have safe points.
        """
        async with self._taking:
            self._running.cancel()
            done = max((await self._hold_at(0)).values(), default=0)
            if self._run.routines and not (self._run.stopped and (done or self._round)):
                return
            await self._hold_at(done)
            with anyio.move_on_after(DRAIN_S) as scope:
                await self._all_wait()
            self._round += done
            if scope.cancelled_caught:
                self._warn("not all roles came to its end in time")
            else:
                await self._write(await self._taken())

    async def rescue(self) -> None:
        """Save the roles of a run that has failed as they are, beside the last checkpoint between two rounds.

        That takes the roles that were started, and no main routines in lockstep: they would be in different rounds.
        """
        if self._run.lockstep_mains - self.returned:
            return
        try:
            roles, model, _ = await self._states()
            if model is not None and all(role in roles for role in _started(self._run)):
                done = self._round + max((await self._hold_at(0)).values(), default=0) - 1
                name, seed = self._run.app.name, self._run.app.seed or 0
                checkpoint = Checkpoint(application=name, seed=seed, round=max(self._round, done), roles=roles)
                await anyio.to_thread.run_sync(self._checkpoints.write_failed, checkpoint, limiter=self._writing)
        except RolecallError as error:
            logger.warning("checkpoints: there is none of the round that has failed: %s", error)

    async def _all_wait(self) -> None:
        while True:
            late = self._unawaited
            if len(self._waiting) >= self._run.routines - len(late):
                there = {role for roles in self._places.roles.values() for role in roles}.difference(late)
                self._waiting = {name for name in self._waiting if RoleId(name.rpartition(".")[0]) in there}
                if len(self._waiting) >= self._run.routines - len(late):
                    return
            await self._news.wait()

    async def _taken(self) -> _Taken | None:
        """Return what all roles go on from, and the model; log why there is no checkpoint now."""
        try:
            async with self._places.changing:  # no role is between two nodes
                roles, model, holder = await self._states()
        except RolecallError as error:
            self._warn(str(error))
            return None
        finally:  # now, since the next rounds begin before this one is written
            metrics, self._metrics = self._metrics, []
        if not self._is_asynchronous:
            return roles, model, [metric for metric in metrics if metric.values["round"] == self._round]
        # There is no round in common: the last test on the node whose model is saved counts.
        self._last_tests.update({metric.role.home: metric for metric in metrics})
        return roles, model, [test for node, test in self._last_tests.items() if holder and node == holder.home]

    async def _states(self) -> tuple[dict[RoleId, TypedValue], Tensors | None, RoleId | None]:
        """Return the snapshots of all roles, the model, and the role that holds it."""
        answers, failures = await self._call(Agent.snapshots)
        for node, error in failures.items():
            if not isinstance(error, NodeLost):
                raise RolecallError(f"{node}: {error}") from error
        roles = {role: found for answer in answers.values() for role, found in answer.items()}
        if (assigned := next((role for role in roles if role not in self._run.roles), None)) is not None:
            raise RolecallError(f"{assigned} was assigned while the application ran, and would be missing later")
        if lost := (self._checkpoints.roles & self._run.lockstep_mains).difference(roles):
            raise RolecallError(f"{min(lost)} is lost, and its peers would wait for it; the last one with it is kept")
        states = {role: self._state(role, saved) for role, saved in roles.items()}
        done = [getattr(states.get(role), "round", None) for role in self._asynchronous if self._is_asynchronous]
        self._round = max((round for round in done if isinstance(round, int)), default=self._round)  # their own count
        with_params = [role for role, state in states.items() if params_of(state) is not None]
        if (holder := _holder_of_final(_started(self._run), states, with_params)) is None:
            return roles, None, None
        whole, _ = await self._call(Agent.whole_model, holder, nodes=[self._places.node_of(holder)])
        return roles, next(iter(whole.values()), None) or params_of(states[holder]), holder

    def _state(self, role: RoleId, saved: TypedValue) -> Any:
        return saved.of_type(snapshot_type(self._run.roles[role].role_class), f"{role}: state").state

    def _warn(self, why: str) -> None:
        logger.warning("checkpoints: there is none after round %d: %s", self._round, why)

    async def _write(self, taken: _Taken | None) -> None:
        if taken is None:
            return
        round = self._round
        try:
            await anyio.to_thread.run_sync(self._write_now, round, *taken, limiter=self._writing)
        except RolecallError as error:
            self._warn(str(error))

    def _write_now(
        self, round: int, roles: dict[RoleId, TypedValue], model: Tensors | None, metrics: list[Metric]
    ) -> None:
        tested = Series(metrics)
        accuracy, loss = tested.tested("accuracy"), tested.tested("loss")
        score = accuracy if accuracy is not None else -loss if loss is not None else None
        name, seed = self._run.app.name, self._run.app.seed or 0
        checkpoint = Checkpoint(application=name, seed=seed, round=round, roles=roles, score=score)
        self._checkpoints.write(checkpoint, model)
