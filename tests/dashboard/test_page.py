"""The dashboard in Chromium."""

from __future__ import annotations

import json
import os
import re
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.learn import MLP
from tests.dashboard.scenes import CHROMIUM, ROOT, LiveRun, append_metrics, launch_browser, request, serve, write_fedavg

pytestmark = pytest.mark.integration

RELEASED = [ROOT / "tests" / "released" / release / "run" for release in ("c2b6e31", "ccf39ca")]
# Returns the labels of a drawing that cover one another or leave it. Boxes would not do for rotated labels, so points
# along the middle of each are tested against the others, in their own coordinates.
MISPLACED_LABELS = """(drawing) => {
    const frame = drawing.getBoundingClientRect();
    const labels = [...drawing.querySelectorAll("text")].map((text) => {
        const { x, y, width, height } = text.getBBox();
        const matrix = text.getScreenCTM();
        const at = (part) => new DOMPoint(x + part * width, y + height / 2).matrixTransform(matrix);
        const covers = (point) => {
            const own = point.matrixTransform(matrix.inverse());
            return own.x > x && own.x < x + width && Math.abs(own.y - y - height / 2) < 0.75 * height;
        };
        return { name: text.textContent, points: [0, 0.25, 0.5, 0.75, 1].map(at), covers };
    });
    const outside = ({ x, y }) => x < frame.left || x > frame.right || y < frame.top || y > frame.bottom;
    const covered = (label) => labels.some((other) => other !== label && label.points.some(other.covers));
    return labels.filter((label) => label.points.some(outside) || covered(label)).map((label) => label.name);
}"""


@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)("the browser tests need chromium on the PATH")
    expect.set_options(timeout=60_000)
    with launch_browser() as browser:
        yield browser


@contextmanager
def open_page(browser, url, **options):
    """Yield the drawn page; it must raise no error, break no content policy and ask no other server."""
    with browser.new_context(viewport={"width": 1440, "height": 900}, **options) as context:
        page, errors, asked, failures = context.new_page(), [], [], []
        page.set_default_timeout(60_000)
        page.on("pageerror", lambda error: errors.append(error))
        page.on("console", lambda message: "Content Security Policy" in message.text and errors.append(message.text))
        page.on("request", lambda request: asked.append(request.url))
        page.on("requestfailed", lambda request: failures.append(request.failure))
        page.goto(url)
        # Chromium aborts its requests when an interface appears, as in the tests of containers that run meanwhile.
        for _ in range(3):
            if "net::ERR_NETWORK_CHANGED" in failures:
                failures.clear()
                page.reload()
        expect(page.locator("body"), f"failed requests: {failures}").to_have_attribute("data-ready", "true")
        yield page
    assert not errors
    assert all(address.startswith(url.partition("#")[0]) for address in asked)


def assert_legible(page):
    for drawing in ("#graph", "#timeline", "#timeline-axis"):
        assert page.locator(drawing).evaluate(MISPLACED_LABELS) == []
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def press_tab_until(page, selector):
    for _ in range(40):
        page.keyboard.press("Tab")
        if page.locator(f":is({selector}):focus").count():
            return
    pytest.fail(f"the keyboard does not reach {selector}")


def test_a_live_run_with_a_killed_node_is_moved_paused_and_stopped_by_keyboard(browser, tmp_path):
    app = write_fedavg(tmp_path, clients=3, rounds=100_000, sample_s=0.0008)
    with LiveRun(app, "--engine=processes", "--workers=each") as run, open_page(browser, run.url) as page:
        run.wait_until(lambda state: state["steerable"] and (state["round"] or 0) > 1)
        run.kill_node("client2")
        page.get_by_role("button", name="Whole run").press("Enter")
        expect(page.locator("#incidents")).to_contain_text("client2 was lost")
        expect(page.locator("#graph").get_by_role("button", name="client2: trainer; lost")).to_be_visible()
        expect(page.locator("#timeline .mark.lost")).to_have_count(1)

        press_tab_until(page, "#graph [data-node=server]")
        page.keyboard.press("Enter")
        expect(page.locator("#move")).to_be_visible()
        press_tab_until(page, "#move-role")
        page.keyboard.type("agg")
        page.keyboard.press("Tab")
        page.keyboard.type("nowhere\n")
        expect(page.locator("#move-result")).to_contain_text("nowhere")
        page.keyboard.press("ControlOrMeta+a")
        page.keyboard.type("spare\n")
        expect(page.locator("#move-result")).to_have_text("server/aggregator is now on spare.")
        expect(page.locator("#incidents")).to_contain_text("server/aggregator moved from server to spare")
        expect(page.locator("#graph").get_by_role("button", name="spare: server/aggregator")).to_be_visible()
        expect(page.locator("#graph .move")).to_have_count(1)
        expect(page.locator("#details")).to_contain_text("CPU use of its process")
        assert_legible(page)

        press_tab_until(page, "#pause")
        page.keyboard.press("Enter")
        expect(page.locator("#state")).to_have_text("paused")
        paused = run.wait_until(lambda state: True)["round"]
        page.wait_for_timeout(2000)  # several rounds; the records of the last may still have been on their way
        assert run.wait_until(lambda state: True)["round"] <= paused + 1
        page.keyboard.press("Enter")
        expect(page.locator("#state")).to_have_text("running")
        run.wait_until(lambda state: state["round"] > paused + 2)

        for key in ("Tab", "Enter", "Tab", "Enter"):
            page.keyboard.press(key)
        expect(page.locator("#state")).to_have_text("stopped")
        expect(page.locator("#steering")).to_be_hidden()
        assert json.loads((run.path / "summary.json").read_text())["status"] == "stopped"
        run.server.kill()
        expect(page.locator("#problems")).to_contain_text("does not answer")
        expect(page.locator("#graph [data-node]")).to_have_count(5)


def test_released_runs_are_overlaid(browser):
    with serve(*RELEASED) as url, open_page(browser, url) as page:
        expect(page.locator("#state")).to_have_text("finished")
        expect(page.locator("#steering")).to_be_hidden()
        expect(page.locator("#problems li")).to_have_text([re.compile("has no trace")] * 2)
        expect(page.locator("#graph [data-node]")).to_have_count(4)
        expect(page.locator("#graph .link")).to_have_count(3)
        rows = page.locator("#timeline .mark.selected")
        expect(rows).to_have_count(3)
        assert [row.get_attribute("d").count("M") for row in rows.all()] == [2, 2, 2]  # a dot for each round
        assert_legible(page)
        accuracy = page.locator(".chart").first
        expect(accuracy.locator(".legend li")).to_contain_text(["0.7155 at round 2"] * 2)
        press_tab_until(page, ".plot")
        page.keyboard.press("ArrowLeft")
        expect(accuracy.locator(".legend li")).to_contain_text(["0.4141 at round 1"] * 2)
        page.get_by_label("Time", exact=True).check()
        expect(accuracy.get_by_role("img", name="accuracy (fraction) over time (s)")).to_be_visible()
        expect(accuracy.locator(".legend li")).to_contain_text(["0.7155 at 0.248 s", "0.7155 at 1.588 s"])
        page.get_by_label("Bytes").check()
        expect(accuracy).to_contain_text("No traffic was recorded.")


def test_the_curves_fill_the_empty_side_panel_until_a_name_is_clicked(browser):
    def wait_for_charts(comparison):
        page.wait_for_function(f"() => document.querySelector('.uplot').clientWidth {comparison}")

    with serve(RELEASED[0]) as url, open_page(browser, url) as page:
        for name in ("client2", "server"):
            expect(page.locator("aside")).to_be_hidden()
            wait_for_charts("> 800")
            page.locator("#graph text.name", has_text=name).click()
            expect(page.locator("#details-title")).to_have_text(name)
            wait_for_charts("< 500")
            page.keyboard.press("Escape")
            expect(page.locator(f"#graph [data-node={name}]")).to_be_focused()


def test_a_hundred_nodes_are_legible_in_both_themes_and_open_by_keyboard(browser, simulated):
    with serve(simulated) as url, open_page(browser, url, color_scheme="dark") as page:
        expect(page.locator("#graph [data-node]")).to_have_count(102)
        expect(page.locator("#timeline-axis")).to_contain_text("virtual time (s)")
        assert all(page.locator(f"#timeline .{kind}").count() for kind in ("computing", "sending", "waiting", "late"))
        assert_legible(page)
        expect(page.locator("body")).to_have_css("background-color", "rgb(15, 19, 25)")
        page.get_by_label("Theme").select_option("light")
        expect(page.locator("body")).to_have_css("background-color", "rgb(243, 245, 248)")

        press_tab_until(page, "#timeline [data-node=server]")
        for key in ("ArrowDown", "PageDown", "Enter"):
            page.keyboard.press(key)
        expect(page.locator("#details-title")).to_have_text("client11")
        expect(page.locator("#log")).to_contain_text("client11/trainer is ready")
        assert sum(map(int, page.locator(".labels td").all_inner_texts())) == 15
        page.keyboard.press("Escape")
        expect(page.locator("#timeline [data-node=client11]")).to_be_focused()

        whole = page.locator("#timeline-axis").get_attribute("aria-label")
        page.get_by_role("button", name="Zoom in").click()
        expect(page.locator("#timeline-axis")).not_to_have_attribute("aria-label", whole)
        page.get_by_label("Find").fill("client9")
        expect(page.locator("#timeline [data-node]")).to_have_count(12)
        assert_legible(page)
        page.set_viewport_size({"width": 600, "height": 900})
        expect(page.locator("#timeline")).to_have_attribute("width", re.compile(r"^5\d\d$"))
        assert_legible(page)


def test_markup_stays_text(browser, copied):
    markup = '<img src="x" onerror="document.title=1"><b>bold</b>'
    append_metrics(
        copied,
        {"role": "server/coordinator", "time_s": 1, "round": 1, markup: 0.5, "remark": markup},
        {"role": "<i>node/<u>role", "time_s": 1, "round": 1, "left_out": "server/coordinator", "why": markup},
    )
    with (copied / "log.txt").open("a") as log:
        log.write(f"    1.000000  info     server/coordinator: {markup}\n")
    summary = json.loads((copied / "summary.json").read_text())
    (copied / "summary.json").write_text(json.dumps({**summary, "status": "failed", "error": markup}))
    with serve(copied) as url, open_page(browser, url) as page:
        page.get_by_label("Metric 1").select_option(markup)
        expect(page.locator(".chart .legend").first).to_contain_text("0.5 at round 1")
        page.locator("#graph [data-node=server]").click()
        for part in ("#log", "#details", "#problems", "#charts"):
            expect(page.locator(part)).to_contain_text(markup)
        expect(page.locator("#graph")).to_contain_text("<i>node")
        assert page.locator("b, i, u, img[onerror]").count() == 0


def test_damage_and_a_missing_token_give_messages(browser, tmp_path):
    (tmp_path / "metrics.jsonl").write_bytes(b'\xff\xfe\n{"event": "metric", "ro')
    (tmp_path / "app.yaml").write_text("nodes: [")
    (tmp_path / "summary.json").write_text('{"status": "o')
    with serve(tmp_path) as url:
        with open_page(browser, url) as page:
            for name in ("metrics.jsonl is damaged", "app.yaml cannot be read", "summary.json is damaged"):
                expect(page.locator("#problems")).to_contain_text(name)
            expect(page.locator("#state")).to_have_text("unfinished")
            expect(page.locator("main")).to_contain_text("No metrics have been logged.")
        with open_page(browser, url.partition("#")[0]) as page:
            expect(page.locator("#problems")).to_contain_text("The token is missing or wrong.")
            expect(page.locator("main")).to_be_hidden()


def test_close_and_isolated_values_are_visible_and_runs_are_named_by_their_settings(browser, tmp_path):
    runs = [tmp_path / str(seed) / "run" for seed in range(4)]
    for seed, run in enumerate(runs):
        run.mkdir(parents=True)
        values = {n: 1000.1 + n / 1000 if n % 5 == 0 else None for n in range(1, 301)}
        append_metrics(run, *({"role": "a/b", "time_s": n, "round": n, "loss": loss} for n, loss in values.items()))
        (run / "summary.json").write_text(json.dumps({"status": "ok", "seed": seed % 2}))
        (run / "run.json").write_text(json.dumps({"options": {"overrides": ["rounds=300", f"lr={seed // 2}"]}}))
    keep_plots = """() => { const Plot = uPlot; window.plots = [];
        uPlot = Object.assign(function (...all) { plots.push(new Plot(...all)); return plots.at(-1); }, Plot); }"""
    with serve(*runs) as url, open_page(browser, url) as page:
        expect(page.locator(".chart .legend li").first).to_have_text("run lr=0 seed 0: 1,000.4 at round 300")
        page.evaluate(keep_plots)
        page.get_by_label("Time", exact=True).check()
        page.wait_for_function("() => plots[0]?.axes[1]._values?.length > 1")
        ticks = page.evaluate("plots[0].axes[1]._values")
        assert len(set(ticks)) == len(ticks)
        assert page.evaluate("plots[0].series[1].points.filter(plots[0], 1, false).length") == 60
        assert page.evaluate("plots[0].bands.length") == 1


def test_a_comparison_opens_over_samples_with_a_colour_for_each_method(browser, tmp_path):
    comparison = rc.compare([dpsgd.app, fedavg.app], MLP, "digits", clients=3, samples=2000, seeds=2, run_dir=tmp_path)
    runs = sorted(comparison.runs, key=lambda run: (run.name, run.seed))
    with serve(*sorted(tmp_path.iterdir())) as url, open_page(browser, url) as page:
        legend = page.locator(".chart").first.locator(".legend li")
        expect(legend).to_contain_text([f"at {run.points[-1].samples:,} samples" for run in runs])
        for number, run in enumerate(runs):
            curve = request(url, f"/api/runs/{number}/curve?metric=accuracy&axis=samples")[1]
            assert curve["x"] == [point.samples for point in run.points]
        lines = legend.locator("path").all()
        colours, dashes = ([line.get_attribute(key) for line in lines] for key in ("stroke", "stroke-dasharray"))
        assert colours[0] == colours[1] != colours[2] == colours[3]
        assert dashes[0] == dashes[2] != dashes[1] == dashes[3]
        page.get_by_label("Rounds").check()
        expect(legend.last).to_contain_text("at round 2")
