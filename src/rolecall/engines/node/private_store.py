"""The files in which a private node keeps snapshots and final models. All methods block.

    rolecall-private/NODE/APPLICATION/snapshots/RUN/PURPOSE-NUMBER-RANDOM.safetensors
    rolecall-private/NODE/APPLICATION/models/TIME_RUN_round-N[_failed]/ROLE.safetensors

A snapshot is never overwritten, and outlives the checkpoints that refer to it, so the conductor may die at any moment.
"""

from __future__ import annotations

import logging
import os
import re
import secrets
import shutil
import time
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from rolecall.core.disclosure import disclose, withhold_message
from rolecall.core.errors import DataError, RolecallError
from rolecall.core.files import find_state_home, new_directory, remove_unfinished, sync_directory
from rolecall.core.ids import RoleId
from rolecall.core.tensors import Tensors
from rolecall.engines.node.best import BestModel
from rolecall.engines.node.reports import KeepRequest, TypedValue
from rolecall.runtime.hosting.element_files import PRIVATE_DIRECTORY
from rolecall.wire import decode, encode
from rolecall.wire.serialization.limits import ANY_SIZE
from rolecall.wire.serialization.segment_files import SEGMENTS, read_segments, write_segments

logger = logging.getLogger("rolecall.private")

RUNS_KEPT: Final = 20
NEWEST_KEPT: Final = 3
"""Snapshots of each purpose that stay without being needed: their references may be on the way to the conductor."""
NEEDED_MAX: Final = 32
"""The most snapshots that a conductor can keep from being deleted."""

_RUN: Final = r"[0-9a-f]{16}"
_KEY: Final = re.compile(rf"{_RUN}/(checkpoint|restart)-[0-9]{{10}}-[0-9a-f]{{16}}")
_SUFFIX: Final = ".safetensors"


class SiteSnapshot(msgspec.Struct, frozen=True):
    """The snapshots of a node's roles at one moment, their best models, and the checksums of their frozen weights."""

    roles: dict[RoleId, TypedValue]
    best: dict[RoleId, BestModel] = {}
    frozen: dict[RoleId, dict[str, int]] = {}
    round: int | None = None
    """The last round that the node had logged."""


class PrivateStore:
    """The files of one application on one node; without a `save_dir`, they are in the user's state directory."""

    def __init__(self, save_dir: str | None, node: str, application: str) -> None:
        self._node = node
        self._root = Path(save_dir or find_state_home(), PRIVATE_DIRECTORY)
        self._directory = self._root / _file_name(node) / _file_name(application)
        self._snapshots = self._directory / "snapshots"
        self._models: dict[str, Path] = {}

    def write(self, snapshot: SiteSnapshot, request: KeepRequest) -> str:
        """Write a snapshot durably, delete those that are no longer needed, and return its key."""
        if not re.fullmatch(_RUN, request.run):
            raise disclose(DataError(f"node {self._node!r}", "the id of the run is not 16 hexadecimal digits"))
        run = self._snapshots / request.run
        try:
            self._create(run)
            earlier = self._list_keys(run, request.purpose)
            number = int(earlier[-1].split("-")[1]) + 1 if earlier else 0
            key = f"{request.run}/{request.purpose}-{number:010}-{secrets.token_hex(8)}"
            segments = encode(snapshot, where="a snapshot")
            write_segments(self._locate(key), {SEGMENTS: str(len(segments))}, segments)
            sync_directory(run)
            self._prune(run, [*earlier, key], request.needed)
        except OSError as error:
            raise self._describe_failed_write("snapshot", error) from error
        return key

    def read(self, key: str, role: RoleId) -> SiteSnapshot:
        """Return the snapshot with a key; raise `DataError` if it is missing, damaged, or lacks the role."""
        hint = "Start the node with the --save-dir of that run, use another checkpoint, or start again without resume"
        if _KEY.fullmatch(key) and (file := self._locate(key)).exists():
            try:
                snapshot: SiteSnapshot = decode(read_segments(file), SiteSnapshot, limits=ANY_SIZE, where=str(file))
            except RolecallError as error:
                problem = f"its snapshot on the private node {self._node!r} is damaged ({withhold_message(error)})"
                raise disclose(DataError(role, problem, hint)) from None
            if role in snapshot.roles:
                return snapshot
        logger.error("%s: its snapshot %.100r is missing in %s", role, key, self._snapshots)
        raise disclose(DataError(role, f"its snapshot is missing on the private node {self._node!r}", hint))

    def write_models(self, models: Mapping[str, Tensors], run: str, round: int | None, has_failed: bool) -> None:
        """Write the final models of this run, which are never deleted."""
        parts = run, "" if round is None else f"round-{round}", "failed" if has_failed else ""
        label = "".join(f"_{_file_name(part)}" for part in parts if part)
        try:
            if label not in self._models:
                self._create(self._directory / "models")
                self._models[label] = new_directory(self._directory / "models", time.strftime("%Y%m%d-%H%M%S") + label)
            for name, model in models.items():
                model.save(self._models[label] / f"{name}{_SUFFIX}")
        except OSError as error:
            raise self._describe_failed_write("models", error) from error
        logger.info("%s: its models are in %s", self._node, self._models[label])

    def _describe_failed_write(self, what: str, error: OSError) -> DataError:
        logger.error("%s: its %s cannot be written: %s", self._node, what, error)
        problem = f"its {what} cannot be written ({os.strerror(error.errno or 0)})"
        return disclose(DataError(f"node {self._node!r}", problem, "Ask its operator to check its --save-dir"))

    def _create(self, directory: Path) -> None:
        if not directory.is_dir():
            self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
            directory.mkdir(parents=True, exist_ok=True)
            for parent in directory.relative_to(self._root.parent).parents:
                sync_directory(self._root.parent / parent)

    def _locate(self, key: str) -> Path:
        return self._snapshots / f"{key}{_SUFFIX}"

    def _list_keys(self, run: Path, purpose: str) -> list[str]:
        return sorted(filter(_KEY.fullmatch, (f"{run.name}/{file.stem}" for file in run.glob(f"{purpose}-*{_SUFFIX}"))))

    def _prune(self, run: Path, keys: list[str], needed: list[str]) -> None:
        needed = [key for key in needed if _KEY.fullmatch(key) and self._locate(key).exists()][:NEEDED_MAX]
        for key in set(keys[:-NEWEST_KEPT]).difference(needed):
            self._locate(key).unlink()
        remove_unfinished(run, ["*"])
        if len(keys) > 1:
            return
        used = {run.name, *(key.partition("/")[0] for key in needed)}
        runs = [each for each in self._snapshots.iterdir() if re.fullmatch(_RUN, each.name)]
        for old in sorted(runs, key=lambda each: each.stat().st_mtime_ns)[:-RUNS_KEPT]:
            if old.name not in used:
                logger.warning("%s: deleting %s; the snapshots of %d runs are kept", self._node, old, RUNS_KEPT)
                shutil.rmtree(old)


def _file_name(text: str) -> str:
    """Return a name for any text that is one short part of a path."""
    name = re.sub(r"[^A-Za-z0-9_-]", "_", text)[:64]
    return name if text and name == text else f"{name}-{zlib.crc32(text.encode(errors='replace')):08x}"
