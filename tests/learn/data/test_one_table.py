"""One CSV file whose targets are whole numbers."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall import learn
from rolecall.architectures import dpsgd, fedavg, hermes
from rolecall.architectures.base.peers import overlays
from rolecall.errors import ConfigError, DataError
from rolecall.learn.data.label_counts import count_labels

MODEL = learn.LogisticRegression(inputs=2, classes=3)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, count in ("rows", 120), ("test", 30):
        rows = (f"{at % 2 - 0.5},{np.sin(at)},{at % 3}\n" for at in range(count))
        (tmp_path / f"{name}.csv").write_text("sex,dose,days\n" + "".join(rows))


def read(**options):
    return learn.read_tables("rows.csv", label="days", test="test.csv", **options)


@pytest.mark.parametrize("builder", [fedavg, dpsgd, hermes])
def test_one_file_is_partitioned_like_its_rows(builder):
    apps = (builder.app(MODEL, data, clients=3, rounds=2, partition="shards(2)") for data in (read(), read().pool()))
    found, expected = (rc.run_sync(app, engine="sim", seed=1) for app in apps)
    assert (found.final, found.last("loss")) == (expected.final, expected.last("loss"))


def test_compare_partitions_one_file():
    def takes_sites(model, data, rounds):
        assert len(data) in (3, 120)
        return fedavg.app(model, data, rounds=rounds, test=read().held_out)

    settings = {"clients": 3, "rounds": 2, "seeds": 1, "points": 1}
    found, expected = (rc.compare(["dpsgd", takes_sites], MODEL, data, **settings) for data in (read(), read().pool()))
    assert [run.points[-1].loss for run in found.runs] == [run.points[-1].loss for run in expected.runs]


def test_several_files_are_not_partitioned():
    with pytest.raises(ConfigError, match=r"2 datasets for 3 clients.*pool\(\)"):
        fedavg.app(MODEL, learn.read_tables("*.csv", label="days"), clients=3)


def test_targets_of_a_regression_are_not_labels():
    data = read(regression=True).pool()
    assert (data.y.dtype, data.classes, data.y.tolist()) == (np.float32, 0, read().pool().y.tolist())
    table = learn.SiteTable("rows", label="days", numeric={"dose": (0, 1)}, regression=True, path="rows.csv")
    history = rc.run_sync(fedavg.app(learn.LogisticRegression, table, clients=1, rounds=0))
    for each in data, learn.hold_out(learn.shard(data, "iid", 0, 2)), history.preprocessing.read("rows.csv"):
        assert count_labels(each) == {}
        with pytest.raises(ConfigError, match="regression"):
            learn.shard(each, "dirichlet(0.1)", 0, 2)
        with pytest.raises(ConfigError, match="knn"):
            overlays.count_labels(each)
    assert count_labels(learn.mapped(data, y=lambda y: y.astype(int))) == {"0": 40, "1": 40, "2": 40}


def test_a_regression_refuses_classes_and_text(tmp_path):
    with pytest.raises(ConfigError, match="regression"):
        read(regression=True, classes=[0, 1, 2])
    (tmp_path / "rows.csv").write_text("sex,dose,days\n1,2,few\n0,5,many\n")
    with pytest.raises(DataError, match=r"'few' is not a number.*regression"):
        read(regression=True)


def test_a_column_of_few_fractions_can_partition():
    data = read(regression=True).pool()
    parts = (learn.shard(data, "shards(1, label=sex)", index, 2) for index in range(2))
    assert sorted(np.unique(part.x[:, 0]).tolist() for part in parts) == [[-0.5], [0.5]]
    with pytest.raises(ConfigError, match="'dose' has more than 100"):
        learn.shard(data, "shards(1, label=dose)", 0, 2)
