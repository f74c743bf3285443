"""Asynchronous parallel, ASP (Dean et al. 2012): `w -= lr * g` for each push, and no worker waits for another."""

from __future__ import annotations

from typing import Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.base.families.servers import GRADIENT_SERVERS
from rolecall.architectures.base.server.combining import SamplingServer
from rolecall.architectures.base.server.gradients import GradientServer

__all__ = ("AsynchronousServer", "app")


class AsynchronousServer(GradientServer, SamplingServer, takes="rounds lr quorum deadline_s fraction"):
    """Applies each gradient on arrival with the full learning rate; no worker waits."""

    def scale_lr(self, gradients: int) -> float:
        return 1.0


ASP = GRADIENT_SERVERS.variant("asp", coordinator=AsynchronousServer)


@ASP.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.ASP]) -> rc.App:
    """Build an application from a model and data, as `ps.app` does.

    With n workers, a round has n steps instead of the one step of `ps`, so start with `lr` divided by n.
    """
    return ASP.build(model, data, given)
