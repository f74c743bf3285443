"""The value of the terms that are added to gradients, which a line search needs in its loss."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch


class AddedLoss:
    """Integrates what `add` adds to the gradients, from the weights of its first call.

    The trapezoidal rule is exact for linear and quadratic terms, which all packaged corrections are.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], add: Callable[[], None]) -> None:
        self._parameters, self._add = parameters, add
        self._first: list[tuple[torch.Tensor, torch.Tensor]] = []

    def add_terms(self) -> float:
        """Call `add`, and return how much its terms have grown since the first call."""
        before = self._copy_gradients()
        self._add()
        pairs = zip(self._parameters, self._copy_gradients(), before, strict=True)
        now = [(weight.detach().clone(), after - earlier) for weight, after, earlier in pairs]
        self._first = self._first or now
        steps = zip(now, self._first, strict=True)
        return sum(((added + first) * (weight - start)).sum().item() for (weight, added), (start, first) in steps) / 2

    def _copy_gradients(self) -> list[torch.Tensor]:
        return [torch.zeros_like(p) if p.grad is None else p.grad.detach().to_dense().clone() for p in self._parameters]
