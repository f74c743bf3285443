"""Tests on the workers' held-out data that are no barrier for an asynchronous server."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

import anyio

import rolecall as rc
from rolecall.architectures.base.server.parameter_server import ParameterServer
from rolecall.architectures.base.stoppers import EarlyStopper
from rolecall.architectures.base.training.testers import ClientTester
from rolecall.core.tensors import Tensors
from rolecall.learn.metrics import Measured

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
        self._latest_test = anyio.Event()  # each test waits for the one before, so that scores are logged in order
        self._latest_test.set()

    async def test_on_clients(self, round: int, params: Tensors) -> None:
        if not self.clocks.busy or round == self.rounds or isinstance(self, EarlyStopper):
            await self._latest_test.wait()
            await super().test_on_clients(round, params)
        elif len(self._under_test) < MOST_TESTS:
            self._under_test[round] = params
            earlier, self._latest_test = self._latest_test, anyio.Event()
            self.run_in_background(self._test_in_background, round, earlier, self._latest_test)

    async def _prepare_testers(self, round: int) -> Collection[rc.RoleId]:
        hung = self._late_testers & self.progress.excluded.keys()  # until one of their jobs succeeds
        return {*hung, *await super()._prepare_testers(round)}

    async def _test_in_background(self, round: int, earlier: anyio.Event, done: anyio.Event) -> None:
        try:
            await earlier.wait()
            await super().test_on_clients(round, self._under_test[round])
        finally:
            del self._under_test[round]
            done.set()

    def log_means(self, round: int, prefix: str, measured: Iterable[Measured], **more: float) -> None:
        if prefix != "client" or round not in self._under_test:
            super().log_means(round, prefix, measured, **more)
            return
        self.tested_params = self._under_test[round]  # for the best model: the role's state is that of a later round
        super().log_means(round, prefix, measured, **more)
        del self.tested_params
