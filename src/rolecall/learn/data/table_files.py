"""One CSV or Parquet file as named columns, with errors that give the line of a value."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, Final

from rolecall.core.decoding import decode_unicode
from rolecall.core.disclosure import disclose
from rolecall.core.errors import DataError, nearest
from rolecall.core.imports import require_package
from rolecall.learn.data.access import hiding_causes, quote, reveal
from rolecall.learn.data.sources import read_content
from rolecall.learn.data.table_names import find_name, fold_name, list_names
from rolecall.learn.data.table_options import TableOptions

with require_package("pyarrow", needed_for="reading CSV and Parquet files", extra="data"):
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.csv
    import pyarrow.parquet

_LIMIT_BYTES: Final = 2**31 - 1  # what an array of Arrow's strings holds
_SEPARATORS: Final = ",;\t|"
_TITLE_LINES: Final = 100
_LACKS_COLUMN: Final = "the site's table has no column {!r}. Check its header."
_NO_HEADER: Final = "header=False to give columns by position, from 0"
_PADDING: Final = ' \t\r\n\xa0\u200b\ufeff"'
_ROW_NUMBERS: Final = re.compile(r"Unnamed: \d+|__index_level_\d+__")  # what pandas calls its index
_NUMBER: Final = re.compile(r"[-+]?[\d.,]*\d[\d.,]*([eE][-+]?\d+)?")
_NUMBERS: Final = re.compile(r'\s*"?\d[\d."]*(?:(?:::|[ \t,;|]+)[\d."]+){2,}[ \t,;]*(?:[\r\n]|$)')
MISSING: Final = re.compile(r"(?i)^(|na|n/a|nan|null|none|<na>|#n/a|\?|-|\.)$")
"""How programs and people write that there is no value."""


@dataclass
class TableFile:
    """The columns of a file as Arrow arrays; those of a CSV file hold text. Empty rows are left out."""

    path: Path
    options: TableOptions | None
    """Those of `read_tables`; None for a caller that takes no options, and must not be advised to set one."""
    columns: dict[str, Any] = field(default_factory=dict)
    separator: str = ""
    is_encoding_guessed: bool = False
    body: str = ""
    """The text below the header, which ends on line `header_line`."""
    header_line: int = 0
    index: Sequence[str] = ()
    """The columns that pandas has stored as its index."""
    row_names: dict[str, Any] = field(default_factory=dict)
    """The columns of row names that pandas and R write, by their position from 1."""
    is_numbered: bool = False
    """Whether the file has no header, so that its columns are named by their positions."""
    ends_empty: bool = False
    """Whether the rows of such a file end with a separator, after which there may be a column without values."""

    def find(self, name: str) -> str | None:
        """Return how the file spells a column, whose case and spacing may differ."""
        if self.is_numbered and re.fullmatch(r"-\d{1,9}", name):
            if self.ends_empty:
                problem = f"its rows end with {self.separator!r}, so it is unclear which column is {name}"
                raise DataError(self.path, problem, "Give the position from 0")
            name = str(len(self.columns) + int(name))
        return find_name(name, self.columns)

    def show(self, column: str) -> str:
        """Return a column for a message. On a node, a name that only the file has may be a cell of a first row."""
        if self.options is None or self.is_numbered or column not in self.columns or self._is_requested(column):
            return repr(column)
        return reveal(repr(column), str(list(self.columns).index(column) + 1 + len(self.row_names)))

    def _is_requested(self, column: str) -> bool:
        options = self.options
        asked = () if options is None else (options.label, options.client or "", *(options.features or ()))
        return bool(find_name(column, asked))

    def advise(self, hint: str, option: str) -> str:
        """Return a hint, with the option that helps too if the caller has options."""
        return hint if self.options is None else f"{hint}, or set {option}"

    def require(self, name: str) -> str:
        """Return what `find` does; raise `DataError` if there is no such column."""
        if (found := self.find(name)) is None:
            suggestion = _suggest_column(name, list(self.columns), has_header=not self.is_numbered)
            hint = f"{suggestion} Its columns are {list_names(self.columns)}"
            error = DataError(self.path, f"it has no column {name!r}", reveal(hint.strip(), "Check its header"))
            if self._is_requested(name):
                disclose(error, _LACKS_COLUMN.format(name))
            raise error
        return found

    def error(self, row: int, column: str, problem: str, hint: str) -> DataError:
        """Return the error for a value, by the number of its row from 0."""
        if not self.separator:
            return DataError(self.path, f"row {row + 1}, column {self.show(column)}: {problem}", hint)
        line, _ = next(islice(self.scan(), row, None))
        return DataError(self.path, f"line {line}, column {self.show(column)}: {problem}", hint)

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


@hiding_causes("a table")
def read_file(path: Path, label: str, options: TableOptions | None, default_names: Sequence[str] = ()) -> TableFile:
    """Return the table in a file, gzipped or not; the header of a CSV file is the first line that names `label`.

    A file that begins with a line of numbers has the columns `default_names`, if there are any.

    Raises `DataError` for a file that is unreadable, malformed or without rows.
    """
    content = read_content(path, _LIMIT_BYTES, "Split it, or read it with a dataset of your own")
    if content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise DataError(path, "it is a workbook or an archive", "Save the table as CSV or Parquet")
    table = TableFile(path, options)
    if content.startswith(b"PAR1") and (content.endswith(b"PAR1") or path.suffix.lower() in (".parquet", ".pq")):
        names, columns = _parse_parquet(table, content)
    else:
        text, table.is_encoding_guessed = _decode(table, content)
        if default_names and _NUMBERS.match(text):
            names = _number_columns(table, text.replace("::", "\t"))  # as MovieLens separates them
            if len(names) != len(default_names):
                problem = f"it has {len(names)} columns and no header, expected {list_names(default_names)}"
                raise DataError(path, problem, "Add a header")
            names = list(default_names)
        elif options is not None and options.columns and (options.header is False or not _has_header(text, options)):
            names = _apply_names(table, text, options.columns)
        elif options is not None and options.header is False:
            names = _number_columns(table, text)
        else:
            names = _find_header(table, text, label)
        columns = _parse_csv(table, len(names))
    if not columns or not len(columns[0]):
        raise DataError(path, "it has no rows of data", "Export it again, or leave it out")
    _name_columns(table, names, columns)
    return table


def make_table(rows: Any, options: TableOptions) -> TableFile:
    """Return a `DataFrame` or a list of dicts as a table of text, so that it is read as its CSV file would be."""
    if hasattr(rows, "notna") and hasattr(rows, "columns"):
        rows = rows.apply(_spell_column).astype(object).where(rows.notna(), None).to_dict("records")
    if not isinstance(rows, Sequence) or not rows or not all(isinstance(row, Mapping) for row in rows):
        raise DataError("rows", "there is no row to read", "Give a file, a DataFrame, or a list of dicts")
    table = TableFile(Path("rows"), options)
    for name in dict.fromkeys(name for row in rows for name in row):
        cells = ["" if row.get(name) is None else str(row[name]).strip(_PADDING) for row in rows]
        table.columns[str(name)] = pa.array(cells, pa.string())
    return table


def _spell_column(column: Any) -> Any:
    """Return a column of a `DataFrame` as objects; dates and short floats as text, since Python spells them longer."""
    is_longer = column.dtype.kind == "M" or str(column.dtype).lower() in ("float16", "float32")
    return (column.astype(str) if is_longer else column).astype(object)


def _suggest_column(name: str, names: Sequence[str], has_header: bool) -> str:
    """Return a hint for an unknown column. A number is a position, so a similar name would be another column."""
    if not re.fullmatch(r"-?\d{1,3}", name):
        return nearest(name, names)
    is_position = has_header and -len(names) <= int(name) < len(names)
    return f" With a header, give the name: position {name} is {names[int(name)]!r}." if is_position else ""


def _decode(table: TableFile, content: bytes) -> tuple[str, bool]:
    """Return the text, and whether its encoding was guessed. Sites differ, so Unicode is recognised first."""
    path, encoding = table.path, table.options.encoding if table.options else None
    try:
        text, is_guessed = decode_unicode(content), False
    except UnicodeDecodeError:
        try:
            text, is_guessed = content.decode(encoding or "cp1252"), encoding is None
        except UnicodeDecodeError as error:
            line = content.count(b"\n", 0, error.start) + 1
            problem = f"line {line}: it is neither UTF-8 nor {encoding or 'Windows-1252'}"
            raise DataError(path, problem, table.advise("Save it as UTF-8", "encoding=")) from None
    if "\0" in text:
        raise DataError(path, "it is neither text nor Parquet, or it is damaged", "Export it again as CSV or Parquet")
    return text.rstrip("\x1a"), is_guessed


def _find_header(table: TableFile, text: str, label: str) -> list[str]:
    """Return the names of the columns, and set the separator and the body of the table."""
    lines, separator = _list_first_lines(text), table.options.separator if table.options else None
    for separators in [separator] if separator else [_SEPARATORS, " "]:
        for number in range(len(lines)):
            for each in separators:
                names, used = _split_line(lines[number:], each)
                if sum(map(bool, names)) > 1 and find_name(label, names):
                    if not (table.options and table.options.header):
                        _refuse_data_as_header(table, lines, number, each, label)
                    _refuse_data_above(table.path, lines[:number], each, len(names))
                    table.separator = each
                    table.header_line = number + used
                    table.body = text[sum(map(len, lines[: table.header_line])) :]
                    return names
    splits = [_split_line([line], each)[0] for line in lines for each in separator or _SEPARATORS]
    widest = max(splits, key=lambda names: sum(map(bool, names)), default=[])
    if not any(widest):
        raise DataError(table.path, "it is empty", "Export it again, or leave it out")
    has_header = bool(table.options and table.options.header)
    hint = reveal(f"{_suggest_column(label, widest, has_header)} Found {list_names(widest)}. ")
    others = f"separator= or {_NO_HEADER}" if table.options and table.options.caller == "read_tables" else "separator="
    hint += table.advise("Add a header", f"label=, {others}, or columns= to name the columns")
    problem = f"no line is a header with the column {label!r} and a feature"
    raise disclose(DataError(table.path, problem, hint.strip()), _LACKS_COLUMN.format(label))


def _has_header(text: str, options: TableOptions) -> bool:
    """Return whether one of the first lines holds most of the names `columns`; a few may be values, too."""
    names, separators = set(map(fold_name, options.columns or ())), options.separator or f"{_SEPARATORS} "
    rows = (_split_line([line], separator)[0] for line in _list_first_lines(text) for separator in separators)
    return any(2 * len(names & set(map(fold_name, row))) > len(names) for row in rows)


def _apply_names(table: TableFile, text: str, names: Sequence[str]) -> list[str]:
    """Return the names for a file without a header, and set the separator and the body."""
    width = len(_number_columns(table, text))
    if width > len(names) or (width < len(names) and not table.ends_empty):
        problem = f"it has no header and {width} columns, but columns= has {len(names)} names"
        raise DataError(table.path, problem, "Name every column, in the order of the file")
    table.is_numbered = False
    return list(names)


def _list_first_lines(text: str) -> list[str]:
    return [match[0] for match in islice(re.finditer(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+", text), _TITLE_LINES)]


def _refuse_data_as_header(table: TableFile, lines: Sequence[str], at: int, separator: str, label: str) -> None:
    """Raise `DataError` if the line that names the label may be a row of data that happens to hold that value."""
    names, used = _split_line(lines[at:], separator)
    numbers = [name for name in names if _NUMBER.fullmatch(name)]
    if not numbers:
        return
    rows = [cells for line in lines[at + used :] if any(cells := _split_line([line], separator)[0])]
    words = [column for column, name in enumerate(names) if name not in numbers and not MISSING.match(name)]
    if any(_NUMBER.fullmatch(cell) for row in rows[:1] for column in words for cell in row[column : column + 1]):
        return  # a word above a number
    column = names.index(find_name(label, names) or label)
    if names[column] in numbers:
        first = int(numbers[0]) if numbers[0].isdecimal() and len(numbers[0]) < 10 else 0
        is_counted = numbers == [str(first + step) for step in range(len(numbers))]  # as pandas names them, or years
        is_first = all(len(_split_line([line], separator)[0]) < len(names) for line in lines[:at])
        if is_first and is_counted and (len(numbers) > 2 or not names[0]) and (first == 0 or first > 1000):
            return
    elif not any(row[column : column + 1] == [names[column]] for row in rows):
        return
    problem = f"line {at + 1}: it holds {label!r}, but looks like data and not like a header"
    hint = table.advise("Name the columns in a header", f"{_NO_HEADER}. If this line is the header, set header=True")
    raise DataError(table.path, problem, hint)


def _number_columns(table: TableFile, text: str) -> list[str]:
    """Return the positions of the columns of a file without a header, and set the separator and the body."""
    lines = _list_first_lines(text)
    filled = sum(bool(line.strip(_PADDING)) for line in lines)
    for separator in (table.options and table.options.separator) or "\t;|, ":  # a comma may mark decimals
        rows = [_split_line([line], separator)[0] for line in lines]
        is_row = [any(cells[1:]) or (len(cells) > 1 and bool(_NUMBER.fullmatch(cells[0]))) for cells in rows]
        if 2 * sum(is_row) >= filled and any(is_row):
            table.separator, table.header_line, table.is_numbered = separator, is_row.index(True), True
            table.body = text[sum(map(len, lines[: table.header_line])) :]
            width = max(at + 1 for cells in rows[table.header_line :] for at, cell in enumerate(cells) if cell)
            table.ends_empty = separator != " " and len(rows[table.header_line]) > width
            return [str(at) for at in range(width)]
    raise DataError(table.path, "it has no rows of two or more values", table.advise("Export it again", "separator="))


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
        found.validate(full=True)
        index = (found.schema.pandas_metadata or {}).get("index_columns", ())
    except (pa.ArrowException, OSError, ValueError) as error:
        raise DataError(
            table.path, "it is not a valid Parquet file" + reveal(f": {error}"), "Export it again"
        ) from None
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
        elif name or not at:
            table.row_names[str(at + 1)] = column
        elif table.separator and (row := pc.index(pc.not_equal(column, ""), True).as_py()) >= 0:
            raise table.error(row, str(at + 1), "the column has a value but no name", "Name it in the header")
    if twice := [name for name, count in Counter(names).items() if count > 1 and name]:
        raise DataError(table.path, f"it has two columns {quote(twice[0], 'of one name')}", "Rename or remove one")
