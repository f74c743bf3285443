"""A workaround for a race in MKL, which computes `sqrt`, `exp`, `log` and others for torch on x86.

MKL 2024 detects the processor in the first such call of a process, and publishes an intermediate value while it does.
Another thread that calls at that moment gets a kernel of low precision, with relative errors up to 3e-4. Adam takes a
square root in each step, so a run could differ from the next. See https://github.com/pytorch/pytorch/issues/188792.
"""

from __future__ import annotations

import sys
import threading
from typing import Any, Final

from rolecall.core.python_internals import is_imported

_lock: Final = threading.Lock()
_is_initialized = False


def initialize_vector_math() -> None:
    """Make the first call in one thread while the others wait. Do nothing until torch is imported."""
    global _is_initialized
    if _is_initialized or not is_imported("torch"):
        return
    with _lock:
        torch: Any = sys.modules["torch"]
        torch.ones(1, dtype=torch.float32, device="cpu").sqrt()
        _is_initialized = True
