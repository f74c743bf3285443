"""The parameter server, whose workers run at their own pace."""

from __future__ import annotations
