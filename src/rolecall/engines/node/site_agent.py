"""The agent of `rolecall node`, which answers to an operator as well as to a conductor."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Final

import anyio
import anyio.to_thread
from msgspec.structs import replace

from rolecall import __version__
from rolecall.app.importing import ImportPolicy, is_installed
from rolecall.app.resolution import Deployment
from rolecall.core.channels import service
from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.ids import RoleId
from rolecall.core.site_policy import get_site_policy
from rolecall.engines.code.archive import SHORT_HASH, Archive, check_archive, packages_of, refuse
from rolecall.engines.code.comparison import SiteCode, compare_package
from rolecall.engines.code.importer import ArchiveImporter
from rolecall.engines.code.services import CodeApi
from rolecall.engines.code.sources import locate
from rolecall.engines.code.store import CodeStatus, CodeStore
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import DeployRequest
from rolecall.wire.transport.identity import printable

logger = logging.getLogger(__name__)

_WATCH_S: Final = 1.0


class SiteAgent(Agent, CodeApi):
    """Compares and receives code, and logs failures for the operator.

    With a `store` it accepts code, and must be the only node of its process. It calls `leave` when the approval of the
    code that it runs is withdrawn.
    """

    def __init__(
        self, conductor: RoleId, policy: ImportPolicy, store: CodeStore | None, leave: Callable[[], None]
    ) -> None:
        super().__init__(conductor, policy)
        self._code_store, self._leave_run = store, leave
        self._offer: tuple[str, Archive] | None = None
        self._code_hash = ""
        self._code_status: CodeStatus | None = None
        self._code_refusal: ConfigError | None = None
        self.is_used = False
        """Whether an application may have imported modules."""
        self.is_wanted = False
        """Whether a conductor has taken this node for one of its application."""
        self.is_withdrawn = False

    @service(allow="manager")
    async def describe_code(self) -> SiteCode:
        self.is_wanted = True
        least = get_site_policy().min_secure_sum or 0
        return SiteCode(__version__, self._policy.packages, self._code_store is not None, least)

    @service(allow="manager")
    async def compare_code(self, release: str, packages: dict[str, dict[str, str]]) -> list[str]:
        def compare() -> list[str]:
            found = (compare_package(name, packages[name]) for name in self._policy.packages if packages.get(name))
            return [difference for difference in found if difference is not None]

        differences = await anyio.to_thread.run_sync(compare)
        if release != __version__:
            differences.append(f"it has rolecall {__version__}, and the conductor {release}. Install the same on both")
        for difference in differences:
            logger.warning("%s: %s", self._node.name, printable(difference))
        return differences

    @service(allow="manager")
    async def offer_code(self, application: str, archive: Archive) -> None:
        try:
            self._code_hash = await anyio.to_thread.run_sync(self._store_code, application, archive)
        except ConfigError as error:
            self._code_refusal = error
            self._audit("deny", what="code", why=str(error))
            raise
        self._offer, self._code_status = (application, archive), None
        self._audit("receive_code", application=application, hash=self._code_hash)

    def _store_code(self, application: str, archive: Archive) -> str:
        node = self._node.name
        if self._code_store is None:
            raise refuse(f"node {node!r} does not accept code", "Start it with --accept-code")
        if self.is_used:
            raise refuse(f"node {node!r} already has an application", "Start another run")
        check_archive(archive)
        allowed = {package.partition(".")[0] for package in self._policy.packages}
        for name in packages_of(archive):
            if name in allowed or name in sys.modules or any(map(is_installed, locate(name))):
                hint = f"Rename the module, uninstall it there, or use the installed one with `--allow {name}`"
                raise refuse(f"its module {name!r} would shadow one that is installed on node {node!r}", hint)
        try:
            return self._code_store.add(archive, application, node)
        except OSError as error:
            raise refuse(f"node {node!r} cannot store it ({error.strerror})", "Check its --code-dir") from None

    @service(allow="manager")
    async def load_code(self) -> CodeStatus:
        store, digest = self._code_store, self._code_hash
        if store is None or self._offer is None:
            raise refuse(f"node {self._node.name!r} has none to load", "Offer it first")
        application, archive = self._offer

        def read_status() -> CodeStatus:
            if digest not in store:  # the operator has deleted a changed copy
                self._store_code(application, archive)
            elif self._code_status == "waiting" and not store.is_approved(digest):
                return "waiting"  # perhaps for days, so the files are not read each time
            return store.read_status(digest)

        status = await anyio.to_thread.run_sync(read_status)
        if status == "approved":
            self._install(store, archive)
        elif status != self._code_status:
            what = "waits for your approval" if status == "waiting" else "has changed on disk, and does not run"
            text = "%s: the code of %.100r in %s %s. See `rolecall code show %s`"
            logger.warning(text, self._node.name, application, store.locate(digest), what, digest[:SHORT_HASH])
            if status == "changed":
                self._audit("deny", what="code", hash=digest, why="its files have changed")
        self._code_status = status
        return status

    def _install(self, store: CodeStore, archive: Archive) -> None:
        """Let the application import approved modules, for as long as they are approved."""
        digest = self._code_hash

        async def watch() -> None:
            while await anyio.to_thread.run_sync(store.is_approved, digest):  # noqa: ASYNC110 - another process writes
                await anyio.sleep(_WATCH_S)
            self._node.audit("withdraw_code", hash=digest)
            self.is_withdrawn = True
            self._leave_run()

        self.is_used, self._offer = True, None
        self._audit("load_code", hash=digest)
        sys.meta_path.insert(0, ArchiveImporter(archive, store.locate(digest)))
        self._policy = replace(self._policy, packages=(*self._policy.packages, *packages_of(archive)))
        self._policy.guard_process()
        self._node.spawn(watch, "the approval of the code")

    async def _resolved(self, request: DeployRequest) -> Deployment:
        self.is_used = self.is_wanted = True
        if self._code_refusal is not None:
            raise self._code_refusal
        return await super()._resolved(request)

    def _routine_ended(self, role: RoleId, phase: str, error: Exception | None) -> None:
        if error is not None:
            logger.error("%s failed in %s: %s", role, phase, printable(summary_of(error)))
        super()._routine_ended(role, phase, error)
