"""Codecs compress updates for sending. Pass one to a builder as `upload=`, `download=` or `sharing=`."""

from __future__ import annotations

from rolecall.learn.codecs.base import Codec, Encoded, MalformedUpdate, VectorCodec, decode_update
from rolecall.learn.codecs.elias import decode_indices, encode_indices
from rolecall.learn.codecs.feedback import STC, ErrorFeedback
from rolecall.learn.codecs.floats import Half, Lossless, Uncompressed
from rolecall.learn.codecs.names import make_codec
from rolecall.learn.codecs.polyline import Polyline
from rolecall.learn.codecs.quantizers import QSGD, Quantize, ScaledSign
from rolecall.learn.codecs.sparse import Sparsify, Subsample

__all__ = (
    "QSGD",
    "STC",
    "Codec",
    "Encoded",
    "ErrorFeedback",
    "Half",
    "Lossless",
    "MalformedUpdate",
    "Polyline",
    "Quantize",
    "ScaledSign",
    "Sparsify",
    "Subsample",
    "Uncompressed",
    "VectorCodec",
    "decode_indices",
    "decode_update",
    "encode_indices",
    "make_codec",
)
