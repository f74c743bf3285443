"""A partition by a named column equals the partition by that column's values."""

from __future__ import annotations

import numpy as np
import pytest
from torch.utils.data import DataLoader, Subset

from rolecall.errors import CallerError, ConfigError
from rolecall.learn import mapped, partition, read_tables, shard

TOPICS = np.random.default_rng(0).integers(0, 4, 300)
ROWS = [{"at": at, "topic": f"t{topic}", "label": at % 2} for at, topic in enumerate(TOPICS)]


@pytest.mark.parametrize("scheme", ["dirichlet(0.3", "dirichlet(0.3, 5", "dirichlet-equal(0.3", "shards(2"])
def test_items_and_frames_are_partitioned_by_a_column(scheme):
    table = pytest.importorskip("datasets").Dataset.from_list(ROWS)
    named, expected = f"{scheme}, label=topic)", partition(f"{scheme})", TOPICS, 3, seed=5)[1].tolist()
    for data in table, DataLoader(ROWS), Subset(ROWS[::-1], range(299, -1, -1)):
        assert shard(data, named, 1, 3, seed=5).indices.tolist() == expected
    for frame in table, table.to_pandas():
        assert partition(named, frame, 3, seed=5)[1].tolist() == expected


def test_regression_table_is_partitioned_by_a_feature(tmp_path):
    path = tmp_path / "prices.csv"
    path.write_text("price,size,topic\n" + "".join(f"{at}.5,{at % 7},{topic}\n" for at, topic in enumerate(TOPICS)))
    data = read_tables(path, label="price").pool()
    found = shard(data, "shards(1, label=topic)", 0, 4)
    assert (found.y.ravel() - 0.5).tolist() == partition("shards(1)", TOPICS, 4)[0].tolist()
    assert len(set(shard(data, "users(topic)", 0, 4).x[:, 1])) == 1
    with pytest.raises(ConfigError, match="no column 'topic'"):
        shard(mapped(data, x=np.fliplr), "shards(1, label=topic)", 0, 4)


@pytest.mark.parametrize(
    ("scheme", "text"),
    [("shards(1, label=b)", "no column 'b'"), ("iid(label=a)", "does not use labels"), ("shards(1)", "label=topic")],
)
def test_missing_or_unused_column_is_an_error(scheme, text):
    with pytest.raises(CallerError, match=text):
        shard(DataLoader([{"a": 1}, {"a": 2}]), scheme, 0, 2)
