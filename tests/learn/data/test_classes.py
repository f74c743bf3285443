"""Sites that number their classes differently, and sites that bring their own test data."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import fedavg, gossip
from rolecall.errors import ConfigError
from rolecall.learn import ArrayDataset, TorchModel, dataset_of, hold_out, renumber_classes
from rolecall.learn.data.classes import align_data

torch = pytest.importorskip("torch")
datasets = pytest.importorskip("datasets")

from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset  # noqa: E402

from tests.learn.data.folders import COLOURS, Folder, Listed, features, make_net, read_folder  # noqa: E402


def table(names, spelled=None):
    rows = {"x": [features(name).tolist() for name in names] * 10, "label": list(range(len(names))) * 10}
    label = datasets.ClassLabel(names=list(spelled or names))
    return datasets.Dataset.from_dict(rows).cast_column("label", label).with_format("torch")


def labels_by_colour(data):
    samples, labels = data.reader()(np.arange(len(data)))
    samples = samples["x"] if isinstance(samples, dict) else samples
    assert labels.tolist() == np.asarray(data.y).tolist()
    return dict(sorted({(COLOURS[row.argmax()], int(label)) for row, label in zip(samples, labels, strict=True)}))


KINDS = {
    "folder": Folder,
    "table": table,
    "shuffled table": lambda names: table(names).shuffle(seed=1),
    "loader of a subset": lambda names: DataLoader(Subset(Folder(names), range(3, 10 * len(names))), 4),
    "concatenated": lambda names: ConcatDataset([Folder([name]) for name in names]),
    "pair": lambda names: (Folder(names), Folder(names[1:])),
}


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_sites_get_one_numbering(kind, caplog):
    sites, test = align_data([kind(COLOURS[1:]), kind(COLOURS[:2])], dataset_of(kind(["red", "blue"])))
    found = [labels_by_colour(data) for data in (*sites, test)]
    assert found == [{"green": 1, "red": 2}, {"blue": 0, "green": 1}, {"blue": 0, "red": 2}]
    assert sites[0].held_out is None or labels_by_colour(sites[0].held_out) == {"red": 2}
    assert "0='blue', 1='green', 2='red'" in caplog.text


def test_several_test_sets_get_the_same_numbering():
    _, tests = align_data([Folder(COLOURS[:2])], [Folder(["green"]), Folder(["red", "blue"])])
    assert [*map(labels_by_colour, tests.values())] == [{"green": 1}, {"blue": 0, "red": 2}]


def test_a_renumbered_folder_is_a_copy_of_the_same_class():
    folder = Folder(["green", "red"], each=1)
    found = renumber_classes(folder, COLOURS).items
    assert (type(found), found.classes, found.targets) == (Folder, list(COLOURS), [1, 2])
    assert folder.targets == [0, 1]


def test_test_data_follow_the_training_data():
    data, test = align_data(Folder(["red", "green"]), Folder(COLOURS[::2]))
    assert labels_by_colour(data) == {"red": 0, "green": 1}
    assert labels_by_colour(test) == {"red": 0, "blue": 2}


class Shifted(Folder):
    def __getitem__(self, index):
        sample, label = super().__getitem__(index)
        return sample, label + 1


@pytest.mark.parametrize(
    "make",
    [
        lambda: [Folder(COLOURS), Folder(COLOURS[:2])],
        lambda: [Folder(COLOURS), Folder(["Blue", "Green", "RED"])],
        lambda: [Folder(COLOURS), Folder(COLOURS[1:], target_transform=lambda label: label + 1)],
        lambda: [Folder(COLOURS), Shifted(COLOURS[1:])],
        lambda: [table(COLOURS), table(COLOURS, spelled=["b", "g", "red"])],
        lambda: [Folder(COLOURS[:2]), Folder(COLOURS[::2])],  # green and red may be names of one class
        lambda: [Listed(COLOURS), Listed(COLOURS[::-1])],
        lambda: [Folder(COLOURS), Listed(COLOURS[::-1])],
    ],
)
def test_labels_that_are_right_already_stay(make):
    given = make()
    sites, _ = align_data(given, None)
    assert all(site.items is own for site, own in zip(sites, given, strict=True))


def test_a_list_of_classes_is_no_proof_of_the_labels(caplog):
    def read(index):
        return Listed(COLOURS[:: -1 if index else 1])

    for data in [read(0), read(1)], read:
        caplog.clear()
        assert rc.run_sync(fedavg.app(make_net, data, clients=2, rounds=1)).status == "ok"
        assert "keep their own numbers" in caplog.text and "renumber_classes" in caplog.text


def test_a_data_set_that_is_renumbered_on_request_keeps_its_attributes():
    own = Listed(COLOURS[1:])
    own.site, own.targets = "north", [0, 1] * 10
    found = renumber_classes(own, COLOURS)
    assert labels_by_colour(found) == {"green": 1, "red": 2}
    assert (found.items.site, found.items.targets[:2]) == ("north", [1, 2])


def test_personal_heads_keep_their_own_classes():
    sites, _ = align_data([Folder(COLOURS[:2]), Folder(COLOURS[1:])], None, is_personal=True)
    assert labels_by_colour(sites[1]) == {"green": 0, "red": 1}


def test_what_cannot_be_renumbered_is_refused():
    with pytest.raises(ConfigError, match="class 'red' is not among those given: 0='blue', 1='green'"):
        renumber_classes(Folder(COLOURS), COLOURS[:2])
    with pytest.raises(ConfigError, match="does not name its classes"):
        renumber_classes(ArrayDataset([[1.0]], [0]), COLOURS)
    with pytest.raises(ConfigError, match="stream that numbers its classes differently"):
        align_data([table(COLOURS), table(COLOURS[::-1]).to_iterable_dataset()], None)


# -------------------------------------------------------------------------------------------------------- own test data


def tensors(count):
    return TensorDataset(torch.randn(count, 3), torch.arange(count) % 3)


def holding(data, held_out):
    data.held_out = held_out
    return data


OWN_TESTS = {
    "attribute": lambda: holding(tensors(20), tensors(7)),
    "attribute that is a loader": lambda: holding(tensors(20), DataLoader(tensors(7), 4)),
    "attribute behind a loader": lambda: DataLoader(holding(tensors(20), tensors(7)), 4),
    "attribute of a loader": lambda: holding(DataLoader(tensors(20), 4), tensors(7)),
    "arrays with a loader": lambda: ArrayDataset(*tensors(20).tensors, held_out=DataLoader(tensors(7), 4)),
    "pair of loaders": lambda: (DataLoader(tensors(20), 4), DataLoader(tensors(7), 4)),
    "list of two": lambda: [ArrayDataset(*tensors(20).tensors), tensors(7)],
}


@pytest.mark.parametrize("make", OWN_TESTS.values(), ids=OWN_TESTS)
def test_a_client_tests_on_its_own_test_data(make):
    model = TorchModel(make_net, evaluate=lambda net, loader, context: {"tested": len(loader.dataset)})
    for data in [make(), make()], lambda index: make():
        history = rc.run_sync(fedavg.app(model, data, clients=2, rounds=1), seed=1)
        assert (history.last("trained"), history.last("client_tested")) == (20, 7)


def test_a_pair_changes_neither_data_set():
    train = ArrayDataset(*tensors(20).tensors)
    assert len(dataset_of((train, tensors(7))).held_out) == 7
    assert train.held_out is None
    with pytest.raises(ConfigError, match=r"tuple of 3 datasets.*a pair \(train, test\)"):
        dataset_of((train, train, train))


def test_an_attribute_held_out_that_is_no_data_set_is_the_users_own():
    assert len(hold_out(holding(tensors(20), False)).held_out) == 4


# ------------------------------------------------------------------------------------------------------------- builders


@pytest.mark.parametrize("data", [[read_folder(at) for at in range(3)], read_folder], ids=["list", "function"])
def test_builders_learn_the_right_classes(data):
    test = Folder(COLOURS)
    for app in (
        fedavg.app(make_net, data, clients=3, test=test, rounds=10, lr=1.0),
        gossip.app(make_net, data, nodes=3, test=test, topology="complete", rounds=40, lr=1.0),
    ):
        history = rc.run_sync(app, engine="sim", seed=1)
        assert (history.final["weight"].T + history.final["bias"]).argmax(1).tolist() == [0, 1, 2]


@pytest.mark.parametrize("engine", ["local", "processes"])
def test_clients_that_read_their_own_folders_are_compared(engine):
    message = "client1/trainer numbers its classes 0='blue', .* client2/trainer 0='green', 1='red'.*renumber_classes"
    with pytest.raises(ConfigError, match=message):
        rc.run_sync(fedavg.app(make_net, read_folder, clients=2, rounds=1), engine=engine)


def test_the_test_data_of_one_loader_test_the_global_model():
    model = TorchModel(make_net, evaluate=lambda net, loader, context: {"tested": len(loader.dataset)})
    app = fedavg.app(model, DataLoader(holding(tensors(20), tensors(7))), clients=2, rounds=1)
    assert rc.run_sync(app, seed=1).last("tested") == 7


@pytest.mark.parametrize("column", ["target", "diagnosis"])
def test_a_class_column_of_any_name_is_renumbered(column):
    given = [table(names).rename_column("label", column) for names in (COLOURS, COLOURS[1:])]
    sites, test = align_data(given, given[1])
    for data in sites[1].items, test.items, renumber_classes(given[1], COLOURS).items:
        assert data[:2][column].tolist() == [1, 2] and data.features[column].names == list(COLOURS)


def tagged(names, column="labels"):
    rows = {"x": [[0.0]], column: [[names.index("O"), names.index("PER"), -1]]}
    return datasets.Dataset.from_dict(rows).cast_column(column, datasets.Sequence(datasets.ClassLabel(names=names)))


def test_the_tags_of_tokens_are_renumbered():
    sites, _ = align_data([tagged(["O", "PER"]), tagged(["LOC", "O", "PER"])], None)
    assert [site.items[0]["labels"] for site in sites] == [[1, 2, -1]] * 2


def test_labels_that_may_be_derived_from_other_numbers_are_reported(caplog):
    given = [tagged(names, "tags").add_column("labels", [[0, 1]]) for names in (["O", "PER"], ["LOC", "O", "PER"])]
    sites, _ = align_data(given, None)
    assert sites[0].items is given[0] and "column 'tags'" in caplog.text
