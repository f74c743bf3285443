"""Files that could be read without an error and still give wrong data, and real layouts that must be accepted."""

from __future__ import annotations

import gzip
import inspect
import json
import re
from pathlib import Path

import pytest

from rolecall.errors import ConfigError, DataError
from rolecall.learn import read_leaf, read_movielens, read_tables, table_shard

pytest.importorskip("pyarrow")


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, content):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return name


def values(data):
    return data.x.tolist(), data.y.tolist()


# ------------------------------------------------------------------------------------------------------------- headers


@pytest.mark.parametrize(
    ("content", "label"),
    [
        ("1,63,0,145\n0,41,3,130\n", 0),
        ("0,1\n1,5\n", "0"),
        ("39,State,7,low\n50,Private,3,high\n38,Private,9,low\n", 3),
        ("age,dose,outcome\n61,2,1\n47,3,0\n", 2),
        ("age,dose,outcome\n0,1,2\n47,3,0\n", 2),
        ("p1,?,1\np2,3,0\n", 1),
        ("5.1,3.5,setosa\n7.0,3.2,versicolor\n4.9,3.0,setosa\n", "setosa"),
    ],
)
def test_a_row_of_data_is_not_taken_for_the_header(content, label):
    with pytest.raises(DataError, match=r"a.csv: line \d: .*looks like data.*header=False"):
        read_tables(write("a.csv", content), label)


@pytest.mark.parametrize(
    ("header", "label", "options"),
    [
        ("0,1,2", 2, {}),
        ("2019,2020,2021", "2021", {}),
        ("age,dose,7", 7, {}),
        ("400.5,410.5,kind", "kind", {}),
        ("400,410,420", 420, {"header": True}),
    ],
)
def test_a_header_may_hold_numbers(header, label, options):
    tables = read_tables(write("a.csv", f"{header}\n5,6,1\n7,8,0\n"), label, **options)
    assert values(tables[0]) == ([[5, 6], [7, 8]], [1, 0])


@pytest.mark.parametrize(
    "content",
    [
        "1,0.5,9,0\n0,2,8,1\n",
        "sep=;\nTitle;;;\n\n1;0,5;9;0\r\n\r\n0;2;8;1\r\n",
        "1  0.5  9  0\n0  2  8  1",
        "|a title\n1, 0.5, 9, 0\n0, 2, 8, 1\n",
        "1\t0.5\t9\t0\r0\t2\t8\t1\r".encode("utf-16"),
    ],
)
def test_columns_without_a_header_are_given_by_position(content):
    file = write("a.csv", content)
    assert values(read_tables(file, 0, header=False)[0]) == ([[0.5, 9, 0], [2, 8, 1]], [1, 0])
    assert values(read_tables(file, -1, header=False, ignore=[2])[0]) == ([[1, 0.5], [0, 2]], [0, 1])
    assert values(table_shard(file, 3, header=False, features=[-2, 0])) == ([[9, 1], [8, 0]], [0, 1])


def test_mistakes_with_positions_are_named():
    file = write("a.csv", "1,2,0\n\n3,x,1\n")
    with pytest.raises(DataError, match="line 3, column '1': 'x' is not a number"):
        read_tables(file, 2, header=False)
    with pytest.raises(DataError, match="it has no column '-4'"):
        read_tables(file, -4, header=False)
    with pytest.raises(DataError, match="the label '-1' is a feature too"):
        read_tables(file, -1, header=False, features=[0, 2])
    with pytest.raises(DataError, match=r"remove it from features=\.$"):
        read_tables(file, 2, header=False, features=[1])
    with pytest.raises(DataError, match="its rows end with ',', so it is unclear which column is -1"):
        read_tables(write("b.csv", "1,2,\n3,4,\n"), -1, header=False)
    assert values(read_tables("b.csv", 1, header=False)[0]) == ([[1], [3]], [2, 4])
    with pytest.raises(ConfigError, match="header is 0"):
        read_tables(file, 2, header=0)


# ----------------------------------------------------------------------------------------------------------- test data


@pytest.mark.parametrize(
    ("names", "reported"),
    [
        (["heart_train.csv", "heart_test.csv"], ["heart_test.csv"]),
        (["a.csv", "HeartTest.csv", "test2.csv", "a-val.csv"], ["HeartTest.csv", "a-val.csv", "test2.csv"]),
        (["train/a.csv", "test/a.csv"], ["a.csv"]),
        (["test.csv", "held_out.csv"], ["held_out.csv", "test.csv"]),
        (["latest.csv", "contest.csv", "valencia.csv"], []),
        (["blood_test_north.csv", "blood_test_south.csv"], []),
        (["north/test.csv", "south/test.csv"], []),
    ],
)
def test_a_test_file_among_the_clients_is_reported(names, reported, caplog):
    for name in names:
        write(f"test_data/{name}", "x,y\n1,0\n")
    assert len(read_tables("test_data/**/*.csv", "y")) == len(names)
    assert sorted(record.args[0].name for record in caplog.records) == reported


def test_a_final_full_stop_in_the_test_file_is_not_another_class(caplog):
    site, test = write("a.csv", "x,y\n1,<=50K\n2,>50K\n"), write("t.csv", "x,y\n3,>50K.\n4,<=50K.\n")
    assert read_tables(site, "y", test=test).held_out.y.tolist() == [1, 0]
    assert [each.y.tolist() for each in read_tables([site, test], "y", classes=[">50K", "<=50K"])] == [[1, 0], [0, 1]]
    assert not caplog.text


@pytest.mark.parametrize(
    ("trained", "tested", "classes", "says"),
    [
        ("a b", "a. b.", ["a", "b", "a.", "b."], "2 of 2 rows have a label that no client has: 'a.', 'b.'"),
        ("a b", "a c", ["a", "b", "c"], "1 of 2 rows have a label that no client has: 'c'. The clients have 'a', 'b'"),
        ("0 1", "1 2", None, "1 of 2 rows have a label that no client has: 2. The clients have 0, 1"),
        ("0.5 1", "1 2", None, None),
    ],
)
def test_test_classes_that_no_client_has_are_reported(trained, tested, classes, says, caplog):
    site, test = ("x,y\n" + "".join(f"1,{y}\n" for y in labels.split()) for labels in (trained, tested))
    read_tables(write("a.csv", site), "y", test=write("t.csv", test), classes=classes)
    assert f"t.csv: {says}" in caplog.text if says else not caplog.text


# ---------------------------------------------------------------------------------------------- totals and identifiers

ROWS = "p1,2,100.5\np2,3,250.5\np3,1,80.5\np4,1,10\np5,2,20\n"
READ = ([[2], [3], [1], [1], [2]], [100.5, 250.5, 80.5, 10, 20])


@pytest.mark.parametrize("total", ["Total,9,461.5", "GRAND TOTAL:,,461.5", "Summe (n=5),9,461.5"])
@pytest.mark.parametrize(
    ("first", "options"), [("who", {"ignore": ["who"]}), ("who", {"features": ["visits"]}), ("", {})]
)
def test_a_last_row_of_sums_is_skipped_wherever_its_name_is(total, first, options, caplog):
    tables = read_tables(write("a.csv", f"{first},visits,cost\n{ROWS}{total}\n,,\n"), "cost", **options)
    assert values(tables[0]) == READ
    assert "a.csv: skipped the last row" in caplog.text


@pytest.mark.parametrize(
    ("rows", "line"),
    [
        (ROWS + "Mean,1.8,92.3\n", 7),
        (ROWS + "Average,,92\n", 7),
        (ROWS + "Total,9,50\n", 7),  # only one sum
        (ROWS + "Total,9,461.5\nMean,1.8,92.3\n", 8),
        (ROWS + "Mean,1.8,92.3\nTotal,9,461.5\n", 8),
        ("Total,9,461.5\n" + ROWS, 2),
        (ROWS + "Subtotal,9,461.5\np6,1,1\n", 7),
        (ROWS + "Mean,1.8,92.3\nTotal,10.8,553.8\n", 7),
    ],
)
def test_other_summary_rows_are_refused(rows, line):
    with pytest.raises(DataError, match=f"line {line}, column 'who': .* looks like a row of totals"):
        read_tables(write("a.csv", "who,visits,cost\n" + rows), "cost", ignore=["who"])


@pytest.mark.parametrize("rows", [ROWS + "Average,3,40\n", ROWS + "Total,8,400\n", "Total,1,7\n" + ROWS])
def test_name_of_a_summary_on_other_numbers_is_refused_only_in_a_used_column(rows, caplog):
    file = write("a.csv", "who,visits,cost\n" + rows)
    assert len(read_tables(file, "cost", ignore=["who"])[0]) == 6
    assert caplog.text.count("holds no sums or means and is used as a sample") == 1
    with pytest.raises(DataError, match="looks like a row of totals"):
        read_tables(file, "cost", client="who")


def test_class_named_average_in_the_last_row_is_a_sample_unless_it_holds_the_means():
    rows = "age,smoker,y\n61,1,good\n47,0,poor\n55,1,good\n"
    for last in "38,0,average\n", "38,2,average\n", "163,2,average\n":  # no sum, one, and two
        tables = read_tables(write("a.csv", rows + last), "y")
        assert (len(tables[0]), tables.classes) == (4, ("average", "good", "poor"))
    for text in rows + "54.3,0.67,Average\n", rows + "38,0,Total\n", "x,y\n1,0\n2,1\n9,average\n":
        with pytest.raises(DataError, match="looks like a row of totals"):
            read_tables(write("a.csv", text), "y")


@pytest.mark.parametrize("options", [{"label": -1, "header": True}, {"label": "0", "features": [-1], "header": True}])
def test_position_in_a_file_with_a_header_suggests_the_column_at_that_position(options):
    with pytest.raises(DataError, match="position -1 is '2'") as raised:
        read_tables(write("a.csv", "0,1,2\n5.5,2,0\n3,4,1\n"), **options)
    assert "Did you mean" not in str(raised.value)


def test_a_last_row_of_sums_without_a_known_name_is_reported(caplog):
    assert len(read_tables(write("a.csv", f"who,visits,cost\n{ROWS},9,461.5\n"), "cost", ignore=["who"])[0]) == 6
    assert "a.csv: the last row holds the sums of the others" in caplog.text


def test_categories_named_like_totals_are_data(caplog):
    rows = "".join(f"{kind},1,{y}\n" for kind, y in [("total", "good"), ("partial", "poor")] * 3)
    file = write("a.csv", f"surgery,x,y\n{rows}total,2,average\n")
    assert len(read_tables(file, "y", ignore=["surgery"], classes=["poor", "average", "good"])[0]) == 7
    assert not caplog.text


@pytest.mark.parametrize(
    ("name", "column", "is_reported"),
    [
        ("patient_id", [7, 7, 9], True),
        ("PassengerId", [1, 2], True),
        ("ID", [4, 2], True),
        ("Sample code number", [11, 15, 12, 19, 13], True),
        ("anything", range(100, 140), True),
        ("lipid", [7, 8, 9], False),
        ("child number", [1, 2, 1, 3, 1], False),
        ("age", [61, 47, 35, 52, 70], False),
    ],
)
def test_a_numeric_identifier_among_the_features_is_reported(name, column, is_reported, caplog):
    file = write("a.csv", f"note,{name},dose,y\n" + "".join(f"n,{value},0.5,1\n" for value in column))
    assert read_tables(file, "y", ignore=["note"]).features == (name, "dose")
    assert (f"Set ignore={['note', name]}" in caplog.text) == is_reported
    caplog.clear()
    read_tables(file, "y", features=[name]), read_tables(file, "y", ignore=["note", name])
    assert not caplog.text


# -------------------------------------------------------------------------------------------------- LEAF and MovieLens


def test_leaf_labels_may_be_whole_floats():
    def read(labels):
        content = {"users": ["a"], "user_data": {"a": {"x": [[0] * 784] * 2, "y": labels}}}
        return read_leaf("femnist", write("a.json", json.dumps(content)), "a.json")[0].y.tolist()

    assert read([61.0, 0]) == [61, 0]
    for labels, says in ([0.5, 1], "0.5 is not a whole number"), ([62.0, 1], "outside 0 to 61"), ([1e300, 1], "user"):
        with pytest.raises(DataError, match=says):
            read(labels)


def test_celeba_is_read_as_leaf_writes_it():
    pytest.importorskip("PIL.Image").new("RGB", (178, 218)).save("1.jpg")
    file = write("a.json", json.dumps({"users": ["7"], "user_data": {"7": {"x": ["1.jpg"] * 2, "y": [1.0, 0.0]}}}))
    assert read_leaf("celeba", file, file, images=".")[0].y.tolist() == [1, 0]


RATINGS = [(user, movie, (1 + user * movie % 10) / 2, 881250949) for user in (196, 22) for movie in range(240, 245)]


@pytest.mark.parametrize(("name", "separator"), [("u.data", "\t"), ("ratings.dat", "::"), ("ratings.dat.gz", "::")])
def test_every_layout_of_movielens_gives_the_same_ratings(name, separator):
    text = "".join(separator.join(map(str, row)) + "\n" for row in RATINGS).encode()
    write(f"ml/{name}", gzip.compress(text) if name.endswith(".gz") else text)
    found = [(*x, y) for part in read_movielens("ml") for x, y in zip(*values(part), strict=True)]
    assert sorted(found) == sorted((user == 196, movie - 240, rating) for user, movie, rating, _ in RATINGS)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ("1::2::3::4\n1::3::9::4\n", "line 2, column 'rating'"),
        ("1::Toy Story (1995)::Animation\n", "no line is a header"),
        ("1,2,3\n", "it has 3 columns and no header"),
        ("userId;movieId;rating\n1;1,234;3\n", "is ambiguous"),
        (b"userId,movieId,rating\n1,2,\x81\n", "neither UTF-8"),
    ],
)
def test_errors_of_movielens_advise_only_options_that_it_has(content, says):
    with pytest.raises(DataError, match=says) as raised:
        read_movielens(write("file", content))
    assert set(re.findall(r"(\w+)=", str(raised.value))) <= set(inspect.signature(read_movielens).parameters)
