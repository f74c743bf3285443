"""Puts the torch tensors of a snapshot back on their devices; those in messages always arrive on the CPU."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

logger = logging.getLogger(__name__)


class _Restoring(threading.local):
    devices: dict[str, Any] | None = None
    """The devices that were chosen for saved ones, while a snapshot is restored."""


_restoring = _Restoring()


@contextmanager
def restoring_devices() -> Iterator[None]:
    """Have `restore_device` move tensors in this thread; the body must not await.

    Only the node that runs a role does so: the conductor reads snapshots, too, and should not take a GPU for that.
    """
    before = _restoring.devices
    _restoring.devices = {} if before is None else before
    try:
        yield
    finally:
        _restoring.devices = before


def restore_device(value: Any, saved: str, *, is_trainable: bool = False) -> Any:
    """Return a tensor or module on the device that it was saved from or, without that, on this node's default.

    A tensor that `is_trainable` requires gradients again. Outside `restoring_devices`, the value stays as it is.
    """
    chosen = _restoring.devices
    if chosen is None:
        return value
    if saved not in chosen:
        chosen[saved] = _choose_device(saved)
    try:
        value = value.to(chosen[saved])
    except TypeError as error:  # such as float64 on MPS
        logger.warning("a tensor of a snapshot stays on the CPU: %s", error)
    return value.requires_grad_(value.is_floating_point() or value.is_complex()) if is_trainable else value


def _choose_device(saved: str) -> Any:
    """Return the saved device if it exists here, else this process's accelerator, else the CPU."""
    import torch

    kind, _, index = saved.partition(":")
    if kind == "cpu":
        return torch.device("cpu")
    found = torch.accelerator.current_accelerator() if torch.accelerator.device_count() else None
    if found is not None and found.type == kind and int(index or 0) < torch.accelerator.device_count():
        return torch.device(saved)
    device = torch.device("cpu" if found is None else found.type)
    logger.warning("a snapshot has tensors on %s, which this node does not have; they are now on %s", saved, device)
    return device
