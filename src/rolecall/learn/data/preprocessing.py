"""How the rows of a table become the inputs of a model."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec

from rolecall.core.data_layout import PREPROCESSING_FILE
from rolecall.core.errors import DataError
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.access import data_path, reveal
from rolecall.learn.data.dataset import ArrayDataset

__all__ = ("Preprocessing",)

_LIMIT_BYTES: Final = 64 << 20


class Preprocessing(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fitted preprocessing of a `SiteTable`; `History.preprocessing` and `load` return it.

    Attributes:
        label: the column to predict.
        numeric: the mean and the standard deviation of each numeric column.
        categorical: the categories of each categorical column, each of which is one input.
        classes: the name of each class, by its number; empty for a regression.
        missing: as for `SiteTable`.
    """

    label: str
    numeric: dict[str, tuple[float, Annotated[float, msgspec.Meta(gt=0)]]]
    categorical: dict[str, list[str]]
    classes: list[str]
    missing: Literal["fill", "drop", "error"] = "fill"

    @property
    def features(self) -> list[str]:
        """The name of each input: the numeric columns, then `column=category`."""
        return [*self.numeric, *(f"{name}={value}" for name, values in self.categorical.items() for value in values)]

    @property
    def inputs(self) -> int:
        """The number of inputs of the model."""
        return len(self.features)

    def transform(self, rows: Any, **options: Any) -> Array:
        """Return the inputs for new rows, which need no label, as float32 of shape (rows, inputs).

        Args:
            rows: a CSV or Parquet file, a pandas `DataFrame`, or a list of dicts.
            options: `columns`, `separator`, `decimal` and `encoding`, as for `read_tables`.

        Raises:
            DataError: a column is absent, or a number is malformed. Rows are never dropped, so a missing value is an
                error too, unless `missing` is "fill".
        """
        from rolecall.learn.data.table_encoding import encode_rows  # which imports pyarrow

        return encode_rows(self, data_path(rows) if isinstance(rows, str | os.PathLike) else rows, options)

    def read(self, files: str | os.PathLike[str], **options: Any) -> ArrayDataset:
        """Return the labeled rows of a file, folder or pattern, as a site reads them; see `transform`."""
        from rolecall.learn.data.table_encoding import encode_files

        return encode_files(self, data_path(files), options)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write a JSON file."""
        Path(path).write_text(self.to_json(), encoding="utf-8")

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Preprocessing:
        """Read what `save` wrote, or the `preprocessing.json` of a run or checkpoint directory; raises `DataError`."""
        file = Path(path, PREPROCESSING_FILE) if Path(path).is_dir() else Path(path)
        try:
            with file.open("rb") as stream:
                return cls.from_json(stream.read(_LIMIT_BYTES), file)
        except OSError as error:
            hint = "Give the directory of a run that was trained on a SiteTable"
            raise DataError(file, f"it cannot be read: {error.strerror}", hint) from None

    def to_json(self) -> str:
        """Return the text that `save` writes."""
        return msgspec.json.format(msgspec.json.encode(self)).decode() + "\n"

    @classmethod
    def from_json(cls, text: str | bytes, source: object = "preprocessing") -> Preprocessing:
        """Parse what `to_json` returned; a `DataError` names the `source`."""
        try:
            return msgspec.json.decode(text, type=cls)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            problem = "it is not a preprocessing of this release" + reveal(f": {error}")
            raise DataError(source, problem, "Copy it again from the run directory") from None
