"""A setting that would have no effect, or that another one would undo, is reported."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.core.notices import forget_warnings


class Tuned(rc.Role):
    lr: float = rc.option(0.1, "a setting")
    steps: int = rc.option(1, "another")
    shape: dict = rc.option({"layers": [64], "seen": set()}, "a nested default")
    box: dict = rc.element(optional=True)

    @rc.service
    async def get(self) -> list:
        self.shape["layers"].append(10)
        self.shape["seen"].add(self.id)
        if self.box is not None:
            self.box["a"] += 1
        return [self.shape["layers"], len(self.shape["seen"]), self.box and self.box["a"]]


FILES = {
    "base": "name: x\nparameters: {lr: 0.5, steps: 7}\nnodes: {n: {}}\n"
    f"roles: {{n: {{r: {{class: '{__name__}:Tuned', options: {{lr: '${{lr}}', steps: '${{steps}}'}}}}}}}}",
    "slow": "include: [base.yaml]\nparameters: {lr: 0.01}",
    "long": "include: [base.yaml]\nparameters: {steps: 100}",
    "same": "include: [base.yaml]",
    "both": "include: [slow.yaml, long.yaml]",
    "cured": "include: [slow.yaml, long.yaml]\nparameters: {lr: 0.01}",
    "harmless": "include: [same.yaml, long.yaml]",
    "reset": "include: [slow.yaml, base.yaml]",
    "empty": "include: [base.yaml]\nroles:\n  n:\n    r:\n      options:\n        # lr: 0.3\n",
    "fixed": "include: [base.yaml]\nroles: {n: {r: {options: {lr: 0.3}}}}",
}


@pytest.fixture(autouse=True)
def _warn_again():
    forget_warnings()


@pytest.mark.parametrize(
    ("name", "overrides", "text"),
    [
        ("base", ["lr=0.9"], None),
        ("harmless", [], None),
        ("cured", [], None),
        ("fixed", ["steps=${lr}", "lr=3"], None),
        ("reset", [], None),
        ("fixed", ["steps=2"], None),
        ("both", [], "slow.yaml:2: parameters.lr: it is undone by"),
        ("empty", [], "empty.yaml:5: roles.n.r.options: it is empty"),
        ("fixed", ["lr=0.9"], "--set lr: nothing refers to this parameter"),
    ],
)
def test_settings_of_files(name, overrides, text, tmp_path, caplog):
    for each, content in FILES.items():
        (tmp_path / f"{each}.yaml").write_text(content)
    rc.expand(rc.load(tmp_path / f"{name}.yaml"), overrides)
    assert [text in message for message in caplog.messages] == [True] * bool(text)


def make(roles, nodes="n[1-2]"):
    return rc.App(name="x", nodes={nodes: rc.NodeSpec()}, roles={"n*": roles}, start="n*/*.get")


def test_a_new_seed_for_an_expanded_application(caplog):
    expanded = rc.expand(make({"r": rc.RoleSpec(Tuned, {"steps": "$seed"})}), seed=1)
    rc.expand(rc.replace(expanded, "n*/r", lr=0.2), seed=1)
    assert not caplog.messages
    rc.expand(expanded, seed=2)
    assert "keep their values of seed 1" in caplog.text


@pytest.mark.parametrize(
    ("path", "is_shared"), [("one.safetensors", True), ("$seed.safetensors", True), ("$node.safetensors", False)]
)
def test_one_file_for_the_elements_of_several_nodes(path, is_shared, caplog):
    rc.expand(make({"r": rc.RoleSpec(Tuned, elements={"box": rc.ElementSpec(dict, save=path)})}))
    assert caplog.text.count("overwrite each other") == is_shared


def test_each_role_gets_its_own_copy_of_a_nested_default():
    for _ in range(2):
        history = rc.run_sync(make({"r": rc.RoleSpec(Tuned)}), engine="sim")
        assert list(history.returned.values()) == [[[64, 10], 1, None]] * 2


def make_box(a, b):
    return {"a": a, "b": b}


def test_a_shared_element_does_not_depend_on_the_order_of_its_options():
    roles = {
        name: rc.RoleSpec(Tuned, elements={"box": rc.ElementSpec(factory=make_box, options=options, share="node")})
        for name, options in (("p", {"a": 0, "b": 2}), ("q", {"b": 2, "a": 0}))
    }
    history = rc.run_sync(make(roles, "n1"), engine="sim")
    assert sorted(each[2] for each in history.returned.values()) == [1, 2]


def test_one_node_of_a_pattern_may_save_to_any_file(caplog):
    saving = rc.RoleSpec(Tuned, elements={"box": rc.ElementSpec(dict, save="one.safetensors")})
    roles = {"n*": {"r": rc.RoleSpec(Tuned)}, "n1": {"r": saving}}
    rc.expand(rc.App(name="x", nodes={"n[1-2]": rc.NodeSpec()}, roles=roles, start="n*/*.get"))
    assert not caplog.messages


def test_a_default_may_be_read_only_or_contain_itself():
    class ReadOnly(dict):
        def __setitem__(self, key, value):
            raise TypeError

        def __copy__(self):
            return self

    circle = []
    circle.append(circle)

    class Unusual(rc.Role):
        table: dict = rc.option(ReadOnly(a=[1]), "a table")
        nested: list = rc.option(circle, "a list")

    assert (Unusual().table, len(Unusual().nested)) == ({"a": [1]}, 1)
