"""The fingerprints of a role's datasets, by which the conductor checks that a reassigned role has the same data."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import anyio.to_thread

from rolecall.runtime.hosting.contents import find_parts, kind_of

if TYPE_CHECKING:
    from rolecall.runtime.hosting.role_host import RoleInstance


async def fingerprint_datasets(instance: RoleInstance) -> dict[str, str | None]:
    """Return the fingerprint of each dataset in a role's elements, by path; None for test data that has none."""
    values: dict[str, Any] = {}
    for name, declared in instance.declared.elements.items():
        if (value := vars(instance.role).get(name)) is not None:
            values[name] = value.value if declared.load == "lazy" and value.loaded else value
    parts = {path: part for name, value in values.items() for path, part in find_parts(name, value).items()}
    datasets = {path: part for path, part in parts.items() if kind_of(part) == "fingerprint"}
    for path, first in list(datasets.items()):
        others = getattr(first, "test_sets", {}).items()
        datasets |= {f"{path}[{name!r}]": each for name, each in others if kind_of(each) == "fingerprint"}
    unknown = (name for name, value in values.items() if name.endswith("_data") and kind_of(value) is None)
    found: dict[str, str | None] = dict.fromkeys(unknown)
    if datasets:
        found |= await anyio.to_thread.run_sync(lambda: {p: str(each.fingerprint()) for p, each in datasets.items()})
    return found
