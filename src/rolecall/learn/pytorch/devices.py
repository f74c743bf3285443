"""The devices that modules compute on: the processor, or a GPU of the machine that the client runs on."""

from __future__ import annotations

import re
from contextlib import AbstractContextManager, nullcontext
from typing import TypeAlias
from zlib import crc32

import torch
from torch import nn

from rolecall.core.context import HERE
from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.randomness import taking_turns

Device: TypeAlias = "str | torch.device"
CPU = torch.device("cpu")


def checked_device(choice: Device | None, module: nn.Module) -> Device:
    """Return the device that a user has chosen, by default the one that the module is on.

    No GPU is looked for: processes that are forked from this one could not use any then.
    """
    if choice is None:
        return next((value.device for value in module.parameters()), CPU)
    if choice == "auto":
        return choice
    try:
        return torch.device(choice)
    except (RuntimeError, TypeError) as error:
        hint = "Give 'auto', 'cpu', 'cuda' or one such as 'cuda:1'"
        raise ConfigError("TorchModel", f"device is {choice!r}: {summary_of(error)}", hint=hint) from None


def device_here(choice: Device) -> torch.device:
    """Return the device to compute on now.

    `auto` spreads the clients over the GPUs of the machine by the numbers in their names, the same in each round and in
    each process; it is the processor where there is no GPU. Raises `ConfigError` for another device that is missing.
    """
    if choice != "auto" and (device := torch.device(choice)).type == "cpu":
        return device
    there = torch.accelerator.device_count()
    found = torch.accelerator.current_accelerator() if there else None
    if choice != "auto":
        if found is None or found.type != device.type or (device.index or 0) >= there:
            where = f"the machine of {HERE.get() or 'this process'} has no such device"
            raise ConfigError(
                "TorchModel", f"device is {str(device)!r}: {where}", hint="device='auto' uses what is available"
            )
        return device
    return CPU if found is None else torch.device(found.type, _number(HERE.get() or "") % there)


def choose_optimizer_device(choice: Device) -> torch.device:
    """Return the device for a step along a received gradient; a server needs no GPU, although its workers have one."""
    try:
        device = device_here(choice)
    except ConfigError:
        return CPU
    return CPU if device.type == "mps" else device  # nothing stays there between steps


def exclusive(device: torch.device) -> AbstractContextManager[None]:
    """Return a context to compute on a device in; Apple's GPUs take one thread at a time (torch's MPS back end).

    It is the lock of the random generators: with a second one, threads that take both could wait for each other.
    """
    return taking_turns() if device.type == "mps" else nullcontext()


def _number(node: str) -> int:
    """Return the number of a node from 0, such as 6 for client7."""
    digits = re.search(r"\d+$", node)
    return int(digits[0]) - 1 if digits else crc32(node.encode())
