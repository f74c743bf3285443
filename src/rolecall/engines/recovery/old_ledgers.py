"""Converts the privacy account of versions before 0.4, which was a part of the coordinator's state."""

from __future__ import annotations

import logging
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import msgspec

from rolecall.core.errors import DataError
from rolecall.core.ids import RoleId
from rolecall.core.privacy_account import NoisyRounds, PrivacyRelease
from rolecall.core.records import Metric
from rolecall.core.role import RESTARTING
from rolecall.engines.recovery.checkpoint_file import Checkpoint, is_after, read_checkpoint
from rolecall.observe.run_directory import read_metrics

logger = logging.getLogger(__name__)


class _OldAccount(msgspec.Struct):
    central: list[NoisyRounds] = []
    lost: list[NoisyRounds] = []
    local_rounds: int = 0
    local_costs: dict[str, float] = {}
    local_lost_cost: float = 0.0
    local_last_cost: float = 0.0
    unsaved_rounds: int | None = 0
    rewound_rounds: int = 0
    restarted_rounds: int = 0


class _OldStates(msgspec.Struct):
    ledger: _OldAccount = msgspec.field(default_factory=_OldAccount)


class _OldSnapshot(msgspec.Struct):
    state: _OldStates


def find_newest(resumed: Checkpoint, source: Path, roles: Collection[RoleId]) -> Checkpoint:
    """Return the newest readable checkpoint with these roles beside the file `source`, which holds `resumed`."""
    for file in (source.with_name(f"{name}-checkpoint.safetensors") for name in ("failed", "last")):
        try:
            if file == source:
                break
            if file.exists() and all(map((found := read_checkpoint(file)).roles.__contains__, roles)):
                return found
        except DataError as error:  # a reason to resume from another one
            _warn_of_uncounted(error)
    return resumed


def convert_accounts(
    newest: Checkpoint, directory: Path, roles: Collection[RoleId], snapshot_every: int
) -> Iterator[tuple[str, PrivacyRelease]]:
    """Yield the releases in a checkpoint's accounts, and those that its directory shows after it, by id."""
    try:
        logged = read_metrics(directory)
    except DataError as error:
        _warn_of_uncounted(error)
        logged = []
    was_killed = (directory / "metrics.jsonl").exists() and not (directory / "summary.json").exists()
    for role in sorted(newest.roles.keys() & roles):
        old = newest.roles[role].of_type(_OldSnapshot, f"{role}: state").state.ledger
        lost = (old.unsaved_rounds or 0) + old.restarted_rounds + was_killed  # its last round was not logged
        own = [metric for metric in logged if role in (metric.role, metric.values.get("failed"))]
        lost += _count_later_rounds(own, newest.round, snapshot_every)
        for number, release in enumerate(_list_releases(old, str(role), newest.round, lost)):
            yield f"old-{number}-{zlib.crc32(msgspec.json.encode(release)):08x}", release


def _list_releases(old: _OldAccount, role: str, round: int, lost: int) -> Iterator[PrivacyRelease]:
    """Yield the releases of an account. The last of a mechanism has its last settings, which decide lost rounds."""
    for item in (*old.lost, *old.central):
        yield PrivacyRelease(role, round, "central", item.noise_multiplier, sampling=item.sampling, count=item.count)
    clients_by_cost = defaultdict[float, list[str]](list)
    for client, cost in old.local_costs.items():
        clients_by_cost[cost].append(client)
    for cost, clients in clients_by_cost.items():
        yield PrivacyRelease(role, round, "local", cost**-0.5, clients=clients)
    if old.local_lost_cost:
        yield PrivacyRelease(role, round, "local", old.local_lost_cost**-0.5)
    if old.local_last_cost:
        yield PrivacyRelease(role, round, "local", old.local_last_cost**-0.5, clients=[])
    if max(old.local_rounds, sum(item.count for item in old.central)) < round + old.rewound_rounds:
        yield PrivacyRelease(role, round, "none")
    if lost:
        yield PrivacyRelease(role, 0, "unknown", count=lost)


def _count_later_rounds(logged: Sequence[Metric], round: int, snapshot_every: int) -> int:
    """Return the rounds in a role's metrics after a round. Those that a restart repeated were logged only once."""
    rounds = restarts = 0
    for metric in logged:
        if "epsilon" in metric.values:
            rounds += is_after(metric, round)
            restarts *= is_after(metric, round)
        restarts += metric.values.get("action") in RESTARTING
    return rounds + restarts * snapshot_every


def _warn_of_uncounted(error: DataError) -> None:
    logger.warning("resume: epsilon may lack later rounds; add them with `lost_rounds=` of the privacy. %s", error)
