"""Options that a class declares with `rc.option`, and the constructor that takes and checks them."""

from __future__ import annotations

import copy
import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from numbers import Integral, Real
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from rolecall.core.annotations import class_hints, parameter_hints, read_annotations, signature_of, type_name
from rolecall.core.errors import ConfigError, DeclarationError, nearest
from rolecall.core.notices import warn_once
from rolecall.core.randomness import is_packaged

REQUIRED: Final[Any] = inspect.Parameter.empty
OWN_OPTIONS, _TAKES = "__rolecall_options__", "__rolecall_takes__"


class Option(msgspec.Struct, frozen=True):
    """The declaration of an option; see `option`. `owner` is the class whose annotation gives its type."""

    default: Any = REQUIRED
    doc: str = ""
    minimum: float | None = None
    above: float | None = None
    maximum: float | None = None
    below: float | None = None
    choices: tuple[Any, ...] = ()
    valid: Callable[[Any], bool] | None = None
    hint: str = ""
    owner: type | None = None
    is_late: bool = False

    def check(self, who: object, name: str, value: Any) -> None:
        """Raise `ConfigError` for a value that is out of range; `who` is a name, or the object that has the option.

        The bounds apply to a number, and to each number of a list. Other values, such as None or a schedule, pass.
        """
        for each in value if isinstance(value, list | tuple) and not self.choices else (value,):
            if self._is_valid(each):
                continue
            advice = self.hint or f"Give {self.describe_range()}"
            if self.choices:
                advice += f".{nearest(str(each), map(str, self.choices))}"
            elif each == math.inf and self.maximum is None and self.below is None:
                advice += ". It must be finite"
            require(who, name, each, False, advice)

    def describe_range(self) -> str:
        """Return the valid values in words, or an empty string if all are valid."""
        if self.choices:
            return f"one of {', '.join(map(str, self.choices))}"
        texts = ("{:g} or more", "above {:g}", "at most {:g}", "below {:g}")
        bounds = zip(texts, (self.minimum, self.above, self.maximum, self.below), strict=True)
        words = " and ".join(text.format(bound) for text, bound in bounds if bound not in (None, math.inf))
        return f"a number {words}" if words.startswith(("above", "at", "below")) else words

    def _is_valid(self, value: Any) -> bool:
        if self.choices:
            return value is self.default or value in self.choices
        if value is None or (type(value) not in (int, float) and not isinstance(value, Real)):
            return True
        number = float(value)
        if (self.minimum, self.above, self.maximum, self.below) != (None,) * 4 and not (
            (math.isfinite(number) or number == self.maximum)
            and (self.minimum is None or number >= self.minimum)
            and (self.above is None or number > self.above)
            and (self.maximum is None or number <= self.maximum)
            and (self.below is None or number < self.below)
        ):
            return False
        return self.valid is None or self.valid(value)


def option(
    default: Any = REQUIRED,
    doc: str = "",
    *,
    minimum: float | None = None,
    above: float | None = None,
    maximum: float | None = None,
    below: float | None = None,
    choices: tuple[Any, ...] = (),
    valid: Callable[[Any], bool] | None = None,
    hint: str = "",
) -> Any:
    """Declare an option of a role: `buffer_size: int = rc.option(10, "the updates in one step", minimum=1)`.

    The role gets a constructor that takes its options and those of its bases, checks them, sets them as attributes,
    and then calls `__post_init__`. Builders take them as keywords. A subclass changes a default by assigning a value.

    Args:
        default: the value if none is given; without a default, the option is required.
        doc: what the option means, for `help()` and the manual.
        minimum, above, maximum, below: bounds of a number, which must then also be finite, unless `maximum` is `inf`.
        choices: all valid values.
        valid: a further test of a number.
        hint: the advice in the error for an invalid value; by default it states the bounds.
    """
    return Option(default, doc, minimum, above, maximum, below, choices, valid, hint)


def with_default(declared: Option, default: Any, doc: str = "") -> Any:
    """Return a declaration that several roles share with another default, and optionally another description."""
    return msgspec.structs.replace(declared, default=default, doc=doc or declared.doc)


def added_later(declared: Option) -> Any:
    """Return the declaration of an option that a class has gained after its release.

    Subclasses may use its name for an attribute of their own. So the class reads the value from `_given_NAME`, and a
    plain attribute of a subclass is neither replaced nor taken for a default. A subclass that declares the option again
    changes its default.
    """
    return msgspec.structs.replace(declared, is_late=True)


def check_values(who: object, declared: Option, **values: Any) -> None:
    """Check the arguments of a function against a declaration."""
    for name, value in values.items():
        declared.check(who, name, value)


def require(who: object, name: str, value: object, is_valid: bool, hint: str) -> None:
    """Unless a value is valid, raise `ConfigError` that names it; `who` is a name, or the object that has the value."""
    if not is_valid:
        shown = value if isinstance(value, Real) else repr(value)
        raise ConfigError(who if isinstance(who, str) else type(who).__name__, f"{name} is {shown}", hint=hint)


def check_number(who: object, name: str, value: Any, hint: str = "", **bounds: Any) -> float:
    """Return a finite number within the `bounds` of `option`. Unlike `Option.check`, it lets no other type pass."""
    declared = Option(**bounds)
    is_number = not isinstance(value, bool) and isinstance(value, Real) and math.isfinite(value)
    if not (is_number and declared._is_valid(value)):
        words = declared.describe_range()
        if declared.minimum is not None and declared.maximum is not None:
            words = f"a number from {declared.minimum:g} to {declared.maximum:g}"
        require(who, name, value, False, hint or f"Give {words if 'number' in words else f'a number of {words}'}")
    return float(value)


def check_fraction(who: object, name: str, value: object, *, zero: bool = False) -> float:
    """Return a number above 0, or from 0 with `zero`, and at most 1."""
    return check_number(who, name, value, minimum=0 if zero else None, above=None if zero else 0, maximum=1)


def check_integer(who: object, name: str, value: Any, minimum: float = -math.inf, maximum: float = math.inf) -> int:
    """Return an integer from `minimum` to `maximum`."""
    is_valid = not isinstance(value, bool) and isinstance(value, Integral) and minimum <= int(value) <= maximum
    words = f" from {minimum} to {maximum}" if maximum < math.inf else f" of {minimum} or more"
    require(who, name, value, is_valid, f"Give an integer{words if minimum > -math.inf else ''}")
    return int(value)


def check_choice(who: object, name: str, value: Any, *choices: str) -> str:
    """Return one of the choices."""
    Option(choices=choices).check(who, name, value)
    return str(value)


def check_flag(who: object, name: str, value: object) -> bool:
    """Return True or False."""
    require(who, name, value, isinstance(value, bool), "Give True or False")
    return bool(value)


class Configurable:
    """Base of classes that declare options.

    `class Worker(Base, takes="rounds lr")` lists the constructor's first arguments in order. Inherited options that it
    does not list are not accepted, and keep their defaults.
    """

    def __init_subclass__(cls, takes: str | None = None, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        _collect_options(cls)
        if takes is not None:
            setattr(cls, _TAKES, takes.split())
        if "__init__" not in vars(cls):
            _add_constructor(cls)

    if TYPE_CHECKING:  # they cannot see the generated constructors

        def __init__(self, *args: Any, **kwargs: Any) -> None: ...

    def __post_init__(self) -> None:
        """Finish construction after the declared options are set: check them together, and set other attributes.

        An override calls `super().__post_init__()`.
        """

    @classmethod
    def _adds_options(cls) -> bool:
        """Return whether the class adds its options to the constructor of the class that follows it in the MRO."""
        return False


def declared_options(cls: type) -> dict[str, Option]:
    """Return the options that a class declares or inherits, in the order of its constructor."""
    found: dict[str, Option] = {}
    for base in reversed(cls.__mro__):
        own = _list_options(base, found)
        # A method or a relationship of a subclass may have the name of an option that was added to its base later.
        hidden = {name for name in found if name not in own and _is_member(vars(base).get(name))}
        found = {name: each for name, each in found.items() if name not in hidden} | own
    ordering = next((base for base in cls.__mro__ if _TAKES in vars(base)), None)
    if ordering is None:
        return found
    inherited = _merge_options(ordering.__mro__[1:])
    names = [*vars(ordering)[_TAKES], *(name for name in found if name not in inherited)]
    return {name: found[name] for name in names if name in found}


def constructor_options(cls: type) -> dict[str, Option]:
    """Return what the constructor of a class takes by name, also if it is written by hand."""
    declared = _merge_options(cls.__mro__)
    named = (p for p in signature_of(cls).parameters.values() if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY))
    defaults = {p.name: p.default for p in named if p.default is not msgspec.UNSET}  # the others are deprecated
    if generated := _describe_generated(inspect.getattr_static(cls, "__init__")):  # it may be that of a base class
        defaults |= {name: declared[name].default for name, _ in generated[1] if name in defaults}
    return {name: with_default(declared.get(name, Option()), default) for name, default in defaults.items()}


def list_own_defaults(cls: type) -> dict[str, Any]:
    """Return the defaults that the user's classes among the bases of a class have declared or changed."""
    return {
        name: each.default
        for name, each in declared_options(cls).items()
        if each.default is not REQUIRED and not is_packaged(_find_owner(cls, name, each))
    }


def read_init_defaults(cls: type) -> dict[str, Any]:
    """Return the defaults of the constructor that the user has written for a class or its base."""
    is_written = "__init__" in vars(cls) and not _describe_generated(vars(cls)["__init__"])
    written = cls if is_written else _find_written_constructor(cls)
    parameters = {} if written is None or is_packaged(written) else signature_of(written).parameters
    return {name: each.default for name, each in parameters.items() if each.default is not each.empty}


def _merge_options(bases: Sequence[type]) -> dict[str, Option]:
    """Return the options in the bodies of these classes; of several with one name, that of the first."""
    found: dict[str, Option] = {}
    for base in reversed(bases):
        found |= _list_options(base, found)
    return found


def _list_options(base: type, below: Mapping[str, Option]) -> dict[str, Option]:
    """Return the options in the body of a class; a mixin may assign defaults to those `below` it in the MRO."""
    assigned = {
        name: with_default(each, vars(base)[name]) for name, each in below.items() if _assigns(base, name, each)
    }
    return assigned | dict(vars(base).get(OWN_OPTIONS, {}))


def _is_member(value: object) -> bool:
    """Return whether a class attribute is a method or a declaration; a `partial` binds too, but is a value."""
    return hasattr(value, "__get__") and not isinstance(value, partial)


def _assigns(base: type, name: str, declared: Option) -> bool:
    """Return whether a user's class gives an option a plain value."""
    is_plain = name in vars(base) and not _is_member(vars(base)[name])
    return is_plain and not declared.is_late and not is_packaged(base)


def _find_owner(cls: type, name: str, declared: Option) -> type | None:
    """Return the class that decides the default of an option."""
    return next(
        (base for base in cls.__mro__ if name in vars(base).get(OWN_OPTIONS, ()) or _assigns(base, name, declared)),
        None,
    )


def _collect_options(cls: type) -> None:
    """Record the options in the body of a class and of its plain mixins, and leave their defaults as attributes."""
    for base in cls.__mro__[1:]:
        if OWN_OPTIONS not in vars(base) and any(isinstance(value, Option) for value in vars(base).values()):
            _collect_options(base)
    inherited = _merge_options(cls.__mro__[1:])
    own: dict[str, Option] = {}
    for name, value in list(vars(cls).items()):
        if isinstance(value, Option):
            own[name] = msgspec.structs.replace(value, owner=cls)
            if value.default is REQUIRED:
                delattr(cls, name)
            else:
                setattr(cls, name, value.default)
        elif name in inherited and not inherited[name].is_late and not _is_member(value):
            own[name] = with_default(inherited[name], value)
    if unknown := [name for name in own if name.startswith("_")]:
        raise DeclarationError(f"{type_name(cls)}.{unknown[0]}", "the name of an option must be public")
    setattr(cls, OWN_OPTIONS, own)


def _add_constructor(cls: type) -> None:
    """Give a class a constructor for its options, which passes other arguments to one that is written by hand."""
    inner = _find_written_constructor(cls)
    options = declared_options(cls)
    if inner is not None:  # it decides about the options of its own class
        taken = {*signature_of(inner).parameters, *_merge_options(inner.__mro__)}
        options = {name: each for name, each in options.items() if name not in taken}
        _warn_of_written_defaults(cls, inner)
    inherited = inspect.getattr_static(cls, "__init__")
    wanted = inner, list(options.items())
    if _describe_generated(inherited) == wanted or (not options and inherited is vars(inner or object)["__init__"]):
        return
    if _may_be_dataclass(cls):  # its decorator would not replace a constructor; the inherited one reads the defaults
        return
    signature = _make_signature(options, inner)
    is_outermost = inner is None or not any(_describe_generated(vars(base).get("__init__")) for base in inner.__mro__)
    required = {name for name, each in options.items() if each.default is REQUIRED}
    late = {name for base in cls.__mro__ for name, each in vars(base).get(OWN_OPTIONS, {}).items() if each.is_late}

    def __init__(self: Configurable, *args: Any, **kwargs: Any) -> None:
        bound: inspect.BoundArguments | None = None
        if inner is None and not args and required <= kwargs.keys() <= options.keys():  # as a run calls it
            given = kwargs
        else:
            try:
                bound = signature.bind(self, *args, **kwargs)
            except TypeError as error:
                raise TypeError(f"{cls.__name__}(): {error}") from None
            given = bound.arguments
        for name, declared in options.items():
            value = given.pop(name) if name in given else _copy_default(type(self), name, declared)
            declared.check(self, name, value)
            if name in late:
                setattr(self, f"_given_{name}", value)
            if not declared.is_late or value != declared.default:
                setattr(self, name, value)
        if inner is not None and bound is not None:
            inner.__init__(*bound.args, **bound.kwargs)  # type: ignore[misc]
        if is_outermost:
            self.__post_init__()

    __init__.__module__, __init__.__qualname__ = cls.__module__, f"{cls.__qualname__}.__init__"
    vars(__init__).update(__signature__=signature, generated=(__init__, wanted))
    cast(Any, cls).__init__ = __init__


def _warn_of_written_defaults(cls: type, inner: type) -> None:
    """Warn of a value in a user's class that seems to change a default of the constructor of `inner`."""
    if is_packaged(cls):
        return
    above = [vars(base) for base in cls.__mro__[: cls.__mro__.index(inner)] if not is_packaged(base)]
    for name, parameter in signature_of(inner).parameters.items():
        value = next((body[name] for body in above if name in body), None)
        if isinstance(value, Real | str) and isinstance(parameter.default, Real | str) and value != parameter.default:
            cause = f"{inner.__name__}.__init__ has its own default, {parameter.default!r}"
            warn_once(f"{cls.__name__}.{name} = {value!r} is not passed on: {cause}. Give it as an option of the role.")


def _may_be_dataclass(cls: type) -> bool:
    """Return whether a class of the user's declares no new option, and has a plain field that is not an option."""
    own: Mapping[str, Option] = vars(cls)[OWN_OPTIONS]
    fields = [name for name in read_annotations(cls) if name not in own and not _is_member(vars(cls).get(name))]
    return bool(fields) and not is_packaged(cls) and all(each.owner is not cls for each in own.values())


def _copy_default(cls: type, name: str, declared: Option) -> Any:
    body = vars(_find_owner(cls, name, declared) or object)
    own = body.get(OWN_OPTIONS, {})
    return _copy_containers(own[name].default if name in own else body.get(name, declared.default), 8)


def _copy_containers(value: Any, levels: int) -> Any:
    """Return a copy of a list, a dict or a set, and of those within plain lists and dicts; other objects are shared."""
    if levels and type(value) is list:
        return [_copy_containers(item, levels - 1) for item in value]
    if levels and type(value) is dict:
        return {key: _copy_containers(item, levels - 1) for key, item in value.items()}
    return copy.copy(value) if isinstance(value, list | dict | set) else value


def _describe_generated(function: Any) -> tuple[type | None, list[tuple[str, Option]]] | None:
    """Return the inner constructor's class and the options of a generated constructor; None for any other."""
    made, description = getattr(function, "generated", (None, None))
    return description if made is function else None  # a wrapper has a copy of the attributes


def _find_written_constructor(cls: type) -> type | None:
    """Return the class of the hand-written constructor that `cls` would inherit, if there is one."""
    for base in cls.__mro__[1:-1]:
        if "__init__" in vars(base):
            generated = _describe_generated(vars(base)["__init__"])
            if generated is None:
                return base
            if generated[0] is not None or not cast(type[Configurable], base)._adds_options():
                return generated[0]
    return None


def _make_signature(options: Mapping[str, Option], inner: type | None) -> inspect.Signature:
    parameters = [inspect.Parameter("self", inspect.Parameter.POSITIONAL_OR_KEYWORD)]
    if inner is not None:
        hints = parameter_hints(inner)
        parameters += [
            p.replace(annotation=hints.get(p.name, p.empty)) for p in signature_of(inner).parameters.values()
        ]
    is_positional = inner is None
    for name, declared in options.items():
        is_positional &= declared.default is not REQUIRED or parameters[-1].default is REQUIRED
        kind = inspect.Parameter.POSITIONAL_OR_KEYWORD if is_positional else inspect.Parameter.KEYWORD_ONLY
        parameters.append(inspect.Parameter(name, kind, default=declared.default, annotation=type_of(name, declared)))
    return inspect.Signature(sorted(parameters, key=lambda parameter: parameter.kind))


def type_of(name: str, declared: Option) -> Any:
    """Return the annotation of an option, or `inspect.Parameter.empty` if it has none that can be resolved."""
    try:
        return next(iter(class_hints(declared.owner or object, name)), inspect.Parameter.empty)
    except NameError:
        return inspect.Parameter.empty
