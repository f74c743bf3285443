"""What the operator of a site has decided on `rolecall node`, which no application can override.

The policy belongs to the process, as its output, its log and its files do.
"""

from __future__ import annotations

import msgspec


class SitePolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The rules of a site; by default none.

    Attributes:
        is_private: only roles' messages and metrics leave the machine.
        data: the absolute paths of the site's data, by name. If there are any, packaged readers open no other path.
        min_secure_sum: the fewest clients of a secure sum that may include an update of this site.
        min_noise: the lowest noise multiplier of `LocalDP` that an update of this site may have.
    """

    is_private: bool = False
    data: dict[str, str] = {}
    min_secure_sum: int | None = None
    min_noise: float | None = None

    @property
    def requires_protection(self) -> bool:
        """Whether updates may leave only with masks or noise."""
        return self.min_secure_sum is not None or self.min_noise is not None


_policy = SitePolicy()


def get_site_policy() -> SitePolicy:
    """Return the policy of this process."""
    return _policy


def set_site_policy(policy: SitePolicy) -> None:
    """Set the policy of this process, before it serves an application."""
    global _policy
    _policy = policy
