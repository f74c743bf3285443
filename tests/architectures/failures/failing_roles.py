"""Clients that fail in processes of their own."""

from __future__ import annotations

import os
import signal

import rolecall as rc
from rolecall.architectures import fedavg, gossip
from rolecall.learn import Update


class Killed(fedavg.Trainer):
    """Its process ends in the second round."""

    async def train(self, params: rc.Tensors, round: int) -> Update:
        if round == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        return await super().train(params, round)


class Raising(fedavg.Trainer):
    async def train(self, params: rc.Tensors, round: int) -> Update:
        raise KeyError("label")


class KilledNode(gossip.GossipNode):
    """Its process ends in the second round."""

    async def run_local_steps(self, params: rc.Tensors, round: int) -> rc.Tensors:
        if round == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return await super().run_local_steps(params, round)
