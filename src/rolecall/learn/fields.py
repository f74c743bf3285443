"""The base of objectives and transforms, whose settings are fields as in a dataclass."""

from __future__ import annotations

import dataclasses
import inspect
from typing import Any, dataclass_transform

from rolecall.core.errors import DeclarationError


@dataclass_transform(eq_default=False)
class WithFields:
    """Base class whose annotated attributes are the arguments of its constructor, unless a subclass writes one."""

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        if "__init__" in vars(cls):
            return
        if hasattr(cls, "__dataclass_fields__") or cls.__init__ is object.__init__:
            has_fields = bool(inspect.get_annotations(cls)) or "__post_init__" in vars(cls)
            try:
                dataclasses.dataclass(cls, init=has_fields, eq=False)
            except (TypeError, ValueError) as error:
                raise DeclarationError(cls.__name__, str(error)) from None
