"""Types that annotations name: endpoints, handles, subscriptions and statuses."""

from __future__ import annotations

from rolecall.app.node_role import NodeStatus
from rolecall.core.channels import Bound
from rolecall.core.endpoints import (
    Endpoint,
    GroupCall,
    InboxEnd,
    ItemStream,
    Outcome,
    StreamEndpoint,
    Subscription,
    TaskEndpoint,
    TaskHandle,
    TopicEnd,
)
from rolecall.core.records import DeadLetter, Metric, Status
from rolecall.engines.handle import ControlHandle
from rolecall.runtime.hosting.node import ManagementRole, RoleStatus

__all__ = (
    "Bound",
    "ControlHandle",
    "DeadLetter",
    "Endpoint",
    "GroupCall",
    "InboxEnd",
    "ItemStream",
    "ManagementRole",
    "Metric",
    "NodeStatus",
    "Outcome",
    "RoleStatus",
    "Status",
    "StreamEndpoint",
    "Subscription",
    "TaskEndpoint",
    "TaskHandle",
    "TopicEnd",
)
