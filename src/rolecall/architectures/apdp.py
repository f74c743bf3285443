"""Asynchronous proactive data parallel, APDP (Zhao, Zhou and Gao 2021): PDP whose workers do not wait for the update.

Only the paper's abstract was available. In addition to the assumptions of `pdp`, we assume that a worker keeps
accumulating gradients on the old model until the new one arrives. It pushes those gradients, which are one version
stale, with the next update at full weight.
"""

from __future__ import annotations

from typing import ClassVar, Unpack

import rolecall as rc
from rolecall.architectures import keywords
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.pdp import PDP, ProactiveServer

__all__ = ("AsynchronousProactiveServer", "app")


class AsynchronousProactiveServer(ProactiveServer):
    """Lets the workers train while their gradients and the next model are being sent."""

    workers_keep_training: ClassVar[bool] = True


APDP = PDP.variant(
    "apdp",
    coordinator=AsynchronousProactiveServer,
    refuses={"fraction": "its workers never stop training, so none can sit out a step. Use pdp"},
)


@APDP.builder
def app(model: AnyModel, data: AnyData, **given: Unpack[keywords.APDP]) -> rc.App:
    """Build an application from a model and data, as `pdp.app` does."""
    return APDP.build(model, data, given)
