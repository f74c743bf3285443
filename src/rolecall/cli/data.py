"""`rolecall data`: the data sets that rolecall knows, where they are, and how clients share them."""

from __future__ import annotations

import inspect
import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

from rolecall.cli.options import DataDir, Debug, FormatOption, Seed, command
from rolecall.core.errors import ConfigError, DataError
from rolecall.core.imports import require_package
from rolecall.core.randomness import seed_for
from rolecall.observe.events import Format

app = typer.Typer()


@app.callback(invoke_without_command=True)
def data(context: typer.Context) -> None:
    """List the datasets, and show how they are partitioned among clients.

    Example:  rolecall data list
    """
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())


@app.command("list")
def list_(format: FormatOption = Format.TEXT, data_dir: DataDir = None, debug: Debug = False) -> None:
    """List the datasets, with where each was found or how to get it.

    Example:  rolecall data list --data-dir ~/data
    """
    with command(format, debug) as printer:
        use_data_dir(data_dir)
        for facts in data_sets():
            headings = ("name", "what it is", "shape", "train", "test", "found", "where, or how to get it")
            printer.row("data-set", facts, dict(zip(headings, facts.values(), strict=True)))


@app.command()
def show(
    dataset: Annotated[
        str,
        typer.Argument(
            metavar="NAME", help="A name from rolecall data list, or a CSV or Parquet file, folder or quoted pattern."
        ),
    ],
    partition: Annotated[
        str | None,
        typer.Option("--partition", metavar="HOW", help="iid (default), dirichlet(0.1), shards(2), quantity(0.5), ..."),
    ] = None,
    clients: Annotated[
        int | None, typer.Option("--clients", metavar="N", min=1, help="Number of clients. Default: 10.")
    ] = None,
    seed: Seed = None,
    plot: Annotated[
        Path | None, typer.Option("--plot", metavar="FILE", help="Also save a plot as .png, .svg or .pdf.")
    ] = None,
    format: FormatOption = Format.TEXT,
    data_dir: DataDir = None,
    debug: Debug = False,
    label: Annotated[
        str | None, typer.Option("--label", metavar="COLUMN", help="The column of labels, for files.")
    ] = None,
    options: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="KEY=VALUE", help="An option of read_tables, such as client=site or ignore=[id]."
        ),
    ] = None,
) -> None:
    """Show how many samples of each label each client holds, as in a run with the same seed (by default 0).

    Files are shown as they are, one for each client, unless --partition or --clients repartitions their rows.

    Example:  rolecall data show digits --partition "dirichlet(0.1)" --clients 10 --plot digits.png
    """
    with command(format, debug) as printer:
        use_data_dir(data_dir)
        seed = seed_for(seed or 0, "element", "data")
        if label is not None:
            holdings = count_table_labels(dataset, label, options or [], partition, clients, seed)
        elif options or Path(dataset).suffix or "*" in dataset or os.sep in dataset:
            raise ConfigError(dataset, "the label column of the files is not specified", hint="Add --label COLUMN")
        else:
            partition = partition or "iid"
            counts = held_labels(dataset, partition, clients or 10, seed)
            holdings = [{"samples": sum(of_labels), "labels": of_labels} for of_labels in counts]
        for number, held in enumerate(holdings, 1):
            facts = {"client": f"client{number}", **held}
            printer.row("share", facts, _columns(facts))
        if plot is not None:
            counts = [held["labels"] or [held["samples"]] for held in holdings]
            title = f"{dataset}, {partition}" if partition else dataset
            draw_shares(counts, title, plot, holdings[0].get("classes"))


def count_table_labels(
    files: str, label: str, options: list[str], partition: str | None, clients: int | None, seed: int
) -> list[dict[str, Any]]:
    """Return what each client of some files holds; `labels` is empty where the labels are not classes."""
    import numpy as np

    from rolecall.learn import read_tables, shard

    given = _parse_table_options(options)
    with _advice_as_flags():
        tables = read_tables(files, label, **given)
    sites = [({"site": name}, data) for name, data in zip(tables.clients, tables, strict=True)]
    if partition is not None or clients is not None:
        whole, count = tables.pool(), clients or 10
        sites = [({}, shard(whole, partition or "iid", index, count, seed)) for index in range(count)]
    found = np.unique(np.concatenate([data.y for _, data in sites]))
    if tables.classes is not None:
        found = np.arange(len(tables.classes))
    elif found.dtype.kind == "f" or len(found) > _MOST_CLASSES:
        return [{**site, "samples": len(data), "labels": []} for site, data in sites]
    classes = [str(name) for name in tables.classes or found]
    counts = (np.bincount(np.searchsorted(found, data.y), minlength=len(found)).tolist() for _, data in sites)
    return [
        {**site, "samples": len(data), "labels": labels, "classes": classes}
        for (site, data), labels in zip(sites, counts, strict=True)
    ]


@contextmanager
def _advice_as_flags() -> Iterator[None]:
    """Spell the options that the errors and warnings of `read_tables` recommend as this command takes them."""
    from rolecall.learn import read_tables

    keys = "|".join(list(inspect.signature(read_tables).parameters)[2:])

    def respell(text: str) -> str:
        text = re.sub(rf" ({keys})=(\[.*?\](?=[.,]|$))", r' --set "\1=\2"', text.replace(" label=", " --label"))
        return re.sub(rf" ({keys})=", r" --set \1=", text)

    def respell_record(record: logging.LogRecord) -> bool:
        record.msg, record.args = respell(record.getMessage()), ()
        return True

    loggers = [logging.getLogger(f"rolecall.learn.data.{name}") for name in ("tables", "table_checks")]
    for logger in loggers:
        logger.addFilter(respell_record)
    try:
        yield
    except DataError as error:
        error.args = (respell(str(error)),)
        raise
    finally:
        for logger in loggers:
            logger.removeFilter(respell_record)


def _parse_table_options(texts: list[str]) -> dict[str, Any]:
    from rolecall.app.conversion import read
    from rolecall.learn import read_tables

    known = list(inspect.signature(read_tables).parameters)[2:]
    options: dict[str, Any] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals or key not in known:
            raise ConfigError(f"--set {text}", "expected KEY=VALUE", hint=f"The keys are {', '.join(known)}")
        is_yaml = key in ("missing", "header") or (key in _LISTS and value.startswith("["))
        options[key] = read(value, f"--set {text}").tree if is_yaml else value
    return options


def held_labels(dataset: str, partition: str, clients: int, seed: int) -> list[list[int]]:
    """Return how many samples of each label each client holds."""
    from rolecall.learn import label_histogram, load, shard

    shares = [shard(dataset, partition, index, clients, seed) for index in range(clients)]
    return [label_histogram(share, load(dataset).classes).tolist() for share in shares]


def _columns(facts: dict[str, Any]) -> dict[str, Any]:
    """Return a row with a column for each label, or, where these are too many, with the most frequent ones."""
    labels: list[int] = facts["labels"]
    row = {key: facts[key] for key in ("client", "site", "samples") if key in facts}
    names = facts.get("classes") or [str(label) for label in range(len(labels))]
    names = [name if name.isprintable() and name not in row else repr(name) for name in names]
    if len(labels) <= _WIDEST:
        return row | {name: count or "" for name, count in zip(names, labels, strict=True)}
    held = sorted((label for label, count in enumerate(labels) if count), key=lambda label: -labels[label])
    most = ", ".join(f"{names[label]}: {labels[label]:,}" for label in held[:5])
    return row | {"labels held": len(held), "most of": most}


def draw_shares(counts: list[list[int]], title: str, path: Path, classes: list[str] | None = None) -> None:
    """Draw a bar for each client, with a piece for each label; raise `MissingDependency` without matplotlib."""
    with require_package("matplotlib", needed_for=f"the plot {path.name}", extra="plots"):
        from matplotlib import colormaps
        from matplotlib.figure import Figure
    figure = Figure(figsize=(7.0, 1.5 + 0.25 * min(len(counts), 200)), dpi=120, layout="constrained")
    axes, colours = figure.subplots(), colormaps["tab20"]
    clients, starts = [str(number) for number in range(1, len(counts) + 1)], [0] * len(counts)
    for label, held in enumerate(zip(*counts, strict=True)):
        name = classes[label].replace("$", r"\$") if classes else str(label)
        axes.barh(clients, held, left=starts, color=colours(label % 20), label=name)
        starts = [start + count for start, count in zip(starts, held, strict=True)]
    axes.invert_yaxis()
    axes.set(xlabel="samples", ylabel="client")
    axes.set_title(title, loc="left", parse_math=False)
    if len(counts[0]) <= _WIDEST:
        figure.legend(loc="outside right upper", title="label")
    try:
        figure.savefig(path)
    except ValueError as error:  # of a format that there is not
        raise ConfigError(f"--plot {path}", str(error)) from None


_LISTS = ("features", "ignore", "classes", "columns")
_WIDEST = 20
"""How many labels have a column each."""
_MOST_CLASSES = 1000
"""With more distinct whole numbers than this, labels are taken for the targets of a regression."""


def data_sets() -> list[dict[str, Any]]:
    """Describe each known data set without reading it; `where` is its place, or says how to get it."""
    from rolecall.learn.data.loading import datasets

    return [
        {
            "name": info.name,
            "what": info.what,
            "shape": "x".join(map(str, info.shape)),
            "train": info.train,
            "test": info.test,
            "found": (place := info.found()) is not None,
            "where": str(place or info.get),
        }
        for info in datasets()
    ]


def use_data_dir(data_dir: Path | None) -> None:
    """Search for data in `data_dir` first, in this process and those that it starts."""
    if data_dir is None:
        return
    if not data_dir.is_dir():
        raise DataError(data_dir, "there is no such directory", hint="Check --data-dir")
    os.environ["ROLECALL_DATA"] = str(data_dir.resolve())
