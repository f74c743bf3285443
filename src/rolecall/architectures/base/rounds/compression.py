"""Extensions that compress what a server and its clients send each other: the options `upload` and `download`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar, cast

import msgspec
from msgspec import structs

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building.architecture import extend_role
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.encoding import (
    CodecRole,
    EncodedModel,
    EncodedResult,
    decode_model,
    decode_result,
    encode_result,
    encode_trained,
    encodes_models,
    require_model_codec,
)
from rolecall.architectures.base.host import merging, require_callable, warn_of_lost_state
from rolecall.architectures.base.tolerance import Sent, Tolerant, regroup
from rolecall.architectures.base.training.releasing import ReleasingClient
from rolecall.architectures.base.training.trainers import Worker
from rolecall.core.channels import Unbound
from rolecall.core.endpoints import GroupCall
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable
from rolecall.core.role import OptionalState
from rolecall.core.tensors import Tensors
from rolecall.learn import Gradient, PlanStep, Update
from rolecall.learn.codecs import Codec, Encoded, MalformedUpdate, decode_update, make_codec
from rolecall.learn.model import NO_TENSORS

AnyCodec: TypeAlias = Codec | str
T = TypeVar("T")
_MOST_CHANGES = 1_000


class Download(msgspec.Struct, frozen=True, omit_defaults=True):
    """A model on its way to a client: whole, encoded, or as the encoded changes that lead to its `version`.

    With changes, `params` are only the running statistics and counters. Without a version the client keeps nothing.
    """

    params: Tensors = NO_TENSORS
    model: EncodedModel | None = None
    changes: list[Encoded] | None = None
    version: int | None = None


class UplinkState(msgspec.Struct):
    """The state of a client's upload codec, and its copy of the server's model; `params` says that it is no model."""

    params: None = None
    codec: Tensors | None = None
    copy: Tensors | None = None
    version: int = 0


class DownlinkState(msgspec.Struct):
    """The model that clients hold, the latest changes that led to it, and the version that each client has."""

    params: None = None
    codec: Tensors | None = None
    published: Tensors | None = None
    version: int = 0
    changes: list[Encoded] = []
    versions: dict[rc.RoleId, int] = {}


class CompressingClient(Worker, ReleasingClient, CodecRole):
    """Extends a worker: decodes the model that it receives, and encodes the change or gradient that it returns."""

    uplink = OptionalState(UplinkState)
    _decoded_calls = 0

    @rc.task
    async def work_compressed(
        self, work: str, download: Download, round: int, extra: list[Tensors], step: PlanStep | None = None
    ) -> EncodedResult:
        """Run the channel `work` on the decoded model, and return its result encoded."""
        require_callable(self, work)
        params = await self.compute(self._decode_download, download, cost=0)
        if download.version is not None:
            self.uplink.copy, self.uplink.version = params, download.version
        self._decoded_calls += 1
        try:
            result: Any = await getattr(self, work)(params, round, *([step] if step else extra))
            if not isinstance(result, Update | Gradient):
                raise rc.Refused(f"{self.id}: with codecs, {work!r} must return an Update or a Gradient.")
            result = await self._release(cast(Any, result), params, round)
        finally:
            self._decoded_calls -= 1
        state, rng = self.uplink.codec, self.rng("upload", round)
        sent, self.uplink.codec = await merging(self, params, encode_result, self._upload, result, params, state, rng)
        warn_of_lost_state(self, self.uplink.codec)
        return sent

    def _decode_download(self, download: Download) -> Tensors:
        if download.model is not None:
            return decode_model(self._download, download.model)
        if download.changes is None or download.version is None:
            return download.params
        missing = download.version - self.uplink.version
        if self.uplink.copy is None or not 0 <= missing <= len(download.changes):
            raise rc.Refused(f"{self.id} lacks the model that the changes apply to. It gets a whole model next time.")
        trained = self.uplink.copy.only("trained")
        for change in download.changes[len(download.changes) - missing :]:
            trained = trained + decode_update(self._download, change, trained)
        return self.uplink.copy.replace(trained).replace(download.params)

    @contextmanager
    def busy(self) -> Generator[None]:
        """Refuse work that bypasses the codecs, which would otherwise have no effect."""
        if self._is_compressing() and not self._decoded_calls and not isinstance(self, CompressingRelay):
            problem = "its coordinator calls it directly, so upload= and download= would have no effect"
            raise ConfigError(str(self.id), problem, hint="Call the clients with `call_round`, or remove the codecs")
        with super().busy():
            yield


class CompressingServer(Tolerant, CodecRole):
    """Extends a role that calls workers: encodes the model, and decodes their results before they are validated.

    If the download codec can encode a whole model, the encoded model is sent, and the workers' changes are added to the
    exact one. Any other codec encodes the model's change since the last round, and the round starts from the model that
    the clients decode. A client receives the changes that it has missed, or the whole model if that is smaller.
    """

    compressing_clients: rc.Group[CompressingClient] = rc.many("trainers")
    downlink = OptionalState(DownlinkState)
    _published: Tensors | None = None
    _encoded_model: EncodedModel | None = None

    @compressing_clients.on_leave
    async def _forget_version(self, who: rc.RoleId) -> None:
        """Send the whole model to a client that returns, since it may have an older copy or none."""
        self.downlink.versions.pop(who, None)

    async def prepare_download(self, params: Tensors, round: int) -> Tensors:
        codec = self.download_codec
        if codec is None or encodes_models(codec):
            self.downlink = DownlinkState()  # a model that was published before a resume is outdated from now on
            if codec is not None:
                self._encoded_model = await self._encode_download(params, round)
        else:
            self.downlink = await merging(self, params, self._advance, codec, params, round)
            params = self.downlink.published or params
        self._published = params
        return await super().prepare_download(params, round)

    def _advance(self, codec: Codec, params: Tensors, round: int) -> DownlinkState:
        state = self.downlink
        if state.published is None:
            return DownlinkState(published=params)
        before = state.published.only("trained")
        change, kept = encode_trained(codec, params, before, state.codec, self.rng("download", round))
        earlier = [] if self._published is None else state.changes  # a resume may have changed their codec
        changes = [*earlier, change][-_MOST_CHANGES:]
        while changes and sum(each.nbytes for each in changes) >= before.nbytes:
            del changes[0]
        published = params.replace(before + decode_update(codec, change, before))
        return structs.replace(state, codec=kept, published=published, version=state.version + 1, changes=changes)

    def call_round(
        self,
        members: rc.Group[Any],
        channel: Unbound[Any, ..., Sent],
        params: Tensors,
        round: int,
        extra: Mapping[rc.RoleId, Tensors | PlanStep] | None = None,
    ) -> GroupCall[Sent]:
        if not self._is_compressing():
            return super().call_round(members, channel, params, round, extra)
        if self.download_codec is not None and params is not self._published:
            problem = "it sends a model that `prepare_download` did not return, so download= would have no effect"
            hint = "Pass the model through it. An override of it runs after the codec, so change the model in `round`"
            raise ConfigError(str(self.id), problem, hint=hint)
        self._warn_of_own_limits(members)
        work, buffers = channel.name, params.only("statistics", "counter")

        version = self.downlink.version

        def bind(who: rc.RoleId) -> Any:
            download = self._plan_download(who, params, buffers)
            own = None if extra is None else extra[who]
            if isinstance(own, PlanStep):  # a message cannot hold a union of it and tensors
                return CompressingClient.work_compressed.bind(work, download, round, [], own)
            return CompressingClient.work_compressed.bind(work, download, round, [] if own is None else [own])

        async def decode(who: rc.RoleId, sent: EncodedResult) -> Sent:
            if self.downlink.published is not None:
                self.downlink.versions[who] = version
            return cast(Sent, await merging(self, params, decode_result, self._upload, sent, params))

        return _DecodedCall(self.patient(regroup(self.compressing_clients, members)).call_each(bind), decode)

    def _plan_download(self, who: rc.RoleId, params: Tensors, buffers: Tensors) -> Download:
        state = self.downlink
        if self.download_codec is None:
            return Download(params)
        if encodes_models(self.download_codec):
            return Download(model=self._encoded_model)
        held = state.versions.pop(who, None)  # known again only when the client has answered
        if held is None or state.version - held > len(state.changes):
            return Download(params, version=state.version)
        missed = state.changes[len(state.changes) - (state.version - held) :]
        return Download(buffers, changes=missed, version=state.version)


class CompressingRelay(CompressingClient, CompressingServer):
    """Extends an inner node of a tree, which is a client of its parent and the server of its children."""

    compressing_clients: rc.Group[CompressingClient] = rc.many("children")


class _DecodedCall(GroupCall[Sent]):
    """A call of a group whose answers are decoded; a member whose answer is malformed has failed."""

    def __init__(
        self, call: GroupCall[EncodedResult], decode: Callable[[rc.RoleId, EncodedResult], Awaitable[Sent]]
    ) -> None:
        self._call = call
        self._decode: Callable[[rc.RoleId, EncodedResult], Awaitable[Sent]] = decode

    def __await__(self) -> Generator[Any, Any, rc.Replies[Sent]]:
        async def keep(who: rc.RoleId, sent: Sent) -> Sent:
            return sent

        return self.fold(keep).__await__()

    async def as_completed(self) -> AsyncIterator[tuple[rc.RoleId, Sent]]:
        async for who, sent in self._call.as_completed():
            yield who, await self._decode(who, sent)

    async def fold(self, function: Callable[[rc.RoleId, Sent], Awaitable[T]]) -> rc.Replies[T]:
        results: dict[rc.RoleId, T] = {}
        malformed: dict[rc.RoleId, Exception] = {}

        async def receive(who: rc.RoleId, sent: EncodedResult) -> None:
            try:
                decoded = await self._decode(who, sent)
            except MalformedUpdate as error:
                malformed[who] = error
            else:
                results[who] = await function(who, decoded)

        replies = await self._call.fold(receive)
        return rc.Replies[T](results, {**replies.failures, **malformed}, {})


class Codecs(Configurable):
    """The keywords that compress messages; see `rolecall.learn.codecs`."""

    upload: AnyCodec | None = rc.option(None, 'the codec for what clients send, such as `"ef(topk(0.1))"`')
    download: AnyCodec | None = rc.option(None, 'the codec for the model that clients receive, such as `"half"`')


def with_codecs(
    app: rc.App,
    upload: AnyCodec | None,
    download: AnyCodec | None,
    *,
    extensions: Mapping[str, type[rc.Role] | None] | None = None,
) -> rc.App:
    """Return an application that compresses its messages. If either codec is given, both become parameters.

    `extensions` maps prefixes of role names to the extension that those roles get, or to None for the roles of a
    parameter server, which need none. By default, `coordinator` is the server and `trainer` the client.
    """
    if upload is None and download is None:
        return app
    make_codec(upload)  # fail before the run
    kinds = extensions or {"coordinator": CompressingServer, "trainer": CompressingClient}
    lacks_common_model = any(kind is None or issubclass(kind, CompressingRelay) for kind in kinds.values())
    make_download = make_model_codec if lacks_common_model else make_codec
    make_download(download)
    parameters = BuilderParameters(app.name)
    given = parameters.refer(upload=upload, download=download)
    elements = {
        "upload_codec": rc.ElementSpec(factory=make_codec, options={"given": given["upload"]}),
        "download_codec": rc.ElementSpec(factory=make_download, options={"given": given["download"]}),
    }

    def extend(name: str, spec: rc.RoleSpec) -> rc.RoleSpec:
        added = [kind for prefix, kind in kinds.items() if name.startswith(prefix)]
        return extend_role(spec, *filter(None, added), **elements) if added else spec

    roles = {key: {name: extend(name, spec) for name, spec in specs.items()} for key, specs in app.roles.items()}
    return with_fields(app, roles=roles, parameters={**app.parameters, **parameters.values})


def make_model_codec(given: AnyCodec | None = None) -> Codec | None:
    """Like `make_codec`, for downloads of whole models; raise `ConfigError` for a codec that encodes only changes."""
    problem = "encodes changes, and here the workers hold no common model to add them to"
    return require_model_codec(make_codec(given), "download", problem)
