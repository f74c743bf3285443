"""A `SiteTable` gives every site the preprocessing of the pooled rows, and tells no more than it may."""

from __future__ import annotations

import importlib
import traceback
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import CATALOGUE, fedavg
from rolecall.core import site_policy
from rolecall.core.site_policy import SitePolicy
from rolecall.errors import ConfigError, DataError, RolecallError
from rolecall.learn import MLP, ArrayDataset, Preprocessing
from tests.learn.data.clinics import COLUMNS, Softmax, declare, make_rows, run_with_late_client, write_rows

FIXED = {"numeric": {"age": (55, 20)}, "categorical": {"ward": ["icu", "none"]}, "classes": ["well", "ill"]}
ROWS = [make_rows(1), make_rows(2, 120), make_rows(3, 60)]


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_rows("client1.csv", ROWS[0])
    write_rows("client2.csv", ROWS[1], COLUMNS[::-1], separator=";")
    write_rows("client3.csv", ROWS[2], has_header=False)
    write_rows("test.csv", make_rows(4), sorted(COLUMNS))


def build(table=None, model=Softmax, **options):
    table = table or declare()
    usual = {"clients": 3, "rounds": 2, "test": table.with_source("holdout", path="test.csv"), "seed": 1}
    return fedavg.app(model, table, **usual | options)


def test_inputs_equal_those_of_scikit_learn_on_the_pooled_rows():
    pd = pytest.importorskip("pandas")
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    history = rc.run_sync(build(rounds=10, lr=1.0))
    write_rows("pooled.csv", [row for rows in ROWS for row in rows])
    pooled, new, numeric = pd.read_csv("pooled.csv"), pd.read_csv("test.csv"), ["age", "cost $node"]
    common = pooled[pooled.ward.notna() & (pooled.ward != "MARKrare")]
    numbers = np.nan_to_num(StandardScaler().fit(pooled[numeric]).transform(new[numeric]))
    wards = OneHotEncoder(handle_unknown="ignore").fit(common[["ward"]]).transform(new[["ward"]]).toarray()
    for rows in "test.csv", new.drop(columns="outcome"), make_rows(4):
        np.testing.assert_allclose(history.preprocessing.transform(rows), np.hstack([numbers, wards]), atol=1e-6)
    predicted = np.array(history.preprocessing.classes)[(np.hstack([numbers, wards]) @ history.final["w"]).argmax(1)]
    assert history.last("accuracy") == (predicted == new.outcome).mean() > 0.85


@pytest.mark.parametrize("engine", ["sim", pytest.param("processes", marks=pytest.mark.integration)])
def test_engines_give_the_same_result(engine):
    local, other = rc.run_sync(build()), rc.run_sync(build(), engine=engine)
    assert (other.digest, other.preprocessing) == (local.digest, local.preprocessing)
    assert rc.run_sync(other.app).digest == local.digest


@pytest.mark.sample(3)
@pytest.mark.integration
@pytest.mark.parametrize("workers", [1, "each"])
@pytest.mark.parametrize("scale", [None, (0, 1)], ids=["summarizing", "encoding"])
def test_errors_of_workers_quote_no_value(workers, scale):
    with pytest.raises(RolecallError, match="line 2, column 'name': the value is not a number") as caught:
        rc.run_sync(build(declare(numeric={"name": scale}), clients=1), engine="processes", workers=workers)
    assert "MARK" not in "".join(traceback.format_exception(caught.value, limit=0))


@pytest.mark.soak
@pytest.mark.parametrize("name", sorted({demo.module or name for name, demo in CATALOGUE.items()} - {"hermes"}))
def test_every_architecture_sizes_its_model_from_the_table(name):
    for number in range(10):  # architectures name their nodes differently
        write_rows(f"part{number}.csv", ROWS[number % 3])
    table = declare(path="part$ordinal.csv")
    builder = importlib.import_module(f"rolecall.architectures.{name}").app
    history = rc.run_sync(builder(partial(MLP, hidden=4), table, clients=10, rounds=2), engine="sim", seed=1)
    assert (history.status, history.preprocessing.inputs) == ("ok", 7)


def test_resumed_run_keeps_the_preprocessing():
    first = rc.run_sync(build(), checkpoints="kept")
    assert rc.run_sync(build(rounds=4), resume="kept").digest == rc.run_sync(build(rounds=4)).digest
    write_rows("client1.csv", make_rows(5))
    Path("kept/preprocessing.json").unlink()
    resumed = rc.run_sync(build(rounds=5), resume="kept", checkpoints="next")
    assert resumed.preprocessing == first.preprocessing == Preprocessing.load("next")
    with pytest.raises(ConfigError, match="was trained with classes"):
        rc.run_sync(build(declare(classes=["well", "ill"]), rounds=6), resume="next")


async def test_late_site_gets_the_preprocessing_of_the_others():
    write_rows("client3.csv", [{**row, "age": row["age"] * 12} for row in ROWS[2]])
    history, error, log = await run_with_late_client(build(rounds=10**6, lr=1e-4))
    assert (error, history.last("clients")) == ("", 3)
    assert history.preprocessing == (await rc.run(build(clients=2))).preprocessing
    assert "client3/trainer (data): most values in the columns ['age']" in log


def test_parquet_file_is_read_like_its_csv_file():
    pd = pytest.importorskip("pandas")
    frame = pd.DataFrame({"x": [1.5, None, 3], "grade": [1, None, 2], "y": [True, False, True]})
    frame.to_csv("a.csv")
    frame.astype({"grade": "category"}).to_parquet("a.parquet")
    fitted = Preprocessing(
        label="y", numeric={"x": (1, 2)}, categorical={"grade": ["1", "2"]}, classes=["false", "true"]
    )
    for data in map(fitted.read, ["a.csv", "a.parquet"]):
        assert (data.x.tolist(), data.y.tolist()) == ([[0.25, 1, 0], [0, 0, 0], [1, 0, 1]], [1, 0, 1])


def test_several_test_tables():
    tests = {"a": declare().with_source("a", path="test.csv"), "b": declare().with_source("b", path="client1.csv")}
    history = rc.run_sync(build(test=tests))
    expected = Softmax().evaluate(history.final, history.preprocessing.read("client1.csv"))
    assert history.last("b_accuracy") == expected.accuracy


def test_site_with_few_values_withholds_their_statistics(caplog):
    write_rows("client3.csv", ROWS[2][:9])
    assert rc.run_sync(build()).preprocessing == rc.run_sync(build(clients=2)).preprocessing
    assert "'age' is standardized without 'client3'" in caplog.text


@pytest.mark.parametrize("as_label", [False, True])
@pytest.mark.parametrize(
    ("header", "column", "counts"),
    [("c", "c", [1] * 30), ("c", "c", [12] * 60), ("c", "c", [12] + [1] * 20), ("PatientID", "PatientID", [12] * 3),
     ("surname", "c", [12] * 3)],
)  # fmt: skip
def test_identifiers_are_not_listed(header, column, counts, as_label):
    rows = "".join(f"MARK{at},x\n" * count for at, count in enumerate(counts))
    Path("client1.csv").write_text(f"{header},d\n{rows}")
    label, other = (column, "d") if as_label else ("d", column)
    with pytest.raises(ConfigError, match=f"no site lists the values of the column '{column}'"):
        rc.run_sync(build(declare(label=label, numeric=[], categorical=[other], columns=[column, "d"]), clients=1))


@pytest.mark.parametrize(
    ("policy", "message"),
    [(SitePolicy(is_private=True), "requires at least 10"), (SitePolicy(min_secure_sum=3), "sends no statistics")],
)
def test_application_cannot_override_the_site(policy, message, monkeypatch):
    app = build(declare(min_count=1), secure="secagg")
    monkeypatch.setattr(site_policy, "_policy", policy)
    with pytest.raises(ConfigError, match=message):
        rc.run_sync(app)


def test_protected_runs_do_not_send_statistics_silently(caplog):
    with pytest.raises(ConfigError, match="privacy= would not protect"):
        rc.run_sync(build(privacy="none"), overrides=["privacy=central(1.0)"])
    fixed = rc.run_sync(build(declare(**FIXED), privacy="central(1.0)")).preprocessing
    assert fixed.transform([{"age": 75, "ward": "None"}]).tolist() == [[1, 0, 1]]
    rc.run_sync(build(secure="secagg"))
    assert "without the masks of secure=" in caplog.text


@pytest.mark.parametrize("spelling", ["ICU", "icu.", "\uff49cu"])
def test_spellings_of_a_category_are_merged_only_on_request(spelling):
    write_rows("client1.csv", [{**row, "ward": spelling} for row in ROWS[0]])
    with pytest.raises(ConfigError, match="differ only in case"):
        rc.run_sync(build())
    fitted = Preprocessing(label="y", numeric={}, categorical={"a": ["icu"], "b": ["AA", "Aa"], "c": ["1"]}, classes=[])
    assert fitted.transform([{"a": spelling, "b": "Aa", "c": 1.0}]).tolist() == [[1, 0, 1, 1]]


def test_missing_values_in_a_regression():
    Path("gaps.csv").write_text("x,y\n3,0.5\nNA,1.5\n5,\n")
    make = partial(Preprocessing, label="y", numeric={"x": (1, 2)}, categorical={}, classes=[])
    filled = make().read("gaps.csv")
    assert (filled.x.tolist(), filled.y.tolist()) == ([[1], [0]], [0.5, 1.5])
    assert make(missing="drop").read("gaps.csv").y.tolist() == [0.5]
    for refusing in make(missing="error").read, make(missing="drop").transform:
        with pytest.raises(DataError, match="line 3, column 'x': 'NA' is missing"):
            refusing("gaps.csv")


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: build(declare(numeric=["outcome"])), "each column once"),
        (lambda: build(declare(numeric={"age": (1, 0)})), "positive standard deviation"),
        (lambda: build(declare(categories=["ward"])), "Did you mean 'categorical'"),
        (lambda: build(declare(path=None)), "--data patients=PATH"),
        (lambda: build(declare(classes=["ill"])), "column 'outcome': 'well' is not among"),
        (lambda: build(declare(numeric=["name"])), "line 2, column 'name': 'MARK1x0' is not a number"),
        (lambda: build(declare(columns=COLUMNS[1:])), "5 columns, but columns= has 4"),
        (lambda: build(test=declare()), "of the training data"),
        (lambda: build(test=ArrayDataset([[1]], [0])), "would lack the preprocessing"),
        (lambda: importlib.import_module("rolecall.architectures.hermes").app(Softmax, declare()), "at the sites"),
    ],
)
def test_mistakes_are_named(make, message):
    with pytest.raises(RolecallError, match=message):
        rc.run_sync(make())


def fit_column(name, *cells, **changes):
    for number, values in enumerate(cells, 1):
        write_rows(f"client{number}.csv", [{**row, name: values[at % len(values)]} for at, row in enumerate(ROWS[0])])
    return rc.run_sync(build(declare(**changes), clients=len(cells), test=None)).preprocessing


@pytest.mark.parametrize("other", ["0.5", "unknown"])
def test_a_category_does_not_depend_on_the_others_of_its_file(other):
    fitted = fit_column("ward", ["1.0", "2.0"], ["1.0", "2.0", other], numeric=[])
    assert sorted(fitted.categorical["ward"]) == sorted(["1", "2", other])
    for rows in [{"ward": 1}], "client1.csv", "client2.csv":
        assert fitted.transform(rows)[0, fitted.features.index("ward=1")] == 1


def test_codes_that_differ_only_in_zeros_must_be_listed():
    codes = ["250", "250.0", "250.00", "V10"]
    with pytest.raises(ConfigError, match="differ only in"):
        fit_column("ward", codes, codes)
    fitted = fit_column("ward", codes, codes, numeric=[], categorical={"ward": codes})
    assert (fitted.transform("client1.csv")[:4] == np.eye(4)).all()


def test_a_constant_that_one_site_has_rounded_is_not_scaled():
    assert fit_column("age", [14.62], [float(np.float32(14.62))]).numeric["age"][1] == 1


async def test_an_empty_column_of_a_late_site_is_reported():
    write_rows("client3.csv", [{**row, "age": ""} for row in make_rows(1)])
    _, _, log = await run_with_late_client(build(rounds=10_000))
    assert "['age'] do not fit the preprocessing" in log


def test_a_private_site_does_not_train_on_a_few_rows(monkeypatch):
    write_rows("client1.csv", ROWS[0][:9])
    monkeypatch.setattr(site_policy, "_policy", SitePolicy(is_private=True))
    with pytest.raises(RolecallError, match="fewer than 10 usable rows"):
        rc.run_sync(build(declare(**FIXED)))


@pytest.mark.sample(2)
@pytest.mark.parametrize("rows", [ROWS[0] + make_rows(5, 5), ROWS[0][::-1]], ids=["appended", "reversed"])
def test_resume_warns_if_a_site_holds_out_other_rows(rows, caplog):
    def run(rounds, **options):
        caplog.clear()
        rc.run_sync(build(test=None, rounds=rounds), checkpoints="saved", **options)
        return [message for message in caplog.messages if "other samples are held out" in message]

    assert run(2) == run(3, resume="last") == []
    write_rows("client1.csv", rows)
    [warning] = run(4, resume="last")
    assert "client1/trainer" in warning
    assert run(5, resume="last") == []


def test_many_files_of_a_site_that_are_all_named_like_tests_are_not_reported(caplog):
    Path("client1").mkdir()
    for name in "test", *(f"test_{number}" for number in range(11)):
        write_rows(f"client1/{name}.csv", make_rows(4))
    rc.run_sync(build(declare(path="$node"), clients=1))
    assert "is read with the other files" not in caplog.text


def test_a_test_file_in_the_folder_of_a_site_is_reported(caplog):
    Path("client1").mkdir()
    write_rows("client1/train.csv", ROWS[0])
    write_rows("client1/test.csv", make_rows(4))
    rc.run_sync(build(declare(path="$node"), clients=1))
    assert "client1/test.csv is read with the other files" in caplog.text


def test_after_training_on_decimal_commas_a_point_in_a_new_file_is_ambiguous():
    Path("client1.csv").write_text("age\toutcome\n" + "".join(f"{at % 9 + 1}.250\t{at % 2}\n" for at in range(40)))
    table = declare(numeric={"age": (0, 1)}, categorical=(), columns=None, decimal=",")
    rc.run_sync(fedavg.app(Softmax, table, clients=1, rounds=1), checkpoints="saved")
    fitted = Preprocessing.load("saved")
    for read in fitted.transform, fitted.read:
        with pytest.raises(DataError, match="is ambiguous"):
            read("client1.csv")
    Path("new.csv").write_text("age,other\n1.250,0\n")
    assert (fitted.transform("client1.csv", decimal=",")[0, 0], fitted.transform("new.csv")[0, 0]) == (1250, 1.25)
    assert fitted.transform("client1.csv", decimal=".")[0, 0] == fitted.transform([{"age": 1.25}])[0, 0] == 1.25


def test_frames_and_both_file_formats_spell_dates_and_float32_alike():
    pd = pytest.importorskip("pandas")
    frame = pd.DataFrame({"wave": pd.to_datetime(["2024-01-01", None]), "dose": np.float32([0.1, 0.3])})
    frame.to_csv("new.csv", index=False)
    frame.to_parquet("new.parquet")
    categories = {"wave": ["2024-01-01"], "dose": ["0.1", "0.3"]}
    fitted = Preprocessing(label="y", numeric={}, categorical=categories, classes=["a", "b"])
    for rows in "new.csv", "new.parquet", frame, frame.assign(photo=[b"\xff", None]):
        assert fitted.transform(rows).tolist() == [[1, 1, 0], [0, 0, 1]]
