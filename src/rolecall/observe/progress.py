"""Progress of a run as text, and its curve at the end.

`PlainProgress` writes one line of text a round, for pipes, logs and CI. `LiveProgress` keeps a bar and the
growing curve on a terminal, and leaves only the final curve behind. `progress_for` chooses.
"""

from __future__ import annotations

import json
import shutil
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import IO, TYPE_CHECKING, Any

from rolecall.core.ids import RoleId, natural_key
from rolecall.core.records import DEPLOYMENT, SIMULATION, DeadLetter, LogLine, Metric, Record, RoleFailure
from rolecall.core.scores import MEASURES
from rolecall.observe.curve import Series, draw
from rolecall.observe.events import Failure, RunInfo, Summary, printable

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.progress import Progress

_VALUES_SHOWN = 4
_CURVE_WIDTH = 80
_FINAL_HEIGHT = 14
_LIVE_HEIGHT = 10
_ROWS_FOR_LIVE_CURVE = 20
_REDRAWS_PER_S = 8
_DEAD_LETTERS_SHOWN = 5
_ROLES_SHOWN = 20
_RETURNED_LENGTH = 1_000


def progress_for(out: IO[str], verbose: bool = False) -> PlainProgress:
    """Return live progress if `out` is a capable terminal, else plain lines."""
    if not out.isatty():
        return PlainProgress(out, verbose)
    from rich.console import Console

    console = Console(file=out)
    return PlainProgress(out, verbose) if console.is_dumb_terminal else LiveProgress(console, verbose)


class PlainProgress:
    """Writes a line of plain text for each round, or at most one a second if there are no rounds.

    A round that some roles have not reported yet is marked, and written again when all have.
    It shows warnings and errors of the log, or with `verbose` the whole log.
    """

    def __init__(self, out: IO[str], verbose: bool = False) -> None:
        self._verbose = verbose
        self.series = Series()
        self.plan: RunInfo | None = None
        self._out = out
        self._current: float | None = None
        self._source: tuple[str | None, str | None] = (None, None)
        self._reports = Counter[float]()
        self._partly_shown: set[float] = set()
        self._shown: float | None = None
        self._shown_reports = 0
        self._shown_measures: set[str] = set()
        self._shown_at_s = float("-inf")
        self._latest_s = 0.0
        self._dead_letters = 0
        self._latest: dict[RoleId, dict[str, Any]] = {}
        self._simulated = ""

    def started(self, plan: RunInfo) -> None:
        """Write the name and the size of the run."""
        self.plan = plan
        self.series.named, self.series.holder = plan.main_metric, plan.model_role
        seed = "" if plan.seed is None else f", seed {plan.seed}"
        size = f"{_count(plan.nodes, 'node')}, {_count(plan.roles, 'role')}"
        self.log(f"{plan.name}: {size}, engine {plan.engine}{seed}")

    def record(self, record: Record) -> None:
        """Write a line when a round is complete, and problems at once."""
        match record:
            case Metric():
                self._latest.setdefault(record.role, {}).update(record.values)
                x = self.series.add(record)
                if x is not None:
                    self.moved(x, record.time_s)
                elif self._current != self._shown and not self._shown_measures.isdisjoint(record.values):
                    self._flush_if_complete()
            case DeadLetter():
                self._dead_letter(record)
            case LogLine() if record.source == DEPLOYMENT and record.level == "info":
                self.log(record.text)
            case LogLine() if record.source == SIMULATION and record.level == "info":
                self._simulated = record.text
            case LogLine() if not record.printed and (self._verbose or record.level in ("warning", "error")):
                self.log(f"{record.level}: {record.source}: {record.text}")

    def moved(self, x: float, time_s: float) -> None:
        """Show the primary metric at `x` once all of its roles have logged it."""
        if self._source != (source := (self.series.kind, self.series.primary)):
            self._source, self._current, self._shown = source, None, None
            self._reports.clear()
            self._partly_shown.clear()
            self._shown_measures.clear()
        if x != self._current:
            self._flush()
            if self._current is not None and not self._is_partial(self._current):
                del self._reports[self._current]
            self._current = x
        self._reports[x] += 1
        if x == self._shown:
            self._shown_reports = min(self._reports[x], self._count_reporters())
        self._latest_s = time_s
        self._flush_if_complete()

    def _flush_if_complete(self) -> None:
        if (x := self._current) is None:
            return
        # In the first round, other metrics may come before the main one.
        known = self._shown is not None or self.series.primary == (self.series.named or "accuracy")
        # Not all roles may log it, so as many as in the last line are enough.
        enough = self._reports[x] >= (self._shown_reports if self._shown is not None else self._count_reporters())
        # With personal models, the server tests its own model after it has logged the main metric.
        if known and enough and (not self._shown_measures or self._shown_measures <= self.series.at(x).keys()):
            self._flush()

    def _count_reporters(self) -> int:
        planned = 0 if self.plan is None else self.plan.role_counts.get(self.series.kind or "", 0)
        return max(planned, self.series.reporters())

    def _is_partial(self, x: float) -> bool:
        return self.series.clock == "round" and self._reports[x] < self._count_reporters()

    def finished(self, summary: Summary) -> None:
        """Write the curve and the result."""
        self._flush()
        self.curve(_FINAL_HEIGHT)
        if self.series.main_metric is None:
            self._log_latest()
        for name, value in summary.returned.items():
            if value is not None:
                self.log(f"{name} returned {_cut(json.dumps(value))}")
        for role, absence in list(summary.left_out.items())[:_ROLES_SHOWN]:
            self.log(f"warning: {absence.told(role, summary.rounds)}")
        if len(summary.left_out) > _ROLES_SHOWN:
            self.log(f"... and {_count(len(summary.left_out) - _ROLES_SHOWN, 'role')} more; summary.json lists all")
        if summary.lost_nodes:
            self.log(f"warning: lost nodes: {_join_some(sorted(summary.lost_nodes, key=natural_key), ', ')}")
        if summary.failures:
            self.log(f"warning: failures: {_join_some(_describe_failures(summary.failures), '; ')}")
        if self._dead_letters > _DEAD_LETTERS_SHOWN:
            self.log(f"warning: {self._dead_letters} dead letters in all; log.txt lists all")
        self.log(_result(summary))
        if summary.epsilon is not None:
            self.log(f"privacy spent: epsilon {_short(summary.epsilon)}")
        if summary.digest is not None:
            self.log(f"digest of the final parameters: {summary.digest}")
            if self.plan is not None and self.plan.has_personal_models:
                self.log("model.safetensors has the server's model; the clients' own models are not in it")
                self.log("only a checkpoint has those; see docs/algorithms/personalization.md")
            elif self.series.main_metric is not None and (count := self.series.reporters()) > 1:
                tested = self.series.count_furthest() if summary.consensus is None else count  # else tested again
                roles = f"{count} roles" if tested == count else f"the {tested} of {count} roles that got furthest"
                self.log(f"the scores are the mean of {roles}; model.safetensors has one role's parameters")
        if self._simulated:
            self.log(self._simulated)
        if summary.run_dir is not None:
            self.log(f"run directory: {summary.run_dir}")

    def failed(self, failure: Failure) -> None:
        """Write the curve so far; the error itself goes to stderr."""
        self._flush()
        self.curve(_FINAL_HEIGHT)
        if failure.model is not None:
            self.log(f"the last saved parameters are in {failure.model}")
        if failure.run_dir is not None and failure.traceback:
            self.log(f"the traceback is in {failure.run_dir}/log.txt")
        if failure.run_dir is not None and self._simulated:
            self.log(f"{self._simulated}\nto reproduce it: rolecall replay {failure.run_dir}")

    def curve(self, height: int) -> None:
        """Write the curve so far, if it has two points or more."""
        if len(self.series.points()) > 1:
            self.log("\n" + self.drawn(height, _is_unicode(self._out)))

    def drawn(self, height: int, unicode: bool, *, x_until: float | None = None) -> str:
        """Return the curve so far as text; its x axis goes on to `x_until`."""
        width = min(_CURVE_WIDTH, shutil.get_terminal_size((_CURVE_WIDTH, 24)).columns)
        return draw(
            self.series.points(),
            x_label="seconds" if self.series.clock == "time_s" else self.series.clock,
            y_label=printable(self.series.primary or ""),
            width=width,
            height=height,
            unicode=unicode,
            x_until=x_until,
        )

    def log(self, text: str) -> None:
        """Write a permanent line."""
        self._out.write(printable(text) + "\n")
        self._out.flush()

    def values_at(self, x: float) -> str:
        """Return the metrics at `x` of the roles that log the primary metric, as text."""
        values = self.series.at(x)
        shown = list(values)[:_VALUES_SHOWN]
        if (main := self.series.main_metric) is not None:
            prefix = "" if values.keys() & MEASURES else "client_"
            shown = [name for name in dict.fromkeys((main, *(prefix + each for each in MEASURES))) if name in values]
        failures = [f"failures {values['failures']:.0f}"] if values.get("failures") else []
        words = [f"{printable(name)} {_short(values[name])}" for name in shown if name != "failures"]
        return "  ".join([*words, *failures])

    def _flush(self) -> None:
        x, clock = self._current, self.series.clock
        if x is None or (clock != "round" and self._latest_s - self._shown_at_s < 1):
            return
        is_partial = self._is_partial(x)
        if x in self._partly_shown:
            if is_partial:
                return
        elif x == self._shown:
            return
        self._shown_reports = min(self._reports[x], self._count_reporters())
        (self._partly_shown.add if is_partial else self._partly_shown.discard)(x)
        self._shown, self._shown_at_s = x, self._latest_s
        if clock == "round":
            self._shown_measures = self.series.at(x).keys() & MEASURES
        took = "" if clock == "time_s" else f"  {self._latest_s:6.1f} s"
        part = f"  (from {_count(self._reports[x], 'role')})" if is_partial else ""
        self.log(f"{self._position(x)}  {self.values_at(x)}{took}{part}")

    def _position(self, x: float) -> str:
        clock, plan = self.series.clock, self.plan
        if clock == "time_s":
            return f"{x:8.1f} s"
        if self._is_before_model():
            return f"{printable(self.series.kind or '')}'s {clock} {x:.0f}"
        total = plan.rounds if plan and clock == "round" else None
        return f"{clock} {x:>{len(str(total))}.0f}/{total}" if total else f"{clock} {x:>4.0f}"

    def _is_before_model(self) -> bool:
        """Return whether only training is known so far; below the root of a tree, it has rounds of its own."""
        role = self.plan and self.plan.model_role
        if not role or role in self._latest or not (self.series.primary or "").startswith("train_"):
            return False
        return self.series.kind != role.rpartition("/")[2]

    def _log_latest(self) -> None:
        """Write the last metrics of each role, the only result of an application that trains no model."""
        roles = sorted(self._latest, key=natural_key)
        for role in roles[:_ROLES_SHOWN]:
            latest = self._latest[role].items()
            values = (f"{name} {_short(value) if isinstance(value, float) else value}" for name, value in latest)
            self.log(f"{role}  {'  '.join(values)}")
        if len(roles) > _ROLES_SHOWN:
            self.log(f"... and {_count(len(roles) - _ROLES_SHOWN, 'role')} more; metrics.jsonl lists all")

    def _dead_letter(self, letter: DeadLetter) -> None:
        self._dead_letters += 1
        if self._dead_letters <= _DEAD_LETTERS_SHOWN:
            self.log(f"warning: dead letter: {letter.kind} to {letter.role}.{letter.channel}: {letter.reason}")


class LiveProgress(PlainProgress):
    """Shows a progress bar and the growing curve on a terminal."""

    def __init__(self, console: Console, verbose: bool = False, *, clock: Callable[[], float] = time.monotonic) -> None:
        from rich.live import Live

        super().__init__(console.file, verbose)
        self._unfinished = ""
        self._console = console
        self._clock = clock
        self._redrawn_at = float("-inf")
        self._curve = ""
        self._bar = _bar()
        self._task = self._bar.add_task("starting", total=None)
        self._live = Live(get_renderable=self._display, console=console, refresh_per_second=8, transient=True)

    def started(self, plan: RunInfo) -> None:
        """Write the name and the size of the run, and start the display."""
        super().started(plan)
        self._bar.reset(self._task, total=plan.rounds)
        self._live.start()

    def moved(self, x: float, time_s: float) -> None:
        """Move the bar, and redraw the curve a few times a second."""
        clock = self.series.clock
        done = x if clock == "round" and not self._is_before_model() else None
        self._bar.update(self._task, completed=done, description=f"{self._position(x)}  {self.values_at(x)}")
        now = self._clock()
        if now - self._redrawn_at >= 1 / _REDRAWS_PER_S and self._console.height >= _ROWS_FOR_LIVE_CURVE:
            self._redrawn_at = now
            until = self.plan.rounds if self.plan and clock == "round" else None
            self._curve = self.drawn(_LIVE_HEIGHT, _is_unicode(self._console.file), x_until=until)

    def finished(self, summary: Summary) -> None:
        """Remove the display, and write the curve and the result."""
        self._live.stop()
        super().finished(summary)

    def failed(self, failure: Failure) -> None:
        """Remove the display, and write the curve so far."""
        self._live.stop()
        super().failed(failure)

    def log(self, text: str) -> None:
        """Write a permanent line above the display."""
        from rich.text import Text

        styled = Text(printable(text))
        styled.highlight_regex("[\u2801-\u28ff*]+", "bold cyan")
        styled.highlight_regex(r"^warning:|^error:", "bold yellow")
        self._console.print(styled, soft_wrap=True)

    def unfinished(self, line: str) -> None:
        """Show an incomplete line, such as a progress bar; from any thread."""
        self._unfinished = line

    def _flush(self) -> None:
        """Write nothing: the bar shows it."""

    def _display(self) -> RenderableType:
        from rich.console import Group
        from rich.text import Text

        curve = [Text(self._curve, style="cyan")] if self._curve else []
        unfinished = [Text(self._unfinished, no_wrap=True, overflow="crop")] if self._unfinished else []
        return Group(*curve, *unfinished, self._bar)


def _bar() -> Progress:
    from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(bar_width=24),
        TimeElapsedColumn(),
    )
    return Progress(*columns, auto_refresh=False)


def _result(summary: Summary) -> str:
    how = {"ok": "finished", "stopped": "stopped early"}.get(summary.status, summary.status)
    name = summary.main_metric or "accuracy"
    if name == "client_accuracy" and summary.main_value == summary.accuracy:
        name = "accuracy"  # as in summary.json, since the run has no other
    value = summary.accuracy if name == "accuracy" else summary.main_value  # peers' final models are tested again
    score = "" if value is None else f" with {name} {_short(value)}"
    unit = "" if name == "accuracy" else "accuracy "
    rounds = "" if summary.rounds is None else f" after {_count(summary.rounds, 'round')}"
    alone = "" if summary.local_only is None else f"; the same nodes alone: {unit}{summary.local_only:.4f}"
    return f"{summary.name or summary.architecture} {how}{score}{rounds} in {summary.wall_s:.1f} s{alone}"


def _describe_failures(failures: Sequence[RoleFailure]) -> list[str]:
    """Return for each role that has failed what was done last, why, and how often it was restarted."""
    lines = []
    for role, last in {failure.role: failure for failure in failures}.items():
        action = {"rerun": "rerun", "reassign": f"reassigned to {last.to}"}.get(last.action, "resigned")
        if last.to is None and last.action != "resign":
            action = "not back at the end"
        restarts = f", {_count(last.restarts, 'restart')}" if last.restarts else ""
        lines.append(f"{role} {action} ({last.cause}{restarts})")
    return lines


def _join_some(items: Sequence[str], separator: str) -> str:
    more = f" and {len(items) - _ROLES_SHOWN} more; summary.json lists all" if len(items) > _ROLES_SHOWN else ""
    return separator.join(items[:_ROLES_SHOWN]) + more


def _count(number: int, what: str) -> str:
    return f"{number:,} {what}" if number == 1 else f"{number:,} {what}s"


def _short(value: float) -> str:
    return f"{value:.4f}" if 1e-3 <= abs(value) < 1000 or value == 0 else f"{value:.4g}"


def _cut(text: str) -> str:
    return text if len(text) <= _RETURNED_LENGTH else f"{text[:_RETURNED_LENGTH]}..."


def _is_unicode(out: IO[str]) -> bool:
    return (getattr(out, "encoding", None) or "").lower().replace("-", "") in {"utf8", "utf16", "utf32"}
