"""The summary of a run has the numbers of its history, however a user's roles log them."""

from __future__ import annotations

import json
import math

import anyio
import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.dashboard.watching import WatchedRun


class Logger(rc.Role):
    lines: list[dict] = rc.option([], "what it logs")

    async def main(self) -> None:
        for values in self.lines:
            self.log(**values)


def run(tmp_path, **lines):
    roles = {node: {"logger": rc.RoleSpec(Logger, {"lines": each})} for node, each in lines.items()}
    app = rc.App(name="test", nodes={node: rc.NodeSpec() for node in lines}, roles=roles)
    history = rc.run_sync(app, engine="sim", run_dir=tmp_path / "run")
    return history, json.loads((tmp_path / "run/summary.json").read_text())


def rounds(*losses):
    return [{"round": round, "loss": loss} for round, loss in enumerate(losses, 1)]


CASES = {
    "first without a round": ({"a": [{"loss": 9.0}, *rounds(5.0, 2.0)]}, 2.0, 2),
    "last without a round": ({"a": [*rounds(5.0, 2.0), {"loss": 1.0}]}, 1.0, 2),
    "twice in a round": ({"a": [*rounds(5.0), *rounds(3.0)]}, 3.0, 1),
    "often beside once": ({"a": [*rounds(9.0), *rounds(9.0), *rounds(1.0)], "b": rounds(3.0)}, 2.0, 1),
    "steps repeat": ({"a": [{"step": 0, "loss": 7.0}, {"step": 1, "loss": 6.0}, {"step": 0, "loss": 0.5}]}, 0.5, None),
    "no rounds": ({"a": [{"loss": 9.0}, {"loss": 1.0}], "b": [{"loss": 3.0}]}, 2.0, None),
    "many rounds": ({"a": rounds(*[1.0] * 8300), "b": rounds(*[3.0] * 8300)}, 2.0, 8300),
}


@pytest.mark.sample(5)
@pytest.mark.parametrize("case", CASES)
def test_the_summary_has_the_last_value(case, tmp_path):
    lines, loss, last_round = CASES[case]
    history, summary = run(tmp_path, **lines)
    assert (history.last("loss"), summary["loss"], summary["main_value"], summary["rounds"]) == (
        *[loss] * 3,
        last_round,
    )


def test_known_metrics_count_whether_they_are_logged_as_int_or_as_float(tmp_path):
    history, summary = run(
        tmp_path, a=[{"round": float(n), "trained": 100.0, "loss": 1 / n, "epsilon": 8} for n in (1, 2)]
    )
    assert history.curve("loss", over="samples") == [(100, 1.0), (200, 0.5)]
    assert summary["epsilon"] == 8


def test_the_mean_of_opposite_infinities_is_nan(tmp_path):
    history, _ = run(tmp_path, a=rounds(math.inf), b=rounds(-math.inf))
    assert math.isnan(history.last("loss")) and math.isnan(history.curve("loss")[0][1])


class Progress(msgspec.Struct):
    round: int = 0
    params: rc.Tensors | None = None


class Worker(rc.Role):
    @rc.task
    async def train(self, round: int) -> None:
        self.log(round=round, accuracy=0.96 + round / 100)


class Server(rc.Role):
    state = rc.State(Progress)
    worker: Worker = rc.one()

    async def main(self) -> None:
        while self.state.round < 3:
            await self.safe_point()
            round = self.state.round + 1
            await self.worker.train(round)
            await anyio.sleep(1)  # so that the worker's scores come first in the files too
            self.state = Progress(round, rc.Tensors({"w": np.full(1, round, np.float32)}))
            self.log(round=round, accuracy=[0.5, 0.7, 0.6][round - 1])


def test_the_scores_of_a_single_worker_do_not_pass_for_those_of_the_model(tmp_path):
    app = rc.App(
        name="test",
        nodes={"s": rc.NodeSpec(), "w": rc.NodeSpec()},
        roles={"s": {"server": rc.RoleSpec(Server)}, "w": {"worker": rc.RoleSpec(Worker)}},
        relationships={"s": {"worker": "w/worker"}},
        model="s/server",
    )
    history = rc.run_sync(app, engine="sim", run_dir=tmp_path / "run", checkpoint_every=1)
    assert history.curve("accuracy") == [(1, 0.5), (2, 0.7), (3, 0.6)]
    assert history.last("accuracy") == json.loads((tmp_path / "run/summary.json").read_text())["accuracy"] == 0.6
    assert rc.run_sync(app, engine="sim", checkpoints=tmp_path / "run", resume="best").resumed_round == 2
    watched = WatchedRun(tmp_path / "run")
    watched.refresh({})
    assert watched.curve("accuracy", "round").y == [0.5, 0.7, 0.6]


def test_the_summary_leaves_out_a_role_that_ended_at_an_earlier_step(tmp_path):
    _, summary = run(tmp_path, a=[{"step": 0, "loss": 9.0}, {"step": 1, "loss": 1.0}], b=[{"step": 0, "loss": 5.0}])
    assert summary["loss"] == 1.0
