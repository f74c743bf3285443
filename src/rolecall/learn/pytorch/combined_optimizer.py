"""Several optimizers that train different parameters, such as Muon and AdamW, as one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from rolecall.core.errors import ConfigError


class CombinedOptimizer(Optimizer):
    """Holds the groups and the state of all its `parts`, so that whatever handles one optimizer handles them."""

    def __init__(self, parts: Sequence[Optimizer]) -> None:
        for part in parts:
            if getattr(type(part), "state_dict", None) is not Optimizer.state_dict:
                problem = f"{type(part).__name__} has its own state_dict(), so it cannot be combined with others"
                raise ConfigError("optimizer", problem, hint="Step them in your own train= function")
        groups = [group for part in parts for group in part.param_groups]
        held = [id(parameter) for group in groups for parameter in group["params"]]
        if len(set(held)) < len(held):
            raise ConfigError("optimizer", "a parameter is in more than one optimizer", hint="Give each to only one")
        super().__init__(groups, {})
        self.parts = parts
        for part in parts:
            self.state.update(part.state)
        self._share_with_parts()

    def _share_with_parts(self) -> None:
        groups = iter(self.param_groups)
        for part in self.parts:
            part.state, part.param_groups = self.state, [next(groups) for _ in part.param_groups]

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._share_with_parts()  # loading has replaced both

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for part in self.parts:
            part.step()
        return loss


def make_combined(make: Callable[..., Any], parameters: list[torch.nn.Parameter], lr: float) -> CombinedOptimizer:
    """Return the optimizers that a user's function makes as one."""
    return CombinedOptimizer(make(parameters, lr))
