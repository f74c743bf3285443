"""`RunningMean`: the weighted mean of models that arrive one at a time."""

from __future__ import annotations

import math

import numpy as np

from rolecall.core.errors import CallerError
from rolecall.core.tensor_buffers import DTYPES, Array, Layout, chunks, layout_of, narrow, widen
from rolecall.core.tensors import DeviceMean, Tensors

__all__ = ("RunningMean",)

_CHUNK = 1 << 15  # the weighted values of one chunk stay in the cache until they are added


class RunningMean:
    """Compute what `Tensors.mean` computes, without keeping the models.

    The sum is accumulated in float64 in the order of the calls to `add`, so it takes twice the memory of one float32
    model, however many are added. Frozen tensors come from the first model; counters take their largest value.
    """

    def __init__(self) -> None:
        self._layout: Layout | None = None
        self._sums: list[Array] = []
        self._copied: list[list[tuple[slice, Array]]] = []  # frozen tensors and counters, which are not summed
        self._on_device: DeviceMean | None = None  # instead of those two
        self._total = 0.0
        self._count = 0
        self._common_weight: float | None = None  # while all weights are equal, the sums leave the factor out

    def add(self, tensors: Tensors, weight: float = 1.0) -> None:
        """Add a model.

        Raises:
            CallerError: the weight is negative or not finite.
            WrongType: names, dtypes or shapes differ from those of the first model.
        """
        weight = float(weight)
        if not (math.isfinite(weight) and weight >= 0):
            raise CallerError(f"RunningMean.add: the weight is {weight}. Weights must be finite and not negative.")
        if self._layout is not None:
            tensors.require_spec(self._layout.spec, "RunningMean.add")
        if weight == 0:
            return
        if self._layout is None:
            self._layout, self._common_weight = layout_of(tensors.spec), weight
            self._on_device = None if tensors._resident is None else tensors._resident.start_mean(tensors)
        rescale = None
        if weight != self._common_weight:
            rescale, self._common_weight = self._common_weight, None
        if self._on_device is not None:
            self._on_device.add(tensors, weight, weight if self._common_weight is None else None, rescale)
        elif self._count:
            self._accumulate(self._layout, tensors._buffers, weight, rescale)
        else:
            self._begin(self._layout, tensors._buffers)
        self._total += weight
        self._count += 1

    def result(self) -> Tensors:
        """Return the mean of the models added so far; raise `CallerError` if none had a weight above 0."""
        layout = self._layout
        if layout is None:
            raise CallerError("RunningMean.result: there is nothing to average. Add a model with a weight above 0.")
        divisor = self._total if self._common_weight is None else self._count
        if self._on_device is not None:
            return self._on_device.result(divisor)
        buffers = []
        for dtype, summed, copied in zip(layout.sizes, self._sums, self._copied, strict=True):
            mean = np.empty(summed.size, DTYPES[dtype])
            for part in chunks(slice(0, summed.size), _CHUNK):
                mean[part] = narrow(dtype, summed[part] / divisor)
            for run, values in copied:
                mean[run] = values
            buffers.append((dtype, mean.view(np.uint8).data))
        return Tensors.from_buffers(layout.spec, buffers)

    def _begin(self, layout: Layout, buffers: tuple[Array, ...]) -> None:
        runs = zip(layout.runs(("counter",)), layout.runs(("frozen",)), strict=True)
        for dtype, buffer, (counters, frozen) in zip(layout.sizes, buffers, runs, strict=True):
            summed = widen(dtype, buffer).astype(np.float64)
            copied = [(run, buffer[run].copy()) for run in (*counters, *frozen)]
            for run, _ in copied:
                summed[run] = 0
            self._sums.append(summed)
            self._copied.append(copied)

    def _accumulate(self, layout: Layout, buffers: tuple[Array, ...], weight: float, rescale: float | None) -> None:
        if rescale is not None:
            for summed in self._sums:
                summed *= rescale
        for at, (dtype, buffer) in enumerate(zip(layout.sizes, buffers, strict=True)):
            for run in layout.runs(("trained", "statistics"))[at]:
                self._add_run(self._sums[at][run], widen(dtype, buffer[run]), weight)
            for run, (_, largest) in zip(layout.runs(("counter",))[at], self._copied[at], strict=False):
                largest[:] = narrow(dtype, np.maximum(widen(dtype, largest), widen(dtype, buffer[run])))

    def _add_run(self, summed: Array, values: Array, weight: float) -> None:
        if self._common_weight is not None:
            summed += values
            return
        for part in chunks(slice(0, summed.size), _CHUNK):
            summed[part] += np.multiply(values[part], weight, dtype=np.float64)
