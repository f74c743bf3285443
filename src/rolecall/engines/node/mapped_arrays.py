"""Large arrays of an application, kept once in memory for all hosts on the conductor's machine."""

from __future__ import annotations

import mmap
import os
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np

from rolecall.wire.link.shared_memory import SWITCH
from rolecall.wire.transport.memory_files import create_memory_file

Tables: TypeAlias = dict[int, list[Any]]

LEAST_BYTES: Final = 16 << 20
MOST_FILES: Final = 16
"""Each array takes an open file; further ones are sent."""


class MappedArray(msgspec.Struct, frozen=True):
    """The file with the array that belongs in an entry of the table of an object."""

    table: int
    entry: int
    path: str
    dtype: str
    shape: tuple[int, ...]
    is_writable: bool


class ArrayFiles:
    """Copies large arrays to files in memory, which processes of the same user can map until `close`."""

    def __init__(self) -> None:
        self._descriptors: dict[int, int] = {}  # by the id of the array, which the run keeps alive

    def take_out(self, tables: Tables) -> tuple[Tables, list[MappedArray]]:
        """Return tables without their large arrays, and the files of these; blocks."""
        rest: Tables = dict(tables)
        mapped: list[MappedArray] = []
        for number, table in tables.items() if os.environ.get(SWITCH) != "0" else ():
            for index, (kind, *parts) in enumerate(table):
                if kind == "array" and (path := self._store(array := parts[0])) is not None:
                    rest[number] = [*rest[number][:index], None, *table[index + 1 :]]
                    mapped.append(MappedArray(number, index, path, array.dtype.str, array.shape, parts[1]))
        return rest, mapped

    def _store(self, array: np.ndarray[Any, Any]) -> str | None:
        if array.nbytes < LEAST_BYTES or array.dtype.kind not in "biuf":
            return None
        if id(array) not in self._descriptors:
            if len(self._descriptors) >= MOST_FILES:
                return None
            try:
                with open(create_memory_file("rolecall-data"), "wb") as file:
                    file.write(np.ascontiguousarray(array).data)
                    file.flush()
                    self._descriptors[id(array)] = os.dup(file.fileno())
            except OSError:  # this system has no such files, or no room
                return None
        return f"/proc/{os.getpid()}/fd/{self._descriptors[id(array)]}"

    def close(self) -> None:
        """Close the files; existing mappings stay valid."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])


def map_arrays(tables: Tables, mapped: list[MappedArray]) -> None:
    """Put arrays back into their tables; a write to one stays in this process. Raises `OSError`."""
    for each in mapped:
        with open(each.path, "rb") as file:
            memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY if each.is_writable else mmap.ACCESS_READ)
        array = np.frombuffer(memory, each.dtype).reshape(each.shape)
        tables[each.table][each.entry] = ["array", array, False]  # so that it is not copied
