"""Several optimizers that train different parameters, such as Muon and AdamW, as one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch.optim import Optimizer

from rolecall.core.errors import ConfigError

_PART: Final = "part "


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
        for number, part in enumerate(parts):
            self.state.update(part.state)
            self._put_aside(number)
        self._share_with_parts()

    def _share_with_parts(self) -> None:
        groups = iter(self.param_groups)
        for part in self.parts:
            part.state, part.param_groups = self.state, [next(groups) for _ in part.param_groups]

    def _put_aside(self, number: int) -> None:
        """Rename the state that belongs to no parameter, such as a count of steps, since each part has its own."""
        state: dict[Any, Any] = self.state
        for key in [key for key in state if isinstance(key, str) and not key.startswith(_PART)]:
            state[f"{_PART}{number} {key}"] = state.pop(key)

    def _bring_back(self, number: int) -> None:
        state: dict[Any, Any] = self.state
        for key in [key for key in state if isinstance(key, str) and key.startswith(f"{_PART}{number} ")]:
            state[key.split(" ", 2)[2]] = state.pop(key)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._share_with_parts()  # loading has replaced both

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for number, part in enumerate(self.parts):
            self._bring_back(number)
            part.step()
            self._put_aside(number)
        return loss


def make_combined(make: Callable[..., Any], parameters: list[torch.nn.Parameter], lr: float) -> CombinedOptimizer:
    """Return the optimizers that a user's function makes as one."""
    return CombinedOptimizer(make(parameters, lr))
