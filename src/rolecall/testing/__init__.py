"""Test architectures in virtual time: harness, invariants, seeds, pytest plugin."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rolecall.core.exports import lazy_exports

if TYPE_CHECKING:
    from rolecall.testing.harness import InvariantViolated, Simulation
    from rolecall.testing.seeds import Diverged
else:
    __getattr__ = lazy_exports(
        __name__,
        {"rolecall.testing.harness": ("InvariantViolated", "Simulation"), "rolecall.testing.seeds": ("Diverged",)},
    )

__all__ = ("Diverged", "InvariantViolated", "Simulation")
