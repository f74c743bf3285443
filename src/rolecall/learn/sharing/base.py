"""What a sharing method is, and what it may need of the architecture that runs it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol, TypeAlias, runtime_checkable

import msgspec
import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import Encoded, MalformedUpdate, require_message

SharingState: TypeAlias = dict[str, Tensors]
"""What a node's sharing method remembers. It is part of the role's state, so it is checkpointed and migrates."""


class SharingNeeds(msgspec.Struct, frozen=True, kw_only=True):
    """The conditions under which a sharing method is correct.

    Attributes:
        static_graph: a node sends to the same neighbours in every round, and receives from exactly those.
        lockstep: the messages of a round are merged in that round.
        reliable: no message is skipped, and no deadline passes.
        reason: why, for the error that refuses a combination.
    """

    static_graph: bool = False
    lockstep: bool = False
    reliable: bool = False
    reason: str = ""


@runtime_checkable
class Sharing(Protocol):
    """What a peer sends to its neighbours, and how it merges what it receives.

    A node calls `start` once. In each round it calls `share`, sends the one message to all neighbours, calls `decode`
    for each message that arrived, and then `merge`, also if none did. All are pure functions that may run in any
    thread, and return a new state instead of changing the one they are given.
    """

    needs: SharingNeeds

    def start(self, params: Tensors) -> SharingState:
        """Return the first state, given the model before any training."""
        ...

    def share(
        self, params: Tensors, state: SharingState, round: int, rng: np.random.Generator
    ) -> tuple[Encoded, SharingState]:
        """Return the message of a round, from 0, and the next state; `rng` is the node's own for this round."""
        ...

    def decode(self, encoded: Encoded, like: Tensors) -> Any:
        """Return a message in the form that `merge` takes; raise `MalformedUpdate`, also for NaN or infinity."""
        ...

    def merge(
        self, params: Tensors, received: Mapping[str, Any], weights: Mapping[str, float], state: SharingState
    ) -> tuple[Tensors, SharingState]:
        """Return the merged model and the next state.

        Args:
            params: the model that was given to `share`.
            received: the decoded messages by sender, in an order that does not depend on their arrival.
            weights: the weight of each sender. The node's own weight is 1 minus their sum.
            state: what `share` returned.
        """
        ...


def check_sharing(sharing: Sharing, where: str, *, static_graph: bool, lockstep: bool, reliable: bool) -> None:
    """Raise `ConfigError`, with the reason, if a method needs what the architecture `where` does not provide."""
    needs = sharing.needs
    conditions = {
        "a static, symmetric graph": needs.static_graph and not static_graph,
        "rounds in lockstep": needs.lockstep and not lockstep,
        "every message to arrive": needs.reliable and not reliable,
    }
    if missing := [condition for condition, is_missing in conditions.items() if is_missing]:
        problem = f"{type(sharing).__name__} needs {' and '.join(missing)}"
        hint = f"Use dpsgd with a fixed topology{' and no deadline' * needs.reliable}, or topk or jwins"
        if type(sharing).__name__ == "Choco":
            hint += ". A codec of differences that is given as sharing= runs inside Choco"
        raise ConfigError(where, f"{problem}: {needs.reason}" if needs.reason else problem, hint=hint)


def decode_shared(sharing: Sharing, encoded: Encoded, like: Tensors) -> Any:
    """Return `sharing.decode(encoded, like)`; raise `MalformedUpdate` for whatever goes wrong, also in users' code."""
    require_message(encoded)
    try:
        with np.errstate(all="ignore"):
            return sharing.decode(encoded, like)
    except MalformedUpdate:
        raise
    except Exception as error:
        raise MalformedUpdate(f"{type(sharing).__name__}.decode failed with {type(error).__name__}: {error}") from error


def check_finite(tensors: Tensors) -> Tensors:
    """Return received tensors; raise `MalformedUpdate` if they hold NaN or infinity."""
    if not tensors.isfinite():
        raise MalformedUpdate("it holds values that are infinite or not a number")
    return tensors


def average(mine: Tensors, theirs: Mapping[str, Tensors], weights: Mapping[str, float]) -> Tensors:
    """Return the weighted mean of a node's tensors and those of the senders; of counters, the largest."""
    if not len(mine):
        return mine
    factors = [weights[sender] for sender in theirs]
    own = 1 - sum(factors)
    mean = Tensors.mean([mine, *theirs.values()], [max(0.0, own), *factors])
    if own > -1e-6 or not (trained := mean.only("trained")):  # only these may be extrapolated
        return mean
    return mean.replace(trained + (mine.only("trained") - trained) * own)
