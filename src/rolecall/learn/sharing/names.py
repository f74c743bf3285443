"""The names of sharing methods, for `--set sharing=NAME`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from rolecall.core.call_text import means_none
from rolecall.core.errors import ConfigError
from rolecall.core.protocols import conforms
from rolecall.learn.codecs.base import Codec
from rolecall.learn.codecs.names import CODECS
from rolecall.learn.codecs.text import Makers, build
from rolecall.learn.sharing.base import Sharing
from rolecall.learn.sharing.choco import Choco
from rolecall.learn.sharing.full import Full
from rolecall.learn.sharing.partial import FixedSets, RandomSubset, RoundRobin
from rolecall.learn.sharing.schedules import GrowingFraction, ManualFraction, RandomFraction, RandomGrowingFraction
from rolecall.learn.sharing.topk import JWINS, TopK

SCHEDULES: Makers = {
    "growing": GrowingFraction,
    "manual": ManualFraction,
    "random_fraction": RandomFraction,
    "random_growing": RandomGrowingFraction,
}


def _scheduled(schedule: str) -> Callable[..., TopK]:
    return lambda *arguments, **options: TopK(SCHEDULES[schedule](*arguments, **options))


METHODS: Makers = {
    "full": Full,
    "topk": TopK,
    "topk_accumulated": partial(TopK, accumulate="training"),
    "topk_normalized": lambda fraction=0.5, **options: TopK(fraction, rank_by="relative", **options),
    "topk_per_layer": partial(TopK, per_layer=True),
    "topk_plus_random": partial(TopK, random_part=0.5),
    "topk_lower_bound": partial(TopK, lower_bound=0.05),
    "topk_per_parameter": lambda fraction=0.7, **options: TopK(fraction, averaging="senders", **options),
    "subsampling": RandomSubset,
    "round_robin": RoundRobin,
    "fixed_sets": FixedSets,
    "growing": _scheduled("growing"),
    "manual": lambda fractions=None: TopK(ManualFraction({1: 0.5, 20: 0.25} if fractions is None else fractions)),
    "random_fraction": _scheduled("random_fraction"),
    "random_growing": _scheduled("random_growing"),
    "choco": Choco,
    "fft": partial(TopK, transform="fft"),
    "wavelet": partial(TopK, transform="haar"),
    "jwins": JWINS,
}
_MEMBERS = ("needs", "start", "share", "decode", "merge")


def make_sharing(given: Sharing | Codec | str | None = None) -> Sharing:
    """Return the sharing method that an option stands for; `Full()` for None.

    Args:
        given: a method, a codec, or either as text, such as `"jwins"`, `"choco(0.1)"` or `"mymodule:MySharing"`. A
            codec that can encode a model, such as `Half()`, stands for `Full(codec)`. Any other codec is for
            differences, and stands for `Choco(codec=codec, warm_start=True)`.

    Raises:
        ConfigError: it is none of these, or one of its options is invalid.
    """
    if means_none(given):
        return Full()
    made: object = given
    if isinstance(given, str):
        made = build(given, "sharing", {**CODECS, **METHODS}, {**CODECS, **SCHEDULES})
    if isinstance(made, type):
        raise ConfigError("sharing", f"{made.__name__} is a class", hint=f"Give an instance: {made.__name__}()")
    if conforms(made, Sharing):
        return made
    if isinstance(made, Codec):
        return Full(made) if getattr(made, "encodes_models", False) else Choco(codec=made, warm_start=True)
    missing = ", ".join(name for name in _MEMBERS if not hasattr(made, name))
    problem = f"an object of type {type(made).__name__} is not a sharing method: it has no {missing}"
    raise ConfigError("sharing", problem, hint=f"Give a Sharing, a codec, or one of {', '.join(METHODS)}")
