"""Updates, gradients and models as they are sent through a codec.

A codec sees only the trained parameters. Running statistics and counters are sent beside them, exactly.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, cast

import msgspec
import numpy as np
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.host import merging
from rolecall.core.errors import ConfigError, WrongType
from rolecall.core.notices import warn_once
from rolecall.core.tensor_buffers import Part, TensorSpec
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Update
from rolecall.learn.codecs import Codec, Encoded, MalformedUpdate, Uncompressed, decode_update
from rolecall.learn.codecs.base import encode_update
from rolecall.learn.codecs.vectors import join_tensors, plan_of
from rolecall.learn.model import NO_TENSORS

EXACT: Final = ("statistics", "counter", "frozen")
"""The parts of a model that no codec sees."""


class CodecRole(rc.Role):
    """Base of the roles at either end of a link between a server and its clients, with the codec of each direction."""

    upload_codec: Codec | None = rc.element(optional=True)
    download_codec: Codec | None = rc.element(optional=True)

    @property
    def _upload(self) -> Codec:
        return self.upload_codec or Uncompressed()

    @property
    def _download(self) -> Codec:
        return self.download_codec or Uncompressed()

    def _is_compressing(self) -> bool:
        return self.upload_codec is not None or self.download_codec is not None

    async def _encode_download(self, params: Tensors, version: int) -> EncodedModel:
        return await merging(self, params, encode_model, self._download, params, self.rng("download", version))


def encode_trained(
    codec: Codec, values: Tensors, start: Tensors | None, state: Tensors | None, rng: np.random.Generator
) -> tuple[Encoded, Tensors | None]:
    """Return the trained tensors encoded, as their difference from `start` if it is given, and the codec's state."""
    trained = values.only("trained")
    change = trained if start is None else trained - start.only("trained")
    return encode_update(codec, change, state, rng)


def decode_trained(
    codec: Codec, encoded: Encoded, like: Tensors, start: Tensors | None, exact: Tensors, parts: Iterable[Part] = EXACT
) -> Tensors:
    """Return `like` with the tensors of `encode_trained`, and with `exact` as its `parts`; raise `MalformedUpdate`."""
    try:
        exact.require_spec(like.only(*parts).spec, "its buffers")
    except WrongType as error:
        raise MalformedUpdate(str(error)) from None
    trained = decode_update(codec, encoded, like.only("trained"))
    if start is not None:
        trained = start.only("trained") + trained
    return trained if len(trained) == len(like) else join_tensors([like, trained, exact], like.spec)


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
        encoded, state = encode_trained(codec, result.values.of_spec(start.spec, "the gradient"), None, state, rng)
        return EncodedResult(encoded, gradient=structs.replace(result, values=NO_TENSORS)), state
    params = result.params.of_spec(start.spec, "the trained model")
    encoded, state = encode_trained(codec, params, start, state, rng)
    return EncodedResult(encoded, structs.replace(result, params=params.only("statistics", "counter"))), state


def decode_result(codec: Codec, sent: EncodedResult, params: Tensors) -> Update | Gradient:
    """Return the gradient, or the update with its change added to `params`; raise `MalformedUpdate`."""
    message = cast(object, sent)  # between roles of one process nothing else checks the types
    if not isinstance(message, EncodedResult):
        raise MalformedUpdate(f"it is of type {type(message).__name__}, expected EncodedResult")
    if isinstance(sent.gradient, Gradient):
        like = params if params.only("trained") is params else _zeros(params.spec)
        return structs.replace(sent.gradient, values=decode_trained(codec, sent.encoded, like, None, NO_TENSORS, ()))
    if not isinstance(sent.update, Update):
        raise MalformedUpdate("it holds neither an update nor a gradient")
    model = decode_trained(codec, sent.encoded, params, params, sent.update.params, ("statistics", "counter"))
    return structs.replace(sent.update, params=model)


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
    encoded, state = encode_trained(codec, params, None, None, rng)
    if state is not None:
        warn_once(f"{type(codec).__name__} returns a state, but gets None whenever it encodes a whole model here.")
    return EncodedModel(encoded, params.only(*EXACT), params.spec)


def decode_model(codec: Codec, sent: EncodedModel) -> Tensors:
    """Return the model that `encode_model` encoded; raise `MalformedUpdate`."""
    return decode_trained(codec, sent.encoded, _zeros(sent.spec), None, sent.others)


def _zeros(spec: tuple[TensorSpec, ...]) -> Tensors:
    plan = plan_of(spec)
    return plan.assemble(np.zeros(plan.size, plan.dtype))
