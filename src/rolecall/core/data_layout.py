"""What nodes tell each other about the form of their data."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

import msgspec

F = TypeVar("F", bound=Callable[..., Any])

NEEDS_FITTED: Final = "needs_fitted"
PREPROCESSING_FILE: Final = "preprocessing.json"


class DataLayout(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The columns, classes and shape of one dataset of a role, as far as they are known without reading samples.

    Attributes:
        element: where the role has it, such as `data` or `data.held_out`.
        features, classes: the names with their numbers.
        certain: those of "feature" and "class" whose numbers certainly reach a model that all sites share.
        shape: that of one sample.
        unusual: the columns of a `SiteTable` whose values do not fit the preprocessing.
        fingerprint: that of the test data of a role that may be restarted on another node.
        held_out: the fingerprint of the held-out samples in a client's `data`, if the run checks them on resume.
    """

    element: str
    features: tuple[tuple[str, int], ...] = ()
    classes: tuple[tuple[str, int], ...] = ()
    certain: tuple[str, ...] = ()
    shape: tuple[int, ...] | None = None
    unusual: tuple[str, ...] = ()
    fingerprint: str | None = None
    held_out: str | None = None


def needs_fitted(factory: F) -> F:
    """Declare that the factory of an element takes the run's preprocessing, as JSON, in its argument `fitted`."""
    vars(factory)[NEEDS_FITTED] = True
    return factory
