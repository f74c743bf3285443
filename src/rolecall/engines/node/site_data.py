"""A node's part in fitting the preprocessing of tables, and in comparing the data of all sites."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING, Any

import anyio.to_thread
import msgspec
from msgspec.structs import replace

from rolecall.app.node_role import NodeRole
from rolecall.core.channels import service
from rolecall.core.data_layout import DataLayout
from rolecall.core.disclosure import disclose
from rolecall.core.errors import ConfigError, ElementError
from rolecall.core.ids import RoleId
from rolecall.core.randomness import is_packaged
from rolecall.core.site_policy import get_site_policy
from rolecall.engines.node.saving import list_roles

if TYPE_CHECKING:
    from rolecall.runtime.hosting.role_host import RoleInstance


class DataAgent(NodeRole):
    """The services of an agent that concern the data of its roles."""

    @service(allow="manager", concurrent=True)
    async def summarize_tables(self) -> list[bytes]:
        """Return the `TableStatistics`, as JSON, of each `SiteTable` that the roles of this node train on."""
        self._audit("statistics", application=self.application)
        elements = [each for instance in list_roles(self._node) for each in instance.hosting.elements.items()]
        return await anyio.to_thread.run_sync(_summarize, elements)

    @service(allow="manager", concurrent=True)
    async def expect_data(self, fitted: str | None, known: list[tuple[RoleId, DataLayout]]) -> None:
        """Take the run's preprocessing, and the layouts that the data of roles must fit from now on."""
        cache = self._node.cache
        cache.fitted = fitted
        cache.check_data = partial(_require_fitting, known) if known else None


def _summarize(elements: list[tuple[str, Any]]) -> list[bytes]:
    from rolecall.learn.data.site_tables import list_training_tables
    from rolecall.learn.data.table_statistics import summarize_files

    return [msgspec.json.encode(summarize_files(table, path)) for path, table in list_training_tables(elements).items()]


def describe_data(instance: RoleInstance, *, is_starting: bool = False) -> list[DataLayout]:
    """Return the layouts of the datasets that a role has loaded; as its node `is_starting`, also their `held_out`."""
    held = vars(instance.role)
    names = [name for name in instance.declared.elements if name.endswith("data") and held.get(name) is not None]
    if not names or "rolecall.learn" not in sys.modules:  # other applications need not pay for importing it
        return []
    from rolecall.learn.data.layouts import describe_element, fingerprint_held_out

    found = []
    for name in names:
        source = instance.hosting.elements.get(name)
        is_own = source is None or not is_packaged(source.make)
        layouts = describe_element(name, held[name], held.get("model"), is_own=is_own)
        if name == "test_data" and "data" not in names and not get_site_policy().is_private:
            has_one = callable(getattr(type(held[name]), "fingerprint", None))
            layouts[0] = replace(layouts[0], fingerprint=str(held[name].fingerprint()) if has_one else None)
        if name == "data" and is_starting and _may_tell_held_out(instance):
            layouts[0] = replace(layouts[0], held_out=fingerprint_held_out(held[name]))
        found += layouts
    return found


def _may_tell_held_out(instance: RoleInstance) -> bool:
    """Return whether the run and the site allow it. The first partition of a dataset stands for all."""
    policy, source = get_site_policy(), instance.hosting.elements.get("data")
    if policy.is_private or policy.requires_protection or not instance.node.cache.checks_held_out:
        return False
    return source is None or "partition" not in source.options or not source.options.get("index")


def describe_new_data(instance: RoleInstance) -> list[DataLayout]:
    """Return the layouts of a role that was dormant, unless this process has reported them for another role."""
    if "data" in instance.kept or _is_partition(instance):
        return []
    reported = instance.node.cache.layouts
    found = [layout for layout in describe_data(instance) if layout not in reported]
    reported.update(found)
    return found


def _is_partition(instance: RoleInstance) -> bool:
    """Return whether a role's data are a part of one dataset for all, as those of very many clients are."""
    source = instance.hosting.elements.get("data")
    return source is not None and hasattr(source.make, "count_copied_bytes")


def _require_fitting(known: list[tuple[RoleId, DataLayout]], instance: RoleInstance) -> None:
    """Fail the start of a role whose data differ. The conductor would notice only after the role may have trained."""
    for layout in () if _is_partition(instance) else describe_data(instance):
        from rolecall.learn.data.layouts import find_conflict

        for role, other in known:
            if conflict := find_conflict(role, other, instance.id, layout):
                raise disclose(ConfigError("data", conflict.problem, hint=conflict.hint))
            is_same = (role, other.element) == (instance.id, layout.element)
            if not is_same or other.fingerprint in (None, layout.fingerprint):
                continue
            if role.home != instance.node.name:
                problem = f"node {instance.node.name} has other data for it than the role had before"
                hint = "Copy the data there, or exclude the node with recovery.targets"
                raise disclose(ElementError(role, layout.element, problem, hint=hint))
            instance.node.log("warning", role, "it has other test_data than before, so its scores are not comparable")
