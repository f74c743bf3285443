"""Finds the privacy ledger that a run continues, and the directories in which it is kept."""

from __future__ import annotations

import glob
import logging
import os
import secrets
from pathlib import Path
from typing import Final

from rolecall.app.resolution import Deployment
from rolecall.engines.recovery.checkpoint_file import Checkpoint
from rolecall.engines.recovery.ledger import LEDGER_FILE, Ledger, LedgerCopy
from rolecall.engines.recovery.old_ledgers import convert_accounts, find_newest

_CONVERTED: Final = "old"
"""The start of the name of an account that continues a checkpoint without a ledger."""

logger = logging.getLogger(__name__)


def open_ledger(
    deployed: Deployment, directory: Path, resumed: Checkpoint | None, source: Path | None, is_resuming: bool
) -> Ledger:
    """Return the ledger of a run that keeps its checkpoints in `directory`; blocks.

    Args:
        resumed, source: the checkpoint that the run resumes from, and its file.
        is_resuming: the run was asked to resume, also if there is no checkpoint yet.

    Raises:
        DataError: the ledger is damaged.
    """
    roles = deployed.roles_where(lambda role_class: getattr(role_class, "keeps_privacy_account", False))
    if not roles:
        return Ledger()
    directory = directory.resolve()
    if resumed is None or source is None:
        account = _find_account(directory, "") if is_resuming else None
        ledger = Ledger(account or secrets.token_hex(8), directory)
        ledger.write_to([directory])
        return ledger
    beside = source.parent.resolve()
    newest = resumed if resumed.ledger is not None else find_newest(resumed, source, roles)
    if newest.ledger is not None:
        copy = LedgerCopy.unpack(newest.ledger, source)
    else:
        copy = LedgerCopy(_find_account(beside, _CONVERTED) or f"{_CONVERTED}{secrets.token_hex(8)}", str(beside))
    name = LEDGER_FILE.format(copy.account)
    origin = Path(copy.origin) if os.path.isfile(Path(copy.origin, name)) else beside
    ledger = Ledger(copy.account, origin)
    ledger.merge(copy.releases.items())
    nearby = sorted(glob.glob(f"{glob.escape(str(beside.parent))}/*/{name}"))  # the origin may be moved or deleted
    written = set[str]().union(*map(ledger.read, [origin, beside.parent, *(Path(f).parent for f in nearby), beside]))
    if any(id not in written and release.mechanism != "unknown" for id, release in copy.releases.items()):
        problem = f"{beside / name} is missing or incomplete, so epsilon may lack rounds after the checkpoint"
        logger.warning("resume: %s; add them with `lost_rounds=` of the privacy", problem)
    if newest.ledger is None:
        ledger.merge(convert_accounts(newest, beside, roles, deployed.app.recovery.snapshot_every))
    ledger.write_to([directory, beside, origin])  # so that a resume from any checkpoint finds this run's releases
    return ledger


def _find_account(directory: Path, prefix: str) -> str | None:
    """Return the account with this prefix whose file in a directory was written last."""
    files = directory.glob(LEDGER_FILE.format(f"{prefix}*"))
    newest = max(files, key=lambda file: file.stat().st_mtime_ns, default=None)
    return None if newest is None else newest.stem.rpartition("-")[2]
