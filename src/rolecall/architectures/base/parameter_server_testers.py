"""Tests on the workers' held-out data that are no barrier for an asynchronous server."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import rolecall as rc
from rolecall.architectures.base.parameter_server import ParameterServer
from rolecall.architectures.base.stoppers import EarlyStopper
from rolecall.architectures.base.testers import ClientTester
from rolecall.core.tensors import Tensors
from rolecall.learn.metrics import Measured

__all__ = ("BackgroundClientTester",)

MOST_TESTS: Final = 3
"""How many tests may wait for a slow worker; each keeps a version of the model in memory."""


class BackgroundClientTester(rc.Extension, ClientTester, ParameterServer):
    """Extends a server that has a `ClientTester`: it keeps serving while the workers test.

    A round is not tested while `MOST_TESTS` earlier tests are unfinished. The server waits only at a barrier,
    after the last round, and with early stopping, which needs the result.
    """

    async def _prepare(self) -> None:
        await super()._prepare()
        self._under_test: dict[int, Tensors] = {}

    async def test_on_clients(self, round: int, params: Tensors) -> None:
        if not self.clocks.busy or round == self.rounds or isinstance(self, EarlyStopper):
            await super().test_on_clients(round, params)
        elif len(self._under_test) < MOST_TESTS:
            self._under_test[round] = params
            self.run_in_background(self._test_in_background, round)

    async def _test_in_background(self, round: int) -> None:
        await super().test_on_clients(round, self._under_test[round])
        del self._under_test[round]

    def log_means(self, round: int, prefix: str, measured: Iterable[Measured], **more: int) -> None:
        if prefix != "client" or round not in self._under_test:
            super().log_means(round, prefix, measured, **more)
            return
        self.tested_params = self._under_test[round]  # for the best model: the role's state is that of a later round
        super().log_means(round, prefix, measured, **more)
        del self.tested_params
