"""Linear, invertible transforms of a model's vector, in whose coefficients a sharing method selects and averages."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np

from rolecall.core.errors import ConfigError, nearest
from rolecall.core.imports import require_package
from rolecall.core.tensor_buffers import Array


class IdentityTransform:
    """The coefficients are the values themselves."""

    width = 1  # the floats in a coefficient

    def count(self, size: int) -> int:
        """Return the number of coefficients of a vector of this size."""
        return size

    def forward(self, vector: Array) -> Array:
        """Return the coefficients, which the caller must not write to."""
        return vector

    def inverse(self, coefficients: Array, size: int) -> Array:
        """Return the vector."""
        return coefficients

    def from_floats(self, floats: Array) -> Array:
        """Return coefficients that were stored or sent as floats."""
        return floats


class FourierTransform(IdentityTransform):
    """The real FFT, scaled to keep the norm."""

    width = 2

    def count(self, size: int) -> int:
        return size // 2 + 1

    def forward(self, vector: Array) -> Array:
        return np.fft.rfft(vector, norm="ortho").astype(np.result_type(vector, np.complex64), copy=False)

    def inverse(self, coefficients: Array, size: int) -> Array:
        return np.fft.irfft(coefficients, size, norm="ortho").astype(coefficients.real.dtype, copy=False)

    def from_floats(self, floats: Array) -> Array:
        return np.ascontiguousarray(floats).view(np.result_type(floats, np.complex64))


class WaveletTransform(IdentityTransform):
    """A discrete wavelet transform with symmetric padding: the approximation, then the details from coarse to fine."""

    def __init__(self, wavelet: str, level: int) -> None:
        self.wavelet, self.level = wavelet, level
        self.filter_length = int(_filters(wavelet).dec_len)

    def count(self, size: int) -> int:
        lengths = self._lengths(size)
        return lengths[-1] + sum(lengths[1:])

    def forward(self, vector: Array) -> Array:
        pywt, details = _pywt(), []
        wavelet = _filters(self.wavelet)
        approximation = np.require(vector, requirements=["C", "W"])  # PyWavelets refuses read-only arrays
        for _ in range(self.level):
            approximation, detail = pywt.dwt(approximation, wavelet, "symmetric")
            details.append(detail)
        return np.concatenate([approximation, *reversed(details)])

    def inverse(self, coefficients: Array, size: int) -> Array:
        pywt, lengths = _pywt(), self._lengths(size)
        at = lengths[-1]
        vector = coefficients[:at]
        for length in reversed(lengths[:-1]):
            detail = coefficients[at : at + vector.size]
            at += vector.size
            vector = pywt.idwt(vector, detail, _filters(self.wavelet), "symmetric")[:length]
        return vector

    def _lengths(self, size: int) -> list[int]:
        """Return the length of the vector, and that of its approximation at each level."""
        lengths = [size]
        for _ in range(self.level):
            lengths.append((lengths[-1] + self.filter_length - 1) // 2)
        return lengths


def make_transform(who: object, name: str, level: int) -> IdentityTransform:
    """Return the transform `identity`, `fft`, or that of a wavelet's name."""
    if name == "identity":
        return IdentityTransform()
    if name == "fft":
        return FourierTransform()
    if name == "dmey":
        problem = "the wavelet 'dmey' only approximates Meyer's, so its inverse would distort the model in every round"
        raise ConfigError(type(who).__name__, problem, hint="Give an invertible wavelet, such as sym8 or coif5")
    wavelets = _pywt().wavelist(kind="discrete")
    if name not in wavelets:
        hint = f"Give identity, fft, or a wavelet such as haar or sym2.{nearest(name, ['identity', 'fft', *wavelets])}"
        raise ConfigError(type(who).__name__, f"transform is {name!r}", hint=hint)
    return WaveletTransform(name, level)


@cache
def _filters(wavelet: str) -> Any:
    return _pywt().Wavelet(wavelet)


@cache
def _pywt() -> Any:
    with require_package("pywt", needed_for="Sharing in a wavelet basis", extra="compression"):
        import pywt
    return pywt
