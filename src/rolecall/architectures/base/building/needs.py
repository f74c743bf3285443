"""What the parts of a round need and hide, and the check of their combination.

A role lists what it needs in the class attribute `needs`; `SecureSum`, `CentralDP` and `LocalDP` list what they hide
in `hides`, and `_find_hidden` has that of other keywords. A subclass that overrides a hook needs what the hook
receives, unless it declares otherwise.
"""

from __future__ import annotations

from collections.abc import Mapping
from inspect import getattr_static
from typing import Any, Final, Literal, TypeAlias, cast

import rolecall as rc
from rolecall.core.declarations import name_without_extensions
from rolecall.core.errors import ConfigError, DeclarationError, nearest
from rolecall.learn import Transform, WeightedMean
from rolecall.learn.sharing import Full

Need: TypeAlias = Literal[
    "all_updates", "single_updates", "own_calls", "client_reports", "other_shapes", "sample_weights", "compression",
    "all_replies",
]  # fmt: skip

_REASONS: Final[Mapping[str, str]] = {
    "all_updates": "needs each client's update, and gets only their sum",
    "single_updates": "handles the clients' individual updates, and gets only their sum",
    "own_calls": "calls the clients in its own way, which would not protect their individual updates",
    "client_reports": "reads more of each client than its update, such as its loss, which is private",
    "other_shapes": "takes updates of other shapes than the model's, which cannot be added to it",
    "sample_weights": "would let one client's data exceed the clipping bound",
    "compression": "would compress messages, but masks cancel only in dense vectors of exact values",
    "all_replies": "reads all replies of a round at once",
}
_ONLY_PARTS: Final = "needs each neighbour's model, and gets only parts or differences"
_CHANGE_OF_MODEL: Final = ("upload", "download", "transforms")
"""The keywords whose parts compute with an update's difference from the model."""


def check_combination(**parts: Any) -> None:
    """Raise `ConfigError` if one part needs what another hides. Each is given by its keyword, and may be None.

    The rule of a peer is given as `peer_rule`, since even a mean needs each neighbour's model there.
    """
    given = [(word, part) for word, value in parts.items() for part in _list_parts(value)]
    for word, part in given:
        for need, who in find_needs(part, word).items():
            for hider, other in given:
                if reason := _find_hidden(other, hider).get(need):
                    raise ConfigError(hider, f"{who} {reason}", hint=_suggest(word.removeprefix("peer_"), hider))


def list_update_parts(role: rc.Role) -> dict[str, Any]:
    """Return the elements of a running role that act on updates, by their keywords."""
    elements = {"upload": "upload_codec", "download": "download_codec", "transforms": "update_transforms"}
    elements |= {"secure": "secure", "privacy": "privacy"}
    return {word: getattr(role, name, None) for word, name in elements.items()}


def _suggest(word: str, hider: str) -> str:
    if hider == "sharing":
        return f'Share whole models, as "half" does, or remove {word}='
    is_removable = word in ("rule", "sharing", *_CHANGE_OF_MODEL)
    return f"Remove {word}= or {hider}=" if is_removable else f"Use another {word}, or remove {hider}="


def _find_hidden(part: Any, word: str) -> dict[str, str]:
    """Return what the value of the keyword `word` hides, each with the reason to refuse a part that needs it."""
    if word == "sharing":
        return {} if isinstance(part, Full) else dict.fromkeys(("all_updates", "single_updates"), _ONLY_PARTS)
    if isinstance(part, Transform) and part.list_stages() == ["on_result"]:
        return {}
    hidden = getattr(part, "hides", ("other_shapes",) if word in _CHANGE_OF_MODEL else ())
    return {need: reason for need, reason in _REASONS.items() if need in hidden}


def find_needs(part: Any, word: str = "") -> dict[str, str]:
    """Return what a role, its class, or the value of the keyword `word` needs, each with who needs it.

    A dict is what another role has reported of itself.
    """
    if isinstance(part, dict):
        return cast(dict[str, str], part)
    class_: type = part if isinstance(part, type) else type(part)
    name = name_without_extensions(class_)
    if issubclass(class_, rc.Role):
        return _find_needs_of_role(class_, name)
    if isinstance(part, Transform):
        return {"single_updates": f"{name}.on_server"} if "on_server" in part.list_stages() else {}
    if word == "rule" and class_ is WeightedMean:
        weighting = cast(WeightedMean, part).weighting
        return {} if weighting == "equal" else {"sample_weights": f"a mean with weights by {weighting}"}
    if word in ("rule", "peer_rule"):
        return {"all_updates": f"rule={part!r}" if isinstance(part, str) else name}
    is_exact = type(part) is Full and part.codec is None
    return {"compression": f"{word}="} if word in ("upload", "download", "sharing") and not is_exact else {}


def _find_needs_of_role(class_: type[rc.Role], name: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for base in class_.__mro__:
        declared = _list_parts(vars(base).get("needs"))
        for need in (each for each in declared if isinstance(each, str)):  # a role may have a method of that name
            if need not in _REASONS:
                hint = f"Choose from {', '.join(_REASONS)}.{nearest(need, _REASONS)}"
                raise DeclarationError(f"{base.__name__}.needs", f"there is no need {need!r}", hint=hint)
            found.setdefault(need, base.__name__)
    packaged = next((base for base in class_.__mro__ if "_hook_needs" in vars(base)), rc.Role)
    hooks: Mapping[str, Need] = getattr(packaged, "_hook_needs", {})
    for hook, need in hooks.items():
        if getattr_static(class_, hook) is getattr_static(packaged, hook):
            continue
        overriding = [base for base in class_.__mro__ if hook in vars(base) and not issubclass(packaged, base)]
        # Only a hook that combines can do without: it then gets the mean as one update.
        if need != "all_updates" or not all("needs" in vars(base) for base in overriding):
            found.setdefault(need, f"{overriding[0].__name__ if overriding else name} overrides `{hook}`, so it")
    return found


def _list_parts(value: Any) -> list[Any]:
    return [] if value is None else list(value) if isinstance(value, list | tuple) else [value]  # pyright: ignore[reportUnknownArgumentType]
