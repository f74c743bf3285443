"""The bulk synchronous parameter server, BSP (Li et al. 2014): `w -= lr * mean(g_i)` when all workers have pushed.

It is SSP with a staleness of 0.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import GRADIENT_SERVERS
from rolecall.architectures.ssp import StaleSynchronousServer

__all__ = ("app",)

PS = GRADIENT_SERVERS.variant("ps", coordinator=StaleSynchronousServer, fixed={"staleness": 0}, refuses={"rule": None})


@PS.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.PS]) -> rc.App:
    """Build an application from a model and data, as `fedavg.app` does.

    A round is as many gradients as there are workers. `lr` is the learning rate of the model's optimizer, which runs on
    the server.
    """
    return PS.build(model, data, given)
