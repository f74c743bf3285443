"""Finds the privacy ledger that a run continues, and the directories in which it is kept."""

from __future__ import annotations

import glob
import json
import logging
import os
import secrets
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from rolecall.app.resolution import Deployment
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.files import remove_unfinished, write_whole
from rolecall.core.ids import RoleId
from rolecall.engines.recovery.checkpoint_file import Checkpoint
from rolecall.engines.recovery.job_markers import require_fetched
from rolecall.engines.recovery.ledger import LEDGER_FILE, Ledger, LedgerCopy
from rolecall.engines.recovery.old_ledgers import convert_accounts, find_newest

ACCOUNT_FILE: Final = "privacy-account.json"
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
        DataError: the ledger is damaged, or the directory cannot be written.
        ConfigError: the run or its account has continued in a cluster, and has not been fetched.
    """
    if is_resuming and (source is None or source.parent.resolve() == directory.resolve()):
        require_fetched(directory)
    if not (roles := _list_private_roles(deployed)):
        return Ledger()
    directory = directory.resolve()
    beside = directory if source is None else source.parent.resolve()
    old = named = None
    if resumed is None or source is None:
        named = _read_account(directory) if is_resuming else None
        copy = named or LedgerCopy(secrets.token_hex(8), str(directory))
    elif (newest := resumed if resumed.ledger is not None else find_newest(resumed, source, roles)).ledger is not None:
        copy = LedgerCopy.unpack(newest.ledger, source)
    else:
        old = newest
        copy = LedgerCopy(_find_account(beside, _CONVERTED) or f"{_CONVERTED}{secrets.token_hex(8)}", str(beside))
    name = LEDGER_FILE.format(copy.account)
    origin = Path(copy.origin) if os.path.isfile(Path(copy.origin, name)) else beside
    ledger = Ledger(copy.account, origin)
    ledger.merge(copy.releases.items())
    # The origin may have been moved or deleted.
    nearby = sorted(glob.glob(f"{glob.escape(str(beside.parent))}/*/{name}")) if is_resuming else []
    for place in (beside, origin, *(Path(file).parent for file in nearby)) if is_resuming else ():
        require_fetched(place)
    written = set[str]().union(*map(ledger.read, [origin, beside.parent, *(Path(f).parent for f in nearby), beside]))
    is_gone = named is not None and not nearby and not (origin / name).exists()
    if is_gone or any(id not in written and release.mechanism != "unknown" for id, release in copy.releases.items()):
        after = "of earlier runs" if is_gone else "after the checkpoint"
        problem = f"{beside / name} is missing or incomplete, so epsilon may lack rounds {after}"
        logger.warning("resume: %s; add them with `lost_rounds=` of the privacy", problem)
    if old is not None:
        ledger.merge(convert_accounts(old, beside, roles, deployed.app.recovery.snapshot_every))
    ledger.write_to([directory, beside, origin])  # so that a resume from any checkpoint finds this run's releases
    with suppress(OSError):  # the file marks the origin even before the first release, which reports any error
        (origin / name).touch(exist_ok=False)
    _write_account(directory, copy.account, origin)
    return ledger


def find_privacy_mismatch(deployed: Deployment, resumed: Checkpoint, source: Path) -> ConfigError | None:
    """Return the error for a resume that adds or omits `privacy=` and `secure=`, if the saved states do not fit.

    Raises:
        ConfigError: they are omitted after private rounds, whose epsilon would stay the last one logged.
    """
    options = {"privacy", "secure"}
    had_options = options <= resumed.parameters.keys()  # the only sign in a checkpoint before version 0.4
    if _list_private_roles(deployed):
        if resumed.ledger is not None or had_options:
            return None
        problem = f"{source} was saved without `privacy=` and `secure=`, and they cannot be added on resume"
        return ConfigError("resume", problem, hint="Remove them, or start again without resume")
    if resumed.ledger is None and (not had_options or options <= deployed.app.parameters.keys()):
        return None
    problem = f"{source} was saved with `privacy=` or `secure=`, and this run has neither"
    hint = 'Give them as in that run, or privacy="none" to continue without any guarantee'
    error = ConfigError("resume", problem, hint=hint)
    if any("epsilon" in metric.values for metric in resumed.metrics()):
        raise error
    return error


def _list_private_roles(deployed: Deployment) -> Collection[RoleId]:
    return deployed.roles_where(lambda role_class: getattr(role_class, "keeps_privacy_account", False))


def _write_account(directory: Path, account: str, origin: Path) -> None:
    """Name the account of a run in its directory, for a resume before its first checkpoint."""
    file = directory / ACCOUNT_FILE
    remove_unfinished(directory, [file.name])
    try:
        write_whole(file, [json.dumps({"account": account, "origin": str(origin)}).encode(), b"\n"])
    except OSError as error:
        problem = f"the privacy account cannot be written ({error.strerror or error})"
        raise DataError(file, problem, "Fix that, or choose another directory for the checkpoints") from error


def _read_account(directory: Path) -> LedgerCopy | None:
    """Return the account of the last private run in a directory, without its releases; None if there was none."""
    file = directory / ACCOUNT_FILE
    try:
        return msgspec.convert(json.loads(file.read_bytes()), LedgerCopy)
    except FileNotFoundError:
        if (account := _find_account(directory, "")) is None:
            return None
        logger.warning("resume: %s is missing, so runs in other directories may not count this run's rounds", file)
        return LedgerCopy(account, str(directory))
    except (OSError, ValueError, RecursionError, msgspec.ValidationError) as error:
        hint = "Delete it to continue the newest ledger in that directory"
        raise DataError(file, f"the privacy account cannot be read ({error})", hint) from error


def _find_account(directory: Path, prefix: str) -> str | None:
    """Return the account with this prefix whose file in a directory was written last."""
    files = directory.glob(LEDGER_FILE.format(f"{prefix}*"))
    newest = max(files, key=lambda file: file.stat().st_mtime_ns, default=None)
    return None if newest is None else newest.stem.rpartition("-")[2]
