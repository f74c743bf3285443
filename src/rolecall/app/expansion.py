"""Expand an application: replace parameters, presets, ranges, patterns and values by what they stand for.

Parameters are replaced first, everywhere, and presets merged below the roles of their classes. Then ranges become
nodes, each node that a pattern matches gets its roles, with the values of that node, and start patterns become calls.
"""

from __future__ import annotations

import os
import secrets
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from itertools import groupby
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import UNSET

from rolecall.app import importing, structure
from rolecall.app.containers import override_containers
from rolecall.app.conversion import app_of, is_form, is_numbers, is_packed, shown, tree_of
from rolecall.app.files import merged
from rolecall.app.main_metric import monitor_main_metric, read_main_metric
from rolecall.app.name_patterns import name_template, require_unnumbered
from rolecall.app.population import LARGE, Population, RolesByName
from rolecall.app.spec import (
    App,
    Call,
    Containers,
    ElementSpec,
    KeyPath,
    Limits,
    Members,
    NodeSpec,
    Options,
    PodSettings,
    RoleSpec,
    SourceMap,
    Topology,
    with_fields,
    with_source,
)
from rolecall.app.values import (
    Substitution,
    ValueScope,
    is_referenced,
    overridden,
    plain,
    resolved,
    separate_own_parameters,
)
from rolecall.core.call_text import means_none
from rolecall.core.errors import ConfigError, nearest
from rolecall.core.exports import public_path
from rolecall.core.ids import RoleId, expand_range, is_pattern, matches, order_as_listed
from rolecall.core.notices import warn_once
from rolecall.runtime.messaging.directory import NATIVE

_Settings = TypeVar("_Settings", bound=Containers | PodSettings)

SEED_LIMIT = 2**63
LEAST_MESSAGE_BYTES = 1 << 20
"""The conductor and the agents need messages of this size themselves."""


def expand(app: App, overrides: Iterable[str] = (), *, seed: int | None = None) -> App:
    """Return the application with its ranges, patterns and parameters expanded into single nodes, roles and values.

    Relationships keep their patterns, which also match roles that join later. An application that is already expanded
    is only checked again, since its file may have been edited.

    Args:
        overrides: parameters with new values, such as `"rounds=3"`, or keys of `limits` and `containers`:
            `"limits.message_bytes=8e9"`.
        seed: replaces the application's seed; if neither is set, a random one is chosen.

    Raises:
        ConfigError: the application refers to an unknown node, role or parameter, or a value is invalid.
    """
    app, overrides = override_limits(app, (overrides,) if isinstance(overrides, str) else overrides)
    if not app.is_expanded:
        written = with_presets(_substituted(app, overrides))
        result = _Expansion(written, _seed(written, seed), _find_origin(app, written.parameters)).app()
    elif override := next(iter(overrides), None):
        problem = f"it is already expanded, so `--set {override}` has no effect"
        raise app.source.error((), problem, "Run the original application file")
    else:
        result = app if seed is None else with_fields(app, seed=_seed(app, seed))
        if app.seed not in (None, result.seed):
            problem = f"it is already expanded, so any $seed, $random and graphs keep their values of seed {app.seed}"
            warn_once(f"{app.source.name}: {problem}. For an independent run, use the original application.")
    structure.check(result)
    read_main_metric(result)
    if (size := result.limits.message_bytes) is not None and size < LEAST_MESSAGE_BYTES:
        problem = f"found {size}, expected at least {LEAST_MESSAGE_BYTES} (1 MiB)"
        raise result.source.error(("limits", "message_bytes"), problem)
    return result


def _find_origin(app: App, parameters: Options) -> App | None:
    """Return the application with its overridden parameters, or None if that expands differently.

    That is so if the user's own text mentions an overridden parameter of a builder, as in `tag="lr-${lr}"`.
    """
    origin = with_fields(app, parameters=parameters)
    if parameters == app.parameters:
        return origin
    before, after = (separate_own_parameters(tree_of(each)).get("roles") for each in (app, origin))
    return origin if before == after else None


def unfold_population(app: App) -> App:
    """Return the application that `fold_population` has folded; its nodes get their roles on demand."""
    expansion = _Expansion(app, app.seed or 0, app)
    nodes = expansion.nodes()
    return with_fields(app, nodes=nodes, roles=expansion.roles(nodes))


def override_limits(app: App, overrides: Iterable[str]) -> tuple[App, list[str]]:
    """Apply the overrides of `limits`, `containers` and `main_metric` that name no parameter; return the others too."""
    others = []
    for text in overrides:
        name, _, value = (part.strip() for part in text.partition("="))
        group, _, key = name.partition(".")
        own = app.parameters.get(group)
        if name == "main_metric" and name not in app.parameters:
            app = with_fields(app, main_metric=None if means_none(value) else value)
            continue
        if group not in ("limits", "containers") or not key or (isinstance(own, dict) and key.partition(".")[0] in own):
            others.append(text)
            continue
        if group == "containers":
            app = override_containers(app, text)
            continue
        if key not in (known := Limits.__struct_fields__):
            problem = f"there is no limit {key!r}.{nearest(key, known)}"
            raise ConfigError(f"--set {text}", problem, hint=f"The limits are: {', '.join(known)}")
        try:
            number = float(value)
        except ValueError:
            number = 0.0
        if not (1 <= number < 2**63 and number.is_integer()):
            raise ConfigError(f"--set {text}", f"found {value!r}, expected a positive integer, such as 4 or 8e9")
        app = with_fields(app, limits=msgspec.structs.replace(app.limits, **{key: int(number)}))
    return app, others


def _seed(app: App, given: int | None) -> int:
    seed = plain(app.seed if given is None else given)
    if seed is None:
        return secrets.randbelow(2**31)
    if type(seed) is not int or not 0 <= seed < SEED_LIMIT:
        raise app.source.error(("seed",), f"found {shown(seed)}, expected an integer from 0 to 2**63 - 1")
    return seed


def _substituted(app: App, overrides: Iterable[str]) -> App:
    """Return the application with its parameters overridden and replaced, and its types checked again."""
    parameters = monitor_main_metric(app, overridden(app.parameters, overrides))
    substitution = Substitution(parameters, app.source)
    tree = substitution.of(
        {**separate_own_parameters(tree_of(app)), "parameters": parameters, "presets": _presets(app)}, ()
    )
    for name in (text.partition("=")[0].strip() for text in overrides):
        if not any(is_referenced(name, [each]) or is_referenced(each, [name]) for each in substitution.used):
            warn_once(f"--set {name}: nothing refers to this parameter, so it has no effect.")
    return app_of(tree, app.source.moved(substitution.origins))


def _presets(app: App) -> dict[str, Any]:
    """Return the trees of the presets, by the names of their classes."""
    return {public_path(str(_reference(key))): tree_of(preset) for key, preset in app.presets.items()}


def with_presets(app: App) -> App:
    """Return the application with each preset merged below the roles of its class."""
    if not app.presets:
        return app
    tree, presets, used = tree_of(app), _presets(app), set()
    origins: dict[KeyPath, KeyPath] = {}
    for key, roles in tree.get("roles", {}).items():
        for name, spec in roles.items():
            class_ = public_path(str(_reference(spec["class"])))
            used.add(class_)
            if class_ not in presets:
                continue
            preset, path = presets[class_], ("roles", key, name)
            extensions = [*preset.get("extensions", ()), *spec.get("extensions", ())]
            roles[name] = {**merged({**preset, "class": spec["class"]}, spec, path), "extensions": extensions}
            for part in ("options", "elements"):
                for item in preset.get(part, {}).keys() - spec.get(part, {}).keys():
                    origins[*path, part, item] = ("presets", class_, part, item)
    for key in presets:
        location = app.source.location(("presets", key))
        if key not in used and (location is None or location.file == app.source.name):  # included files may serve many
            hint = nearest(key, used) + structure.few("classes", sorted(used))
            raise app.source.error(("presets", key), "no role is of this class", hint)
    return app_of({**tree, "presets": {}}, app.source.moved(origins))


class _Expansion:
    """One expansion of an application, whose parameters and presets are replaced already."""

    def __init__(self, app: App, seed: int, origin: App | None) -> None:
        self.origin = origin
        self.written, self.seed, self.source = app, seed, app.source
        self.origins: dict[KeyPath, KeyPath] = {}
        self.ranges: dict[str, list[str]] = {}
        self.ordinals: dict[str, dict[str, int]] = {}
        """For each key of `roles`, the nodes that it matches and their positions."""
        self.stencils: dict[tuple[str, ...], dict[str, _Stencil]] = {}
        """In a large application, the roles of the first node that some keys of `roles` match."""
        self._savers: dict[str, tuple[str | None, KeyPath]] = {}
        """For each file, the first node that saves to it, and the element there."""
        self._counted: dict[str, tuple[str, RoleSpec]] = {}
        """For each name of a role, the first key whose nodes `$ordinal` counts, and the role as it is written."""

    def app(self) -> App:
        """Return the expanded application, its source map pointing to where things were written."""
        nodes = self.nodes()
        roles = self.roles(nodes)
        directory = self.source.directory
        own = [str(importing.home_of(Path(directory, "_"))[0])] if directory else []
        expanded = with_fields(
            self.written,
            nodes=nodes,
            roles=roles,
            relationships={
                key: {name: self.target(target) for name, target in targets.items()}
                for key, targets in self.written.relationships.items()
            },
            start=self.calls(roles),
            seed=self.seed,
            containers=self.containers(),
            import_from=list(dict.fromkeys((*own, *map(self.absolute, self.written.import_from)))),
            is_expanded=True,
        )
        return with_source(expanded, self.source.moved(self.origins))

    def containers(self) -> Containers:
        """Return the containers with the whole paths of their wheels and mounts: `/from:/to:ro`."""
        written = self.written.containers
        return msgspec.structs.replace(
            self.resolve_mounts(written),
            wheels=written.wheels and self.absolute(written.wheels),
            nodes={key: self.resolve_mounts(own, "nodes", key) for key, own in written.nodes.items()},
            conductor=self.resolve_mounts(written.conductor, "conductor"),
        )

    def resolve_mounts(self, written: _Settings, *path: str) -> _Settings:
        """Return the settings at a path below `containers` with their mounts written in full."""
        mounts = []
        for index, mount in enumerate(written.mounts or ()):
            *paths, mode = mount.split(":") if mount.endswith((":ro", ":rw")) else [*mount.split(":"), "ro"]
            source = os.path.abspath(Path(self.source.directory or ".", paths[0]))  # links stay: their names are meant
            target = paths[1] if len(paths) == 2 else source
            if len(paths) > 2 or not target.startswith("/"):
                hint = "Write /data, /data:/there or /data:/there:rw"
                raise self.source.error(("containers", *path, "mounts", index), f"found {shown(mount)}", hint)
            mounts.append(f"{source}:{target}:{mode}")
        return msgspec.structs.replace(written, mounts=mounts) if mounts else written

    # ------------------------------------------------------------------------------------------------------------ nodes

    def nodes(self) -> dict[str, NodeSpec]:
        """Return a node for each name of each range, in the order of the file."""
        found: dict[str, NodeSpec] = {}
        for key, node in self.written.nodes.items():
            names = self.ranges[key] = self.names(key)
            own: dict[str, Any] = dict.fromkeys(names)
            if len(own) < len(names) or not own.keys().isdisjoint(found):
                twice = [name for name, count in Counter(names).items() if count > 1 or name in found]
                other = next(other for other, made in self.ranges.items() if twice[0] in made)
                raise self.source.error(("nodes", key), f"the node {twice[0]!r} is also defined by {other!r}")
            is_uniform = len(names) > LARGE and "$" not in repr(node)
            for ordinal, name in enumerate(names[:1] if is_uniform else names):
                found[name] = self.node(node, ValueScope(ordinal, len(names), name, name, self.seed), ("nodes", key))
                self.origins["nodes", name] = ("nodes", key)
            if is_uniform:
                found |= dict.fromkeys(own, found[names[0]])
        for key in self.ranges:
            if "*" in key:
                found[name_template(key)] = self.make_template(key, found)
        return found

    def make_template(self, pattern: str, nodes: dict[str, NodeSpec]) -> NodeSpec:
        """Return the node that stands for all that a pattern will admit."""
        name, path = name_template(pattern), ("nodes", pattern)
        if nodes[name].address is not None:
            raise self.source.error((*path, "address"), "the nodes of a pattern join by themselves", "Remove it")
        if len(nodes) > LARGE:
            problem = f"an application with a pattern names at most {LARGE:,} nodes"
            raise self.source.error(path, problem, "Write a range instead, such as client[1-10]")
        for key in self.written.roles:
            if name in self.matched(key, nodes):
                require_unnumbered(self.written, key, pattern)
        for key, targets in self.written.relationships.items():
            for word, target in targets.items():
                if isinstance(target, Topology) and "[" not in target.of and matches(target.of.split("/")[0], name):
                    problem = f"a graph needs all its members, and those of {pattern!r} are known only when they join"
                    raise self.source.error(("relationships", key, word), problem, "List their names")
        return msgspec.structs.replace(nodes[name], pattern=pattern)

    def names(self, key: str) -> list[str]:
        """Return the nodes that a key makes."""
        if "?" in key:
            problem = "nodes are named one by one or by a range, a list or a pattern with *"
            raise self.source.error(("nodes", key), problem, "Write client[1-10], {north,south} or site-*")
        try:
            names = [name_template(key)] if "*" in key else expand_range(key)
            RoleId.of(max(names, key=len), NATIVE)  # the others differ from it only in digits
        except ValueError as error:
            raise self.source.error(("nodes", key), str(error)) from None
        return names

    def node(self, node: NodeSpec, scope: ValueScope, path: KeyPath) -> NodeSpec:
        """Return a node with its properties resolved."""
        found: dict[str, Any] = {}
        for name in NodeSpec.__struct_fields__:
            found[name] = resolved(getattr(node, name), scope, (*path, name), self.source, ("nodes", name))
            if not isinstance(found[name], str | None):
                raise self.source.error((*path, name), f"found {shown(found[name])}, expected text")
        return NodeSpec(**found)

    # ------------------------------------------------------------------------------------------------------------ roles

    def roles(self, nodes: dict[str, NodeSpec]) -> Mapping[str, Mapping[str, RoleSpec]]:
        """Return the roles of each node that has some, in the order of the nodes."""
        keys: dict[str, tuple[str, ...]] = dict.fromkeys(nodes, ())
        for key, specs in self.written.roles.items():
            matched = self.matched(key, nodes)
            self.ordinals[key] = dict(zip(matched, range(len(matched)), strict=True))
            for before, alike in groupby(matched if specs else (), keys.__getitem__):
                keys |= dict.fromkeys(alike, (*before, key))
        if () in keys.values():
            keys = {node: found for node, found in keys.items() if found}
        if len(nodes) <= LARGE:
            return {node: self.roles_of(node, keys) for node in keys}
        varying = {key for key, specs in self.written.roles.items() if _varies(tree_of(specs))}
        first: dict[tuple[str, ...], str] = {}
        samples: dict[str, str] = {}
        for of, alike in groupby(keys, keys.__getitem__):
            run = list(alike)
            samples |= (
                dict.fromkeys(run, first.setdefault(of, run[0]))
                if varying.isdisjoint(of)
                else zip(run, run, strict=True)
            )
        template = None if _has_form(tree_of(self.written.roles)) else self.written
        population = Population(samples, lambda node: self.roles_of(node, keys), self.origin, template)
        for node in population.groups:
            _ = population[node]  # raises what is wrong with any of them
        return population

    def roles_of(self, node: str, keys: Mapping[str, tuple[str, ...]]) -> dict[str, RoleSpec]:
        """Return the roles of one node; `keys` has the keys of `roles` that match each node."""
        if (stencils := self.stencils.get(keys[node])) is not None:
            return {name: stencil.fill(node, f"{node}/{name}", self.seed) for name, stencil in stencils.items()}
        given: dict[str, list[str]] = {}
        for key in keys[node]:
            for name in self.written.roles[key]:
                given.setdefault(name, []).append(key)
        found: dict[str, RoleSpec] = {}
        stencils = {}
        for name, places in given.items():
            key, counted = self.place(node, name, places)
            path, written, ordinals = ("roles", key, name), self.written.roles[key][name], self.ordinals[counted]
            scope = ValueScope(ordinals[node], len(ordinals), node, f"{node}/{name}", self.seed)
            found[name] = self.role(written, scope, path)
            self.origins["roles", node, name] = path
            if not ordinals[node]:
                self.warn_of_repeated_parts(name, counted, written, path)
            if len(keys) > LARGE and _Stencil.fits(written):
                stencils[name] = _Stencil(written, found[name], path, ordinals, self.source)
        if len(stencils) == len(found):
            self.stencils[keys[node]] = stencils
        return found

    def warn_of_repeated_parts(self, name: str, key: str, spec: RoleSpec, path: KeyPath) -> None:
        """Warn if two keys make a role's data in the same way from `$ordinal`, which each counts by itself."""
        other, first = self._counted.setdefault(name, (key, spec))
        own, theirs = spec.elements.get("data"), first.elements.get("data")
        if other == key or not (own and theirs) or (text := repr(own)) != repr(theirs):
            return
        objects = [name for name, value in own.options.items() if not isinstance(value, str | int | float | None)]
        is_same = all(own.options[name] is theirs.options[name] for name in objects)
        if is_same and "$ordinal" in text and "$node" not in text and "$role" not in text:
            problem = f"{other} and {key} each count $ordinal from 0, so their nodes get the same data"
            cure = "Write one key for all, and vary options with $cycle"
            warn_once(f"{self.source.where((*path, 'elements', 'data'))}: {problem}. {cure}.")

    def matched(self, key: str, nodes: dict[str, NodeSpec]) -> list[str]:
        """Return the nodes that a key of `roles` stands for, in order; a range or list must have all of its nodes."""
        found = structure.matching(key, nodes, "node", self.source, ("roles", key))
        is_complete = "*" in key or "?" in key or key in self.ranges
        missing = [] if is_complete else [name for name in expand_range(key) if name not in nodes]
        if missing:
            hint = structure.few("nodes", list(nodes))
            raise self.source.error(("roles", key), f"there is no node {missing[0]!r}", hint)
        return order_as_listed(key, found)

    def place(self, node: str, name: str, places: list[str]) -> tuple[str, str]:
        """Return the key that a role is written under, and the one whose nodes `$ordinal` counts; check its name.

        The name of the node is stronger than a pattern, whose role it replaces: `$ordinal` and `$count` stay those of
        the pattern, so that the role gets the same part of the data.
        """
        path = ("roles", places[-1], name)
        try:
            RoleId.of(node, name)
        except ValueError as error:
            raise self.source.error(path, str(error)) from None
        if name == NATIVE:
            raise self.source.error(path, f"the name {name!r} is reserved on every node", "Choose another name")
        patterns = [key for key in places if is_pattern(key)]
        if len(patterns) > 1:
            before, path = (("roles", key, name) for key in patterns[:2])
            problem = f"the role {name!r} on the node {node!r} is already defined in {self.source.where(before)}"
            raise self.source.error(path, problem, "Give one of them another name")
        own = next((key for key in places if not is_pattern(key)), places[0])
        return own, (patterns or places)[0]

    def role(self, spec: RoleSpec, scope: ValueScope, path: KeyPath) -> RoleSpec:
        """Return a role with its values resolved."""
        return RoleSpec(
            _reference(spec.class_),
            options=resolved(spec.options, scope, (*path, "options"), self.source, ("options",)),
            elements={
                slot: self.element(e, scope, slot, (*path, "elements", slot)) for slot, e in spec.elements.items()
            },
            extensions=list(dict.fromkeys(map(_reference, spec.extensions))),
            on_failure=spec.on_failure,
        )

    def element(self, spec: ElementSpec, scope: ValueScope, slot: str, path: KeyPath) -> ElementSpec:
        """Return an element with its values resolved; raise unless exactly one key says what it is made of."""
        given = {
            "class": spec.class_ is not None,
            "factory": spec.factory is not None,
            "value": spec.value is not UNSET,
        }
        sources = [key for key, is_given in given.items() if is_given]
        if not sources:
            hint = "Write `class: module:ClassName` or `factory: module:name`"
            raise self.source.error(path, "this element has no class, factory or value", hint)
        if len(sources) > 1:
            raise self.source.error(path, f"found {' and '.join(sources)}, expected exactly one of them")
        if sources == ["value"] and spec.options:
            raise self.source.error((*path, "options"), "a value takes no options", "Use class or factory")
        files = {
            key: str(resolved(file, scope, (*path, key), self.source))
            for key in ("save", "restore")
            if (file := getattr(spec, key)) is not None
        }
        saver = scope.node, (slot,) if spec.share == "node" else path
        if "save" in files and (first := self._savers.setdefault(files["save"], saver)) != saver:
            problem = "nodes that share a file system overwrite each other's file. Put $node into its name"
            if first[0] == scope.node:
                problem = "two elements overwrite each other's file. Give each its own"
            warn_once(f"{self.source.where((*path, 'save'))}: {problem}.")
        return msgspec.structs.replace(
            spec,
            class_=_reference(spec.class_),
            factory=_reference(spec.factory),
            initialize=_reference(spec.initialize),
            options=resolved(spec.options, scope, (*path, "options"), self.source, ("elements", slot, "options")),
            **files,
        )

    # -------------------------------------------------------------------------------------------- relationships, calls

    def target(self, target: Members) -> Members:
        """Return a relationship that means the same from any directory: files of topologies get their whole path."""
        if isinstance(target, Topology) and target.topology.startswith("file(") and target.topology.endswith(")"):
            return msgspec.structs.replace(target, topology=f"file({self.absolute(target.topology[5:-1].strip())})")
        return target

    def absolute(self, path: str) -> str:
        """Return a path that leads on from the directory of the application's file."""
        return str(Path(self.source.directory or ".", path).resolve())

    def calls(self, roles: Mapping[str, Mapping[str, RoleSpec]]) -> list[str | Call] | None:
        """Return the start calls, one for each role that a pattern stands for."""
        start = self.written.start
        if start is None:
            return None
        ids = RolesByName(with_fields(self.written, roles=roles))
        found: list[str | Call] = []
        for index, item in enumerate(start if isinstance(start, list) else [start]):
            path: KeyPath = ("start", index) if isinstance(start, list) else ("start",)
            for call in self.call(Call(item) if isinstance(item, str) else item, ids, path):
                self.origins["start", len(found)] = path
                found.append(call)
        return found

    def call(self, call: Call, ids: Collection[str], path: KeyPath) -> list[str | Call]:
        """Return the calls that one item of `start` stands for."""
        structure.check_call(call, self.source, path)
        matched = [call.role]
        if is_pattern(call.role):
            matched = order_as_listed(call.role, structure.matching(call.role, ids, "role", self.source, path))
        found: list[str | Call] = []
        for ordinal, role in enumerate(matched):
            scope = ValueScope(ordinal, len(matched), role.partition("/")[0], role, self.seed)
            arguments = resolved(call.with_, scope, (*path, "with"), self.source, ("with",))
            name = f"{role}.{call.channel}"
            found.append(Call(name, arguments) if arguments else name)
        return found


class _Stencil:
    """Makes the role of one node from that of another, and resolves only the options that depend on the node."""

    def __init__(
        self, written: RoleSpec, first: RoleSpec, path: KeyPath, ordinals: Mapping[str, int], source: SourceMap
    ) -> None:
        self._first, self._path, self._ordinals, self._source = first, path, ordinals, source
        self._options = _select_scoped(written.options)
        scoped = {slot: _select_scoped(element.options) for slot, element in written.elements.items()}
        self._elements = {slot: options for slot, options in scoped.items() if options}

    @staticmethod
    def fits(written: RoleSpec) -> bool:
        """Return whether nothing else depends on the node than single options."""
        elements = written.elements.values()
        has_files = any(element.save or element.restore for element in elements)
        return not has_files and not any(is_form(each.options) for each in (written, *elements))

    def fill(self, node: str, role: str, seed: int) -> RoleSpec:
        """Return the role for a node."""
        scope, source = ValueScope(self._ordinals[node], len(self._ordinals), node, role, seed), self._source

        def resolve(first: Mapping[str, Any], scoped: dict[str, Any], *key: str) -> dict[str, Any]:
            path = (*self._path, *key)
            own = {name: resolved(value, scope, (*path, name), source, (*key, name)) for name, value in scoped.items()}
            return {**first, **own}

        first, elements = self._first, dict(self._first.elements)
        for slot, scoped in self._elements.items():
            options = resolve(elements[slot].options, scoped, "elements", slot, "options")
            elements[slot] = msgspec.structs.replace(elements[slot], options=options)
        own = resolve(first.options, self._options, "options") if self._options else first.options
        return msgspec.structs.replace(first, options=own, elements=elements)


def _select_scoped(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options whose values may depend on the node."""
    return {name: value for name, value in options.items() if _is_scoped(value)}


def _is_scoped(value: Any) -> bool:
    if isinstance(value, dict):
        return not is_packed(value) and (_has_form(value) or any(map(_is_scoped, value.values())))
    if type(value) in (list, tuple):
        return not is_numbers(value) and any(map(_is_scoped, value))
    return isinstance(value, str) and "$" in value


def _varies(value: Any) -> bool:
    """Return whether a part of a role has values that differ from node to node and must each be checked."""
    if isinstance(value, list):
        return not is_numbers(value) and any(map(_varies, value))
    if not isinstance(value, dict):
        return False
    if isinstance(cycle := value.get("$cycle"), list):  # datasets of clients, and other objects, pass as they are
        is_plain = (item is None or isinstance(item, str | int | float | list | tuple | dict) for item in cycle)
        return any(is_plain) or any(hasattr(item, "for_run") for item in cycle)
    return not value.keys().isdisjoint(("$cycle", "$random", "$range")) or any(map(_varies, value.values()))


def _has_form(value: Any) -> bool:
    """Return whether roles have a value that is drawn or dealt for each node."""
    if isinstance(value, dict) and not is_packed(value):
        return not value.keys().isdisjoint(("$cycle", "$random", "$range")) or any(map(_has_form, value.values()))
    return isinstance(value, list) and not is_numbers(value) and any(map(_has_form, value))


def _reference(value: Any) -> Any:
    """Return the name of a class or callable where it has one, so that the file says the same."""
    return value if value is None or isinstance(value, str) else importing.reference(value) or value
