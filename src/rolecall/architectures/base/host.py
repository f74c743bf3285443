"""What architectures need from the runtime beyond the public API of a role. No other module here uses `_host`."""

from __future__ import annotations

import copy
import logging
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable
from contextlib import AbstractContextManager, contextmanager, suppress
from math import inf
from typing import Any, Final, TypeVar, TypeVarTuple

import anyio
import numpy as np

import rolecall as rc
from rolecall.core.context import Priority, prioritized
from rolecall.core.endpoints import InboxEnd, SentMessage
from rolecall.core.errors import RolecallError, summary_of
from rolecall.core.privacy_account import PrivacyRelease, Spending
from rolecall.core.randomness import is_packaged
from rolecall.core.role import RESTARTING
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn import OptimizerState, seed_for
from rolecall.runtime.hosting.contents import SCALARS, annotated_type, kind_of, list_members, load_content, read_content
from rolecall.runtime.hosting.elements import built
from rolecall.runtime.hosting.waits import OpenWait, explain_condition
from rolecall.wire import decode, encode
from rolecall.wire.serialization.extensions import is_torch, keeping_torch
from rolecall.wire.serialization.limits import ANY_SIZE

SMALL_BYTES: Final = 4 << 20
"""Size of a model up to which passes over a few such take a millisecond or two: a thread would cost as much."""
T = TypeVar("T")
Ts = TypeVarTuple("Ts")


async def merging(role: rc.Role, like: Tensors | Array, function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Return `function(*args)`, which makes passes over models as large as `like`: in a thread if that is large."""
    if like.nbytes <= SMALL_BYTES:
        return function(*args)
    with prioritized(Priority.FIRST):  # the models would wait in memory behind all queued training
        return await role.compute(function, *args, cost=0)


def _get_host(role: rc.Role) -> Any:
    return role._host  # pyright: ignore[reportPrivateUsage]


def offer(group: rc.Group[Any], inbox: Callable[[Any], InboxEnd[T]], message: T) -> SentMessage:
    """Send a message as `Group.put` does, without waiting for its arrival."""
    return group._offer(inbox, message)  # pyright: ignore[reportPrivateUsage]


def warn_once(role: rc.Role, key: object, text: str, *args: object) -> None:
    """Log a warning, unless the role has logged one with this `text` and `key`."""
    if (text, key) not in (seen := vars(role).setdefault("_warned_once", set())):
        seen.add((text, key))
        role.logger.warning(text, *args)


def collapse_warning(role: rc.Role, text: str) -> int:
    """Return the level of a warning that many roles of a process may log: `INFO` once it has been shown a few times."""
    return logging.WARNING if _get_host(role).node.cache.collapse("warning", text)[0] == "warning" else logging.INFO


def warn_of_lost_state(role: rc.Role, has_state: object) -> None:
    """Warn once if a client that keeps state between rounds has been restarted without it."""
    node = _get_host(role).node
    if role.id in node.reset_roles and has_state:
        node.reset_roles = tuple(other for other in node.reset_roles if other != role.id)
        lost = "context.state, personal model or layers, kept optimizer, or codec's residual"
        cure = 'With on_failure="rerun", they are restored once a round has saved them'
        role.logger.warning("%s has restarted without its %s. %s.", role.id, lost, cure)


def is_newcomer(role: rc.Role) -> bool:
    """Return whether a role has joined or restarted with its node while others were at work; a move does not count."""
    host = _get_host(role)
    return bool(host.node.is_newcomer and not host.arrived)


def resume_optimizer(role: rc.Role, kept: Any, state: OptimizerState) -> OptimizerState:
    """Return `state`, or an empty one if the run has resumed with another optimizer than `kept.optimizer_class`.

    The configured element counts, since a role that switches optimizers by itself means them to share the state.
    """
    if (name := vars(role).get("_optimizer_class")) is None:
        sources = map(_get_host(role).hosting.elements.get, ("builder_optimizer", "outer_optimizer", "optimizer"))
        source = next((each for each in sources if each), None)
        # A user's class or factory is named and not called, since it may block the event loop.
        found = source and (built(source, 0) if is_packaged(source.make) else source.make)
        name = vars(role)["_optimizer_class"] = getattr(found, "__name__", type(found).__name__)
    before, kept.optimizer_class = kept.optimizer_class, name
    return state if before in ("", name) else OptimizerState()


def copy_content(element: object) -> list[Array]:
    """Return an element's `state_dict()` or `snapshot()` for another node; empty if it has none that can be sent."""
    if kind_of(element) in ("methods", "state"):
        with suppress(Exception), keeping_torch():  # an element may build its state at its first use
            content = read_content(element)
            if annotated_type(element) is not Any or _is_plain(content):
                return [np.array(np.frombuffer(segment, np.uint8)) for segment in encode(content)]
    return []


def _is_plain(content: Any) -> bool:
    """Return whether a value arrives as it is where no type is declared, apart from tuples, which become lists."""
    if type(content) in (dict, OrderedDict, list, tuple):
        return all(map(_is_plain, list_members(content, None).values()))
    return type(content) in SCALARS or isinstance(content, Tensors | np.ndarray | np.generic) or is_torch(content)


def adopt_content(role: rc.Role, element: object, copied: list[Array]) -> None:
    """Load another node's `copy_content` into an element, or warn that it keeps its own state."""
    if kind_of(element) not in ("methods", "state"):
        return
    name, why = type(element).__name__, "only tensors and plain data can be sent"
    try:
        if copied:
            content = decode([array.data for array in copied], annotated_type(element), limits=ANY_SIZE)
            return load_content(element, copy.deepcopy(content), name)
    except RolecallError as error:
        why = summary_of(error).rstrip(".")
    warn_once(role, name, "did not get the state of %s from its peer, so their models will differ: %s.", name, why)


def derive_data_seed(role: rc.Role) -> int:
    """Return the seed of the element `data`, so that a partition is that of any other architecture."""
    return seed_for(_get_host(role).seed, "element", "data")


async def measure_free_memory(role: rc.Role) -> int | None:
    """Return the free bytes of a role's machine, container or simulated device; None if they are unlimited."""
    backend = _get_host(role).node._computing
    if hasattr(backend, "device"):  # a simulation must not depend on the real machine
        total = backend.device and backend.device.profile.memory_bytes
        return None if total is None else int(total - backend.device.claimed_bytes)
    from rolecall.engines.placement.process_meter import read_process_usage  # most runs never need psutil

    return (await role.compute(read_process_usage, cost=0)).free_bytes


def record_wait(
    role: rc.Role, missing: Callable[[], Iterable[rc.RoleId]], round: int | None, what: str
) -> AbstractContextManager[None]:
    """Record a wait other than a group call, so that the log and `status` can name the `missing` members."""
    return OpenWait(_get_host(role), what, round, missing)


@contextmanager
def awaiting_return(role: rc.Role, limit_s: float = inf) -> Generator[anyio.CancelScope]:
    """Leave the block after `limit_s`. In it, a role waits for lost ones, and is not taken for hung."""
    waits = _get_host(role).node.waits
    waits.excused += (role.id,)
    try:
        with anyio.move_on_after(limit_s) as scope:
            yield scope
    finally:
        waits.excused = tuple(other for other in waits.excused if other != role.id)


def explain_silence(role: rc.Role, who: rc.RoleId) -> str:
    """Return whether a role that does not answer is hung or dead, in words."""
    return explain_condition(_get_host(role).node, who)


def is_lost(role: rc.Role, who: rc.RoleId) -> bool:
    """Return whether another role has ended; no relationship needs to name it."""
    return _get_host(role).node.directory.loss(who) is not None


def is_named(role: rc.Role, relationship: str, who: str) -> bool:
    """Return whether a relationship of a role names another role, which need not be alive."""
    return bool(_get_host(role).relations.is_named(relationship, who))


def require_callable(role: rc.Role, channel: str) -> None:
    """Raise an error unless the current caller could call this channel of a role directly."""
    if channel not in (host := _get_host(role)).declared.channels:
        raise rc.Refused(f"{role.id} has no channel {channel[:100]!r}.")
    host.require_allowed(rc.caller(), channel)


def measure_silence(role: rc.Role, who: rc.RoleId) -> float:
    """Return for how many seconds nothing has been heard from the node of another role; infinite without a link."""
    network = _get_host(role).node.network
    home = None if network is None else network.home_of(who)
    return 0.0 if network is None or home is None else float(network.silent_s(home))


def find_last_transfer(role: rc.Role, others: Iterable[rc.RoleId]) -> float:
    """Return the time at which a transfer to or from the nodes of other roles last made progress."""
    network = _get_host(role).node.network
    return -inf if network is None else float(network.transfer_s(others))


def may_return(role: rc.Role, who: rc.RoleId) -> bool:
    """Return whether the node of a role is trying to reconnect to a lost one."""
    network = _get_host(role).node.network
    return network is not None and network.may_return(who)


def has_edges(role: rc.Role) -> bool:
    """Return whether the application gives a role of this node any `neighbours`, alive or not."""
    node = _get_host(role).node
    targets = (node.target(name, "neighbours") for name in node.options.role_relationships)
    return any(target is not None and target.patterns for target in targets)


def tolerates_losses(role: rc.Role) -> bool:
    """Return whether a role has a deadline, or a configured policy under which the run survives a loss."""
    return getattr(role, "deadline_s", None) is not None or _get_host(role).hosting.on_failure not in (None, "fail")


def is_restarted(role: rc.Role) -> bool:
    """Return whether a role has a policy that restarts it; then its peers probably have one too."""
    return _get_host(role).hosting.on_failure in RESTARTING


def is_outdated_test(role: rc.Role, round: int) -> bool:
    """Return whether a round was tested before a resume that has changed the test data."""
    return bool(round <= _get_host(role).node.options.outdated_round)


def get_work_ahead_check(role: rc.Role) -> Callable[[], bool]:
    """Return a function that says whether the routine may pass its next safe point with work of a round unfinished.

    It does not refer to the role, so the role can keep it without a cycle that would hold its models after the run.
    """
    check: Callable[[], bool] = _get_host(role).may_work_ahead
    return check


def takes_calls(role: rc.Role) -> bool:
    """Return whether new calls reach a role; they wait while it is being paused or moved."""
    return bool(_get_host(role).takes_work)


async def record_release(role: rc.Role, release: PrivacyRelease, lost_rounds: int) -> Spending:
    """Return what a role has spent with a release, once the conductor has it in the privacy ledger."""
    spending: Spending = await _get_host(role).node.native.role.record_release(release, lost_rounds)
    return spending


def repeat_round(role: rc.Role, task: str) -> None:
    """Do not count the last safe point of a task towards the next checkpoint, since it passes that point again."""
    if (gate := _get_host(role).node.gate) is not None and gate.begun.get(routine := f"{role.id}.{task}"):
        gate.begun[routine] -= 1


def align_with_checkpoints(role: rc.Role, round: int) -> None:
    """Count the safe points of `main` from the last checkpoint; a peer that has returned did not stop there."""
    if (gate := _get_host(role).node.gate) is not None and gate.round is not None:
        gate.begun[f"{role.id}.main"] = round - gate.round
