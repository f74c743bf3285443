"""Updates, gradients and models as they are sent through a codec.

A codec sees only the trained parameters. Running statistics and counters are sent beside them, exactly.
"""

from __future__ import annotations

from typing import cast

import msgspec
import numpy as np
from msgspec import structs

from rolecall.core.errors import ConfigError, WrongType
from rolecall.core.tensor_buffers import TensorSpec
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Update
from rolecall.learn.codecs import Codec, Encoded, MalformedUpdate, decode_update
from rolecall.learn.codecs.vectors import plan_of
from rolecall.learn.model import NO_TENSORS

__all__ = ("EncodedModel", "EncodedResult", "decode_model", "decode_result", "encode_model", "encode_result")


class EncodedResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of a worker: the encoded change or gradient, and the `update` or `gradient` without it."""

    encoded: Encoded
    update: Update | None = None
    gradient: Gradient | None = None


def encode_result(
    codec: Codec, result: Update | Gradient, start: Tensors, state: Tensors | None, rng: np.random.Generator
) -> tuple[EncodedResult, Tensors | None]:
    """Return a result that was computed from the model `start` as a message, and the codec's next state."""
    if isinstance(result, Gradient):
        values = result.values.of_spec(start.spec, "the gradient").only("trained")
        encoded, state = codec.encode(values, state, rng)
        return EncodedResult(encoded, gradient=structs.replace(result, values=NO_TENSORS)), state
    params = result.params.of_spec(start.spec, "the trained model")
    encoded, state = codec.encode(params.only("trained") - start.only("trained"), state, rng)
    return EncodedResult(encoded, structs.replace(result, params=params.only("statistics", "counter"))), state


def decode_result(codec: Codec, sent: EncodedResult, params: Tensors) -> Update | Gradient:
    """Return the gradient, or the update with its change added to `params`; raise `MalformedUpdate`."""
    message = cast(object, sent)  # between roles of one process nothing else checks the types
    if not isinstance(message, EncodedResult):
        raise MalformedUpdate(f"it is of type {type(message).__name__}, expected EncodedResult")
    trained = params.only("trained")
    decoded = decode_update(codec, sent.encoded, trained)
    if isinstance(sent.gradient, Gradient):
        values = decoded if trained is params else _zeros(params.spec).replace(decoded)
        return structs.replace(sent.gradient, values=values)
    if not isinstance(sent.update, Update):
        raise MalformedUpdate("it holds neither an update nor a gradient")
    try:
        buffers = sent.update.params.of_spec(params.only("statistics", "counter").spec, "its buffers")
    except WrongType as error:
        raise MalformedUpdate(str(error)) from None
    return structs.replace(sent.update, params=params.replace(trained + decoded).replace(buffers))


class EncodedModel(msgspec.Struct, frozen=True):
    """A whole model: the encoded trained parameters, the other tensors, and the layout of all."""

    encoded: Encoded
    others: Tensors
    spec: tuple[TensorSpec, ...]


def encodes_models(codec: Codec) -> bool:
    """Return whether a codec keeps every value approximately, so that it can encode a model and not only a change."""
    return getattr(codec, "encodes_models", False) is True


def require_model_codec(codec: Codec | None, option: str, problem: str) -> Codec | None:
    """Return an option's codec; raise `ConfigError`, with its name before `problem`, if it cannot encode models."""
    if codec is not None and not encodes_models(codec):
        hint = "Use a codec that encodes whole models: half, bf16, quantize or lossless"
        raise ConfigError(option, f"{type(codec).__name__} {problem}", hint=hint)
    return codec


def encode_model(codec: Codec, params: Tensors, rng: np.random.Generator) -> EncodedModel:
    """Return a model as a message, by a codec for which `encodes_models` holds."""
    encoded, _ = codec.encode(params.only("trained"), None, rng)
    return EncodedModel(encoded, params.only("statistics", "counter", "frozen"), params.spec)


def decode_model(codec: Codec, sent: EncodedModel) -> Tensors:
    """Return the model that `encode_model` encoded; raise `MalformedUpdate`."""
    zeros = _zeros(sent.spec)
    return zeros.replace(decode_update(codec, sent.encoded, zeros.only("trained"))).replace(sent.others)


def _zeros(spec: tuple[TensorSpec, ...]) -> Tensors:
    plan = plan_of(spec)
    return plan.assemble(np.zeros(plan.size, plan.dtype))
