"""The parts into which an elastic all-reduce cuts tensors, and the role that averages one of them."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TypeVar

import anyio
import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures.base.encoding import EncodedModel, decode_model, encode_model, require_model_codec
from rolecall.architectures.base.host import merging
from rolecall.core.tensor_buffers import DTYPES, TensorSpec
from rolecall.core.tensors import Tensors
from rolecall.learn.codecs import Codec, MalformedUpdate, make_codec
from rolecall.learn.model import NO_TENSORS

K = TypeVar("K")


class PackedValues(msgspec.Struct, frozen=True, omit_defaults=True):
    """Values as they are sent: plain, or encoded by a codec."""

    plain: Tensors = NO_TENSORS
    encoded: EncodedModel | None = None


class TensorPart(msgspec.Struct, frozen=True):
    """One part of a member's tensors, for the reducer of that part. A member of weight zero sends no values."""

    group: str
    group_size: int
    step: int
    rank: int
    weight: float
    values: PackedValues | None


@dataclass
class _Reduction:
    """The parts that a reducer has received from one group."""

    parts: dict[int, TensorPart] = field(default_factory=dict[int, TensorPart])
    complete: anyio.Event = field(default_factory=anyio.Event)
    averaging: anyio.Lock = field(default_factory=lambda: anyio.Lock(fast_acquire=True))
    mean: PackedValues | None = None
    callers: int = 0


class PartReducer(rc.Role):
    """Averages one part of the tensors of a group. It needs neither a model nor data."""

    senders: rc.Group[rc.Role] = rc.many("members")
    codec: Codec | None = rc.element(optional=True)

    @cached_property
    def _reductions(self) -> dict[str, _Reduction]:
        return {}

    @rc.service(concurrent=True, allow="senders")
    async def reduce_part(self, part: TensorPart) -> PackedValues:
        """Wait for the parts of all members of the group, and return their weighted mean."""
        reduction = self._reductions.setdefault(part.group, _Reduction())
        reduction.parts[part.rank] = part
        reduction.callers += 1
        try:
            if len(reduction.parts) == part.group_size:
                reduction.complete.set()
            await reduction.complete.wait()
            async with reduction.averaging:
                if reduction.mean is None:
                    reduction.mean = await self._average_parts([part for _, part in sorted(reduction.parts.items())])
                return reduction.mean
        finally:
            reduction.callers -= 1
            if not reduction.callers:
                del self._reductions[part.group]

    async def _average_parts(self, parts: Sequence[TensorPart]) -> PackedValues:
        given = [(part.values, part.weight) for part in parts if part.values is not None]
        rng = None if self.codec is None else self.rng("mean", parts[0].step)

        def average() -> PackedValues:
            return self.pack(Tensors.mean([self.unpack(values) for values, _ in given], [w for _, w in given]), rng)

        if self.codec is None:
            return await merging(self, given[0][0].plain, average)
        return await self.compute(average, cost=0)

    def pack(self, values: Tensors, rng: np.random.Generator | None) -> PackedValues:
        """Encode values for sending; `rng` is passed to the codec, if there is one."""
        if self.codec is None or rng is None or not values.only("trained").size:
            return PackedValues(values)
        return PackedValues(encoded=encode_model(self.codec, values, rng))

    def unpack(self, packed: PackedValues) -> Tensors:
        """Decode received values; raise `MalformedUpdate` if they are invalid."""
        if packed.encoded is None:
            return packed.plain
        if self.codec is None:
            raise MalformedUpdate(f"{self.id} has no codec. Give all members the same codec")
        values = decode_model(self.codec, packed.encoded)
        if not values.isfinite():
            raise MalformedUpdate(f"{type(self.codec).__name__} produced values that are not finite")
        return values


def make_dense_codec(given: Codec | str | None = None, option: str = "codec") -> Codec | None:
    """Like `make_codec`, but raise `ConfigError` for a sparse codec or one with error feedback."""
    problem = "does not keep every value, which an all-reduce in changing groups needs"
    return require_model_codec(make_codec(given), option, problem)


def drop_frozen(tensors: Tensors) -> Tensors:
    """Return the tensors that an all-reduce sends."""
    return tensors.only("trained", "statistics", "counter")


def cut_tensors(tensors: Tensors, fractions: Mapping[K, float]) -> dict[K, Tensors]:
    """Return a slice of the buffer of each dtype for each key that gets any values. They keep name and part."""
    sent = drop_frozen(tensors)
    sums = list(itertools.accumulate(fractions.values(), initial=0.0))
    bounds = [bound / sums[-1] for bound in sums]
    pieces = {who: _slice(sent, bounds[at], bounds[at + 1]) for at, who in enumerate(fractions)}
    return {who: piece for who, piece in pieces.items() if piece.size}


def _slice(tensors: Tensors, begin: float, end: float) -> Tensors:
    spec: list[TensorSpec] = []
    buffers: list[tuple[str, memoryview]] = []
    for dtype, raw in tensors.buffers():
        width = DTYPES[dtype].itemsize
        start, stop = (int(bound * (raw.nbytes // width)) for bound in (begin, end))
        offset = 0
        for entry in (entry for entry in tensors.spec if entry.dtype == dtype):
            if (size := min(stop, offset + entry.size) - max(start, offset)) > 0:
                spec.append(TensorSpec(entry.name, dtype, (size,), entry.part))
            offset += entry.size
        if start < stop:
            buffers.append((dtype, raw[start * width : stop * width]))
    return Tensors.from_buffers(spec, buffers)


def join_slices(like: Tensors, pieces: Sequence[Tensors]) -> Tensors:
    """Return `like` with the values of the slices that `cut_tensors` made."""
    if not pieces:
        return like
    sent = drop_frozen(like)
    found = [dict(piece.buffers()) for piece in pieces]
    buffers = [
        (dtype, np.concatenate([np.frombuffer(piece.get(dtype, b""), np.uint8) for piece in found]).data)
        for dtype, _ in sent.buffers()
    ]
    return like.replace(Tensors.from_buffers(sent.spec, buffers))
