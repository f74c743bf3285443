"""Graphs that users write down: two names or two zero-based numbers for each edge."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from rolecall.core.errors import ConfigError, nearest
from rolecall.core.notices import warn_once

_SEPARATOR: Final = re.compile(r"""<?-{1,2}>|\s-{1,2}(?=\s)|[\s,;:|"'()\[\]]""")
_ARROW: Final = re.compile(r"(?<![<-])-{1,2}>")
_NUMBER: Final = re.compile(r"\d{1,9}(\.0*)?|\d\.\d{1,30}e\+0\d", re.ASCII)  # the last as numpy.savetxt writes them
_HEADING: Final = re.compile(
    r"(source|src|from|start|target|tgt|dst|dest|destination|to|end|neighbou?r|u|v|i|j)([ _-]?(id|node))?"
    r"|(node|vertex|id)[ _-]?[12ab]?",
    re.IGNORECASE,
)


class _Row(NamedTuple):
    where: str
    cells: list[str]


class MemberNames:
    """Finds the member of a graph by its role id, the name of its node, or its position."""

    def __init__(self, members: Sequence[str]) -> None:
        self.members = members
        self._named: dict[str, list[str]] = {}
        for member in members:
            self._named.setdefault(member.partition("/")[0], []).append(member)
        self._named |= {member: [member] for member in members}
        self._takes_positions = not any(map(_NUMBER.fullmatch, self._named))  # else a number would mean two things

    def __contains__(self, name: str) -> bool:
        return name in self._named

    def by_name(self, name: str, where: str) -> str | None:
        """Return the member of that name, or the only one on the node of that name, or None."""
        found = self._named.get(name, [])
        if len(found) > 1:
            raise ConfigError(where, f"{name!r} could be {' or '.join(found[:3])}", hint="Write the role's full name")
        return found[0] if found else None

    def find(self, cell: str, where: str) -> str:
        """Return the member with this name or position; raise `ConfigError` if there is none."""
        if (member := self.by_name(cell, where)) is not None:
            return member
        count, position = len(self.members), _number(cell)
        if position is None or not self._takes_positions:
            hint = f"{nearest(cell, self._named)} The members are {self.members[0]} to {self.members[-1]}"
            raise ConfigError(where, f"{cell[:80]!r} is not a member of the graph", hint=hint.strip())
        if position >= count:
            hint = f"Number them from 0 to {count - 1}, or run as many nodes as the graph has"
            raise ConfigError(where, f"there is no member number {position} among {count}", hint=hint)
        return self.members[position]


def parse_edges(lines: Iterable[tuple[str, str]], members: Sequence[str]) -> list[tuple[str, str]]:
    """Return the edges in some lines, each of which comes with its location for messages.

    They may follow a header, or the number of members. After that number may also come a line of neighbours for each
    member. Raises `ConfigError` for every other line that is not an edge between two members.
    """
    names = MemberNames(members)
    rows = _read_rows(lines)
    rows = rows[_count_heading_rows(rows, names) :]
    if rows and _is_count(rows[0], len(rows) - 1, names):
        rows = rows[1:]
        if (edges := _parse_adjacency(rows, names)) is not None:
            return edges
    return [_parse_edge(row, names) for row in rows]


def parse_pairs(lines: Iterable[tuple[str, str]], members: Sequence[str]) -> list[tuple[str, str]]:
    """Return the edges as `parse_edges` does, for lines that have nothing else before them."""
    names = MemberNames(members)
    return [_parse_edge(row, names) for row in _read_rows(lines)]


def warn_of_directions(edges: Iterable[tuple[object, object]]) -> None:
    """Warn if some of the edges, which state a direction, have no edge back."""
    found = {(str(one), str(other)) for one, other in edges}
    if any((other, one) not in found for one, other in found):
        warn_once("The directions of the topology's edges are not used: each edge connects both ways.")


def _read_rows(lines: Iterable[tuple[str, str]]) -> list[_Row]:
    split = [(where, line, cells) for where, line in lines if (cells := _split(line))]
    warn_of_directions((cells[0], cells[-1]) for _, line, cells in split if _ARROW.search(line.partition("#")[0]))
    return [_Row(where, cells) for where, _, cells in split]


def _split(line: str) -> list[str]:
    text = unicodedata.normalize("NFC", line).partition("#")[0].strip().removesuffix("{}")  # networkx: no attributes
    if text.startswith(("%", "sep=")):
        return []
    if re.fullmatch(r"\d+-\d+", text):
        return text.split("-")
    return [cell for cell in _SEPARATOR.split(text) if cell]


def _number(cell: str) -> int | None:
    return int(float(cell)) if _NUMBER.fullmatch(cell) and float(cell).is_integer() else None


def _is_numbers(row: _Row) -> bool:
    return all(_number(cell) is not None for cell in row.cells)


def _count_heading_rows(rows: Sequence[_Row], names: MemberNames) -> int:
    """Return how many rows are a title or a header. One that might be an edge with wrong names is neither."""
    for at, row in enumerate(rows):
        if _is_numbers(row):
            return 0
        is_named = any(cell in names for cell in row.cells)
        is_header = len(row.cells) > 1 and all(map(_HEADING.fullmatch, row.cells[:2]))
        before_numbers = at + 1 < len(rows) and _is_numbers(rows[at + 1])
        if is_header and (not is_named or (before_numbers and all(map(_is_numbers, rows[at + 1 :])))):
            return at + 1
        if is_named or (len(row.cells) == 2 and any(_number(cell) is not None for cell in row.cells)):
            return 0
        if before_numbers:
            return at + 1
    return 0


def _is_count(row: _Row, following: int, names: MemberNames) -> bool:
    """Return whether a first row is the number of members, alone or with that of the edges."""
    count, numbers = len(names.members), [_number(cell) for cell in row.cells]
    if len(numbers) == 1 and numbers[0] is not None:
        if numbers[0] != count:
            hint = f"Run {numbers[0]} nodes, or correct the first line"
            raise ConfigError(row.where, f"the graph is for {numbers[0]} members, and there are {count}", hint=hint)
        return True
    return numbers == [count, following] and row.cells[0] not in names


def _parse_adjacency(rows: Sequence[_Row], names: MemberNames) -> list[tuple[str, str]] | None:
    """Return the edges if row `i` lists the neighbours of member `i`, each of which lists `i` in turn; else None."""
    if len(rows) != len(names.members) or not all(map(_is_numbers, rows)):
        return None
    listed = {(at, int(float(cell))) for at, row in enumerate(rows) for cell in row.cells}
    if any(one == other or (other, one) not in listed for one, other in listed):
        return None
    edges = [(names.members[one], names.members[other]) for one, other in sorted(listed)]
    is_pairs = all(len(row.cells) == 2 for row in rows)
    if is_pairs and {frozenset(_parse_edge(row, names)) for row in rows} != set(map(frozenset, edges)):
        problem = "the lines could be edges, or the neighbours of each member"
        raise ConfigError(rows[0].where, problem, hint="Write one edge a line, without the line that counts them")
    return edges


def _parse_edge(row: _Row, names: MemberNames) -> tuple[str, str]:
    if len(row.cells) != 2:
        hint = "Write one edge a line, without a weight, and begin comments with #"
        raise ConfigError(row.where, f"found {len(row.cells)} names, expected two", hint=hint)
    return names.find(row.cells[0], row.where), names.find(row.cells[1], row.where)
