"""Fill the elements of a role: built off the event loop, checked, saved, restored, shared on a node."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Collection, Coroutine, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache, partial, update_wrapper
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np

from rolecall.core.annotations import signature_of
from rolecall.core.context import Computation
from rolecall.core.data_layout import NEEDS_FITTED
from rolecall.core.elements import ElementDeclaration, check_element
from rolecall.core.error_summary import guard_reader
from rolecall.core.errors import ElementError, RolecallError, nearest, summary_of
from rolecall.core.notices import warn_once
from rolecall.core.on_use import OnUse
from rolecall.core.randomness import PrivateRandom, building_element, is_packaged, seed_for
from rolecall.runtime.hosting.baselines import Baseline
from rolecall.runtime.hosting.contents import SCALARS, is_dataset, is_plain_object, is_private, kind_of
from rolecall.runtime.hosting.element_files import require_savable, restore_element, save_element
from rolecall.runtime.hosting.lifecycle import RoleLifecycle
from rolecall.runtime.hosting.run_cache import RunCache
from rolecall.runtime.hosting.sketches import MIN_REPORTED, OTHER_WEIGHTS, Sketch, find_differing_sketch, sketch_arrays
from rolecall.runtime.hosting.snapshot import ElementContents, RoleElements
from rolecall.runtime.hosting.weights import record_weights
from rolecall.runtime.messaging.failures import contained

# ------------------------------------------------------------------------------------------------------------ elements

Spawn: TypeAlias = Callable[[Callable[[], Coroutine[Any, Any, None]], str], None]

_COPIES: Final = "count_copied_bytes"  # see `copies_only`
_INSTANT_BYTES: Final = 1 << 18


class ElementSource(msgspec.Struct, frozen=True, kw_only=True):
    """Where an element comes from: `make(**options)`, then `initialize(value)`.

    `shared` is a key under which all roles of a node get the same object; None for an object of its own.
    `save` and `restore` are files the element's content is written to when the role ends and read from when
    it starts. `identity` returns a text that is equal for equal specifications, whose elements may share memory.
    """

    make: Callable[..., Any]
    options: Mapping[str, Any] = {}
    initialize: Callable[[Any], Any] | None = None
    shared: str | None = None
    save: str | None = None
    restore: str | None = None
    identity: Callable[[], str] | None = None


class ElementOwner(RoleLifecycle):
    """A role with elements."""

    __slots__ = ("baselines_", "kept", "prepared_", "rebuildable_")

    kept: Collection[str]
    """The elements that the role still has from before its node was closed."""
    rebuildable = OnUse(dict[str, tuple[Any, ...]])
    """For the elements that are cheap to build again: `list_attributes` of each when it was built."""
    baselines = OnUse(dict[str, Baseline])
    """What its own elements were when they were built and set up."""
    prepared = OnUse(list[tuple[list[str], ElementContents]])
    """For rollbacks: the elements that `setup()` has changed, with a copy of their contents after it."""


class EncodedOption(msgspec.Struct, frozen=True):
    """An option of an element that came from another process; it is decoded only if the element is built."""

    table: list[Any]
    decode: Callable[[], Any]


def built(source: ElementSource, seed: int, fitted: str | None = None) -> Any:
    """Return a new element outside any role, with the seed that roles get; what it restores from is left alone."""
    options = {
        name: given.decode() if isinstance(given, EncodedOption) else given for name, given in source.options.items()
    }
    if "seed" not in options and _takes_seed(source.make):
        options["seed"] = seed
    if fitted is not None and hasattr(source.make, NEEDS_FITTED):
        options["fitted"] = fitted
    with _drawing(source, seed):
        value = source.make(**options)
        initialized = None if source.initialize is None else source.initialize(value)
    return value if initialized is None else initialized


def _drawing(source: ElementSource, seed: int) -> AbstractContextManager[None]:
    """Have functions of the user's draw from a generator of their own; those of rolecall do so by themselves."""
    functions = [function for function in (source.make, source.initialize) if function is not None]
    if all(map(is_packaged, functions)):
        return building_element(seed, nullcontext())
    for function in functions:
        code = getattr(function, "__code__", None) or getattr(getattr(function, "__init__", None), "__code__", None)
        if code is not None and "torch" in code.co_names and find_spec("torch") is not None:
            import_module("torch")  # the function is about to, and would find a generator without a seed
    return building_element(seed, PrivateRandom(seed).drawing(once=True))


async def load_elements(instance: ElementOwner, sources: Mapping[str, ElementSource], has_moved: bool = False) -> None:
    """Fill every element the class declares; the eager ones now, the others as what loads them.

    A role that `has_moved` brings the contents of its own eager elements, and needs no file to restore them from.

    Raises:
        ElementError: one is missing, of the wrong type, or failed to load; or the configuration fills one
            that is not declared.
    """
    declared = instance.declared.elements
    for name in sources:
        if name not in declared:
            raise ElementError(instance.id, name, f"the role declares no such element.{nearest(name, declared)}")
    for name, declaration in declared.items():
        if name in instance.kept:
            continue
        if declaration.load == "eager" and name not in sources and declaration.optional and not declaration.default:
            setattr(instance.role, name, None)
            continue
        source = sources.get(name) or _default(instance, declaration)
        skips_file = has_moved and declaration.load == "eager" and source.shared is None
        setattr(instance.role, name, await _filled(instance, declaration, source, skips_file))
    if (check := instance.node.cache.check_data) is not None:
        check(instance)


def loads_at_once(instance: ElementOwner, sources: Mapping[str, ElementSource]) -> bool:
    """Return whether `load_elements` will run no code of the user's, and take too little time to need a thread."""
    for name, declared in instance.declared.elements.items():
        if name in instance.kept:
            continue
        if name not in sources:
            if declared.default or not declared.optional:
                return False
        elif (size := _count_copied_bytes(name, sources[name], instance.node.cache)) is None or size > _INSTANT_BYTES:
            return False
    return True


def _count_copied_bytes(name: str, source: ElementSource, cache: RunCache) -> int | None:
    """Return the size of an element that is a copy of memory, 0 for a replica of a packaged one, and else None."""
    if source.save or source.restore:
        return None
    if (name, id(source.make)) not in cache.built:
        template = None if source.identity is None else cache.find_template(name, source.identity)
        return 0 if template is not None and is_packaged(type(template)) else None
    if source.initialize is not None and not (is_packaged(source.initialize) and hasattr(source.initialize, _COPIES)):
        return None
    options = {
        key: cache.find_decoded(value.table) if type(value) is EncodedOption else value
        for key, value in source.options.items()
    }
    size: int | None = getattr(source.make, _COPIES)(**options)
    return size


def list_attributes(value: Any) -> tuple[Any, ...]:
    """Return an object and the values of its attributes, by which a later change of one is noticed.

    Those of a data set include what is nested in it, such as `held_out`, and whether its arrays are still read-only.
    What is nested in a replica is shared with its template, and so outlives it.
    """
    found = [value, *_read_attributes(value)]
    if is_dataset(value):
        seen = {id(value)}
        for each in found:  # which grows meanwhile
            if isinstance(each, np.ndarray):
                found.append(each.flags.writeable)
            elif type(each) is dict:
                found.append(bool(each))  # a legend is empty, or shared with the whole data set
            elif not isinstance(each, SCALARS) and id(each) not in seen and is_dataset(each):
                seen.add(id(each))
                found += _read_attributes(each)
    return tuple(found)


def _read_attributes(value: Any) -> list[Any]:
    names = getattr(type(value), "__slots__", ())
    return [*getattr(value, "__dict__", {}).values(), *(getattr(value, n, None) for n in names if n != "__weakref__")]


def loaded_elements(instance: ElementOwner, sources: Mapping[str, ElementSource]) -> RoleElements:
    """Return the elements that a role has loaded."""
    values, held = {}, vars(instance.role)
    for name, declared in instance.declared.elements.items():
        if declared.load == "fresh" or name not in held:
            continue
        if not isinstance(held[name], _Lazy):
            values[name] = held[name]
        elif held[name].loaded:
            values[name] = held[name].value
    shared = {name for name, source in sources.items() if source.shared is not None}
    return RoleElements(instance.id, type(instance.role), values, instance.baselines, shared)


async def restore_elements(
    instance: ElementOwner, sources: Mapping[str, ElementSource], contents: ElementContents, admitted: Mapping[str, Any]
) -> None:
    """Give the newly built elements of a role the contents in a snapshot; raise `DataError` if they do not fit.

    `admitted` are classes and functions, by name, that the node accepts in addition to those of every snapshot.
    """
    for name in contents.elements:
        if isinstance(held := vars(instance.role).get(name), _Lazy):
            await held()
    for name, problem in contents.omitted.items():
        instance.node.log("warning", instance.id, f"the element {name!r} was not saved, and is reset: {problem}")
    elements = loaded_elements(instance, sources)
    for name in sorted(set(contents.elements).difference(elements.values)):
        instance.node.log("warning", instance.id, f"the saved element {name!r} is ignored: the role has none")
    _replace_elements(instance, await instance.node.computing.load(instance.id, elements.restore, (contents, admitted)))
    for conflict in elements.conflicts:
        instance.node.log("warning", instance.id, f"the element {conflict}")


async def reset_elements(instance: ElementOwner, sources: Mapping[str, ElementSource]) -> None:
    """Give the elements of a working role the contents that they had after `setup()`.

    The contents are loaded into the role's own objects where possible, since its attributes may refer to those.
    """
    live, load = loaded_elements(instance, sources), partial(instance.node.computing.load, instance.id)
    prepared = {name for names, _ in instance.prepared for name in names}
    names = [
        name
        for name in live.list_changed()
        if name not in prepared
        and kind_of(live.values[name]) not in (None, "fingerprint")
        and not is_private(name, live.values[name])
    ]
    values, baselines = dict(live.values), dict(live.baselines)
    for name in names:
        declared = instance.declared.elements[name]
        builder = _Builder(instance, declared, sources.get(name) or _default(instance, declared), skips_file=False)
        values[name], baselines[name] = await builder.build_tracked()
        baselines[name].set_anchors(values[name])
    rebuilt = RoleElements(live.role, live.role_class, values, baselines, live.values.keys() - live.own)
    fitting = [name for name in names if rebuilt.parts[name].keys() <= live.parts[name].keys()]
    if fitting != names:
        instance.baselines.update(baselines)
        _replace_elements(instance, {name: values[name] for name in names})
    elif names:
        _replace_elements(instance, await load(live.copy_from, (rebuilt, names)))
    for _, contents in instance.prepared:
        await restore_elements(instance, sources, contents, {})


def _replace_elements(instance: ElementOwner, replaced: Mapping[str, Any]) -> None:
    for name, value in replaced.items():
        if isinstance(held := getattr(instance.role, name), _Lazy):
            held.replace(value)
        else:
            setattr(instance.role, name, value)


async def save_elements(instance: ElementOwner, sources: Mapping[str, ElementSource]) -> None:
    """Write the elements that are configured with `save:`; the run fails at its end if one cannot be written."""
    paths = {name: source.save for name, source in sources.items() if source.save is not None}
    if not paths:
        return
    elements = loaded_elements(instance, sources)

    def write(path: str, name: str, _value: object) -> None:
        save_element(path, elements, name, instance.node.options.files)

    for name, path in paths.items():
        if name not in elements.values:  # a lazy element that was never used is unchanged
            continue
        try:
            save = contained(write, f"{instance.id}: saving {name}")
            # A simulated disk is charged for the last argument.
            await instance.node.computing.save(instance.id, save, (path, name, elements.values[name]))
        except Exception as error:
            instance.node.dead_letter("element", instance.id, name, error)


def report_unsaved(instance: ElementOwner, sources: Mapping[str, ElementSource], cause: Exception) -> None:
    """Report the elements with `save:` as failed saves; a failed `teardown()` may have left them unfinished."""
    error = RolecallError(f"it was not written, because `teardown()` failed: {summary_of(cause)}")
    for name in loaded_elements(instance, sources).values:
        if name in sources and sources[name].save is not None:
            instance.node.dead_letter("element", instance.id, name, error)


async def _filled(instance: ElementOwner, declared: ElementDeclaration, source: ElementSource, skips_file: bool) -> Any:
    builder = _Builder(instance, declared, source, skips_file)
    if declared.load == "lazy":
        return _Lazy(builder, instance.spawn)
    if declared.load == "fresh":
        if source.save is not None:
            problem = "it is rebuilt at each call, so there is nothing to save"
            raise ElementError(instance.id, declared.name, problem, hint="Remove `save:`")
        return builder.fresh
    return await builder.load()


def _default(instance: ElementOwner, declared: ElementDeclaration) -> ElementSource:
    if declared.default is not None:
        return ElementSource(make=declared.default)
    if declared.optional:
        return ElementSource(make=lambda: None)
    raise ElementError(
        instance.id,
        declared.name,
        "the configuration does not provide it",
        hint=f"Add `elements: {{{declared.name}: {{class: ...}}}}` to the role, or declare it optional",
    )


class LoadedOnce:
    """A value that is loaded once for all callers; a failure is raised to all who wait, and the next call retries."""

    def __init__(self, load: Callable[[], Coroutine[Any, Any, Any]], spawn: Spawn, name: str) -> None:
        self._load, self._spawn, self._name = load, spawn, name
        self._loading: asyncio.Future[Any] | None = None

    @property
    def loaded(self) -> bool:
        """Whether it is there."""
        loading = self._loading
        return loading is not None and loading.done() and not loading.cancelled() and loading.exception() is None

    @property
    def value(self) -> Any:
        """The value, once it is loaded."""
        assert self._loading is not None
        return self._loading.result()

    def replace(self, value: Any) -> None:
        """Replace the value."""
        self._loading = asyncio.get_running_loop().create_future()
        self._loading.set_result(value)

    async def get(self, *, at_once: bool = False) -> Any:
        """Return it; several askers share one loading, which needs no task of its own if it is done `at_once`."""
        if self._loading is None or (self._loading.done() and not self.loaded):
            loading = self._loading = asyncio.get_running_loop().create_future()
            if at_once:
                await self._run(loading)
                return loading.result()
            self._spawn(partial(self._run, self._loading), self._name)
        return await asyncio.shield(self._loading)

    async def _run(self, loading: asyncio.Future[Any]) -> None:
        try:
            loading.set_result(await self._load())
        except Exception as error:
            loading.set_exception(error)
            loading.exception()  # those who asked may have left
        finally:
            loading.cancel()


class _Lazy:
    """What fills an element declared `rc.Lazy[...]`."""

    def __init__(self, builder: _Builder, spawn: Spawn) -> None:
        self._once = LoadedOnce(builder.load, spawn, builder.where)

    @property
    def loaded(self) -> bool:
        """Whether it has been asked for and is there."""
        return self._once.loaded

    @property
    def value(self) -> Any:
        """The element, once it is loaded."""
        return self._once.value

    async def __call__(self) -> Any:
        return await self._once.get()

    def replace(self, value: Any) -> None:
        """Be another value from now on."""
        self._once.replace(value)


class _Builder:
    """Builds one element of one role."""

    def __init__(
        self, instance: ElementOwner, declared: ElementDeclaration, source: ElementSource, skips_file: bool
    ) -> None:
        self._instance, self._declared, self._source = instance, declared, source
        self._skips_file = skips_file
        self._baseline: Baseline | None = None
        self._copied_bytes: int | None = None
        self.where = f"{instance.id}: element {declared.name}"

    @property
    def _seed(self) -> int:
        """The seed of this element, which is that of the same element of other roles."""
        return _find_seed(self._instance.seed, self._declared.name)

    async def fresh(self, **options: Any) -> Any:
        """Return a new one, which draws other numbers than those before; also where the role has moved meanwhile."""
        draws, key = self._instance.draws, f"element {self._declared.name}"
        number = draws[key] = draws.get(key, 0) + 1
        return await self._build(self._seed if number == 1 else seed_for(self._seed, number), **options)

    async def load(self) -> Any:
        """Return the element: the node's shared one, or a new one."""
        key, node = self._source.shared, self._instance.node
        if key is None:
            self._copied_bytes = _count_copied_bytes(self._declared.name, self._source, node.cache)
            value = await self._build(self._seed)
            if other := node.cache.find_other_owner(value, self._instance.id):
                text = "%s is the same %s as that of %s, so the roles of a process share any change to it. %s."
                hint = "If they train it, give a class or a factory, or add initialize=copy.deepcopy"
                self._instance.role.logger.warning(text, self.where, type(value).__name__, other, hint)
            if self._copied_bytes is not None:
                await self._track_copy(value)
            elif value is not None and (kind_of(value) is not None or is_plain_object(self._declared.name, value)):
                self._instance.baselines[self._declared.name] = await self._track(value)
            return value
        if key not in node.shared_elements:
            node.shared_elements[key] = LoadedOnce(partial(self._build, self._seed), node.spawn, self.where)
        value = await node.shared_elements[key].get()
        check_element(self._instance.id, self._declared, value)
        return value

    async def build_tracked(self) -> tuple[Any, Baseline]:
        """Return a new element and its baseline, without giving either to the role."""
        value = await self._build(self._seed)
        return value, await self._track(value)

    async def _track_copy(self, value: Any) -> None:
        """Record an element that is a copy or a replica, as thousands of roles may have."""
        instance, name = self._instance, self._declared.name
        like = instance.node.cache.baselines.get((name, type(value)))
        baseline = instance.baselines[name] = await self._track(value) if like is None else like.copy_for(value)
        if like is None and baseline.fits_its_class:
            instance.node.cache.baselines[name, type(value)] = baseline.copy_for(value)
        if instance.is_light:
            instance.rebuildable[name] = list_attributes(value)

    async def _track(self, value: Any) -> Baseline:
        """Record what the element is now, so that snapshots can leave out what does not change."""
        baseline = self._baseline or Baseline(self._declared.name, value)
        if not is_private(self._declared.name, value):
            baseline.weights = await record_weights(value)
        if not (self._skips_file and self._source.restore):  # else a restart would build another element than this one
            baseline.track(value, with_checksums=self._instance.node.cache.takes_snapshots or is_packaged(type(value)))
        return baseline

    async def _build(self, seed: int, /, **options: Any) -> Any:
        load = partial(self._instance.node.computing.load, self._instance.id)
        if (replica := self._replica()) is not None:
            return await load(Computation(lambda: replica), ())  # a simulated device counts its memory
        if self._copied_bytes is not None and self._copied_bytes <= _INSTANT_BYTES:
            return await load(Computation(self._make_new, seed, dict(self._source.options)), ())
        make = update_wrapper(partial(self._make), self._source.make, (), ())  # whose duration the backend learns
        return await load(make, (seed, {**self._source.options, **options}))

    def _replica(self) -> Any | None:
        """Return a replica of an equal element of another role, if this process has one."""
        identity, cache = self._source.identity, self._instance.node.cache
        if identity is None or self._declared.load == "fresh":
            return None
        replica = cache.replica(self._declared.name, identity)
        if replica is not None:
            check_element(self._instance.id, self._declared, replica)
        return replica

    def _make(self, seed: int, options: dict[str, Any]) -> Any:
        """Make the element, and offer it to other roles; runs in a worker thread."""
        if (replica := self._replica()) is not None:  # others were built while this one waited for a thread
            return replica
        value = self._make_new(seed, options)
        if is_packaged(self._source.make) and hasattr(self._source.make, _COPIES):
            self._instance.node.cache.built.add((self._declared.name, id(self._source.make)))
        if self._source.identity is not None and self._declared.load != "fresh":
            first = self._instance.node.cache.offer(self._declared.name, self._source.identity, value, self._source)
            if hasattr(type(value), "_list_constants") and not self._source.restore:  # each node may have its own file
                self._compare_weights(value, first, self._source.identity)
        return value

    def _compare_weights(self, value: Any, first: Any, identity: Callable[[], str]) -> None:
        """Compare a new model with the `first` of this process, and let the conductor compare it with the others'."""
        element, node = self._declared.name, self._instance.node
        with_sent = getattr(self._instance.role, "_starts_from_own_model", False)

        def sketch(model: Any) -> dict[str, Sketch]:
            constants = model._list_constants(with_sent=with_sent).items()
            return {name: found for name, arrays in constants if (found := sketch_arrays(arrays))}

        if type(first) is type(value) and (name := find_differing_sketch(sketch(value), sketch(first))):
            warn_once(f"{element}: each role builds it with other values of {name!r}, {OTHER_WEIGHTS}")
        if node.report_weights is not None and (key := (identity(), with_sent)) not in node.cache.sketched:
            node.cache.sketched.add(key)
            if sketches := {name: each for name, each in sketch(value).items() if each.size >= MIN_REPORTED}:
                node.on_loop(node.report_weights, self._instance.id, element, sketches)

    def _decoded(self, option: Any) -> Any:
        if not isinstance(option, EncodedOption):
            return option
        if is_packaged(self._source.make):  # it leaves its arguments as they are, so all nodes can have the same
            return self._instance.node.cache.decoded(option.table, option.decode)
        return option.decode()

    def _make_new(self, seed: int, options: dict[str, Any]) -> Any:
        """Make, initialise, restore and check."""
        source, files = self._source, self._instance.node.options.files
        options = {name: self._decoded(option) for name, option in options.items()}
        if (fitted := self._instance.node.cache.fitted) is not None and hasattr(source.make, NEEDS_FITTED):
            options["fitted"] = fitted
        with _drawing(source, seed):
            value = self._called(source.make, **self._with_seed(options))
            if source.initialize is not None:
                initialized = self._called(source.initialize, value)
                value = value if initialized is None else initialized
        name = self._declared.name
        try:
            if source.restore is not None and not self._skips_file:
                self._baseline = Baseline(name, value)
                value = restore_element(source.restore, self._with_others(value), name, files, self._declared.types[0])
            check_element(self._instance.id, self._declared, value)
            if source.save is not None:
                require_savable(source.save, self._with_others(value), name, files)
        except ElementError:
            raise
        except RolecallError as error:
            raise self._error(str(error)) from error
        return value

    def _with_others(self, value: Any) -> RoleElements:
        """Return the new element with those that the role has loaded before it."""
        name, others = self._declared.name, loaded_elements(self._instance, {})
        baselines = {**others.baselines, name: self._baseline or Baseline(name, value)}
        return RoleElements(others.role, others.role_class, {**others.values, name: value}, baselines, ())

    def _called(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        name = getattr(function, "__qualname__", repr(function))
        if self._declared.name.rpartition("_")[2] == "data":
            function = guard_reader(function)
        try:
            value = contained(function, name)(*args, **options)
        except Exception as error:
            raise self._error(f"{name} failed: {summary_of(error)}") from error
        if inspect.iscoroutine(value):
            value.close()
            raise self._error(f"{name} is a coroutine function, but elements are built in a worker thread")
        return value

    def _with_seed(self, options: dict[str, Any]) -> dict[str, Any]:
        """Give a constructor that takes `seed` one that is common to all roles of the application."""
        if "seed" not in options and _takes_seed(self._source.make):
            return {**options, "seed": self._seed}
        return options

    def _error(self, problem: str) -> ElementError:
        return ElementError(self._instance.id, self._declared.name, problem)


@lru_cache(maxsize=64)
def _find_seed(seed: int, element: str) -> int:
    return seed_for(seed, "element", element)


def _takes_seed(make: Callable[..., Any]) -> bool:
    if inspect.isfunction(make) and not (make.__dict__.keys() & {"__wrapped__", "__signature__"}):
        code = make.__code__  # thousands of clients ask, and a cache would keep what a closure refers to
        return "seed" in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    try:
        return "seed" in signature_of(make).parameters
    except TypeError, ValueError:  # some builtins have no signature to look at
        return False
