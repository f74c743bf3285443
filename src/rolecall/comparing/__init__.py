"""Compare architectures on the same work."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rolecall.core.exports import lazy_exports

if TYPE_CHECKING:
    from rolecall.comparing.measuring import ModelQuality, outcome
else:
    __getattr__ = lazy_exports(__name__, {"rolecall.comparing.measuring": ("ModelQuality", "outcome")})

__all__ = ("ModelQuality", "outcome")
