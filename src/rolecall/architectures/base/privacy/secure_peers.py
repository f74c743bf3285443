"""Secure aggregation between neighbours: a node learns only the weighted sum of its neighbours' models.

The neighbours of a node mask their models pairwise, with keys that are new in each round and that the node relays.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

import rolecall as rc
from rolecall.app.structure import graph_of
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.catching_up import CommonModel
from rolecall.architectures.base.peers.graphs import GraphPeer
from rolecall.architectures.base.peers.sharing import SharingPeer
from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn.privacy import FixedPoint, FixedPointOverflow, SecureSum, SecureSumFailed
from rolecall.learn.privacy.changes import AVERAGED
from rolecall.learn.privacy.keystream import KEY_BYTES, apply_masks, is_public_key
from rolecall.learn.privacy.secagg import create_checksum, derive_pair_keys, have_layout
from rolecall.learn.sharing import Full, Sharing


class NeighbourKey(msgspec.Struct, frozen=True):
    """A node's public key for a round, and its number of neighbours."""

    key: bytes
    degree: int


class MaskingGroup(msgspec.Struct, frozen=True):
    """The keys of the neighbours whose models a node will add up, and the weight of each in its mean."""

    keys: dict[str, bytes]
    weights: dict[str, float]


class MaskedModel(msgspec.Struct, frozen=True):
    """A weighted and masked model with its checksum; empty if the sender cannot contribute."""

    vectors: list[npt.NDArray[Any]] = []


class NeighbourSummation(SharingPeer, GraphPeer):
    """Base of peers that average their neighbours' models, with Metropolis-Hastings weights, without seeing any."""

    secure: SecureSum | None = rc.element(optional=True)
    _weights: Mapping[rc.RoleId, float] = {}
    _degrees: Mapping[rc.RoleId, int] = {}

    def check_sharing_method(self) -> None:
        super().check_sharing_method()
        check_mixing(self.secure, self.sharing_method)

    def describe_model(self) -> CommonModel:
        # A neighbour that returns must not see this model either. It continues from its own.
        described = super().describe_model()
        return described if self.secure is None else msgspec.structs.replace(described, params=None)

    async def send_masked(self, secure: SecureSum, params: Tensors, round: int) -> int:
        """Agree on masks and send the masked model to each neighbour; return the number of neighbours."""
        private = X25519PrivateKey.from_private_bytes(os.urandom(KEY_BYTES))
        neighbours = await self.neighbours_in(round)
        mine = NeighbourKey(private.public_key().public_bytes_raw(), len(neighbours))
        heard = await self.exchange(mine, round, to=neighbours, phase="key")
        members = {who: theirs for who, theirs in heard.items() if is_public_key(theirs.key)}
        self.leave_out({who: SecureSumFailed("its key is invalid") for who in heard if who not in members}, round + 1)

        self._degrees = {who: theirs.degree for who, theirs in members.items()}
        self._weights = {who: 1 / (1 + max(mine.degree, degree)) for who, degree in self._degrees.items()}
        keys = {str(who): theirs.key for who, theirs in members.items()}
        own = MaskingGroup(keys, {str(who): weight for who, weight in self._weights.items()})
        fixed_point = secure.fixed_point
        groups = await self.exchange(own, round, to=await self.neighbours_in(round), sources=heard, phase="group")

        def mask_all() -> dict[rc.RoleId, MaskedModel]:
            values = params.only(*AVERAGED).flat.astype(np.float64)
            return {to: _mask(self.id, private, values, to, group, fixed_point) for to, group in groups.items()}

        try:
            masked = await self.compute(mask_all, cost=0)
        except FixedPointOverflow as error:
            self.leave_out({self.id: error}, round + 1)
            masked = {}
        neighbours = await self.neighbours_in(round)
        messages = {who: masked.get(who, MaskedModel()) for who in neighbours}
        await self.send_values(messages, round, to=neighbours, phase="masked")
        return mine.degree

    async def receive_mean(
        self, secure: SecureSum, like: Tensors, round: int
    ) -> tuple[Tensors, Mapping[rc.RoleId, int]]:
        """Return the weighted mean of the neighbours' models, and each neighbour's own number of neighbours.

        If there are fewer than two, or one that has sent its key is missing, it returns no neighbours and logs
        `unmixed`. No private key is ever disclosed, so the models that did arrive stay masked.
        """
        members, weight = list(self._weights), sum(self._weights.values())
        received = await self.receive_values(MaskedModel, round, sources=members, phase="masked")
        try:
            if len(members) < 2:
                raise SecureSumFailed(
                    f"a secure sum needs two neighbours, and it has {len(members)}. It trains alone until it has two; "
                    "choose a denser topology, such as regular(4)"
                )
            messages = {who: received.get(who, MaskedModel()) for who in members}
            return await merging(self, like, _unmask, messages, like, weight, secure.fixed_point), self._degrees
        except SecureSumFailed as error:
            self.log(round=round + 1, unmixed=True)
            kind = "isolated" if len(members) < 2 else "unmixed"
            if (self.id, kind) not in self._warned:
                self.logger.warning("does not mix in round %d: %s", round + 1, error)
                self._warned |= {(self.id, kind)}
            return like, {}


def check_mixing(secure: SecureSum | None, sharing: Sharing | None) -> None:
    """Raise `ConfigError` for settings that only a server can use, and for a sharing method beside a secure sum."""
    if secure is None:
        return
    if secure != type(secure)(bits=secure.bits, step=secure.step):
        problem = "corrupt, dropouts, neighbours and threshold have no effect between neighbours"
        raise ConfigError("secure", problem, hint="Give only `bits` and `step`")
    if sharing is not None and not (type(sharing) is Full and sharing.codec is None):
        problem = "masks cancel only in dense vectors of integers, which a sharing method would not keep"
        raise ConfigError("secure", problem, hint="Remove sharing=; SecureSum(bits=32) halves the messages")


def require_two_neighbours(app: rc.App) -> None:
    """Raise `ConfigError` if a worker in a fixed graph has too few neighbours for a secure sum."""
    whole = rc.expand(app, seed=app.seed or 0)
    target = whole.relationships["node*/worker"]["neighbours"]
    for role, neighbours in graph_of(whole, target).items() if isinstance(target, rc.Topology) else ():
        if len(neighbours) < 2:
            problem = f"{role} has fewer than two neighbours, so their sum would hide nothing"
            raise ConfigError("secure", problem, hint="Choose a topology such as ring or regular(4)")


def _mask(
    name: str,
    private: X25519PrivateKey,
    values: npt.NDArray[np.float64],
    receiver: str,
    group: MaskingGroup,
    fixed_point: FixedPoint,
) -> MaskedModel:
    if len(group.keys) < 2 or name not in group.keys or name not in group.weights:
        return MaskedModel()
    try:
        added, subtracted = derive_pair_keys(name, private, group.keys, str(receiver))
    except ValueError:  # an invalid key
        return MaskedModel()
    vectors = [fixed_point.encode(values * group.weights[name], len(group.keys)), create_checksum()]
    apply_masks(vectors, added, subtracted)
    return MaskedModel(vectors)


def _unmask(messages: Mapping[rc.RoleId, MaskedModel], like: Tensors, weight: float, encoding: FixedPoint) -> Tensors:
    averaged = like.only(*AVERAGED)
    total, checksum = np.zeros(averaged.size, encoding.dtype), np.zeros_like(create_checksum())
    for who, message in messages.items():
        if not have_layout(message.vectors, [total, checksum]):
            raise SecureSumFailed(f"the masked model of {who} is missing or has the wrong size")
        total += message.vectors[0]
        checksum += message.vectors[1]
    if checksum[0] != len(messages):
        raise SecureSumFailed("the masks of its neighbours did not cancel")
    return like.replace(averaged.like(encoding.decode(total) / weight))
