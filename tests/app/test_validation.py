from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Literal

import numpy as np
import pytest

import rolecall as rc
from rolecall.core.errors import ConfigError

Write = Callable[..., Path]
MODEL = "model: {class: MODULE:Model, options: {hidden: 4}}"


def test_what_fits_together_passes(write: Write) -> None:
    rc.validate(rc.load(write()))
    rc.validate(rc.load(write("trainer:\n", "trainer:\n      extensions: [MODULE:Prober]\n")))
    rc.validate(
        rc.load(write(MODEL, MODEL + "\n        data: {factory: MODULE:make_data, options: {index: 1, of: 2}}"))
    )
    rc.validate(rc.load(write(MODEL, MODEL + "\n        data: {class: MODULE:Data, options: {index: 1, of: 2}}")))
    rc.validate(rc.load(write("trainers: client*/trainer", "trainers: [], store: {later: x*/store}")))
    rc.validate(
        rc.load(write("trainers: client*/trainer", "trainers: {alias: t}, t: client*/trainer, writers: server/main"))
    )


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        (
            "MODULE:Trainer",
            "MODULE:Tariner",
            r"roles.client\*.trainer.class: the module .* has no 'Tariner' \(role client1/trainer and "
            r"2 like it\). Did you mean 'Trainer'",
        ),
        ("MODULE:Trainer", "MODULEs:Trainer", "there is no module small_roles_.*s .* Did you mean 'small_roles_"),
        ("MODULE:Trainer", "MODULE.Trainer", "expected module:name .* Did you mean small_roles_.*:Trainer"),
        ("MODULE:Trainer", "MODULE:NoRole", "is not a role class"),
        ("MODULE:Trainer", "MODULE:Learner", "Learner is abstract: it does not implement train"),
        ("trainer:\n", "trainer:\n      extensions: [MODULE:Probe]\n", r"extensions\[0\]: .*Did you mean 'Prober'"),
        ("trainer:\n", "trainer:\n      extensions: [MODULE:NoRole]\n", "is not a role class"),
        (
            "options: {lr:",
            "options: {rate:",
            r"app.yaml:14: roles.client\*.trainer.options.rate: Trainer takes no option 'rate' .* The "
            r"options are: lr, name",
        ),
        (
            MODEL,
            "modle: {class: MODULE:Model}",
            r"(?s)2 problems were found:.*has no element 'modle' .*Did you mean 'model'.*the element "
            r"'model' \(Model\) is missing",
        ),
        (
            MODEL,
            "{}",
            r"trainer: the element 'model' \(Model\) is missing \(role client1/trainer and 2 like "
            r"it\). Write `elements: {model: {class: module:ClassName}}`",
        ),
        (
            "hidden: 4",
            "hidden: four",
            r"app.yaml:\d+: roles.client\*.trainer.elements.model.options.hidden: found 'four', but Model takes "
            "hidden: int",
        ),
        ("hidden: 4", "hiden: 4", r"model.options.hiden: Model takes no option 'hiden' .* Did you mean 'hidden'"),
        ("MODULE:Model, options: {hidden: 4}", "MODULE:Modle", "has no 'Modle' .* Did you mean 'Model'"),
        ("MODULE:Model, options: {hidden: 4}", "MODULE:rc", "cannot be called"),
        (
            "MODULE:Model, options: {hidden: 4}",
            "MODULE:Data, options: {index: 1, of: 2}",
            "a Data is not a Model, which the role declares",
        ),
        ("MODULE:Model, options: {hidden: 4}", "MODULE:Data, options: {index: 1}", "(?s)Data needs the option 'of'"),
        (
            "class: MODULE:Model, options: {hidden: 4}",
            "factory: model",
            "model.factory: found 'model', expected module:name",
        ),
        ("class: MODULE:Model, options: {hidden: 4}", "value: 3", "a int is not a Model"),
        (
            "trainers: client*",
            "trainer: client*",
            r"(?s)app.yaml:9: roles.server.main: Server needs the relationship 'trainers', which is not set "
            r".*no role of server has a relationship 'trainer'. Did you mean 'trainers'",
        ),
        (
            "client*/trainer}",
            "server/main}",
            r"relationships.server.trainers: Server \(server/main\) is not a Learner, which server/main declares",
        ),
        ("    store: {class: MODULE:Store}\n", "", "Server needs the relationship 'store', which is not set"),
        (
            "client*/trainer}",
            "client*/trainer, store: client*/*}",
            r"(?s)'store' must be one role, but has 3 .*is not a Store",
        ),
        (
            "server/main.run",
            "server/main.rnu",
            r"app.yaml:19: start: 'rnu' is not a service or task of Server \(server/main\). Did you mean 'run'",
        ),
        ("{rounds: 3}", "{round: 3}", r"start.with: Server.run: .*argument.* Its signature is \(rounds: int\)"),
        ("{rounds: 3}", "{rounds: many}", "argument 'rounds' is str, not int"),
    ],
)
def test_what_does_not_fit_is_named(write: Write, old: str, new: str, says: str) -> None:
    app = rc.load(write(old, new))
    with pytest.raises(ConfigError, match=says):
        rc.validate(app)


def test_a_module_that_fails_is_told_from_one_that_is_missing(write: Write, tmp_path: Path) -> None:
    (tmp_path / "small_broken.py").write_text("x = 1\nraise KeyError('oh')\n")
    (tmp_path / "small_needy.py").write_text("import not_there_at_all\n")
    with pytest.raises(
        ConfigError, match=r"importing the module small_broken failed: KeyError: 'oh' .*small_broken.py:2"
    ):
        rc.validate(rc.load(write("MODULE:Trainer", "small_broken:Trainer")))
    with pytest.raises(ConfigError, match="the module small_needy needs not_there_at_all, which is not installed"):
        rc.validate(rc.load(write("MODULE:Trainer", "small_needy:Trainer")))


def test_a_module_of_another_application_is_not_taken_for_this_ones(write: Write, tmp_path: Path, module: str) -> None:
    rc.validate(rc.load(write()))
    other = tmp_path / "other"
    other.mkdir()
    (other / "app.yaml").write_text((tmp_path / "app.yaml").read_text())
    (other / f"{module}.py").write_text("class Trainer: ...\n")
    with pytest.raises(ConfigError, match=f"the module {module} was imported from .* and not from .*other"):
        rc.validate(rc.load(other))


def test_an_annotation_that_cannot_be_resolved_is_named(write: Write, tmp_path: Path) -> None:
    source = "from __future__ import annotations\nimport rolecall as rc\n"
    source += "class R(rc.Role):\n    m: Modle = rc.element()\n"
    (tmp_path / "small_hints.py").write_text(source)
    with pytest.raises(ConfigError, match=r"R.m: its annotation cannot be resolved: name 'Modle' is not defined"):
        rc.validate(rc.load(write("MODULE:Trainer", "small_hints:R")))
    sys.modules.pop("small_hints")


def test_more_than_ten_problems_are_counted(write: Write) -> None:
    path = write("clients: 3", "clients: 1")
    options = ", ".join(f"x{index}: 1" for index in range(14))
    path.write_text(path.read_text().replace('{lr: "${lr}"}', f"{{{options}}}"))
    with pytest.raises(ConfigError, match=r"(?s)14 problems were found:.*and 4 more"):
        rc.validate(rc.load(path))


def test_a_thousand_roles_of_one_kind_are_one_problem(write: Write) -> None:
    app = rc.load(write("options: {lr:", "options: {rate:"))
    with pytest.raises(ConfigError, match="and 299 like it") as raised:
        rc.validate(rc.expand(app, ["clients=300"]))
    assert "\n" not in str(raised.value)


class Local(rc.Role):
    """A role of this test module, whose classes are given as they are."""

    peers: rc.Group[Local] = rc.many()

    @rc.task
    async def run(self) -> None: ...


def test_live_classes_and_values_are_checked_alike() -> None:
    class Inside(rc.Role):
        size: int = rc.element()

    def app(value: object) -> rc.App:
        role = rc.RoleSpec(Inside, elements={"size": rc.ElementSpec(value=value)})
        return rc.App(name="live", nodes={"a": rc.NodeSpec()}, roles={"a": {"x": role}})

    rc.validate(app(3))
    with pytest.raises(
        ConfigError, match=r"app 'live': roles.a.x.elements.size: a list is not a int, which the role declares"
    ):
        rc.validate(app([3]))


def test_a_topology_must_have_a_place_for_its_holder() -> None:
    roles = {"n*": {"p": rc.RoleSpec(Local)}}
    nodes = {"n[1-5]": rc.NodeSpec()}
    graph = {"peers": rc.Topology("ring", of="n*/p")}
    rc.validate(rc.App(name="g", nodes=nodes, roles=roles, relationships={"n*/p": graph}, start="n1/p.run"))
    rc.validate(rc.App(name="g", nodes=nodes, roles=roles, relationships={"n*": graph}, start="n*/p.run"))


class Ticking(rc.Role):
    @rc.stream
    async def ticks(self) -> AsyncIterator[int]:
        yield 1


def test_a_stream_is_not_started() -> None:
    app = rc.App(name="s", nodes={"n": rc.NodeSpec()}, roles={"n": {"r": rc.RoleSpec(Ticking)}}, start="n/r.ticks")
    with pytest.raises(ConfigError, match=r"start: 'ticks' is not a service or task of Ticking \(n/r\)"):
        rc.validate(app)


class Parts:
    @classmethod
    def of(cls, path: str) -> Parts:
        return cls()

    @classmethod
    def counted(cls, count: int) -> Parts:
        return cls()


class Collects(rc.Role):
    first: Parts = rc.element()
    second: Parts = rc.element()


def test_class_methods_are_checked_each_against_its_own_signature() -> None:
    elements = {
        "first": rc.ElementSpec(factory=Parts.of, options={"path": "x"}),
        "second": rc.ElementSpec(factory=f"{__name__}:Parts.counted", options={"count": 3}),
    }
    role = rc.RoleSpec(Collects, elements=elements)
    rc.validate(rc.App(name="parts", nodes={"n[1-9]": rc.NodeSpec()}, roles={"*": {"r": role}}))


class Typed(rc.Role):
    """Says what it takes, as far as that can be known while it runs."""

    def __init__(
        self,
        rounds: int = 1,
        rate: float | None = None,
        mode: Literal["fast", "slow"] = "fast",
        sizes: tuple[int, ...] = (),
        place: Path | None = None,
        model: NotImported = None,  # type: ignore[name-defined]  # noqa: F821
        other: str = None,  # type: ignore[assignment]  # noqa: RUF013
    ) -> None: ...


def typed(**options: object) -> None:
    role = rc.RoleSpec(Typed, options=options)
    rc.validate(rc.App(name="typed", nodes={"n": rc.NodeSpec()}, roles={"n": {"r": role}}))


def test_options_are_what_the_constructor_says() -> None:
    typed(rounds=3, rate=1, mode="slow", sizes=[1, 2], place="/tmp", model={"any": "thing"}, other=None)
    typed(rate=None, rounds=np.int64(3), sizes=(1,), place=Path("x"), model=[1])


@pytest.mark.parametrize(
    ("option", "value", "says"),
    [
        ("rounds", "many", "found 'many', but Typed takes rounds: int"),
        ("rounds", 1.5, "found 1.5, but Typed takes rounds: int"),
        ("rounds", None, "found nothing, but Typed takes rounds: int"),
        ("rate", "1e-3", r"found '1e-3', but Typed takes rate: float \| None"),
        ("mode", "quick", "found 'quick', but Typed takes mode: Literal"),
        ("sizes", 3, "found 3, but Typed takes sizes: tuple"),
    ],
)
def test_options_of_another_type_are_named(option: str, value: object, says: str) -> None:
    with pytest.raises(ConfigError, match=rf"roles.n.r.options.{option}: {says}"):
        typed(**{option: value})


class Neighbour(rc.Role):
    others: rc.Group[Neighbour] = rc.many()


def calls_of(function: Callable[[], None]) -> int:
    """Return how many functions are called."""
    count = 0

    def seen(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += event == "call"

    sys.setprofile(seen)
    try:
        function()
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.parametrize("named", [False, True])
def test_validating_takes_as_long_as_the_application_is(named: bool) -> None:
    def neighbours(count: int) -> rc.App:
        nodes = {f"n{i}": rc.NodeSpec() for i in range(count)}
        ring = {f"n{i}/r": {"others": f"n{(i + 1) % count}/r"} for i in range(count)}
        roles = {"n*": {"r": rc.RoleSpec(Neighbour)}}
        relationships = ring if named else {"n*/r": {"others": "n*/r"}}
        return rc.expand(rc.App(name="many", nodes=nodes, roles=roles, relationships=relationships))

    small, large = neighbours(100), neighbours(200)
    rc.validate(small)  # what is looked up once for all
    assert calls_of(partial(rc.validate, large)) < 2.5 * calls_of(partial(rc.validate, small))
