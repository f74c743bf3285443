"""Sites whose data differ are aligned, refused or warned of, however they read them and whenever they join."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.errors import ConfigError, RolecallError
from rolecall.learn import ArrayDataset, Dataset, Model, mapped, read_tables
from tests.learn.data.clinics import Softmax, read_own, run_with_late_client

USUAL = "age,dose,outcome\n" + "1,0,ill\n0,1,well\n" * 5
SWAPPED = "Dose,Age,outcome\n" + "0,1,ill\n1,0,well\n" * 5
ONE_CLASS = "age,dose,outcome\n" + "0,1,well\n" * 10
DIFFERENCES = pytest.mark.parametrize(
    ("text", "message"), [(SWAPPED, "column 'age' is number 0"), (ONE_CLASS, "classes")], ids=["columns", "classes"]
)


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*texts):
    for number, text in enumerate(texts, 1):
        Path(f"client{number}.csv").write_text(text)


def build(data=read_own, rounds=2, **options):
    return fedavg.app(Softmax, data, clients=3, rounds=rounds, seed=1, **options)


@DIFFERENCES
def test_site_that_reads_other_numbers_ends_the_run(text, message):
    write(USUAL, USUAL, text)
    with pytest.raises(ConfigError, match=message):
        rc.run_sync(build())


@DIFFERENCES
async def test_late_site_with_other_numbers_never_trains(text, message):
    write(USUAL, USUAL, text)
    history, error, _ = await run_with_late_client(build(rounds=10**6))
    assert message in error
    assert {count for _, count in history.curve("clients")} == {2}


def test_resumed_run_refuses_a_site_that_has_changed():
    write(USUAL, USUAL, USUAL)
    rc.run_sync(build(), checkpoints="kept")
    write(USUAL, USUAL, SWAPPED)
    with pytest.raises(ConfigError, match="column 'age'"):
        rc.run_sync(build(rounds=4), resume="kept")


def test_tables_read_apart_train_like_tables_read_together():
    write(USUAL, SWAPPED, ONE_CLASS)
    together = read_tables("client*.csv", "outcome")
    expected = rc.run_sync(build(together, test=together[1])).digest
    for data, test in ([read_own(index) for index in range(3)], read_own(1)), (read_own, read_own(0)):
        history = rc.run_sync(build(data, test=test))
        assert (history.digest, history.last("accuracy")) == (expected, 1)


def test_columns_that_the_user_has_reordered_are_left_alone(caplog):
    write(USUAL, USUAL, USUAL, SWAPPED)
    data = [read_own(0), read_own(1), mapped(read_own(3), x=lambda x: x[:, ::-1])]
    assert rc.run_sync(build(data)).digest == rc.run_sync(build()).digest
    assert "differ in the columns 'age', 'dose'" in caplog.text


class Judge(rc.Role):
    model: Model = rc.element(default=Softmax)
    test_data: Dataset = rc.element()

    async def main(self) -> None:
        if Path("next.csv").exists():  # noqa: ASYNC240
            Path("next.csv").replace("client1.csv")  # noqa: ASYNC240
            raise RuntimeError("power cut")
        self.log(rows=len(self.test_data))


def judged(*elements):
    roles = {f"n{at}": {"judge": rc.RoleSpec(Judge, elements={"test_data": each})} for at, each in enumerate(elements)}
    return rc.App(name="judged", nodes=dict.fromkeys([*roles, "spare"], rc.NodeSpec()), roles=roles)


def test_other_shapes_are_reported(caplog):
    rc.run_sync(judged(*(rc.ElementSpec(value=ArrayDataset(np.ones((1, *of)), [0])) for of in [(2, 3), (3, 2)])))
    assert "different shapes, [2, 3] and [3, 2]" in caplog.text


@pytest.mark.parametrize(
    ("policy", "text", "message"),
    [("rerun", SWAPPED, "column 'age'"), ("reassign", USUAL + "1,0,ill\n", "'test_data': node spare has other data")],
    ids=["rerun", "reassign"],
)
def test_restarted_role_is_refused_other_data(policy, text, message, caplog):
    write(USUAL)
    Path("next.csv").write_text(text)
    app = judged(rc.ElementSpec(factory=read_own, options={"index": 0}))
    with pytest.raises(RolecallError):
        rc.run_sync(rc.with_policy(app, policy, max_restarts=1, backoff_s=0.01))
    assert message in caplog.text


def test_rerun_on_new_test_data_is_reported(caplog):
    write(USUAL)
    Path("next.csv").write_text(USUAL + "1,0,ill\n")
    app = judged(rc.ElementSpec(factory=read_own, options={"index": 0}))
    assert rc.run_sync(rc.with_policy(app, "rerun", backoff_s=0.01)).last("rows") == 11
    assert "other test_data than before" in caplog.text
