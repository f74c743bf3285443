"""A saved application keeps every setting, or says which ones it cannot hold."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import rolecall as rc
from rolecall.app.portable import imported, portable
from rolecall.architectures import fedavg
from rolecall.learn import FedAdam, LogisticRegression, TrimmedMean


class Tagged(fedavg.Trainer):
    tag: object = rc.option("", "anything")


def build(clients=3, **options):
    return fedavg.app(LogisticRegression, "digits", clients=clients, rounds=2, seed=1, **options)


def run_command(*words, cwd):
    return subprocess.run([sys.executable, *words], cwd=cwd, capture_output=True, text=True, timeout=200, check=False)


@pytest.mark.parametrize("key", [np.int64(1), np.float64(0.5), None, (1, 2), float, Path("a.csv")])
def test_keys_of_a_dict_keep_their_meaning_in_files_and_on_other_processes(key, tmp_path):
    given = {key: "own", "1": "text"}
    app = rc.expand(rc.replace(build(), "client*/trainer", Tagged, tag=given))
    rc.save(app, tmp_path / "app.yaml")
    saved = rc.load(tmp_path / "app.yaml").roles["client1"]["trainer"].options
    for options in saved, portable(app)["roles"]["client1"]["trainer"]["options"]:
        assert imported(options["tag"], "tag") == given


def test_parts_with_numpy_scalars_are_saved(tmp_path):
    app = build(5, optimizer=FedAdam(np.logspace(-2, 0, 3)[0]), rule=TrimmedMean(np.float32(0.2)))
    first = rc.run_sync(app, engine="sim", run_dir=tmp_path)
    assert rc.run_sync(tmp_path / "app.yaml", engine="sim").digest == first.digest


def test_large_run_saves_an_override_that_the_users_own_option_mentions(tmp_path):
    app = rc.replace(build(1000, fraction=0.002), "client*/trainer", Tagged, tag="lr-${lr}")
    rc.run_sync(app, engine="sim", overrides=["lr=0.5"], run_dir=tmp_path)
    assert rc.expand(rc.load(tmp_path / "app.yaml")).roles["client7"]["trainer"].options["lr"] == 0.5


def test_large_run_saves_the_settings_that_were_changed_after_its_expansion(tmp_path):
    app = rc.expand(build(1000, fraction=0.002))
    rc.run_sync(app, engine="sim", on_failure="rerun", overrides=["main_metric=min loss"], run_dir=tmp_path)
    saved = rc.load(tmp_path / "app.yaml")
    assert (saved.on_failure, saved.main_metric, saved.is_expanded) == ("rerun", "min loss", False)


SCRIPT = """
import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import LogisticRegression, Transform
from rolecall.learn.codecs import ErrorFeedback, Sparsify

class Halve(Transform):
    def on_client(self, change, context):
        return change * 0.5

def build(**options):
    return fedavg.app(LogisticRegression, "digits", clients=2, rounds=1, transforms=[Halve()], **options)

app = build(upload=ErrorFeedback(Sparsify(0.1)))
if __name__ == "__main__":
    rc.run_sync(build(), engine="sim", run_dir="result")
"""


@pytest.mark.integration
def test_run_of_a_script_with_its_own_classes_can_be_replayed(tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / "study.py").write_text(SCRIPT)
    assert run_command("project/study.py", cwd=tmp_path).returncode == 0
    replayed = run_command("-m", "rolecall", "replay", "result", cwd=tmp_path)
    assert replayed.returncode == 0, replayed.stderr


@pytest.mark.integration
def test_resume_of_a_finished_run_names_the_parts_that_it_cannot_compare(tmp_path):
    (tmp_path / "study.py").write_text(SCRIPT)
    assert run_command("-m", "rolecall", "run", "study.py", cwd=tmp_path).returncode == 0
    again = run_command("-m", "rolecall", "run", "study.py", "--resume", "last", cwd=tmp_path)
    assert "not compared: ErrorFeedback" in again.stderr
