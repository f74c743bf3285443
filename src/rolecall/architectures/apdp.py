"""Asynchronous proactive data parallel, APDP (Zhao, Zhou and Gao 2021): PDP whose workers do not wait for the update.

Only the paper's abstract was available. In addition to the assumptions of `pdp`, we assume that a worker keeps
accumulating gradients on the old model until the new one arrives. It pushes those gradients, which are one version
stale, with the next update at full weight.
"""

from __future__ import annotations

from typing import ClassVar, Unpack

import rolecall as rc
from rolecall.architectures.base.building.old_settings import ServerSettings
from rolecall.architectures.base.families.elements import AnyData, AnyModel
from rolecall.architectures.pdp import ProactiveServer, build
from rolecall.learn import DEFAULT_BATCH_SIZE

__all__ = ("AsynchronousProactiveServer", "app")


class AsynchronousProactiveServer(ProactiveServer):
    """Lets the workers train while their gradients and the next model are being sent."""

    workers_keep_training: ClassVar[bool] = True


def app(
    model: AnyModel,
    data: AnyData,
    *,
    samples: int = 256,
    period_s: float | None = None,
    batch_size: int = DEFAULT_BATCH_SIZE,
    shards: int = 1,
    **common: Unpack[ServerSettings],
) -> rc.App:
    """Build an application for `rc.run` from a model and data; options as for `pdp.app`."""
    return build("apdp", AsynchronousProactiveServer, model, data, samples, period_s, batch_size, shards, common)
