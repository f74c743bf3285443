"""Hashes the tensors that a script has made and that no checkpoint holds, so that a resume can name changed ones.

What a class or factory makes needs no hash: it draws from the run's seed.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from rolecall.app.population import sample_roles
from rolecall.app.spec import App

logger = logging.getLogger(__name__)


def hash_constants(app: App, restored: str | None = None) -> dict[str, str]:
    """Return the hashes by what they are of, given an expanded application; blocks.

    Frozen weights are left out if they equal those of the role `restored`, or if all roles have the same model.
    """
    given: dict[int, tuple[str, str, Any]] = {}
    models: dict[str, int] = {}
    for node, roles in sample_roles(app).items():
        for role, name, spec in ((f"{node}/{r}", *item) for r, own in roles.items() for item in own.elements.items()):
            value = spec.options.get("make", spec.options.get("objectives", spec.value))
            if name == "model" or name.endswith("objective"):
                given.setdefault(id(value), (role, name, value))
            if name == "model":
                models[role] = id(value)
    if not given:
        return {}
    from rolecall.runtime.hosting.contents import is_module  # numpy is slow to import
    from rolecall.runtime.hosting.weights import find_weights, hash_roughly, hash_unsaved

    found: dict[str, str | None] = {}
    frozen: dict[int, str | None] = {}
    is_varied = len(set(models.values())) > 1
    for key, (role, name, value) in given.items():
        if name != "model":
            found[f"the tensors in the {name.replace('_', ' ')} of {role}"] = hash_roughly(find_weights(value))
        elif is_module(module := getattr(value, "_module", value)):
            found |= {f"{path!r} in the model of {role}": digest for path, digest in hash_unsaved(module).items()}
            frozen[key] = hash_roughly(each for each in module.parameters() if is_varied and not each.requires_grad)
    known = frozen.get(models.get(restored or "", 0))
    found |= {f"the frozen weights of {given[key][0]}": own for key, own in frozen.items() if own != known}
    return {key: digest for key, digest in found.items() if digest}


def warn_of_other_constants(before: Mapping[str, str], now: Mapping[str, str]) -> None:
    """Name what has another hash than in the checkpoint."""
    if changed := [name for name, digest in now.items() if before.get(name, digest) != digest]:
        logger.warning(
            "resume: %s%s had other values, which a checkpoint cannot restore. If they are random constants, the "
            "model no longer fits them: call torch.manual_seed before making them. Cached values do no harm.",
            changed[0], f" (and {len(changed) - 1} more)" if len(changed) > 1 else "",
        )  # fmt: skip
