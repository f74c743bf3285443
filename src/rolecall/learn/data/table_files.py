"""One CSV or Parquet file as named columns, with errors that give the line of a value."""

from __future__ import annotations

import csv
import io
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, Final

from rolecall.core.decoding import decode_unicode
from rolecall.core.errors import DataError, nearest
from rolecall.core.imports import require_package
from rolecall.learn.data.sources import opened

with require_package("pyarrow", needed_for="reading CSV and Parquet files", extra="data"):
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.csv
    import pyarrow.parquet

_LIMIT_BYTES: Final = 2**31 - 1  # what an array of Arrow's strings holds
_SEPARATORS: Final = ",;\t|"
_TITLE_LINES: Final = 100
_PADDING: Final = ' \t\r\n\xa0\u200b\ufeff"'
_ROW_NUMBERS: Final = re.compile(r"Unnamed: \d+|__index_level_\d+__")  # what pandas calls its index


@dataclass
class TableFile:
    """The columns of a file as Arrow arrays; those of a CSV file hold text. Empty rows are left out."""

    path: Path
    columns: dict[str, Any] = field(default_factory=dict)
    separator: str = ""
    is_encoding_guessed: bool = False
    body: str = ""
    """The text below the header, which ends on line `header_line`."""
    header_line: int = 0
    index: Sequence[str] = ()
    """The columns that pandas has stored as its index."""

    def find(self, name: str) -> str | None:
        """Return how the file spells a column, whose case and spacing may differ."""
        return find_name(name, self.columns)

    def require(self, name: str) -> str:
        """Return what `find` does; raise `DataError` if there is no such column."""
        if (found := self.find(name)) is None:
            hint = f"{nearest(name, self.columns)} Its columns are {list_names(self.columns)}"
            raise DataError(self.path, f"it has no column {name!r}", hint.strip())
        return found

    def error(self, row: int, column: str, problem: str, hint: str) -> DataError:
        """Return the error for a value, by the number of its row from 0."""
        if not self.separator:
            return DataError(self.path, f"row {row + 1}, column {column!r}: {problem}", hint)
        line, _ = next(islice(self.scan(), row, None))
        return DataError(self.path, f"line {line}, column {column!r}: {problem}", hint)

    def scan(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the first line and the cells of each row that is not empty."""
        text = io.StringIO(self.body, newline=None)
        reader = csv.reader(text, delimiter=self.separator, skipinitialspace=True, strict=True)
        line = self.header_line + 1
        try:
            for cells in reader:
                if any(cell.strip(_PADDING) for cell in cells):
                    yield line, cells
                line = self.header_line + reader.line_num + 1
        except csv.Error as error:
            hint = "Close each quotation mark, and double those within a value"
            raise DataError(self.path, f"line {line}: it cannot be split into values: {error}", hint) from None


def read_file(path: Path, label: str, separator: str | None, encoding: str | None) -> TableFile:
    """Return the table in a file, gzipped or not; the header of a CSV file is the first line that names `label`.

    Raises `DataError` for a file that is unreadable, malformed or without rows.
    """
    with opened(path) as file:
        content = file.read(_LIMIT_BYTES + 1)
    if len(content) > _LIMIT_BYTES:
        raise DataError(path, f"it is larger than {_LIMIT_BYTES:,} bytes", "Read it with a dataset of your own")
    if content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise DataError(path, "it is a workbook or an archive", "Save the table as CSV or Parquet")
    table = TableFile(path)
    if content.startswith(b"PAR1") and (content.endswith(b"PAR1") or path.suffix.lower() in (".parquet", ".pq")):
        names, columns = _parse_parquet(table, content)
    else:
        text, table.is_encoding_guessed = _decode(path, content, encoding)
        names = _find_header(table, text, label, separator)
        columns = _parse_csv(table, len(names))
    if not columns or not len(columns[0]):
        raise DataError(path, "it has no rows of data", "Export it again, or leave it out")
    _name_columns(table, names, columns)
    return table


def find_name(name: str, names: Iterable[str]) -> str | None:
    """Return `name` if it is among `names`, or else the only one that differs from it in case and spacing alone."""
    if name in names:
        return name
    found = [other for other in names if fold_name(other) == fold_name(name)]
    return found[0] if len(found) == 1 else None


def fold_name(name: str) -> str:
    """Return a name without differences of case, spacing and Unicode form."""
    return " ".join(unicodedata.normalize("NFC", name).casefold().split())


def list_names(names: Iterable[object]) -> str:
    """Return the first names for a message."""
    first = [repr(name)[:60] for name in islice(names, 13)]
    return ", ".join([*first[:12], "..."] if len(first) > 12 else first)


def _decode(path: Path, content: bytes, encoding: str | None) -> tuple[str, bool]:
    """Return the text, and whether its encoding was guessed. Sites differ, so Unicode is recognised first."""
    try:
        text, is_guessed = decode_unicode(content), False
    except UnicodeDecodeError:
        try:
            text, is_guessed = content.decode(encoding or "cp1252"), encoding is None
        except UnicodeDecodeError as error:
            line = content.count(b"\n", 0, error.start) + 1
            problem = f"line {line}: it is neither UTF-8 nor {encoding or 'Windows-1252'}"
            raise DataError(path, problem, "Save it as UTF-8, or set encoding=") from None
    if "\0" in text:
        raise DataError(path, "it is neither text nor Parquet, or it is damaged", "Export it again as CSV or Parquet")
    return text.rstrip("\x1a"), is_guessed


def _find_header(table: TableFile, text: str, label: str, separator: str | None) -> list[str]:
    """Return the names of the columns, and set the separator and the body of the table."""
    lines = list(islice(io.StringIO(text, newline=""), _TITLE_LINES))
    for separators in [separator] if separator else [_SEPARATORS, " "]:
        for number in range(len(lines)):
            for each in separators:
                names, used = _split_line(lines[number:], each)
                if sum(map(bool, names)) > 1 and find_name(label, names):
                    _refuse_data_above(table.path, lines[:number], each, len(names))
                    table.separator = each
                    table.header_line = number + used
                    table.body = text[sum(map(len, lines[: table.header_line])) :]
                    return names
    splits = [_split_line([line], each)[0] for line in lines for each in separator or _SEPARATORS]
    widest = max(splits, key=lambda names: sum(map(bool, names)), default=[])
    if not any(widest):
        raise DataError(table.path, "it is empty", "Export it again, or leave it out")
    hint = f"{nearest(label, widest)} Found {list_names(widest)}. Add a header, or set label= or separator="
    raise DataError(table.path, f"no line is a header with the column {label!r} and a feature", hint.strip())


def _split_line(lines: Sequence[str], separator: str) -> tuple[list[str], int]:
    """Return the cells of the first row, and how many lines it takes."""
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    try:
        cells = next(reader, [])
    except csv.Error:
        return [], 1
    return [" ".join(cell.strip(_PADDING).removeprefix("# ").split()) for cell in cells], reader.line_num


def _refuse_data_above(path: Path, lines: Sequence[str], separator: str, width: int) -> None:
    for number, line in enumerate(lines, 1):
        cells, _ = _split_line([line], separator)
        if len(cells) == width and sum(bool(re.fullmatch(r"[-+]?[\d.,]+", cell)) for cell in cells) >= width - 1:
            raise DataError(path, f"line {number}: it holds data, but is above the header", "Move the header up")


def _parse_csv(table: TableFile, width: int) -> list[Any]:
    columns = None if table.separator == " " else _parse_regular(table, width)
    if columns is None:
        rows = [_fit_row(table, line, cells, width) for line, cells in table.scan()]
        columns = [pa.array(cells, pa.string()) for cells in zip(*rows, strict=True)]
    columns = [pc.utf8_trim(column, _PADDING) for column in columns]
    is_filled = False
    for column in columns:
        is_filled = pc.or_(is_filled, pc.not_equal(column, ""))
    return [column.filter(is_filled) for column in columns]


def _parse_regular(table: TableFile, width: int) -> list[Any] | None:
    """Return the columns of a file whose rows all have one line and equally many values; else None."""
    names = [str(number) for number in range(width)]
    try:
        found = pyarrow.csv.read_csv(
            pa.BufferReader(table.body.encode()),
            pyarrow.csv.ReadOptions(column_names=names, use_threads=False),
            pyarrow.csv.ParseOptions(delimiter=table.separator, newlines_in_values=True),
            pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string())),
        )
    except pa.ArrowInvalid:
        return None
    columns = [column.combine_chunks() for column in found.columns]
    # Arrow lets a quotation mark that is never closed swallow the rest of the file.
    if '"' in table.body and any(pc.any(pc.match_substring_regex(each, r"[\r\n]")).as_py() for each in columns):
        return None
    return columns


def _fit_row(table: TableFile, line: int, cells: list[str], width: int) -> list[str]:
    if len(cells) < width or any(cell.strip(_PADDING) for cell in cells[width:]):
        problem = f"line {line}: it has {len(cells)} values, and the header has {width}"
        hint = f"Complete or remove the line, and quote values that contain {table.separator!r}"
        raise DataError(table.path, problem, hint)
    return cells[:width]


def _parse_parquet(table: TableFile, content: bytes) -> tuple[list[str], list[Any]]:
    try:
        found = pyarrow.parquet.ParquetFile(pa.BufferReader(content)).read(use_threads=False)
        index = (found.schema.pandas_metadata or {}).get("index_columns", ())
    except (pa.ArrowException, OSError, ValueError) as error:
        raise DataError(table.path, f"it is not a valid Parquet file: {error}", "Export it again") from None
    table.index = [" ".join(name.split()) for name in index if isinstance(name, str)]
    columns = []
    for column in found.columns:
        plain = column.cast(column.type.value_type) if pa.types.is_dictionary(column.type) else column
        is_text = str(plain.type) in ("string", "large_string", "string_view", "null")
        plain = pc.utf8_trim(plain.cast(pa.string()).fill_null(""), _PADDING) if is_text else plain
        columns.append(plain.combine_chunks())
    return [" ".join(name.split()) for name in found.column_names], columns


def _name_columns(table: TableFile, names: list[str], columns: list[Any]) -> None:
    """Keep the columns by name, without empty ones that have none and the row names that pandas and R write first."""
    for at, (name, column) in enumerate(zip(names, columns, strict=True)):
        if name and not _ROW_NUMBERS.fullmatch(name):
            table.columns[name] = column
        elif at and not name and table.separator and (row := pc.index(pc.not_equal(column, ""), True).as_py()) >= 0:
            raise table.error(row, str(at + 1), "the column has a value but no name", "Name it in the header")
    if twice := [name for name, count in Counter(names).items() if count > 1 and name]:
        raise DataError(table.path, f"it has two columns {twice[0]!r}", "Rename or remove one")
