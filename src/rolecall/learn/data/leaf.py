"""Read the data sets of the LEAF benchmark (Caldas et al. 2018) from the JSON files that its scripts write."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

import msgspec
import numpy as np

from rolecall.core.decoding import decode_unicode
from rolecall.core.errors import ConfigError, DataError, nearest, summary_of
from rolecall.core.imports import require_package
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.access import data_path, hiding_causes, require_allowed, reveal
from rolecall.learn.data.dataset import ArrayDataset, as_float
from rolecall.learn.data.sources import read_content

__all__ = ("read_leaf",)

CHARACTERS: Final = 97
"""Shakespeare's classes: 0 for any other character, 1 to 95 for printable ASCII, and 96 for a line break."""
WORDS: Final = 9_999
"""Reddit's classes by default: 0 for padding, 1 for an unknown word, and the most frequent words."""

_NAMES: Final = ("femnist", "celeba", "shakespeare", "reddit")
_LIMIT_BYTES: Final = 4 << 30
_PAD: Final = "<PAD>"
_UNKNOWN: Final = "<UNK>"

_Place: TypeAlias = str | os.PathLike[str]
_Convert: TypeAlias = Callable[[bytes], tuple[Array, Array]]


class _File(msgspec.Struct):
    """One file. Each user's samples stay unparsed until their turn, since Python's floats take ten times the memory."""

    users: list[str]
    user_data: dict[str, msgspec.Raw]


class _Pixels(msgspec.Struct):
    x: list[list[float]]
    y: list[float]


class _Names(msgspec.Struct):
    x: list[str]
    y: list[float]


class _Lines(msgspec.Struct):
    x: list[str]
    y: list[str]


class _Targets(msgspec.Struct):
    target_tokens: list[list[str]]


class _Comments(msgspec.Struct):
    x: list[list[list[str]]]
    y: list[_Targets]


class _Counted(msgspec.Struct):
    x: list[msgspec.Raw]
    y: list[msgspec.Raw]


def read_leaf(
    name: Literal["femnist", "celeba", "shakespeare", "reddit"],
    train: _Place,
    test: _Place,
    *,
    images: _Place | None = None,
    words: int | None = None,
) -> tuple[ArrayDataset, ArrayDataset]:
    """Return the training and the test samples of a LEAF dataset.

    Both know the user of each sample, so `partition="users"` gives whole users to the clients.

    Args:
        name: which dataset the files hold.
        train, test: a JSON file, or a directory of them.
        images: for `celeba`, the directory of the pictures, as JPEG or PNG.
        words: for `reddit`, the size of the vocabulary (9,999), which is counted from the training files.

    Raises:
        DataError: a file is missing, damaged, or of another dataset.
    """
    where = f"read_leaf({name!r})"
    if str(name) not in _NAMES:
        hint = f"Choose one of {', '.join(_NAMES)}.{nearest(name, _NAMES)}"
        raise ConfigError(where, "there is no such dataset", hint=hint)
    if (images is None) == (name == "celeba"):
        raise ConfigError(where, f"images is {images!r}", hint="Give the directory of the pictures for celeba only")
    if words is not None and (name != "reddit" or words < 3):
        raise ConfigError(where, f"words is {words}", hint="It is for reddit only, and at least 3")
    convert: _Convert
    if name == "femnist":
        convert, classes = _convert_femnist, 62
    elif name == "shakespeare":
        convert, classes = _convert_shakespeare, CHARACTERS
    elif images is not None:
        convert, classes = partial(_convert_celeba, data_path(images)), 2
    else:
        classes = words or WORDS
        convert = partial(_convert_reddit, _count_vocabulary(train, classes))
    numbers: dict[str, int] = {}
    return _read_part(name, train, convert, classes, numbers), _read_part(name, test, convert, classes, numbers)


@hiding_causes("read_leaf")
def _read_part(name: str, place: _Place, convert: _Convert, classes: int, numbers: dict[str, int]) -> ArrayDataset:
    """Return the samples of all users; `numbers` gives a user the same number in both parts."""
    xs, ys, users = list[Array](), list[Array](), list[Array]()
    for path, user, (x, y) in _convert_users(place, convert):
        if not len(y):
            continue
        if y.min() < 0 or y.max() >= classes:
            raise DataError(
                path, f"{_show_user(user)} has a label outside 0 to {classes - 1}", f"Give the files of {name}"
            )
        if xs and x.shape[1:] != xs[0].shape[1:]:
            problem = f"the samples of {_show_user(user)} have the shape {x.shape[1:]}, earlier ones {xs[0].shape[1:]}"
            raise DataError(path, problem, "Preprocess all files with the same settings")
        xs.append(x)
        ys.append(y.astype(np.int64))
        users.append(np.full(len(y), numbers.setdefault(user, len(numbers)), np.int32))
    if not xs:
        raise DataError(place, "it holds no samples", "Run LEAF's preprocessing again, with a larger fraction")
    if len({x.dtype for x in xs}) > 1:
        xs = [as_float(x) for x in xs]
    return ArrayDataset(np.concatenate(xs), np.concatenate(ys), classes, users=np.concatenate(users), name=name)


def _convert_users(place: _Place, convert: Callable[[bytes], Any]) -> Iterator[tuple[Path, str, Any]]:
    """Yield the file, the name and the converted samples of each user, in the order of the files' names."""
    seen: dict[str, Path] = {}
    for path in _list_files(data_path(place)):
        file = _read_file(path)
        for user in file.users:
            if user in seen:
                raise DataError(path, f"{_show_user(user)} is also in {seen[user].name}", "Remove the duplicate")
            seen[user] = path
            try:
                raw = bytes(file.user_data[user])
                counted = msgspec.json.decode(raw, type=_Counted)
                if len(counted.x) != len(counted.y):
                    raise ValueError(f"{len(counted.x)} samples have {len(counted.y)} labels")
                converted = convert(raw)
            except (msgspec.DecodeError, ValueError, OverflowError, RecursionError) as error:
                hint = "Check that the file is of this dataset, or run LEAF's preprocessing again"
                raise DataError(path, f"{_show_user(user)}: {reveal(error, 'its samples are invalid')}", hint) from None
            yield path, user, converted


def _show_user(user: str) -> str:
    return reveal(f"user {user!r}", "a user")


def _list_files(place: Path) -> list[Path]:
    if not place.is_dir():
        return [place]
    names = (path for path in place.iterdir() if not path.name.startswith("."))
    found = sorted(path for path in names if path.name.lower().endswith((".json", ".json.gz")))
    if not found:
        raise DataError(place, "it holds no .json file", "Give LEAF's directory data/train or data/test")
    return found


def _read_file(path: Path) -> _File:
    content = read_content(path, _LIMIT_BYTES, "Split it by users")
    try:
        file = msgspec.json.decode(content if content[:2] == b'{"' else decode_unicode(content), type=_File)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        problem = "it is not a LEAF file" + reveal(f": {error}")
        raise DataError(path, problem, "Expected JSON with `users` and `user_data`") from None
    if odd := set(file.users) ^ file.user_data.keys():
        problem = f"{_show_user(min(odd))} is in only one of `users` and `user_data`"
        raise DataError(path, problem, "Run LEAF's preprocessing again")
    return file


def _convert_femnist(raw: bytes) -> tuple[Array, Array]:
    user = msgspec.json.decode(raw, type=_Pixels)
    x = _stack(user.x, np.float32, 784).reshape(-1, 1, 28, 28)
    if x.size and not 0 <= x.min() <= x.max() <= 1:
        raise ValueError(f"pixels range from {x.min():g} to {x.max():g}, expected 0 to 1")
    pixels = np.rint(x * 255).astype(np.uint8)  # a quarter of the memory, where it loses nothing
    return pixels if np.allclose(as_float(pixels), x, rtol=0, atol=1e-6) else x, _convert_labels(user.y)


def _convert_celeba(directory: Path, raw: bytes) -> tuple[Array, Array]:
    user = msgspec.json.decode(raw, type=_Names)
    return np.array([_read_picture(directory, name) for name in user.x], np.uint8), _convert_labels(user.y)


def _convert_labels(labels: Sequence[float]) -> Array:
    """Return whole numbers as integers; LEAF writes CelebA's as 0.0 and 1.0."""
    if (odd := next((label for label in labels if not label.is_integer()), None)) is not None:
        raise ValueError(f"the label {odd} is not a whole number")
    return np.array([int(label) for label in labels], np.int64)


def _read_picture(directory: Path, name: str) -> Array:
    with require_package("PIL", needed_for="reading CelebA's pictures", extra="data"):
        from PIL import Image

    if Path(name).name != name or not Path(name).stem:
        raise ValueError(f"{name!r} is not the name of a file")
    path = directory / name
    if not path.exists() and path.with_suffix(".png").exists():  # the files always name JPEGs
        path = path.with_suffix(".png")
    require_allowed(path)
    try:
        with Image.open(path, formats=("JPEG", "PNG")) as picture:
            return np.asarray(picture.convert("RGB").resize((84, 84))).transpose(2, 0, 1)
    except (OSError, SyntaxError, Image.DecompressionBombError) as error:
        where, problem = reveal(path, str(directory)), reveal(summary_of(error), "a picture is missing or damaged")
        raise DataError(where, problem, "Set images= to the directory of CelebA's pictures") from None


def _convert_shakespeare(raw: bytes) -> tuple[Array, Array]:
    user = msgspec.json.decode(raw, type=_Lines)
    return _number_characters(user.x, 80), _number_characters(user.y, 1).ravel()


def _number_characters(lines: Sequence[str], length: int) -> Array:
    _require_length(lines, length)
    codes = np.frombuffer("".join(lines).encode("utf-32-le"), "<u4").reshape(-1, length).astype(np.int32)
    numbers = np.where((codes >= 32) & (codes < 127), codes - 31, np.where(codes == 10, CHARACTERS - 1, 0))
    return numbers.astype(np.int16)  # uint8 would be taken for pixels


@hiding_causes("read_leaf")
def _count_vocabulary(train: _Place, size: int) -> dict[str, int]:
    counts = Counter[str]()
    for _, _, user in _convert_users(train, partial(msgspec.json.decode, type=_Comments)):
        counts.update(word for comment in user.x for row in comment for word in row)
    words = sorted(counts.keys() - {_PAD, _UNKNOWN}, key=lambda word: (-counts[word], word))
    return {word: number for number, word in enumerate([_PAD, _UNKNOWN, *words][:size])}


def _convert_reddit(vocabulary: dict[str, int], raw: bytes) -> tuple[Array, Array]:
    user = msgspec.json.decode(raw, type=_Comments)
    rows, labels = list[list[int]](), list[int]()
    for comment, targets in zip(user.x, user.y, strict=True):
        if len(comment) != len(targets.target_tokens):
            raise ValueError(f"a comment of {len(comment)} rows has {len(targets.target_tokens)} rows of targets")
        for row, target in zip(comment, targets.target_tokens, strict=True):
            if words := [word for word in target if word != _PAD]:
                rows.append([vocabulary.get(word, 1) for word in row])
                labels.append(vocabulary.get(words[-1], 1))
    return _stack(rows, np.int32, len(rows[0]) if rows else 0), np.array(labels, np.int64)


def _stack(rows: Sequence[Sequence[float]], dtype: type[np.generic], length: int) -> Array:
    _require_length(rows, length)
    return np.array(rows, dtype).reshape(len(rows), length)


def _require_length(rows: Sequence[Sequence[object]], length: int) -> None:
    for number, row in enumerate(rows, 1):
        if len(row) != length:
            raise ValueError(f"sample {number} has the length {len(row)}, expected {length}")
