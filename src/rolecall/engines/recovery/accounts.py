"""States that resuming must not rewind, such as the privacy that a run has spent.

Such a state has the methods `resume(rewound_rounds, later_metrics)` and `charge(rounds)`, and the class attribute
`is_account = True`. It is taken from the newest checkpoint of the directory, whichever one the run resumes from.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from msgspec import structs

from rolecall.app.resolution import Deployment
from rolecall.core.declarations import declarations
from rolecall.core.errors import DataError
from rolecall.core.ids import RoleId
from rolecall.core.records import Metric
from rolecall.core.role import RESTARTING, Role
from rolecall.engines.node.reports import TypedValue
from rolecall.engines.recovery.checkpoint_file import Checkpoint, is_after, read_checkpoint
from rolecall.observe.run_directory import read_metrics
from rolecall.runtime.hosting.role_host import RoleSnapshot, snapshot_type

logger = logging.getLogger(__name__)


def carry_accounts(resumed: Checkpoint, source: Path, newer: Sequence[Path], deployed: Deployment) -> Checkpoint:
    """Return the checkpoint of the file `source` with the accounts of the first of the `newer` files that exists."""
    hosted = filter(None, map(deployed.find, resumed.roles))
    classes = {hosting.id: hosting.role_class for hosting in hosted if _list_accounts(hosting.role_class)}
    if not classes:
        return resumed
    files = (resumed if file == source else _read(file) for file in newer if file.exists())
    newest = next((found for found in files if found is not None and classes.keys() <= found.roles.keys()), resumed)
    logged = _read_logged(source.parent)
    unsaved = [metric for metric in logged if is_after(metric, newest.round)]
    roles = dict(resumed.roles)
    for role, role_class in classes.items():
        hint, where = snapshot_type(role_class), f"{role}: state"
        snapshot, later = (checkpoint.roles[role].of_type(hint, where) for checkpoint in (resumed, newest))
        for name in _list_accounts(role_class):
            account = getattr(later.state, name)
            account.resume(newest.round - resumed.round, [metric for metric in unsaved if metric.role == role])
            account.charge(_count_restarts(logged, role, newest.round) * deployed.app.recovery.snapshot_every)
            setattr(snapshot.state, name, account)
        roles[role] = TypedValue.encoded(snapshot, hint, where)
    return structs.replace(resumed, roles=roles)


def charge_lost_rounds(
    saved: TypedValue | None, role: RoleId, role_class: type[Role], rounds: int
) -> TypedValue | None:
    """Return the snapshot of a role that is restarted, with so many rounds that it may have made since as spent.

    A role without a snapshot gets one of its initial state, if it has an account.
    """
    state = declarations(role_class).state
    if state is None or not (names := _list_accounts(role_class)):
        return saved
    hint, where = snapshot_type(role_class), f"{role}: state"
    if saved is None:
        snapshot = RoleSnapshot(state=state.read(object.__new__(role_class)), extra=None)
    else:
        snapshot = saved.of_type(hint, where)
    for name in names:
        getattr(snapshot.state, name).charge(rounds)
    return TypedValue.encoded(snapshot, hint, where)


def _count_restarts(logged: Sequence[Metric], role: RoleId, round: int) -> int:
    """Return how often a role was restarted after a round; the rounds that it repeated are logged only once."""
    count = 0
    for metric in logged:
        if metric.role == role and "epsilon" in metric.values and not is_after(metric, round):
            count = 0
        count += metric.values.get("failed") == role and metric.values.get("action") in RESTARTING
    return count


def _list_accounts(role_class: type[Role]) -> list[str]:
    """Return the names of the accounts among the several states of a role."""
    state = declarations(role_class).state
    parts = {} if state is None else getattr(state.type, "__annotations__", {})
    return [name for name, type_ in parts.items() if getattr(type_, "is_account", False)]


def _read(file: Path) -> Checkpoint | None:
    try:
        return read_checkpoint(file)
    except DataError as error:  # a reason to resume from another one
        _warn_of_uncounted(error)
        return None


def _read_logged(directory: Path) -> list[Metric]:
    try:
        return read_metrics(directory)
    except DataError as error:
        _warn_of_uncounted(error)
        return []


def _warn_of_uncounted(error: DataError) -> None:
    logger.warning("resume: epsilon may lack later rounds; add them with `lost_rounds=` of the privacy. %s", error)
