"""Deprecated names of earlier releases, kept apart from the code that they refer to.

`table` lists them. `importer` serves old module paths, and adds the aliases of a module when that is imported.
`members` has the kinds of aliases within a class or function. The other modules hold what is more than a new name, and
are imported only when a program uses it.
"""

from __future__ import annotations
