"""Secure aggregation and differential privacy."""

from __future__ import annotations
