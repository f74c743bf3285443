"""The conductor's side: a site joins once its code is compared and, if it accepts code, approved."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

import anyio
import anyio.to_thread

from rolecall import __version__
from rolecall.core.errors import RoleLost, summary_of
from rolecall.core.ids import RoleId
from rolecall.engines.code.archive import SHORT_HASH, Archive, check_archive, hash_archive
from rolecall.engines.code.comparison import SiteCode
from rolecall.engines.code.services import CodeApi
from rolecall.engines.code.sources import ApplicationCode
from rolecall.runtime.messaging.directory import NATIVE
from rolecall.runtime.messaging.endpoints import RoleProxy

if TYPE_CHECKING:
    from rolecall.app.spec import App
    from rolecall.runtime.hosting.role_host import RoleInstance
    from rolecall.runtime.remote.network import NodeNetwork

_POLL_S: Final = 0.5
_WAITS: Final = {
    "waiting": "waits for its operator to approve the application's code: rolecall code approve {}",
    "changed": "waits for its operator, because its copy of the code has changed on disk: rolecall code show {}",
}


class _Run(Protocol):
    app: App
    min_secure_sums: dict[str, int]

    def log(self, level: str, source: str, text: str, /) -> None: ...

    def audit(self, event: str, **what: Any) -> None: ...


class CodeGate:
    """Holds linked sites back.

    `on_passed` is called with a site that may join; `on_waiting` with a site and what it waits for, or None afterwards.
    """

    def __init__(
        self,
        run: _Run,
        code: ApplicationCode,
        caller: RoleInstance,
        links: NodeNetwork,
        is_site: Callable[[str], bool],
        on_passed: Callable[[str], None],
        on_waiting: Callable[[str, str | None], None],
    ) -> None:
        self._run, self._caller, self._links = run, caller, links
        self._is_site, self._on_passed, self._on_waiting = is_site, on_passed, on_waiting
        self._held: dict[str, anyio.CancelScope] = {}
        self._passed: dict[str, object] = {}
        """The link over which each site has passed."""
        self._reading = anyio.CapacityLimiter(1)  # so that sites that come together find the caches filled
        self._code, self._hash_modules = code, cache(code.hash_modules)
        self._is_closed = False

    def holds(self, peer: str) -> bool:
        """Return whether a linked peer may not join yet, and begin its check if so."""
        if not self._is_site(peer) or self._passed.get(peer, False) is self._links.manager.link_to(peer):
            return False
        if peer not in self._held and not self._is_closed:
            self._held[peer] = anyio.CancelScope()
            self._links.network.bind(RoleId.of(peer, NATIVE), peer)
            self._caller.spawn(partial(self._admit, peer, self._held[peer]), f"the code of {peer}")
        return True

    def forget(self, peer: str, why: str) -> bool:
        """Forget a peer whose link has ended; return whether it was held."""
        self._passed.pop(peer, None)
        if (scope := self._held.pop(peer, None)) is None:
            return False
        scope.cancel()
        self._on_waiting(peer, None)
        if not self._is_closed:
            self._run.log("warning", peer, f"it left before it had joined: {why}")
        return True

    def close(self) -> None:
        """Let no more sites pass."""
        self._is_closed = True
        for scope in self._held.values():
            scope.cancel()

    async def _admit(self, peer: str, scope: anyio.CancelScope) -> None:
        link = self._links.manager.link_to(peer)
        with scope:
            try:
                await self._check(peer, cast(CodeApi, RoleProxy(self._caller, RoleId.of(peer, NATIVE), CodeApi)))
            except RoleLost as error:
                if not scope.cancel_called:
                    self.forget(peer, str(error))
            except Exception as error:  # the site then refuses the deployment, which is judged as any other refusal
                self._run.log("error", peer, f"it has not received the application's code: {summary_of(error)}")
        if not scope.cancel_called:
            del self._held[peer]
            self._passed[peer] = link
            self._on_waiting(peer, None)
            self._on_passed(peer)

    async def _check(self, peer: str, agent: CodeApi) -> None:
        try:
            site = await agent.describe_code()
        except RoleLost:
            raise
        except Exception as error:
            problem = f"its code cannot be compared; its release of rolecall is probably older than {__version__}"
            self._run.log("warning", peer, f"{problem} ({type(error).__name__})")
            return
        self._run.min_secure_sums[peer] = site.min_secure_sum
        hashes = await anyio.to_thread.run_sync(self._hash_packages, site, limiter=self._reading)
        for difference in await agent.compare_code(__version__, hashes):
            self._run.log("warning", peer, difference)
        if site.accepts_code and (archive := await anyio.to_thread.run_sync(self._pack, site, limiter=self._reading)):
            await self._deliver(peer, agent, archive)

    def _hash_packages(self, site: SiteCode) -> dict[str, dict[str, str]]:
        """Return the hashes of the site's packages that the application uses; rolecall's only in the same release."""
        return {
            package: self._hash_modules(package)
            for package in site.packages
            if self._code.uses(top := package.partition(".")[0])
            if top != "rolecall" or site.release == __version__
        }

    def _pack(self, site: SiteCode) -> Archive:
        archive = self._code.pack(without={package.partition(".")[0] for package in site.packages})
        check_archive(archive)
        return archive

    async def _deliver(self, peer: str, agent: CodeApi, archive: Archive) -> None:
        """Send a site the code, and wait for its approval."""
        digest = await anyio.to_thread.run_sync(hash_archive, archive)
        self._on_waiting(peer, "is receiving the application's code")
        await agent.offer_code(self._run.app.name, archive)
        reported = None
        while (status := await agent.load_code()) != "approved":
            if status != reported:
                reported, what = status, _WAITS[status].format(digest[:SHORT_HASH])
                self._run.log("warning", peer, f"it {what}")
                self._on_waiting(peer, what)
            await anyio.sleep(_POLL_S)
        self._run.audit("load_code", who=peer, hash=digest)
        self._run.log("info", peer, f"its operator has approved the code {digest[:SHORT_HASH]}")
