from __future__ import annotations

import re
import threading

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.comparing.fingerprints import Fingerprint


@pytest.mark.parametrize(
    "make",
    [
        lambda n: rc.Tensors({"mask": np.full(3, n, np.float32)}),
        lambda n: pytest.importorskip("pandas").DataFrame({"a": [n]}),
        lambda n: (torch.eye(2) * n).to_sparse(),
        lambda n: np.array([str(n)]),
        lambda n: re.compile(str(n)),
        lambda n: (threading.Lock(), n),
        np.random.default_rng,
    ],
)
def test_it_follows_the_contents(make):
    def digest(number):
        fingerprint = Fingerprint()
        fingerprint.reference([make(number)])
        return fingerprint.digest()

    assert digest(1) == digest(1) != digest(2)
