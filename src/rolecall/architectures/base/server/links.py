"""Models and pushes on their way between a parameter server and its workers: codecs, and validation."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
import numpy as np
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.encoding import EncodedModel, decode_model, encode_model
from rolecall.architectures.base.host import merging
from rolecall.core.errors import WrongType
from rolecall.core.tensor_buffers import Spec, layout_of
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Update
from rolecall.learn.codecs import Codec, Encoded, MalformedUpdate, Uncompressed, decode_update
from rolecall.learn.merging import InvalidUpdate, update_fault
from rolecall.learn.model import NO_TENSORS

__all__ = ("Push",)


class PulledModel(msgspec.Struct, frozen=True, omit_defaults=True):
    """A model as it is sent to a worker: exact, or encoded."""

    params: Tensors = NO_TENSORS
    encoded: EncodedModel | None = None


class Push(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a job. Subclasses can add fields, and keep their type when they are sent.

    Attributes:
        values: a gradient, a model or the change of one, with the model's names and shapes; empty to send no tensors.
        buffers: with a gradient or a change, the running statistics after training, as absolute values.
        samples: the sample count, as in `Update`: the dataset size with epochs, otherwise the samples processed.
        loss, metrics: the means over the samples.
        seconds: how long the job took on the worker. The worker sets this and the following fields.
        version: the version of the model that the worker pulled last.
        encoded: with an upload codec, the trained tensors of `values`, until the server has decoded them.
        is_relative: whether `encoded` is the difference from the pulled model.
    """

    values: Tensors = NO_TENSORS
    buffers: Tensors = NO_TENSORS
    samples: int
    loss: float | None = None
    metrics: dict[str, float] = {}
    seconds: float = 0.0
    version: int = 0
    encoded: Encoded | None = None
    is_relative: bool = False


class ServerLink(rc.Role):
    """Base of the roles at either end of the link between a parameter server and a worker."""

    upload_codec: Codec | None = rc.element(optional=True)
    download_codec: Codec | None = rc.element(optional=True)
    _offered: tuple[int, PulledModel] | None = None

    async def _encode_model(self, params: Tensors, version: int) -> PulledModel:
        """Return a version of the model as it is sent; it is encoded once for all workers."""
        if self.download_codec is None:
            return PulledModel(params)
        if self._offered is None or self._offered[0] != version:
            rng = self.rng("download", version)
            encoded = await merging(self, params, encode_model, self.download_codec, params, rng)
            self._offered = version, PulledModel(encoded=encoded)
        return self._offered[1]

    async def _decode_model(self, pulled: PulledModel) -> Tensors:
        if pulled.encoded is None:
            return pulled.params
        return await self.compute(decode_model, self.download_codec or Uncompressed(), pulled.encoded, cost=0)

    def _accept_push(self, worker: rc.RoleId, push: object, like: Tensors, pulled: Tensors | None = None) -> Push:
        """Return a push decoded, and with the parts of the model, which a worker's own code may have lost.

        Raises:
            InvalidUpdate: it is malformed, of another model, or not finite.
        """
        if not isinstance(push, Push):
            raise InvalidUpdate(worker, f"it is of type {type(push).__name__}, not a Push")
        try:
            push = _decode_push(self.upload_codec or Uncompressed(), push, like, pulled)
        except (MalformedUpdate, WrongType) as error:
            raise InvalidUpdate(worker, str(error)) from None
        gradient = Gradient(push.values, push.samples, push.loss, push.buffers)
        measured = Update(NO_TENSORS, push.samples, push.loss, push.metrics)
        is_empty = type(push.values) is Tensors and not push.values
        if problem := update_fault(gradient, NO_TENSORS if is_empty else like) or update_fault(measured, NO_TENSORS):
            raise InvalidUpdate(worker, problem)
        values = push.values and push.values.of_spec(like.spec, "its tensors")
        buffers = push.buffers.of_spec(tuple(entry for entry in like.spec if entry.name in push.buffers), "its buffers")
        return structs.replace(push, values=values, buffers=buffers)


def encode_push(
    codec: Codec, push: Push, pulled: Tensors | None, state: Tensors | None, rng: np.random.Generator
) -> tuple[Push, Tensors | None]:
    """Return a push with its trained tensors encoded, as differences from `pulled` if given, and the codec's state."""
    trained = push.values.only("trained")
    encoded, state = codec.encode(trained if pulled is None else trained - pulled.only("trained"), state, rng)
    exact = push.values.only("statistics", "counter", "frozen")
    return structs.replace(push, values=exact, encoded=encoded, is_relative=pulled is not None), state


def _decode_push(codec: Codec, push: Push, like: Tensors, pulled: Tensors | None) -> Push:
    if push.encoded is None:
        return push
    push.values.require_spec(like.only("statistics", "counter", "frozen").spec, "its buffers")
    trained = decode_update(codec, push.encoded, like.only("trained"))
    if push.is_relative:
        if pulled is None:
            raise MalformedUpdate("it is the difference from a model that was not sent")
        trained = pulled.only("trained") + trained
    values = join_tensors([trained, push.values], like.spec) if push.values else trained
    return structs.replace(push, values=values, encoded=None, is_relative=False)


def join_tensors(parts: Iterable[Tensors], spec: Spec) -> Tensors:
    """Return the model that is made of these parts, with one copy."""
    layout = layout_of(spec)
    buffers = layout.filled({name: array for part in parts for name, array in part.items()})
    raw = (buffer.view(np.uint8).data for buffer in buffers)
    return Tensors.from_buffers(spec, list(zip(layout.sizes, raw, strict=True)))
