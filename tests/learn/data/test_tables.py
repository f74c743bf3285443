"""CSV and Parquet files of several sites."""

from __future__ import annotations

import gzip
from pathlib import Path

import numpy as np
import pytest

import rolecall as rc
from rolecall.errors import ConfigError, DataError
from rolecall.learn import MLP, read_tables, table_shard, table_test_set

pytest.importorskip("pyarrow")

CLEAN = "age,dose,outcome\n61,0.5,well\n47,1234.25,ill\n35,-2,well\n"
X, Y = [[61, 0.5], [47, 1234.25], [35, -2]], [1, 0, 1]


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, content):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return name


def write_parquet(name, **columns):
    import pyarrow.parquet

    pyarrow.parquet.write_table(pyarrow.table(columns), name)
    return name


def values(data):
    return data.x.tolist(), data.y.tolist()


SAME = {
    "clean": CLEAN,
    "tabs": CLEAN.replace(",", "\t"),
    "spaces": CLEAN.replace(",", "   "),
    "padded": CLEAN.replace(",", " , "),
    "decimal commas": CLEAN.replace(",", ";").replace(".", ","),
    "quoted decimal commas": 'age,dose,outcome\n61,"0,5",well\n47,"1.234,25",ill\n35,\u22122,well',
    "thousands": CLEAN.replace("1234.25", '"1,234.25"'),
    "byte order mark": "\ufeff" + CLEAN.replace("\n", "\r\n"),
    "old line ends": CLEAN.replace("\n", "\r"),
    "utf-16": CLEAN.encode("utf-16"),
    "title in windows-1252": ("Études; outcome by age,,\n\n" + CLEAN).encode("cp1252"),
    "separator line": "sep=;\n" + CLEAN.replace(",", ";"),
    "empty rows": CLEAN.replace("well\n", "well\n\n,,\n  \n"),
    "row of totals": CLEAN + "143,1232.75,Total\n",
    "trailing separators": CLEAN.replace("l\n", "l,\n"),
    "index of pandas": ",age,dose,outcome\n0,61,0.5,well\n1,47,1234.25,ill\n2,35,-2,well\n",
    "other order and case": " Outcome,DOSE,Age\nwell,0.5,61\nill,1234.25,47\nwell,-2e0,35\n",
}


@pytest.mark.parametrize("content", SAME.values(), ids=SAME)
def test_a_file_gives_the_clean_files_values(content):
    tables = read_tables([write("a.csv", CLEAN), write("b.csv", content)], "outcome")
    assert values(tables[1]) == (X, Y)
    assert (tables[1].x.dtype, tables[1].y.dtype) == (np.float32, np.int64)
    assert (tables.features, tables.classes) == (("age", "dose"), ("ill", "well"))


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (CLEAN.replace("0.5", ""), r"line 2, column 'dose': the value is missing .*missing='drop'"),
        ("Title\n\n" + CLEAN.replace("35", "\n,,\nNA"), r"line 8, column 'age': the value is missing"),
        (CLEAN.replace("0.5", "nan"), r"line 2, column 'dose': the value is missing"),
        (CLEAN.replace("ill", "?"), r"line 3, column 'outcome': the value is missing .*classes="),
        (CLEAN.replace("47", "<50"), r"line 3, column 'age': '<50' is not a number.*ignore=\['age'\]"),
        (CLEAN.replace("47", "true"), r"line 3, column 'age': 'true' is not a number"),
        (CLEAN.replace("47", "1e39"), r"line 3, column 'age': '1e39' is infinite or too large"),
        (CLEAN.replace("0.5", "0,5"), r"line 2: it has 4 values, and the header has 3.*quote"),
        (CLEAN + "29,1", r"line 5: it has 2 values, and the header has 3"),
        (CLEAN.replace("0.5", '"0,5"'), r"line 2, column 'dose': '0,5' has a decimal comma, but '1234.25'"),
        ("age;dose;outcome\n61;1,234;ill\n", r"line 2, column 'dose': '1,234' is ambiguous.*decimal="),
        ("age;dose;outcome\n61;1.234;ill\n", r"line 2, column 'dose': '1.234' is ambiguous.*decimal="),
        (CLEAN.replace("ill", '"ill'), r"line 3: it cannot be split into values"),
        (CLEAN.replace("ill", "Ill"), r"line 3, column 'outcome': 'Ill' differs from 'ill' only in case"),
        (CLEAN.replace("ill", "ill."), r"line 3, column 'outcome': 'ill.' differs from 'ill' only in"),
        (CLEAN.replace("ill", "болен").encode("cp1251"), r"line 3, .*Windows-1252.*encoding"),
        (CLEAN + "47.7,410.9,Mean\n", r"line 5, column 'outcome': 'Mean' looks like a row of totals"),
        (CLEAN + CLEAN, r"line 5, column 'age': 'age' is not a number"),
        ("1,2,ill\n" + CLEAN, r"line 1: it holds data, but is above the header"),
        (CLEAN.replace("outcome", "outcom"), r"no line is a header with the column 'outcome'.*Did you mean 'outcom'"),
        (CLEAN.replace("dose", "dosis"), r"it has no column 'dose'"),
        ("age,dose,id,outcome\n1,2,3,ill\n", r"its column 'id' is not in a.csv.*ignore=\['id'\]"),
        (CLEAN.replace("dose", "age"), r"it has two columns 'age'"),
        ("age,dose,outcome\n,,\n", r"it has no rows"),
        ("", r"it is empty"),
        (b"PK\x03\x04", r"it is a workbook"),
        (b"PAR1 cut off PAR1", r"it is not a valid Parquet file"),
    ],
)
def test_an_error_names_the_file_the_line_and_the_cause(content, says):
    with pytest.raises(DataError, match=f"b.csv: {says}"):
        read_tables([write("a.csv", CLEAN), write("b.csv", content)], "outcome")


def test_options_settle_what_is_ambiguous(caplog):
    file = write("a.csv", "dose;outcome\n1,234;болен\n;болен\n2;None\n".encode("cp1251"))
    given = {"encoding": "cp1251", "classes": ["None", "болен"]}
    assert values(read_tables(file, "outcome", decimal=".", missing=-1, **given)[0]) == ([[1234], [-1], [2]], [1, 1, 0])
    dropped = read_tables(file, "outcome", decimal=",", missing="drop", **given)[0]
    assert values(dropped) == ([[np.float32(1.234)], [2]], [1, 0])
    assert "a.csv: dropped 1 of 3 rows" in caplog.text


def test_sites_and_the_test_file_share_columns_and_classes():
    write("sites/site10.csv.gz", gzip.compress(b"a,b,id,y\n1,2,p1,dog\n"))
    write("sites/site2.tsv", "b\ta\ty\n4\t3\tcat\n")
    write_parquet("sites/site3.parquet", y=["fox", "dog"], a=[5, 7], b=[True, False], __index_level_0__=[4, 9])
    write("sites/README.txt", "not a table")
    tables = read_tables("sites", "y", test=write("sites/test.csv", "y,a,b\nfox,8,9\n"), ignore=["id"])
    assert tables.clients == ("site2", "site3", "site10")
    assert (tables.features, tables.classes) == (("b", "a"), ("cat", "dog", "fox"))
    assert [values(site) for site in tables] == [([[4, 3]], [0]), ([[1, 5], [0, 7]], [2, 1]), ([[2, 1]], [1])]
    assert values(tables.held_out) == ([[9, 8]], [2])
    assert {site.classes for site in tables} == {3}
    assert values(tables[1:].pool()) == ([[1, 5], [0, 7], [2, 1]], [2, 1, 1])
    with pytest.raises(DataError, match="line 2, column 'y': 'cow' is not among the classes 'cat'"):
        read_tables("sites/*2.tsv", "y", test=write("other.csv", "y,a,b\ncow,8,9\n"))
    with pytest.raises(DataError, match="it has no column 'di'"):
        read_tables("sites/*2.tsv", "y", ignore="di")


def test_a_column_names_the_client():
    tables = read_tables(write("all.csv", "site,x,y\nh10,1,0\nh2,2,1\nh10,3,2\n"), "y", client="site")
    assert (tables.clients, tables.features) == (("h2", "h10"), ("x",))
    assert [values(site) for site in tables] == [([[2]], [1]), ([[1], [3]], [0, 2])]


def test_labels_that_are_numbers_are_kept_unless_classes_are_listed():
    files = [write("a.csv", "x,y\n1,3\n"), write_parquet("b.parquet", x=[1, 2], y=[-1.0, 3.0])]
    assert [site.y.tolist() for site in read_tables(files, "y")] == [[3], [-1, 3]]
    assert [site.y.tolist() for site in read_tables(files, "y", classes=[-1, 3])] == [[1], [0, 1]]
    regression = read_tables([*files, write("c.csv", "x;y\n1;0,5\n")], "y")
    assert [site.y.dtype for site in regression] == [np.float32] * 3
    assert regression[2].y.tolist() == [0.5]
    with pytest.raises(DataError, match=r"d.csv: line 2, column 'y': 'high' is not a number, but other labels are"):
        read_tables([*files, write("d.csv", "x,y\n1,high\n")], "y")


def test_parquet_values_that_are_not_numbers_are_refused():
    with pytest.raises(DataError, match="row 2, column 'x': the value is missing"):
        read_tables(write_parquet("a.parquet", x=[1, None], y=[0, 1]), "y")
    with pytest.raises(DataError, match="row 1, column 'x': '2024-01-02' is not a number"):
        read_tables(write_parquet("a.parquet", x=np.array(["2024-01-02"], "datetime64[D]"), y=[0]), "y")


@pytest.mark.parametrize(
    "option", [{"missing": "mean"}, {"decimal": ";"}, {"encoding": "x"}, {"features": ["outcome"]}]
)
def test_an_invalid_option_is_named(option):
    with pytest.raises(ConfigError, match=f"read_tables: {next(iter(option))} is"):
        read_tables(write("a.csv", CLEAN), "outcome", **option)


def test_no_site_is_left_out_or_numbered_alone():
    write("sites/a.csv", CLEAN)
    write("sites/b.csv", CLEAN.replace("ill", "well"))
    with pytest.raises(ConfigError, match="of is 3, but the data have 2 clients"):
        table_shard("sites", "outcome", 0, 3)
    with pytest.raises(ConfigError, match=r"this file has features: \['age', 'dose'\], classes: \['well'\]"):
        table_shard("sites/b.csv", "outcome")
    lists = {"features": ["age", "dose"], "classes": ["ill", "well"]}
    assert values(table_shard("sites/b.csv", "outcome", **lists)) == (X, [1, 1, 1])
    assert values(table_test_set("sites/b.csv", "outcome", "sites/b.csv", **lists)) == (X, [1, 1, 1])
    assert sum(len(table_shard("sites", "outcome", at, 3, partition="iid")) for at in range(3)) == 6
    assert len(table_shard("sites", "outcome", 1, 2)) == 3
    write("sites/b.csv", CLEAN + "1,2,ill\n")
    assert len(table_shard("sites", "outcome", 1, 2)) == 4


APP = """
name: sites
seed: 1
nodes: {server: {}, "client[1-2]": {}}
roles:
  server:
    coordinator:
      class: rolecall.architectures.fedavg:Coordinator
      extensions: [rolecall.architectures.fedavg:Tester]
      options: {rounds: 10}
      elements:
        model: {class: rolecall.learn:MLP, options: {inputs: 3, classes: 3}}
        test_data: {factory: rolecall.learn:table_test_set, options: {files: sites, label: y, test: test.csv}}
    selector: {class: rolecall.architectures.fedavg:RandomSelector, options: {fraction: 1.0}}
    aggregator: {class: rolecall.architectures.fedavg:Aggregator}
  client*:
    trainer:
      class: rolecall.architectures.fedavg:Trainer
      options: {lr: 0.5}
      elements:
        model: {class: rolecall.learn:MLP, options: {inputs: 3, classes: 3}}
        data: {factory: rolecall.learn:table_shard, options: {files: sites, label: y, index: $ordinal, of: $count}}
relationships:
  server: {trainers: client*/trainer}
start: server/coordinator.run
"""


@pytest.mark.integration
def test_builders_and_application_files_learn_the_same_on_both_engines():
    pytest.importorskip("torch")
    from rolecall.architectures import fedavg

    write("sites/a.csv", "r,g,b,y\n" + "1,0,0,red\n0,1,0,green\n" * 20)
    write("sites/b.csv", "y;b;g;r\n" + "blue;1,0;0;0\nred;0;0;1\n" * 20)
    write("test.csv", "g,b,r,y\n1,0,0,green\n0,0,1,red\n0,1,0,blue\n")
    model = rc.ElementSpec(MLP, options={"inputs": 3, "classes": 3})
    built = fedavg.app(model, read_tables("sites", "y", test="test.csv"), rounds=10, lr=0.5, seed=1)
    runs = [rc.run_sync(built), rc.run_sync(write("app.yaml", APP), engine="processes")]
    assert [history.last("accuracy") for history in runs] == [1.0, 1.0]
    assert runs[0].final == runs[1].final


@pytest.mark.parametrize("files", ["sites", "sites/*.csv"])
def test_a_test_file_among_the_files_of_the_clients_is_refused(files, caplog):
    for name in "a", "test":
        write(f"sites/{name}.csv", CLEAN)
    with pytest.raises(ConfigError, match="table_shard would train on it"):
        table_test_set(files, "outcome", "sites/test.csv")
    assert len(read_tables(files, "outcome", test="sites/test.csv")) == 1 and not caplog.text
    assert len(read_tables(files, "outcome")) == 2 and "test.csv is trained on" in caplog.text


def test_a_client_is_one_however_its_number_is_written():
    files = [write("a.csv", "h,x,y\n1,0,0\n2,0,1\n"), write("b.csv", "h;x;y\n1,0;0;0\n2.0;0;1\n")]
    tables = read_tables(files, "y", client="h")
    assert tables.clients == ("1", "2") and [len(each) for each in tables] == [2, 2]
    with pytest.raises(DataError, match="'01' differs from '1'"):
        read_tables([files[0], write("c.csv", "h,x,y\n01,0,0\n")], "y", client="h")


def test_a_named_index_of_pandas_is_no_feature():
    pandas = pytest.importorskip("pandas")
    pandas.DataFrame({"patient": [7, 3, 9], "x": [1, 2, 3], "y": [0, 1, 0]}).set_index("patient").to_parquet("a.pq")
    assert read_tables("a.pq", "y").features == ("x",)
    assert read_tables("a.pq", "y", client="patient").clients == ("3", "7", "9")
    assert read_tables("a.pq", "y", features=["patient"])[0].x.tolist() == [[7], [3], [9]]


def test_names_that_look_like_missing_values_are_not_dropped(caplog):
    file = write("a.csv", "region,x,y\nNA,1,None\nEU,2,Mild\n,3,Mild\nEU,4,?\n")
    with pytest.raises(DataError, match="'None' could be a class or a missing value"):
        read_tables(file, "y", client="region", missing="drop")
    tables = read_tables(file, "y", client="region", missing="drop", classes=["None", "Mild"])
    assert dict(zip(tables.clients, map(values, tables), strict=True)) == {"EU": ([[2]], [1]), "NA": ([[1]], [0])}
    assert "'NA' is taken as the name of a client" in caplog.text and "'region', 'y'" in caplog.text


def test_files_of_a_folder_that_may_be_sites_are_not_skipped_silently(caplog):
    for name in "a.csv", "b.txt", "c.xlsx", "README.md", ".hidden":
        write(f"sites/{name}", CLEAN)
    assert len(read_tables("sites", "outcome")) == 1
    assert "skipped 'b.txt', 'c.xlsx'." in caplog.text


def test_minus_is_a_class_beside_plus():
    Path("signs.csv").write_text("x,approved\n1,+\n?,+\n3,-\n4,\n")
    tables = read_tables("signs.csv", "approved", missing="drop")
    assert (tables.classes, tables[0].y.tolist()) == (("+", "-"), [0, 1])
    Path("words.csv").write_text("x,approved\n1,no\n2,yes\n3,-\n")
    assert read_tables("words.csv", "approved", missing="drop").classes == ("no", "yes")
