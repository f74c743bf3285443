"""Measure the codecs on a model of 11 million parameters, beside `torch.topk`.

    python benchmarks/codec_speed.py                  every codec
    python benchmarks/codec_speed.py "topk(0.1)"      only these

Prints the size of each message on the wire, its error, and the processor time on one thread to encode and to decode it
(the least of `--repeats`). Exits with 1 if top-k at 10 %, indices included, takes more than twice the time of
`torch.topk` alone. That is timed at its fastest: unsorted, and with the magnitudes computed beforehand.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from rich.console import Console
from rich.table import Table

import rolecall as rc
from rolecall.learn.codecs import make_codec
from rolecall.wire.serialization.codec import encode

TOP_K = "topk(0.1)"
CODECS = (
    "lossless",
    "half",
    "bf16",
    "quantize(8)",
    "quantize(4)",
    "qsgd(16)",
    "sign",
    TOP_K,
    "ef(topk(0.1))",
    "topk(0.1, half)",
    "randomk(0.1)",
    "stc(0.01)",
)


def measure_seconds(function: Callable[[], object], repeats: int) -> float:
    """Return the least processor time of some calls."""
    times = []
    for _ in range(repeats):
        started = time.process_time()
        function()
        times.append(time.process_time() - started)
    return min(times)


def main() -> None:
    """Measure, and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("codecs", nargs="*", default=CODECS)
    parser.add_argument("--parameters", type=int, default=11_000_000)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    torch.set_num_threads(1)
    rng = np.random.default_rng(0)
    values = 0.01 * rng.standard_normal(options.parameters, np.float32)
    delta = rc.Tensors({f"layer{at}": layer for at, layer in enumerate(np.array_split(values, 62))})

    table = Table("codec", "MB", "of float32", "relative error", "encode ms", "decode ms", box=None)
    totals_s = {}
    for name in options.codecs:
        codec = make_codec(name)
        if codec is None:
            continue
        encoded, state = codec.encode(delta, None, rng)
        encode_s = measure_seconds(partial(codec.encode, delta, state, rng), options.repeats)
        decode_s = measure_seconds(partial(codec.decode, encoded, delta), options.repeats)
        totals_s[name] = encode_s + decode_s
        size = sum(map(len, encode(encoded)))
        error = codec.decode(encoded, delta).distance(delta) / delta.norm()
        sizes = (f"{size / 1e6:.2f}", f"{size / delta.nbytes:.1%}")
        table.add_row(name, *sizes, f"{error:.2g}", f"{encode_s * 1e3:.0f}", f"{decode_s * 1e3:.0f}")
    console = Console(highlight=False, soft_wrap=True)
    console.print(table)

    if TOP_K in totals_s:
        magnitudes = torch.from_numpy(values).abs()
        torch_s = measure_seconds(partial(torch.topk, magnitudes, values.size // 10, sorted=False), options.repeats)
        ratio = totals_s[TOP_K] / torch_s
        console.print(f"{TOP_K}: {totals_s[TOP_K] * 1e3:.0f} ms, torch.topk: {torch_s * 1e3:.0f} ms, ratio {ratio:.2f}")
        sys.exit(ratio > 2)


if __name__ == "__main__":
    main()
