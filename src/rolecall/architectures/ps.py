"""The bulk synchronous parameter server, BSP (Li et al. 2014): `w -= lr * mean(g_i)` when all workers have pushed.

It is SSP with a staleness of 0.
"""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures.base.building.old_settings import ServerSettings
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import parameter_server_app
from rolecall.architectures.ssp import StaleSynchronousServer
from rolecall.learn import DEFAULT_BATCH_SIZE

__all__ = ("app",)


def app(
    model: AnyModel,
    data: AnyData,
    *,
    batch_size: int = DEFAULT_BATCH_SIZE,
    shards: int = 1,
    **common: Unpack[ServerSettings],
) -> rc.App:
    """Build an application for `rc.run` from a model and data; options as for `fedavg.app`, with 100 rounds by default.

    A round is as many gradients as there are workers. `lr` is the learning rate of the model's optimizer, which runs on
    the server. `deadline_s` limits each job, and `quorum` is how many workers must remain.

    Args:
        batch_size: the number of samples per gradient; by default that of the `DataLoader` that provides the data, or
            else 32.
        shards: the number of nodes that the model's tensors and their optimizer state are divided among.
    """
    return parameter_server_app(
        "ps", StaleSynchronousServer, model, data, common, pushes="gradient", batch_size=batch_size, shards=shards
    )
