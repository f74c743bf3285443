from __future__ import annotations

import base64
import math
import sys
from html.parser import HTMLParser

import pytest

import rolecall as rc
from rolecall.comparing.meter import Point
from rolecall.comparing.results import Comparison
from rolecall.comparing.runs import ComparedRun
from rolecall.core.records import Metric
from rolecall.observe.curve import Series, plot_series
from rolecall.observe.notebook import render_history
from tests.observe.traced_roles import make_app

MARKUP = '"><script>alert(1)</script> $\\frac$'


class Page(HTMLParser):
    def __init__(self, text):
        super().__init__()
        self.tags = {}
        self.texts = []
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        self.tags[tag] = dict(attributes)

    def handle_data(self, data):
        self.texts.append(data)

    @property
    def image(self):
        return base64.b64decode(self.tags["img"]["src"].removeprefix("data:image/png;base64,"))


def metrics(name, rounds):
    return [Metric(r, rc.RoleId("server/a"), {"round": r, name: r / 8}) for r in range(1, rounds + 1)]


def test_a_history_is_a_table_and_a_plot_and_text_stays_text():
    pytest.importorskip("matplotlib")
    page = Page(render_history(MARKUP, metrics(MARKUP, 100)))
    assert "script" not in page.tags
    assert page.texts[:5] == [MARKUP, "round", MARKUP, "1", "0.125"]
    assert page.texts[-2:] == ["100", "12.5"]
    assert len(page.texts) == 3 + 2 * 11
    assert page.image.startswith(b"\x89PNG")


def test_without_matplotlib_the_curve_is_text(monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    page = Page(render_history("run", metrics(MARKUP, 3)))
    assert {"table", "pre"} <= set(page.tags)
    assert not {"img", "script"} & set(page.tags)


def test_a_history_without_numbers_says_so():
    assert Page(render_history("run", [])).texts == ["run", "No numeric metrics were logged."]


def test_a_comparison_is_a_table_and_a_plot():
    pytest.importorskip("matplotlib")
    points = [Point(10, 1.0, 100, 2, 0.5), Point(20, 2.0, 200, 4, 0.75)]
    run = ComparedRun(name=MARKUP, contender=MARKUP, seed=0, points=points)
    page = Page(Comparison([run])._repr_html_())
    assert "script" not in page.tags
    assert page.texts[page.texts.index(MARKUP) :][:3] == [MARKUP, "1", "0.7500"]
    assert page.image.startswith(b"\x89PNG")
    failed = Page(Comparison([ComparedRun(name="a", contender="a", seed=0, points=[])])._repr_html_())
    assert "0 (1 failed)" in failed.texts
    assert "no runs" in Comparison([])._repr_html_()


def test_the_history_of_a_run_displays_its_metrics():
    page = Page(rc.run_sync(make_app(), engine="sim")._repr_html_())
    assert page.texts[0].startswith("traced: ok after ")
    assert page.texts[1:9] == ["round", "loss", "1", "1", "2", "0.5", "3", "0.3333"]


@pytest.mark.parametrize("rounds", [1, 2, 3, 21])
def test_rounds_on_an_axis_are_whole_numbers(rounds):
    pytest.importorskip("matplotlib")
    axes = plot_series(Series(metrics("loss", rounds)), title="").axes[-1]
    low, high = axes.get_xlim()
    ticks = [tick for tick in axes.get_xticks() if low <= tick <= high]
    assert ticks and all(tick == int(tick) for tick in ticks)


def test_a_single_round_is_a_table_without_a_plot():
    page = render_history("one", metrics("loss", 1))
    assert ("<table>" in page, "<img" in page, "<pre>" in page) == (True, False, False)


def test_a_peer_that_diverges_makes_the_mean_nan_and_is_noted():
    losses = {1: (1.0, 1.0, 4.0), 2: (1.0, 1.0, 7.0), 3: (math.nan, 1.0, 1.0)}
    logged = [
        Metric(r, rc.RoleId(f"n{n}/peer"), {"round": r, "loss": loss})
        for r, own in losses.items()
        for n, loss in enumerate(own)
    ]
    series = Series(logged)
    assert math.isnan(series.tested("loss")) and math.isnan(series.at(3)["loss"])
    texts = Page(render_history("run", logged)).texts
    assert texts[3:9] == ["1", "2", "2", "3", "3", "nan"]
    assert "loss: 1 NaN or infinite, from round 3" in texts[9]
    pytest.importorskip("matplotlib")
    assert plot_series(series, title="").axes[0].get_title("right") == "1 NaN or infinite, from round 3"


def test_the_table_has_the_rounds_of_all_metrics_and_no_other_clock():
    logged = [*metrics("train_loss", 3), Metric(2, rc.RoleId("server/a"), {"round": 2, "accuracy": 0.5})]
    logged.append(Metric(2, rc.RoleId("server/a"), {"step": 50, "norm": 1.0}))
    texts = Page(render_history("run", logged)).texts
    assert [text for text in texts[1:] if text][:10] == [
        *("round", "accuracy", "train_loss"),
        *("1", "0.125", "2", "0.5", "0.25", "3", "0.375"),
    ]
