"""Peers that send what a method of `rolecall.learn.sharing` makes of their models, and the option `sharing`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias, cast

import rolecall as rc
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.peer import Peer
from rolecall.core.errors import ConfigError
from rolecall.core.options import Configurable
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs import Codec, Encoded, MalformedUpdate
from rolecall.learn.merging import InvalidUpdate
from rolecall.learn.sharing import Full, Sharing, SharingState, check_sharing, decode_shared, make_sharing

AnySharing: TypeAlias = Sharing | Codec | str | None


class SharingSettings(Configurable):
    """The keywords that become a worker's element `sharing_method`."""

    sharing: AnySharing = rc.option(
        None, 'what nodes send instead of whole models, such as `"jwins"` or a codec; see `rolecall.learn.sharing`'
    )
    upload: AnySharing = rc.option(None, "another name for `sharing`")


class SharingPeer(Peer):
    """A peer that encodes, decodes and merges models by the element `sharing_method`, if it has one.

    The method's state is part of the role's. It is reset when a run is resumed with another method.
    """

    sharing_method: Sharing | None = rc.element(optional=True)
    uses_sharing = True
    _after_sharing: SharingState | None = None  # becomes the role's state at the merge, so that a round counts whole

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
        if self.sharing_method is not None:
            check_sharing(self._method, "sharing", static_graph=static_graph, lockstep=lockstep, reliable=reliable)

    async def encode_model(self, params: Tensors, round: int) -> Encoded | None:
        """Encode a model for a round (counted from 0); return None if the full model is sent."""
        if not self.has_sharing_method:
            return None
        state = await self._start_sharing() if self.state.sharing_state is None else self.state.sharing_state
        rng = self.rng("sharing", round)
        encoded, self._after_sharing = await merging(self, params, self._method.share, params, state, round, rng)
        return encoded

    async def decode_models(
        self, messages: Mapping[rc.RoleId, object], like: Tensors, round: int
    ) -> dict[rc.RoleId, Any]:
        """Decode the field `encoded` of each message of a round; exclude the senders of malformed messages."""
        decoded: dict[rc.RoleId, Any] = {}
        for who, message in messages.items():
            encoded: Any = getattr(message, "encoded", None)
            try:
                decoded[who] = await merging(self, like, decode_shared, self._method, encoded, like)
            except MalformedUpdate as error:
                self.leave_out({who: InvalidUpdate(who, str(error))}, round + 1)
        return decoded

    async def merge_decoded(
        self, params: Tensors, decoded: Mapping[rc.RoleId, Any], weights: Sequence[float]
    ) -> Tensors:
        """Merge the model given to `encode_model` with decoded messages; its own weight is 1 minus their `weights`."""
        state = self._after_sharing
        if state is None:
            raise rc.errors.LifecycleError(f"{self.id} merges before it has shared. Call `encode_model` first.")
        self._after_sharing = None
        received = {str(who): message for who, message in decoded.items()}
        weight_of = dict(zip(received, weights, strict=True))
        merged, state = await merging(self, params, self._method.merge, params, received, weight_of, state)
        self.state.sharing_state = state
        return merged

    @property
    def _method(self) -> Sharing:
        return cast(Sharing, self.sharing_method)

    async def _start_sharing(self) -> SharingState:
        self.check_sharing_method()  # a subclass may have replaced `setup`
        name = _describe(self._method)
        if self.state.sharing_state is None or self.state.sharing_name != name:
            self.state.sharing_state = await merging(self, self.params, self._method.start, self.params)
            self.state.sharing_name = name
        return self.state.sharing_state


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


def refer_to_sharing(
    sharing: AnySharing,
    parameters: BuilderParameters,
    *,
    static_graph: bool = False,
    lockstep: bool = False,
    reliable: bool = False,
) -> dict[str, rc.ElementSpec]:
    """Return the worker's elements for the option `sharing`; raise `ConfigError` if the method needs more than this."""
    if not (isinstance(sharing, str) and "$" in sharing):
        method = make_sharing(sharing)
        check_sharing(method, parameters.builder, static_graph=static_graph, lockstep=lockstep, reliable=reliable)
    given = parameters.refer(sharing=sharing)["sharing"]
    return {"sharing_method": rc.ElementSpec(factory=make_optional_sharing, options={"given": given})}


def read_sharing(build: Build) -> Sharing | None:
    """Return the method of a call; None if full models are sent, or if the application has yet to expand its name."""
    given = build["sharing"], build.get("upload")
    return None if any(isinstance(each, str) and "$" in each for each in given) else make_optional_sharing(*given)


def sharing_elements(
    build: Build, *, static_graph: bool = False, lockstep: bool = False, reliable: bool = False
) -> dict[str, rc.ElementSpec]:
    """Return the element for `sharing` or `upload`; raise `ConfigError` if the method needs more guarantees."""
    if (method := read_sharing(build)) is not None:
        check_sharing(method, build.name, static_graph=static_graph, lockstep=lockstep, reliable=reliable)
    given = build.refer(*(name for name in ("sharing", "upload") if name in build.defaults))
    options = {"given": given.pop("sharing"), **given}
    return {"sharing_method": rc.ElementSpec(factory=make_optional_sharing, options=options)}
