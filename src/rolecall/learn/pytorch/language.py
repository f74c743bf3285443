"""Kinds of models of `transformers`, recognised without importing that package."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from torch import nn

_SMALL_VOCABULARY: Final = 1000


def _models(module: nn.Module) -> Iterator[Any]:
    """Yield the models of `transformers` in a module, the outermost first."""
    return (part for part in module.modules() if hasattr(type(part), "can_generate") and hasattr(part, "config"))


def _generators(module: nn.Module) -> Iterator[Any]:
    """Yield those that generate text."""
    return (model for model in _models(module) if model.can_generate())


def is_causal_lm(module: nn.Module) -> bool:
    """Return whether the scores at a position are those of the next token of the input."""
    model = next(_generators(module), None)
    return model is not None and not getattr(model.config, "is_encoder_decoder", False)


def shifts_labels(module: nn.Module) -> bool:
    """Return whether a causal model's own loss shifts the labels; that of the decoder of BART and its kin does not."""
    model = next(_generators(module), None)
    return model is None or not (hasattr(model.config, "decoder_layers") and has_transformers_forward(module))


def find_ignored_label(module: nn.Module) -> int:
    """Return the label that a module's own loss ignores, which a model for segmentation declares."""
    segmenting = (model for model in _models(module) if _has_head(model, "ForSemanticSegmentation"))
    names = ("semantic_loss_ignore_index", "loss_ignore_index")  # the latter is UperNet's
    return next((getattr(each.config, key) for each in segmenting for key in names if hasattr(each.config, key)), -100)


def is_seq2seq(module: nn.Module) -> bool:
    """Return whether the module has a decoder, whose inputs it makes from the labels."""
    model = next(_generators(module), None)
    return model is not None and bool(getattr(model.config, "is_encoder_decoder", False))


def is_transformers_model(module: nn.Module) -> bool:
    """Return whether the module's outputs are those of a model of `transformers`, with or without adapters."""
    return type(module).__module__.startswith("peft.") or has_transformers_forward(module)


def has_transformers_forward(module: nn.Module) -> bool:
    """Return whether the module, or the one inside its adapters, computes with a `forward` of `transformers`."""
    unwrap = getattr(module, "get_base_model", None) if type(module).__module__.startswith("peft.") else None
    kinds = type(module if unwrap is None else unwrap()).__mro__
    return next(kind for kind in kinds if "forward" in vars(kind)).__module__.startswith("transformers.")


def uses_labels_only_for_loss(module: nn.Module) -> bool:
    """Return whether the module is known to give the same scores without labels; one that generates text may not."""
    return has_transformers_forward(module) and next(_generators(module), None) is None


def needs_small_batches(module: nn.Module) -> bool:
    """Return whether the module reads speech, or gives a score for each position and each word of a vocabulary."""
    for model in _models(module):
        if model.can_generate() or _has_head(model, "ForCTC"):
            return True
        with suppress(AttributeError, NotImplementedError):  # most have no such layer
            if model.get_output_embeddings().out_features > _SMALL_VOCABULARY and has_transformers_forward(module):
                return True
    return False


def find_ctc_reduction(module: nn.Module) -> str | None:
    """Return how a model of speech or handwriting reduces the CTC losses of its samples; None for other modules."""
    model = next((each for each in _models(module) if _has_head(each, "ForCTC")), None)
    if model is not None and has_transformers_forward(module):
        return "sum" if getattr(model.config, "ctc_loss_reduction", None) == "sum" else "mean"
    has_loss = model is not None or any(isinstance(part, nn.CTCLoss) for part in module.modules())
    # Other modules often divide a sum by the batch size themselves, and one that generates text counts its tokens.
    return "mean" if has_loss and all(each is model for each in _generators(module)) else None


def _has_head(model: nn.Module, name: str) -> bool:
    return any(kind.__name__.endswith(name) for kind in type(model).__mro__)
