"""The resource monitor of a node."""

from __future__ import annotations

from rolecall.app.node_role import NodeRole


class MonitoredNode(NodeRole):
    """A node that reports its resource usage."""
