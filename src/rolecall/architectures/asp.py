"""Asynchronous parallel, ASP (Dean et al. 2012): `w -= lr * g` for each push, and no worker waits for another."""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures.base.building.old_settings import ServerSettings
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import parameter_server_app
from rolecall.architectures.base.server.gradients import GradientServer
from rolecall.learn import DEFAULT_BATCH_SIZE

__all__ = ("AsynchronousServer", "app")


class AsynchronousServer(GradientServer):
    """Applies each gradient on arrival with the full learning rate; no worker waits."""

    def scale_lr(self, gradients: int) -> float:
        return 1.0


def app(
    model: AnyModel,
    data: AnyData,
    *,
    batch_size: int = DEFAULT_BATCH_SIZE,
    shards: int = 1,
    **common: Unpack[ServerSettings],
) -> rc.App:
    """Build an application for `rc.run` from a model and data; options as for `ps.app`.

    With n workers, a round has n steps instead of the one step of `ps`, so start with `lr` divided by n.
    """
    return parameter_server_app(
        "asp", AsynchronousServer, model, data, common, pushes="gradient", batch_size=batch_size, shards=shards
    )
