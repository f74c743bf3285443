"""Readers take memory by what a file holds: not by their limit, and not by what the file claims."""

from __future__ import annotations

import gzip
import json
import os
import tracemalloc
from contextlib import suppress
from functools import partial

import numpy as np
import pytest

import rolecall as rc
from rolecall.comparing import Comparison, runs
from rolecall.errors import DataError
from rolecall.learn import read_leaf, read_movielens, read_tables
from rolecall.learn.data import sources


def measure_peak_bytes(read):
    """Return the most bytes that Python and NumPy have reserved at once, which does not depend on the machine."""
    with suppress(DataError):
        read()  # imports
    tracemalloc.start()
    try:
        with suppress(DataError):
            read()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def with_header(entries):
    header = json.dumps(entries).encode()
    return len(header).to_bytes(8, "little") + header


LEAF = json.dumps({"users": ["a"], "user_data": {"a": {"x": [[1] * 784], "y": [3]}}}).encode()
CLAIM = with_header({"w": {"dtype": "U8", "shape": [2**31], "data_offsets": [0, 2**31]}})
SMALL = {
    "a.csv": (b"x,y\n1,0\n", partial(read_tables, label="y")),
    "a.csv.GZ": (gzip.compress(b"x,y\n1,0\n"), partial(read_tables, label="y")),
    "u.data": (b"1\t2\t3\t4\n", read_movielens),
    "leaf.json": (LEAF, lambda path: read_leaf("femnist", path, path)),
    "batch.bin": (bytes(3073), sources.read_cifar_batch),
    "comparison.json": (b'{"runs": []}', Comparison.load),
    "claims.idx": (b"\0\0\x08\x01\xf0\0\0\0", sources.read_idx),
    "claims.safetensors": (CLAIM, rc.Tensors.load),
    "claims a header.safetensors": ((2**26).to_bytes(8, "little"), rc.Tensors.load),
}


@pytest.mark.parametrize("name", SMALL)
def test_a_small_file_takes_little_memory(name, tmp_path):
    pytest.importorskip("pyarrow")
    content, read = SMALL[name]
    (tmp_path / name).write_bytes(content)
    assert measure_peak_bytes(partial(read, tmp_path / name)) < 4 << 20
    if name.startswith("claims"):
        with pytest.raises(DataError, match=r"truncated|not a complete"):
            read(tmp_path / name)
    else:
        read(tmp_path / name)


@pytest.mark.parametrize("read", [rc.Tensors.load, Comparison.load, sources.read_cifar_batch])
def test_a_large_file_of_another_kind_is_refused_without_being_read(read, tmp_path):
    (file := tmp_path / "other").touch()
    os.truncate(file, 2**30 + 1)  # sparse
    assert measure_peak_bytes(partial(read, file)) < 4 << 20
    with pytest.raises(DataError, match=r"other: (is not a complete safetensors|it is larger than)"):
        read(file)


def test_the_limit_holds_for_what_a_file_unpacks_to(tmp_path, monkeypatch):
    monkeypatch.setattr(runs, "_LIMIT_BYTES", 1000)
    (file := tmp_path / "a.json.gz").write_bytes(gzip.compress(b'{"runs": []}'.ljust(1001)))
    with pytest.raises(DataError, match="larger than 1,000 bytes"):
        Comparison.load(file)


def test_a_model_is_read_with_one_copy(tmp_path):
    model = rc.Tensors({"a": np.arange(2**20, dtype="f4"), "n": np.array(3), "none": np.zeros((0, 2), "f2")})
    model.save(file := tmp_path / "m.safetensors")
    assert measure_peak_bytes(partial(rc.Tensors.load, file)) < 1.5 * model.nbytes
    assert rc.Tensors.load(file) == model


def test_a_device_and_an_impossible_shape_are_not_tensors(tmp_path):
    with pytest.raises(DataError, match="cannot be read"):
        rc.Tensors.load(os.devnull)
    (file := tmp_path / "m").write_bytes(with_header({"w": {"dtype": "U8", "shape": [0] * 99, "data_offsets": [0, 0]}}))
    with pytest.raises(DataError, match="not a complete safetensors file"):
        rc.Tensors.load(file)
