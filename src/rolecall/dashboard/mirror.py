"""A local copy of the records of a run on another machine, which the dashboard reads like any run directory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Final

import msgspec

from rolecall.control.client import Client, RunUnavailable
from rolecall.control.conductor_service import READ_RECORDS, RECORD_FILES, TRACE_VERSION, RecordPieces
from rolecall.core.errors import ConfigError, RolecallError
from rolecall.observe.trace_format import TRACE_FILE

_POLL_S: Final = 0.5
_RETRY_S: Final = 3.0
_ANSWER_S: Final = 60.0
_MAX_BYTES: Final = 4 << 30


class RunMirror:
    """Follows the run at a conductor's address into the empty directory `path`, and then the next run there."""

    def __init__(self, address: str, connect: Callable[[], AbstractAsyncContextManager[Client]], path: Path) -> None:
        self.address, self.connect, self.path = address, connect, path
        self.problem = ""
        """Why the run cannot be followed at the moment."""
        self.run = ""
        """The name of its directory."""
        self._sizes: dict[str, int] = {}
        self._trace_version = 0

    async def start(self) -> None:
        """Copy the first records; raise `RolecallError` if there is no run to follow."""
        async with self.connect() as client:
            if not client.is_conductor:
                hint = "Give the address in --listen of `rolecall run`"
                raise ConfigError(self.address, "this is a node, and the dashboard shows runs", hint=hint)
            await self._copy(client)

    async def follow(self) -> None:
        """Copy new records until cancelled, or until the conductor refuses."""
        while True:
            try:
                async with self.connect() as client:
                    while True:
                        has_more = await self._copy(client)
                        self.problem = ""
                        await asyncio.sleep(0 if has_more else _POLL_S)
            except (ConfigError, OSError, msgspec.ValidationError) as error:
                if not isinstance(error, TimeoutError):
                    self.problem = f"The run is no longer followed: {error}"
                    return
                self.problem = f"The conductor has not answered for {_ANSWER_S:g} s."
            except RunUnavailable as error:
                self.problem = str(error)
            except RolecallError as error:
                self.problem = f"The run has ended, or cannot be reached. Its directory has the result. {error}"
            await asyncio.sleep(_RETRY_S)

    async def _copy(self, client: Client) -> bool:
        """Copy a piece of each file; return whether the copy is far enough behind to continue at once."""
        answer = await client.call("", READ_RECORDS, self._describe_copy(), timeout_s=_ANSWER_S)
        pieces = msgspec.convert(answer, RecordPieces)
        await asyncio.to_thread(self._write, pieces)
        return sum(map(len, pieces.files.values())) > 32 << 10

    def _describe_copy(self) -> dict[str, int]:
        return {**self._sizes, TRACE_VERSION: self._trace_version}

    def _write(self, pieces: RecordPieces) -> None:
        before, self.run = self.run, pieces.run
        if self._sizes and before != self.run:  # the offsets were those of the previous run
            while self._sizes:
                (self.path / self._sizes.popitem()[0]).unlink(missing_ok=True)
            return
        if pieces.trace_version != self._trace_version:
            self._trace_version = pieces.trace_version
            self._sizes.pop(TRACE_FILE, None)
            (self.path / TRACE_FILE).unlink(missing_ok=True)
        if sum(self._sizes.values()) > _MAX_BYTES:
            raise ConfigError(self.address, "its records exceed 4 GiB", hint="Open the dashboard on that machine")
        for name in RECORD_FILES:
            if name in pieces.files:
                with (self.path / name).open("ab") as file:
                    self._sizes[name] = self._sizes.get(name, 0) + file.write(pieces.files[name])
