"""SecAgg+ (Bell et al. 2020) for a server that follows the protocol: both sides, without a transport.

1. Each client publishes two new public keys, one for masks and one for encryption.
2. It splits its private mask key and a seed into Shamir shares, and encrypts one pair for each neighbour.
3. It uploads its vectors plus the stream of its seed, plus or minus a stream agreed on with each neighbour.
4. The remaining clients reveal a share of the seed of each neighbour that uploaded, and of the mask key of each that
   did not. The server removes the masks that have not cancelled.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec
import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from rolecall.core.errors import RolecallError
from rolecall.core.tensor_buffers import Array
from rolecall.learn.privacy.keystream import KEY_BYTES, KeyStream, agree_on_key, apply_masks, is_public_key
from rolecall.learn.privacy.secure_sum import SecureSum
from rolecall.learn.privacy.shamir import SHARE_BYTES, combine_shares, split_secret

_NONCE: Final = bytes(12)  # each key encrypts one message


class SecureSumFailed(RolecallError):
    """Raised when a secure sum cannot be completed, or a message breaks its protocol. No update is revealed."""


class PublicKeys(msgspec.Struct, frozen=True):
    """A client's public keys for one sum."""

    masking: bytes
    encryption: bytes

    def is_valid(self) -> bool:
        """Return whether both are X25519 keys."""
        return is_public_key(self.masking) and is_public_key(self.encryption)


class Neighbourhood(msgspec.Struct, frozen=True):
    """The keys of a client and its neighbours, and how many of their shares recover a secret."""

    keys: dict[str, PublicKeys]
    threshold: int


def derive_pair_keys(
    name: str, private: X25519PrivateKey, others: Mapping[str, bytes], receiver: str = ""
) -> tuple[list[bytes], list[bytes]]:
    """Return the keys of the masks that `name` adds and of those it subtracts; each of `others` does the opposite."""
    keys = {other: agree_on_key(private, public, "mask", receiver) for other, public in others.items() if other != name}
    return [key for other, key in keys.items() if other < name], [key for other, key in keys.items() if other > name]


def create_checksum() -> Array:
    """Return a vector to be masked and summed with the others: it counts the summands only if all masks cancel."""
    return np.ones(1, np.uint64)


def have_layout(vectors: object, like: Sequence[Array]) -> bool:
    """Return whether what another node has sent is a list of vectors with the types and sizes of `like`."""
    if not isinstance(vectors, list) or len(vectors) != len(like):
        return False
    pairs = zip(vectors, like, strict=True)
    return all(isinstance(a, np.ndarray) and (a.dtype, a.shape) == (b.dtype, b.shape) for a, b in pairs)


class MaskingClient:
    """One client's side of one secure sum. Call `share_secrets`, `mask` and `reveal` once each, in this order."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._masking = X25519PrivateKey.from_private_bytes(os.urandom(KEY_BYTES))
        self._encryption = X25519PrivateKey.from_private_bytes(os.urandom(KEY_BYTES))
        self._seed = os.urandom(KEY_BYTES)
        self._neighbourhood = Neighbourhood({}, 0)
        self._held: dict[str, bytes] = {}
        self._stages = ["share_secrets", "mask", "reveal"]
        self.public_keys = PublicKeys(
            self._masking.public_key().public_bytes_raw(), self._encryption.public_key().public_bytes_raw()
        )

    def share_secrets(self, neighbourhood: Neighbourhood) -> dict[str, bytes]:
        """Return the encrypted shares for each neighbour."""
        self._enter("share_secrets")
        if neighbourhood.threshold < 2 or neighbourhood.keys.get(self.name) != self.public_keys:
            raise SecureSumFailed(f"{self.name}: its neighbourhood lacks its own keys, or has a threshold below 2.")
        self._neighbourhood = neighbourhood
        holders = sorted(neighbourhood.keys)
        seeds = split_secret(self._seed, len(holders), neighbourhood.threshold)
        keys = split_secret(self._masking.private_bytes_raw(), len(holders), neighbourhood.threshold)
        shares = {holder: seed + key for holder, seed, key in zip(holders, seeds, keys, strict=True)}
        self._held[self.name] = shares.pop(self.name)
        return {to: self._cipher(self.name, to).encrypt(_NONCE, share, None) for to, share in shares.items()}

    def mask(self, vectors: Sequence[Array], shares: Mapping[str, bytes]) -> list[Array]:
        """Return the masked vectors of unsigned integers, given the encrypted shares that neighbours have sent."""
        self._enter("mask")
        self._require_threshold({self.name, *shares}, "have shared their secrets")
        for sender, share in shares.items():
            with suppress(InvalidTag):  # the others' shares may suffice; the pair's mask is needed in any case
                self._held[sender] = self._cipher(sender, self.name).decrypt(_NONCE, share, None)
        others = {sender: self._neighbourhood.keys[sender].masking for sender in shares}
        added, subtracted = derive_pair_keys(self.name, self._masking, others)
        masked = [*(vector.copy() for vector in vectors), create_checksum()]
        apply_masks(masked, [self._seed, *added], subtracted)
        return masked

    def reveal(self, uploaded: Collection[str]) -> dict[str, bytes]:
        """Return one share for each neighbour: of its seed if it has uploaded, otherwise of its mask key.

        Both together would expose that neighbour, so a second call is refused.
        """
        self._enter("reveal")
        self._require_threshold(uploaded, "have uploaded")
        held = self._held.items()
        return {owner: both[:SHARE_BYTES] if owner in uploaded else both[SHARE_BYTES:] for owner, both in held}

    def _enter(self, stage: str) -> None:
        if self._stages[:1] != [stage]:
            raise SecureSumFailed(f"{self.name}: `{stage}` is out of order; each stage of a secure sum runs once.")
        del self._stages[0]

    def _require_threshold(self, names: Collection[str], what: str) -> None:
        count, threshold = sum(name in names for name in self._neighbourhood.keys), self._neighbourhood.threshold
        if count < threshold:
            raise SecureSumFailed(f"{self.name}: {count} of its neighbourhood {what}, below the threshold {threshold}.")

    def _cipher(self, sender: str, receiver: str) -> AESGCM:
        public = self._neighbourhood.keys[receiver if sender == self.name else sender].encryption
        return AESGCM(agree_on_key(self._encryption, public, "shares", sender, receiver))


class UnmaskingServer:
    """The server's side of one secure sum. A client that misses a stage has dropped out.

    The `add_` methods raise `SecureSumFailed` for a malformed message, which then counts as missing. The others raise
    it when too few clients remain.

    Args:
        keys: the public keys of the clients that take part.
        like: vectors with the types and sizes of those that are summed.
        hint: replaces the advice in the error for too many drop-outs.
    """

    def __init__(
        self, settings: SecureSum, keys: Mapping[str, PublicKeys], like: Sequence[Array], hint: str = ""
    ) -> None:
        if len(keys) < settings.min_clients:
            problem = f"A secure sum needs {settings.min_clients} clients, and {len(keys)} took part."
            raise SecureSumFailed(f"{problem} Select more clients for a round.")
        degree, self.threshold = settings.plan_graph(len(keys))
        remedy = "raise `dropouts`" if settings.threshold is None else "lower `threshold`"
        waiting = "For clients that were late, raise `deadline_s`; for lost ones, set a short one, so rounds end sooner"
        self._hint = hint or f"{waiting}. Or {remedy} of SecureSum."
        self._keys = dict(keys)
        self._holders = _build_ring(list(keys), degree)
        self._encrypted: dict[str, Mapping[str, bytes]] = {}
        self._uploaded: set[str] = set()
        self._revealed: dict[str, Mapping[str, bytes]] = {}
        self._total = [np.zeros(vector.shape, vector.dtype) for vector in (*like, create_checksum())]

    def get_neighbourhoods(self) -> dict[str, Neighbourhood]:
        """Return the argument of each client's `share_secrets`."""
        return {
            name: Neighbourhood({holder: self._keys[holder] for holder in self._holders[name]}, self.threshold)
            for name in self._keys
        }

    def add_shares(self, name: str, shares: Mapping[str, bytes]) -> None:
        """Take the result of a client's `share_secrets`."""
        if shares.keys() != set(self._holders[name]) - {name}:
            raise SecureSumFailed(f"{name} did not send one share for each of its neighbours.")
        self._encrypted[name] = shares

    def route_shares(self) -> dict[str, dict[str, bytes]]:
        """Return the shares for each client's `mask`."""
        self._require_recoverable(self._encrypted, "shared their secrets")
        return {
            name: {
                sender: self._encrypted[sender][name]
                for sender in self._holders[name]
                if sender != name and sender in self._encrypted
            }
            for name in self._encrypted
        }

    def add_masked(self, name: str, vectors: list[Array]) -> None:
        """Add the result of a client's `mask` to the sum; the order of the clients does not matter."""
        if not have_layout(vectors, self._total):
            raise SecureSumFailed(f"{name} sent masked vectors of another size or type. Does it have another model?")
        for total, vector in zip(self._total, vectors, strict=True):
            total += vector
        self._uploaded.add(name)

    def list_uploaded(self) -> dict[str, list[str]]:
        """Return the argument of each client's `reveal`."""
        self._require_recoverable(self._uploaded, "uploaded")
        if not self._is_connected():
            problem = "Drop-outs have split the masking graph, so unmasking would reveal the sum of each part."
            raise SecureSumFailed(f"{problem} Raise `dropouts` or `neighbours` of SecureSum.")
        names = (name for name in self._keys if name in self._uploaded)
        return {name: [other for other in self._holders[name] if other in self._uploaded] for name in names}

    def add_revealed(self, name: str, shares: Mapping[str, bytes]) -> None:
        """Take the result of a client's `reveal`."""
        if any(len(share) != SHARE_BYTES for share in shares.values()):
            raise SecureSumFailed(f"{name} revealed shares of another size than {SHARE_BYTES} bytes.")
        self._revealed[name] = shares

    def unmask(self) -> list[Array]:
        """Return the sum of the vectors of all clients that have uploaded."""
        self._require_recoverable(self._revealed, "revealed their shares")
        added, subtracted = list[bytes](), list[bytes]()
        for name in self._encrypted:
            secret = self._recover_secret(name)
            if name in self._uploaded:
                subtracted.append(secret)
                continue
            # The masks that this client would have applied cancel those of its neighbours.
            others = {other: self._keys[other].masking for other in self._holders[name] if other in self._uploaded}
            plus, minus = derive_pair_keys(name, X25519PrivateKey.from_private_bytes(secret), others)
            added += plus
            subtracted += minus
        apply_masks(self._total, added, subtracted)
        *vectors, checksum = self._total
        if checksum[0] != len(self._uploaded):
            raise SecureSumFailed("The masks of a secure sum did not cancel: a client sent wrong shares or masks.")
        return vectors

    def _recover_secret(self, name: str) -> bytes:
        revealed = (self._revealed.get(holder, {}).get(name) for holder in self._holders[name])
        shares = [(index, share) for index, share in enumerate(revealed) if share is not None]
        if len(shares) < self.threshold:
            raise SecureSumFailed(f"{len(shares)} shares of {name} were revealed, and {self.threshold} are needed.")
        return combine_shares(dict(shares[: self.threshold]))

    def _require_recoverable(self, remaining: Collection[str], what: str) -> None:
        counts = (sum(holder in remaining for holder in self._holders[name]) for name in self._encrypted)
        if (fewest := min(counts, default=0)) < self.threshold:
            raise SecureSumFailed(
                f"Too many clients dropped out of a secure sum: {len(remaining)} of {len(self._keys)} {what}, and in "
                f"one neighbourhood {fewest}, below the threshold of {self.threshold}. {self._hint}"
            )

    def _is_connected(self) -> bool:
        unreached = set(self._uploaded)
        frontier = [unreached.pop()]
        while frontier:
            reached = unreached.intersection(self._holders[frontier.pop()])
            unreached -= reached
            frontier += reached
        return not unreached


def _build_ring(names: list[str], degree: int) -> dict[str, list[str]]:
    """Shuffle the clients onto a ring; return for each the sorted names of itself and its `degree` nearest."""
    ring = [names[index] for index in KeyStream().permutation(len(names))]
    reach = (degree + 1) // 2
    return {
        name: sorted({ring[(place + offset) % len(ring)] for offset in range(-reach, reach + 1)})
        for place, name in enumerate(ring)
    }
