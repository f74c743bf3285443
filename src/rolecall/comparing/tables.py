"""The summary of a comparison as text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from rolecall.comparing.runs import mark_unprotected
from rolecall.observe.events import aligned, printable

_WIDTH: Final = 80
_METRICS_SHOWN: Final = 8


def drop_repeated(summary: Sequence[Mapping[str, Any]], metrics: Sequence[str]) -> list[str]:
    """Return the metrics with one name for each of the first test set's, which has them with and without its prefix."""
    for prefix in (name.removesuffix("loss") for name in metrics if name.endswith("_loss")):
        twins = [name for name in metrics if prefix + name in metrics]
        if twins and all(row[name] == row[prefix + name] for row in summary for name in twins):
            repeated = {prefix + name if name == metrics[0] else name for name in twins}
            return [name for name in metrics if name not in repeated]
    return list(metrics)


def format_row(row: Mapping[str, Any], metrics: Sequence[str]) -> list[dict[str, str]]:
    """Return the cells of a row of `Comparison.summary`, in parts: quality, costs, and costs to the target."""

    def cell(key: str, form: str, unit: float = 1) -> str:
        return "-" if row[key] is None else format(row[key] / unit, form)

    def score(key: str) -> str:
        return cell(key, ".4f" if not row[key] or 1e-3 <= abs(row[key]) < 1e4 else ".3e")

    def seconds(key: str) -> str:
        return cell(key, "#.2g" if 0 < (row[key] or 0) < 1 else ",.1f")

    def megabytes(key: str) -> str:
        return cell(key, ".4f" if 0 < (row[key] or 0) < 1e5 else ",.2f", 1e6)

    quality = {
        "name": mark_unprotected(row["name"], row.get("unprotected", "")),
        "runs": f"{row['runs']} ({row['failed']} failed)" if row["failed"] else str(row["runs"]),
        **{key: score(key) for key in (metrics[0], "spread", "best", *metrics[1:_METRICS_SHOWN])},
    }
    quality |= {key: cell(key, ".3g") for key in ("simulated_epsilon", "epsilon") if key in row}
    costs = {
        "samples": cell("samples", ",.0f"),
        "virtual s": seconds("time_s"),
        "MB sent": megabytes("bytes"),
        "messages": cell("messages", ",.0f"),
        "wall s": cell("wall_s", ",.0f"),
    }
    if "reached" not in row:
        return [quality, costs]
    to_target = {
        "reached": f"{row['reached']} of {row['runs'] + row['failed']}",
        "s to target": seconds("time_s_to_target"),
        "MB to target": megabytes("bytes_to_target"),
        "messages to target": cell("messages_to_target", ",.0f"),
    }
    return [quality, costs, to_target]


def format_table(summary: Sequence[Mapping[str, Any]], metrics: Sequence[str]) -> str:
    """Return a block of text for each part of the rows; columns that exceed the width continue in another block."""
    shown = drop_repeated(summary, metrics)
    rows = [format_row(row, shown) for row in summary]
    names = ["name", *(printable(row[0].pop("name")) for row in rows)]
    texts: list[str] = []
    if max(map(len, names)) > _WIDTH // 2:  # repeated in each block, they would leave no room for the columns
        numbers = ["#", *map(str, range(1, len(names)))]
        texts.append(aligned(list(zip(numbers, names, strict=True))))
        names = numbers
    blocks: list[list[list[str]]] = []
    for part in zip(*rows, strict=True):
        for index, key in enumerate(part[0]):
            column = [printable(key), *(cells[key] for cells in part)]
            if not index or sum(max(map(len, each)) + 2 for each in (*blocks[-1], column)) - 2 > _WIDTH:
                blocks.append([names])
            blocks[-1].append(column)
    texts += [aligned(list(zip(*block, strict=True))) for block in blocks]
    if len(shown) > _METRICS_SHOWN:
        texts.append(f"summary() and saved files have all {len(metrics):,} metrics.")
    return "\n".join(texts).rstrip()
