"""What the operator of a site has decided on `rolecall node`, which no application can override.

The policy belongs to the process, as its output, its log and its files do.
"""

from __future__ import annotations

import msgspec

from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError
from rolecall.core.ids import RoleId


class SitePolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The rules of a site; by default none.

    Attributes:
        is_site: the process is a `rolecall node`, whose errors go to another party.
        is_private: only roles' messages and metrics leave the machine.
        data: the absolute paths of the site's data, by name. If there are any, packaged readers open no other path.
        min_secure_sum: the fewest clients of a secure sum that may include an update of this site.
        min_noise: the lowest noise multiplier of `LocalDP` that an update of this site may have.
    """

    is_site: bool = False
    is_private: bool = False
    data: dict[str, str] = {}
    min_secure_sum: int | None = None
    min_noise: float | None = None

    @property
    def requires_protection(self) -> bool:
        """Whether updates may leave only with masks or noise."""
        return self.min_secure_sum is not None or self.min_noise is not None

    def check_role(self, role: object, name: RoleId) -> None:
        """Raise `ConfigError` unless a role, whose elements are loaded, protects its results as the site requires."""
        if not self.requires_protection:
            return
        find = getattr(role, "_find_site_violation", None)
        if (why := "it is not a protected trainer" if find is None else find(self)) is None:
            return
        rules = {}
        if self.min_secure_sum is not None:
            rules["secure=SecureSum()"] = f"a secure sum of at least {self.min_secure_sum} clients"
        if self.min_noise is not None:
            rules[f"privacy=LocalDP({self.min_noise:g})"] = f"a local noise multiplier of at least {self.min_noise:g}"
        problem = f"its site requires {' and '.join(rules.values())}, but {why}"
        hint = f"Run only clients of FedAvg or a variant there, with {' and '.join(rules)}"
        raise disclose(ConfigError(str(name), problem, hint=hint))


_policy = SitePolicy()


def get_site_policy() -> SitePolicy:
    """Return the policy of this process."""
    return _policy


def set_site_policy(policy: SitePolicy) -> None:
    """Set the policy of this process, before it serves an application."""
    global _policy
    _policy = policy
