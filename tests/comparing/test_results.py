"""Summaries, records, files and figures of a comparison, from points that are given."""

from __future__ import annotations

import sys

import msgspec
import pytest

from rolecall.comparing import ComparedRun, Comparison, Point
from rolecall.errors import CallerError, ConfigError, DataError, MissingDependency


def run(contender, seed, accuracies, step_s=1.0, **options):
    points = [Point(100 * n, step_s * n, 1_000 * n, 10 * n, y, 1 - y, n) for n, y in enumerate(accuracies, 1)]
    name = " ".join([contender, *(f"{key}={value}" for key, value in options.items())])
    return ComparedRun(name=name, contender=contender, seed=seed, options=options, points=points)


SWEEP = Comparison(
    [
        run("a", 0, [0.5, 0.9, 0.7], lr=0.1),
        run("a", 1, [0.3, 0.4, 0.8], step_s=2.0, lr=0.1),
        run("a", 0, [0.1, 0.2, 0.95], lr=0.3),
        run("a", 1, [0.1, 0.2, 0.75], lr=0.3),
        run("b", 0, [0.99]),
        ComparedRun(name="b", contender="b", seed=1, error="diverged"),
    ],
    target=0.8,
)


def test_a_summary_has_means_over_the_seeds_and_costs_only_if_all_reached_the_target():
    slow, late, failing = SWEEP.summary()
    assert (slow["accuracy"], slow["spread"], slow["best"]) == pytest.approx((0.75, 0.0707107, 0.85))
    assert (slow["reached"], slow["time_s_to_target"], slow["bytes_to_target"], slow["lr"]) == (2, 4.0, 2_500, 0.1)
    assert (late["reached"], late["time_s_to_target"]) == (1, None)
    assert (failing["runs"], failing["failed"], failing["spread"], failing["messages_to_target"]) == (1, 1, None, None)
    assert "1 (1 failed)" in repr(SWEEP)


def test_the_best_of_a_sweep_depends_on_the_criterion():
    assert list(SWEEP.best().by_name()) == ["a lr=0.3", "b"]
    assert list(SWEEP.best("time_s").by_name()) == ["a lr=0.1", "b"]
    assert list(SWEEP.best("time_s", target=0.999).by_name()) == ["a lr=0.3", "b"]
    with pytest.raises(CallerError, match="Give target="):
        Comparison(SWEEP.runs).best("bytes")


def test_a_curve_averages_the_seeds_at_equal_cost_and_does_not_extrapolate():
    xs, ys = zip(*SWEEP.curve("a lr=0.1", over="time_s"), strict=True)
    assert (xs, ys) == ((2.0, 3.0), pytest.approx((0.6, 0.525)))
    with pytest.raises(CallerError, match="Did you mean 'time_s'"):
        SWEEP.curve("b", over="time")


def test_records_make_a_data_frame():
    frame = pytest.importorskip("pandas").DataFrame(SWEEP.records())
    assert frame[frame["round"] == 3].groupby("lr")["accuracy"].mean().to_dict() == pytest.approx(
        {0.1: 0.75, 0.3: 0.85}
    )
    assert Comparison([run("c", 0, [0.5], samples=7)]).records()[0]["option_samples"] == 7


def test_comparisons_are_saved_loaded_and_joined(tmp_path):
    Comparison(SWEEP.runs[:3], 0.8).save(tmp_path / "first.json")
    joined = Comparison.load(tmp_path / "first.json") + Comparison(SWEEP.runs[2:])
    assert (joined.runs, joined.target) == (SWEEP.runs, 0.8)
    joined.save(tmp_path / "points.csv")
    assert (tmp_path / "points.csv").read_text().startswith("name,seed,samples,time_s,bytes,messages,accuracy,")
    for path in (tmp_path / "points.csv", tmp_path / "missing.json", tmp_path):
        with pytest.raises(DataError):
            Comparison.load(path)


def test_many_curves_are_split_into_rows_whose_legends_cover_no_panel():
    pytest.importorskip("matplotlib")
    many = Comparison(run(f"_${index}$", seed, [0.1, 0.5 + seed / 9]) for index in range(15) for seed in (0, 1))
    figure = many.plot(over="bytes", log="bytes", spread="std")
    figure.draw_without_rendering()
    legends = [axes.get_legend() for axes in figure.axes]
    assert [text.get_text() for legend in legends for text in legend.get_texts()] == list(many.by_name())
    assert not any(legend.get_window_extent().overlaps(axes.bbox) for legend in legends for axes in figure.axes)
    assert (figure.axes[-1].get_xscale(), figure.axes[-1].get_xlabel()) == ("log", "data sent (MB)")
    assert "mean of 2 seeds; band: ± 1 standard deviation" in figure.get_supxlabel()


def test_figures_are_saved_by_their_ending(tmp_path):
    pytest.importorskip("matplotlib")
    for name, start in (("a.png", b"\x89PNG"), ("a.pdf", b"%PDF"), ("a.svg", b"<?xml")):
        SWEEP.plot(tmp_path / name, over="round")
        assert (tmp_path / name).read_bytes().startswith(start)
    with pytest.raises(ConfigError, match="End it with"):
        SWEEP.plot_summary(tmp_path / "a")


@pytest.mark.sample(2)
@pytest.mark.parametrize("plot", [Comparison.plot, Comparison.plot_summary])
def test_a_figure_displays_in_a_notebook_that_has_not_imported_pyplot(plot):
    pytest.importorskip("matplotlib")
    assert plot(SWEEP)._repr_png_().startswith(b"\x89PNG")


def test_without_matplotlib_it_says_what_to_install(tmp_path, monkeypatch):
    for name in ("matplotlib", "matplotlib.figure"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(MissingDependency, match=r"pip install 'rolecall\[plots\]'"):
        SWEEP.plot(tmp_path / "comparison.png")


def test_runs_that_stopped_at_the_target_are_ranked_by_their_overshoot_only_with_a_warning(caplog):
    stopped = Comparison([run("a", 0, [0.81], lr=0.1), run("a", 0, [0.1, 0.2, 0.95], lr=0.3)], target=0.8)
    assert stopped.best("samples").runs[0].name == "a lr=0.1" and SWEEP.best().runs
    assert not caplog.text
    stopped.best()
    assert "'a' end where they reach the target" in caplog.text


def test_result_files_with_one_name_and_other_settings_are_not_averaged(tmp_path):
    def write(seed, lr):
        spec = {"label": "a", "architecture": "fedavg", "seed": seed, "work": {"lr": lr}}
        content = {"spec": spec, "measured": {"points": run("a", seed, [0.5]).points, "models": 1, "wall_s": 1.0}}
        (tmp_path / f"a-seed{seed}-0.json").write_bytes(msgspec.json.encode(content))

    write(0, 0.1)
    write(1, 0.1)
    assert Comparison.load(tmp_path).summary()[0]["runs"] == 2
    write(2, 0.3)
    with pytest.raises(DataError, match="several comparisons"):
        Comparison.load(tmp_path)


def diverge(finished, after):
    points = [p if n < after else msgspec.structs.replace(p, loss=None) for n, p in enumerate(finished.points)]
    return msgspec.structs.replace(finished, points=points)


def test_the_best_of_a_sweep_with_unequal_seeds_gets_a_warning(caplog):
    SWEEP.best()
    assert "seeds" not in caplog.text
    Comparison(SWEEP.runs[:3]).best()
    assert "'a lr=0.3' has no run with seed 1" in caplog.text


@pytest.mark.parametrize("after", [0, 1])
def test_a_seed_without_a_value_is_not_dropped_from_a_mean(after):
    runs = [run("a", 0, [0.5, 0.9]), run("a", 1, [0.3, 0.7]), diverge(run("a", 2, [0.1, 0.2]), after)]
    comparison = Comparison(runs).with_main_metric("loss")
    [row] = comparison.summary()
    assert row["loss"] is None and row["spread"] is None
    assert comparison.curve("a") == [(100, pytest.approx(0.7))][:after]


def test_figures_name_the_seeds_that_they_lack():
    pytest.importorskip("matplotlib")
    lost = ComparedRun(name="$c$", contender="c", seed=0, error="diverged")
    runs = [run("a", 0, [0.5, 0.9]), diverge(run("a", 1, [0.1, 0.2]), 1), *SWEEP.runs[4:], lost]
    comparison = Comparison(runs).with_main_metric("loss", target=0.3)
    curves, summary = comparison.plot(), comparison.plot_summary()
    names = ["a (1 without final loss)", "b (1 failed)"]
    assert [text.get_text() for text in curves.axes[-1].get_legend().get_texts()] == names
    assert [text.get_text() for text in summary.axes[0].get_yticklabels()] == names
    for figure in curves, summary:
        assert "all runs failed: $c$" in figure.get_supxlabel()
    fills = [line.get_markerfacecolor() for axes in summary.axes[:2] for line in axes.lines if line.get_marker() == "o"]
    assert fills == ["white"] * 4
