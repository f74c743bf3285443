"""The option `min_clients`: a run ends when it has lost too many of its clients."""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Integral

import anyio
import msgspec

import rolecall as rc
from rolecall.architectures.base.building.architecture import Build, extend_role
from rolecall.architectures.base.host import awaiting_return
from rolecall.architectures.base.rounds.coordinators import RoundCoordinator
from rolecall.core.errors import ConfigError, TooFewClients, list_some
from rolecall.core.groups import Within
from rolecall.core.options import Configurable
from rolecall.core.tensors import Tensors
from rolecall.learn.privacy import SecureSumFailed

_WAIT_S = rc.option(0.0, "how long such a round first waits for clients to return or join", minimum=0)
_PAUSES_S = (2.0, 4.0, 8.0, 16.0)
"""The pause before each repetition of a round: a call can fail before its client is known to be lost."""


class ClientMinimum(msgspec.Struct, frozen=True):
    """How many clients a round needs to begin, and how long it waits for missing ones to return or join."""

    clients: int
    wait_s: float = 0.0


def make_client_minimum(min_clients: int | float | None, of: int, wait_s: float = 0.0) -> ClientMinimum | None:
    """Return the element `client_minimum` of a `MinimumGuard`; a float is a fraction of the `of` clients."""
    if min_clients is None:
        return None
    given: object = min_clients
    is_count = type(given) is not bool and isinstance(given, Integral) and 1 <= min_clients <= of
    if not is_count and not (isinstance(given, float) and 0 < given <= 1):
        hint = f"Give a number of clients from 1 to {of}, or a float above 0 and at most 1 for a fraction of them"
        raise ConfigError("min_clients", f"it is {min_clients!r}", hint=hint)
    _WAIT_S.check("min_clients", "min_clients_wait_s", wait_s)
    return ClientMinimum(Within(quorum=min_clients).least(of), wait_s)


class MinimumGuard(rc.Extension, RoundCoordinator):
    """Extends a coordinator: raises `TooFewClients` instead of starting a round with too few live clients."""

    client_minimum: ClientMinimum | None = rc.element(optional=True)
    counted_clients: rc.Group[rc.Role] = rc.many("trainers")
    _seen_clients: Mapping[rc.RoleId, None] = {}
    _last_counted: tuple[rc.RoleId, ...] = ()

    async def _run_round(self, round: int, params: Tensors) -> Tensors:
        if (minimum := self.client_minimum) is None:
            return await super()._run_round(round, params)
        pauses_s = list(_PAUSES_S)
        while True:
            await self._require_clients(minimum, round)
            try:
                return await super()._run_round(round, params)
            except SecureSumFailed:
                if not minimum.wait_s or not pauses_s:
                    raise
                if not self._may_repeat_round(round):
                    self.logger.warning("round %d is not repeated: that could expose a client (manual: Privacy)", round)
                    raise
            self.logger.warning("round %d will be repeated: too few clients were left in its secure sum", round)
            await anyio.sleep(min(pauses_s.pop(0), minimum.wait_s))

    async def _require_clients(self, minimum: ClientMinimum, round: int) -> None:
        if self.counted_clients.ids is not self._last_counted:
            self._last_counted = self.counted_clients.ids
            self._seen_clients = {**self._seen_clients, **dict.fromkeys(self._last_counted)}
        if len(self.counted_clients) < minimum.clients and minimum.wait_s:
            text = "round %d waits up to %g s for more clients: %d are available, and min_clients is %d"
            self.logger.warning(text, round, minimum.wait_s, len(self.counted_clients), minimum.clients)
            with awaiting_return(self, minimum.wait_s):
                await self.counted_clients.wait(minimum.clients)
        clients = self.counted_clients
        if len(clients) < minimum.clients:
            lost = [who for who in self._seen_clients if who not in clients]
            named = f" Lost: {list_some(lost)}." if lost else ""
            raise TooFewClients(
                f"round {round} has {len(clients)} clients, and min_clients is {minimum.clients}.{named} The model and "
                f"the metrics of {round - 1} rounds are kept. Lower min_clients, or restart lost clients with "
                'on_failure="rerun" and give them time with min_clients_wait_s.'
            )


class LeafMinimumGuard(MinimumGuard):
    """A `MinimumGuard` for a tree, which counts the members of the relationship `leaves`."""

    counted_clients: rc.Group[rc.Role] = rc.many("leaves")


class MinimumSettings(Configurable):
    """The keywords for a `MinimumGuard`."""

    min_clients: int | float | None = rc.option(
        None, "fail with `TooFewClients` when a round would start with fewer live clients: a count, or a fraction"
    )
    min_clients_wait_s: float = _WAIT_S


def with_min_clients(build: Build, role: rc.RoleSpec, clients: int, guard: type[rc.Role]) -> rc.RoleSpec:
    """Return a coordinator with the extension `guard`, if its builder was given `min_clients`."""
    if build["min_clients"] is None:
        if build["min_clients_wait_s"]:
            raise ConfigError("min_clients_wait_s", "it has no effect without min_clients", hint="Give both")
        return role
    if isinstance(build["min_clients"], float) and build.sites is not None and not build.sites.names:
        problem = f"a fraction needs the number of clients, which {build.sites.pattern!r} leaves open"
        raise ConfigError("min_clients", problem, hint="Give an integer")
    make_client_minimum(build["min_clients"], clients)  # fail before the run
    given = build.refer("min_clients", "min_clients_wait_s")
    options = {"min_clients": given["min_clients"], "of": clients, "wait_s": given["min_clients_wait_s"]}
    element = rc.ElementSpec(factory=make_client_minimum, options=options)
    return extend_role(role, guard, client_minimum=element)
