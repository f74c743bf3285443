"""At a site, the packaged readers open only the named data, and their messages quote no value."""

from __future__ import annotations

import json
import traceback
from pathlib import Path

import pytest
import torch

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core import site_policy
from rolecall.core.site_policy import SitePolicy
from rolecall.errors import DataError, RolecallError
from rolecall.learn import Preprocessing, data_path, load, read_leaf, read_movielens, read_tables, table_shard
from rolecall.runtime.messaging.failures import to_wire

FITTED = Preprocessing(label="y", numeric={"x": (0, 1)}, categorical={}, classes=["a"])
READERS = {
    "tables": lambda path: read_tables(path, "y"),
    "test file": lambda path: read_tables("one", "y", test=path),
    "shard": lambda path: table_shard(path, "y"),
    "read": FITTED.read,
    "transform": FITTED.transform,
    "movielens": read_movielens,
    "leaf": lambda path: read_leaf("femnist", path, path),
    "pictures": lambda path: read_leaf("celeba", "one", "one", images=path),
    "named": lambda path: load("cifar-10", data_dir=path),
}


@pytest.fixture
def be_site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda **rules: monkeypatch.setattr(site_policy, "_policy", SitePolicy(is_site=True, **rules))


@pytest.fixture
def offered(tmp_path, be_site):
    for folder in "open [1]", "open [1] not":
        Path(folder).mkdir()
        Path(folder, "a.csv").write_text("x,y\n1,a\n")
    Path("current").symlink_to("open [1]")
    be_site(data={"all": str(tmp_path / "open [1]"), "one": str(tmp_path / "current/a.csv")})


@pytest.mark.parametrize("name", ["one", "all", "all/a.csv", "all/*.csv"])
def test_data_are_read_by_name(offered, name):
    assert table_shard(name, "y", features=["x"], classes=["a"]).x.tolist() == FITTED.read(name).x.tolist() == [[1]]
    assert data_path("one", "elsewhere").name == "a.csv"


@pytest.mark.parametrize("reader", READERS)
def test_other_paths_are_refused(offered, tmp_path, reader):
    other = "open [1] not/a.csv"
    Path("open [1]/link").symlink_to(tmp_path / "open [1] not")
    for path in other, tmp_path / other, tmp_path / "absent", f"all/../{other}", "all/link/a.csv", "*/a.csv":
        with pytest.raises(DataError, match=r"no data of this name|leads outside"):
            READERS[reader](path)


@pytest.mark.parametrize(("reader", "file"), [("tables", "b.csv"), ("leaf", "b.json"), ("movielens", "ratings.csv")])
def test_link_found_in_a_directory_is_refused(offered, tmp_path, reader, file):
    Path("open [1]", file).symlink_to(tmp_path / "open [1] not/a.csv")
    with pytest.raises(DataError, match="leads outside"):
        READERS[reader]("all")


def leaf(x, y, user="u"):
    return json.dumps({"users": [user], "user_data": {user: {"x": [x], "y": [y]}}})


@pytest.mark.parametrize(
    ("text", "read"),
    [
        ("r4711,61,ill\n", READERS["tables"]),
        ("r4711,y\nr2,n\n", READERS["tables"]),
        ("r4711,y\nr2,n\n", READERS["read"]),
        ("r4711,r4711,y\n1,2,n\n", READERS["tables"]),
        ("x,y\nr4711,a\n", READERS["tables"]),
        ("x,y\n4711e99,a\n", READERS["transform"]),
        ("x;y\n4711.5;a\n4711,5;a\n", READERS["tables"]),
        ("x,y\n1,r4711\n2,R4711\n", READERS["tables"]),
        ("x,y\n1,r4711\n2,3\n", READERS["tables"]),
        ("x,y\n1,r4711\n", READERS["shard"]),
        ("x,y\n1,r4711\n", READERS["read"]),
        ("x,y\n1,r4711\n", READERS["test file"]),
        ("x,y\n1,4711\n", READERS["test file"]),
        ("x,y\n1,a\n2,b\n3,Total (4711)\n", READERS["tables"]),
        ("userId,movieId,rating\n1,1,4711\n", read_movielens),
        (leaf([0], 1, "r4711"), READERS["leaf"]),
        (leaf([4711] * 784, 1), READERS["leaf"]),
        (leaf("r4711.jpg", 1), lambda path: read_leaf("celeba", path, path, images=".")),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_errors_and_warnings_quote_values_only_outside_a_node(be_site, caplog, text, read):
    Path("file").write_text(text)
    Path("one").write_text("x,y\n1,0\n")

    def collect_messages():
        caplog.clear()
        try:
            read("file")
        except RolecallError as error:
            return "".join(traceback.format_exception(error, limit=0)) + repr(error.facts) + caplog.text
        return caplog.text

    assert "4711" in collect_messages()
    be_site()
    assert (messages := collect_messages())
    assert "4711" not in messages


def test_private_site_takes_no_names_from_its_records(be_site):
    Path("a.csv").write_text("x,y\n" + "1,a\n" * 10 + "61,b\n2,a\n")
    Path("b.csv").write_text("61,b\n2,a\n")
    be_site(is_private=True)
    with pytest.raises(DataError, match="does not list classes"):
        read_tables("a.csv", "y")
    with pytest.raises(DataError, match="may be a record"):
        read_tables("b.csv", "b", header=True, classes=["a"])
    assert [*map(len, read_tables("*.csv", "y", classes=["a", "b"], columns=["x", "y"]))] == [12, 2]


class OwnRows(torch.utils.data.Dataset):
    cells = ("1", "2", "r4711")

    def __len__(self):
        return len(self.cells)

    def __getitem__(self, index):
        return torch.tensor([float(self.cells[index])]), index % 2


def read_all(index):
    return list(OwnRows())


def read_lazily(index):
    return OwnRows()


@pytest.mark.parametrize("read", [read_all, read_lazily])
def test_the_error_of_an_own_reader_stays_in_the_log(be_site, caplog, read):
    app = fedavg.app(torch.nn.Linear(1, 2), read, clients=1, rounds=1)
    be_site()
    with pytest.raises(RolecallError, match=r"ValueError: error \w{12}") as raised:
        rc.run_sync(app)
    assert "4711" not in "".join(traceback.format_exception(raised.value))
    assert {record.name for record in caplog.records if "4711" in record.getMessage()} == {"rolecall.private"}


def test_private_site_names_a_missing_column_but_not_its_file(be_site):
    Path("r4711.csv").write_text("x,z\n1,a\n")
    be_site(is_private=True)
    with pytest.raises(DataError) as raised:
        FITTED.read("r4711.csv")
    sent = to_wire(raised.value, "setup")
    assert "has no column 'y'" in sent.message
    assert "4711" not in repr(sent)
