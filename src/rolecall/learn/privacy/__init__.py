"""Secure aggregation and differential privacy: the options `secure=` and `privacy=`, and the parts behind them."""

from __future__ import annotations

from rolecall.core.privacy_account import ClientSampling, NoisyRounds
from rolecall.learn.privacy.accounting import compute_epsilon
from rolecall.learn.privacy.fixed_point import FixedPoint, FixedPointOverflow
from rolecall.learn.privacy.mechanisms import CentralDP, GaussianPrivacy, LocalDP, clip_change
from rolecall.learn.privacy.names import make_privacy, make_secure
from rolecall.learn.privacy.secagg import MaskingClient, Neighbourhood, PublicKeys, SecureSumFailed, UnmaskingServer
from rolecall.learn.privacy.secure_sum import SecureSum

__all__ = (
    "CentralDP",
    "ClientSampling",
    "FixedPoint",
    "FixedPointOverflow",
    "GaussianPrivacy",
    "LocalDP",
    "MaskingClient",
    "Neighbourhood",
    "NoisyRounds",
    "PublicKeys",
    "SecureSum",
    "SecureSumFailed",
    "UnmaskingServer",
    "clip_change",
    "compute_epsilon",
    "make_privacy",
    "make_secure",
)
