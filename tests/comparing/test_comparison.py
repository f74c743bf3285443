from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from msgspec import structs

from rolecall.comparing import Comparison
from rolecall.comparing.comparison import Amount, Result, RunSpec, Store
from rolecall.comparing.measuring import Measured, Point
from rolecall.comparing.workload import Workload
from rolecall.core.errors import ConfigError, DataError
from rolecall.learn import TrimmedMean

pytest.importorskip("torch")
pytest.importorskip("sklearn")

NARROW, WIDE = TrimmedMean(0.1), TrimmedMean(0.3)
ENTRY = RunSpec(
    label="fedavg",
    architecture="fedavg",
    overrides=(),
    seed=1,
    work=Workload(dataset="digits", model="mlp", clients=4, partition="iid"),
    amount=Amount(budget=200, every=100, test_samples=50),
)


def result(seed: int, accuracy: float, label: str = "fedavg") -> Result:
    entry = structs.replace(ENTRY, seed=seed, label=label)
    points = [Point(100, 1.0, 1_000, 10, 0.5), Point(200, 2.0 + seed, 2_000, 20, accuracy)]
    measured = Measured(points=points, models=1, wall_s=3.0)
    return Result(key=entry.key, spec=entry, measured=measured, versions={})


def test_a_result_is_found_again_under_whatever_label(tmp_path: Path) -> None:
    store = Store(tmp_path / "new" / "place")
    assert store.find(ENTRY) is None
    kept = result(1, 0.75)
    store.save(kept)
    assert store.find(ENTRY) == kept
    other = structs.replace(ENTRY, label="fedavg fraction=0.4", overrides=("fraction=0.4",))  # what it is anyway
    assert store.find(other) == structs.replace(kept, spec=other)
    assert [path.name for path in store.directory.iterdir()] == [f"fedavg-seed1-{kept.key}.json"]


@pytest.mark.parametrize(
    "other",
    [
        structs.replace(ENTRY, seed=2),
        structs.replace(ENTRY, overrides=("fraction=0.5",)),
        structs.replace(ENTRY, work=structs.replace(ENTRY.work, network="wan")),
        structs.replace(ENTRY, amount=structs.replace(ENTRY.amount, budget=300)),
    ],
)
def test_what_decides_a_result_is_in_its_key(other: RunSpec) -> None:
    assert other.key != ENTRY.key == structs.replace(ENTRY).key


def test_a_file_that_holds_no_such_result(tmp_path: Path) -> None:
    store = Store(tmp_path)
    path = store.path(ENTRY, ENTRY.key)
    path.write_text('{"key": ')
    with pytest.raises(DataError, match=r"not a result file.*Delete it"):
        store.find(ENTRY)
    store.save(structs.replace(result(1, 0.5), key="another"))
    os.replace(store.path(ENTRY, "another"), path)
    with pytest.raises(DataError, match="computed with other settings"):
        store.find(ENTRY)


def test_a_directory_that_cannot_be(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match=r"--out .*file.*cannot be created"):
        Store(tmp_path / "file")


def test_a_result_file_of_the_second_release_opens(tmp_path: Path) -> None:
    work = {"dataset": "digits", "model": "mlp", "clients": 4, "partition": "iid", "device": "edge", "network": "wifi"}
    spec = {"label": "fedavg lr=0.2", "architecture": "fedavg", "overrides": ["lr=0.2"], "seed": 1}
    spec |= {"work": {**work, "lr": 0.1, "batch_size": 32}, "amount": {"budget": 200, "every": 100, "test_samples": 50}}
    points = [{"samples": 288, "time_s": 1.5, "bytes": 900, "messages": 4, "accuracy": 0.25}]
    stored = {"key": "ab", "spec": spec, "measured": {"points": points, "models": 1, "wall_s": 2.0}, "versions": {}}
    (tmp_path / "fedavg-seed1-ab.json").write_text(json.dumps(stored))
    [record] = Comparison.load(tmp_path).records()
    assert record == {
        "name": "fedavg lr=0.2",
        "seed": 1,
        **points[0],
        "loss": None,
        "round": None,
        "epsilon": None,
        "contender": "fedavg",
    }


def test_objects_that_no_file_can_hold_are_told_apart() -> None:
    names = (f"{__name__}:{name}" for name in ("NARROW", "WIDE"))
    assert len({structs.replace(ENTRY, overrides=(f'rule={{$import: "{name}"}}',)).key for name in names}) == 2


def test_the_source_of_a_builder_is_in_the_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    keys = set()
    for number in (1, 2):
        file = tmp_path / f"keyed_builder{number}.py"
        file.write_text(f"from rolecall.architectures import fedavg\napp = fedavg.app  # {number}")
        keys.add(structs.replace(ENTRY, architecture=str(file)).key)
    assert len(keys | {ENTRY.key}) == 3
