"""A contender that does not take a shared `secure=` or `privacy=` is refused, or marked in all results."""

from __future__ import annotations

import csv

import pytest

import rolecall as rc
from rolecall.architectures import scaffold
from rolecall.cli.compare import run_specs
from rolecall.comparing import Comparison
from rolecall.comparing.comparison import Amount, Store, execute
from rolecall.comparing.workload import Workload
from rolecall.errors import ConfigError
from rolecall.learn import MLP

pytest.importorskip("torch")
pytest.importorskip("sklearn")

PRIVACY = "local(0.01, noise_seed=0)"


def compare(other, **options):
    contenders = {"fedavg": "fedavg", "other": other}
    return rc.compare(contenders, MLP, "digits", clients=2, rounds=1, seeds=1, points=1, **options)


def plan_command(other, overrides, vary=()):
    work = Workload(dataset="digits", model="mlp", clients=5, partition="iid")
    return run_specs(["fedavg", other], overrides, vary, [0], work, Amount(budget=50, every=50, test_samples=50))


def wrapped_scaffold(model, data, **options):
    return scaffold.app(model, data, **options)


@pytest.mark.parametrize("other", ["scaffold", "fednova", "qfedavg", wrapped_scaffold])
@pytest.mark.parametrize("given", [{"secure": "secagg"}, {"privacy": PRIVACY}, {"vary": {"privacy": [None, PRIVACY]}}])
def test_variant_that_reads_more_than_updates_is_refused(other, given):
    with pytest.raises(ConfigError, match=r"other does not take (\w+)=.*--set other:\1=none"):
        compare(other, **given)


def test_protection_can_be_turned_off_for_one_contender():
    found = compare("scaffold", vary={"privacy": [None, PRIVACY]}, options={"other": {"privacy": None}})
    assert [row["epsilon"] is not None for row in found.summary()] == [False, True, False]
    assert all("unprotected" not in row for row in found.summary())


def test_unprotected_contender_is_marked_in_all_results(tmp_path):
    compare("ps", privacy=PRIVACY).save(tmp_path / "all.json")
    found = Comparison.load(tmp_path / "all.json").best()
    found.save(tmp_path / "all.csv")
    for rows in found.summary(), found.records(), csv.DictReader((tmp_path / "all.csv").read_text().splitlines()):
        assert {(row["name"], row["unprotected"]) for row in rows} == {("fedavg", ""), ("other", "privacy")}
    assert "other (WITHOUT privacy)" in str(found)
    pytest.importorskip("matplotlib")
    for texts in found.plot().axes[-1].get_legend().get_texts(), found.plot_summary().axes[0].get_yticklabels():
        assert [text.get_text() for text in texts] == ["fedavg", "other (WITHOUT privacy)"]


@pytest.mark.parametrize(
    ("other", "overrides", "vary", "missing"),
    [
        ("ps", ["secure=secagg", "privacy=local(1)"], [], ("secure", "privacy")),
        ("dpsgd", ["secure=secagg", "privacy=local(1)"], [], ("privacy",)),
        ("ps", [], ["secure=none,secagg"], ("secure",)),
        ("scaffold", ["secure=none", "privacy=null"], [], ()),
        ("scaffold", ["secure=secagg", "scaffold:secure=none"], [], ()),
        ("scaffold", ["fedavg:secure=secagg"], [], ()),
    ],
)
def test_command_marks_only_what_was_dropped(other, overrides, vary, missing):
    specs = plan_command(other, overrides, vary)
    assert {(spec.contender, spec.unprotected) for spec in specs} == {("fedavg", ()), (other, missing)}


def test_stored_result_of_the_command_keeps_its_mark(tmp_path):
    store, marked, plain = Store(tmp_path), plan_command("ps", ["secure=secagg"])[1], plan_command("ps", [])[1]
    store.save(execute(marked, marked.key))
    assert "ps (WITHOUT secure)" in str(Comparison.load(tmp_path))
    assert [store.find(spec).as_run().unprotected for spec in (marked, plain)] == [("secure",), ()]
