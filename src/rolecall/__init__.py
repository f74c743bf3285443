"""rolecall: write a distributed machine learning architecture as a few small roles.

`import rolecall as rc` gives everything that roles, applications and scripts use daily. Errors are in `rc.errors`,
types for annotations in `rc.types`, and the rarer parts of an application in `rc.config`. Packages such as torch,
scikit-learn and matplotlib are imported at their first use.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from rolecall import errors
from rolecall.compat.importer import install as _install_deprecated_names
from rolecall.core.channels import Inbox, service, stream, task
from rolecall.core.context import Batches, Flops, caller, deadline, progress
from rolecall.core.elements import Fresh, Lazy, element, factory
from rolecall.core.endpoints import Replies
from rolecall.core.errors import Refused
from rolecall.core.groups import Group
from rolecall.core.ids import RoleId
from rolecall.core.options import option
from rolecall.core.relationships import many, one
from rolecall.core.role import Extension, Role, State
from rolecall.core.topics import Topic, attribute, on

if TYPE_CHECKING:
    from rolecall import config, types
    from rolecall.app.changing import replace, with_policy
    from rolecall.app.expansion import expand
    from rolecall.app.files import load, save
    from rolecall.app.node_role import NodeRole
    from rolecall.app.spec import App, Call, ElementSpec, NodeSpec, RoleSpec, Topology
    from rolecall.app.validation import validate
    from rolecall.comparing.api import compare
    from rolecall.core.tensors import Tensors
    from rolecall.engines.run import History, run, run_sync
    from rolecall.sim.loop.loop import simulate
    from rolecall.testing.harness import simulation

__version__ = "0.4.0"

# Imported at first use, so that `import rolecall` stays quick: a role's module needs none of them.
_LAZY = {
    "rolecall.app.changing": ("replace", "with_policy"),
    "rolecall.app.node_role": ("NodeRole",),
    "rolecall.app.spec": ("App", "Call", "ElementSpec", "NodeSpec", "RoleSpec", "Topology"),
    "rolecall.core.tensors": ("Tensors",),
    "rolecall.app.expansion": ("expand",),
    "rolecall.app.files": ("load", "save"),
    "rolecall.app.validation": ("validate",),
    "rolecall.comparing.api": ("compare",),
    "rolecall.engines.run": ("History", "run", "run_sync"),
    "rolecall.sim.loop.loop": ("simulate",),
    "rolecall.testing.harness": ("simulation",),
}
_MODULE_OF = {name: module for module, names in _LAZY.items() for name in names}


def __getattr__(name: str) -> Any:
    if name in ("config", "types"):
        return importlib.import_module(f"rolecall.{name}")
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'rolecall' has no attribute {name!r}; see also rc.errors, rc.types and rc.config")
    value = globals()[name] = getattr(importlib.import_module(_MODULE_OF[name]), name)
    return value


__all__ = (
    "App", "Batches", "Call", "ElementSpec", "Extension", "Flops", "Fresh", "Group", "History", "Inbox", "Lazy",
    "NodeRole", "NodeSpec", "Refused", "Replies", "Role", "RoleId", "RoleSpec", "State", "Tensors", "Topic", "Topology",
    "attribute", "caller", "compare", "config", "deadline", "element", "errors", "expand", "factory", "load", "many",
    "on", "one", "option", "progress", "replace", "run", "run_sync", "save", "service", "simulate", "simulation",
    "stream", "task", "types", "validate", "with_policy",
)  # fmt: skip

_install_deprecated_names()
