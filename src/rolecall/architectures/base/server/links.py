"""Models and pushes on their way between a parameter server and its workers: codecs, and validation."""

from __future__ import annotations

import msgspec
from msgspec import structs

import rolecall as rc
from rolecall.architectures.base.encoding import CodecRole, EncodedModel, decode_model, decode_trained
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, Update
from rolecall.learn.codecs import Encoded, Lossless, MalformedUpdate, Uncompressed
from rolecall.learn.merging import InvalidUpdate, update_fault
from rolecall.learn.model import NO_TENSORS


class PulledModel(msgspec.Struct, frozen=True, omit_defaults=True):
    """A model as it is sent to a worker: exact, or encoded."""

    params: Tensors = NO_TENSORS
    encoded: EncodedModel | None = None


class Push(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a job. Subclasses can add fields, and keep their type when they are sent.

    Attributes:
        values: a gradient, a model or the change of one, with the model's names and shapes; empty to send no tensors.
        buffers: with a gradient or a change, the running statistics after training, as absolute values.
        samples: the sample count, as in `Update`: the dataset size after training, the batch size with a gradient.
        loss, metrics: the means over the samples.
        seconds: how long the job took on the worker. The worker sets this and the following fields.
        version: the version of the model that the worker pulled last.
        encoded: with codecs, the trained tensors of `values`, until the server has decoded them.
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


class ServerLink(CodecRole):
    """Base of the roles at either end of the link between a parameter server and a worker."""

    _offered: tuple[int, Tensors, PulledModel] | None = None

    @property
    def _encodes_model_pushes(self) -> bool:
        """Whether a model is pushed as its change, which also keeps a download's rounding out of the server's model."""
        return self.upload_codec is not None or not isinstance(self._download, Lossless | Uncompressed)

    async def _offer(self, params: Tensors, version: int) -> PulledModel:
        """Return a version of the model as it is sent; it is encoded once for all workers."""
        if self.download_codec is None:
            return PulledModel(params)
        if self._offered is None or self._offered[0] != version or self._offered[1] is not params:
            self._offered = version, params, PulledModel(encoded=await self._encode_download(params, version))
        return self._offered[2]

    async def _accept_model(self, pulled: PulledModel) -> Tensors:
        if pulled.encoded is None:
            return pulled.params
        return await self.compute(decode_model, self._download, pulled.encoded, cost=0)

    def _accept_push(self, worker: rc.RoleId, push: object, like: Tensors, pulled: Tensors | None = None) -> Push:
        """Return a push decoded, and with the parts of the model, which a worker's own code may have lost.

        Raises:
            InvalidUpdate: it is malformed, of another model, or not finite.
        """
        if not isinstance(push, Push):
            raise InvalidUpdate(worker, f"it is of type {type(push).__name__}, not a Push")
        if push.is_relative and pulled is None:
            raise InvalidUpdate(worker, "it is the difference from a model that was not sent")
        if push.encoded is not None:
            start = pulled if push.is_relative else None
            try:
                values = decode_trained(self._upload, push.encoded, like, start, push.values)
            except MalformedUpdate as error:
                raise InvalidUpdate(worker, str(error)) from None
            push = structs.replace(push, values=values, encoded=None, is_relative=False)
        gradient = Gradient(push.values, push.samples, push.loss, push.buffers)
        measured = Update(NO_TENSORS, push.samples, push.loss, push.metrics)
        is_empty = type(push.values) is Tensors and not push.values
        if problem := update_fault(gradient, NO_TENSORS if is_empty else like) or update_fault(measured, NO_TENSORS):
            raise InvalidUpdate(worker, problem)
        values = push.values and push.values.of_spec(like.spec, "its tensors")
        buffers = push.buffers.of_spec(tuple(entry for entry in like.spec if entry.name in push.buffers), "its buffers")
        return structs.replace(push, values=values, buffers=buffers)
