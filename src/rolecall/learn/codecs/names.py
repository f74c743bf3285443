"""The names of codecs, for `--set upload=NAME`."""

from __future__ import annotations

from functools import partial

from rolecall.core.call_text import means_none
from rolecall.core.errors import ConfigError
from rolecall.learn.codecs.base import Codec
from rolecall.learn.codecs.feedback import STC, ErrorFeedback
from rolecall.learn.codecs.floats import Half, Lossless, Uncompressed
from rolecall.learn.codecs.polyline import Polyline
from rolecall.learn.codecs.quantizers import QSGD, Quantize, ScaledSign
from rolecall.learn.codecs.sparse import Sparsify, Subsample
from rolecall.learn.codecs.text import Makers, build

CODECS: Makers = {
    "uncompressed": Uncompressed,
    "half": Half,
    "fp16": partial(Half, "float16"),
    "bf16": partial(Half, "bfloat16"),
    "lossless": Lossless,
    "quantize": Quantize,
    "polyline": Polyline,
    "qsgd": QSGD,
    "sign": ScaledSign,
    "topk": Sparsify,
    "randomk": Subsample,
    "ef": ErrorFeedback,
    "stc": STC,
}


def make_codec(given: Codec | str | None = None) -> Codec | None:
    """Return the codec that an option stands for, or None for None and `"none"`.

    Args:
        given: a codec, or text such as `"half"`, `"ef(topk(0.1))"` or `"mymodule:MyCodec(0.1)"`.

    Raises:
        ConfigError: it is not a codec, or one of its options is invalid.
    """
    if means_none(given):
        return None
    made: object = build(given, "codec", CODECS, CODECS) if isinstance(given, str) else given
    if isinstance(made, type):
        raise ConfigError("codec", f"{made.__name__} is a class", hint=f"Give an instance: {made.__name__}()")
    if not isinstance(made, Codec):
        hint = f"Give an object with the methods encode and decode, or one of {', '.join(CODECS)}"
        raise ConfigError("codec", f"an object of type {type(made).__name__} is not a codec", hint=hint)
    return made
