"""Fixed-point numbers: integers with wrap-around, in which masks cancel exactly."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from rolecall.core.errors import RolecallError
from rolecall.core.tensor_buffers import Array


class FixedPointOverflow(RolecallError):
    """Raised for a value that a secure sum cannot hold. The message is sent to others, so it omits the value."""


@dataclass(frozen=True)
class FixedPoint:
    """Represents multiples of `step` as unsigned integers of `bits` bits, in two's complement."""

    bits: int
    step: float

    @property
    def dtype(self) -> np.dtype[np.unsignedinteger]:
        """The type of encoded values."""
        return np.dtype(f"uint{self.bits}")

    def encode(self, values: npt.ArrayLike, summands: int, *, truncate: bool = False) -> Array:
        """Round values to the nearest step, or with `truncate` towards zero, which never increases their norm.

        Raises:
            FixedPointOverflow: a value is not finite, or the sum of `summands` such values could wrap around.
        """
        scaled = np.divide(values, self.step, dtype=np.float64)
        (np.trunc if truncate else np.rint)(scaled, out=scaled)
        limit = (2 ** (self.bits - 1) - 1) // summands
        if not float(np.maximum(scaled.max(initial=0), -scaled.min(initial=0))) <= limit:
            raise FixedPointOverflow(
                f"a weighted value is not within ±{limit * self.step:.3g}, the range of a secure sum of {summands} "
                f"with bits={self.bits} and step={self.step:.3g}. Raise `bits` or `step`, or lower the learning rate."
            )
        return scaled.astype(f"int{self.bits}").view(self.dtype)

    def decode(self, total: Array) -> npt.NDArray[np.float64]:
        """Return the numbers that encoded values, or their sums, stand for."""
        return total.view(f"int{self.bits}").astype(np.float64) * self.step
