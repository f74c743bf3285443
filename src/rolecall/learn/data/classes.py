"""One numbering of classes for data sets that number their own, such as `ImageFolder`s and `ClassLabel` columns."""

from __future__ import annotations

import copy
import logging
import operator
import os
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from inspect import isfunction
from itertools import combinations, count
from pathlib import PurePath
from typing import Any, Final, cast

import numpy as np

from rolecall.core.errors import ConfigError, nearest
from rolecall.core.randomness import PrivateRandom
from rolecall.learn.data.access import reveal
from rolecall.learn.data.dataset import LABELS, ArrayDataset, Dataset
from rolecall.learn.data.hugging import is_hugging
from rolecall.learn.data.items import AnyDataset, ItemDataset, dataset_of, is_of_torch
from rolecall.learn.data.streams import SampleStream
from rolecall.learn.data.table_alignment import TableLegend, align_table, choose_legend

__all__ = ("renumber_classes",)

_LABEL_KEYS: Final = (*LABELS, "target", "y")

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Numbering:
    """The number of each class of a data set.

    It `is_certain` for a `ClassLabel`, and for folders whose labels were checked. Any other attribute `classes` may be
    a mere list of names, beside labels that are right already.
    """

    numbers: dict[str, int]
    is_certain: bool = False


def renumber_classes(data: AnyDataset, classes: Sequence[str] | Mapping[str, int]) -> Dataset:
    """Return a dataset in which each class has its position in `classes` as its label, or the number given there.

    The dataset names its classes by `class_to_idx`, `classes` or a `ClassLabel` column, and is not changed. Builders
    do this for a list of `ImageFolder`s or Hugging Face datasets; call it for others, and in a function that reads the
    data of one client.

    Raises:
        ConfigError: the dataset does not name its classes, or has one that is not in `classes`.
    """
    found = dataset_of(data)
    if not numberings_of(found):
        hint = "Give one with `class_to_idx`, `classes` or a ClassLabel column, and without a target_transform"
        raise ConfigError("renumber_classes", "the dataset does not name its classes", hint=hint)
    numbers = dict(classes) if isinstance(classes, Mapping) else {name: at for at, name in enumerate(classes)}
    return _renumber(found, numbers, is_requested=True)


def align_data(data: Any, test: Any, *, is_personal: bool = False) -> tuple[Any, Any]:
    """Return the `data` and `test` of a builder with one number for each class; unchanged if they have that.

    Clients whose model `is_personal` may have a head each, so their classes are never joined into a longer list.
    """
    if isinstance(data, str):
        return data, test
    given = name_test_sets(test)
    tested = {name: dataset_of(each) for name, each in given.items() if not isinstance(each, str)}
    if isinstance(data, Sequence):
        sites, tested = _align([dataset_of(site) for site in data], tested, is_personal)
        _warn_of_other_columns([*sites, *tested.values()])
        data = data if all(map(operator.is_, sites, data)) else sites
    elif callable(data):
        _, tested = _align([], tested, is_personal)
        numbering = next((found for each in tested.values() for found in numberings_of(each)), None)
        legend = choose_legend(tested.values(), is_personal)
        data = SiteReader(data, numbering, is_personal, legend) if numbering or is_personal or legend else data
    else:
        [data], tested = _align([dataset_of(data)], tested, is_personal)
    aligned = {**given, **tested}
    return data, aligned.get("", aligned or None)


def name_test_sets(test: Any) -> dict[str, Any]:
    """Return a builder's `test` by name: "" for a single dataset, and `test1`, `test2`, ... for those of a list.

    Raises `ConfigError` for an empty collection, and for a name that cannot be the prefix of metrics.
    """
    if isinstance(test, Mapping) and not any(is_hugging(test, name) for name in ("DatasetDict", "IterableDatasetDict")):
        named = dict(test)
    elif type(test) in (list, tuple):
        named = {f"test{number}": each for number, each in enumerate(test, 1)}
    elif isfunction(test):
        raise ConfigError("test", "found a function, which only data= takes", hint="Call it, and give its dataset")
    else:
        return {} if test is None else {"": test}
    if not named:
        raise ConfigError("test", f"the {type(test).__name__} is empty", hint="Give at least one dataset, or None")
    for name, each in named.items():
        if not isinstance(name, str) or not name.isidentifier() or name in ("train", "client", "pooled", "personal"):
            hint = "Use letters, digits and underscores, but not the prefixes train, client, pooled or personal"
            raise ConfigError("test", f"a dataset has the name {name!r}", hint=hint)
        if type(each) in (list, tuple):
            raise ConfigError("test", f"{name} is a {type(each).__name__}", hint="Give one dataset for each entry")
    return named


def read_site(read: Callable[..., Any], index: int) -> Dataset:
    """Return what a function of the user's reads for a client."""
    return (read if isinstance(read, SiteReader) else SiteReader(read))(index)


class SiteReader:
    """Reads the data of a client, and gives it the class numbers of the test data where these are known.

    The data get `shared_classes`, which the run compares with those of the other clients before it starts.
    """

    _legend: TableLegend | None = None

    def __init__(
        self,
        read: Callable[..., Any],
        tested: Numbering | None = None,
        is_personal: bool = False,
        legend: TableLegend | None = None,
    ) -> None:
        self._legend = legend
        self._read = read
        self._tested = tested
        self._is_personal = is_personal

    def __call__(self, index: int) -> Dataset:
        """Return the data of client `index`; raise `ConfigError` for classes that do not fit the test data."""
        site: Dataset = align_table(dataset_of(self._read(index=index)), self._legend or {})
        if self._tested is None:
            [site], _ = _align([site], {}, is_personal=False)
        else:
            if self._tested.is_certain and have_conflict([*numberings_of(site), self._tested]):
                site = _renumber(site, self._tested.numbers, "those of the test data")
            _warn_of_disagreement([*numberings_of(site), self._tested])
        if isinstance(site, ItemDataset) and not self._is_personal and (own := numberings_of(site)):
            site = copy.copy(site)
            numbers = {name: at for each in own for name, at in each.numbers.items()}
            site.shared_classes = numbers, all(each.is_certain for each in own)
        return site


def _align(
    sites: list[Dataset], tests: dict[str, Dataset], is_personal: bool
) -> tuple[list[Dataset], dict[str, Dataset]]:
    if legend := choose_legend([*sites, *tests.values()], is_personal):
        sites = [align_table(site, legend) for site in sites]
        tests = {name: align_table(test, legend) for name, test in tests.items()}
    trained = _distinct(numbering for site in sites for numbering in numberings_of(site))
    every = _distinct([*trained, *(found for test in tests.values() for found in numberings_of(test))])
    numbers = _choose_numbers(trained, every, is_personal) if have_conflict(every) else None
    if numbers is None:
        _warn_of_disagreement(every)
        return sites, tests
    logger.warning("The datasets number their classes differently. They now use: %s", _format(numbers))
    _warn_of_disagreement([Numbering(numbers), *(each for each in every if not each.is_certain)])
    return [_renumber(site, numbers) for site in sites], {
        name: _renumber(test, numbers) for name, test in tests.items()
    }


def _choose_numbers(trained: list[Numbering], every: list[Numbering], is_personal: bool) -> dict[str, int] | None:
    """Return the first numbering that has all classes, or else a joint one, which personal heads do not get."""
    certain = [each for each in every if each.is_certain]
    keys = {key for numbering in certain for key in _by_key(numbering.numbers)}
    numbers = next((each.numbers for each in certain if keys <= _by_key(each.numbers).keys()), None)
    if numbers is None and not is_personal:
        return _join([each for each in trained if each.is_certain], certain)
    return numbers


def require_same_classes(by_role: Mapping[str, tuple[dict[str, int], bool]]) -> None:
    """Raise `ConfigError` where the `shared_classes` of two roles give a label different meanings."""
    first: dict[frozenset[tuple[str, int]], tuple[str, Numbering]] = {}
    for role in sorted(by_role):
        numbering = Numbering(*by_role[role])
        first.setdefault(frozenset(numbering.numbers.items()), (role, numbering))
    every = [numbering for _, numbering in first.values()]
    if not have_conflict(every):
        _warn_of_disagreement(every)
        return
    for (role, one), (other_role, other) in combinations(first.values(), 2):
        if have_conflict([one, other]):
            problem = f"{role} numbers its classes {_format(one.numbers)}, and {other_role} {_format(other.numbers)}"
            hint = "Return rolecall.learn.renumber_classes(data, ALL_CLASS_NAMES) from the function that reads them"
            raise ConfigError("data", problem, hint=hint)


def find_legend(data: Any) -> dict[str, dict[str, int]]:
    """Return the numbers of the names under "feature" and "class", as far as a data set has names for them."""
    if isinstance(data, ArrayDataset):
        return data.legend
    numbers = {name: at for each in numberings_of(data) if each.is_certain for name, at in each.numbers.items()}
    return {"class": numbers} if numbers else {}


def numberings_of(data: Dataset | None) -> list[Numbering]:
    """Return the numbering of each part of a data set that names its classes, including what it holds out."""
    return [found for source in _sources(data) if (found := _numbering(source)) is not None]


# ----------------------------------------------------------------------------------------------------------- comparing


def _by_key(numbers: Mapping[str, int]) -> dict[str, int]:
    """Return numbers by `_key`, or by name where case tells classes apart, as it does letters."""
    keyed = {_key(name): number for name, number in numbers.items()}
    return keyed if len(keyed) == len(numbers) else dict(numbers)


def _key(name: str) -> str:
    return unicodedata.normalize("NFC", name).casefold()  # macOS decomposes the accents in names of folders


def _distinct(numberings: Iterable[Numbering]) -> list[Numbering]:
    return list({(frozenset(each.numbers.items()), each.is_certain): each for each in numberings}.values())


def _pairs(numberings: Iterable[Numbering]) -> set[tuple[str, int]]:
    return {pair for each in numberings for pair in _by_key(each.numbers).items()}


def _agree(numberings: Iterable[Numbering]) -> bool:
    """Return whether each name has one number, and each number one name."""
    pairs = _pairs(numberings)
    return len(pairs) == len({name for name, _ in pairs}) == len({number for _, number in pairs})


def have_conflict(numberings: Iterable[Numbering]) -> bool:
    """Return whether a class certainly has two numbers. Two names with one number may be `neg` and `negative`."""
    pairs = _pairs(each for each in numberings if each.is_certain)
    is_single_label = len({number for _, number in pairs}) == 1  # a folder for each class, of which nothing is learnt
    return len(pairs) > (1 if is_single_label else len(dict(pairs)))


def _join(trained: Sequence[Numbering], every: Sequence[Numbering]) -> dict[str, int]:
    """Return a numbering of all classes: that of the clients if they agree, and other classes in sorted order."""
    numbers = {name: at for each in trained for name, at in each.numbers.items()} if _agree(trained) else {}
    known = _by_key(numbers)
    others = {
        key: name
        for each in every
        for key, name in zip(_by_key(each.numbers), each.numbers, strict=True)
        if key not in known
    }
    return numbers | dict(zip(sorted(others.values()), count(max(numbers.values(), default=-1) + 1)))


def _warn_of_disagreement(numberings: Sequence[Numbering]) -> None:
    if _agree(numberings):
        return
    found = "; ".join(_format(each.numbers) for each in _distinct(numberings)[:3])
    cure = "If equal numbers are different classes, call rolecall.learn.renumber_classes on each dataset"
    logger.warning("The datasets name their classes differently, and keep their own numbers: %s. %s.", found, cure)


def _warn_of_other_columns(data: Iterable[Dataset | None]) -> None:
    """Warn of `ClassLabel` columns that are not renumbered and disagree; the labels may have been made from one."""
    by_column: dict[str, list[Numbering]] = {}
    for source in (source for each in data for source in _sources(each)):
        for column, names in _class_columns(source).items():
            if column != _label_column(source):
                by_column.setdefault(column, []).append(Numbering({name: at for at, name in enumerate(names)}))
    for column, numberings in by_column.items():
        if not _agree(numberings):
            found = "; ".join(_format(each.numbers) for each in _distinct(numberings)[:3])
            cure = "If it is trained on, or the labels were made from it, give it one numbering first"
            logger.warning("The datasets number the classes of column %r differently: %s. %s.", column, found, cure)


def _format(numbers: Mapping[str, int]) -> str:
    first = sorted(numbers, key=numbers.__getitem__)[:20]
    return ", ".join(f"{numbers[name]}={name!r}" for name in first) + (", ..." if len(numbers) > len(first) else "")


# ------------------------------------------------------------------------------------------------------------- reading


def _sources(data: Any) -> Iterator[Any]:
    """Yield the user's data sets that some data are made of."""
    if isinstance(data, ItemDataset):
        yield from _sources(data.items)
        yield from _sources(data.held_out)
    elif isinstance(data, SampleStream):
        yield data.source
    elif is_of_torch(data, "Subset"):
        yield from _sources(data.dataset)
    elif is_of_torch(data, "ConcatDataset"):
        for part in data.datasets:
            yield from _sources(part)
    elif data is not None:
        yield data


def _numbering(source: Any) -> Numbering | None:
    """Return how a data set numbers its classes; None where it does not say, or its owner has changed the labels."""
    if column := _label_column(source):
        return Numbering({name: at for at, name in enumerate(_class_columns(source)[column])}, is_certain=True)
    if getattr(source, "target_transform", None) is not None:
        return None
    numbers, names = getattr(source, "class_to_idx", None), getattr(source, "classes", None)
    if numbers is None and isinstance(names, list | tuple) and all(isinstance(name, str) for name in names):
        numbers = {name: at for at, name in enumerate(names)}
    if not isinstance(numbers, Mapping) or not numbers:
        return None
    if not all(isinstance(name, str) and isinstance(at, int | np.integer) for name, at in numbers.items()):
        return None
    name_of = {int(at): name for name, at in numbers.items()}
    if len(name_of) < len(numbers) or (_is_folder(source) and not _has_folder_labels(source, name_of)):
        return None
    targets: Any = getattr(source, "targets", None)
    targets = targets.tolist() if hasattr(targets, "tolist") else targets
    if isinstance(targets, list) and any(isinstance(at, int) and at >= 0 and at not in name_of for at in targets):
        return None
    return Numbering({name: at for at, name in name_of.items()}, is_certain=_is_folder(source))


def _label_column(source: Any) -> str | None:
    """Return the column of labels of a Hugging Face data set if it names its classes: by its name, or the only one."""
    if not (columns := _class_columns(source)):
        return None
    only = next(iter(columns)) if len(columns) == 1 else None
    column = next((name for name in _LABEL_KEYS if name in source.features), only)
    return column if column in columns else None


def _class_columns(source: Any) -> dict[str, list[str]]:
    """Return the class names of each column that is a `ClassLabel` or a sequence of them, such as tags of tokens."""
    if not is_hugging(source, "Dataset") and not is_hugging(source, "IterableDataset"):
        return {}
    features = {column: getattr(feature, "feature", feature) for column, feature in (source.features or {}).items()}
    return {column: feature.names for column, feature in features.items() if is_hugging(feature, "ClassLabel")}


def _is_folder(source: Any) -> bool:
    """Return whether a data set keeps (path, label) pairs in `samples`, as torchvision's `DatasetFolder` does."""
    samples = getattr(source, "samples", None)
    first = samples[0] if isinstance(samples, list) and samples else None
    is_pair = isinstance(first, tuple) and len(first) == 2 and isinstance(first[0], str | os.PathLike)
    return is_pair and hasattr(source, "root") and hasattr(source, "class_to_idx") and hasattr(source, "targets")


def _has_folder_labels(source: Any, name_of: Mapping[int, str]) -> bool:
    """Return whether items still have the label of their folder, by one item for each label."""
    last = {label: index for index, (_, label) in enumerate(source.samples)}
    for label, index in last.items():
        if label not in name_of or _key(name_of[label]) not in map(_key, PurePath(source.samples[index][0]).parts):
            return False
    if type(source).__getitem__.__module__.startswith("torchvision."):
        return True
    with PrivateRandom(0).drawing(once=True):  # transforms must not use up the random numbers of others
        return all(np.array_equal(_label_of(source[index]), label) for label, index in last.items())


def _label_of(item: Any) -> Any:
    if isinstance(item, Mapping):
        return item[_label_key(item)]
    return item[1] if isinstance(item, tuple | list) and len(item) > 1 else None


def _label_key(item: Mapping[str, Any]) -> str:
    return next((name for name in _LABEL_KEYS if name in item), next(reversed(list(item))))


# --------------------------------------------------------------------------------------------------------- renumbering


def _renumber(
    data: Dataset, numbers: Mapping[str, int], whose: str = "those given", *, is_requested: bool = False
) -> Dataset:
    """Return data with these class numbers; raise `ConfigError` for a class that is not among them.

    Labels whose numbering is not certain are changed only if that `is_requested`.
    """
    by_key = _by_key(numbers)

    def renumber_source(source: Any) -> Any:
        numbering = _numbering(source)
        if numbering is None or not (numbering.is_certain or is_requested):
            return source
        table = {}
        for name, old in numbering.numbers.items():
            if name not in numbers and _key(name) not in by_key:
                problem = f"its class {name!r} is not among {whose}: {_format(numbers)}"
                hint = f"{nearest(name, numbers)} Give each dataset all class names with renumber_classes"
                raise ConfigError(f"dataset {type(source).__name__!r}", problem, hint=hint.strip())
            table[old] = numbers[name] if name in numbers else by_key[_key(name)]
        return _relabel(source, table, numbers)

    return cast(Dataset, _replace_sources(data, renumber_source))


def _replace_sources(data: Any, replace: Callable[[Any], Any]) -> Any:
    """Return a shallow copy of some data in which each of `_sources` is replaced."""
    if isinstance(data, ItemDataset):
        changed = {name: _replace_sources(getattr(data, name), replace) for name in ("_items", "held_out")}
    elif isinstance(data, SampleStream):
        changed = {"source": replace(data.source)}
    elif is_of_torch(data, "Subset"):
        changed = {"dataset": _replace_sources(data.dataset, replace)}
    elif is_of_torch(data, "ConcatDataset"):
        changed = {"datasets": [_replace_sources(part, replace) for part in data.datasets]}
    else:
        return None if data is None else replace(data)
    return _copy_with(data, changed)


def _copy_with(source: Any, attributes: Mapping[str, Any]) -> Any:
    found = copy.copy(source)
    for name, value in attributes.items():
        setattr(found, name, value)
    return found


def _relabel(source: Any, table: dict[int, int], numbers: Mapping[str, int]) -> Any:
    """Return a data set with the new label for each old one; of the same class as the user's where that can be."""
    name_of = {at: name for name, at in numbers.items()}
    names = [name_of.get(at, str(at)) for at in range(max(name_of) + 1)]
    if _is_folder(source):
        samples = [(path, table[label]) for path, label in source.samples]
        labels = {"samples": samples, "imgs": samples, "targets": [label for _, label in samples]}
        return _copy_with(source, {"classes": names, "class_to_idx": dict(numbers), **labels})
    if all(old == new for old, new in table.items()):
        return source
    if is_hugging(source, "IterableDataset") or is_of_torch(source, "IterableDataset"):
        problem = "it is a stream that numbers its classes differently from the other data"
        hint = f"Map its labels to {_format(numbers)}"
        raise ConfigError(f"dataset {type(source).__name__!r}", problem, hint=hint)
    if column := _label_column(source):
        return _relabel_table(source, column, table, names)
    return Relabeled(source, table, names)


def _relabel_table(source: Any, column: str, table: Mapping[int, int], names: list[str]) -> Any:
    from datasets import ClassLabel

    plain = source.with_format(None)
    feature = ClassLabel(names=names)
    if not is_hugging(plain.features[column], "ClassLabel"):
        feature = _copy_with(plain.features[column], {"feature": feature})

    def replace(label: Any) -> Any:
        return [*map(replace, label)] if isinstance(label, list) else table.get(label, label)  # -1 is no label

    labels = [*map(replace, plain[column])]
    changed = plain.remove_columns(column).add_column(column, labels).cast_column(column, feature)
    format = dict(source.format)
    options = format.pop("format_kwargs")
    return changed.select_columns(source.column_names).with_format(**format, **options)


class Relabeled:
    """A map-style data set whose labels are replaced as its items are read."""

    def __init__(self, source: Any, table: dict[int, int], classes: list[str]) -> None:
        self.source = source
        self.classes = classes
        self.class_to_idx = {name: at for at, name in enumerate(classes)}
        self._table = table

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "source":
            raise AttributeError(name)
        found = getattr(self.source, name)
        return [*map(self._replace, found)] if name in ("targets", "labels", "y") else found

    def __len__(self) -> int:
        return len(self.source)

    def __getitem__(self, index: int) -> Any:
        item = self.source[index]
        if isinstance(item, Mapping):
            key = _label_key(item)
            return {**item, key: self._replace(item[key])}
        return (*item[:-1], self._replace(item[-1]))

    def _replace(self, label: Any) -> Any:
        old = label.item() if getattr(label, "shape", None) in ((), (1,)) else label
        if not isinstance(old, int | float) or old not in self._table:
            found = reveal(f"the label {label!r}", "a label")
            problem = f"its classes must be renumbered, but {found} is not one of its class numbers"
            hint = f"Number them as in {self.classes}"
            raise ConfigError(f"dataset {type(self.source).__name__!r}", problem, hint=hint)
        return label * 0 + self._table[int(old)]  # keeps the type, such as a tensor
