"""Where data sets come from: files of CIFAR-10 and MNIST's kin, and scikit-learn's digits."""

from __future__ import annotations

import gzip
import hashlib
import importlib.util
import io
import logging
import math
import os
import pickletools
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from rolecall.core.errors import DataError, MissingDependency
from rolecall.core.file_formats import read_at_most
from rolecall.core.site_policy import get_site_policy
from rolecall.learn.data.access import data_path, require_allowed, reveal
from rolecall.learn.data.dataset import ArrayDataset

logger = logging.getLogger(__name__)

ENVIRONMENT = "ROLECALL_DATA"
SYSTEM = Path("/usr/share/datasets")  # where Debian's packages dataset-* put theirs


def find_files(
    name: str, files: Sequence[str], *, data_dir: str | os.PathLike[str] | None, folders: Iterable[str], advice: str
) -> dict[str, Path]:
    """Return the path of each of `files`, all from the first place that has them all, gzipped or not.

    Looks in `data_dir` alone where that is given; else in $ROLECALL_DATA and in Debian's directory. In each,
    first in the `folders` and then in the directory itself. Raises `DataError` naming what was missing where.
    """
    places = [root / folder for root in _roots(name, data_dir) for folder in (*folders, "")]
    missing: dict[Path, list[str]] = {}
    for place in places:
        found = {file: path for file in files if (path := _existing(place / file))}
        if len(found) == len(files):
            return found
        missing[place] = [file for file in files if file not in found]
    raise DataError(f"dataset {name!r}", _what_is_missing(missing, files), advice)


@contextmanager
def opened(path: Path) -> Iterator[gzip.GzipFile | io.BufferedReader]:
    """Open a file for reading, unzipped where its name ends in `.gz`; what fails raises `DataError`."""
    require_allowed(path)
    try:
        with gzip.open(path, "rb") if path.suffix.lower() == ".gz" else path.open("rb") as file:
            yield file
    except EOFError as error:
        raise DataError(path, "is truncated: the gzip stream ends too early") from error
    except (gzip.BadGzipFile, zlib.error) as error:
        raise DataError(path, "is not a valid gzip file" + reveal(f": {error}")) from None
    except OSError as error:
        raise DataError(path, f"cannot be read: {error.strerror or error}") from error


def read_content(path: Path, limit_bytes: int, hint: str) -> bytes:
    """Return the content of a file, as `opened` gives it; raise `DataError` with `hint` if it exceeds the limit."""
    with opened(path) as file:
        if path.stat().st_size <= limit_bytes and len(content := read_at_most(file, limit_bytes + 1)) <= limit_bytes:
            return content
    raise DataError(path, f"it is larger than {limit_bytes:,} bytes", hint)


def _roots(name: str, data_dir: str | os.PathLike[str] | None) -> list[Path]:
    if get_site_policy().data:
        return [data_path(name if data_dir is None else data_dir)]
    if data_dir is not None:
        return [Path(data_dir)]
    from_environment = os.environ.get(ENVIRONMENT)
    return [Path(from_environment), SYSTEM] if from_environment else [SYSTEM]


def _describe_wrong_label(labels: npt.NDArray[Any]) -> str:
    return reveal(f"holds the label {labels.max()}, expected 0 to 9", "holds a label above 9")


def _existing(path: Path) -> Path | None:
    zipped = path.with_name(path.name + ".gz")
    return next((candidate for candidate in (path, zipped) if candidate.is_file()), None)


def _what_is_missing(missing: Mapping[Path, Sequence[str]], files: Sequence[str]) -> str:
    begun = {place: names for place, names in missing.items() if len(names) < len(files)}
    if begun:
        place, names = next(iter(begun.items()))
        return f"{place} lacks {', '.join(names)}"
    return f"found none of {', '.join(files)} in {', '.join(map(str, missing))}"


# -------------------------------------------------------------------------------------------------------------- cifar

_RECORD = 1 + 3 * 32 * 32
_LIMIT_BYTES = 100_000 * _RECORD  # ten times what a batch holds
_FILES = {"train": [f"data_batch_{number}.bin" for number in range(1, 6)], "test": ["test_batch.bin"]}
_FOLDERS = ["cifar-10", "cifar-10-batches-bin", "cifar-10/cifar-10-batches-bin"]
_PYTHON_FOLDERS = ["cifar-10", "cifar-10-batches-py", "cifar-10/cifar-10-batches-py"]  # what torchvision downloads
_ADVICE = (
    "Unpack cifar-10-binary.tar.gz (of https://www.cs.toronto.edu/~kriz/cifar.html), or let torchvision download the "
    "dataset, and name the directory with data_dir= in Python, --data-dir in a command, or $ROLECALL_DATA"
)


def cifar10(part: str, data_dir: str | os.PathLike[str] | None = None) -> ArrayDataset:
    """Return the 50,000 training or 10,000 test images: x uint8 (n, 3, 32, 32), y 0 to 9 (Krizhevsky 2009).

    Raises `DataError` when files are missing or damaged.
    """
    paths = _find_batches(_FILES[part], data_dir)
    batches = [read_cifar_batch(path) if ".bin" in path.suffixes else _read_python_batch(path) for path in paths]
    images, labels = (np.concatenate(arrays) for arrays in zip(*batches, strict=True))
    return ArrayDataset(images, labels, 10, name="cifar-10")


def where_cifar10(data_dir: str | os.PathLike[str] | None = None) -> Path:
    """Return the directory that holds the files; raises `DataError` where none does."""
    return _find_batches([*_FILES["train"], *_FILES["test"]], data_dir)[0].parent


def _find_batches(names: list[str], data_dir: str | os.PathLike[str] | None) -> list[Path]:
    """Return the files of the binary version, or else those of the Python version."""
    try:
        return [*find_files("cifar-10", names, data_dir=data_dir, folders=_FOLDERS, advice=_ADVICE).values()]
    except DataError:
        names = [name.removesuffix(".bin") for name in names]
        with suppress(DataError):
            return [*find_files("cifar-10", names, data_dir=data_dir, folders=_PYTHON_FOLDERS, advice="").values()]
        raise


def _read_python_batch(path: Path) -> tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]:
    """Return the images and labels of a file of the Python version.

    The file is a pickle, and loading one can run code. So its opcodes are only scanned for the labels and the pixels.
    """
    content = read_content(path, _LIMIT_BYTES, "Give a batch of CIFAR-10")
    labels: list[int] = []
    key, pixels, previous, is_by_column = b"", b"", "", False
    try:
        for opcode, value, _ in pickletools.genops(content):
            if isinstance(value, str | bytes):
                key = value.encode("latin-1") if isinstance(value, str) else value
                if len(key) > len(pixels):
                    pixels, is_by_column = key, previous == "NEWTRUE"
            elif key == b"labels" and opcode.name.startswith("BININT"):
                labels.append(value or 0)
            previous = opcode.name
        if not labels or min(labels) < 0 or max(labels) > 9:
            raise ValueError("it has no labels from 0 to 9")
        rows = np.frombuffer(pixels, np.uint8).reshape(len(labels), _RECORD - 1, order="F" if is_by_column else "C")
    except ValueError as error:
        raise DataError(path, "is not a batch of CIFAR-10" + reveal(f": {error}"), "Download it again") from None
    return rows.reshape(-1, 3, 32, 32), np.array(labels, np.int64)


def read_cifar_batch(path: str | os.PathLike[str]) -> tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]:
    """Return the images (n, 3, 32, 32) and labels of one file, gzipped or not.

    A record is a label and then the 1,024 red, the 1,024 green and the 1,024 blue values, each row by row:
    planes, not pixels, so that the record's own order is (channel, row, column).
    """
    path = Path(path)
    content = read_content(path, _LIMIT_BYTES, "Give a batch of CIFAR-10")
    if not content or len(content) % _RECORD:
        whole, rest = divmod(len(content), _RECORD)
        raise DataError(path, f"is truncated: it has {whole:,} records of {_RECORD:,} bytes and {rest:,} bytes more")
    records = np.frombuffer(content, np.uint8).reshape(-1, _RECORD)
    labels = records[:, 0].astype(np.int64)
    if labels.max() > 9:
        raise DataError(path, _describe_wrong_label(labels), "Is it CIFAR-10's binary version?")
    return records[:, 1:].reshape(-1, 3, 32, 32), labels


# -------------------------------------------------------------------------------------------------------------- digits

_SAMPLES, _PIXELS, _MAXIMUM = 1797, 64, 16


def digits(part: str, data_dir: str | os.PathLike[str] | None = None) -> ArrayDataset:
    """Return the training (four fifths) or the test samples: x float32 (n, 1, 8, 8) from 0 to 1, y 0 to 9.

    Of each digit, in the order of the file, every fifth sample is for testing: a split that no library can
    change. Raises `MissingDependency` without scikit-learn.
    """
    rows = _rows()
    x = (rows[:, :_PIXELS] / _MAXIMUM).astype(np.float32).reshape(-1, 1, 8, 8)
    y = rows[:, _PIXELS].astype(np.int64)
    test = _every_fifth_of_each(y)
    chosen = test if part == "test" else ~test
    return ArrayDataset(x[chosen], y[chosen], 10, name="digits")


def where_digits(data_dir: str | os.PathLike[str] | None = None) -> Path | None:
    """Return the directory of scikit-learn, or None where it is not installed."""
    found = importlib.util.find_spec("sklearn")
    return Path(found.origin).parent if found and found.origin else None


def _every_fifth_of_each(y: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    test = np.zeros(len(y), np.bool_)
    for label in np.unique(y):
        test[np.flatnonzero(y == label)[4::5]] = True
    return test


def _rows() -> npt.NDArray[Any]:
    home = where_digits()
    if home is None:
        raise MissingDependency("scikit-learn", needed_for="the dataset 'digits'", extra="data")
    # Reading the file takes 30 ms; importing scikit-learn to have it read takes two seconds.
    path = home / "datasets" / "data" / "digits.csv.gz"
    rows = np.loadtxt(path, delimiter=",") if path.is_file() else _rows_by_sklearn()
    if rows.shape != (_SAMPLES, _PIXELS + 1):
        raise DataError(path, f"has the shape {list(rows.shape)}, expected {[_SAMPLES, _PIXELS + 1]}")
    return rows


def _rows_by_sklearn() -> npt.NDArray[Any]:
    from sklearn.datasets import load_digits

    bunch = load_digits()
    return np.column_stack([bunch.data, bunch.target])


# -------------------------------------------------------------------------------------------------------------- idx

_DTYPES = {0x08: "u1", 0x09: "i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
_IDX_LIMIT_BYTES = 4 << 30
_PREFIX = {"train": "train", "test": "t10k"}
_IDX_FOLDERS = {  # the last two of each are torchvision's
    "fashion-mnist": ["fashion-mnist", "FashionMNIST/raw", "raw"],
    "mnist": ["mnist", "MNIST/raw", "raw"],
}
_IDX_ADVICE = {
    "fashion-mnist": "Install Debian's package dataset-fashion-mnist (apt install dataset-fashion-mnist), or",
    "mnist": "Download it, for example with torchvision.datasets.MNIST(root, download=True), and",
}
_LABEL_CHECKSUMS = {
    "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5": "mnist",
    "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2": "mnist",
    "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9": "fashion-mnist",
    "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34": "fashion-mnist",
}
"""SHA-256 of the unzipped training and test labels. The files of both datasets have the same names and sizes."""


def fashion_mnist(part: str, data_dir: str | os.PathLike[str] | None = None) -> ArrayDataset:
    """Return the 60,000 training or 10,000 test images: x uint8 (n, 1, 28, 28), y 0 to 9 (Xiao et al. 2017).

    Raises `DataError` when the files are missing, damaged or do not belong together.
    """
    return _read_idx_dataset("fashion-mnist", part, data_dir)


def mnist(part: str, data_dir: str | os.PathLike[str] | None = None) -> ArrayDataset:
    """Return the handwritten digits of LeCun et al. (1998), in the form of `fashion_mnist`."""
    return _read_idx_dataset("mnist", part, data_dir)


def _read_idx_dataset(name: str, part: str, data_dir: str | os.PathLike[str] | None) -> ArrayDataset:
    images_path, labels_path = _paths(name, part, data_dir)
    images, labels = read_idx(images_path), read_idx(labels_path)
    if images.dtype != np.uint8 or images.shape[1:] != (28, 28):
        raise DataError(images_path, f"holds {images.dtype} {list(images.shape)}, expected uint8 [n, 28, 28]")
    if labels.dtype != np.uint8 or labels.shape != images.shape[:1]:
        raise DataError(labels_path, f"holds {labels.dtype} {list(labels.shape)}, expected uint8 [{len(images)}]")
    if labels.size and labels.max() > 9:
        raise DataError(labels_path, _describe_wrong_label(labels))
    if name != "mnist" and _identify_labels(labels_path) == "mnist":  # released programs had no other name for it
        logger.warning("%s belongs to MNIST, not to Fashion-MNIST. Use the dataset 'mnist'.", labels_path)
    return ArrayDataset(images[:, np.newaxis], labels.astype(np.int64), 10, name=name)


def where_fashion_mnist(data_dir: str | os.PathLike[str] | None = None) -> Path:
    """Return the directory that holds the files; raises `DataError` where none does."""
    _paths("fashion-mnist", "test", data_dir)
    return _paths("fashion-mnist", "train", data_dir)[0].parent


def where_mnist(data_dir: str | os.PathLike[str] | None = None) -> Path:
    """Return the directory that holds the files; raise `DataError` if none does."""
    _paths("mnist", "test", data_dir)
    return _paths("mnist", "train", data_dir)[0].parent


def _paths(name: str, part: str, data_dir: str | os.PathLike[str] | None) -> tuple[Path, Path]:
    names = [f"{_PREFIX[part]}-images-idx3-ubyte", f"{_PREFIX[part]}-labels-idx1-ubyte"]
    advice = (
        f"{_IDX_ADVICE[name]} name the directory that holds its IDX files with data_dir= in Python, --data-dir in a "
        "command, or $ROLECALL_DATA"
    )
    images, labels = find_files(name, names, data_dir=data_dir, folders=_IDX_FOLDERS[name], advice=advice).values()
    if name == "mnist" and _identify_labels(labels) == "fashion-mnist":
        raise DataError(labels, "belongs to Fashion-MNIST, not to MNIST", advice)
    return images, labels


def _identify_labels(path: Path) -> str | None:
    with opened(path) as file:
        return _LABEL_CHECKSUMS.get(hashlib.sha256(read_at_most(file, 1 << 16)).hexdigest())


def read_idx(path: str | os.PathLike[str]) -> npt.NDArray[Any]:
    """Return the array in an IDX file, gzipped when its name ends in `.gz`.

    The header is two zero bytes, a type, the number of dimensions and the dimensions (32 bits each,
    big-endian). Raises `DataError` that says what was found and what was expected.
    """
    path = Path(path)
    with opened(path) as file:
        return _read_array(path, file)


def _read_array(path: Path, file: io.BufferedIOBase) -> npt.NDArray[Any]:
    magic = _exactly(path, file, 4, "the magic number")
    dtype = _DTYPES.get(magic[2])
    if magic[:2] != b"\0\0" or dtype is None or magic[3] == 0:
        expected = "0000 08 03 for images, 0000 08 01 for labels"
        found = reveal(magic.hex(), "other bytes")
        raise DataError(path, f"is not an IDX file: it begins with {found}, expected {expected}")
    dimensions = np.frombuffer(_exactly(path, file, 4 * magic[3], "the dimensions"), ">u4")
    shape = tuple(int(dimension) for dimension in dimensions)
    size = math.prod(shape) * np.dtype(dtype).itemsize
    if size > _IDX_LIMIT_BYTES:
        raise DataError(path, f"claims {list(shape)} values, {size:,} bytes; the limit is {_IDX_LIMIT_BYTES:,}")
    values = _exactly(path, file, size, f"{list(shape)} values")
    if file.read(1):
        raise DataError(path, f"continues after the {list(shape)} values that its header announces")
    native = np.dtype(dtype).newbyteorder("=")
    return np.frombuffer(values, dtype).astype(native, copy=False).reshape(shape)


def _exactly(path: Path, file: io.BufferedIOBase, count: int, what: str) -> bytes:
    found = read_at_most(file, count)
    if len(found) != count:
        raise DataError(path, f"is truncated: {what} take {count:,} bytes, but {len(found):,} are left")
    return found
