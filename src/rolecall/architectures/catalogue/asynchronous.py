"""Demos of asynchronous federated learning."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {}
