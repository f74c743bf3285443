"""Compare architectures on the same work."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rolecall.core.exports import lazy_exports

if TYPE_CHECKING:
    from rolecall.comparing.api import compare
    from rolecall.comparing.measuring import ModelQuality, outcome
    from rolecall.comparing.meter import Point
    from rolecall.comparing.results import Comparison
    from rolecall.comparing.runs import ComparedRun
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "rolecall.comparing.api": ("compare",),
            "rolecall.comparing.measuring": ("ModelQuality", "outcome"),
            "rolecall.comparing.meter": ("Point",),
            "rolecall.comparing.results": ("Comparison",),
            "rolecall.comparing.runs": ("ComparedRun",),
        },
    )

__all__ = ("ComparedRun", "Comparison", "ModelQuality", "Point", "compare", "outcome")
