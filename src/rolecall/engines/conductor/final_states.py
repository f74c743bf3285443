"""The states of roles and the models that the conductor collects from the agents at the end of a run."""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

import anyio
import anyio.to_thread

from rolecall.app.population import samples_of
from rolecall.core.declarations import declarations
from rolecall.core.errors import list_some
from rolecall.core.ids import RoleId, matches
from rolecall.core.tensors import Tensors
from rolecall.engines.conductor.connections import Connections
from rolecall.engines.conductor.model_role import started_roles
from rolecall.engines.conductor.private_sites import choose_model_role
from rolecall.engines.conductor.run_state import RunResult, RunState, run_until
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.models import StateSummary, params_of

CallAll: TypeAlias = Callable[..., Coroutine[Any, Any, tuple[dict[str, Any], dict[str, Exception]]]]


logger = logging.getLogger(__name__)


DELIVER_S: Final = 30.0
"""How long events in transit are waited for, unless the run is stopped or past its time limit."""


async def deliver_events(run: RunState, call: CallAll) -> None:
    """Wait for the events that are in transit, since neither their source's state nor their subscriber's has them."""
    ends = run.stop, run.timed_out
    if not any(end.is_set() for end in ends):
        await run_until(partial(_deliver_within, run, call, DELIVER_S), *ends)
    if any(end.is_set() for end in ends):
        began_s = anyio.current_time()
        await _deliver_within(run, call, run.delivery_left_s)
        run.delivery_left_s = max(0.0, run.delivery_left_s - (anyio.current_time() - began_s))


async def _deliver_within(run: RunState, call: CallAll, limit_s: float) -> None:
    until_s = anyio.current_time() + limit_s
    # A handler with a topic of its own may pass events on.
    for _ in range(1 + sum(bool(declarations(each).topics) for each in run.event_handlers)):
        answers, _failures = await call(Agent.deliver_events, limit_s)  # the calls that follow report lost nodes
        if late := [role for found in answers.values() for role, has_arrived in found.items() if not has_arrived]:
            problem = f"events of {list_some(sorted(late))} have not reached their subscribers in time"
            cure = "If the subscribers are reachable, emit smaller or fewer events, or call a service instead"
            run.warn_once(late[0], f"{problem}, so a saved or final state may lack them. {cure}")
            return
        limit_s = max(0.0, until_s - anyio.current_time())


class FinalStates:
    """Gets the digests of all states, the states that are wanted, and the final parameters.

    Wanted are the states of the roles that were started, by a call or as a main routine, and of those that the
    caller of the run asked for. `call` calls a service of all agents.
    """

    def __init__(self, run: RunState, connections: Connections, call: CallAll) -> None:
        self._run, self._connections, self._call = run, connections, call
        self._tried: set[RoleId] = set()

    async def collect(self, result: RunResult, with_failed: bool) -> dict[str, Exception]:
        """Complete a result; return the errors of nodes that have not answered."""
        started = started_roles(self._run)
        wanted: dict[str, list[RoleId]] = {}
        models: dict[RoleId, StateSummary] = {}
        nodes: dict[RoleId, str] = {}
        private: set[RoleId] = set()
        if self._run.event_handlers and not with_failed and not self._run.routines:  # they would go on meanwhile
            await deliver_events(self._run, self._call)
        summaries, failures = await self._call(Agent.summarize_states, with_failed)
        # A role that is being restarted may still have its initial state.
        unrestored = () if with_failed else self._run.list_unrestored()
        for node, states in summaries.items():
            for role, state in states.items():
                if role in unrestored:
                    continue
                result.digests[role] = state.digests
                if not state.has_state:
                    continue
                if state.is_private:
                    private.add(role)
                elif state.has_main or role in started or any(matches(pattern, role) for pattern in self._run.states):
                    wanted.setdefault(node, []).append(role)
                models[role] = state.model
                nodes[role] = node
        result.states = await self._states(wanted, failures)
        holder = choose_model_role(self._run, models, private)
        if holder in private:
            return failures
        if holder is not None:
            result.final = await self._final_params(holder, nodes[holder], result.states, failures)
            if result.final is None and holder not in (*started, *self._tried) and nodes[holder] in failures:
                self._tried.add(holder)  # it was lost just now, and a peer may stand in for it
                return await self.collect(result, with_failed)
            if not with_failed:
                await self._keep_final(result.final, holder)
                if gap := self._run.scores.describe_gap(holder, {role: each.round for role, each in models.items()}):
                    self._run.warn_once("model", gap)
            result.tied_names = summaries[nodes[holder]][holder].tied_names
            await collect_best(self._run, self._call, holder, is_between_rounds=True)
            await self._keep_best(result, holder, nodes[holder])
        elif self._run.checkpoints is not None and (round := self._run.checkpoints.model_round) is not None:
            logger.warning("checkpoints: the final model is lost, so model.safetensors is that of round %d", round)
        elif (named := self._run.app.model) is not None and result.status == "ok":
            self._run.log("warning", "model", f"{named} has no parameters in its state, so the run has no model")
        return failures

    async def _keep_final(self, final: Tensors | None, holder: RoleId) -> None:
        """Write the final model unless the last checkpoint has; its peer may have been lost since."""
        checkpoints = self._run.checkpoints
        if final is None or checkpoints is None:
            return
        if checkpoints.is_model_stale or checkpoints.model_role not in (None, holder):
            try:
                await anyio.to_thread.run_sync(checkpoints.write_final, final)
            except OSError as error:
                logger.warning("checkpoints: the final model cannot be written to %s: %s", checkpoints.directory, error)

    async def _keep_best(self, result: RunResult, holder: RoleId, node: str) -> None:
        """Put the best model into the result, and into its file: the run may have ended without a checkpoint."""
        best, checkpoints = self._run.best, self._run.checkpoints
        result.best = await whole_best(self._run, self._call, holder, node, result.final)
        if best is not None and best.model is not None and result.best is None:
            self._run.log("warning", node, "it was lost with the frozen or personal layers of the best model")
        if best is None or result.best is None:
            return
        result.best_round = best.tested.round
        if checkpoints is not None and best is not checkpoints.saved_best:
            try:
                await anyio.to_thread.run_sync(checkpoints.write_best, best, result.best)
            except OSError as error:
                logger.warning("checkpoints: the best model cannot be written to %s: %s", checkpoints.directory, error)

    async def _final_params(
        self, role: RoleId, node: str, found: dict[str, Any], failures: dict[str, Exception]
    ) -> Tensors | None:
        async for _, whole in self._connections.call(Agent.whole_model, {node: (role,)}, failures):
            if whole is not None:
                return whole
        if node in failures:  # its state alone may lack frozen layers
            return None
        return params_of((found if role in found else await self._states({node: [role]}, failures)).get(role))

    async def _states(self, wanted: Mapping[str, list[RoleId]], failures: dict[str, Exception]) -> dict[str, Any]:
        """Return the states of some roles, given by their nodes; add the errors of nodes to `failures`."""
        found: dict[str, Any] = {}
        samples = samples_of(self._run.app)
        plan = {node: (roles,) for node, roles in wanted.items()}
        async for _, states in self._connections.call(Agent.states, plan, failures):
            for role, value in states.items():
                # The class of a role that was assigned is known to its node alone.
                hosted = self._run.roles.get(RoleId(f"{samples.get(role.home, role.home)}/{role.name}"))
                declared = declarations(hosted.role_class).state if hosted is not None else None
                found[role] = value.of_type(declared.type if declared is not None else Any, f"{role}: state")
        return found


async def collect_best(run: RunState, call: CallAll, holder: RoleId, *, is_between_rounds: bool) -> None:
    """Update `run.best` from the nodes; only a model that is better than the known one is sent.

    The scores are those that the holder of the model logs. If it logs none, they are those of a role with the attribute
    `tested_params`, preferably on its node. A role that has migrated has left a best round on each of its nodes.
    """
    answers, _ = await call(Agent.best_rounds, is_between_rounds)
    found = [(node, role, best) for node, rounds in answers.items() for role, best in rounds.items()]
    scorers = {role for _, role, best in found if role == holder or best.is_explicit}
    scorer = min(scorers, key=lambda role: (role != holder, role.home != holder.home, role), default=None)
    for node, role, best in sorted(found, key=lambda item: item[2].tested.round):
        if role == scorer and best.tested.is_better_than(None if run.best is None else run.best.tested):
            models, _ = await call(Agent.best_model, role, nodes=[node])
            run.best = models.get(node, run.best)


async def whole_best(run: RunState, call: CallAll, holder: RoleId, node: str, last: Tensors | None) -> Tensors | None:
    """Return the best model with the frozen and personal layers that the last model has; None if they are lost."""
    held = None if run.best is None else run.best.model
    if held is None:
        return None
    if last is None or held.params.spec == last.spec:
        return held.params
    whole, failures = await call(Agent.whole_model, holder, held, nodes=[node])
    return None if failures else whole.get(node) or held.params
