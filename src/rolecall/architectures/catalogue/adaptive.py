"""Demos of architectures that adapt the work to each device."""

from __future__ import annotations

from rolecall.architectures.catalogue.demo import Demo

DEMOS: dict[str, Demo] = {}
