"""How peers encode, decode and merge models, and the option `sharing`; see `rolecall.learn.sharing`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, ClassVar, TypeAlias, cast

import msgspec

import rolecall as rc
from rolecall.architectures.base.building.architecture import Build
from rolecall.architectures.base.building.needs import check_combination
from rolecall.architectures.base.host import has_edges, merging
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.peers.peer import Peer
from rolecall.architectures.base.tolerance import Tolerant, has_own_hook, is_packaged_role
from rolecall.architectures.base.transforming import has_transforms, transform_change
from rolecall.core.declarations import name_without_extensions
from rolecall.core.errors import ConfigError
from rolecall.core.notices import warn_once
from rolecall.core.options import Configurable
from rolecall.core.role import OptionalState
from rolecall.core.scores import NO_PROGRESS
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs import Codec, Encoded, MalformedUpdate
from rolecall.learn.merging import InvalidUpdate
from rolecall.learn.privacy import make_secure
from rolecall.learn.sharing import Choco, Full, Sharing, SharingState, check_sharing, decode_shared, make_sharing
from rolecall.learn.sharing.full import add_own_rounding

AnySharing: TypeAlias = Sharing | Codec | str | None
Received: TypeAlias = Mapping[rc.RoleId, Any]
Merge: TypeAlias = Callable[[Received], Tensors]


class SharingSettings(Configurable):
    """The keywords that become a worker's element `sharing_method`."""

    sharing: AnySharing = rc.option(
        None, 'what nodes send instead of whole models, such as `"jwins"` or a codec; see `rolecall.learn.sharing`'
    )
    upload: AnySharing = rc.option(None, "another name for `sharing`")


class SharingRole(Tolerant):
    """Merges received models, with the transforms, and runs a sharing method if it has one.

    The role's state needs the fields `sharing_state` and `sharing_name`.
    """

    _sharing_element: ClassVar[str] = "sharing_method"
    _next_sharing_state: SharingState | None = None  # stored at the merge, so that a round counts whole
    _has_merged = False
    _has_mixed: bool | None = None
    """Whether any merge has had another peer's model; None before the first."""

    def _get_sharing(self) -> Sharing:
        return cast(Sharing, getattr(self, self._sharing_element))

    def _check_parts(self, **more: Any) -> None:
        """Raise `ConfigError` unless the role's sharing method, its transforms, its rule and `more` combine."""
        transforms = getattr(self, "update_transforms", None) if has_transforms(self, "on_server") else None
        rule = getattr(self, "neighbourhood_rule", None)
        check_combination(peer_rule=rule, transforms=transforms, sharing=self._get_sharing(), **more)

    async def _start_sharing(self, params: Tensors) -> None:
        """Start the method's state from a model, unless the role has been resumed with the state of this method."""
        method, state = self._get_sharing(), cast(Any, self).state
        if state.sharing_state is None or state.sharing_name != _describe(method):
            state.sharing_state = await merging(self, params, method.start, params)
            state.sharing_name = _describe(method)

    async def _encode_shared(self, params: Tensors, step: int) -> Encoded:
        """Return the message for a model, in the exchange number `step` (counted from 0)."""
        method, state = self._get_sharing(), cast(Any, self).state
        share = partial(method.share, params, state.sharing_state, step, self.rng("sharing", step))
        encoded, self._next_sharing_state = await merging(self, params, share)
        return encoded

    def _store_sharing_state(self, state: SharingState) -> None:
        cast(Any, self).state.sharing_state = state

    async def _decode_shared(self, messages: Received, like: Tensors, round: int) -> dict[rc.RoleId, Any]:
        """Return the decoded messages of a round (counted from 1); report the senders of malformed ones."""
        decoded: dict[rc.RoleId, Any] = {}
        for who, encoded in messages.items():
            try:
                decoded[who] = await merging(self, like, decode_shared, self._get_sharing(), encoded, like)
            except MalformedUpdate as error:
                self.leave_out({who: InvalidUpdate(who, str(error))}, round)
        return decoded

    def _merge_shared(self, params: Tensors, weights: Sequence[float], decoded: Received) -> Tensors:
        """Return the encoded model merged with decoded messages; call it through `_merge_received`."""
        if self._next_sharing_state is None:
            raise rc.errors.LifecycleError(f"{self.id} merges before it has shared. Call `encode_model` first.")
        received = {str(who): message for who, message in decoded.items()}
        merged, self._next_sharing_state = self._get_sharing().merge(
            params, received, dict(zip(received, weights, strict=True)), self._next_sharing_state
        )
        return merged

    async def _merge_received(
        self, own: Tensors, received: Received, merge: Merge, round: int, step: int | None = None
    ) -> Tensors:
        """Return `merge(received)` for a round (counted from 0), with transforms of the differences from `own`.

        `on_server` gets that of each received model, and `on_result` that of the merged one. Peers do not send their
        numbers of samples, so each counts as one.
        """
        self._has_merged = True
        known: dict[str, Any] = {"round": round + 1, "samples": 1, "step": step, "is_own": True}
        if has_transforms(self, "on_server"):
            if (state := self._next_sharing_state) and isinstance(self._get_sharing(), Full):
                received, self._next_sharing_state = await merging(self, own, add_own_rounding, received, state)
            received = dict(received)
            for who, model in received.items():
                start = own.select({name: name for name in model})  # a sharing method omits frozen tensors
                received[who] = await transform_change(self, "on_server", model, start, client=who, **known)
        merged = await transform_change(self, "on_result", await merging(self, own, merge, received), own, **known)
        self._has_mixed = self._has_mixed or bool(received)
        if self._next_sharing_state is not None:
            self._store_sharing_state(self._next_sharing_state)
            self._next_sharing_state = None
        return merged


class NamedSharingStates(msgspec.Struct):
    """The states of the sharing `method` for quantities other than the model; `params` says that this is no model."""

    params: None = None
    method: str = ""
    states: dict[str, SharingState] = {}


class SharingPeer(SharingRole, Peer):
    """A peer that encodes, decodes and merges models by the element `sharing_method`, if it has one.

    The method's state is part of the role's. It is reset when a run is resumed with another method.
    """

    sharing_method: Sharing | None = rc.element(optional=True)
    uses_sharing = True
    _has_other_averages: ClassVar[bool] = False
    _has_encoded = False
    named_sharing = OptionalState(NamedSharingStates)
    _shared_name: str | None = None
    """The `name` of the running `mix_with_neighbours`; the hooks between it and the sharing method take none."""
    _shared_in_round: tuple[str | None, ...] = ()

    async def setup(self) -> None:
        await super().setup()
        self.check_sharing_method()

    async def main(self) -> None:
        if getattr(self.state, "sharing_name", "") or self.state.round:
            await self._forget_other_method()
        if self.has_sharing_method:
            await self._start_sharing(self.params)
        if not self._counts_merges:
            first = self.state.round
            await super().main()
            is_unused = self.has_sharing_method and first == 0 < self.state.round and not self._has_encoded
            if is_unused and not is_packaged_role(self):
                warn_once(f"{self._class_name}: sharing= had no effect, since it has not called `encode_model`.")
            return
        if self.state.round == 0:
            self.state.is_unmixed = has_edges(self)
        await super().main()
        has_tried = self._has_mixed is not None or self.state.downloaded_round >= self.rounds > 0
        if self.state.is_unmixed and has_tried:
            self.log(**{NO_PROGRESS: "it has merged no other peer's model"})

    async def _forget_other_method(self) -> None:
        """Discard the state and the messages of the sharing method that the run had before it was resumed."""
        name = _describe(self.sharing_method) if self.has_sharing_method else ""
        if getattr(self.state, "sharing_name", "") != name:
            await self._drop_saved_messages()
            self.state.sharing_name, self.state.sharing_state = "", None

    async def _drop_saved_messages(self) -> None:
        """Discard the received messages that are waiting to be merged."""

    async def finish_round(self, params: Tensors) -> None:
        if self._has_mixed and self._counts_merges:
            self.state.is_unmixed = False
        await super().finish_round(params)

    async def adopt_model(self, found: CommonModel) -> None:
        await super().adopt_model(found)
        method, state = self.sharing_method, self.state
        if isinstance(method, Choco) and state.sharing_state is not None:
            reset = method._reset_estimate  # pyright: ignore[reportPrivateUsage]
            state.sharing_state = await merging(self, self.params, reset, self.params, state.sharing_state)

    @cached_property
    def _counts_merges(self) -> bool:
        """Whether every merge passes `_merge_received`; a class of the user's may have its own, and another state."""
        return not self._has_other_averages and is_packaged_role(self)

    @property
    def _class_name(self) -> str:
        return name_without_extensions(type(self))

    def _warn_of_empty_models(self, hook: str) -> None:
        if self.has_sharing_method and has_own_hook(type(self), hook):
            problem = f"with sharing=, `{hook}` gets messages whose `params` are empty"
            warn_once(f"{self._class_name}: {problem}. To change received models, use a transform.")

    @property
    def has_sharing_method(self) -> bool:
        """Whether the peer uses a sharing method instead of sending its full model."""
        return self.sharing_method is not None

    def check_sharing_method(self) -> None:
        """Raise `ConfigError` if the method does not suit this peer, which by default provides no guarantees."""
        self.require_sharing(static_graph=False, lockstep=False, reliable=False)

    def require_sharing(self, *, static_graph: bool, lockstep: bool, reliable: bool) -> None:
        """Raise `ConfigError` if the method needs more guarantees; see `rolecall.learn.sharing.SharingNeeds`."""
        check_method(self.sharing_method, "sharing", static_graph=static_graph, lockstep=lockstep, reliable=reliable)
        self._check_parts()

    async def encode_model(self, params: Tensors, round: int) -> Encoded | None:
        """Encode a model for a round (counted from 0); return None if the full model is sent."""
        if not self.has_sharing_method:
            return None
        if not self._has_encoded and self.state.sharing_name:  # a subclass may have replaced `main`
            await self._forget_other_method()
        if self.state.sharing_state is None:
            await self._start_sharing(self.params)
        self._has_encoded = True
        return await self._encode_shared(params, round)

    async def decode_models(
        self, messages: Mapping[rc.RoleId, object], like: Tensors, round: int
    ) -> dict[rc.RoleId, Any]:
        """Decode the field `encoded` of each message of a round; exclude the senders of malformed messages."""
        encoded = {who: getattr(message, "encoded", None) for who, message in messages.items()}
        return await self._decode_shared(encoded, like, round + 1)

    async def _read_models(self, messages: Received, like: Tensors, round: int) -> dict[rc.RoleId, Any]:
        """Return the valid models in the messages of a round, or what the sharing method decodes from them."""
        if self.has_sharing_method:
            return await self.decode_models(messages, like, round)
        models = {who: message.params for who, message in messages.items()}
        return {who: models[who] for who in await self.averageable(models, like, round + 1)}

    async def merge_decoded(self, params: Tensors, decoded: Received, weights: Sequence[float]) -> Tensors:
        """Merge the model given to `encode_model` with decoded messages; its own weight is 1 minus their `weights`."""
        merge = partial(self._merge_shared, params, weights)
        return await self._merge_received(params, decoded, merge, self.state.round)

    async def _merge_read_models(
        self, params: Tensors, models: Received, weights: Sequence[float], mean: Merge
    ) -> Tensors:
        """Merge what `_read_models` has returned: with the sharing method and `weights`, or else with `mean`."""
        if self.has_sharing_method:
            return await self.merge_decoded(params, models, weights)
        return await self._merge_received(params, models, mean, self.state.round)

    def _require_merged(self, rule: object = None) -> None:
        """Raise `ConfigError` if an override has merged models without the transforms, or without a rule."""
        if self._has_merged:
            return
        problem = f"an override in {self._class_name} bypasses"
        for stage in ("on_server", "on_result"):
            if has_transforms(self, stage):
                hint = "Call the overridden method with super(), or remove it"
                raise ConfigError("transforms", f"{problem} `{stage}`", hint=hint)
        if rule is not None:
            raise ConfigError("rule", f"{problem} `combine_models`", hint="Call it, or remove rule=")

    async def _start_sharing(self, params: Tensors) -> None:
        self.check_sharing_method()  # a subclass may have replaced `setup`
        await super()._start_sharing(params)

    def _note_sharing(self, *, is_first: bool) -> None:
        self._shared_in_round = (*(() if is_first else self._shared_in_round), self._shared_name)
        if self._shared_in_round.count(None) == 2 and self.has_sharing_method and type(self.sharing_method) is not Full:
            problem = "it mixes several times in a round, with one state and the same random numbers of sharing="
            cure = 'Give `mix_with_neighbours` a name= for each quantity, or name="" for CHOCO steps on the model'
            warn_once(f"{self._class_name}: {problem}. {cure}.")

    async def _encode_shared(self, params: Tensors, step: int) -> Encoded:
        if not self._shared_name:
            return await super()._encode_shared(params, step)
        method, rng = self._get_sharing(), self.rng(f"sharing {len(self._shared_in_round)}", step)
        if self.named_sharing.method != self.state.sharing_name:
            self.named_sharing = NamedSharingStates(method=self.state.sharing_name)
        if (state := self.named_sharing.states.get(self._shared_name)) is None:
            state = await merging(self, params, lambda: method.start(params * 0))  # all nodes have to start alike
        encoded, self._next_sharing_state = await merging(self, params, method.share, params, state, step, rng)
        return encoded

    def _store_sharing_state(self, state: SharingState) -> None:
        if not self._shared_name:
            return super()._store_sharing_state(state)
        self.named_sharing.states[self._shared_name] = state


def check_method(method: Sharing | None, where: str, **guarantees: bool) -> None:
    """Raise `ConfigError` if a method needs more than these guarantees."""
    if method is not None:
        check_sharing(method, where, **dict.fromkeys(("static_graph", "lockstep", "reliable"), False) | guarantees)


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


def read_sharing(*given: AnySharing) -> Sharing | None:
    """Return the method of `sharing` and `upload`; None for full models, or for a name that has yet to be expanded."""
    return None if any(isinstance(each, str) and "$" in each for each in given) else make_optional_sharing(*given)


def sharing_elements(build: Build, **guarantees: bool) -> dict[str, rc.ElementSpec]:
    """Return the element for `sharing` or `upload`; raise `ConfigError` if the method does not suit the call."""
    method = read_sharing(build["sharing"], build.get("upload"))
    check_method(method, build.name, **guarantees)
    secure = make_secure(build.get("secure"))
    check_combination(peer_rule=build.get("rule"), transforms=build["transforms"], sharing=method, secure=secure)
    names = [name for name in ("sharing", "upload") if name in build.defaults]
    given = build.refer(*([name for name in names if build[name] is not None] or names))  # the other cannot undo it
    options = {"given": given.pop("sharing", None), **given}
    return {"sharing_method": rc.ElementSpec(factory=make_optional_sharing, options=options)}
