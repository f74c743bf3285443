"""The client of the `TransferServer` in a conductor's pod."""

from __future__ import annotations

import base64
import io
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Any, Final

import aiohttp
import anyio
import anyio.to_thread
import msgspec

from rolecall.core.errors import ConfigError, DataError, RolecallError, summary_of
from rolecall.core.files import into_place
from rolecall.engines.launchers.kubernetes.api import KubernetesApi
from rolecall.engines.launchers.kubernetes.forwarding import forward
from rolecall.engines.launchers.kubernetes.protocol import (
    OUTCOME_FILE,
    PIECE_BYTES,
    SECRET_KEY,
    TRANSFER_PORT,
    JobRecords,
    RemoteFile,
    authorization,
)

_TIMEOUT: Final = aiohttp.ClientTimeout(total=600, sock_read=60)
_REPLY_BYTES: Final = 8 * PIECE_BYTES
_ATTEMPTS: Final = 5


class PodUnreachable(RolecallError):
    """Raised when the connection to a pod fails. The pod may be starting or gone, or the network may be down."""


class FileReplaced(RolecallError):
    """Raised when the run has replaced or removed a file since it was listed."""


async def read_secret(api: KubernetesApi, name: str) -> bytes:
    """Return the secret of the run of a Job."""
    encoded = (await api.get("Secret", name) or {}).get("data", {}).get(SECRET_KEY)
    if encoded is None:
        raise ConfigError(f"Job {name}", "its Secret is gone, so the run has ended or was deleted")
    return base64.b64decode(encoded)


class JobClient:
    """Requests to one pod. They raise `PodUnreachable`, after which they can be repeated."""

    def __init__(self, session: aiohttp.ClientSession, pod: str) -> None:
        self._session, self._where = session, f"pod {pod}"

    @classmethod
    @asynccontextmanager
    async def open(cls, api: KubernetesApi, pod: str, secret: bytes) -> AsyncIterator[JobClient]:
        """Reach a pod through the API server."""
        async with forward(api, pod, TRANSFER_PORT) as address, cls.open_address(address, pod, secret) as client:
            yield client

    @classmethod
    @asynccontextmanager
    async def open_address(cls, address: str, pod: str, secret: bytes) -> AsyncIterator[JobClient]:
        """Reach a pod at a forwarded address."""
        headers = {"Authorization": authorization(secret)}
        session = aiohttp.ClientSession(f"http://{address}", headers=headers, timeout=_TIMEOUT, auto_decompress=False)
        try:
            yield cls(session, pod)
        finally:
            with anyio.CancelScope(shield=True):
                await session.close()

    async def stop(self) -> None:
        """Stop the run gracefully, even if its workers have not started."""
        await self._request("POST", "/stop")

    async def release(self) -> None:
        """Let the pod exit as soon as the run has ended."""
        await self._request("POST", "/release")

    async def read_phase(self) -> str:
        """Return a `JobPhase` or "stopping". It is "ended" while the pod only waits for its submitter."""
        return str(await self._get("/phase", str))

    async def read_records(self, position: int) -> JobRecords:
        """Return the phase of the run, and its records from a position on."""
        found: JobRecords = await self._get(f"/records/{position}", JobRecords)
        return found

    async def list_files(self) -> dict[str, RemoteFile]:
        """Return the files of the run directory, and the outcome once there is one."""
        files = await self._get("/files", Annotated[list[RemoteFile], msgspec.Meta(max_length=1_000)])
        return {file.name: file for file in files}

    async def upload(self, name: str, path: Path) -> None:
        """Send an input of the run. A piece that is not full marks its end."""
        async with await anyio.open_file(path, "rb") as file:
            offset, is_last = 0, False
            while not is_last:
                piece = await file.read(PIECE_BYTES)
                await self._request("PUT", f"/files/{name}/{offset}", data=io.BytesIO(piece))
                offset, is_last = offset + len(piece), len(piece) < PIECE_BYTES

    async def read_piece(self, file: RemoteFile, offset: int) -> bytes:
        """Return the next bytes of a file, within its listed size; raises `FileReplaced`."""
        piece = await self._request("GET", f"/files/{file.name}/{offset}", params={"identity": file.identity})
        if not piece:
            raise FileReplaced(f"{self._where}: the run replaced {file.name} while it was fetched. Try again.")
        return piece[: file.size - offset]

    async def download(self, file: RemoteFile, directory: Path) -> None:
        """Copy a file into a directory, whole or not at all; raises `FileReplaced` and `DataError`."""
        with report_unwritable(path := directory / file.name), into_place(path) as unfinished:
            if file.size > (free := shutil.disk_usage(directory).free):
                raise DataError(path, f"it has {file.size:,} bytes, and {free:,} are free", "Free some disk space")
            with unfinished.open("wb") as out:
                while out.tell() < file.size:
                    await anyio.to_thread.run_sync(out.write, await self.read_piece(file, out.tell()))

    async def fetch_directory(self, directory: Path) -> list[str]:
        """Copy the run directory, and return the names of its files."""
        with report_unwritable(directory):
            await anyio.Path(directory).mkdir(parents=True, exist_ok=True)
        names = (await self.list_files()).keys() - {OUTCOME_FILE}
        # Ledgers and logs are then at least as new as the checkpoints, and the summary marks a complete directory.
        ordered = sorted(names, key=lambda name: (name == "summary.json", not name.endswith(".safetensors"), name))
        return [name for name in ordered if await self._download_newest(name, directory)]

    async def _download_newest(self, name: str, directory: Path) -> bool:
        async def attempt() -> bool:
            if (file := (await self.list_files()).get(name)) is not None:
                await self.download(file, directory)
            return file is not None

        for _ in range(_ATTEMPTS - 1):
            with suppress(FileReplaced, PodUnreachable):
                return await attempt()
        return await attempt()

    async def _get(self, path: str, hint: Any) -> Any:
        reply = await self._request("GET", path)
        try:
            return msgspec.msgpack.decode(reply, type=hint, dec_hook=lambda kind, value: kind(value))
        except msgspec.DecodeError as error:
            raise ConfigError(self._where, f"its reply is invalid ({error})") from error

    async def _request(self, method: str, path: str, **options: Any) -> bytes:
        try:
            async with self._session.request(method, path, allow_redirects=False, **options) as response:
                if response.content_length is None or response.content_length > _REPLY_BYTES:
                    raise ConfigError(self._where, f"its reply is not limited to {_REPLY_BYTES:,} bytes")
                reply = await response.read()
        except (aiohttp.ClientError, OSError) as error:
            raise PodUnreachable(f"{self._where} does not answer ({summary_of(error)}).") from error
        if response.status != HTTPStatus.OK:
            raise ConfigError(self._where, f"{method} {path} failed: {reply[:1_000].decode(errors='replace')}")
        return reply


@contextmanager
def report_unwritable(path: Path) -> Iterator[None]:
    """Turn an `OSError` of the body into a `DataError`."""
    try:
        yield
    except OSError as error:
        raise DataError(path, f"cannot be written: {error.strerror or error}") from error
