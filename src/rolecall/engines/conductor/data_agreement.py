"""Makes all sites agree: fits one preprocessing for their tables, and compares their layouts and frozen weights."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from rolecall.core.data_layout import NEEDS_FITTED, DataLayout
from rolecall.core.errors import ConfigError, list_some
from rolecall.core.ids import RoleId
from rolecall.engines.conductor.dropouts import Dropouts
from rolecall.engines.conductor.membership import Membership
from rolecall.engines.conductor.run_state import RunState, not_deployed
from rolecall.engines.node.agent import Agent
from rolecall.engines.node.reports import WeightsBuilt
from rolecall.engines.targets import has_protection
from rolecall.runtime.hosting.sketches import OTHER_WEIGHTS, Sketch, find_differing_sketch

if TYPE_CHECKING:
    from rolecall.learn.data.preprocessing import Preprocessing
    from rolecall.learn.data.site_tables import SiteTable

_MAX_LAYOUTS: Final = 100
"""How many different layouts are kept to compare new ones with."""


class DataAgreement:
    """What the sites of a run have agreed on; `fitted` is the preprocessing as JSON, if the run has a `SiteTable`."""

    def __init__(self, run: RunState, members: Membership, dropouts: Dropouts) -> None:
        self._run, self._members, self._dropouts = run, members, dropouts
        self.fitted: str | None = None
        self._known: dict[DataLayout, tuple[RoleId, DataLayout]] = {}
        self._tested: dict[RoleId, DataLayout] = {}
        self._folders: dict[str, tuple[dict[str, int], bool]] = {}
        self._warned: set[str] = set()
        self._weights: dict[str, dict[str, tuple[RoleId, Sketch]] | None] = {}
        """For each kind of element, who first built each of its constants; None after a warning."""

    # ------------------------------------------------------------------------------------------ preprocessing

    async def fit(self, roles: Mapping[str, Mapping[RoleId, None]]) -> None:
        """Fit the preprocessing on the nodes that have these roles, unless it is known already, and send it to them."""
        sources = [source for hosting in self._run.deployed.samples() for source in hosting.elements.values()]
        if not any(hasattr(source.make, NEEDS_FITTED) for source in sources):
            return
        from rolecall.learn.data.preprocessing import Preprocessing
        from rolecall.learn.data.site_tables import find_common_table

        table, saved = find_common_table(sources)
        checkpoints = self._run.checkpoints
        if checkpoints is not None and checkpoints.resumed is not None:
            saved = checkpoints.preprocessing
            if saved is None and not table.is_fixed:
                hint = "Use the data of that run, or start again without resume"
                raise ConfigError("resume", "the checkpoint was not trained on a SiteTable", hint=hint)
        if saved is not None:
            table.require_same(Preprocessing.from_json(saved))
        self.fitted = saved or (await self._fit(table, roles)).to_json()
        if checkpoints is not None:
            checkpoints.preprocessing = self.fitted
        _, failures = await self._members.call(Agent.expect_data, self.fitted, [], nodes=list(roles))
        for node, error in (await self._dropouts.excuse(failures)).items():
            if node not in self._members.lost:
                raise not_deployed(node, error) from error

    async def _fit(self, table: SiteTable, roles: Mapping[str, Mapping[RoleId, None]]) -> Preprocessing:
        from rolecall.learn.data.table_statistics import GIVE_FIXED, combine_statistics, decode_statistics

        if table.is_fixed:
            return combine_statistics(table, [], self._warn)
        if has_protection(self._run.app, "privacy"):
            problem = "fitting it needs exact statistics of each site, which privacy= would not protect"
            raise ConfigError(table.where, problem, hint=GIVE_FIXED)
        if has_protection(self._run.app, "secure"):
            self._warn(f"{table.where}: each site's statistics are sent without the masks of secure=. {GIVE_FIXED}.")
        answers, failures = await self._members.call(Agent.summarize_tables, nodes=list(roles))
        for node, error in (await self._dropouts.excuse(failures)).items():
            may_fail = all(map(self._run.policies.tolerates_failed_setup, roles.get(node, ())))
            if node not in self._members.lost and not may_fail:
                raise not_deployed(node, error) from error
            self._warn(f"the preprocessing is fitted without {node}: {error}")
        sites = [(node, decode_statistics(node, each)) for node in sorted(answers) for each in answers[node]]
        fitted = combine_statistics(table, sites, self._warn)
        self._run.log("info", "data", f"the preprocessing is fitted on {len(sites)} sites: {fitted.inputs} inputs")
        return fitted

    async def tell(self, node: str) -> None:
        """Send what has been agreed to a node that is about to start roles while others work."""
        known = [each for each in self._known.values() if each[1].features or each[1].classes]
        if not known and self._run.checkpoints is not None and (resumed := self._run.checkpoints.resumed) is not None:
            known = [(role, _layout_of(legend)) for role, legend in resumed.legends.items() if "feature" in legend]
        if self._run.policies.any_restarts:
            known += self._tested.items()
        if known or self.fitted is not None:
            await self._members.ask(node, Agent.expect_data, self.fitted, known)

    # ------------------------------------------------------------------------------------------ layouts

    async def compare_nodes(self, found: Mapping[str, Mapping[str, Sequence[DataLayout]]]) -> None:
        """Compare the nodes that the run starts with. In a conflict, required nodes prevail, and then the majority."""
        optional = {
            node: frozenset((each.features, each.classes) for layouts in roles.values() for each in layouts)
            for node, roles in found.items()
            if self._dropouts.is_optional(node)
        }
        self.compare({role: each for node in found if node not in optional for role, each in found[node].items()})
        votes, conflicts = Counter(optional.values()), dict[str, Exception]()
        for node in sorted(optional, key=lambda node: (-votes[optional[node]], node)):
            try:
                self.compare(found[node])
            except ConfigError as error:
                conflicts[node] = error
        await self._dropouts.excuse(conflicts)

    def compare(self, found: Mapping[str, Sequence[DataLayout]]) -> None:
        """Raise `ConfigError` if the data of these roles conflict with those seen so far; warn of other differences."""
        for role in map(RoleId, sorted(found)):
            for layout in found[role]:
                if layout.unusual and not layout.element.endswith(".held_out"):
                    text = f"most values in the columns {list(layout.unusual)} do not fit the preprocessing"
                    self._warn(f"{role} ({layout.element}): {text}. Check their units, spelling and gaps.")
                if layout.fingerprint is not None:
                    self._tested[role] = layout
                self._add(role, replace(layout, unusual=(), fingerprint=None, held_out=None))
        self._compare_held_out({RoleId(role): each.held_out for role in found for each in found[role] if each.held_out})

    def _compare_held_out(self, now: Mapping[RoleId, str]) -> None:
        """Warn of roles that hold out other samples than before a resume, or than before they joined again."""
        before = {} if self._run.checkpoints is None else self._run.checkpoints.held_out
        if changed := sorted(role for role in now if before.get(role, now[role]) != now[role]):
            risk = "The model may have been trained on them, which inflates the test results"
            self._warn(f"the data of {list_some(changed)} have changed, so other samples are held out. {risk}.")
        before.update(now)

    def _add(self, role: RoleId, layout: DataLayout) -> None:
        if (key := replace(layout, element="")) in self._known:
            return
        from rolecall.learn.data.classes import require_same_classes  # runs without data need no numpy
        from rolecall.learn.data.layouts import find_conflict, list_differences

        classes = dict(layout.classes), "class" in layout.certain
        if layout.classes and not layout.features and classes not in self._folders.values():
            folders = {**self._folders, role if layout.element == "data" else f"{role} ({layout.element})": classes}
            require_same_classes(folders)
            self._folders = folders
        for other_role, other in self._known.values():
            if conflict := find_conflict(other_role, other, role, layout):
                raise ConfigError("data", conflict.problem, hint=conflict.hint)
            for kind, text in list_differences(other, layout):
                if kind not in self._warned:
                    self._warned.add(kind)
                    both = f"{other_role} ({other.element}) and {role} ({layout.element})"
                    self._warn(f"{both} {text}. Check that this is intended.")
        if len(self._known) < _MAX_LAYOUTS:
            self._known[key] = role, layout

    # ------------------------------------------------------------------------------------------ weights

    def compare_weights(self, built: WeightsBuilt) -> None:
        """Warn once if two roles have built other weights from the same class or function, with the same options."""
        hosting = self._run.deployed.find(built.role)
        source = None if hosting is None else hosting.elements.get(built.element)
        if source is None or source.identity is None:
            return
        if (key := source.identity()) not in self._weights and len(self._weights) >= _MAX_LAYOUTS:
            return
        if (first := self._weights.setdefault(key, {})) is None:
            return
        known = {name: first.setdefault(name, (built.role, each))[1] for name, each in built.sketches.items()}
        if name := find_differing_sketch(built.sketches, known):
            self._weights[key] = None
            who = f"{built.role} builds it with other values of {name!r} than {first[name][0]} did"
            self._run.warn_once(built.element, f"{who}, {OTHER_WEIGHTS}")

    def _warn(self, text: str) -> None:
        self._run.warn_once("data", text)


def _layout_of(legend: Mapping[str, Mapping[str, int]]) -> DataLayout:
    features, classes = (tuple(legend.get(kind, {}).items()) for kind in ("feature", "class"))
    certain = tuple(kind for kind in ("feature", "class") if kind not in legend.get("mapped", ()))
    return DataLayout(element="in the checkpoint", features=features, classes=classes, certain=certain)
