"""Applications as data for other processes, and what nodes let others have imported."""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.app.importing import ImportPolicy, modules
from rolecall.app.portable import apart, imported, portable, received, together
from rolecall.app.structure import Relationships, calls
from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.fork import client as preloading
from rolecall.runtime.hosting.context import Target
from rolecall.wire import encode

Write = Callable[..., Any]


class Here(rc.Role):
    """A role of a module that other processes find by no import."""

    def __init__(self, what: object = None) -> None: ...

    @rc.task
    async def run(self) -> None: ...


def made(spec: rc.RoleSpec, **more: Any) -> rc.App:
    return rc.expand(rc.App(name="made", nodes={"n": rc.NodeSpec()}, roles={"n": {"role": spec}}, **more), seed=1)


def test_there_and_back(write: Write) -> None:
    app = rc.expand(rc.load(write()), seed=7)
    tree = portable(app)
    assert received(tree) == app
    assert portable(received(tree)) == tree


@pytest.mark.parametrize(
    ("spec", "says"),
    [
        (
            rc.RoleSpec("m:C", options={"xs": [1, {"a": threading.Lock()}]}),
            r"roles.n.role.options.xs\[1\].a: it cannot be sent to other processes: "
            r"an object of type _thread.lock belongs to",
        ),
        (
            rc.RoleSpec("m:C", elements={"data": rc.ElementSpec(value=[np.zeros(3), sys.__stdout__])}),
            r"roles.n.role.elements.data.value: it cannot be sent to other processes: "
            r"an object of type _io.TextIOWrapper "
            r"belongs to this process \(.*\). Create it on the nodes: write `factory=` .*engine `local`",
        ),
        (
            rc.RoleSpec("m:C", elements={"model": rc.ElementSpec(factory=lambda: 1)}),
            "elements.model.factory: it cannot be sent to other processes: a lambda cannot be imported by name. Define",
        ),
    ],
)
def test_what_lives_here_is_named(spec: rc.RoleSpec, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        portable(made(spec))


def test_objects_travel_apart_once_for_all_who_need_them(write: Write) -> None:
    common, own = np.arange(3.0), [np.full(2, float(number)) for number in range(2)]
    long = list(range(2000))
    roles = {
        f"n{number}": {"role": rc.RoleSpec("m:C", options={"common": common, "own": own[number], "long": long})}
        for number in (0, 1)
    }
    start: list[str | rc.Call] = ["n0/role.run", rc.Call("n1/role.run", {"common": common})]
    app = rc.expand(
        rc.App(name="apart", nodes={"n0": rc.NodeSpec(), "n1": rc.NodeSpec()}, roles=roles, start=start), seed=1
    )
    tree, objects = apart(portable(app))
    assert [packed.nodes for packed in objects.values()] == [{"n0", "n1"}, {"n0"}, {"n0", "n1"}, {"n1"}]
    assert encode(tree)[1:] == []
    there = deployment_options(together(tree, {number: objects[number].table for number in (0, 2, 3)}))
    np.testing.assert_array_equal(there["common"], common)
    np.testing.assert_array_equal(there["own"], own[1])
    assert there["long"] == long


@pytest.mark.parametrize("start", ["n/role.run", {"call": "n/role.run", "with": {}}, ["n/role.run"]])
def test_a_call_alone_is_a_call(tmp_path: Path, start: Any) -> None:
    rc.save(made(rc.RoleSpec(Here)), tmp_path / "app.yaml")
    (tmp_path / "app.yaml").write_text((tmp_path / "app.yaml").read_text() + f"start: {json.dumps(start)}\n")
    tree, _ = apart(portable(rc.expand(rc.load(tmp_path / "app.yaml"))))
    assert [call.call for call in calls(received(tree))] == ["n/role.run"]


@pytest.mark.parametrize("topology", ["file(EDGES)", "regular(4)", "small-world(2, 0.5)", "random(0.5)", "ring"])
def test_graphs_are_drawn_once_for_all_nodes(tmp_path: Path, topology: str) -> None:
    edges = tmp_path / "edges.txt"
    edges.write_text("n1 n10\nn2 n1\n")
    topology = topology.replace("EDGES", str(edges))
    near = {"near": rc.Topology(topology, of="n*/r")}
    app = rc.App(
        name="graph", nodes={"n[1-12]": rc.NodeSpec()}, roles={"*": {"r": rc.RoleSpec(Here)}}, relationships={"*": near}
    )
    here = rc.expand(app, seed=3)
    there = portable(here)
    assert (there["relationships"]["*"]["near"]["topology"] == topology) == (topology == "ring")
    edges.unlink()
    for node in here.nodes:
        assert Relationships(received(there)).resolved(f"{node}/r") == Relationships(here).resolved(f"{node}/r")
    alone = rc.expand(msgspec.structs.replace(app, nodes={"n1": rc.NodeSpec()}))
    assert Relationships(received(portable(alone))).resolved("n1/r") == {"near": Target(())}


def test_modules_are_looked_for_once(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    class Asked:
        def find_spec(self, name: str, path: object, target: object = None) -> None:
            asked.append(name)

    app = rc.App(name="many", nodes={"n[1-9]": rc.NodeSpec()}, roles={"*": {"r": rc.RoleSpec(Here)}})
    expanded = rc.expand(app)
    monkeypatch.setattr(sys, "meta_path", [Asked(), *sys.meta_path])
    portable(expanded)
    assert len(asked) == 1


def deployment_options(tree: dict[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = imported(received(tree).roles["n1"]["role"].options, "w")
    return found


def test_classes_of_the_main_program_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Here, "__module__", "__main__")
    with pytest.raises(
        ConfigError,
        match=r"roles.n.role.class: it cannot be sent to other processes: the class Here cannot be imported",
    ):
        portable(made(rc.RoleSpec(Here)))


def test_modules_made_here_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType("made_here")
    monkeypatch.setitem(sys.modules, "made_here", module)
    monkeypatch.setattr(module, "Here", Here, raising=False)
    with pytest.raises(ConfigError, match=r"class: the module made_here of made_here:Here was created in this process"):
        portable(made(rc.RoleSpec("made_here:Here")))


def test_modules_are_listed_once() -> None:
    spec = rc.RoleSpec(
        "a.b:C",
        options={"act": {"$import": "torch.nn:ReLU"}},
        elements={"x": rc.ElementSpec(factory="c:make", initialize="a.b:init"), "y": rc.ElementSpec(class_="d:D")},
        extensions=["e:E"],
    )
    tree = {
        "roles": {"n": {"role": _tree_of(spec)}},
        "start": [{"call": "n/role.run", "with": {"f": {"$import": "f:F"}}}],
    }
    assert modules(tree) == ["a.b", "c", "d", "e", "f", "torch.nn"]


def _tree_of(spec: rc.RoleSpec) -> Any:
    from rolecall.app.files import written

    app = rc.App(name="x", nodes={"n": rc.NodeSpec()}, roles={"n": {"role": spec}})
    return written(app)["roles"]["n"]["role"]


# ---------------------------------------------------------------------------------------------- policies


@pytest.mark.parametrize(
    ("spec", "says"),
    [
        (rc.RoleSpec("os:system"), "roles.n.role.class: node 'n' does not import 'os:system', only rolecall, mine and"),
        (rc.RoleSpec("mineral:C"), "does not import 'mineral:C'"),
        (rc.RoleSpec("mine:C", extensions=["os:E"]), r"extensions\[0\]: node 'n' does not import 'os:E'"),
        (rc.RoleSpec("mine:C", elements={"m": rc.ElementSpec(factory="no_such_factory")}), "'no_such_factory'"),
        (rc.RoleSpec("mine:C", elements={"m": rc.ElementSpec(class_="os:M")}), "elements.m.class"),
        (rc.RoleSpec("mine:C", elements={"m": rc.ElementSpec(class_="mine:M", initialize="os:f")}), "m.initialize"),
        (rc.RoleSpec("mine:C", options={"f": [{"$import": "os:f"}]}), r"options.f\[0\]"),
    ],
)
def test_what_is_not_allowed_is_refused(spec: rc.RoleSpec, says: str) -> None:
    policy = ImportPolicy(("rolecall", "mine"))
    tree = {"name": "app", "roles": {"n": {"role": _tree_of(spec)}, "other": {"role": {"class": "not:here"}}}}
    with pytest.raises(ConfigError, match=says):
        policy.check(tree, "n")


def test_arguments_and_directories_are_checked_too() -> None:
    policy = ImportPolicy(("mine",), ("/apps",))
    allowed = {"name": "app", "roles": {"n": {"role": {"class": "mine.deep:C"}}}, "import_from": ["/apps"]}
    policy.check(allowed, "n")
    with pytest.raises(ConfigError, match="import_from: node 'n' does not import from '/tmp'"):
        policy.check({**allowed, "import_from": ["/tmp"]}, "n")
    start = [{"call": "n/role.run", "with": {"f": {"$import": "os:f"}}}]
    with pytest.raises(ConfigError, match=r"start\[0\].with.f"):
        policy.check({**allowed, "start": start}, "n")
    policy.check({**allowed, "start": start}, "other")


def test_elements_are_saved_where_the_operator_has_named_a_directory() -> None:
    element = {"factory": "mine:f", "restore": "model.safetensors"}
    tree = {"name": "app", "roles": {"n": {"role": {"class": "mine:C", "elements": {"model": element}}}}}
    with pytest.raises(
        ConfigError, match=r"elements.model.restore: node 'n' is not allowed to save or restore elements"
    ):
        ImportPolicy(("mine",), strict=True).check(tree, "n")
    ImportPolicy(("mine",), strict=True, files="/srv").check(tree, "n")
    ImportPolicy(("mine",)).check(tree, "n")


def test_only_expanded_applications_are_taken() -> None:
    with pytest.raises(ConfigError, match="it is not expanded"):
        received({"name": "app"})
    with pytest.raises(ConfigError, match="unknown key 'nods'"):
        received({"name": "app", "nods": {}})


# ---------------------------------------------------------------------------------------------- preloading


def test_what_is_preloaded() -> None:
    def tree(*names: str, **options: Any) -> dict[str, Any]:
        return {"roles": {"n": {str(i): {"class": name, "options": options} for i, name in enumerate(names)}}}

    plain = preloading.preloaded(tree("mine:C", "rolecall.learn:shard"))
    assert "rolecall.learn" in plain
    assert not {"torch", "mine"}.intersection(plain)
    mlp = preloading.preloaded(tree("rolecall.learn.models:MLP"))
    assert "torch" in mlp
    assert "torch._dynamo" not in mlp
    assert "torch._dynamo" in preloading.preloaded(tree("rolecall.learn.models:MLP", optimizer="adam"))


def test_large_packages_are_found_through_an_application_s_own_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    own, helper, large, part = (ModuleType(name) for name in ("own", "own_helper", "sklearn", "sklearn.metrics"))
    for module in (own, helper):
        module.__file__ = f"/home/me/{module.__name__}.py"
    for module in (own, helper, large, part):
        monkeypatch.setitem(sys.modules, module.__name__, module)
    own.helper, own.self_again = helper, own  # type: ignore[attr-defined]
    helper.score = type("Score", (), {"__module__": "sklearn.metrics"})  # type: ignore[attr-defined]
    found = preloading.preloaded({"roles": {"n": {"role": {"class": "own:Role"}}}})
    assert {"sklearn", "sklearn.metrics"} <= set(found)
    assert not {"own", "own_helper", "torch"}.intersection(found)


def test_large_packages_are_found_through_a_script(monkeypatch: pytest.MonkeyPatch) -> None:
    script, large = ModuleType("__main__"), ModuleType("sklearn")
    script.__file__ = "/home/me/train.py"
    script.sklearn = large  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "__main__", script)
    monkeypatch.setitem(sys.modules, "sklearn", large)
    assert "sklearn" in preloading.preloaded({"roles": {"n": {"role": {"class": "train:Role"}}}})
