"""Kinds of aliases within a class or function: keyword arguments, attributes, methods and hooks.

Each adds itself to a module that has just been imported. An adapter is given as `module:function` within this package,
and imported at its first call.
"""

from __future__ import annotations

import functools
import importlib
import inspect
from collections.abc import Callable
from contextvars import ContextVar
from types import ModuleType
from typing import Any, Final, Protocol

from msgspec import UNSET, Struct, structs

from rolecall.core.annotations import read_annotations, signature_of
from rolecall.core.channels import Channel, service
from rolecall.core.deprecation import load_adapter, warn_deprecated

_in_old_override: Final[ContextVar[tuple[object, str] | None]] = ContextVar("rolecall_old_override", default=None)
"""The role and the method of a running override with an old signature, so that its `super()` has that signature too."""


class Member(Protocol):
    """An entry of the table of members."""

    def add_to(self, module: ModuleType) -> None:
        """Add the alias to a class or function of the module."""


def resolve(path: str) -> Any:
    """Import the object `module:name`."""
    module, _, name = path.partition(":")
    return getattr(importlib.import_module(module), name)


def _handler(member: Any) -> Any:
    return member.handler if isinstance(member, Channel) else member


def _set_method(cls: type, name: str, function: Any, like: Any) -> None:
    """Set a method; if `like` is a channel, it becomes a channel with the same options."""
    if isinstance(like, Channel):
        function = like.overridden(function)
        function.__set_name__(cls, name)
    setattr(cls, name, function)


def _accepts(function: Any, *args: Any, **kwargs: Any) -> bool:
    try:
        signature_of(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True


# ------------------------------------------------------------------------------------------------------------ arguments


class Keyword(Struct, frozen=True):
    """An old keyword argument of `function`: "run", "Simulation.__init__".

    Its value is passed as `new`, translated by `values` or by the adapter `convert`. Or else `apply`, an adapter, gets
    the constructed object and the value, and `advice` says what to write instead. Giving both names is an error, unless
    `overrides_new` is set because a builder fills in `new`.

    If it was the last positional argument, `position` has its index, counting `self`, and a type that today's
    argument in that place cannot have.
    """

    function: str
    old: str
    new: str = ""
    values: dict[Any, Any] = {}
    apply: str = ""
    advice: str = ""
    overrides_new: bool = False
    convert: str = ""
    position: tuple[int, type] | None = None

    def add_to(self, module: ModuleType) -> None:
        path, _, name = self.function.rpartition(".")
        owner: Any = getattr(module, path) if path else module
        function = getattr(owner, name)
        if function is object.__init__:
            function = _default_constructor(owner)
        signature = signature_of(function)
        # One wrapper serves all old keywords of a function, because each wrapper is a frame in users' tracebacks.
        if not hasattr(vars(owner).get(name), "old_keywords"):
            function = _with_old_keywords(function)
            setattr(owner, name, function)
        function.old_keywords.append(self)
        # Options in an application are checked against the signature.
        if all(each.kind is not each.VAR_KEYWORD and each.name != self.old for each in signature.parameters.values()):
            parameters = [*signature.parameters.values(), *_keywords({self.old})]
            function.__signature__ = signature.replace(parameters=parameters)

    def is_last_of(self, args: tuple[Any, ...]) -> bool:
        """Return whether the positional arguments of a call end with this one."""
        return (
            self.position is not None and len(args) == self.position[0] + 1 and isinstance(args[-1], self.position[1])
        )

    def translate(self, kwargs: dict[str, Any]) -> Any:
        """Replace the old keyword among the arguments of a call, and return its value."""
        value = kwargs.pop(self.old)
        name = self.function.removesuffix(".__init__")
        if self.new in kwargs and not self.overrides_new:
            raise TypeError(f"{name}() got both {self.new!r} and its deprecated name {self.old!r}; give {self.new!r}")
        warn_deprecated(f"the argument `{self.old}` of {name}", self.advice or f"use `{self.new}`")
        if self.convert:
            value = load_adapter(self.convert)(value)
        if self.new:
            kwargs[self.new] = self.values.get(value, value) if self.values else value
        return value


def _with_old_keywords(function: Any) -> Any:
    """Return a wrapper that takes the keywords in its list `old_keywords` too."""
    keywords: list[Keyword] = []

    def translate(kwargs: dict[str, Any]) -> list[tuple[Keyword, Any]]:
        return [(keyword, keyword.translate(kwargs)) for keyword in keywords if keyword.old in kwargs]

    def call(*args: Any, **kwargs: Any) -> Any:
        for keyword in keywords:
            if keyword.old not in kwargs and keyword.is_last_of(args):
                args, kwargs[keyword.old] = args[:-1], args[-1]
        given = translate(kwargs)
        result = function(*args, **kwargs)
        for keyword, value in given:
            if keyword.apply:
                load_adapter(keyword.apply)(args[0], value)
        return result

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        translate(kwargs)
        return await function(*args, **kwargs)

    wrapper: Any = functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
    wrapper.old_keywords = keywords
    return wrapper


def _default_constructor(owner: type) -> Callable[[Any], None]:
    def __init__(self: Any) -> None:
        super(owner, self).__init__()  # type: ignore[arg-type]

    __init__.__qualname__ = f"{owner.__name__}.__init__"
    return __init__


# ----------------------------------------------------------------------------------------------------------- attributes


class Attribute(Struct, frozen=True):
    """An old name of an attribute of a class and its objects. With `key`, it is now that item of the mapping `new`."""

    owner: str
    old: str
    new: str
    key: str = ""

    def add_to(self, module: ModuleType) -> None:
        setattr(getattr(module, self.owner), self.old, self)

    def __get__(self, obj: Any, owner: type) -> Any:
        if obj is None and (self.key or not hasattr(owner, self.new)):
            return self
        self._warn()
        value = getattr(owner if obj is None else obj, self.new)
        return value[self.key] if self.key else value

    def __set__(self, obj: Any, value: Any) -> None:
        self._warn()
        setattr(obj, self.new, {**getattr(obj, self.new), self.key: value} if self.key else value)

    def _warn(self) -> None:
        warn_deprecated(f"{self.owner}.{self.old}", f"use `{self.new}{f'[{self.key!r}]' if self.key else ''}`")


class Method(Struct, frozen=True):
    """A removed method, which the adapter `call` implements; `kind` is `classmethod` or `property` for one of those."""

    owner: str
    old: str
    call: str
    advice: str
    kind: Callable[[Any], Any] | None = None

    def add_to(self, module: ModuleType) -> None:
        def method(*args: Any, **kwargs: Any) -> Any:
            warn_deprecated(f"{self.owner}.{self.old}", self.advice)
            return load_adapter(self.call)(*args, **kwargs)

        method.__name__ = self.old
        method.__doc__ = f"Deprecated: {self.advice}."
        setattr(getattr(module, self.owner), self.old, self.kind(method) if self.kind else method)


class RenamedService(Struct, frozen=True):
    """An old name of a service, which other nodes call by name."""

    owner: str
    old: str
    new: str

    def add_to(self, module: ModuleType) -> None:
        owner = getattr(module, self.owner)
        channel = vars(owner)[self.new]

        @functools.wraps(channel.handler)
        async def handler(role: Any, *args: Any, **kwargs: Any) -> Any:
            warn_deprecated(f"{self.owner}.{self.old}", f"use `{self.new}`")
            return await getattr(role, self.new)(*args, **kwargs)

        _set_method(owner, self.old, handler, channel)


class AddedService(Struct, frozen=True):
    """A service that the adapter `call` implements.

    If it is an old form of the service `new`, it has that one's options, and the adapter `bridge` implements `new` in
    a subclass that overrides it.
    """

    owner: str
    name: str
    call: str
    new: str = ""
    bridge: str = ""

    def add_to(self, module: ModuleType) -> None:
        owner, handler = getattr(module, self.owner), load_adapter(self.call)
        _set_method(owner, self.name, handler, vars(owner)[self.new] if self.new else service(concurrent=True)(handler))
        if self.new:
            _on_subclass(owner, functools.partial(self._adapt, owner))

    def _adapt(self, owner: type, cls: type) -> None:
        channel, override = vars(owner)[self.new], _handler(inspect.getattr_static(cls, self.name))
        if _position(cls, self.name) >= _position(cls, self.new) or not inspect.iscoroutinefunction(override):
            return
        if not _accepts(override, *signature_of(channel.handler).parameters):
            return

        @functools.wraps(channel.handler)
        async def bridge(obj: Any, *args: Any, **kwargs: Any) -> Any:
            return await load_adapter(self.bridge)(obj, *args, **kwargs)

        vars(bridge)["bridges_to"] = self.name
        _set_method(cls, self.new, bridge, channel)


class FallbackAttribute(Struct, frozen=True):
    """An old name of an attribute of an extension, for where the role that it extends has none of that name."""

    owner: str
    old: str
    new: str

    def add_to(self, module: ModuleType) -> None:
        def __getattr__(obj: Any, name: str) -> Any:
            if name == self.old and not hasattr(type(obj), name):
                warn_deprecated(f"{self.owner}.{self.old}", f"use `{self.new}`")
                return getattr(obj, self.new)
            inherited = getattr(super(owner, obj), "__getattr__", None)
            return object.__getattribute__(obj, name) if inherited is None else inherited(name)

        owner = getattr(module, self.owner)
        owner.__getattr__ = __getattr__


class OptionalElement(Struct, frozen=True):
    """An element that old applications do not configure."""

    owner: str
    name: str

    def add_to(self, module: ModuleType) -> None:
        vars(getattr(module, self.owner))[self.name].optional = True


class Default(Struct, frozen=True):
    """The default of an attribute that only an old option sets."""

    owner: str
    name: str
    value: Any
    advice: str

    def add_to(self, module: ModuleType) -> None:
        setattr(getattr(module, self.owner), self.name, self)

    def __get__(self, obj: Any, owner: type) -> Any:
        if obj is None:
            return self
        warn_deprecated(f"{self.owner}.{self.name}", self.advice)
        return self.value


class RolesByNode(Struct, frozen=True):
    """A builder whose application had a key in `roles` for each node, where it now has one for a range of nodes."""

    function: str = "app"

    def add_to(self, module: ModuleType) -> None:
        builder = getattr(module, self.function)

        @functools.wraps(builder)
        def build(*args: Any, **kwargs: Any) -> Any:
            app = builder(*args, **kwargs)
            structs.force_setattr(app, "roles", _RolesOfRanges(app.roles, structs.replace(app)))
            return app

        setattr(module, self.function, build)


class _RolesOfRanges(dict[str, Any]):
    """The roles of an application, which also finds those of one node of a range."""

    def __init__(self, roles: Any = (), app: Any = None) -> None:
        super().__init__(roles)
        self._app = app

    def __missing__(self, node: str) -> Any:
        if self._app is None:
            raise KeyError(node)
        roles = resolve("rolecall:expand")(self._app).roles[node]
        warn_deprecated(f"app.roles[{node!r}]", "use rolecall.replace, or look in rolecall.expand(app).roles")
        return roles


# ---------------------------------------------------------------------------------------------------------------- hooks


def _on_subclass(owner: Any, adapt: Callable[[type], None]) -> None:
    """Call `adapt` with each class that derives from `owner`, also a role that is combined with its extensions."""
    own = vars(owner).get("__init_subclass__")

    def __init_subclass__(cls: Any, /, **options: Any) -> None:
        if own is None:
            super(owner, cls).__init_subclass__(**options)
        else:
            own.__func__(cls, **options)
        adapt(cls)

    owner.__init_subclass__ = classmethod(__init_subclass__)


def _position(cls: type, name: str) -> int:
    """Return where in the method resolution order of a class a name is defined."""
    return next(index for index, base in enumerate(cls.__mro__) if name in vars(base))


def _is_bridge(member: Any) -> bool:
    return hasattr(_handler(member), "bridges_to")


def inherited_method(obj: Any, name: str) -> Any:
    """Return a method of an object, skipping the classes in which it leads to an override under an old name."""
    bridged = [base for base in type(obj).__mro__ if _is_bridge(vars(base).get(name))]
    return getattr(super(bridged[-1], obj) if bridged else obj, name)


def is_overridden(obj: Any, name: str) -> bool:
    """Return whether the class of an object overrides a hook under its old name."""
    return bool(getattr(type(obj), name).__module__ != __name__)


class RenamedHook(Struct, frozen=True):
    """A method that subclasses override, and that is now `new`: an override of `old` is called in its place.

    `parameters` is the number of parameters of `old` besides `self`; a method that takes others is not an override.
    For a hook that is not merely renamed, the adapter `call` implements `old`, and the adapter `bridge` implements
    `new` by means of `old`.
    """

    owner: str
    old: str
    new: str
    parameters: int
    call: str = ""
    bridge: str = ""

    def add_to(self, module: ModuleType) -> None:
        def method(obj: Any, *args: Any, **kwargs: Any) -> Any:
            self._warn()
            if self.call:
                return load_adapter(self.call)(obj, *args, **kwargs)
            return inherited_method(obj, self.new)(*args, **kwargs)

        method.__name__ = self.old
        method.__doc__ = f"Deprecated: use `{self.new}`."
        owner = getattr(module, self.owner)
        setattr(owner, self.old, method)
        _on_subclass(owner, self._adapt)

    def _warn(self) -> None:
        warn_deprecated(f"{self.owner}.{self.old}", f"use `{self.new}`")

    def _adapt(self, cls: type) -> None:
        if _position(cls, self.old) >= _position(cls, self.new):
            return
        override = inspect.getattr_static(cls, self.old)
        if not inspect.isfunction(override) or override.__module__ == __name__:
            return
        if not _accepts(override, *[None] * (1 + self.parameters)):
            return
        self._warn()

        def bridge(obj: Any, *args: Any, **kwargs: Any) -> Any:
            if self.bridge:
                return load_adapter(self.bridge)(obj, *args, **kwargs)
            return getattr(obj, self.old)(*args, **kwargs)

        vars(bridge)["bridges_to"] = self.old
        setattr(cls, self.new, bridge)


class ChangedHook(Struct, frozen=True):
    """A coroutine method or a channel that kept its name, but gained parameters or was a plain function before.

    `parameters` are its old ones besides `self`. The adapter `call` implements the old form. An override in the old
    form is called by the adapter `bridge`, which gets it and the new arguments; by default it gets the first of those.
    """

    owner: str
    name: str
    parameters: tuple[str, ...]
    call: str
    advice: str
    bridge: str = ""

    def add_to(self, module: ModuleType) -> None:
        owner = getattr(module, self.owner)
        member = vars(owner)[self.name]
        function = _handler(member)
        signature = signature_of(function)
        required = [name for name, p in signature.parameters.items() if p.default is p.empty]
        added = required[1 + len(self.parameters) :]
        old_keywords = set(self.parameters) - set(signature.parameters)
        names = list(signature.parameters)[1:]

        def method(obj: Any, *args: Any, **kwargs: Any) -> Any:
            given = dict(zip(names, args, strict=False), **kwargs)
            is_old_call = any(given.get(name) is None for name in added) or old_keywords & kwargs.keys()
            if not is_old_call and (added or _in_old_override.get() != (obj, self.name)):
                return function(obj, *args, **kwargs)
            self._warn()
            return load_adapter(self.call)(obj, *list(given.values())[: len(self.parameters)])

        async def handler(obj: Any, *args: Any, **kwargs: Any) -> Any:
            return await method(obj, *args, **kwargs)

        wrapper: Any = functools.wraps(function)(handler if isinstance(member, Channel) else method)
        optional = [p.replace(default=None) if p.name in added else p for p in signature.parameters.values()]
        if isinstance(member, Channel) and old_keywords:  # its arguments are checked before the call
            renamed = dict(zip(self.parameters, required[1:], strict=False))
            types = read_annotations(function)
            wrapper.__annotations__ = types | {old: types[renamed[old]] for old in old_keywords}
            optional = [p.replace(default=None) if p.name in required[1:] else p for p in optional]
        wrapper.__signature__ = signature.replace(parameters=[*optional, *_keywords(old_keywords)])
        _set_method(owner, self.name, wrapper, member)
        _on_subclass(owner, functools.partial(self._adapt, wrapper=wrapper, required=len(required)))

    def _warn(self) -> None:
        warn_deprecated(f"{self.owner}.{self.name}({', '.join(self.parameters)})", self.advice)

    def _adapt(self, cls: type, wrapper: Any, required: int) -> None:
        member = inspect.getattr_static(cls, self.name)
        override = _handler(member)
        if override is wrapper or _is_bridge(override) or not inspect.isfunction(override):
            return
        is_current = inspect.iscoroutinefunction(override) and _accepts(override, *[None] * required)
        if is_current or not _accepts(override, *[None] * (1 + len(self.parameters))):
            return
        self._warn()

        @functools.wraps(wrapper)
        async def bridge(obj: Any, *args: Any, **kwargs: Any) -> Any:
            token = _in_old_override.set((obj, self.name))
            try:
                return await self._call_override(override.__get__(obj), [*args, *kwargs.values()])
            finally:
                _in_old_override.reset(token)

        @functools.wraps(override)
        def method(obj: Any, *args: Any, **kwargs: Any) -> Any:
            is_old_call = _in_old_override.get() == (obj, self.name) or len(args) + len(kwargs) < required - 1
            return (override if is_old_call else bridge)(obj, *args, **kwargs)

        vars(method)["bridges_to"] = self.name
        _set_method(cls, self.name, bridge if isinstance(member, Channel) else method, member)

    async def _call_override(self, override: Any, arguments: list[Any]) -> Any:
        if self.bridge:
            result = load_adapter(self.bridge)(override, *arguments)
        else:
            result = override(*arguments[: len(self.parameters)])
        return await result if inspect.isawaitable(result) else result


def _keywords(names: set[str]) -> list[inspect.Parameter]:
    return [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=UNSET) for name in sorted(names)]
