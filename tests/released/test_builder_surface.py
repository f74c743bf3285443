"""Builders and roles keep what `builder_surface.py` recorded. They may gain keywords, parameters and roles."""

from __future__ import annotations

import pytest

from rolecall.app import importing

from .builder_results import read
from .builder_surface import build, describe, describe_constructor, get_parameters, list_roles

KEYWORDS = read("keywords")
BUILDERS = [name for name in KEYWORDS if "(" not in name]

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")


def select_parameters(app, names):
    found = get_parameters(app)
    return {name: found[name] for name in names if name in found}


@pytest.mark.parametrize("module", BUILDERS)
def test_parameters_and_role_names(module):
    app, expected = build(module), KEYWORDS[module]
    assert app.name == expected["name"]
    assert select_parameters(app, expected["parameters"]) == expected["parameters"]
    assert set(expected["roles"].split()) <= set(list_roles(app))


def check_keyword(module, name, entry, plain):
    if "default" in entry and describe(build(module, **{name: entry["default"]})) != plain:
        yield f"{name}={entry['default']!r} is no longer the default"
    if "other" in entry:
        app = build(module, **{name: entry["other"]})
        if (found := select_parameters(app, entry["sets"])) != entry["sets"]:
            yield f"{name}={entry['other']!r} sets the parameters {found}, not {entry['sets']}"
        if entry["has_effect"] and describe(app) == plain:
            yield f"{name}={entry['other']!r} has no effect"


@pytest.mark.sample(6)
@pytest.mark.parametrize("module", BUILDERS)
def test_keywords_and_defaults(module):
    plain, problems = describe(build(module)), []
    for key, entry in KEYWORDS.items():
        if key.startswith(f"{module}("):
            try:
                problems += check_keyword(module, key[len(module) + 1 : -2], entry, plain)
            except Exception as error:
                problems.append(f"{key} with {entry}: {error!r}")
    assert not problems, "\n".join(problems)


def is_compatible(found, expected):
    """Return whether every call of the recorded constructor means the same. A required parameter may gain a default."""
    required = {text for text in expected if "=" not in text}
    found = [name if (name := text.partition("=")[0]) in required else text for text in found]
    positional = expected[: expected.index("*")] if "*" in expected else expected
    has_new_required = any("=" not in text for text in set(found) - {*expected, "*"})
    return found[: len(positional)] == positional and set(expected) - {"*"} <= set(found) and not has_new_required


def test_constructors():
    problems = []
    for path, expected in read("constructors").items():
        if not is_compatible(found := describe_constructor(importing.load(path, path)), expected):
            problems.append(f"{path}({', '.join(found)}) was ({', '.join(expected)})")
    assert not problems, "\n".join(problems)


def test_the_import_paths_of_stored_applications_resolve():
    problems = []
    for path in read("paths"):
        try:
            importing.find(path)
        except importing.NotFound as error:
            problems.append(f"{path}: {error}")
    assert not problems, "\n".join(problems)
