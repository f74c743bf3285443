"""Kinds of models of `transformers`, recognised without importing that package."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import nn


def _generators(module: nn.Module) -> Iterator[Any]:
    """Yield the models in a module that generate text, the outermost first."""
    for part in module.modules():
        if hasattr(type(part), "can_generate") and hasattr(part, "config"):
            model: Any = part
            if model.can_generate():
                yield model


def is_causal_lm(module: nn.Module) -> bool:
    """Return whether the scores at a position are those of the next token of the input."""
    model = next(_generators(module), None)
    return model is not None and not getattr(model.config, "is_encoder_decoder", False)


def is_seq2seq(module: nn.Module) -> bool:
    """Return whether the module has a decoder, whose inputs it makes from the labels."""
    model = next(_generators(module), None)
    return model is not None and bool(getattr(model.config, "is_encoder_decoder", False))


def is_transformers_model(module: nn.Module) -> bool:
    """Return whether the module's outputs are those of a model of `transformers`, with or without adapters."""
    defining = next(kind for kind in type(module).__mro__ if "forward" in vars(kind))
    return any(kind.__module__.startswith(("transformers.", "peft.")) for kind in (type(module), defining))


def uses_labels_only_for_loss(module: nn.Module) -> bool:
    """Return whether the module is known to give the same scores without labels; one that generates text may not."""
    return is_transformers_model(module) and next(_generators(module), None) is None


def scores_vocabulary(module: nn.Module) -> bool:
    """Return whether the module gives a score for each position and each word of a vocabulary."""
    models: Iterator[Any] = (part for part in module.modules() if hasattr(type(part), "can_generate"))
    return any(model.can_generate() or _has_head(model, "ForMaskedLM", "ForPreTraining", "ForCTC") for model in models)


def find_ctc_reduction(module: nn.Module) -> str | None:
    """Return how a model of speech or handwriting reduces the CTC losses of its samples; None for other modules."""
    for part in module.modules():
        if isinstance(part, nn.CTCLoss):
            return "mean"  # modules often divide its sum themselves
        if hasattr(type(part), "can_generate") and _has_head(part, "ForCTC"):
            is_summed = getattr(getattr(part, "config", None), "ctc_loss_reduction", None) == "sum"
            return "sum" if is_summed and is_transformers_model(module) else "mean"
    return None


def _has_head(model: nn.Module, *endings: str) -> bool:
    return any(kind.__name__.endswith(endings) for kind in type(model).__mro__)
