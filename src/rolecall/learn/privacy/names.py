"""The settings as text, for `--set secure=...` and `--set privacy=...`."""

from __future__ import annotations

import dataclasses
from typing import Any, Final

from rolecall.core.call_text import means_none
from rolecall.core.errors import ConfigError, nearest
from rolecall.learn.codecs.text import Makers, build, imported_names
from rolecall.learn.privacy.mechanisms import CentralDP, LocalDP
from rolecall.learn.privacy.secure_sum import SecureSum

_SECURE: Final = {"secagg": SecureSum}
_PRIVACY: Final = {"central": CentralDP, "local": LocalDP}


def make_secure(given: SecureSum | str | None = None) -> SecureSum | None:
    """Return the settings for text such as `"secagg"` or `"secagg(bits=32)"`; None for None and `"none"`."""
    made: SecureSum | None = _make(given, "secure", _SECURE, "SecureSum() or 'secagg'")
    return made


def make_privacy(given: CentralDP | LocalDP | str | None = None) -> CentralDP | LocalDP | None:
    """Return the settings for text such as `"central(1.0, clip=0.5)"` or `"local(2)"`; None for None and `"none"`."""
    made: CentralDP | LocalDP | None = _make(given, "privacy", _PRIVACY, "CentralDP(1.0), LocalDP(1.0) or 'central(1)'")
    return made


def to_text(settings: SecureSum | CentralDP | LocalDP | None) -> Any:
    """Return the text from which settings are made again; an instance of a subclass is returned as it is."""
    if settings is None:
        return "none"
    name = next((name for name, class_ in (_SECURE | _PRIVACY).items() if type(settings) is class_), None)
    if name is None:
        return settings
    values = ((field, getattr(settings, field.name)) for field in dataclasses.fields(settings))
    given = {field.name: value for field, value in values if value != field.default}
    if given.get("noise_multiplier") == 1 and "epsilon" not in given:
        del given["noise_multiplier"]
    return f"{name}({', '.join(f'{key}={value}' for key, value in given.items())})"


def _make(given: object, option: str, makers: Makers, example: str) -> Any:
    if means_none(given):
        return None
    name = given.partition("(")[0].strip() if isinstance(given, str) else ""
    if isinstance(given, str) and name in makers and not imported_names(given):
        return build(given, option, makers, {})
    if not any(isinstance(class_, type) and isinstance(given, class_) for class_ in makers.values()):
        hint = f"{nearest(name.lower(), makers)} Give {example}; None or 'none' turns it off".strip()
        raise ConfigError(option, f"found {repr(given)[:100]}", hint=hint)
    return given
