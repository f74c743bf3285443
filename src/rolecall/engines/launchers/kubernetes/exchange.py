"""The request that a submitter sends to the conductor's pod, and the outcome that it gets back. All of it blocks."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from itertools import pairwise
from typing import Any

import msgspec
from msgspec import structs

from rolecall.app.conversion import is_numbers, is_packed
from rolecall.app.portable import imported, received
from rolecall.app.resolution import Deployment
from rolecall.app.spec import App
from rolecall.core.declarations import declarations
from rolecall.core.error_kinds import causes
from rolecall.core.errors import ApplicationFailed, RolecallError
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.engines.conductor.run_state import RunResult
from rolecall.engines.history import History, history_of
from rolecall.engines.node.reports import TypedValue
from rolecall.observe.run_directory import RunOptions
from rolecall.runtime.messaging.failures import from_wire, to_wire
from rolecall.wire.link.frames import WireError


class JobOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of a run that its conductor needs; see `rolecall.run`."""

    workers: int | str | None = None
    verify_messages: bool = False
    states: list[str] = []
    offload: Any = None
    """As given to `run`; in a request, the table of the `Offloading`."""
    monitor: bool = False
    trace: bool = False
    is_detached: bool = False
    recorded: RunOptions | None = None


class JobRequest(msgspec.Struct, frozen=True, kw_only=True):
    """An application with its objects and modules. `resume` names a checkpoint that was uploaded before."""

    application: dict[str, Any]
    tables: list[list[Any]]
    modules: dict[str, bytes]
    options: JobOptions
    project_dir: str | None
    has_claim: bool
    keeps_checkpoints: bool
    checkpoint_every: int | None
    resume: str | None

    def build_app(self) -> App:
        """Return the application with live objects, which are shared among roles as they were in the submitter."""
        build = cache(lambda number: imported({"$object": self.tables[number]}, "the application"))
        return received(_replace_objects(self.application, build))


def separate_objects(application: dict[str, Any]) -> tuple[dict[str, Any], list[list[Any]]]:
    """Return a portable application with numbers for its objects, and their tables, so that each is sent once."""
    found: dict[int, tuple[int, list[Any]]] = {}
    tree = _replace_objects(application, lambda table: {"$object": found.setdefault(id(table), (len(found), table))[0]})
    return tree, [table for _, table in found.values()]


def _replace_objects(value: Any, replace: Callable[[Any], Any]) -> Any:
    if is_packed(value):
        return replace(value["$object"])
    if isinstance(value, dict):
        return {key: _replace_objects(item, replace) for key, item in value.items()}
    if isinstance(value, list) and not is_numbers(value):
        return [_replace_objects(item, replace) for item in value]
    return value


class PackedHistory(msgspec.Struct, frozen=True):
    """A history without its application; states and results are encoded by their declared types."""

    result: RunResult
    metrics: list[Metric]
    digest: str
    returned: dict[str, TypedValue]
    states: dict[str, TypedValue]

    @classmethod
    def pack(cls, history: History, deployed: Deployment) -> PackedHistory:
        """Encode the history of a run of `deployed`."""
        result = RunResult(
            status=history.status,
            final=history.final,
            best=history.best,
            best_round=history.best_round,
            lost_nodes=history.lost_nodes,
            failures=history.failures,
            tied_names=history.tied_names,
            preprocessing=None if history.preprocessing is None else history.preprocessing.to_json(),
        )
        returned = {
            call: TypedValue.encoded(value, _result_type(deployed, call), call)
            for call, value in history.returned.items()
        }
        states = {
            str(role): TypedValue.encoded(value, _state_type(deployed, role), role)
            for role, value in history.states.items()
        }
        return cls(result, history.metrics, history.digest, returned, states)

    def unpack(self, deployed: Deployment, wall_s: float) -> History:
        """Return the history, with instances of this process's classes."""
        history = history_of(deployed.app, self.result, self.metrics, wall_s)
        returned = {call: value.of_type(_result_type(deployed, call), call) for call, value in self.returned.items()}
        states = {RoleId(role): value.of_type(_state_type(deployed, role), role) for role, value in self.states.items()}
        return structs.replace(history, digest=self.digest, returned=returned, states=states)


def _state_type(deployed: Deployment, role: str) -> Any:
    hosting = deployed.find(RoleId(role))
    declared = None if hosting is None else declarations(hosting.role_class).state
    return Any if declared is None else declared.type


def _result_type(deployed: Deployment, call: str) -> Any:
    role, _, channel = call.partition("#")[0].rpartition(".")
    if (hosting := deployed.find(RoleId(role))) is None:
        return Any
    declared = declarations(hosting.role_class)
    return declared.channels[channel].signature(declared.role_class).result


class JobOutcome(msgspec.Struct, frozen=True):
    """How a run has ended. `errors` has its failure and the causes of that, each with its notes."""

    exit_code: int
    history: PackedHistory | None
    errors: list[tuple[WireError, list[str]]]

    def unpack(self, deployed: Deployment, wall_s: float, resumed_round: int | None) -> History | None:
        """Return the history if it was asked for, or raise the run's failure."""
        history = None if self.history is None else self.history.unpack(deployed, wall_s)
        if history is not None:
            history.resumed_round = resumed_round
        chain = []
        for sent, notes in self.errors:
            chain.append(error := from_wire(sent))
            for note in notes:
                error.add_note(note)
        for error, cause in pairwise(chain):
            error.__cause__ = cause
        if not chain:
            return history
        if isinstance(chain[0], ApplicationFailed) and history is not None:
            chain[0].history = history
        raise chain[0]


def pack_failure(failure: BaseException | None) -> list[tuple[WireError, list[str]]]:
    """Return the `errors` of an outcome. Only unexpected errors of the conductor itself keep its traceback."""
    packed = []
    for error in () if failure is None else causes(failure):
        sent, notes = to_wire(error, "the conductor"), list(map(str, getattr(error, "__notes__", ())))
        packed.append(
            (structs.replace(sent, traceback="") if notes or isinstance(error, RolecallError) else sent, notes)
        )
    return packed
