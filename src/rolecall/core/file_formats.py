"""Reading a file within a size limit, and noticing a name that promises another format than the one written."""

from __future__ import annotations

import io
import logging
from pathlib import Path
from typing import Final

logger = logging.getLogger(__name__)

_PIECE_BYTES: Final = 1 << 20
_FORMATS: Final = (
    ".bz2 .ckpt .csv .gz .h5 .hdf5 .htm .html .json .jsonl .keras .md .npy .npz .ods .onnx .parquet .pdf .pickle .pkl "
    ".png .pq .pt .pth .safetensors .svg .tex .toml .tsv .xls .xlsm .xlsx .xml .yaml .yml .zip"
)


def read_at_most(file: io.BufferedIOBase, limit_bytes: int) -> bytes:
    """Return what `file.read(limit_bytes)` does, which would reserve memory for the limit whatever the file holds."""
    content = io.BytesIO()
    while piece := file.read(min(_PIECE_BYTES, limit_bytes - content.tell())):
        content.write(piece)
    return content.getvalue()


def names_other_format(path: Path, *own: str) -> bool:
    """Return whether a file's suffix is that of a well-known format, and not one of `own`."""
    return path.suffix.lower() not in own and path.suffix.lower() in _FORMATS.split()


def warn_of_other_format(path: Path, written: str, *own: str) -> None:
    """Warn if other programs would take a file in the format `written` for something else."""
    if names_other_format(path, *own):
        logger.warning("%s is written as %s, whatever its name says. Use the suffix %s.", path, written, own[0])
