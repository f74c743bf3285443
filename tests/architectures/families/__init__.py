"""What the tests that cover every architecture need to know about each, one module for each family.

`MATRIX` maps a demo's name to the options with which it learns the task of `test_matrix`. `CHANGED` maps a builder's
module to a value for each option whose declaration gives no suitable one, and `FIXED` to its options that `--set`
cannot change. `NEEDS` maps a module and an option to the other options without which that one makes no difference.
`REFUSED`, which is optional, maps a module to the options that it declares, but refuses if they are given alone.
"""

from __future__ import annotations

from . import adaptive, asynchronous, federated, groups, peers, periodic, personal, servers

FAMILIES = (federated, servers, asynchronous, adaptive, peers, periodic, groups, personal)
MATRIX = {name: options for family in FAMILIES for name, options in family.MATRIX.items()}
CHANGED = {name: options for family in FAMILIES for name, options in family.CHANGED.items()}
FIXED = {name: options for family in FAMILIES for name, options in family.FIXED.items()}
NEEDS = {key: options for family in FAMILIES for key, options in family.NEEDS.items()}
REFUSED = {name: options for family in FAMILIES for name, options in getattr(family, "REFUSED", {}).items()}
