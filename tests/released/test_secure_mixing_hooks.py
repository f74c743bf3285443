"""An extension of `SecureMixing` that was written for 0.3.0 is still called."""

from __future__ import annotations

import numpy as np
from msgspec import structs

import rolecall as rc
from rolecall.architectures import dpsgd
from rolecall.learn import ArrayDataset, LogisticRegression


class Counting(dpsgd.SecureMixing):
    async def send_masked(self, secure, params, round):
        self.log(sent_to=(degree := await super().send_masked(secure, params, round)))
        return degree

    async def receive_mean(self, secure, like, round):
        mean, degrees = await super().receive_mean(secure, like, round)
        self.log(heard=len(degrees))
        return mean, degrees


def test_overrides_of_send_masked_and_receive_mean_are_called():
    data = ArrayDataset(np.random.default_rng(0).normal(size=(8, 64)).astype(np.float32), np.arange(8))
    app = dpsgd.app(LogisticRegression, [data] * 4, test=data, topology="ring", secure="secagg", rounds=2)

    def extend(role):
        return structs.replace(role, extensions=[Counting if x is dpsgd.SecureMixing else x for x in role.extensions])

    roles = {node: {name: extend(role) for name, role in own.items()} for node, own in app.roles.items()}
    history = rc.run_sync(structs.replace(app, roles=roles), engine="sim", seed=1)
    assert history.last("sent_to") == history.last("heard") == 2
    assert history.digest == rc.run_sync(app, engine="sim", seed=1).digest
