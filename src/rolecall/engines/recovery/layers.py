"""The frozen and personal layers of a resumed run's model, of which a checkpoint has only checksums.

A module that the program constructs has other random weights in each process, such as the pooler of BERT, or the head
of a client that has not trained yet. They are restored from the model file beside the checkpoint.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any

from msgspec import structs

from rolecall.app import importing
from rolecall.app.resolution import Deployment, deployment
from rolecall.app.seeding import replace_elements
from rolecall.app.spec import ElementSpec
from rolecall.core.declarations import is_packaged_class
from rolecall.core.errors import ConfigError, list_some
from rolecall.core.ids import RoleId
from rolecall.core.randomness import is_packaged, seed_for
from rolecall.core.tensors import Tensors
from rolecall.engines.node.models import HeldModel, declared_params, with_tied_names
from rolecall.engines.node.saved_states import read_snapshot
from rolecall.engines.recovery.checkpoint_file import Checkpoint, UnsentLayers
from rolecall.engines.recovery.checkpoints import Checkpoints
from rolecall.runtime.hosting.elements import built
from rolecall.runtime.hosting.role_host import ResolvedRole

logger = logging.getLogger(__name__)


def note_layers(checkpoints: Checkpoints, holder: RoleId, held: HeldModel, whole: Tensors) -> None:
    """Compute the checksums for a run's checkpoints from the model of a role; blocks."""
    from rolecall.learn.frozen import compute_checksums, compute_frozen_checksums  # numpy is slow to import
    from rolecall.learn.model import personal

    own = personal(held.params, held.memory)
    checkpoints.frozen = frozen = compute_frozen_checksums(whole, own)
    known = frozen | compute_checksums(whole, whole.keys() - own.keys() - frozen.keys())
    checkpoints.unsent = UnsentLayers(holder, {name: known.get(name) for name in whole if name not in held.params})


def require_same_frozen(saved: Mapping[str, int], whole: Tensors, role: RoleId) -> None:
    """Raise `ConfigError` unless a model has the frozen weights of the checkpoint; blocks."""
    from rolecall.learn.frozen import compute_checksums, find_differences

    if names := find_differences(saved, compute_checksums(whole, saved)):
        problem = f"{role}: the checkpoint was trained with other frozen weights: {_quote_some(names)}"
        hint = "Keep that run's model.safetensors beside the checkpoint, use its base model and seed, or start again"
        raise ConfigError("resume", problem, hint=hint)


def restore_layers(deployed: Deployment, checkpoints: Checkpoints) -> Deployment:
    """Return the application with the saved frozen and initial personal weights, where its own differ; blocks."""
    resumed = checkpoints.resumed
    if resumed is None:
        return deployed
    params = _read_params(deployed, resumed)
    host = _find_model_host(deployed, checkpoints, resumed, has_params=params is not None)
    if host is None or (source := host.elements["model"]).restore is not None:
        return deployed
    from rolecall.learn.frozen import FrozenRestorer, compute_checksums, read_whole

    model = built(source, seed_for(deployed.app.seed or 0, "element", "model"), resumed.preprocessing)
    if (whole := read_whole(model)) is None:
        return deployed
    sent = model.parameters()
    values = _read_changed(checkpoints, resumed, model, whole, sent)
    if params is not None and resumed.unsent is not None and params.spec == sent.spec:
        # The user's role may have replaced the model that its element makes.
        if hasattr(model, "whole") and host.id.home == resumed.unsent.role.home and is_packaged_class(host.role_class):
            checkpoints.has_other_layers = _compare_layers(deployed, resumed, resumed.unsent, whole, params)
        if getattr(host.role_class, "_keeps_initial_model", False) and params != sent:
            values |= _add_tied(params, model)
    if not values:
        return deployed
    if source.initialize is not None and not is_packaged(source.initialize):
        text = "resume: the weights %s have changed, and are not restored for a model with initialize=. Seed them."
        logger.warning(text, _quote_some(values))
        return deployed
    logger.warning("resume: the weights %s have changed, and the saved ones are restored", _quote_some(values))
    frozen = values.keys() & (checkpoints.frozen or {}).keys()  # a site may share these, and have its own head
    groups = [compute_checksums(whole, names) for names in (frozen, values.keys() - frozen) if names]
    restorer = FrozenRestorer(values, groups, source.initialize)
    replaced = source.initialize and importing.reference(source.initialize)

    def add_restorer(name: str, spec: ElementSpec) -> ElementSpec:
        return structs.replace(spec, initialize=restorer) if name == "model" and spec.initialize == replaced else spec

    return deployment(replace_elements(deployed.app, add_restorer))


def _read_params(deployed: Deployment, resumed: Checkpoint) -> Tensors | None:
    """Return the parameters of the role whose model was saved, if the checkpoint says which that is."""
    holder = None if resumed.unsent is None else deployed.find(resumed.unsent.role)
    if holder is None or holder.id not in resumed.roles or resumed.roles[holder.id].reference is not None:
        return None
    return next(declared_params(read_snapshot(resumed.roles[holder.id], holder.id, holder.role_class).state), None)


def _find_model_host(
    deployed: Deployment, checkpoints: Checkpoints, resumed: Checkpoint, *, has_params: bool
) -> ResolvedRole | None:
    """Return the role whose element `model` stands for the saved model; None if there is no reason to build it."""
    holder = deployed.app.model if resumed.unsent is None else resumed.unsent.role
    if has_params and (host := deployed.find(RoleId(str(holder)))) is not None and "model" in host.elements:
        return host
    has_unsent = resumed.frozen != {} or (resumed.unsent is not None and resumed.unsent.checksums)
    if not has_unsent or checkpoints.resumed_model_file is None:
        return None
    hosts = (each for each in deployed.samples() if "model" in each.elements and each.id in resumed.roles)
    node = str(holder).partition("/")[0]
    return min(hosts, key=lambda each: (each.id != holder, each.id.home != node), default=None)


def _read_changed(checkpoints: Checkpoints, resumed: Checkpoint, model: Any, whole: Tensors, sent: Tensors) -> Tensors:
    """Return the saved values of the frozen and initial personal entries that now have others, if the file has them."""
    from rolecall.learn.frozen import compute_checksums, compute_frozen_checksums, find_differences

    file = checkpoints.resumed_model_file
    load = cache(lambda: Tensors({}) if file is None else Tensors.load(file))
    frozen = compute_frozen_checksums(whole, sent)
    unsent = {} if resumed.unsent is None else resumed.unsent.checksums
    personal = _add_tied(whole.select({name: name for name in getattr(model, "_personal_names", ())}), model)
    initial = {name: crc for name in personal if (crc := unsent.get(name)) is not None}
    now = frozen | compute_checksums(whole, initial)
    if resumed.frozen is None and frozen and file is not None:  # format 1
        checkpoints.frozen = compute_checksums(load(), frozen)
    expected = (checkpoints.frozen or {}) | initial
    names = find_differences(expected, now)
    saved = load() if names else Tensors({})
    stored = compute_checksums(saved, names)
    found = [
        name
        for name in names
        if stored.get(name) == expected[name]
        and (saved[name].dtype, saved[name].shape) == (whole[name].dtype, whole[name].shape)
    ]
    if lost := [name for name in names if name not in found and name not in (checkpoints.frozen or ())]:
        text = "resume: any client that has not trained yet begins with other values of %s than before. %s."
        logger.warning(text, _quote_some(lost), "Keep that run's model.safetensors beside the checkpoint")
    return saved.select({name: name for name in found})


def _add_tied(tensors: Tensors, model: Any) -> Tensors:
    return with_tied_names(tensors, getattr(model, "_tied_names", {}))


def _compare_layers(
    deployed: Deployment, resumed: Checkpoint, unsent: UnsentLayers, whole: Tensors, params: Tensors
) -> bool:
    """Return whether layers were added or removed, with a warning; raise `ConfigError` if weights would be lost."""
    from rolecall.learn.frozen import NEW_RUN, compute_checksums

    now = compute_checksums(whole, [name for name in whole if name not in params and name not in unsent.checksums])
    before = {name: crc for name, crc in unsent.checksums.items() if name not in whole}
    if sorted(now.values()) == sorted(crc or 0 for crc in before.values()):  # none, or the same under other names
        return False
    changes = [f"{word} {_quote_some(names)}" for word, names in (("lost", before), ("gained", now)) if names]
    problem = f"the model of {unsent.role} has {' and '.join(changes)}"
    if before and now:
        raise ConfigError("resume", f"{problem}, with other values", hint=f"Keep the saved names. {NEW_RUN}")
    if isinstance(rounds := deployed.app.parameters.get("rounds"), int) and rounds <= resumed.round:
        raise ConfigError("resume", f"{problem}, and no round is left to test it", hint=f"Raise rounds. {NEW_RUN}")
    logger.warning("resume: %s", problem)
    return True


def _quote_some(names: Iterable[str]) -> str:
    return list_some([repr(name) for name in names], 3)
