"""Sharing methods: what a peer sends to its neighbours, and how it merges. Give one to a builder as `sharing=`."""

from __future__ import annotations

from rolecall.learn.sharing.base import Sharing, SharingNeeds, SharingState, check_sharing, decode_shared
from rolecall.learn.sharing.choco import Choco
from rolecall.learn.sharing.full import Full
from rolecall.learn.sharing.names import make_sharing
from rolecall.learn.sharing.partial import FixedSets, PartialSharing, RandomSubset, RoundRobin
from rolecall.learn.sharing.schedules import GrowingFraction, ManualFraction, RandomFraction, RandomGrowingFraction
from rolecall.learn.sharing.topk import JWINS, TopK

__all__ = (
    "JWINS",
    "Choco",
    "FixedSets",
    "Full",
    "GrowingFraction",
    "ManualFraction",
    "PartialSharing",
    "RandomFraction",
    "RandomGrowingFraction",
    "RandomSubset",
    "RoundRobin",
    "Sharing",
    "SharingNeeds",
    "SharingState",
    "TopK",
    "check_sharing",
    "decode_shared",
    "make_sharing",
)
