"""Add `secure=` and `privacy=` to the application that a builder has made."""

from __future__ import annotations

from typing import Any, TypeAlias

from msgspec import UNSET

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures.base.building.architecture import extend_role, role_class
from rolecall.architectures.base.building.needs import check_combination
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.privacy.rounds import PrivateRounds, PrivateTraining, SecretSampling
from rolecall.architectures.base.privacy.secure_sum import SecureTraining
from rolecall.core.declarations import combined
from rolecall.core.options import Configurable
from rolecall.learn.codecs import make_codec
from rolecall.learn.privacy import CentralDP, LocalDP, SecureSum, make_privacy, make_secure
from rolecall.learn.privacy.names import to_text

AnySecure: TypeAlias = SecureSum | str | None
AnyPrivacy: TypeAlias = CentralDP | LocalDP | str | None


class Protection(Configurable):
    """The keywords that protect the clients' updates; see `rolecall.learn.privacy`."""

    secure: AnySecure = rc.option(None, '`SecureSum()` or `"secagg"`: the receiver learns only the sum of the updates')
    privacy: AnyPrivacy = rc.option(
        None, 'differential privacy for each client: `CentralDP(1.0)`, `LocalDP(1.0)`, or `"central(1.0, clip=0.5)"`'
    )


def with_privacy(app: rc.App, *, secure: AnySecure = None, privacy: AnyPrivacy = None) -> rc.App:
    """Return an application of `fedavg.app` with secure aggregation, differential privacy, or both.

    If either is given, even as "none", both become parameters. Raises `ConfigError` for a wrong combination.
    """
    if secure is None and privacy is None:
        return app
    secure, privacy = make_secure(secure), make_privacy(privacy)
    server = dict(app.roles["server"])
    check_parts(app, secure=secure, privacy=privacy)
    parameters = BuilderParameters(app.name)
    elements = {
        "secure": rc.ElementSpec(factory=make_secure, options=_refer(parameters, "secure", secure)),
        "privacy": rc.ElementSpec(factory=make_privacy, options=_refer(parameters, "privacy", privacy)),
    }
    server["coordinator"] = extend_role(server["coordinator"], PrivateRounds, **elements)
    server["selector"] = extend_role(server["selector"], SecretSampling, **elements)
    roles = {**app.roles, "server": server}
    for node, specs in app.roles.items():
        if "trainer" in specs:
            trainer = extend_role(specs["trainer"], SecureTraining, PrivateTraining, **elements)
            roles[node] = {**specs, "trainer": trainer}
    return with_fields(app, roles=roles, parameters={**app.parameters, **parameters.values})


def check_parts(app: rc.App, **more: Any) -> None:
    """Raise `ConfigError` unless the roles of a server, their rule and codecs, the transforms and `more` combine."""
    parts = dict(more)
    for kind, spec in app.roles["server"].items():
        parts[kind] = combined(role_class(spec), tuple(map(role_class, spec.extensions)))
        if (rule := spec.elements.get("rule")) is not None and rule.value is not UNSET:
            parts["rule"] = rule.value
    for spec in (spec for specs in app.roles.values() for spec in specs.values()):  # trainers hold transforms too
        if (held := spec.elements.get("update_transforms")) is not None and held.value is not UNSET:
            parts["transforms"] = held.value
    for word in "upload", "download":
        parts[word] = make_codec(_get_given(app, app.roles["server"]["coordinator"], f"{word}_codec", word))
    check_combination(**parts)


def _get_given(app: rc.App, role: rc.RoleSpec, element: str, option: str) -> Any:
    """Return what the builder was given for an option that became an element of a role."""
    return app.parameters.get(option, role.elements[element].options["given"]) if element in role.elements else None


def _refer(
    parameters: BuilderParameters, name: str, given: SecureSum | CentralDP | LocalDP | None
) -> dict[str, object]:
    return {"given": parameters.refer(**{name: to_text(given)})[name]}
