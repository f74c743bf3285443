"""The names of sharing methods, for `--set sharing=NAME`."""

from __future__ import annotations

from rolecall.core.errors import ConfigError
from rolecall.learn.codecs.base import Codec
from rolecall.learn.codecs.names import CODECS
from rolecall.learn.codecs.text import Makers, build
from rolecall.learn.sharing.base import Sharing
from rolecall.learn.sharing.choco import Choco
from rolecall.learn.sharing.full import Full

METHODS: Makers = {"full": Full, "choco": Choco}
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
    if given is None or (isinstance(given, str) and given.strip().lower() == "none"):
        return Full()
    made: object = build(given, "sharing", {**CODECS, **METHODS}, CODECS) if isinstance(given, str) else given
    if isinstance(made, type):
        raise ConfigError("sharing", f"{made.__name__} is a class", hint=f"Give an instance: {made.__name__}()")
    if isinstance(made, Sharing):
        return made
    if isinstance(made, Codec):
        return Full(made) if getattr(made, "encodes_models", False) else Choco(codec=made, warm_start=True)
    missing = ", ".join(name for name in _MEMBERS if not hasattr(made, name))
    problem = f"an object of type {type(made).__name__} is not a sharing method: it has no {missing}"
    raise ConfigError("sharing", problem, hint=f"Give a Sharing, a codec, or one of {', '.join(METHODS)}")
