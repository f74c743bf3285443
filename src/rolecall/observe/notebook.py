"""HTML for notebooks: a table and a plot. All text from users is escaped, and the plot is an embedded image."""

from __future__ import annotations

import base64
import html
import io
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from rolecall.core.errors import MissingDependency
from rolecall.core.records import Metric, sound_text
from rolecall.observe.curve import Series, draw, plot_series, save_png
from rolecall.observe.events import printable

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_ROWS: Final = 10
MAX_COLUMNS: Final = 8
_DPI: Final = 100


def render_history(
    title: str, metrics: Iterable[Metric], main_metric: str | None = None, holder: str | None = None
) -> str:
    """Return the first and last values of the main metrics of a run as a table, and their curves."""
    series = Series(metrics, main_metric, holder)
    names = series.names()
    if not names:
        return render_block(render_text(title), render_text("No numeric metrics were logged."))
    shown = series.names_on_clock()[:MAX_COLUMNS]
    columns = [dict(series.points(name)) for name in shown]
    xs = sorted({x for column in columns for x in column})
    rows = [[f"{x:.10g}", *(_format_value(column.get(x)) for column in columns)] for x in xs]
    if len(rows) > MAX_ROWS:
        rows[MAX_ROWS // 2 : -MAX_ROWS // 2] = [["…"] * len(rows[0])]
    parts = [render_text(title), render_table([series.clock, *shown], rows)]
    parts += [render_text(f"{name}: {gaps}.") for name in shown if (gaps := series.describe_gaps(name))]
    if len(names) > len(shown):
        parts.append(render_text(f"{len(names) - len(shown)} more metrics are in records()."))
    if max(map(len, columns)) < 2:  # a single point makes no curve
        return render_block(*parts)
    try:
        if (figure := plot_series(series, title="")) is not None:
            parts.append(render_figure(figure, f"{names[0]} by {series.clock}"))
    except MissingDependency:
        curve = draw(series.points(), x_label=series.clock, y_label=names[0])
        parts.append(f"<pre>{_escape(curve)}</pre>")
    return render_block(*parts)


def render_block(*parts: str) -> str:
    """Join HTML parts. The classes keep MathJax from reading a name with dollar signs as a formula."""
    return f'<div class="tex2jax_ignore mathjax_ignore">{"".join(parts)}</div>'


def render_text(text: str) -> str:
    """Return a paragraph."""
    return f"<p>{_escape(text)}</p>"


def render_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table."""
    head = "".join(f'<th scope="col">{_escape(cell)}</th>' for cell in header)
    body = "".join(f"<tr>{''.join(f'<td>{_escape(cell)}</td>' for cell in row)}</tr>" for row in rows)
    return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"


def render_png(figure: Figure) -> bytes:
    """Return a figure as a PNG image of the size for a notebook."""
    image = io.BytesIO()
    save_png(figure, image, dpi=_DPI)
    return image.getvalue()


def render_figure(figure: Figure, description: str) -> str:
    """Return a figure as an embedded PNG image."""
    source = f"data:image/png;base64,{base64.b64encode(render_png(figure)).decode()}"
    return f'<img src="{source}" alt="{_escape(description)}" style="max-width: 100%">'


def _escape(text: str) -> str:
    return html.escape(printable(sound_text(text)))


def _format_value(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if value.is_integer() and abs(value) < 1e15 else f"{value:.4g}"
