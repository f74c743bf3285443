"""The data of a run: the validation part, the samples that shards are drawn from, and the data server."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, cast

import msgspec
import numpy as np

import rolecall as rc
from rolecall.architectures.base.families.elements import own_data
from rolecall.architectures.base.host import derive_data_seed
from rolecall.architectures.hermes.shards import ArrayShard, ItemShard, pack, unpack
from rolecall.core.randomness import PrivateRandom
from rolecall.learn import Dataset, ItemDataset, Partition, dataset_of, hold_out, shard
from rolecall.learn.data.views import part_of, split_randomly
from rolecall.wire import size_bytes

FIRST_SHARD_SIZE: Final = 2500
VALIDATION: Final = rc.option(
    0.0,
    "the fraction of the training data that is reserved for the server's validation",
    minimum=0,
    below=1,
    hint="Give a fraction of the training data from 0 to below 1, or a dataset",
)


def split_validation(data: Dataset, fraction: float) -> tuple[Dataset, Dataset]:
    """Return a client's samples to train on and those to validate on; the split is the same on every node."""
    count = min(max(1, round(fraction * len(data))), len(data) - 1) if fraction and len(data) else 0
    return split_randomly(data, count) if count else (data, part_of(data, np.arange(0)))


class SamplePool:
    """The training samples of some clients. If it `is_shared`, each client draws from those of all."""

    def __init__(self, parts: Sequence[Dataset], *, is_shared: bool = False) -> None:
        self._parts = parts
        self._is_shared = is_shared

    def count_available(self, client: int) -> int:
        """Return how many samples a client can draw."""
        return sum(map(len, self._sources(client)))

    def draw(self, client: int, size: int | None, seed: int, max_size: int | None = None) -> list[Dataset]:
        """Return a random shard, in pieces; by default as large as the client's own part, and at most the paper's."""
        sources = self._sources(client)
        size = size or min(FIRST_SHARD_SIZE, len(self._parts[client % len(self._parts)]))
        size = min(size, max_size or size)
        ends = np.cumsum([len(source) for source in sources])
        chosen = np.sort(np.random.default_rng(seed).choice(int(ends[-1]), min(size, int(ends[-1])), replace=False))
        pieces = zip(sources, np.split(chosen, np.searchsorted(chosen, ends[:-1])), ends, strict=True)
        return [part_of(source, places - end + len(source)) for source, places, end in pieces]

    def _sources(self, client: int) -> Sequence[Dataset]:
        return self._parts if self._is_shared else [self._parts[client % len(self._parts)]]


# The server's node reads the clients' data with the two factories below, and has to find the parts that they would.


def read_pool(
    dataset: Any,
    clients: int,
    validation: float,
    *,
    partition: Partition = "iid",
    holds_out: bool = False,
    loss_weights: bool = True,
    seed: int,
) -> SamplePool:
    """Return the training samples of all clients; with an IID partition, all clients share one pool."""
    validation = validation if loss_weights else 0.0
    parts = [split_validation(part, validation)[0] for part in _read(dataset, clients, partition, holds_out, seed)]
    return SamplePool(parts, is_shared=is_one_dataset(dataset) and partition == "iid")


def read_validation(
    dataset: Any, clients: int, validation: float, *, partition: Partition = "iid", holds_out: bool = False, seed: int
) -> list[Dataset]:
    """Return the validation samples of all clients, as one dataset where they can be joined."""
    parts = [split_validation(part, validation)[1] for part in _read(dataset, clients, partition, holds_out, seed)]
    parts = [part for part in parts if len(part)]
    if parts and is_one_dataset(dataset) and not isinstance(parts[0], ItemDataset):
        return [unpack(pack(parts))]
    return parts


def list_validation(dataset: Any, seed: int) -> list[Dataset]:
    """Return validation data that the user has given, in the form of `read_validation`."""
    return [part for part in [dataset_of(dataset)] if len(part)]


def is_one_dataset(data: object) -> bool:
    """Return whether a builder's `data` is one dataset or its name, and not data for each client."""
    return isinstance(data, str) or not (isinstance(data, Sequence) or callable(data))


def _read(dataset: Any, clients: int, partition: Partition, holds_out: bool, seed: int) -> Iterator[Dataset]:
    for index in range(clients):
        if is_one_dataset(dataset):
            part = shard(cast(Dataset, dataset), partition, index, clients, seed)
        elif callable(dataset):
            part = own_data(dataset, index, seed)
        else:
            part = dataset_of(dataset[index])
        yield hold_out(part) if holds_out else part


class ShardReply(msgspec.Struct, frozen=True):
    """A shard, and the number of samples that it was drawn from."""

    samples: ArrayShard | ItemShard
    available: int


class DataServer(rc.Role):
    """Holds the training data, and sends random shards of it; it logs the size of each as `shard_bytes`."""

    samples: rc.Fresh[SamplePool] = rc.element()
    _pool: SamplePool

    async def setup(self) -> None:
        self._pool = await self.samples(seed=derive_data_seed(self))

    @rc.service(concurrent=True)
    async def fetch(self, client: int, size: int | None, seed: int, max_size: int | None = None) -> ShardReply:
        """Return a shard for the client with this index, sampled with `seed`."""
        samples = await self.compute(self._pack, client, size, seed, max_size, cost=0)
        # The name is not counted: it is no part of the samples, and its default is never sent.
        counted = (samples.x, samples.y, samples.classes) if isinstance(samples, ArrayShard) else samples
        self.log(shard_bytes=size_bytes(counted))
        return ShardReply(samples, self._pool.count_available(client))

    def _pack(self, client: int, size: int | None, seed: int, max_size: int | None) -> ArrayShard | ItemShard:
        pieces = self._pool.draw(client, size, seed, max_size)
        if not isinstance(pieces[0], ItemDataset):
            return pack(pieces)
        with PrivateRandom(seed).drawing(once=True):  # transforms use random numbers
            return pack(pieces)
