"""Secure aggregation between neighbours: a node learns only the weighted sum of its neighbours' models.

The neighbours of a node mask their models pairwise, with keys that are new in each round and that the node relays.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

import rolecall as rc
from rolecall.architectures.base.host import merging
from rolecall.architectures.base.peers.peer import GraphPeer
from rolecall.core.tensors import Tensors
from rolecall.learn.privacy import FixedPointOverflow, SecureSum, SecureSumFailed
from rolecall.learn.privacy.changes import AVERAGED
from rolecall.learn.privacy.keystream import KEY_BYTES, apply_masks, is_public_key
from rolecall.learn.privacy.secagg import create_checksum, derive_pair_keys, have_layout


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


MASKED_MESSAGES: Final = (NeighbourKey, MaskingGroup, MaskedModel)


class NeighbourSum:
    """One round in which a peer averages its neighbours' models, with Metropolis-Hastings weights, and sees none."""

    def __init__(self, peer: GraphPeer, secure: SecureSum, round: int) -> None:
        self.peer, self.fixed_point, self.round = peer, secure.fixed_point, round
        self.degrees: Mapping[rc.RoleId, int] = {}
        self.weights: Mapping[rc.RoleId, float] = {}

    async def send_masked(self, params: Tensors) -> int:
        """Agree on masks and send the masked model to each neighbour; return the number of neighbours."""
        peer, round = self.peer, self.round
        private = X25519PrivateKey.from_private_bytes(os.urandom(KEY_BYTES))
        neighbours = await peer.neighbours_in(round)
        mine = NeighbourKey(private.public_key().public_bytes_raw(), len(neighbours))
        heard = await peer.exchange(mine, round, to=neighbours, phase="key")
        members = {who: theirs for who, theirs in heard.items() if is_public_key(theirs.key)}
        peer.leave_out({who: SecureSumFailed("its key is invalid") for who in heard if who not in members}, round + 1)

        self.degrees = {who: theirs.degree for who, theirs in members.items()}
        self.weights = {who: 1 / (1 + max(mine.degree, degree)) for who, degree in self.degrees.items()}
        keys = {str(who): theirs.key for who, theirs in members.items()}
        own = MaskingGroup(keys, {str(who): weight for who, weight in self.weights.items()})
        groups = await peer.exchange(own, round, to=await peer.neighbours_in(round), sources=heard, phase="group")

        def mask_all() -> dict[rc.RoleId, MaskedModel]:
            averaged = params.only(*AVERAGED)
            return {to: self._mask(private, averaged, to, group) for to, group in groups.items()}

        try:
            masked = await peer.compute(mask_all, cost=0)
        except FixedPointOverflow as error:
            peer.leave_out({peer.id: error}, round + 1)
            masked = {}
        neighbours = await peer.neighbours_in(round)
        messages = {who: masked.get(who, MaskedModel()) for who in neighbours}
        await peer.send_values(messages, round, to=neighbours, phase="masked")
        return mine.degree

    async def receive_mean(self, like: Tensors) -> Tensors:
        """Return the weighted mean of the neighbours' models.

        Raises:
            SecureSumFailed: there are fewer than two, or one that has sent its key is missing. No private key is ever
                disclosed, so the models that did arrive stay masked.
        """
        members = list(self.weights)
        received = await self.peer.receive_values(MaskedModel, self.round, sources=members, phase="masked")
        if len(members) < 2:
            raise SecureSumFailed(
                f"a secure sum needs two neighbours, and it has {len(members)}. It trains alone until it has two; "
                "if the graph gives it no more, choose a denser topology, such as regular(4)"
            )
        messages = {who: received.get(who, MaskedModel()) for who in members}
        return await merging(self.peer, like, self._unmask, messages, like)

    def _mask(self, private: X25519PrivateKey, model: Tensors, to: str, group: MaskingGroup) -> MaskedModel:
        name = self.peer.id
        if len(group.keys) < 2 or name not in group.keys or name not in group.weights:
            return MaskedModel()
        try:
            added, subtracted = derive_pair_keys(name, private, group.keys, str(to))
        except ValueError:  # an invalid key
            return MaskedModel()
        values = np.multiply(model.flat, group.weights[name], dtype=np.float64)
        vectors = [self.fixed_point.encode(values, len(group.keys), spec=model.spec), create_checksum()]
        apply_masks(vectors, added, subtracted)
        return MaskedModel(vectors)

    def _unmask(self, messages: Mapping[rc.RoleId, MaskedModel], like: Tensors) -> Tensors:
        averaged = like.only(*AVERAGED)
        total, checksum = np.zeros(averaged.size, self.fixed_point.dtype), np.zeros_like(create_checksum())
        for who, message in messages.items():
            if not have_layout(message.vectors, [total, checksum]):
                cause = "as when it is beyond the range of the sum"
                raise SecureSumFailed(f"the masked model of {who} is missing or has the wrong size, {cause}")
            total += message.vectors[0]
            checksum += message.vectors[1]
        if checksum[0] != len(messages):
            raise SecureSumFailed("the masks of its neighbours did not cancel")
        weight = sum(self.weights.values())
        mean = like.replace(averaged.like(self.fixed_point.decode(total) / weight))
        if not (own := like.only("statistics")):
            return mean
        # Rounding would shrink a small constant in every round, so a buffer stays if it differs by no more than that.
        others, rounding = mean.only("statistics").flat, len(messages) * self.fixed_point.step / 2 / weight
        return mean.replace(own.like(np.where(abs(others - own.flat) <= rounding, own.flat, others)))
