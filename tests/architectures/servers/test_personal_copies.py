"""Clients with personal models hold no further copy of a model while they wait for their turn."""

from __future__ import annotations

import gc
import tracemalloc
import weakref

import numpy as np

import rolecall as rc
from rolecall.architectures import local_only, moon
from rolecall.learn import MLP, Objective, load, personal


def test_a_model_with_personal_layers_is_assembled_when_it_is_read():
    body, memory = rc.Tensors({"w": np.ones(1 << 20)}), rc.Tensors({"local.b": np.zeros(2), "momentum": np.ones(1)})
    tracemalloc.start()
    try:
        own = personal(body, memory)
        assert list(own) == ["w", "b"] and tracemalloc.get_traced_memory()[1] < body.nbytes / 2
    finally:
        tracemalloc.stop()
    assert own.digest() == (body | rc.Tensors({"b": np.zeros(2)})).digest()
    assert not own["w"].flags.writeable


def test_a_tested_model_is_released_when_the_client_has_trained_again():
    models, alive = [], []

    class Watched(local_only.LocalOnlyTrainer):
        @rc.service
        async def evaluate(self, params: rc.Tensors, round: int) -> rc.learn.Score:
            if self.id.home == "client5":
                alive.append(sum(each() is not None for each in models))
                models.append(weakref.ref(self.own.params))
            return await super().evaluate(params, round)

    rc.run_sync(local_only.app(MLP, "digits", clients=5, rounds=3, local_steps=1, trainer=Watched), engine="sim")
    assert alive == [0, 0, 0]


def test_the_hooks_of_an_objective_do_not_keep_the_trained_module_alive():
    trained = []

    class Hooking(Objective):
        def on_start(self, net, context):
            net.register_forward_pre_hook(lambda *_: context.state.clear())
            trained.append(weakref.ref(context))

    model, data = MLP(), load("digits")
    gc.disable()  # a full collection is rare during a run
    try:
        model.train(model.parameters(), data, steps=1, objective=[moon.Contrastive(), Hooking()])
        assert trained[0]() is None
    finally:
        gc.enable()
