"""Architectures of distributed machine learning, one module each, written as roles."""

from __future__ import annotations

from rolecall.architectures.catalogue import (
    adaptive,
    asynchronous,
    federated,
    groups,
    peers,
    periodic,
    personal,
    servers,
)
from rolecall.architectures.catalogue.demo import Demo

__all__ = ("CATALOGUE", "Demo")

CATALOGUE: dict[str, Demo] = {
    name: demo
    for family in (federated, personal, servers, asynchronous, adaptive, peers, periodic, groups)
    for name, demo in family.DEMOS.items()
}
"""The architectures that learn the digits with `rolecall demo NAME`, and that `rolecall compare` sets side by side."""
