"""How the samples of one data set are shared out among clients."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from rolecall.core.call_text import split_call
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.randomness import PrivateRandom
from rolecall.core.scalars import python_number
from rolecall.learn.data.dataset import ArrayDataset, Dataset, Indices, as_float, as_numbers, class_labels, to_numpy

__all__ = ("Partition", "partition")

Users: TypeAlias = npt.ArrayLike | Callable[[str], Any] | None
Partition: TypeAlias = str | Callable[[Any, int, np.random.Generator], Sequence[Any]]
"""A scheme of `partition`, or a function of (data set, number of clients, generator) that returns indices for each."""


def partition(scheme: str, labels: npt.ArrayLike, parts: int, seed: int = 0, *, users: Users = None) -> list[Indices]:
    """Return the sorted sample indices of each of `parts` clients.

    The parts are disjoint, non-empty and, except with `sizes`, cover all samples. The schemes are:

    - `iid`: shuffled, in parts of equal size;
    - `dirichlet(alpha)`: each label is split by a symmetric Dirichlet distribution (Yurochkin et al. 2019). A small
      `alpha` gives few labels and unequal sizes. An empty part takes a random sample from the largest, and
      `dirichlet(alpha, n)` ensures `n` samples each;
    - `dirichlet-equal(alpha)`: equal sizes, with each part's label mix drawn from a Dirichlet distribution (Hsu et al.
      2019). An exhausted label is replaced by others;
    - `shards(k)`: sorted by label, with `k` shards for each client (McMahan et al. 2017);
    - `quantity(beta)`, `quantity(beta, n)`: shuffled, in sizes from a Dirichlet distribution (Li et al. 2022);
    - `sizes(a, b, ...)`: shuffled, in these sizes;
    - `users`, `users(column)`: equal numbers of whole users. The argument `users` gives the user of each sample, or is
      a function that returns them for a column's name;
    - `noise(sigma)`: as `iid`, and `shard` adds Gaussian noise with a standard deviation of `sigma * i / n` for client
      `i` of `n` (Li et al. 2022).

    The three schemes that use labels take another column as their last argument: `dirichlet(0.5, label=topic)`.
    `labels` is then a data frame or a Hugging Face dataset.

    Raises `ConfigError` for an unknown scheme, invalid arguments, or fewer samples than parts.
    """
    return [np.sort(part) for part in unsorted_parts(scheme, labels, parts, seed, users)]


def unsorted_parts(
    scheme: str, labels: npt.ArrayLike, parts: int, seed: int, users: Users, is_regression: bool = False
) -> Sequence[Indices]:
    """Return the parts of `partition` unsorted, so that a client that never trains costs no sorting."""
    where = f"partition {scheme!r}"
    name, arguments = _parsed(where, scheme)
    _require_enough(where, len(labels), parts)  # type: ignore[arg-type]  # an array, or a column that is read if need be
    rng = np.random.default_rng([python_number(seed) % 2**64, parts])
    if (column := _find_label_column(arguments)) is not None:
        labels, arguments = _read_label_column(where, name, column, labels, users), arguments[:-1]
    elif is_regression and name in _BY_LABEL:
        raise ConfigError(where, "it needs class labels, but the table is a regression", hint=_WITHOUT_CLASSES)
    if name == "users":
        return _by_user(where, arguments, len(labels), parts, rng, users)  # type: ignore[arg-type]
    return _SCHEMES[name](where, arguments, labels, parts, rng)


def list_groupings(scheme: Partition) -> tuple[tuple[str | None, ...], ...]:
    """Return the sets of columns by which a scheme may sort samples, the most specific last; None is the class."""
    if not isinstance(scheme, str):
        return (None,), ("users",), ("users", None)
    name, arguments = _parsed(f"partition {scheme!r}", scheme)
    if name == "users":
        return ((arguments[0] if arguments else "users",),)
    return ((_find_label_column(arguments),),) if name in _BY_LABEL else ()


def _find_label_column(arguments: list[str]) -> str | None:
    """Return the column that a scheme names with a last argument `label=`."""
    key, equals, column = map(str.strip, (arguments or [""])[-1].partition("="))
    return column if equals and key == "label" else None


def own_partition(function: Callable[..., Sequence[Any]], data: Dataset, parts: int, seed: int) -> list[Indices]:
    """Return what a function of the user's own makes of a data set; raise `ConfigError`, which names the client."""
    where = f"partition {getattr(function, '__qualname__', type(function).__name__)!r}"
    _require_enough(where, len(data), parts)
    with PrivateRandom.of_purpose(seed, parts).drawing(once=True):  # every process must find the same parts
        result: Any = function(data, parts, np.random.default_rng([python_number(seed) % 2**64, parts]))
        given = list(result)
    if isinstance(result, Mapping):
        is_numbered = all(isinstance(python_number(key), int) for key in given)
        given = [result[key] for key in (sorted(given) if is_numbered else given)]
    if len(given) != parts:
        raise ConfigError(where, f"it returned {len(given)} parts for {parts} clients", hint="Return one for each")
    found = [to_numpy(sorted(part) if isinstance(part, set) else part) for part in given]
    for number, part in enumerate(found, 1):
        if not part.size:
            raise ConfigError(where, f"client {number} gets no sample", hint="Give each at least one")
        if part.ndim != 1 or part.dtype.kind not in "iu" or part.min() < 0 or part.max() >= len(data):
            hint = f"Return indices from 0 to {len(data) - 1}, as np.flatnonzero does"
            raise ConfigError(where, f"client {number} gets {part.dtype} {list(part.shape)}, not indices", hint=hint)
    return found


def feature_noise(data: Dataset, scheme: Partition, index: int, of: int, seed: int) -> Dataset:
    """Return the data of client `index` with the noise of the scheme `noise`; those of other schemes as they are."""
    if not isinstance(scheme, str) or not scheme.strip().startswith("noise"):
        return data
    where = f"partition {scheme!r}"
    if not isinstance(data, ArrayDataset):
        hint = "Give rolecall.learn.ArrayDataset(x, y), or the dataset of each client a transform that does it"
        raise ConfigError(where, f"samples of {getattr(data, 'name', data)} are made as they are read", hint=hint)
    x = as_float(as_numbers(data.x, f"dataset {data.name!r}: samples"))
    x = x if x.dtype.kind == "f" else x.astype(np.float32)
    sigma = _positive(where, _parsed(where, scheme)[1][0], "sigma") * (index + 1) / of
    drawn = np.random.default_rng([python_number(seed) % 2**64, of, index]).normal(0, sigma, x.shape)
    noisy = ArrayDataset(x + drawn.astype(x.dtype), data.y, data.classes, users=data.users, name=data.name)
    noisy.legend = data.legend
    return noisy


def _read_label_column(where: str, scheme: str, column: str, table: Any, users: Users) -> Any:
    if scheme not in _BY_LABEL:
        raise ConfigError(where, "it does not use labels", hint="Give label= to dirichlet, dirichlet-equal or shards")
    if callable(users):
        found = users(column)
    else:
        found = table[column] if column in getattr(table, "column_names", getattr(table, "columns", ())) else None
    if found is None:
        hint = "Name a column, a key of its items or a feature of a table; omit label= to use the dataset's own labels"
        raise ConfigError(where, f"the dataset has no column {column!r}", hint=hint)
    values = to_numpy(found)
    if values.dtype.kind == "f" and values.size == len(values) and class_labels(values) is None:
        groups, values = np.unique(values.ravel(), return_inverse=True)  # such as standardized categories
        if len(groups) > _MAX_GROUPS:
            problem = f"the column {column!r} has more than {_MAX_GROUPS} distinct values, and not only whole numbers"
            raise ConfigError(where, problem, hint="Round it, or choose a column of categories")
    return values


def _require_enough(where: str, samples: int, parts: int) -> None:
    if parts < 1:
        raise ConfigError(where, f"into {parts} parts", hint="Give at least one part")
    if samples < parts:
        raise ConfigError(where, f"{samples} samples are too few for {parts} parts")


def _parsed(where: str, scheme: str) -> tuple[str, list[str]]:
    name, arguments = split_call(where, scheme)
    if name not in (*_SCHEMES, "users"):
        known = ", ".join((*_EXAMPLES.values(), "users"))
        raise ConfigError(
            where, "there is no such scheme", hint=f"Choose one of {known}.{nearest(name, (*_SCHEMES, 'users'))}"
        )
    return name, [] if arguments == [""] else arguments


# ------------------------------------------------------------------------------------------------------------- schemes


class _EvenParts(Sequence[Indices]):
    """The parts of `np.array_split`, each cut out when it is asked for."""

    def __init__(self, samples: Indices, parts: int) -> None:
        self._samples = samples
        self._parts = parts

    def __len__(self) -> int:
        return self._parts

    def __getitem__(self, index: Any) -> Any:
        at = range(self._parts)[index]
        size, larger = divmod(len(self._samples), self._parts)
        start = at * size + min(at, larger)
        return self._samples[start : start + size + (at < larger)]


def _iid(where: str, arguments: list[str], labels: Any, parts: int, rng: np.random.Generator) -> Sequence[Indices]:
    _expect(where, arguments, "iid", 0)
    return _EvenParts(rng.permutation(len(labels)), parts)


def _noise(where: str, arguments: list[str], labels: Any, parts: int, rng: np.random.Generator) -> list[Indices]:
    _expect(where, arguments, "noise", 1)
    _positive(where, arguments[0], "sigma")
    return np.array_split(rng.permutation(len(labels)), parts)


def _shards(where: str, arguments: list[str], labels: Any, parts: int, rng: np.random.Generator) -> list[Indices]:
    _expect(where, arguments, "shards", 1)
    each = _whole(where, arguments[0])
    if parts * each > len(labels):
        raise ConfigError(where, f"{parts} parts of {each} shards are more than the {len(labels)} samples")
    shuffled = rng.permutation(len(labels))
    by_label = shuffled[np.argsort(_classes(where, labels)[shuffled], kind="stable")]
    shards = np.array_split(by_label, parts * each)
    dealt = rng.permutation(parts * each).reshape(parts, each)
    return [np.concatenate([shards[at] for at in row]) for row in dealt]


def _dirichlet(where: str, arguments: list[str], labels: Any, parts: int, rng: np.random.Generator) -> list[Indices]:
    alpha, least = _spread(where, arguments, "dirichlet", "alpha", len(labels), parts)
    classes = _classes(where, labels)
    pieces: list[list[Indices]] = [[] for _ in range(parts)]
    (rounding,) = rng.spawn(1)  # so that a small class does not change the partition of the others
    for label in np.unique(classes):
        members = rng.permutation(np.flatnonzero(classes == label))
        # Where a share varies by less than a sample, plain rounding would favour the same clients in each class.
        offset = rounding.uniform(-0.5, 0.5) if len(members) / parts < alpha**0.5 else 0.0
        for mine, piece in zip(pieces, _cut(members, rng.dirichlet(np.full(parts, alpha)), offset), strict=True):
            mine.append(piece)
    return _topped_up([np.concatenate(mine) for mine in pieces], least, rng)


def _dirichlet_equal(
    where: str, arguments: list[str], labels: Any, parts: int, rng: np.random.Generator
) -> list[Indices]:
    _expect(where, arguments, "dirichlet-equal", 1)
    alpha = _positive(where, arguments[0], "alpha")
    _, classes, counts = np.unique(_classes(where, labels), return_inverse=True, return_counts=True)
    left = [rng.permutation(np.flatnonzero(classes == label)) for label in range(len(counts))]
    found: list[Indices] = []
    for size in np.diff(np.linspace(0, len(labels), parts + 1).astype(np.int64)):
        shares, mine = rng.dirichlet(alpha * counts / counts.sum()), list[Indices]()
        while missing := size - sum(map(len, mine)):
            open_shares = np.where([len(members) for members in left], shares, 0)
            if open_shares.sum() < 1e-9:  # of the labels that it was to have, nothing is left
                open_shares = np.array([len(members) for members in left], np.float64)
            for label, wanted in enumerate(rng.multinomial(missing, open_shares / open_shares.sum())):
                mine.append(left[label][:wanted])
                left[label] = left[label][wanted:]
        found.append(np.concatenate(mine))
    return found


def _quantity(where: str, arguments: list[str], labels: Any, parts: int, rng: np.random.Generator) -> list[Indices]:
    beta, least = _spread(where, arguments, "quantity", "beta", len(labels), parts)
    return _topped_up(_cut(rng.permutation(len(labels)), rng.dirichlet(np.full(parts, beta))), least, rng)


def _cut(samples: Indices, shares: npt.NDArray[np.float64], offset: float = 0.0) -> list[Indices]:
    """Cut samples into pieces of these shares, which sum to 1; `offset` moves each cut before it is rounded."""
    return np.split(samples, (np.cumsum(shares)[:-1] * len(samples) + offset).round().astype(np.int64))


def _topped_up(parts: list[Indices], least: int, rng: np.random.Generator) -> list[Indices]:
    """Move random samples from the largest parts to those with fewer than `least`."""
    if min(map(len, parts)) >= least:
        return parts
    held = [rng.permutation(part).tolist() for part in parts]  # they come sorted by label
    largest = [(-len(part), at) for at, part in enumerate(held)]  # a search for each sample would be quadratic
    heapq.heapify(largest)
    for mine in held:
        while len(mine) < least:
            size, at = largest[0]
            heapq.heapreplace(largest, (size + 1, at))
            mine.append(held[at].pop())
    return [np.array(mine, np.int64) for mine in held]


def _sizes(where: str, arguments: list[str], labels: Any, parts: int, rng: np.random.Generator) -> list[Indices]:
    sizes = [_whole(where, argument) for argument in arguments]
    if len(sizes) != parts:
        raise ConfigError(where, f"{len(sizes)} sizes for {parts} parts", hint="Give one size for each part")
    if sum(sizes) > len(labels):
        raise ConfigError(where, f"{sum(sizes):,} samples requested, {len(labels):,} available")
    return np.split(rng.permutation(len(labels)), np.cumsum(sizes))[:-1]


def _by_user(
    where: str, arguments: list[str], samples: int, parts: int, rng: np.random.Generator, users: Users
) -> list[Indices]:
    if len(arguments) > 1:
        raise ConfigError(where, f"{len(arguments)} arguments", hint="Write it as 'users', or as 'users(writer)'")
    of = users(arguments[0] if arguments else "users") if callable(users) else None if arguments else users
    if of is None:
        what = f"has no column {arguments[0]!r}" if arguments else "has no users"
        hint = "Give the dataset `users`, one for each sample, or name a column: 'users(writer)'"
        raise ConfigError(where, f"the dataset {what}", hint=hint)
    if np.shape(of) != (samples,):
        raise ConfigError(where, f"users are {[*np.shape(of)]} for {samples} samples", hint="Give one for each")
    known, numbers = np.unique(to_numpy(of), return_inverse=True)
    if len(known) < parts:
        raise ConfigError(where, f"{len(known)} users are too few for {parts} parts")
    part_of_user = np.empty(len(known), np.int64)
    sizes = len(known) // parts + (np.arange(parts) < len(known) % parts)
    part_of_user[rng.permutation(len(known))] = np.repeat(np.arange(parts), sizes)
    owners = part_of_user[numbers]
    return np.split(np.argsort(owners, kind="stable"), np.cumsum(np.bincount(owners))[:-1])


_Scheme: TypeAlias = Callable[[str, list[str], Any, int, np.random.Generator], Sequence[Indices]]
_SCHEMES: Final[Mapping[str, _Scheme]] = {
    "iid": _iid,
    "dirichlet": _dirichlet,
    "dirichlet-equal": _dirichlet_equal,
    "shards": _shards,
    "quantity": _quantity,
    "sizes": _sizes,
    "noise": _noise,
}
_BY_LABEL: Final = ("dirichlet", "dirichlet-equal", "shards")
_WITHOUT_CLASSES: Final = "Use 'iid' or 'quantity(0.5)' for other targets, or name a column: 'shards(2, label=topic)'"
_MAX_GROUPS: Final = 100
_EXAMPLES: Final = {
    "iid": "iid",
    "dirichlet": "dirichlet(0.5)",
    "dirichlet-equal": "dirichlet-equal(0.5)",
    "shards": "shards(2)",
    "quantity": "quantity(0.5)",
    "sizes": "sizes(100, 200, ...)",
    "noise": "noise(0.1)",
}


# ----------------------------------------------------------------------------------------------------------- arguments


def _expect(where: str, arguments: list[str], name: str, least: int, most: int | None = None) -> None:
    if not least <= len(arguments) <= (least if most is None else most):
        raise ConfigError(where, f"{len(arguments)} arguments", hint=f"Write it as {_EXAMPLES[name]!r}")


def _spread(where: str, arguments: list[str], name: str, parameter: str, samples: int, parts: int) -> tuple[float, int]:
    """Return the parameter of a Dirichlet distribution, and the least number of samples of a part."""
    _expect(where, arguments, name, 1, 2)
    least = _whole(where, arguments[1]) if len(arguments) > 1 else 1
    if least * parts > samples:
        raise ConfigError(where, f"{parts} parts of at least {least} are more than the {samples} samples")
    return _positive(where, arguments[0], parameter), least


def _whole(where: str, text: str) -> int:
    if not text.isdecimal() or len(text) > 12 or int(text) < 1:
        raise ConfigError(where, f"{text!r} is not an integer of at least 1")
    return int(text)


def _positive(where: str, text: str, name: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 1e-3 <= number <= 1e6:
        raise ConfigError(where, f"{name} is {text!r}", hint="It must be a number from 0.001 to 1e6")
    return number


def _classes(where: str, labels: Any) -> npt.NDArray[Any]:
    given = to_numpy(labels)
    found = class_labels(given)
    if found is None:
        raise ConfigError(
            where,
            f"it needs one class label for each sample, found {given.dtype} {list(given.shape)}",
            hint=_WITHOUT_CLASSES,
        )
    return found
