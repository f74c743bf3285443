"""The services that the conductor calls on a site before it joins."""

from __future__ import annotations

from abc import abstractmethod

from rolecall.core.channels import service
from rolecall.core.role import Role
from rolecall.engines.code.archive import Archive
from rolecall.engines.code.comparison import SiteCode
from rolecall.engines.code.store import CodeStatus


class CodeApi(Role):
    """The part of a site's agent that `CodeGate` calls."""

    @service(allow="manager")
    @abstractmethod
    async def describe_code(self) -> SiteCode:
        """Return what this node runs."""

    @service(allow="manager")
    @abstractmethod
    async def compare_code(self, release: str, packages: dict[str, dict[str, str]]) -> list[str]:
        """Return the differences from the conductor's release, and from its hashes of the allowed packages."""

    @service(allow="manager")
    @abstractmethod
    async def offer_code(self, application: str, archive: Archive) -> None:
        """Store an application's modules for the operator to read; raise `ConfigError` if they are refused."""

    @service(allow="manager")
    @abstractmethod
    async def load_code(self) -> CodeStatus:
        """Return the status of the offered modules. If they are approved, the application may now import them."""
