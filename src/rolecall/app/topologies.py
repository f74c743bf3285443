"""Topologies: the graphs over roles that decentralised learning runs on, by name.

========================  ================================================================================
`complete`                all pairs
`ring`                    each member with the one before and the one after, the last with the first
`line`                    a ring without the edge from the last to the first
`star`, `star(NAME)`      all with the first member, or with the one named
`grid`                    rows and columns as square as the number allows, the last row possibly shorter
`regular(K)`              a random graph with K neighbours each; complete where there are too few members
`small-world(K, P)`       Watts-Strogatz: a ring with K neighbours each, edges rewired with probability P
`random(P)`               Erdos-Renyi: every pair with probability P
`file(PATH)`              the edges in a text file: two names or zero-based numbers a line, `#` begins a comment
`pairs(EDGES)`            the same without a file, with a `;` between edges: `pairs(a b; b c)`
`edges(ROWS)`             the indexes of each member's neighbours, a `;` after each member: what `edges_of` writes
`dynamic(GRAPH)`          one of the random graphs, drawn anew for each round: `dynamic(regular(4))`
`knn(K)`                  each member with the K others whose labels are least like its own
========================  ================================================================================

Edges have no direction. Random graphs are drawn until they are connected, and depend on the seed and the members alone,
not on their order.

The last two are chosen during the run, by the element `changing_graph` that the builders `dpsgd`, `gossip` (`dynamic`
only) and others give to their roles. The relationship then holds everybody who can become a neighbour: all members.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
import random
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from rolecall.app.edge_lists import MemberNames, parse_edges, parse_pairs, warn_of_directions
from rolecall.core.call_text import split_call
from rolecall.core.decoding import decode_unicode
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.file_formats import read_at_most
from rolecall.core.ids import natural_key
from rolecall.core.notices import warn_once
from rolecall.core.scalars import python_number

if TYPE_CHECKING:
    import networkx

logger = logging.getLogger(__name__)

Edges = Iterable[tuple[str, str]]

_DRAWS_LIMIT = 200  # draws of a random graph before it is called too sparse to be connected
_FILE_LIMIT_BYTES = 64 * 2**20

_RANDOM_KINDS = ("regular(K)", "small-world(K, P)", "random(P)")

_last_read: dict[Path, str] = {}


class _Topology(NamedTuple):
    """A topology with its arguments: K as a whole number, P as a probability, names as text."""

    text: str
    kind: str
    arguments: tuple[Any, ...]
    content: str = ""  # of its file, so that a graph is not taken from the cache after the file has changed

    @property
    def where(self) -> str:
        return f"topology {self.text if len(self.text) <= 200 else self.text[:200] + '...'!r}"

    def error(self, problem: str, hint: str = "") -> ConfigError:
        return ConfigError(self.where, problem, hint=hint)


def neighbours(topology: str, members: Sequence[str], seed: int = 0) -> dict[str, list[str]]:
    """Return the neighbours of each member, members and neighbours in natural order.

    `members` are role ids or node names, in any order; a member alone, or in a file that does not name it, has no
    neighbours. The lists are the caller's own.

    Raises:
        ConfigError: the topology is unknown, or cannot be made of that many members.
    """
    return draw_graph(topology, sorted(set(members), key=natural_key), seed)


def draw_graph(topology: str, members: Sequence[str], seed: int) -> dict[str, list[str]]:
    """Like `neighbours`, with the members numbered in the given order."""
    ordered = tuple(members)
    parsed = _parsed(topology)
    if parsed.kind == "file(PATH)" and len(ordered) > 1:
        parsed = parsed._replace(content=_read(parsed))
    return {member: list(others) for member, others in _graph(parsed, ordered, seed).items()}


def parse_changing(topology: str) -> tuple[str, Any] | None:
    """Return `("dynamic", GRAPH)` or `("knn", K)` for a topology that is chosen during the run, else None.

    GRAPH is None for a bare `dynamic`, which stands for the edges of a function.
    """
    name = topology.partition("(")[0].strip()
    return (name, next(iter(_parsed(topology).arguments), None)) if name in ("dynamic", "knn") else None


def list_pairs(graph: Any, *, keeps_directions: bool = False) -> list[tuple[Any, Any]]:
    """Return the edges of a networkx graph, a mapping of members to their neighbours, or an iterable of pairs."""
    weights: list[Any] = []
    is_networkx = isinstance(graph, getattr(sys.modules.get("networkx"), "Graph", ()))
    if is_networkx:
        weights = [weight for _, _, weight in graph.edges(data="weight")]
    try:
        if isinstance(graph, Mapping):
            found = [(one, other, _read_weight(row, other)) for one, row in graph.items() for other in row]
            pairs, weights = [each[:2] for each in found if each[2] != 0], [each[2] for each in found if each[2] != 0]
        else:
            pairs = [(one, other) for one, other in (graph.edges() if hasattr(graph, "edges") else graph)]
    except TypeError, ValueError:
        hint = "Give a name such as 'ring', a path, a networkx graph, or pairs of names or zero-based numbers"
        raise ConfigError("topology", f"this {type(graph).__name__} is not a list of edges", hint=hint) from None
    if not keeps_directions and (graph.is_directed() if is_networkx else isinstance(graph, Mapping)):
        warn_of_directions(pairs)
    if any(isinstance(weight, Real) and weight != 1 for weight in weights):
        cure = "A packaged architecture has its own rule for weights; give them to your own roles as an option"
        warn_once(f"The weights of the topology's edges are not used. {cure}.")
    return pairs


def _read_weight(row: object, other: object) -> Real | None:
    """Return a neighbour's number in a row of a mixing matrix, where 0 means no edge; None if it has none."""
    weight = python_number(row[other]) if isinstance(row, Mapping) else None
    return weight if isinstance(weight, Real) else None


def describe_graph(graph: Any) -> str:
    """Return the topology for a path, a networkx graph, a mapping of members to their neighbours, or pairs."""
    if isinstance(graph, str):  # a path is text too once it has been a parameter
        is_path = re.search(r"[./\\]", graph.partition("(")[0]) or re.search(r"\)\.\w+$", graph)
        return f"file({graph})" if is_path and "$" not in graph else graph
    if isinstance(graph, os.PathLike):
        return f"file({os.fspath(graph)})"
    return f"pairs({'; '.join(f'{one} {other}' for one, other in list_pairs(graph))};)"


def edges_of(graph: dict[str, list[str]]) -> str:
    """Return what `neighbours` has drawn as a topology of its own, which depends on no file, seed or library."""
    places = {member: str(place) for place, member in enumerate(graph)}
    return f"edges({';'.join(' '.join(places[other] for other in others) for others in graph.values())};)"


@lru_cache(maxsize=64)  # every member of a group asks for the same one
def _graph(topology: _Topology, members: tuple[str, ...], seed: int) -> dict[str, list[str]]:
    digest = blake2b(f"{seed}/{topology.text}".encode(), digest_size=8).digest()
    found: dict[str, set[str]] = {member: set() for member in members}
    if len(members) > 1:
        for one, other in _KINDS[topology.kind](topology, members, random.Random(int.from_bytes(digest, "big"))):
            found[one].add(other)
            found[other].add(one)
    return {member: sorted(others - {member}, key=natural_key) for member, others in found.items()}


def _parsed(text: str) -> _Topology:
    name, given = split_call(f"topology {text!r}", str(text), unsplit=("file", "pairs", "edges", "dynamic"))
    forms = {kind.partition("(")[0]: kind for kind in _KINDS}
    kind = forms.get(name, "")
    wanted = kind.partition("(")[2].rstrip(")").split(", ") if "(" in kind else []
    topology = _Topology(text, kind, ())
    if not kind:
        raise topology.error("there is no such topology", f"{nearest(name, forms)} Available: {', '.join(_KINDS)}")
    if (len(given) != len(wanted) or "" in given) and (given or kind not in ("star(NAME)", "dynamic(GRAPH)")):
        raise topology.error(f"{len(given)} arguments were given", f"It is written {kind}")
    return topology._replace(arguments=tuple(map(_argument, itertools.repeat(topology), wanted, given)))


def _argument(topology: _Topology, kind: str, text: str) -> Any:
    if kind == "K":
        if not (text.isascii() and text.isdigit() and len(text) < 10):
            raise topology.error(f"the number of neighbours is {text!r}, expected an integer")
        if int(text) < 1:
            raise topology.error("every member needs at least one neighbour")
        return int(text)
    if kind == "P":
        try:
            probability = float(text)
        except ValueError:
            probability = math.nan
        if not 0.0 <= probability <= 1.0:
            raise topology.error(f"the probability is {text!r}, expected a number from 0 to 1")
        return probability
    return text


# --------------------------------------------------------------------------------------------------------- fixed graphs


def _complete(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    return itertools.combinations(members, 2)


def _line(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    return itertools.pairwise(members)


def _ring(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    return [*itertools.pairwise(members), (members[-1], members[0])]


def _star(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    centre = MemberNames(members).by_name(topology.arguments[0], topology.where) if topology.arguments else members[0]
    if centre is None:
        raise topology.error("its centre is not among the members", nearest(topology.arguments[0], members))
    return ((centre, member) for member in members if member != centre)


def _grid(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    columns = math.ceil(len(members) / math.isqrt(len(members)))
    across = ((i, i + 1) for i in range(len(members) - 1) if (i + 1) % columns)
    down = ((i, i + columns) for i in range(len(members) - columns))
    return [(members[one], members[other]) for one, other in (*across, *down)]


# ------------------------------------------------------------------------------------------------------- written graphs


def _read(topology: _Topology) -> str:
    """Return the text of the file; if it was removed after a run had begun with it, what it was then."""
    path = Path(topology.arguments[0]).absolute()
    try:
        with path.open("rb") as file:
            content = read_at_most(file, _FILE_LIMIT_BYTES + 1)
    except OSError as error:
        if path in _last_read:
            return _last_read[path]
        raise topology.error(f"the file cannot be read: {error}") from error
    if len(content) > _FILE_LIMIT_BYTES:
        raise topology.error(f"the file is larger than {_FILE_LIMIT_BYTES:,} bytes")
    try:
        _last_read[path] = decode_unicode(content)
    except UnicodeDecodeError:  # a name that this misreads is no member's, and is reported
        _last_read[path] = content.decode("cp1252", errors="replace")
    return _last_read[path]


def _file(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    path, lines = topology.arguments[0], re.split(r"\r\n|\r|\n", topology.content)
    edges = parse_edges(((f"{path}:{number}", line) for number, line in enumerate(lines, 1)), members)
    _warn_of_isolated(topology, members, edges)
    return edges


def _pairs(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    written, where = re.split(r"[;\n]", topology.arguments[0]), topology.where
    edges = parse_pairs(((f"{where}, edge {number}", pair) for number, pair in enumerate(written, 1)), members)
    _warn_of_isolated(topology, members, edges)
    return edges


def _warn_of_isolated(topology: _Topology, members: Sequence[str], edges: Edges) -> None:
    connected = {member for edge in edges if edge[0] != edge[1] for member in edge}
    if alone := [member for member in members if member not in connected]:
        counts = f"{len(alone)} of {len(members)}"
        logger.warning("%s: %s members have no neighbour, such as %s.", topology.where, counts, alone[0])


def _edges(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    rows = [row.replace(",", " ").split() for row in topology.arguments[0].rstrip("; ").split(";")]
    places = {str(place): member for place, member in enumerate(members)}
    hint = "Row i lists the neighbours of member i, by numbers from 0. For a list of edges, write pairs(a b; b c)"
    if len(rows) > len(members):
        raise topology.error(f"it has {len(rows)} rows for {len(members)} members", hint)
    if unknown := next((place for row in rows for place in row if place not in places), None):
        raise topology.error(f"{unknown!r} is not a number from 0 to {len(members) - 1}", hint)
    edges = [(member, places[place]) for member, row in zip(members, rows, strict=False) for place in row]
    if all(len(row) == 2 for row in rows) and any(one == other for one, other in edges):
        as_pairs = {frozenset(places[place] for place in row) for row in rows}
        if as_pairs != {frozenset(edge) for edge in edges if edge[0] != edge[1]}:
            raise topology.error("a member is listed as its own neighbour", hint)
    return edges


# -------------------------------------------------------------------------------------------------------- random graphs


def _regular(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    import networkx

    degree, size = topology.arguments[0], len(members)
    if degree >= size:  # a small group, or one that others have left
        return _complete(topology, members, rng)
    if degree * size % 2:
        raise topology.error(
            f"no graph gives {size} members {degree} neighbours each: one of the two numbers must be even",
            f"Use regular({degree + 1})",
        )
    if degree == 1 and size > 2:
        raise topology.error(
            "with one neighbour each, the graph splits into disconnected pairs", "Use regular(2) or ring"
        )
    return _connected(topology, members, lambda: networkx.random_regular_graph(degree, size, seed=rng))


def _small_world(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    import networkx

    (degree, chance), size = topology.arguments, len(members)
    if degree % 2 or not 2 <= degree < size:
        raise topology.error(
            f"{size} members cannot begin with {degree} neighbours each",
            f"Use an even number, at least 2 and less than the {size} members",
        )
    return _connected(topology, members, lambda: networkx.watts_strogatz_graph(size, degree, chance, seed=rng))


def _random(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    import networkx

    chance, size = topology.arguments[0], len(members)
    return _connected(topology, members, lambda: networkx.fast_gnp_random_graph(size, chance, seed=rng))


def _connected(topology: _Topology, members: Sequence[str], draw: Callable[[], networkx.Graph[int]]) -> Edges:
    """Draw until the graph is connected: one in pieces would learn as many models."""
    import networkx

    for _ in range(_DRAWS_LIMIT):
        graph = draw()
        if networkx.is_connected(graph):
            return [(members[one], members[other]) for one, other in graph.edges]
    raise topology.error(
        f"none of {_DRAWS_LIMIT} sampled graphs connected all {len(members)} members",
        f"Give them more edges; P above {math.log(len(members)) / len(members):.2g} is usually enough",
    )


def _dynamic(topology: _Topology, members: Sequence[str], rng: random.Random) -> Edges:
    for text in topology.arguments:
        if text.partition("(")[0].strip() not in (kind.partition("(")[0] for kind in _RANDOM_KINDS):
            raise topology.error(f"{text!r} is not a random graph", f"Give one of {', '.join(_RANDOM_KINDS)}")
        inner = _parsed(text)
        _KINDS[inner.kind](inner, members, rng)  # a graph that cannot be drawn is refused before the run
    return _complete(topology, members, rng)


_KINDS: dict[str, Callable[[_Topology, Sequence[str], random.Random], Edges]] = {
    "complete": _complete,
    "ring": _ring,
    "line": _line,
    "star(NAME)": _star,
    "grid": _grid,
    "regular(K)": _regular,
    "small-world(K, P)": _small_world,
    "random(P)": _random,
    "file(PATH)": _file,
    "pairs(EDGES)": _pairs,
    "edges(ROWS)": _edges,
    "dynamic(GRAPH)": _dynamic,
    "knn(K)": _complete,
}
"""The topologies as they are written, each with the function that draws its edges."""
