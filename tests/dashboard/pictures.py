"""Take the pictures of the dashboard in docs/images: `python -m tests.dashboard.pictures [DIRECTORY]`.

The live run has a deadline of one second for each round, so it needs a machine that is not busy.
"""

from __future__ import annotations

import sys
import tempfile
from io import BytesIO
from pathlib import Path

from PIL import Image
from playwright.sync_api import expect

from tests.dashboard.scenes import ROOT, LiveRun, launch_browser, run_to_end, serve, write_fedavg


def save(page, file):
    """Save the whole page with a palette, which makes the file a third of the size."""
    page.mouse.move(0, 0)
    page.evaluate("document.activeElement.blur()")
    picture = Image.open(BytesIO(page.screenshot(full_page=True))).convert("RGB")
    picture.quantize(255, Image.Quantize.MAXCOVERAGE, kmeans=20_000, dither=Image.Dither.NONE).save(file, optimize=True)


def wait_for_round(page, round):
    reached = f"""() => [...document.querySelectorAll("#facts div")]
        .some((fact) => fact.firstChild.textContent === "round" && fact.lastChild.textContent >= {round})"""
    page.wait_for_function(reached, timeout=120_000)


def picture_live_run(browser, directory, file):
    """Ten clients in processes of their own: one is slow, one is killed, and the aggregator moves."""
    app = write_fedavg(directory, clients=10, rounds=1000, fraction=0.8, sample_s=0.005, deadline_s=1.0)
    with LiveRun(app, "--engine=processes", "--workers=each") as run:
        page = browser.new_page(viewport={"width": 1440, "height": 800}, color_scheme="light")
        page.goto(run.url)
        wait_for_round(page, 4)
        run.kill_node("client7")
        wait_for_round(page, 8)
        page.locator("#graph [data-node=server]").click()
        page.locator("#move-role").select_option("server/aggregator")
        page.locator("#move-to").fill("spare")
        page.keyboard.press("Enter")
        expect(page.locator("#incidents")).to_contain_text("moved", timeout=60_000)
        page.locator("#graph [data-node=client4]").click()
        wait_for_round(page, 14)
        save(page, file)


def picture_simulations(browser, directory, file):
    """Two simulations of a hundred clients on mixed devices and networks."""
    client = {"device": "edge-mixed", "network": "edge-mixed"}
    options = {"clients": 100, "rounds": 12, "deadline_s": 0.6, "client": client}
    runs = [
        run_to_end(write_fedavg(directory, name="lr-0.5", fraction=0.5, lr=0.5, **options)),
        run_to_end(write_fedavg(directory, name="lr-2", fraction=0.3, lr=2.0, **options)),
    ]
    with serve(*runs) as url:
        page = browser.new_page(viewport={"width": 1440, "height": 480}, color_scheme="dark")
        page.goto(url)
        page.get_by_label("Bytes").check()
        page.locator("#graph [data-node=client12]").click()
        expect(page.locator(".labels")).to_be_visible()
        save(page, file)


if __name__ == "__main__":
    images = Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT / "docs" / "images"
    images.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch, launch_browser() as chromium:
        picture_simulations(chromium, scratch, images / "dashboard-simulations.png")
        picture_live_run(chromium, scratch, images / "dashboard.png")
