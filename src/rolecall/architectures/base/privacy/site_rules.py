"""Checks a trainer against the masks and the noise that its site requires."""

from __future__ import annotations

import dataclasses
from typing import Final

import rolecall as rc
from rolecall.core.declarations import declarations
from rolecall.core.site_policy import SitePolicy
from rolecall.learn.privacy import LocalDP, SecureSum

_REPORT_TOPIC: Final = "trained"


def find_violation(policy: SitePolicy, trainer: rc.Role, secure: object, privacy: object) -> str | None:
    """Return why a trainer with these mechanisms may not work at a site; None if it may."""
    declared = declarations(type(trainer))
    # Only replies pass the mechanisms, and an application can combine a trainer with any other allowed class.
    exits = [*declared.relationships, *(declared.topics.keys() - {_REPORT_TOPIC})]
    if exits or type(trainer).main is not rc.Role.main:
        return f"it can send unprotected values through `{min(exits, default='main')}`"
    if getattr(privacy, "noise_seed", None) is not None:
        return "anyone who knows its noise_seed can remove the noise"
    if policy.min_noise is not None:
        if type(privacy) is not LocalDP:
            return "it adds no noise"
        dataclasses.replace(privacy)  # an object that arrived as plain state has not checked its settings
        # Calibrated noise is unknown at the start. It is checked before each update leaves.
        if privacy.noise_multiplier is not None and privacy.noise_multiplier < policy.min_noise:
            return f"its noise multiplier is {privacy.noise_multiplier:g}"
    if policy.min_secure_sum is not None:
        if not isinstance(secure, SecureSum):
            return "it takes part in no secure sum"
        if secure.threshold is not None and secure.threshold < policy.min_secure_sum:
            return f"threshold={secure.threshold} allows a smaller sum"
        if secure.neighbours is not None and secure.neighbours + 1 < policy.min_secure_sum:
            return f"neighbours={secure.neighbours} allows a smaller sum"
    return None
