"""What the tests that cover every architecture need to know about each, one module for each family.

`MATRIX` maps a demo's name to the options with which it learns the task of `test_matrix`. `CHANGED` maps a builder's
module to a value, other than the default, for each option of its own. `FIXED` names the options that `--set` cannot
change. `NEEDS` maps a module and an option to the other options without which that one makes no difference.
`REFUSED`, which is optional, maps a module to the options that its builder refuses by name.
"""

from __future__ import annotations

from rolecall.architectures import CATALOGUE

from . import adaptive, asynchronous, federated, groups, peers, periodic, personal, servers

FAMILIES = (federated, servers, asynchronous, adaptive, peers, periodic, groups, personal)
MATRIX = {name: options for family in FAMILIES for name, options in family.MATRIX.items()}
CHANGED = {name: options for family in FAMILIES for name, options in family.CHANGED.items()}
FIXED = {CATALOGUE[name].module: family.FIXED for family in FAMILIES for name in family.MATRIX}
NEEDS = {key: options for family in FAMILIES for key, options in family.NEEDS.items()}
REFUSED = {name: options for family in FAMILIES for name, options in getattr(family, "REFUSED", {}).items()}
