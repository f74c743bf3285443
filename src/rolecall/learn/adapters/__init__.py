"""Models of Keras, JAX and scikit-learn as a `Model`. Each library is imported on first use."""

from __future__ import annotations
