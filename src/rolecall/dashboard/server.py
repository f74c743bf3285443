"""The web server of the dashboard: the files of the page, and the JSON that the page asks for.

These routes serve the page alone, and may change with it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from rolecall.core.errors import ConfigError, RolecallError, summary_of
from rolecall.dashboard.access import add_security_headers, refusal, require_access
from rolecall.dashboard.address import DashboardAddress
from rolecall.dashboard.details import node_view
from rolecall.dashboard.graph import graph_view
from rolecall.dashboard.steering import RunSteering
from rolecall.dashboard.timeline import timeline_view
from rolecall.dashboard.watching import WatchedRun, list_live_runs

if TYPE_CHECKING:
    from rolecall.dashboard.mirror import RunMirror

logger = logging.getLogger(__name__)

PAGE = Path(__file__).with_name("page")
MAX_RUNS = 32
_CONTENT_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}


class _Move(msgspec.Struct):
    role: str
    to: str


class DashboardServer:
    """Serves run directories on a loopback port; the constructor reads files."""

    def __init__(self, directories: Sequence[Path], mirror: RunMirror | None = None) -> None:
        if len(directories) > MAX_RUNS:
            problem = f"{len(directories)} runs were given, and the dashboard shows at most {MAX_RUNS}"
            raise ConfigError("RUN", problem, hint="Name fewer")
        self.last_request_s: float | None = None
        """When a page last asked for news, on the clock of `time.monotonic`."""
        self._runs = [WatchedRun(directory) for directory in directories]
        if mirror is not None:
            self._runs.insert(0, WatchedRun(mirror.path, mirror))
        self._steering = [RunSteering(run) for run in self._runs]
        files = (file for file in PAGE.rglob("*") if file.suffix in _CONTENT_TYPES)
        self._files = {f"/{file.relative_to(PAGE).as_posix()}": (file.read_bytes(), file.suffix) for file in files}
        self._files["/"] = self._files["/index.html"]
        self._reading = asyncio.Lock()
        self._first_read: asyncio.Task[web.Response] | None = None

    @asynccontextmanager
    async def listen(self, address: DashboardAddress) -> AsyncIterator[None]:
        """Serve at an address while the body runs, then close its socket."""
        app = web.Application(middlewares=[require_access(address.token, frozenset(self._files)), _report_errors])
        app.on_response_prepare.append(add_security_headers)
        app.add_routes(web.get(path, self._file) for path in self._files)
        app.router.add_get("/api/runs", self._describe)
        app.router.add_get(r"/api/runs/{run:\d{1,3}}/{view:graph|timeline|curve|node}", self._view)
        app.router.add_post(r"/api/runs/{run:\d{1,3}}/{action:pause|continue|stop|move}", self._steer)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        with address.listening:
            await runner.setup()
            try:
                await web.SockSite(runner, address.listening).start()
                self._first_read = asyncio.create_task(self._respond(self._refresh))  # while the browser loads the page
                yield
            finally:
                await runner.cleanup()
                if self._first_read is not None:
                    await asyncio.gather(self._first_read, return_exceptions=True)  # no page has asked for it
                for steering in self._steering:
                    await steering.cancel()

    async def _file(self, request: web.Request) -> web.Response:
        content, suffix = self._files[request.path]
        return web.Response(body=content, content_type=_CONTENT_TYPES[suffix], charset="utf-8")

    async def _describe(self, request: web.Request) -> web.Response:
        self.last_request_s = time.monotonic()
        if (first_read := self._first_read) is not None:
            self._first_read = None
            await first_read  # for its errors; the run may have written more since
        response = await self._respond(self._refresh)
        for steering in self._steering:
            steering.watch()
        return response

    def _refresh(self) -> list[dict[str, Any]]:
        live = {}
        if not all(os.path.exists(run.path / "summary.json") for run in self._runs):
            with suppress(ConfigError):  # without a usable registry, runs can still be read
                live = {entry.run_dir: entry for entry in list_live_runs()}
        descriptions = []
        for run, steering in zip(self._runs, self._steering, strict=True):
            run.refresh(live)
            description = run.describe()
            if description["steerable"]:
                description["state"] = steering.state
                description["problems"] += [steering.problem] if steering.problem else []
            descriptions.append(description)
        return descriptions

    async def _view(self, request: web.Request) -> web.Response:
        run, query = self._runs[self._index(request)], request.query
        find, page = query.get("find", ""), int(_number(request, "page") or 0)
        begin_s, end_s = _number(request, "begin_s"), _number(request, "end_s")
        views: dict[str, Callable[[], object]] = {
            "graph": lambda: graph_view(run, find, page),
            "timeline": lambda: timeline_view(run, find, page, begin_s, end_s),
            "curve": lambda: run.curve(query.get("metric", ""), query.get("axis", "round")),
            "node": lambda: node_view(run, query.get("name", "")),
        }
        return await self._respond(views[request.match_info["view"]])

    async def _respond(self, view: Callable[[], object]) -> web.Response:
        async with self._reading:
            body = await asyncio.to_thread(lambda: msgspec.json.encode(view(), enc_hook=str))
        return web.Response(body=body, content_type="application/json")

    async def _steer(self, request: web.Request) -> web.Response:
        steering, action = self._steering[self._index(request)], request.match_info["action"]
        async with self._reading:
            await asyncio.to_thread(self._refresh)
        if action != "move":
            await {"pause": steering.pause, "continue": steering.resume, "stop": steering.stop}[action]()
            return web.json_response({})
        try:
            move = msgspec.json.decode(await request.read(), type=_Move)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ConfigError("move", f"the request needs a role and a node: {error}") from None
        return web.json_response({"node": await steering.move(move.role, move.to)})

    def _index(self, request: web.Request) -> int:
        index = int(request.match_info["run"])
        if index >= len(self._runs):
            raise ConfigError(f"run {index}", "the dashboard has no such run")
        return index


def _number(request: web.Request, name: str) -> float | None:
    if name not in request.query:
        return None
    with suppress(ValueError):
        if math.isfinite(number := float(request.query[name])):
            return number
    raise ConfigError(name, f"found {request.query[name]!r}, expected a number")


@web.middleware
async def _report_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn errors into messages, so that the page never stays blank."""
    try:
        return await handler(request)
    except web.HTTPException:
        raise
    except RolecallError as error:
        return refusal(400, str(error))
    except Exception as error:
        logger.exception("the dashboard could not answer %s", request.path)
        return refusal(500, f"This part of the run cannot be shown; its files may be damaged ({summary_of(error)}).")
