"""Warnings about parameters that a file adds to an included one, and that nothing refers to."""

from __future__ import annotations

import pytest

import rolecall as rc

BASE = """
name: base
parameters: {lr: 0.1, spare: 1, objective: {weight: 1}, model: {depth: 2}}
nodes: {server: {}}
roles: {server: {main: {class: "mine:Main", options: {lr: "${lr}", w: "${objective.weight}", model: "${model}"}}}}
"""


def load(directory, **files):
    for name, text in {"base": BASE, **files}.items():
        (directory / f"{name}.yaml").write_text(text)
    return rc.load(directory / "top.yaml")


@pytest.mark.parametrize(
    ("added", "expected"),
    [
        ("{privacy: central(1)}", "top.yaml:2: parameters.privacy: nothing refers to"),
        ("{objective: {wieght: 2}}", "Did you mean 'objective.weight'?"),
        ("{a: 1, lr: '$${a}'}", "parameters.a:"),
    ],
)
def test_an_added_parameter_without_a_reference_is_reported(tmp_path, caplog, added, expected):
    load(tmp_path, top=f"include: base.yaml\nparameters: {added}")
    [message] = caplog.messages
    assert expected in message


@pytest.mark.parametrize(
    ("top", "middle"), [("include: middle.yaml", "include: base.yaml"), ("include: [base.yaml, middle.yaml]", "")]
)
def test_a_parameter_that_an_included_file_adds_to_the_application_is_reported(tmp_path, caplog, top, middle):
    load(tmp_path, top=top, middle=f"{middle}\nparameters: {{privacy: central(1)}}")
    [message] = caplog.messages
    assert "middle.yaml:2: parameters.privacy" in message


@pytest.mark.parametrize(
    "text",
    [
        "parameters:",
        "parameters: {lr: 2, spare: 2, model: {width: 3}}",
        "parameters: {a: {b: 1}, lr: '${ a.b }'}",
        "parameters: {a: mine, lr: {$import: '${a}:schedule'}}",
        "parameters: {n: 2}\nnodes: {'client[1-${n}]': {}}",
    ],
)
def test_changed_and_referenced_parameters_are_not_reported(tmp_path, caplog, text):
    load(tmp_path, top=f"include: base.yaml\n{text}")
    assert not caplog.messages


def test_files_that_only_offer_parameters_are_not_reported(tmp_path, caplog):
    offers = {"one": "parameters: {a: 1}", "two": "parameters: {b: 1}"}
    load(tmp_path, top="include: [one.yaml, two.yaml, base.yaml]", **offers)
    assert not caplog.messages
