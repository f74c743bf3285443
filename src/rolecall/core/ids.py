"""Names: a role id is a permanent name; where the role runs is a separate matter."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple, TypeVar

from rolecall.core.errors import InvalidName

_Name = TypeVar("_Name", bound=str)

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.\-]{0,99}\Z")


class RoleId(str):
    """The name of a role instance, such as `client3/trainer`: its first node, and its name there."""

    __slots__ = ()

    @classmethod
    def of(cls, home: str, name: str) -> RoleId:
        """Return the id of role `name` created on node `home`; raise `InvalidName` for an unusable name."""
        for part in (home, name):
            if not _NAME.match(part):
                raise InvalidName(
                    f"{part!r} cannot name a node or a role: use up to 100 letters, digits, '_', '-' and '.'"
                )
        return cls(f"{home}/{name}")

    @property
    def home(self) -> str:
        """The node the role was created on (not necessarily where it runs now)."""
        return self.partition("/")[0]

    @property
    def name(self) -> str:
        """The role's name on its home node."""
        return self.partition("/")[2]

    def __repr__(self) -> str:
        return f"RoleId({str.__repr__(self)})"


# ------------------------------------------------------------------------------------------------------------- patterns


NAMES_LIMIT = 2_000_000
"""The most names that one range may stand for: a slip such as `[1-99999999]` must not eat the memory."""

_BRACKETS = re.compile(r"\[([^\[\]]*)\]")
_LIST = re.compile(r"\{([^{}/]*)\}(/.*|)")
_SPAN = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18}))?")
_LAST_NUMBER = re.compile(r"(.*[^0-9]|)[0-9]+([^0-9]*)")
_FORM = "a range is written [1-10], [01-10] (padded) or [1,4-6]"


class _Span(NamedTuple):
    """The numbers from `low` to `high`, written with at least `width` digits."""

    low: int
    high: int
    width: int

    def texts(self) -> Iterator[str]:
        numbers = map(str, range(self.low, self.high + 1))
        return (number.zfill(self.width) for number in numbers) if self.width else numbers

    def regex(self) -> str:
        shortest, longest = len(str(self.low).zfill(self.width)), len(str(self.high).zfill(self.width))
        return "|".join(self._of_length(length) for length in range(shortest, longest + 1))

    def _of_length(self, length: int) -> str:
        smallest = 0 if length == max(self.width, 1) else 10 ** (length - 1)
        low, high = max(self.low, smallest), min(self.high, 10**length - 1)
        return _between(str(low).zfill(length), str(high).zfill(length))


def _between(low: str, high: str) -> str:
    """Return a regular expression for the digit strings from `low` to `high`, which are equally long."""
    if low == high:
        return low
    if low[0] == high[0]:
        return f"{low[0]}(?:{_between(low[1:], high[1:])})"
    rest, first, last = len(low) - 1, int(low[0]), int(high[0])
    branches = []
    if low[1:] != "0" * rest:
        branches.append(f"{first}(?:{_between(low[1:], '9' * rest)})")
        first += 1
    if high[1:] != "9" * rest:
        branches.append(f"{last}(?:{_between('0' * rest, high[1:])})")
        last -= 1
    if first <= last:
        branches.append(f"[{first}-{last}]" + (f"[0-9]{{{rest}}}" if rest else ""))
    return "|".join(branches)


def natural_key(name: str) -> tuple[object, ...]:
    """Return a sort key under which `client2` comes before `client10`.

    Numbers compare by value; names that differ only in leading zeros (`a1`, `a01`) compare as text, so that
    the order is total and does not depend on where the names came from.
    """
    parts = re.split(r"([0-9]+)", name)  # text, digits, text, ...: like is always compared with like
    return tuple(_number_key(part) if index % 2 else part for index, part in enumerate(parts)), name


def _number_key(digits: str) -> tuple[int, str]:
    """Order digit strings by value without making integers of any length out of them."""
    significant = digits.lstrip("0")
    return len(significant), significant


def is_pattern(text: str) -> bool:
    """Say whether `text` may stand for more than one name (it has a `*`, a `?`, a range or a list of nodes)."""
    return "*" in text or "?" in text or "[" in text or text[:1] == "{"


def join_names(nodes: Iterable[str]) -> str:
    """Return the pattern that lists some nodes: `{north,south}`."""
    return "{" + ",".join(nodes) + "}"


def _split_list(text: str) -> tuple[list[str], str]:
    """Return the nodes that a pattern begins by listing, if any, and the rest of it."""
    if text[:1] != "{":
        return [], text
    found = _LIST.fullmatch(text)
    names = [name.strip() for name in found[1].split(",")] if found else []
    if not found or not all(map(_NAME.match, names)):
        raise InvalidName(f"{text!r} is not a list of nodes; write {{north,south}} or {{north,south}}/trainer")
    return names, found[2]


def order_as_listed(pattern: str, names: list[_Name]) -> list[_Name]:
    """Return the nodes or roles that a pattern has selected in the order of its list of nodes, if it has one."""
    places = {node: place for place, node in enumerate(_split_list(pattern)[0])}
    return sorted(names, key=lambda name: places[name.partition("/")[0]]) if places else names


def has_range(text: str) -> bool:
    """Say whether `text` has something in brackets."""
    return "[" in text or "]" in text


def expand_range(text: str) -> list[str]:
    """Return the names that a text with any number of ranges stands for, in the order of the numbers.

    `client[1-3]` gives client1, client2, client3; `rack[1-2]-n[1-2]` gives four names, the last range
    changing fastest; a text without a range gives itself. Raises `InvalidName` for a malformed, descending or
    overlong range. A list, `{north,south}`, gives its names.
    """
    listed, rest = _split_list(text)
    if listed:
        return [name + rest for name in listed]
    literals, ranges = _parse(text)
    total = 1
    for spans in ranges:
        total *= sum(span.high - span.low + 1 for span in spans)
    if total > NAMES_LIMIT:
        raise InvalidName(f"{text!r} stands for {total:,} names; at most {NAMES_LIMIT:,} are allowed")
    choices = [list(itertools.chain.from_iterable(span.texts() for span in spans)) for spans in ranges]
    if len(choices) == 1:  # a range of clients, which may be long
        return [f"{literals[0]}{number}{literals[1]}" for number in choices[0]]
    return ["".join(_woven(literals, numbers)) for numbers in itertools.product(*choices)]


def _woven(literals: list[str], numbers: tuple[str, ...]) -> Iterator[str]:
    for literal, number in itertools.zip_longest(literals, numbers, fillvalue=""):
        yield literal
        yield number


@lru_cache(maxsize=4096)
def _parse(text: str) -> tuple[list[str], list[list[_Span]]]:
    """Split a text into its literal parts and, between them, the spans of its ranges."""
    parts = _BRACKETS.split(text)
    literals, bodies = parts[::2], parts[1::2]
    if any(has_range(literal) for literal in literals):
        raise InvalidName(f"{text!r} has an unmatched bracket; {_FORM}")
    return literals, [[_span(text, item) for item in body.split(",")] for body in bodies]


def _span(text: str, item: str) -> _Span:
    found = _SPAN.fullmatch(item.strip())
    if not found:
        raise InvalidName(f"{text!r} has {item!r} in brackets, which is neither a number nor a range; {_FORM}")
    low, high = found[1], found[2] if found[2] is not None else found[1]
    if int(low) > int(high):
        raise InvalidName(f"{text!r} has a range that runs backwards; write [{high}-{low}]")
    padded = (low.startswith("0") and len(low) > 1) or (high.startswith("0") and len(high) > 1)
    if padded and len(low) != len(high):
        raise InvalidName(f"{text!r} pads {low} and {high} to different widths; use one")
    return _Span(int(low), int(high), len(low) if padded else 0)


@lru_cache(maxsize=4096)
def _compiled(pattern: str) -> re.Pattern[str]:
    listed, rest = _split_list(pattern)
    first, *others = _segments(rest)
    regex = f"(?:{'|'.join(map(re.escape, listed))}){first}" if listed else first
    for segment in others[:-1]:
        # The first place where a fixed text fits is as good as any later one, so there is nothing to go back for;
        # without saying so, a name could take time that grows with a power of its length. Ranges vary in length.
        regex += f"[^/]*{segment}" if "(?:" in segment else f"(?>[^/]*?{segment})"
    return re.compile(regex + (f"[^/]*{others[-1]}" if others else "") + r"\Z")


def _segments(pattern: str) -> list[str]:
    """Return the regular expressions of what stands between the stars of a pattern."""
    literals, ranges = _parse(pattern)
    found = [""]
    for literal, spans in itertools.zip_longest(literals, ranges):
        head, *tail = (_literal_regex(part) for part in re.split(r"\*+", literal))
        found[-1] += head
        found.extend(tail)
        if spans is not None:
            found[-1] += f"(?:{'|'.join(span.regex() for span in spans)})"
    return found


def _literal_regex(literal: str) -> str:
    return "".join("[^/]" if sign == "?" else re.escape(sign) for sign in literal)


def matches(pattern: str, name: str) -> bool:
    """Say whether `name`, a node or a role id, is one of those that `pattern` stands for.

    Raises `InvalidName` for a malformed range.
    """
    return _compiled(pattern).match(name) is not None


def select(pattern: str, names: Iterable[_Name]) -> list[_Name]:
    """Return those of `names` that `pattern` stands for, in natural order."""
    found = list(filter(_compiled(pattern).match, names))
    if len(found) < 2:
        return found
    if numbered := _LAST_NUMBER.fullmatch(found[0]):
        alike = f"(?:{re.escape(numbered[1])}[1-9][0-9]*+{re.escape(numbered[2])}\n)*+"
        if re.fullmatch(alike, "\n".join(found) + "\n"):
            # They differ in one number, so this is the same order, in a tenth of the time.
            return sorted(sorted(found), key=len)
    return sorted(found, key=natural_key)
