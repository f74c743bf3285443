"""The entries of a model that are neither trained nor sent. A checkpoint has only their checksums."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.randomness import is_packaged
from rolecall.core.tensors import Tensors

logger = logging.getLogger(__name__)
NEW_RUN = "To train or share other layers, load the saved model into the module and start a new run"


def read_whole(model: Any) -> Tensors | None:
    """Return all entries of a model, also those that are not sent; None for an object that is no `Model`."""
    if not (hasattr(model, "parameters") and hasattr(model, "load")):
        return None
    params = model.parameters()
    whole: object = model.whole(params) if hasattr(model, "whole") else params
    return whole if isinstance(whole, Tensors) else None


def compute_checksums(tensors: Tensors, names: Iterable[str]) -> dict[str, int]:
    """Return the CRC-32 of those of the named entries that exist."""
    return {name: zlib.crc32(np.ravel(tensors[name]).view(np.uint8).data) for name in names if name in tensors}


def compute_frozen_checksums(whole: Tensors, changing: Tensors) -> dict[str, int]:
    """Return the checksums of the entries of a whole model that are not among the `changing` ones, nor tied to them."""
    buffers = compute_checksums(changing, (entry.name for entry in changing.spec if entry.part != "trained"))
    parts = {entry.name: entry.part for entry in whole.spec if entry.name not in changing and entry.part != "trained"}
    found = compute_checksums(whole, parts)
    return {name: crc for name, crc in found.items() if parts[name] == "frozen" or crc not in buffers.values()}


def find_differences(saved: Mapping[str, int], now: Mapping[str, int]) -> list[str]:
    """Return the names that have different checksums in the two."""
    return [name for name, crc in saved.items() if now.get(name, crc) != crc]


def require_still_trained(model: Any, saved: Tensors, role: str, role_class: type) -> None:
    """Raise `ConfigError` if a model has frozen an entry that is trained in `saved`, and would thereby reset it.

    A user's role only gets a warning, since it may replace that model.
    """
    if not hasattr(model, "whole"):
        return
    sent = model.parameters()
    if names := {entry.name for entry in saved.spec if entry.part == "trained" and entry.name not in sent}:
        whole = model.whole(sent)
        frozen = [entry.name for entry in whole.spec if entry.part == "frozen" and entry.name in names]
        if reset := find_differences(compute_checksums(saved, frozen), compute_checksums(whole, frozen)):
            problem = f"{role}: {reset[0]!r} was trained and is now frozen with other values, which would replace it"
            if all(is_packaged(base) or base.__module__ in ("abc", "typing") for base in role_class.__mro__):
                raise ConfigError("resume", problem, hint=NEW_RUN)
            logger.warning("resume: %s unless the role sets another model. %s.", problem, NEW_RUN)


@dataclass(eq=False)
class FrozenRestorer:
    """Initializes a model with saved `values`, for each group in `replaced` whose checksums its entries have.

    A client whose frozen weights are deliberately its own keeps them. `first` is the element's own initializer.
    """

    values: Tensors
    replaced: list[dict[str, int]]
    first: Callable[[Any], Any] | None = None

    def __call__(self, model: Any) -> Any:
        model = model if self.first is None else self.first(model)
        if whole := read_whole(model):
            groups = (group for group in self.replaced if compute_checksums(whole, group) == group)
            if names := {name: name for group in groups for name in group}:
                model.load(whole.replace(self.values.select(names)))
        return model
