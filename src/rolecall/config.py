"""The less common parts of an `rc.App`: presets, aliases, late nodes, limits, containers and emulated links."""

from __future__ import annotations

from rolecall.app.spec import Alias, Containers, Later, Limits, LinkSpec, PodSettings, Preset, Recovery, StopAfter

__all__ = ("Alias", "Containers", "Later", "Limits", "LinkSpec", "PodSettings", "Preset", "Recovery", "StopAfter")
