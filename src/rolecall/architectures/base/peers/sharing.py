"""How peers encode, decode and merge models, and the option `sharing`; see `rolecall.learn.sharing`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, TypeAlias, cast

import rolecall as rc
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.peer import Peer
from rolecall.architectures.base.tolerance import Tolerant
from rolecall.architectures.base.transforming import has_transforms, require_transformed, transform_change
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable
from rolecall.core.tensors import Tensors
from rolecall.learn import Transform
from rolecall.learn.codecs import Codec, Encoded, MalformedUpdate
from rolecall.learn.merging import InvalidUpdate
from rolecall.learn.sharing import Full, Sharing, SharingState, check_sharing, decode_shared, make_sharing

AnySharing: TypeAlias = Sharing | Codec | str | None
Merge: TypeAlias = Callable[[Mapping[rc.RoleId, Any]], Tensors]


class SharingSettings(Configurable):
    """The keywords that become a worker's element `sharing_method`."""

    sharing: AnySharing = rc.option(
        None, 'what nodes send instead of whole models, such as `"jwins"` or a codec; see `rolecall.learn.sharing`'
    )
    upload: AnySharing = rc.option(None, "another name for `sharing`")


class Sharer:
    """Runs a sharing method for a role, whose state has the fields `sharing_state` and `sharing_name`."""

    def __init__(self, role: Tolerant, method: Sharing) -> None:
        self.role: Any = role
        self.method = method
        self.pending: SharingState | None = None  # becomes the role's state at the merge, so that a round counts whole

    async def start(self, params: Tensors) -> None:
        """Start the method's state from a model, unless the role has been resumed with the state of this method."""
        state, name = self.role.state, _describe(self.method)
        if state.sharing_state is None or state.sharing_name != name:
            state.sharing_state = await merging(self.role, params, self.method.start, params)
            state.sharing_name = name

    async def encode(self, params: Tensors, step: int) -> Encoded:
        """Return the message for a model, in the exchange number `step` (counted from 0)."""
        state, rng = self.role.state.sharing_state, self.role.rng("sharing", step)
        encoded, self.pending = await merging(self.role, params, self.method.share, params, state, step, rng)
        return encoded

    async def decode(self, messages: Mapping[rc.RoleId, Any], like: Tensors, round: int) -> dict[rc.RoleId, Any]:
        """Return the decoded messages of a round (counted from 1); report the senders of malformed ones."""
        decoded: dict[rc.RoleId, Any] = {}
        for who, encoded in messages.items():
            try:
                decoded[who] = await merging(self.role, like, decode_shared, self.method, encoded, like)
            except MalformedUpdate as error:
                self.role.leave_out({who: InvalidUpdate(who, str(error))}, round)
        return decoded

    def merge(self, params: Tensors, weights: Sequence[float], decoded: Mapping[rc.RoleId, Any]) -> Tensors:
        """Return the encoded model merged with decoded messages. It may run in a thread; `commit` follows it."""
        if self.pending is None:
            raise rc.errors.LifecycleError(f"{self.role.id} merges before it has shared. Call `encode_model` first.")
        received = {str(who): message for who, message in decoded.items()}
        merged, self.pending = self.method.merge(
            params, received, dict(zip(received, weights, strict=True)), self.pending
        )
        return merged

    def commit(self) -> None:
        """Store the method's state after a merge in the role's."""
        self.role.state.sharing_state, self.pending = self.pending, None


class SharingPeer(Peer):
    """A peer that encodes, decodes and merges models by the element `sharing_method`, if it has one.

    The method's state is part of the role's. It is reset when a run is resumed with another method.
    """

    sharing_method: Sharing | None = rc.element(optional=True)
    uses_sharing = True
    _has_merged = False

    async def setup(self) -> None:
        await super().setup()
        self.check_sharing_method()

    async def main(self) -> None:
        if self.has_sharing_method:
            await self._start_sharing()
        await super().main()

    @property
    def has_sharing_method(self) -> bool:
        """Whether the peer uses a sharing method instead of sending its full model."""
        return self.sharing_method is not None

    def check_sharing_method(self) -> None:
        """Raise `ConfigError` if the method does not suit this peer, which by default provides no guarantees."""
        self.require_sharing(static_graph=False, lockstep=False, reliable=False)

    def require_sharing(self, *, static_graph: bool, lockstep: bool, reliable: bool) -> None:
        """Raise `ConfigError` if the method needs more guarantees; see `rolecall.learn.sharing.SharingNeeds`."""
        guarantees = {"static_graph": static_graph, "lockstep": lockstep, "reliable": reliable}
        check_method(self.sharing_method, "sharing", has_transforms(self, "on_server"), **guarantees)

    async def encode_model(self, params: Tensors, round: int) -> Encoded | None:
        """Encode a model for a round (counted from 0); return None if the full model is sent."""
        if not self.has_sharing_method:
            return None
        if self.state.sharing_state is None:
            await self._start_sharing()
        return await self._sharer.encode(params, round)

    async def decode_models(
        self, messages: Mapping[rc.RoleId, object], like: Tensors, round: int
    ) -> dict[rc.RoleId, Any]:
        """Decode the field `encoded` of each message of a round; exclude the senders of malformed messages."""
        encoded = {who: getattr(message, "encoded", None) for who, message in messages.items()}
        return await self._sharer.decode(encoded, like, round + 1)

    async def _read_models(self, messages: Mapping[rc.RoleId, Any], like: Tensors, round: int) -> dict[rc.RoleId, Any]:
        """Return the valid models in the messages of a round, or what the sharing method decodes from them."""
        if self.has_sharing_method:
            return await self.decode_models(messages, like, round)
        models = {who: message.params for who, message in messages.items()}
        return {who: models[who] for who in await self.averageable(models, like, round + 1)}

    async def merge_decoded(
        self, params: Tensors, decoded: Mapping[rc.RoleId, Any], weights: Sequence[float]
    ) -> Tensors:
        """Merge the model given to `encode_model` with decoded messages; its own weight is 1 minus their `weights`."""
        merged = await self._merge_received(params, decoded, partial(self._sharer.merge, params, weights))
        self._sharer.commit()
        return merged

    async def _merge_received(self, params: Tensors, received: Mapping[rc.RoleId, Any], merge: Merge) -> Tensors:
        self._has_merged = True
        return await merge_transformed(self, params, received, merge, self.state.round)

    def _require_merged(self) -> None:
        """Raise `ConfigError` if an override has merged models without the transforms."""
        if not self._has_merged:
            require_transformed(self, "on_server", "on_result")

    @cached_property
    def _sharer(self) -> Sharer:
        return Sharer(self, cast(Sharing, self.sharing_method))

    async def _start_sharing(self) -> None:
        self.check_sharing_method()  # a subclass may have replaced `setup`
        await self._sharer.start(self.params)


async def merge_transformed(
    role: rc.Role, own: Tensors, received: Mapping[rc.RoleId, Any], merge: Merge, round: int, step: int | None = None
) -> Tensors:
    """Return `merge(received)` for a round (counted from 0), with transforms of the differences from `own`.

    `on_server` gets that of each received model, and `on_result` that of the merged one. Peers do not send their
    numbers of samples, so each counts as one.
    """
    known: dict[str, Any] = {"round": round + 1, "samples": 1, "step": step}
    if has_transforms(role, "on_server"):
        received = dict(received)
        for who, model in received.items():
            start = own.select({name: name for name in model})  # a sharing method omits frozen tensors
            received[who] = await transform_change(role, "on_server", model, start, client=who, **known)
    return await transform_change(role, "on_result", await merging(role, own, merge, received), own, **known)


def check_method(method: Sharing | None, where: str, has_on_server: bool, **guarantees: bool) -> None:
    """Raise `ConfigError` if a method needs more than these guarantees, or does not suit the transforms."""
    if method is not None:
        check_sharing(method, where, **dict.fromkeys(("static_graph", "lockstep", "reliable"), False) | guarantees)
    if has_on_server:
        require_whole_models(method, "transforms", "`on_server`")


def require_whole_models(method: Sharing | None, word: str, who: str) -> None:
    """Raise `ConfigError` for the keyword `word` if the messages of a method do not decode to models."""
    if method is not None and not isinstance(method, Full):
        problem = f"{who} needs each neighbour's model, and {type(method).__name__} sends only parts or differences"
        raise ConfigError(word, problem, hint=f'Share whole models, as "half" does, or remove {word}=')


def make_optional_sharing(given: AnySharing, upload: AnySharing = None) -> Sharing | None:
    """Return the element `sharing_method` for the option `sharing` or `upload`, or None if full models are sent."""
    if given is not None and upload is not None:
        raise ConfigError("upload", "it is another name for `sharing`, which is given too", hint="Give one of them")
    method = make_sharing(upload if given is None else given)
    return None if type(method) is Full and method.codec is None else method


def _describe(value: object, depth: int = 3) -> str:
    """Return the class and the public settings of a method, as text that is the same in every process."""
    if value is None or isinstance(value, str | int | float):
        return repr(value)
    settings: dict[str, object] = getattr(value, "__dict__", {}) if depth else {}
    parts = [f"{name}={_describe(part, depth - 1)}" for name, part in settings.items() if not name.startswith("_")]
    return f"{type(value).__name__}({', '.join(sorted(parts))})"


def read_sharing(build: Build) -> Sharing | None:
    """Return the method of a call; None if full models are sent, or if the application has yet to expand its name."""
    given = build["sharing"], build.get("upload")
    return None if any(isinstance(each, str) and "$" in each for each in given) else make_optional_sharing(*given)


def has_on_server(build: Build) -> bool:
    """Return whether a call has a transform of the models that a node receives."""
    given: Any = build["transforms"]
    transforms = cast("Sequence[object]", given if isinstance(given, list | tuple) else [given])
    return any(isinstance(each, Transform) and "on_server" in each.list_stages() for each in transforms)


def sharing_elements(build: Build, **guarantees: bool) -> dict[str, rc.ElementSpec]:
    """Return the element for `sharing` or `upload`; raise `ConfigError` if the method needs more guarantees."""
    check_method(read_sharing(build), build.name, has_on_server(build), **guarantees)
    given = build.refer(*(name for name in ("sharing", "upload") if name in build.defaults))
    options = {"given": given.pop("sharing"), **given}
    return {"sharing_method": rc.ElementSpec(factory=make_optional_sharing, options=options)}
