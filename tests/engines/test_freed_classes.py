"""A search that defines its roles in each trial must not keep what they refer to."""

from __future__ import annotations

import gc
import weakref

import numpy as np
import pytest

import rolecall as rc
from rolecall import learn
from rolecall.architectures import fedavg
from rolecall.architectures.base import CollectiveAggregator, Coordinator, Trainer

torch = pytest.importorskip("torch")


class Probing(rc.Extension):
    @rc.service
    async def probe(self) -> None: ...


def run_trial(engine, **options):
    large = np.zeros(3)

    class Counting(Trainer):
        async def fitted(self, params, step, seed):
            large[0] += 1
            return await super().fitted(params, step, seed)

    class Merging(CollectiveAggregator):
        async def merged(self, updates, params):
            large[1] += 1
            return await super().merged(updates, params)

    class Reading(rc.Extension):
        @rc.service
        async def read(self) -> float:
            return float(large[2])

    class Scaling(learn.Transform):
        def on_server(self, change, context):
            return change * (1 + large[2])

    data = learn.ArrayDataset(np.eye(8, 3, dtype=np.float32), np.arange(8) % 2)
    parts = {"trainer": rc.RoleSpec(Counting, extensions=[Probing]), "aggregator": Merging, "transforms": [Scaling()]}
    app = fedavg.app(torch.nn.Linear(3, 2), data, test=data, clients=2, rounds=2, **parts)
    app = rc.replace(app, "server/coordinator", rc.RoleSpec(Coordinator, extensions=[Reading]))
    rc.run_sync(app, engine=engine, **options)
    assert large[:2].all()
    return weakref.ref(large)


@pytest.mark.parametrize("engine", ["local", "sim"])
def test_classes_of_a_finished_trial_are_freed(engine, tmp_path):
    first = run_trial(engine, checkpoints=tmp_path)
    gc.collect()
    assert first() is None


def test_a_class_that_has_run_can_be_sent_to_the_workers_of_a_search():
    cloudpickle = pytest.importorskip("cloudpickle")

    class Own(Trainer):
        pass

    before = cloudpickle.dumps(Own.__rolecall_cache__)
    data = learn.ArrayDataset(np.eye(8, 3, dtype=np.float32), np.arange(8) % 2)
    rc.run_sync(fedavg.app(torch.nn.Linear(3, 2), data, test=data, clients=2, rounds=1, trainer=Own))
    assert cloudpickle.dumps(Own.__rolecall_cache__) == before
