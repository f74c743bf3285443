"""The options that roles of several kinds share. A role declares one as `lr: LearningRate = options.LR`."""

from __future__ import annotations

import math
from numbers import Integral

from rolecall.core.options import option
from rolecall.learn import DEFAULT_BATCH_SIZE

ROUNDS = option(doc="the number of rounds", minimum=0)
LR = option(0.1, "the learning rate, or a function of the round, which counts from 1", minimum=0)
EPOCHS = option(1, "the passes over a client's data in one round or job", minimum=1)
LOCAL_STEPS = option(None, "the optimizer steps in one round or job, instead of `epochs`", minimum=1)
BATCH_SIZE = option(DEFAULT_BATCH_SIZE, "by default that of the `DataLoader` that provides the data, or 32", minimum=1)
KEEP_OPTIMIZER = option(False, "keep each client's optimizer state between rounds instead of resetting it")
MU = option(0.0, "the weight of the proximal term, which keeps a client near the model that it received", minimum=0)
FRACTION = option(1.0, "the fraction of the clients that train in a round", above=0, maximum=1)
TEST_EVERY = option(1, "the number of rounds from one test to the next; the last round is always tested", minimum=1)
NODES = option(None, "another name for `clients`", minimum=1)
QUORUM = option(
    0.5,
    "how many of the called clients must succeed: a fraction, or an int for a count; 0 skips a round without updates",
    valid=lambda value: 0 < value <= 1 or (value >= 0 and isinstance(value, Integral)),
    hint="Give a fraction above 0 and at most 1, or an int for a number of replies",
)
DEADLINE_S = option(
    None,
    "how long a round waits for the others; None for no limit",
    above=0,
    maximum=math.inf,
    hint="Give a number of seconds above 0, or None to wait without a limit",
)
