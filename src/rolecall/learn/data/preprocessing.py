"""How the rows of a table become the inputs of a model."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
import numpy as np

from rolecall.core.data_layout import PREPROCESSING_FILE
from rolecall.core.disclosure import disclose
from rolecall.core.errors import DataError
from rolecall.core.site_policy import get_site_policy
from rolecall.core.tensor_buffers import Array
from rolecall.learn.data.access import data_path, hiding_causes, reveal
from rolecall.learn.data.dataset import ArrayDataset
from rolecall.learn.data.table_names import MIN_COUNT
from rolecall.learn.data.tables import find_tables, find_test_files

if TYPE_CHECKING:
    from rolecall.learn.data.table_columns import TableColumns

__all__ = ("Preprocessing",)

_LIMIT_BYTES: Final = 64 << 20
_FAR_DEVIATIONS: Final = 4
_MOSTLY_EMPTY: Final = 0.95

logger = logging.getLogger(__name__)


class Preprocessing(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fitted preprocessing of a `SiteTable`; `History.preprocessing` and `load` return it.

    Attributes:
        label: the column to predict.
        numeric: the mean and the standard deviation of each numeric column.
        categorical: the categories of each categorical column, each of which is one input.
        classes: the name of each class, by its number; empty for a regression.
        missing: as for `SiteTable`.
        decimal: the decimal mark that the table was given. After ",", a file with values such as 1.250 must name
            its own.
    """

    label: str
    numeric: dict[str, tuple[float, Annotated[float, msgspec.Meta(gt=0)]]]
    categorical: dict[str, list[str]]
    classes: list[str]
    missing: Literal["fill", "drop", "error"] = "fill"
    decimal: str | None = None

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
        return _encode_rows(self, data_path(rows) if isinstance(rows, str | os.PathLike) else rows, options)

    def read(self, files: str | os.PathLike[str], **options: Any) -> ArrayDataset:
        """Return the labeled rows of a file, folder or pattern, as a site reads them; see `transform`."""
        return _encode_files(self, data_path(files), options)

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


@hiding_causes("Preprocessing.transform")
def _encode_rows(fitted: Preprocessing, source: Any, options: Mapping[str, Any]) -> Array:
    """Return the inputs for all rows of a file or in memory."""
    from rolecall.learn.data.table_columns import TableColumns  # which imports pyarrow

    columns = TableColumns(source, fitted, options, has_label=False)
    x, gaps, _ = _encode_features(fitted, columns)
    for name in () if fitted.missing == "fill" else gaps:
        columns.refuse(name, gaps[name], "is missing", "Fill it in: the model was trained on complete rows")
    return x


@hiding_causes("SiteTable")
def _encode_files(fitted: Preprocessing, place: Path, options: Mapping[str, Any]) -> ArrayDataset:
    """Return the inputs and labels of the rows of one site."""
    from rolecall.learn.data.table_columns import TableColumns  # which imports pyarrow

    xs, ys, unusual = [], [], list[str]()
    paths = find_tables(place, None)
    tests = find_test_files(paths)
    for path in tests[:10] if len(tests) < len(paths) else ():
        logger.warning("%s is read with the other files of %s. If it is their test file, move it.", path, place)
    for path in paths:
        columns = TableColumns(path, fitted, options, has_label=True)
        x, gaps, odd = _encode_features(fitted, columns)
        y, gaps[fitted.label] = _encode_labels(fitted, columns)
        for name in gaps if fitted.missing == "error" else ():
            columns.refuse(name, gaps[name], "is missing", "Fill it in, or set missing='fill' or 'drop'")
        dropped = gaps[fitted.label] if fitted.missing == "fill" else np.logical_or.reduce(list(gaps.values()))
        if dropped.all():
            raise DataError(path, "every row has a missing value", "Check the label, and remove empty columns")
        if dropped.any():
            logger.warning("%s: dropped %d of %d rows for missing values.", path, dropped.sum(), len(dropped))
        xs.append(x[~dropped])
        ys.append(y[~dropped])
        unusual += odd
    data = ArrayDataset(np.concatenate(xs), np.concatenate(ys), len(fitted.classes), name="table")
    if get_site_policy().is_private and len(data) < MIN_COUNT:
        problem = f"this private site has fewer than {MIN_COUNT} usable rows, which an update would reveal"
        raise disclose(DataError("SiteTable", problem, "Add rows, or run without this site"))
    named = {"feature": fitted.features, "class": fitted.classes}
    if not fitted.classes:
        named["regression"] = []
    if unusual and not get_site_policy().requires_protection:
        named["unusual"] = unusual
    data.legend = {kind: {name: at for at, name in enumerate(names)} for kind, names in named.items()}
    return data


def _encode_features(fitted: Preprocessing, columns: TableColumns) -> tuple[Array, dict[str, Array], list[str]]:
    """Return the inputs, the rows without a value by column, and the columns most of whose values are unexpected."""
    parts, gaps, odd = list[Array](), dict[str, Array](), dict[str, int]()
    for name, (mean, deviation) in fitted.numeric.items():
        scores = (columns.read_numbers(name) - mean) / deviation
        columns.refuse(name, np.abs(scores) > np.finfo(np.float32).max, "is too large", "Correct the value")
        gaps[name], odd[name] = np.isnan(scores), int((np.abs(scores) > _FAR_DEVIATIONS).sum())
        parts.append(np.where(gaps[name], 0, scores).astype(np.float32)[:, None])
    for name, categories in fitted.categorical.items():
        codes = columns.read_codes(name, categories)
        gaps[name], odd[name] = codes == columns.absent, int((codes == columns.unknown).sum())
        parts.append(codes[:, None] == np.arange(len(categories)))
        if odd[name]:
            text = "%s: the column %r has categories that the preprocessing lacks; they are encoded as zeros."
            logger.warning(text, columns.table.path, name)
    unusual = [name for name, count in odd.items() if count >= MIN_COUNT and 2 * count > (~gaps[name]).sum()]
    for name in [name for name, gap in gaps.items() if gap.sum() >= MIN_COUNT and gap.mean() > _MOSTLY_EMPTY]:
        logger.warning("%s: the column %r is empty, or nearly so.", columns.table.path, name)
        unusual.append(name)
    return np.concatenate(parts, axis=1, dtype=np.float32), gaps, unusual


def _encode_labels(fitted: Preprocessing, columns: TableColumns) -> tuple[Array, Array]:
    """Return the label of each row, and the rows that have none."""
    if not fitted.classes:
        targets = columns.read_numbers(fitted.label).astype(np.float32)
        return targets, np.isnan(targets)
    codes = columns.read_codes(fitted.label, fitted.classes)
    hint = "Correct it, or list all classes in classes=; sites do not list rare ones"
    columns.refuse(fitted.label, codes == columns.unknown, f"is not among the {len(fitted.classes)} classes", hint)
    return codes, codes == columns.absent
