"""CHOCO-SGD: gossip on public estimates of the models, which compressed differences keep up to date."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from rolecall.core.errors import ConfigError
from rolecall.core.options import check_flag, check_fraction
from rolecall.core.tensor_buffers import Array
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs.base import Codec, Encoded, MalformedUpdate, pack_exactly, unpack_exactly
from rolecall.learn.codecs.feedback import ContractiveCodec
from rolecall.learn.codecs.sparse import Sparsify
from rolecall.learn.codecs.vectors import hold, plan_of
from rolecall.learn.sharing.base import SharingNeeds, SharingState, average, check_finite

_FLAG = Tensors({})  # a flag of the state is set if its name is there


class _Correction(NamedTuple):
    values: Array
    is_whole: bool  # the estimate itself, not a change of it
    checksum: int  # of the sender's estimate after the change
    requests: Array  # the checksums of the last round that it could not reproduce: their senders answer
    buffers: Tensors


class Choco:
    """CHOCO-SGD (Koloskova et al. 2019).

    Every node has a public estimate `e` of its model, of which its neighbours keep copies. It sends `q = Q(x - e)`,
    all add `q` to their `e`, and the node moves by `gamma * sum_j w_j (e_j - e)`. This keeps the mean of all models.

    A lost message would leave a copy wrong permanently, so each message has a checksum of the sender's estimate. A node
    whose copy differs ignores that neighbour, and asks it in its next message for the whole estimate, which arrives
    one round later. As after any lost message, the mean is not kept exactly in these rounds.

    Args:
        fraction: `Q` is top-k with this fraction, 0.3 by default.
        gamma: the step size of the consensus. Stronger compression needs a smaller one.
        codec: another `Q`, instead of `fraction`.
        warm_start: the estimates start at the initial model, which all nodes have, instead of the paper's zero.
    """

    needs = SharingNeeds(
        static_graph=True,
        lockstep=True,
        reason="it sends changes to an estimate that each neighbour must have followed since the first round",
    )

    def __init__(
        self, fraction: float | None = None, gamma: float = 0.5, *, codec: Codec | None = None, warm_start: bool = False
    ) -> None:
        if codec is None:
            codec = Sparsify(check_fraction(self, "fraction", 0.3 if fraction is None else fraction))
        elif fraction is not None:
            raise ConfigError("Choco", "both fraction and codec are given", hint="Give one of them")
        self.codec = ContractiveCodec(self, codec)
        self.gamma = check_fraction(self, "gamma", gamma)
        self.warm_start = check_flag(self, "warm_start", warm_start)

    def start(self, params: Tensors) -> SharingState:
        vector = plan_of(params.spec).vector(params)
        first = hold(vector if self.warm_start else np.zeros_like(vector))
        return {"estimate": first, "first": first}

    def _reset_estimate(self, params: Tensors, state: SharingState) -> SharingState:
        """Return the state for a downloaded model, which becomes the estimate and is sent whole."""
        return {**state, "estimate": hold(plan_of(params.spec).vector(params).copy()), "asked": _FLAG}

    def share(
        self, params: Tensors, state: SharingState, round: int, rng: np.random.Generator
    ) -> tuple[Encoded, SharingState]:
        plan, state = plan_of(params.spec), dict(state)
        difference = plan.as_layers(plan.vector(params) - state["estimate"].flat)
        state.pop("codec", None)  # in earlier checkpoints, the state of a codec that got all layers as one vector
        encoded, kept, correction = self.codec.compress(difference, state.pop("codec of layers", None), rng)
        estimate = state["estimate"].flat + correction
        state["estimate"] = hold(estimate)
        if kept is not None:
            state["codec of layers"] = kept
        if state.pop("asked", None) is not None:
            encoded = Encoded({"estimate": estimate})
        checksum = _checksum(estimate)
        earlier = state["checksums"].flat[-1:].tolist() if "checksums" in state else []
        state["checksums"] = hold(np.array([*earlier, checksum], "<u4"))
        requests = state.pop("requests").flat.tolist() if "requests" in state else []
        header = Encoded(blobs={"checksums": np.array([checksum, *requests], "<u4").tobytes()})
        return encoded | header | pack_exactly("statistics", plan.buffers(params)), state

    def decode(self, encoded: Encoded, like: Tensors) -> _Correction:
        plan, header = plan_of(like.spec), encoded.blob("checksums")
        if not header or len(header) % 4:
            raise MalformedUpdate(f"its checksums have {len(header):,} bytes")
        checksums = np.frombuffer(header, "<u4")
        if is_whole := "estimate" in encoded.arrays:
            values = hold(encoded.array("estimate", plan.dtype, plan.size))
        else:
            layers = plan.as_layers(plan.vector(like))
            values = self.codec.decode(encoded, layers).of_spec(layers.spec, "its correction")
        buffers = check_finite(unpack_exactly(encoded, "statistics", plan.buffer_spec))
        return _Correction(check_finite(values).flat, is_whole, int(checksums[0]), checksums[1:], buffers)

    def merge(
        self, params: Tensors, received: Mapping[str, _Correction], weights: Mapping[str, float], state: SharingState
    ) -> tuple[Tensors, SharingState]:
        plan, state = plan_of(params.spec), dict(state)
        first, requests = state.pop("first", None), []
        vector, mine = plan.vector(params).copy(), state["estimate"].flat
        for sender, message in received.items():
            if message.requests.size and state["checksums"].flat[0] in message.requests:
                state["asked"] = _FLAG
            copy = state.pop(f"copy of {sender}", first)
            was_asked = state.pop(f"asked {sender}", None) is not None  # its answer is due in the next round
            theirs = message.values if message.is_whole or copy is None else copy.flat + message.values
            if _checksum(theirs) == message.checksum:
                state[f"copy of {sender}"] = hold(theirs)
                vector += float(self.gamma * weights[sender]) * (theirs - mine)
            elif not was_asked:
                state[f"asked {sender}"] = _FLAG
                requests.append(message.checksum)
        if requests:
            state["requests"] = hold(np.array(requests, "<u4"))
        buffers = average(plan.buffers(params), {who: message.buffers for who, message in received.items()}, weights)
        return plan.assemble(vector, buffers, base=params), state


def _checksum(vector: Array) -> int:
    return zlib.crc32(np.ascontiguousarray(vector).data)
