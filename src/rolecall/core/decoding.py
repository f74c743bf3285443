"""Text from the bytes of a file that an editor, a spreadsheet or a shell has saved."""

from __future__ import annotations

import codecs

_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def decode_unicode(content: bytes) -> str:
    """Return UTF-8, UTF-16 or UTF-32 as text without a byte order mark; raise `UnicodeDecodeError` for other bytes."""
    encoding = next((name for mark, name in _MARKS if content.startswith(mark)), "utf-8")
    if encoding == "utf-8" and content[:2].count(0) == 1:  # UTF-16 without a mark, which begins with ASCII
        encoding = "utf-16-le" if content[0] else "utf-16-be"
    return content.decode(encoding).lstrip("\ufeff")
