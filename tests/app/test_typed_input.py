"""Names, files and values as people type them, and input whose cost would be unbounded."""

from __future__ import annotations

import json

import pytest

import rolecall as rc
from rolecall.app.conversion import YAML_LIMIT
from rolecall.cli.options import yaml_values
from rolecall.errors import ConfigError


def parameters(given, *overrides):
    return rc.expand(rc.App(name="x", parameters=given), overrides).parameters


@pytest.mark.parametrize("name", ["Zürich", "Zu\u0308rich 2", "联邦学习", "हिन्दी"])
def test_names_in_any_script(name):
    assert rc.expand(rc.App(name=name)).name == name


@pytest.mark.parametrize("name", ["../up", "a\x1b[2J", "a\n", ""])
def test_names_that_are_no_text_are_refused(name):
    with pytest.raises(ConfigError, match="name"):
        rc.expand(rc.App(name=name))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_as_windows_saves_them(tmp_path, encoding):
    (tmp_path / "APP.YAML").write_bytes("name: Zürich\r\nparameters:\r\n  a: |\r\n    b\r\n".encode(encoding))
    for path in tmp_path, tmp_path / "APP.YAML":
        assert (rc.load(path).name, rc.load(path).parameters) == ("Zürich", {"a": "b\n"})


def test_another_encoding_is_refused_with_its_line(tmp_path):
    (tmp_path / "app.yaml").write_bytes("# mine\nname: Zürich\n".encode("cp1252"))
    with pytest.raises(ConfigError, match=r"app.yaml: .*line 2 is not valid UTF-8"):
        rc.load(tmp_path)


def test_a_python_file_in_capitals(tmp_path):
    (tmp_path / "LOUD.PY").write_text("import rolecall as rc\napp = rc.App(name='loud')\n")
    assert rc.load(tmp_path / "LOUD.PY").name == "loud"


@pytest.mark.parametrize(
    "text", ["run #2", "#2", "note: a: b", "@home", "*new*", "- a", "it's", "007", "no", "!x", "50%"]
)
def test_text_stays_as_it_was_typed(text):
    assert parameters({"label": "a"}, f"label={text}") == {"label": text}


def test_quotes_numbers_and_parameters_without_a_default():
    overrides = 'a="x #1"', "b=run #2", "c=0.5", "d=null"
    assert parameters({"a": "", "b": None, "c": None, "d": None}, *overrides) == {
        "a": "x #1",
        "b": "run #2",
        "c": 0.5,
        "d": None,
    }
    assert yaml_values(["a=run #2", "b=3"], "call") == {"a": "run #2", "b": 3}


@pytest.mark.parametrize(
    ("first", "repeat", "message"),
    [
        ("x" * 10_000, lambda before: before * 10, "characters"),
        ([0] * 10_000, lambda before: [before] * 10, "values"),
        ("x" * 10_000, lambda before: dict.fromkeys("abcdefghij", before), "characters"),
    ],
    ids=["texts", "lists", "mappings"],
)
def test_parameters_that_multiply_are_refused(first, repeat, message):
    nested = {"a0": first} | {f"a{n + 1}": repeat(f"${{a{n}}}") for n in range(9)}
    with pytest.raises(ConfigError, match=f"parameters.a.*repeat more than .* {message}"):
        parameters(nested)


def test_an_endless_chain_of_parameters_is_refused():
    with pytest.raises(ConfigError, match="more than 100 deep"):
        parameters({f"a{n}": f"${{a{n + 1}}}" for n in range(2000)} | {"a2000": 1})


def test_a_large_file_is_refused_as_yaml_and_read_as_json(tmp_path):
    file, numbers = tmp_path / "app.yaml", [1000] * (YAML_LIMIT // 5)
    file.write_text(f"name: x\nparameters: {{a: {numbers}}}\n")
    with pytest.raises(ConfigError, match=r"app.yaml: it has .* characters.*JSON"):
        rc.load(file)
    rc.save(rc.App(name="x", parameters={"a": numbers}), file)
    assert rc.load(file).parameters == json.loads(file.read_text())["parameters"] == {"a": numbers}


@pytest.mark.parametrize(
    ("part", "message"), [('"a": 1, "a": 2', "'a' appears twice"), ('"a": ' + "[" * 50 + "]" * 50, "40 deep")]
)
def test_large_json_has_the_limits_of_yaml(tmp_path, part, message):
    (tmp_path / "app.json").write_text('{"name": "x", "parameters": {"pad": "' + "x" * 300_000 + f'", {part}}}}}')
    with pytest.raises(ConfigError, match=message):
        rc.load(tmp_path / "app.json")


@pytest.mark.parametrize(
    ("text", "message"),
    [("name:\xa0x\nseed: 1\n", "Line 1 has a no-break space"), ("```yaml\nname: x\n```\n", "copied from Markdown")],
)
def test_text_that_was_pasted_is_refused_with_the_cause(tmp_path, text, message):
    (tmp_path / "app.yaml").write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match=message):
        rc.load(tmp_path)


def test_text_that_starts_like_syntax_is_saved_and_read_again(tmp_path):
    given = {"keys": {":0": 1, "?a": 2}, "items": [":80", "?"]}
    rc.save(rc.App(name="x", parameters=given), tmp_path / "app.yaml")
    assert rc.load(tmp_path).parameters == given
