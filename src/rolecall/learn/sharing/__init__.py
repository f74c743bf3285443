"""Sharing methods: what a peer sends to its neighbours, and how it merges. Give one to a builder as `sharing=`."""

from __future__ import annotations

from rolecall.learn.sharing.base import Sharing, SharingNeeds, SharingState, check_sharing, decode_shared
from rolecall.learn.sharing.choco import Choco
from rolecall.learn.sharing.full import Full
from rolecall.learn.sharing.names import make_sharing

__all__ = ("Choco", "Full", "Sharing", "SharingNeeds", "SharingState", "check_sharing", "decode_shared", "make_sharing")
