"""The JAX adapter; `test_keras_and_jax.py` runs this file."""

from __future__ import annotations

import math
import sys
from typing import NamedTuple

import jax
import numpy as np
import optax
import pytest

import rolecall as rc
from rolecall import learn
from rolecall.architectures import diloco, dpsgd, fedavg, ssp
from rolecall.core.notices import forget_warnings
from rolecall.learn import JaxModel
from tests.learn.adapters.common import (
    CLASSES,
    TARGETS,
    X,
    assert_close,
    check_augmentation,
    check_engines,
    check_resume,
    check_seeds,
    make_padded,
    run,
    run_manual,
)

pytestmark = pytest.mark.integration


def init(key):
    return {"layer": [jax.random.normal(key, (4, 3)), np.zeros(3)], "mean": np.zeros(4)}


def loss(params, x, y):
    logits = (x - params["mean"]) @ params["layer"][0] + params["layer"][1]
    state = {"mean": 0.9 * params["mean"] + 0.1 * x.mean(0)}
    return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean(), {}, state


def loss_with_dropout(params, x, y, key, train):
    return loss(params, x * jax.random.bernoulli(key, 0.8, x.shape) if train else x, y)


def squared_error(w, x, y):
    return ((x @ w - y) ** 2).mean()


def make():
    return JaxModel(init, loss_with_dropout, optax.adam, state=("mean",))


def test_one_client_equals_optax(caplog):
    tree, optimizer = init(jax.random.key(0)), optax.adamw(optax.linear_schedule(0.1, 0.01, 4), weight_decay=0.1)
    model = JaxModel(tree, loss, optimizer, state=("mean",))
    final = run(fedavg, model, clients=1, epochs=2, batch_size=48, keep_optimizer=True).final

    @jax.jit
    def step(tree, state):
        gradient = jax.grad(lambda tree: loss(tree, X, CLASSES.y)[0])(tree)
        updates, state = optimizer.update(gradient["layer"], state, tree["layer"])
        return {"layer": optax.apply_updates(tree["layer"], updates), **loss(tree, X, CLASSES.y)[2]}, state

    state = optimizer.init(tree["layer"])
    for _ in range(4):
        tree, state = step(tree, state)
    assert_close(jax.tree.leaves(model.export(final)), jax.tree.leaves(tree))
    assert "lr=" not in caplog.text
    model.fit(final, CLASSES, lr=0.3, batch_size=48)
    assert "lr= has no effect" in caplog.text


def test_proximal_term_and_control_equal_numpy():
    model, w, gradients = JaxModel(np.ones(4), squared_error), np.ones(4), []
    found = model.fit(model.parameters(), TARGETS, epochs=2, lr=0.05, mu=0.5, control=model.parameters() * 0.3, seed=3)
    for batch in learn.batches(TARGETS, 32, epochs=2, seed=3):
        gradients.append(2 * batch.x.T @ (batch.x @ w - batch.y) / len(batch))
        w -= 0.05 * (gradients[-1] + 0.3 + 0.5 * (w - 1))
    score = model.evaluate(found.params, TARGETS)
    expected = w, np.mean(gradients, 0), squared_error(w, X, TARGETS.y)
    assert_close([found.params.flat, found.extra.flat, score.loss], expected)
    assert math.isnan(score.accuracy)


def test_undeclared_state_is_refused():
    model = JaxModel(init, loss)
    with pytest.raises(rc.errors.ConfigError, match="state= names"):
        model.fit(model.parameters(), CLASSES)


def test_initial_weights_follow_the_seed():
    check_seeds(make)
    check_seeds(make())


def test_resume(tmp_path):
    check_resume(make(), tmp_path, keep_optimizer=True)


def test_a_model_is_equal_on_processes():
    check_engines(fedavg, make())


@pytest.mark.soak
def test_a_function_is_equal_on_processes():
    check_engines(dpsgd, make, workers=2)


def test_manual_runs_without_torch():
    names, test = run_manual("jax.md"), learn.test_set("digits")
    accuracy = np.mean(names["Net"]().apply(names["variables"], test.x, False).argmax(1) == test.y)
    assert accuracy > 0.8
    assert float(accuracy) == pytest.approx(names["history"].last("accuracy"))
    assert "torch" not in sys.modules


def test_each_model_and_run_reads_the_variables_of_its_loss_again():
    def pull(w, x, y):
        return (w - target) ** 2

    model = JaxModel(0.0, pull)
    for target in 1, 2:
        assert run(fedavg, model, TARGETS, lr=0.5).final["params"] == target
    target, model = 3, JaxModel(0.0, pull)
    assert model.evaluate(model.parameters(), TARGETS).loss == 9


def test_a_callable_pytree_is_not_an_init_function():
    class Linear(NamedTuple):
        w: jax.Array

        def __call__(self, x):
            return x @ self.w

    model = JaxModel(Linear(np.zeros(4)), lambda net, x, y: ((net(x) - y) ** 2).mean())
    plain = run(fedavg, JaxModel(np.zeros(4), squared_error), TARGETS).final["params"]
    assert_close([model.export(run(fedavg, model, TARGETS).final)(X)], [X @ plain])
    with pytest.raises(rc.errors.ConfigError, match="not an array"):
        JaxModel([np.zeros(4), jax.nn.relu], squared_error)


def test_a_reset_that_discards_all_gradients_is_reported(caplog):
    forget_warnings()
    model = JaxModel(np.zeros(4), squared_error, optax.MultiSteps(optax.sgd(0.1), 8))
    model.fit(model.parameters(), TARGETS)
    assert "keep_optimizer" in caplog.text


def test_ssp_shortens_the_steps_of_an_optimizer_with_its_own_rate():
    def train(optimizer, **rate):
        model = JaxModel(init(jax.random.key(0)), loss, optimizer, state=("mean",))
        return run(ssp, model, how={"engine": "sim"}, devices=[1, 0.3], **rate).final.values()

    assert_close(train(optax.sgd(0.2)), train(optax.sgd, lr=0.2))


def sum_of_weights(w, x, y):
    return w.sum()


def test_injected_learning_rate_follows_a_schedule_when_the_optimizer_is_kept():
    model = JaxModel(np.zeros(1, np.float32), sum_of_weights, optax.inject_hyperparams(optax.sgd))
    history = run(fedavg, model, TARGETS, rounds=3, lr=lambda round: 0.1**round, keep_optimizer=True)
    assert_close(history.final.values(), [[-0.111]])


def test_training_loss_is_that_of_the_last_epoch():
    model = JaxModel(np.zeros(1, np.float32), sum_of_weights)
    update = model.fit(model.parameters(), TARGETS, epochs=3, batch_size=32, lr=1.0)
    assert update.loss == pytest.approx((-4 * 32 - 5 * 16) / 48)


def test_augmentation_follows_the_seed():
    check_augmentation(make())  # imports torch, so it must follow test_manual_runs_without_torch


def test_several_targets_are_refused():
    from torch.utils.data import DataLoader

    model = JaxModel(np.zeros(4), lambda w, x, y: (y[1] * (x @ w - y[0]) ** 2).mean())
    with pytest.raises(rc.errors.CallerError, match="several targets"):
        model.evaluate(model.parameters(), DataLoader([(x, (1.0, 0.5)) for x in X], 8))


def test_samples_of_different_sizes_are_tested_in_the_batches_of_their_loader():
    from torch.utils.data import DataLoader

    rows = [(X[:length], np.float32(length)) for length in (2, 3, 2)]
    model = JaxModel(np.ones(4), lambda w, x, y: squared_error(w, x.mean(1), y))
    expected = np.mean([(x.mean(0).sum() - y) ** 2 for x, y in rows])
    assert model.evaluate(model.parameters(), DataLoader(rows, 1)).loss == pytest.approx(expected, rel=1e-5)


def test_bfloat16_trains_as_in_optax():
    def with_mean(params, x, y):
        mean = (0.5 * params["mean"] + 0.5 * x.mean(0)).astype(jax.numpy.bfloat16)
        return squared_error(params["w"], x, y), {}, {"mean": mean}

    zeros, optimizer = jax.numpy.zeros(4, jax.numpy.bfloat16), optax.sgd(0.125, momentum=0.5)
    model = JaxModel({"w": zeros, "mean": zeros}, with_mean, optimizer, state="mean")
    assert {entry.name: entry.part for entry in model.parameters().spec} == {"w": "trained", "mean": "statistics"}
    data = learn.ArrayDataset(X, X.sum(1))
    app = fedavg.app(model, [data], test=data, rounds=3, batch_size=len(X), keep_optimizer=True)
    found, w, state = model.export(rc.run_sync(app, seed=1).final)["w"], zeros, optimizer.init(zeros)
    for _ in range(3):
        updates, state = optimizer.update(jax.grad(squared_error)(w, X, data.y), state)
        w = optax.apply_updates(w, updates)
    assert found.dtype == jax.numpy.bfloat16 and np.allclose(np.float32(found), np.float32(w), rtol=2**-6)


def test_an_optimizer_may_compute_with_the_value_of_lr():
    def make_optimizer(lr):
        return optax.adamw(optax.warmup_cosine_decay_schedule(0.0, lr, 2, 10))

    models = [JaxModel(np.zeros(4), squared_error, each) for each in (make_optimizer, make_optimizer(0.3))]
    found = models[0].fit(models[0].parameters(), TARGETS, lr=0.3, epochs=3).params
    assert found.norm() > 0.1
    assert found.allclose(models[1].fit(models[1].parameters(), TARGETS, epochs=3).params, atol=1e-6)


def test_a_metric_with_a_value_for_each_sample_is_named():
    model = JaxModel(np.zeros(4, np.float32), lambda w, x, y: (squared_error(w, x, y), {"error": x @ w - y}), optax.sgd)
    with pytest.raises(rc.errors.CallerError, match=r"metric 'error'.*mean"):
        model.evaluate(model.parameters(), TARGETS.subset(np.arange(300) % len(TARGETS)))


def with_own_rate(lr):
    return optax.sgd(0.01)


def with_warmup(lr):
    return optax.sgd(optax.linear_schedule(0, lr, 5))


def test_an_optimizer_function_that_ignores_lr_is_treated_as_the_optimizer_itself(caplog):
    def train(optimizer):
        return run(ssp, JaxModel(np.zeros((4, 1), np.float32), squared_error, optimizer), TARGETS, lr=0.5).final

    forget_warnings()
    found = train(with_own_rate)
    assert "optimizer= sets its own rate" in caplog.text
    assert_close(found.values(), train(optax.sgd(0.01)).values())


@pytest.mark.parametrize("optimizer", [None, optax.adam, optax.inject_hyperparams(optax.sgd), with_warmup])
def test_an_optimizer_function_that_uses_lr_gets_no_warning(optimizer, caplog):
    forget_warnings()
    ssp.app(JaxModel(init, loss, optimizer, state="mean"), CLASSES, clients=2, lr=0.5)
    assert "own rate" not in caplog.text


@pytest.mark.parametrize("make_key", [jax.random.key, jax.random.PRNGKey])
def test_a_random_key_among_the_parameters_is_named(make_key):
    with pytest.raises(rc.errors.ConfigError, match="'rngs' is a random key"):
        JaxModel({"w": np.zeros(2, np.float32), "rngs": make_key(0)}, loss, state="rngs")


def error_of_tree(params, x, y):
    return squared_error(params["w"], x, y)


@pytest.mark.parametrize(("given", "used"), [(None, optax.adam), (optax.sgd, optax.sgd)])
def test_diloco_trains_with_adam_unless_an_optimizer_is_given(given, used):
    x, y, tree = X[:8].astype(np.float32), TARGETS.y[:8].astype(np.float32), {"w": np.ones(4, np.float32)}
    options = {"rounds": 1, "local_steps": 5, "lr": 0.01, "outer_lr": 1.0, "outer_momentum": 0.0, "test": TARGETS}
    history = rc.run_sync(diloco.app(JaxModel(tree, error_of_tree, given), [learn.ArrayDataset(x, y)], **options))
    optimizer = used(0.01)
    state = optimizer.init(tree)
    for _ in range(5):
        change, state = optimizer.update(jax.grad(error_of_tree)(tree, x, y), state)
        tree = optax.apply_updates(tree, change)
    np.testing.assert_allclose(history.final["w"], tree["w"], atol=1e-6)


def test_x64_that_workers_lack_is_named(caplog):
    jax.config.update("jax_enable_x64", True)
    try:
        model, data = JaxModel({"w": np.zeros(4)}, error_of_tree), TARGETS
        with pytest.raises(rc.errors.ApplicationFailed):
            rc.run_sync(fedavg.app(model, [data], rounds=1), engine="processes")
    finally:
        jax.config.update("jax_enable_x64", False)
    assert "jax_enable_x64" in caplog.text


def test_a_test_uses_the_batches_of_a_loader_that_pads():
    pytest.importorskip("torch")
    model = JaxModel({"w": np.full(1, 3, np.float32)}, lambda p, x, y: ((x.mean(1) * p["w"] - y) ** 2).mean())
    assert model.evaluate(model.parameters(), make_padded()).loss == pytest.approx(4)
