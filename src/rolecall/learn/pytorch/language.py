"""Language models of `transformers`, recognised without importing that package."""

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
    return type(module).__module__.startswith(("transformers.", "peft."))
