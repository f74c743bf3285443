"""Gives a thread its own generator in the place of torch's default one for the CPU.

Every draw on the CPU ends in one of a few ATen operators that take a generator, also the dropout inside the kernels of
LSTM and attention. A kernel in front of each fills in the thread's generator, so the bits are those that the default
generator would give from the same state. Other operators are not affected, as they would be by a `TorchFunctionMode`.

A thread's generator is that of the owner of its `Watch`. All other threads use the default generator as before.
"""

from __future__ import annotations

from typing import Any, Final

import torch

from rolecall.core.randomness import find_watch_owner
from rolecall.learn.pytorch import internals

OPERATORS: Final = (
    *("bernoulli", "bernoulli_", "binomial", "cauchy_", "exponential_", "geometric_", "log_normal_", "multinomial"),
    *("normal", "normal_", "poisson", "random_", "randperm", "rrelu_with_noise", "rrelu_with_noise_", "uniform_"),
    *("_sample_dirichlet", "_standard_gamma"),
)
"""A `Watch` notices any other operator that draws, whose jobs then take turns."""

SHARED: Final = torch.default_generator


def _find_generator() -> torch.Generator:
    owner = find_watch_owner()
    return SHARED if owner is None else owner.generator


class _DefaultGenerator(torch.Generator):
    """`torch.random.default_generator`, through which `torch.manual_seed` and checkpointing reach the thread's."""

    __wrapped__ = SHARED

    def __getattribute__(self, name: str) -> Any:
        if name in ("__wrapped__", "__class__"):
            return super().__getattribute__(name)
        return getattr(_find_generator(), name)


_DEFAULT: Final = _DefaultGenerator()
_ALIASES: Final = set(map(internals.identify_generator, (SHARED, super(_DefaultGenerator, _DEFAULT))))
"""What an operator gets for `generator=torch.random.default_generator`, from before and after it was replaced."""


def _draw(overload: Any, place: int | None, keys: Any, *args: Any, **kwargs: Any) -> Any:
    """Call an operator with the thread's generator, unless it has another one or computes on another device."""
    is_keyword = place is None or place >= len(args)
    given = kwargs.get("generator") if is_keyword else args[place or 0]
    if given is None:
        tensor = next(each for each in (*args, *kwargs.values()) if isinstance(each, torch.Tensor))
        is_default = find_watch_owner() is not None and tensor.is_cpu
    else:
        is_default = given is _DEFAULT or internals.identify_generator(given) in _ALIASES
    if is_default and is_keyword:
        kwargs["generator"] = _find_generator()
    elif is_default:
        args = tuple(_find_generator() if at == place else each for at, each in enumerate(args))
    return internals.call_backend(overload, keys, args, kwargs)


for _name in OPERATORS:
    for _overload, _place in internals.list_cpu_overloads(_name):
        internals.add_kernel(_overload, _draw, _overload, _place)
vars(torch.random)["default_generator"] = _DEFAULT
