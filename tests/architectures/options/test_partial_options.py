"""Options that apply only in part beside others get a warning."""

from __future__ import annotations

import pytest

from rolecall.architectures import cosgd, dpsgd, easgd, fednova
from rolecall.learn import ClipNorm, LogisticRegression, WeightedMean

UNEVEN = [[0.9, 0.1], [0.1, 0.9]]


@pytest.mark.parametrize(
    ("builder", "options", "warning"),
    [
        (fednova, {"rule": "median"}, "rule= does not apply to the mean number of steps"),
        (fednova, {"rule": WeightedMean("equal")}, "rule= does not apply to the mean number of steps"),
        (fednova, {"rule": WeightedMean("samples"), "transforms": [ClipNorm(on="result")]}, None),
        (fednova, {"transforms": "clip_norm(0.5)"}, "rescales the updates after ClipNorm"),
        (easgd, {"sharing": "fixed_sets(2)"}, "ignores the mixing weights"),
        (cosgd, {"weights": UNEVEN, "sharing": "topk_per_parameter"}, "ignores the mixing weights"),
        (easgd, {"sharing": "fixed_sets(2, averaging=weighted)"}, None),
        (dpsgd, {"sharing": "fixed_sets(2)"}, None),
    ],
)
def test_builder_warns(builder, options, warning, caplog):
    builder.app(LogisticRegression, "digits", clients=2, **options)
    assert warning in caplog.text if warning else not caplog.text
