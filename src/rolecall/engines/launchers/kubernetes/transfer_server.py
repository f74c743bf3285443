"""The HTTP server in the conductor's pod: it receives the inputs of a run, and serves its records and files."""

from __future__ import annotations

import asyncio
import hmac
import os
import tempfile
import threading
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler
from anyio.from_thread import start_blocking_portal

from rolecall.core.records import Record
from rolecall.engines.launchers.kubernetes.protocol import (
    FILE_NAME,
    OUTCOME_FILE,
    PIECE_BYTES,
    REQUEST_FILE,
    TRANSFER_PORT,
    JobPhase,
    RemoteFile,
    authorization,
)

_RECORD_BYTES: Final = 1 << 20
_HEADER_BYTES: Final = 64


class TransferServer:
    """Serves from its own thread, so that it answers while the run loads or blocks.

    Attributes:
        directory: the run directory, once there is one.
        stop_requested: a client has asked to stop the run.
        released: the submitter needs nothing more.
    """

    def __init__(self, secret: bytes, directory: Path | None = None, *, exchange: Path | None = None) -> None:
        """`exchange` is the directory for the uploaded inputs and the outcome."""
        self.directory: Path | None = directory
        self.phase: JobPhase = "ended" if exchange is None else "starting"
        if exchange is not None and not (exchange / REQUEST_FILE).exists():
            self.phase = "waiting"
        self.stop_requested: threading.Event = threading.Event()
        self.released: threading.Event = threading.Event()
        self._authorization, self._exchange = authorization(secret).encode(), exchange
        self._contact_s = time.monotonic()
        self._lock = threading.Lock()
        self._listed: dict[tuple[str, str], BinaryIO] = {}
        """The files of the last listing stay open, so that they can be read while the run replaces them."""
        self._files_lock = threading.Lock()

    @property
    def silent_s(self) -> float:
        """The seconds since the last request."""
        return time.monotonic() - self._contact_s

    @contextmanager
    def serve(self, port: int = TRANSFER_PORT) -> Iterator[int]:
        """Listen on the loopback interface, and yield the port."""
        # The records are kept on disk, since the submitter may be away for long.
        with tempfile.TemporaryFile() as self._spool, start_blocking_portal() as portal:
            runner = portal.call(self._listen, port)
            try:
                yield runner.addresses[0][1]
            finally:
                portal.call(runner.cleanup)
                self._close_listed()

    def record(self, record: Record) -> None:
        """Keep a record for the submitter; from any thread."""
        if not self.released.is_set():
            encoded = msgspec.msgpack.encode(record, enc_hook=str)
            with self._lock:
                self._spool.seek(0, os.SEEK_END)
                self._spool.write(len(encoded).to_bytes(4) + encoded)

    async def _listen(self, port: int) -> web.AppRunner:
        app = web.Application(middlewares=[self._admit], client_max_size=2 * PIECE_BYTES)
        app.router.add_get(r"/records/{offset:\d{1,18}}", self._read_records)
        app.router.add_get("/phase", self._read_phase)
        app.router.add_get("/files", self._list_files)
        app.router.add_get(r"/files/{name}/{offset:\d{1,18}}", self._read_piece)
        app.router.add_put(r"/files/{name}/{offset:\d{1,18}}", self._write_piece)
        app.router.add_post("/{event:stop|release}", self._set_event)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        return runner

    @web.middleware
    async def _admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        given = request.headers.get("Authorization", "").encode(errors="replace")
        if not hmac.compare_digest(given, self._authorization):
            raise web.HTTPUnauthorized(text="the secret is not that of this run")
        if "name" in request.match_info and not FILE_NAME.match(request.match_info["name"]):
            raise web.HTTPBadRequest(text="the file name is invalid")
        self._contact_s = time.monotonic()
        try:
            return await handler(request)
        except OSError as error:
            raise web.HTTPInternalServerError(text=str(error)) from error

    async def _set_event(self, request: web.Request) -> web.Response:
        (self.stop_requested if request.match_info["event"] == "stop" else self.released).set()
        return web.Response()

    async def _read_phase(self, request: web.Request) -> web.Response:
        is_stopping = (self.released if self.phase == "ended" else self.stop_requested).is_set()
        return web.Response(body=msgspec.msgpack.encode("stopping" if is_stopping else self.phase))

    async def _read_records(self, request: web.Request) -> web.Response:
        start, phase, records = int(request.match_info["offset"]), self.phase, []
        with self._lock:
            position = self._spool.seek(start)
            while position - start < _RECORD_BYTES and (size := int.from_bytes(self._spool.read(4))):
                records.append(msgspec.Raw(self._spool.read(size)))
                position += 4 + size
        if records and phase == "ended":
            phase = "starting"  # not "running", which would tell a detaching submitter that all is well
        return web.Response(body=msgspec.msgpack.encode({"phase": phase, "records": records, "position": position}))

    def _close_listed(self) -> None:
        while self._listed:
            self._listed.popitem()[1].close()

    def _find_files(self) -> dict[str, Path]:
        paths = [] if self.directory is None else list(self.directory.iterdir())
        paths += [] if self._exchange is None else [self._exchange / OUTCOME_FILE]
        return {
            path.name: path for path in paths if FILE_NAME.match(path.name) and path.is_file() and not path.is_symlink()
        }

    async def _list_files(self, request: web.Request) -> web.Response:
        def describe_all() -> bytes:
            found = []
            with self._files_lock:
                self._close_listed()
                # Ledgers come last, so that they are at least as new as the checkpoints.
                for name, path in sorted(self._find_files().items(), key=lambda item: item[0].endswith(".jsonl")):
                    with suppress(FileNotFoundError):
                        found.append(_describe(name, file := path.open("rb")))
                        self._listed[name, found[-1].identity] = file
            return msgspec.msgpack.encode(found)

        return web.Response(body=await asyncio.to_thread(describe_all))

    async def _read_piece(self, request: web.Request) -> web.Response:
        name, offset = request.match_info["name"], int(request.match_info["offset"])

        def read() -> bytes:
            with self._files_lock:
                if (file := self._listed.get((name, request.query.get("identity", "")))) is not None:
                    file.seek(offset)
                    return file.read(PIECE_BYTES)
            return b""

        return web.Response(body=await asyncio.to_thread(read))

    async def _write_piece(self, request: web.Request) -> web.Response:
        name, offset, piece = request.match_info["name"], int(request.match_info["offset"]), await request.read()
        if self._exchange is None or self.phase != "waiting":
            raise web.HTTPConflict(text="the run has started already")
        is_last = len(piece) < PIECE_BYTES
        await asyncio.to_thread(_store_piece, self._exchange / name, offset, piece, is_last)
        if is_last and name == REQUEST_FILE:
            self.phase = "starting"
        return web.Response()


def _store_piece(path: Path, offset: int, piece: bytes, is_last: bool) -> None:
    unfinished = path.with_name(f".{path.name}")
    with unfinished.open("r+b" if offset else "wb") as file:
        file.seek(offset)
        file.write(piece)
        if is_last:
            file.flush()
            os.fsync(file.fileno())
    if is_last:
        unfinished.replace(path)


def _describe(name: str, file: BinaryIO) -> RemoteFile:
    status = os.fstat(file.fileno())
    grows = name.endswith((".jsonl", ".txt"))
    version = zlib.crc32(file.readline(_HEADER_BYTES)) if grows else status.st_mtime_ns  # inodes are reused
    return RemoteFile(name, status.st_size, f"{status.st_ino}-{version}")
