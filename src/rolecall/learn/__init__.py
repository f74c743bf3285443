"""Models, data sets, partitioning and averaging. Importing it does not import torch."""

from __future__ import annotations

from rolecall.learn.data.dataset import *
from rolecall.learn.data.items import *
from rolecall.learn.data.loading import *
from rolecall.learn.data.partitioning import *
from rolecall.learn.data.views import *
from rolecall.learn.merging import *
from rolecall.learn.metrics import *
from rolecall.learn.model import *
from rolecall.learn.models import *
from rolecall.learn.plans import *
from rolecall.learn.pytorch.model import *
