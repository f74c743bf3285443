"""Fixed-point numbers: integers with wrap-around, in which masks cancel exactly."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from rolecall.core.errors import RolecallError
from rolecall.core.tensor_buffers import Array, Spec, TensorSpec, layout_of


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

    def encode(self, values: npt.ArrayLike, summands: int, *, truncate: bool = False, spec: Spec = ()) -> Array:
        """Round values to the nearest step, or with `truncate` towards zero, which never increases their norm.

        `spec` is that of the tensors whose `flat` the values are, so that an error can name one.

        Raises:
            FixedPointOverflow: a value is not finite, or the sum of `summands` such values could wrap around.
        """
        scaled: Array = np.divide(np.asarray(values), self.step, dtype=np.float64)
        (np.trunc if truncate else np.rint)(scaled, out=scaled)
        limit = (2 ** (self.bits - 1) - 1) // summands
        if not float(np.maximum(scaled.max(initial=0), -scaled.min(initial=0))) <= limit:
            spans = layout_of(spec).list_spans()
            entry = next((entry for entry, span in spans if not (abs(scaled[span]) <= limit).all()), None)
            raise self._describe_overflow(entry, limit * self.step, summands)
        return scaled.astype(f"int{self.bits}").view(self.dtype)

    def _describe_overflow(self, entry: TensorSpec | None, limit: float, summands: int) -> FixedPointOverflow:
        tensor, part = ("", None) if entry is None else (f" of {entry.name!r}", entry.part)
        problem = f"a weighted value{tensor} is not within ±{limit:.3g}, the range of a secure sum of {summands}"
        if part == "counter":
            return FixedPointOverflow(f"{problem}. Keep it at each client, with the model's local=.")
        settings = "`bits` or `step`" if self.bits < 64 else "`step`"
        cure = f"Raise {settings}, or {'scale the inputs' if part == 'statistics' else 'lower the learning rate'}"
        return FixedPointOverflow(f"{problem} with bits={self.bits} and step={self.step:.3g}. {cure}.")

    def decode(self, total: Array) -> npt.NDArray[np.float64]:
        """Return the numbers that encoded values, or their sums, stand for."""
        return total.view(f"int{self.bits}").astype(np.float64) * self.step
