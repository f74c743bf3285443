"""The Keras adapter; `test_keras_and_jax.py` runs this file."""

from __future__ import annotations

import copy
import math
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import keras
import numpy as np
import pytest
from keras import layers

import rolecall as rc
from rolecall import learn
from rolecall.architectures import (
    allreduce,
    ditto,
    dpsgd,
    ebsp,
    fedavg,
    fedprox,
    fedsgd,
    hermes,
    scaffold,
    selsync,
    ssp,
)
from rolecall.core.notices import forget_warnings
from rolecall.learn import KerasModel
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

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
    # On JAX, Keras's own `fit` and `evaluate` cause this for labels of int64.
    pytest.mark.filterwarnings("ignore:Explicitly requested dtype int64 requested in ShapeDtypeStruct:UserWarning"),
]


class Doubling(layers.Layer):
    def call(self, x):
        return 2 * x


def quartic(y, predicted):
    return (y - predicted[:, 0]) ** 4


def make(dropout=0.3, rate=0.01):
    scaling = layers.Normalization()
    scaling.adapt(3 * X + 1)
    hidden = [layers.Dense(6, trainable=False), layers.Dense(8, "tanh", kernel_regularizer="l2"), Doubling()]
    noisy = [layers.BatchNormalization(), layers.Dropout(dropout), layers.GaussianNoise(dropout)]
    model = keras.Sequential([keras.Input((4,)), scaling, *hidden, *noisy, layers.Dense(3, "softmax")])
    model.compile(keras.optimizers.Adam(rate), "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def make_regression(inputs=4, kind=keras.Sequential):
    model = kind([keras.Input((inputs,)), layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.02), "mse", metrics=[keras.metrics.RootMeanSquaredError("rmse"), quartic])
    return model


@pytest.fixture(autouse=True)
def seeded():
    forget_warnings()
    keras.utils.set_random_seed(0)


@pytest.mark.parametrize("rate", [0.01, keras.optimizers.schedules.ExponentialDecay(0.02, 1, 0.5)])
def test_one_client_equals_keras(rate, caplog):
    model = make(0.0, rate)
    history = run(fedavg, model, clients=1, epochs=2, batch_size=48, keep_optimizer=True)
    model.fit(X, CLASSES.y.copy(), epochs=4, batch_size=48, verbose=0)
    assert_close(history.final.values(), model.get_weights())
    assert_close([history.last("loss"), history.last("accuracy")], model.evaluate(X, CLASSES.y.copy(), verbose=0))
    assert "lr=" not in caplog.text


def test_steps_along_gradients_equal_keras_steps():
    model = KerasModel(make())
    params, memory = model.parameters(), None
    for step in range(3):
        found = model.apply_gradient(params, model.gradient(params, CLASSES, step=step), memory=memory)
        params, memory = found.update.params, found.memory
    assert_close(params.values(), model.fit(model.parameters(), CLASSES, steps=range(3)).params.values())


def test_dropout_follows_the_seed_in_concurrent_threads():
    model = KerasModel(make())
    with ThreadPoolExecutor(4) as pool:
        found = list(
            pool.map(lambda seed: model.fit(model.parameters(), CLASSES, batch_size=48, seed=seed), [1, 2] * 3)
        )
    assert found[:2] * 3 == found
    for each, has_dropout in (model, True), (KerasModel(make(0.0)), False):
        one, other = (each.gradient(each.parameters(), CLASSES, batch_size=48, seed=seed).values for seed in (1, 2))
        assert (one.distance(other) > 1e-3) == has_dropout


def test_regression_has_its_metrics_and_no_accuracy():
    model = KerasModel(make_regression())
    kernel, bias = model.parameters().values()
    errors, score = (X @ kernel + bias)[:, 0] - TARGETS.y, model.evaluate(model.parameters(), TARGETS)
    assert math.isnan(score.accuracy)
    assert score.metrics == pytest.approx({"rmse": np.mean(errors**2) ** 0.5, "quartic": np.mean(errors**4)}, rel=1e-5)


def test_the_rate_is_the_models_unless_the_builder_gets_one(caplog):
    given = run(fedavg, make, lr=0.05).final
    assert "lr= replaces" in caplog.text
    assert given == run(fedavg, partial(make, rate=0.05)).final


def test_compare_keeps_the_models_rate(caplog):
    found = rc.compare(
        ["fedavg", "dpsgd"], make_regression, TARGETS, test=TARGETS, clients=3, seeds=1, rounds=2, points=2
    )
    assert "rmse" in found.metrics
    assert "lr=" not in caplog.text


def test_initial_weights_follow_the_seed():
    check_seeds(make)


def test_augmentation_follows_the_seed():
    check_augmentation(KerasModel(make()))


def test_resume(tmp_path):
    check_resume(make(), tmp_path, keep_optimizer=True)


def test_a_compiled_model_is_equal_on_processes():
    check_engines(fedavg, make())


@pytest.mark.soak
def test_a_function_is_equal_on_processes():
    check_engines(dpsgd, make, workers=2)


@pytest.mark.parametrize("builder", [hermes, fedprox, scaffold, allreduce, dpsgd])
def test_architectures_learn(builder):
    model = KerasModel(make_regression())
    final = run(builder, model, TARGETS, {"engine": "sim"}, rounds=6).final
    assert model.evaluate(final, TARGETS).loss < 0.9 * model.evaluate(model.parameters(), TARGETS).loss


@pytest.mark.filterwarnings("ignore:The object being serialized")
def test_refusals():
    class OwnStep(keras.Sequential):
        def train_step(self, *args):
            return super().train_step(*args)

    model = keras.Sequential([keras.Input((4,)), layers.Lambda(lambda x: x), layers.Dense(1)])
    with pytest.raises(rc.errors.ConfigError, match="compiled"):
        fedavg.app(model, TARGETS)
    model.compile("sgd", "mse")
    with pytest.raises(rc.errors.ConfigError, match="top-level function"):
        fedavg.app(model, TARGETS)
    with pytest.raises(rc.errors.ConfigError, match="not a torch model"):
        fedavg.app(make_regression(), TARGETS, objective=learn.ProximalTerm(0.1))
    for builder in fedprox, scaffold, allreduce, selsync, ditto:
        with pytest.raises(rc.errors.ConfigError, match="train_step"):
            run(builder, partial(make_regression, kind=OwnStep), TARGETS)


def test_manual():
    names, test = run_manual("keras.md"), learn.test_set("digits")
    _, accuracy = names["model"].evaluate(test.x.copy(), test.y.copy(), verbose=0)
    assert accuracy > 0.8
    assert accuracy == pytest.approx(names["history"].last("accuracy"))


def test_copies_keep_exclusions_from_weight_decay():
    model = keras.Sequential([keras.Input((4,)), layers.Dense(3, bias_initializer="ones"), layers.Dense(1)])
    model.compile(keras.optimizers.AdamW(0.05, weight_decay=1.0), "mse")
    model.optimizer.exclude_from_weight_decay([model.weights[0]], ["bias"])
    copies = KerasModel(model), copy.copy(KerasModel(model, copy=False))
    model.fit(X, TARGETS.y.copy(), epochs=2, batch_size=48, verbose=0)
    for each in copies:
        assert_close(each.fit(each.parameters(), TARGETS, epochs=2, batch_size=48).params.values(), model.get_weights())


def test_the_moving_average_is_applied_or_reported(caplog):
    own = make_regression()
    own.compile(keras.optimizers.SGD(0.1, use_ema=True), "mse")
    model = KerasModel(own)
    start = model.parameters()
    own.fit(X, TARGETS.y.copy(), epochs=3, batch_size=48, verbose=0)
    for options in {}, {"mu": 1e-9}, {"control": start * 0}:
        assert_close(model.fit(start, TARGETS, epochs=3, batch_size=48, **options).params.values(), own.get_weights())
    assert "use_ema" not in caplog.text
    model.apply_gradient(start, model.gradient(start, TARGETS))
    assert "use_ema" in caplog.text


def test_a_reset_that_discards_all_gradients_is_reported(caplog):
    model = make_regression()
    model.compile(keras.optimizers.AdamW(gradient_accumulation_steps=2), "mse")
    assert run(fedavg, model, TARGETS, keep_optimizer=True).final != KerasModel(model).parameters()
    assert "keep_optimizer" not in caplog.text
    run(fedavg, model, TARGETS)
    assert "keep_optimizer" in caplog.text


def test_the_export_scores_the_users_bytes_as_the_adapter_does():
    model, x = KerasModel(make()), np.abs(3 * X).astype(np.uint8)
    params = model.fit(model.parameters(), CLASSES).params
    exported, score = model.export(params), model.evaluate(params, learn.ArrayDataset(x, CLASSES.y))
    model.fit(params, CLASSES)
    assert_close(exported.evaluate(x, CLASSES.y.copy(), verbose=0), [score.loss, score.accuracy])


def test_privacy_updates_batch_norm_statistics():
    model = make(0)
    plain, private = (run(fedavg, model, privacy=each).final for each in (None, "central(0, clip=1000)"))
    assert_close(private.values(), plain.values())


def test_ssp_shortens_the_steps_of_an_optimizer_with_a_schedule():
    model = make_regression()
    expected = run(ssp, KerasModel(model), TARGETS, how={"engine": "sim"}, devices=[1, 0.3]).final
    model.compile(keras.optimizers.SGD(keras.optimizers.schedules.ExponentialDecay(0.02, 1, 1.0)), "mse")
    assert_close(
        run(ssp, KerasModel(model), TARGETS, how={"engine": "sim"}, devices=[1, 0.3]).final.values(), expected.values()
    )


def compile_with_head(*base, optimizer=None):
    head = layers.Dense(1, kernel_initializer="ones", name="dense")
    model = keras.Sequential([keras.Input((4,)), *base, head], name="sequential")
    model.compile(optimizer or keras.optimizers.SGD(0.02), "mse")
    return model


def make_base():
    dense = layers.Dense(2, kernel_initializer=keras.initializers.Constant(0.1), name="dense")
    return keras.Sequential([keras.Input((4,)), dense], name="sequential")


def test_weights_with_the_same_path_are_trained_like_others(tmp_path):
    make_base().save(tmp_path / "base.keras")
    model = compile_with_head(keras.saving.load_model(tmp_path / "base.keras"))
    assert len({weight.path for weight in model.weights}) < len(model.weights)
    adapter = KerasModel(model, copy=False)
    params = adapter.parameters()
    for _ in range(3):
        params = adapter.apply_gradient(params, adapter.gradient(params, TARGETS, batch_size=48)).update.params
    assert_close(adapter.fit(adapter.parameters(), TARGETS, epochs=3, batch_size=48).params.values(), params.values())


def test_function_may_share_only_frozen_layers_between_its_models():
    base = make_base()
    with pytest.raises(rc.errors.ElementError, match="returns the same weight"):
        run(fedavg, lambda: compile_with_head(base), TARGETS)
    base.trainable = False
    shared = run(fedavg, lambda: compile_with_head(base), TARGETS)
    assert_close(shared.final.values(), run(fedavg, compile_with_head(base), TARGETS).final.values())


def test_function_that_returns_a_trained_model_starts_with_a_new_optimizer(tmp_path):
    model = compile_with_head(optimizer=keras.optimizers.SGD(keras.optimizers.schedules.CosineDecay(0.1, 3), 0.9))
    model.fit(X, -TARGETS.y, epochs=3, verbose=0)
    model.save(tmp_path / "model.keras")
    loaded = run(fedavg, lambda: keras.saving.load_model(tmp_path / "model.keras"), TARGETS)
    assert_close(loaded.final.values(), run(fedavg, model, TARGETS).final.values())
    assert loaded.final.distance(KerasModel(model).parameters()) > 0.1


def test_loaded_model_trains_with_a_layer_that_is_frozen_after_compiling(tmp_path):
    def load():
        loaded = keras.saving.load_model(tmp_path / "model.keras")
        loaded.layers[0].trainable = False
        return loaded

    model = compile_with_head(layers.Dense(3, name="body"), optimizer=keras.optimizers.Adam(0.1))
    model.fit(X, -TARGETS.y, verbose=0)
    model.save(tmp_path / "model.keras")
    final = [*run(fedavg, load, TARGETS).final.values()]
    assert [np.array_equal(*pair) for pair in zip(final, model.get_weights(), strict=True)] == [
        True,
        True,
        False,
        False,
    ]


def test_loss_scale_factor_is_refused_where_gradients_would_bypass_it():
    model = compile_with_head(optimizer=keras.optimizers.SGD(0.1, loss_scale_factor=128))
    with pytest.raises(rc.errors.ConfigError, match="loss scaling"):
        KerasModel(model).gradient(KerasModel(model).parameters(), TARGETS)


@pytest.mark.parametrize("drop_last", [False, True])
def test_loader_keeps_its_order_and_the_loss_is_of_the_last_epoch(drop_last):
    from torch.utils.data import DataLoader

    model, loader = (
        compile_with_head(),
        DataLoader(list(zip(X.copy(), TARGETS.y[:, None].copy(), strict=True)), 20, drop_last=drop_last),
    )
    history = run(fedavg, model, [loader], clients=1, rounds=1, epochs=2, test=TARGETS)
    kept = 40 if drop_last else 48
    fitted = model.fit(X[:kept], TARGETS.y[:kept].copy(), epochs=2, batch_size=20, shuffle=False, verbose=0)
    assert_close(history.final.values(), model.get_weights())
    assert history.last("trained") == 2 * kept
    assert history.last("train_loss") == pytest.approx(fitted.history["loss"][-1], rel=1e-5)


def test_samples_of_different_sizes_are_tested_in_the_batches_of_their_loader():
    from torch.utils.data import DataLoader

    model = keras.Sequential([keras.Input((None, 4)), layers.GlobalAveragePooling1D(), layers.Dense(1)])
    model.compile("sgd", "mse")
    rows = [(X[at : at + length], np.float32([at])) for at, length in enumerate((2, 2, 3))]
    expected, adapter = np.mean([model.evaluate(x[None], y[None], verbose=0) for x, y in rows]), KerasModel(model)
    assert adapter.evaluate(adapter.parameters(), DataLoader(rows, 2)).loss == pytest.approx(expected, rel=1e-5)


def test_bfloat16_weights_train():
    model = keras.Sequential([keras.Input((4,)), layers.Dense(1, dtype="bfloat16", kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.125), "mse")
    adapter, data = KerasModel(model), learn.ArrayDataset(X, X.sum(1))
    found = adapter.fit(adapter.parameters(), data, epochs=3, batch_size=len(X)).params
    model.fit(data.x, data.y, epochs=3, batch_size=len(X), verbose=0)
    expected = keras.ops.convert_to_numpy(keras.ops.cast(model.weights[0], "float32"))
    assert np.allclose(found["0.kernel"], expected, rtol=2**-6)


@pytest.mark.parametrize(("target", "keeps", "warns"), [(1e4, False, True), (1e4, True, False), (0, False, False)])
def test_steps_that_loss_scaling_skips_in_each_round_are_reported(target, keeps, warns, caplog):
    model = keras.Sequential([keras.Input((4,)), layers.Dense(1, dtype="mixed_float16", kernel_initializer="zeros")])
    model.compile(keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.01)), "mse")
    adapter, data = KerasModel(model), learn.ArrayDataset(X, np.full(len(X), target, np.float32))
    adapter.train(adapter.parameters(), data, keep_optimizer=keeps)
    assert ("loss scaling" in caplog.text) == warns


def compile_sequential(*parts, optimizer=None):
    model = keras.Sequential(list(parts))
    model.compile(optimizer or keras.optimizers.SGD(0.02), "mse")
    return model


@pytest.mark.parametrize("options", [{}, {"mu": 0.1}])
def test_a_stateful_layer_starts_each_call_without_state(options):
    data = learn.ArrayDataset(X[:8, :, None].astype(np.float32), X[:8, :1].astype(np.float32))
    recurrent = layers.RNN([layers.LSTMCell(3), layers.LSTMCell(1)], stateful=True)
    own = compile_sequential(keras.Input((4, 1), batch_size=4), recurrent)
    expected = own.evaluate(data.x, data.y, batch_size=4, verbose=0)
    model = KerasModel(own, copy=False)
    params = model.parameters()
    first, second = (model.fit(params, data, batch_size=4, **options).params for _ in range(2))
    assert first == second
    assert [model.evaluate(params, data).loss for _ in range(2)] == pytest.approx([expected] * 2)


@pytest.mark.parametrize("mu", [0, 0.1])
@pytest.mark.parametrize(("steps", "warns"), [(1, True), (12, False)])
def test_an_average_after_each_step_gets_a_warning(steps, warns, mu, caplog):
    optimizer = keras.optimizers.SGD(0.02, use_ema=True, ema_momentum=0.9)
    model = KerasModel(compile_sequential(keras.Input((4,)), layers.Dense(1), optimizer=optimizer))
    train = partial(model.train, model.parameters(), TARGETS, steps=range(steps), mu=mu, keep_optimizer=True)
    memory = train().memory
    assert "use_ema" not in caplog.text
    train(memory=memory)
    assert ("use_ema" in caplog.text) == warns


def test_weights_that_a_forward_pass_assigns_get_a_warning_beside_gradients(caplog):
    model = KerasModel(compile_sequential(keras.Input((4,)), layers.SpectralNormalization(layers.Dense(1))))
    model.gradient(model.parameters(), TARGETS)
    assert ("assigns to trained weights" in caplog.text) == (keras.backend.backend() == "torch")


def test_further_optimizers_get_a_warning(caplog):
    model = make_regression()
    model.d_optimizer = keras.optimizers.Adam()
    KerasModel(model, copy=False)
    assert "do not reach d_optimizer" in caplog.text


def test_a_train_step_must_return_a_loss():
    class Renaming(keras.Sequential):
        def train_step(self, *arguments):
            found = super().train_step(*arguments)
            is_stateless = isinstance(found, tuple)
            return ({"d_loss": found[0]["loss"]}, found[1]) if is_stateless else {"d_loss": found["loss"]}

    model = KerasModel(make_regression(kind=Renaming), copy=False)
    with pytest.raises(rc.errors.ConfigError, match="returns d_loss, but no `loss`"):
        model.fit(model.parameters(), TARGETS)


def make_binary():
    model = keras.Sequential([keras.Input((4,)), layers.Dense(1, "sigmoid")])
    metrics = [keras.metrics.AUC(), keras.metrics.AUC(curve="PR"), keras.metrics.Recall(name="recall_1")]
    model.compile(keras.optimizers.SGD(0.1), keras.losses.BinaryCrossentropy(reduction="sum"), metrics=metrics)
    return model


def test_unnamed_metrics_of_a_function_have_the_same_names_for_all_clients():
    data = learn.ArrayDataset(X, np.arange(48, dtype=np.float32) % 2)
    parts = [data.subset(np.arange(*ends)) for ends in [(0, 10), (10, 30), (30, 48)]]
    history = run(fedavg, make_binary, [(part, part) for part in parts], clients=3, test=None)
    model = KerasModel(make_binary()).export(history.final)
    wanted = np.average([model.evaluate(part.x, part.y, verbose=0)[1:] for part in parts], 0, [*map(len, parts)])
    assert_close([history.last(f"client_{name}") for name in ("auc", "auc_1", "recall_1")], wanted)


def test_a_loader_sets_the_batch_size_of_tests():
    data = pytest.importorskip("torch.utils.data")
    model, y = make_binary(), (X[:, 0] > 0).astype(np.float32)
    adapter = KerasModel(model)
    found = adapter.evaluate(adapter.parameters(), data.DataLoader([*zip(X, y, strict=True)], batch_size=8))
    assert_close([found.loss], [model.evaluate(X, y, batch_size=8, verbose=0)[0]])


def make_linear(optimizer, *hidden, loss="mse"):
    model = keras.Sequential([keras.Input((4,)), *hidden, layers.Dense(1, kernel_initializer="zeros")])
    model.compile(optimizer, loss)
    return model


def make_multi():
    chosen = keras.optimizers.OptimizerMap(keras.optimizers.SGD(0.1, 0.9), {".*bias": make_schedule_free()})
    return keras.optimizers.MultiOptimizer(chosen)


def make_schedule_free():
    return keras.optimizers.ScheduleFreeAdamW(0.1)


@pytest.mark.parametrize("make_optimizer", [make_schedule_free, make_multi])
def test_a_new_optimizer_starts_from_the_received_weights(make_optimizer):
    history = run(fedavg, lambda: make_linear(make_optimizer()), TARGETS, clients=1, rounds=3, epochs=3, batch_size=48)
    weights = make_linear("sgd").get_weights()
    for _ in range(3):
        model = make_linear(make_optimizer())
        model.set_weights(weights)
        model.fit(X, TARGETS.y.copy(), epochs=3, batch_size=48, verbose=0)
        weights = model.get_weights()
    assert_close(history.final.values(), weights)


class Sampling(layers.Layer):
    def call(self, x):
        return x + keras.random.normal(keras.ops.shape(x))

    def compute_output_shape(self, shape):
        return shape


class NoisyLoss(keras.Loss):
    def __init__(self):
        super().__init__()
        self.seeds = keras.random.SeedGenerator(3)

    def call(self, y, predicted):
        return (y + keras.random.normal(keras.ops.shape(y), seed=self.seeds) - predicted[:, 0]) ** 2


@pytest.mark.parametrize(
    "noisy", [lambda: make_linear("sgd", Sampling()), lambda: make_linear("sgd", loss=NoisyLoss())]
)
def test_generators_outside_the_model_follow_the_seed(noisy):
    model = KerasModel(noisy(), copy=False)
    if keras.backend.backend() == "jax" and isinstance(noisy().layers[0], Sampling):
        with pytest.raises(ValueError, match="JAX RNG"):  # as in plain Keras
            model.fit(model.parameters(), TARGETS)
        return
    first, again, other = (
        model.fit(model.parameters(), TARGETS, epochs=2, batch_size=48, seed=seed).loss for seed in (1, 1, 2)
    )
    assert first == again
    assert first != pytest.approx(other, rel=1e-3)


@pytest.mark.parametrize("seed", [42, 43, None])
def test_layers_with_one_seed_draw_the_same_numbers(seed):
    x = keras.Input((4,))
    difference = layers.GaussianNoise(1.0, seed=42)(x) - layers.GaussianNoise(1.0, seed=seed)(x)
    net = keras.Model(x, layers.Dense(1, use_bias=False)(difference))
    net.compile("sgd", "mse")
    model = KerasModel(net)
    assert (model.fit(model.parameters(), learn.ArrayDataset(X, 0 * X[:, 0])).loss == 0) == (seed == 42)


def test_a_function_makes_its_model_under_the_global_dtype_policy():
    policies = set()

    def make_noted():
        model = make_linear("sgd")
        policies.add(model.layers[0].dtype_policy.name)
        return model

    keras.config.set_dtype_policy("mixed_bfloat16")
    try:
        run(fedavg, make_noted, TARGETS, rounds=1)
    finally:
        keras.config.set_dtype_policy("float32")
    assert policies == {"mixed_bfloat16"}
    policies.clear()
    run(fedavg, make_noted, TARGETS, rounds=1)
    assert policies == {"float32"}


def make_functional():
    x = keras.Input((4,))
    hidden = layers.TimeDistributed(layers.Dense(2))(layers.Reshape((2, 2))(x))
    model = keras.Model(x, layers.Dense(1)(layers.RNN(layers.GRUCell(2))(hidden)))
    model.compile(keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.1), 1.0), "mse")
    return model


def test_a_functional_model_can_be_exported_and_sent_again_and_again():
    net = make_functional()
    model = KerasModel(net)
    for _ in range(2):
        sent = object.__new__(KerasModel)
        sent.__setstate__(model.__getstate__())
        for each in (model, sent):
            assert_close([each.export(model.parameters()).predict(X, verbose=0)], [net.predict(X, verbose=0)])


def test_an_optimizer_that_is_assigned_after_compiling_is_used():
    model = make_linear("adam")
    model.optimizer = keras.optimizers.SGD(0.3)
    history = run(fedavg, model, TARGETS, clients=1, rounds=1, epochs=3, batch_size=48)
    model.fit(X, TARGETS.y.copy(), epochs=3, batch_size=48, verbose=0)
    assert_close(history.final.values(), model.get_weights())


@pytest.mark.parametrize(
    ("name", "value"), [("constraint", keras.constraints.MaxNorm(0.5)), ("regularizer", keras.regularizers.L2(0.5))]
)
def test_what_a_copy_would_lose_is_refused(name, value):
    model = make_linear("sgd")
    setattr(model.layers[0].kernel, name, value)
    with pytest.raises(rc.errors.ConfigError, match=f"another {name} for .*kernel.*top-level function"):
        KerasModel(model)


def make_tuned(how):
    base = layers.Dense(500, trainable=how != "layer")
    model = make_linear(keras.optimizers.SGD(0.01), base, layers.Dense(2, trainable=False))
    if how == "lora":
        base.enable_lora(1)
    model.compile(keras.optimizers.SGD(0.01), "mse")
    return model


@pytest.mark.parametrize("builder", [fedavg, allreduce, dpsgd])
@pytest.mark.parametrize("how", ["layer", "lora"])
def test_frozen_weights_stay_as_they_are(how, builder, tmp_path):
    net = make_tuned(how)
    assert {entry.part for entry in KerasModel(net).parameters().spec} == {"trained", "frozen"}
    settings = {"clients": 2, "batch_size": 48} | ({} if builder is allreduce else {"local_steps": 1})
    given = {"data": [TARGETS, TARGETS], "test": TARGETS, **settings}
    rc.run_sync(builder.app(lambda: make_tuned(how), rounds=1, **given), seed=1, checkpoints=tmp_path)
    app = builder.app(lambda: make_tuned(how), rounds=3, **given)
    resumed = rc.run_sync(app, seed=1, checkpoints=tmp_path, resume="last")
    assert resumed.final == rc.run_sync(app, seed=1).final
    final = rc.run_sync(builder.app(net, rounds=3, **given), seed=1).final
    net.fit(X, TARGETS.y.copy(), epochs=3, batch_size=48, verbose=0)
    assert_close(final.values(), net.get_weights())


class Drifting(layers.Layer):
    def build(self, shape):
        self.shift = self.add_weight((), "zeros")

    def call(self, x):
        self.shift.assign_add(1.0)
        return x + self.shift


def test_a_frozen_layer_that_changes_is_refused():
    with pytest.raises(rc.errors.ApplicationFailed, match=r"has changed the tensor '0.*whose part is 'frozen'"):
        run(fedavg, lambda: make_linear("sgd", Drifting(trainable=False)), TARGETS, rounds=1)


def test_unnamed_weights_have_the_same_names_in_each_copy():
    first, second = (KerasModel(make_linear("sgd", Drifting())).parameters() for _ in range(2))
    assert first.spec == second.spec and "0.variable" in first


def test_a_function_makes_the_same_frozen_weights_for_all_roles():
    made = []

    def make_drawn():
        base = layers.Dense(3, trainable=False, kernel_initializer=lambda shape, dtype: keras.random.normal(shape))
        model = make_linear("sgd", base)
        made.append(model.get_weights()[0].tobytes())
        return model

    run(fedavg, make_drawn, TARGETS, clients=4, rounds=1, lr=0.01)
    assert len(made) > 4 and len(set(made)) == 1


def test_loaded_statistics_of_a_normalization_are_used():
    def make_scaled(sample):
        scaling = layers.Normalization()
        scaling.adapt(sample)
        return make_linear("sgd", scaling, layers.Dense(2))

    def use(model):
        params = model.parameters()
        gradient, trained = model.gradient(params, TARGETS).values, model.fit(params, TARGETS).params
        return [*gradient.values(), *trained.values(), model.evaluate(trained, TARGETS).loss]

    model, other = KerasModel(make_scaled(X)), KerasModel(make_scaled(3 * X + 1))
    before, loaded = use(model), copy.deepcopy(model)
    loaded.load(other.parameters())
    assert_close(use(loaded), use(other))
    assert_close(use(model), before)


def test_all_roles_compute_with_the_frozen_weights_of_the_server():
    generator = np.random.default_rng(0)

    def make_drawn():
        model = make_linear(keras.optimizers.SGD(0.01), layers.Dense(3, trainable=False))
        model.layers[0].kernel.assign(generator.normal(size=(4, 3)))
        return model

    history = run(fedavg, make_drawn, TARGETS, clients=2, rounds=3, batch_size=48)
    model = make_drawn()
    model.layers[0].kernel.assign(np.array(history.final["0.kernel"]))
    model.fit(X, TARGETS.y.copy(), epochs=3, batch_size=48, verbose=0)
    exported = KerasModel(make_drawn()).export(history.states["server/coordinator"].params)
    assert_close(exported.get_weights(), model.get_weights())


class Centering(layers.Layer):
    def build(self, shape):
        self.mean = self.add_weight((4,), "zeros", name="mean")
        self.mean.trainable = False

    def call(self, x, training=False):
        if training:
            self.mean.assign(keras.ops.mean(x, 0))
        return x - self.mean


@pytest.mark.parametrize("builder", [fedavg, fedsgd])
def test_a_weight_that_is_made_non_trainable_later_may_hold_statistics(builder):
    history = run(builder, lambda: make_linear("sgd", Centering()), TARGETS, clients=1, rounds=1, batch_size=48)
    assert_close([history.final["0.mean"]], [X.mean(0)])


def test_freezing_after_the_optimizer_is_built_keeps_its_exclusions_from_decay():
    def make_decayed():
        optimizer = keras.optimizers.SGD(0.1, weight_decay=5.0)
        optimizer.exclude_from_weight_decay(var_names=["gamma"])
        model = make_linear(optimizer, layers.Dense(4), layers.LayerNormalization())
        optimizer.build(model.trainable_weights)
        model.layers[0].trainable = False
        return model

    history = run(fedavg, make_decayed, TARGETS, clients=1, rounds=1, batch_size=48)
    assert_close([history.final["2.gamma"]], [np.ones(4)])  # the last kernel is zero, and so is this gradient


def test_a_test_uses_the_batches_of_a_loader_that_pads():
    model = keras.Sequential([keras.Input((None, 1)), layers.GlobalAveragePooling1D(), layers.Dense(1)])
    model.set_weights([np.full((1, 1), 3.0), np.zeros(1)])
    model.compile("sgd", "mse")
    adapter = KerasModel(model)
    assert adapter.evaluate(adapter.parameters(), make_padded()).loss == pytest.approx(4)


def test_the_first_test_reads_all_batches_of_different_shapes():
    last = layers.Dense(1, kernel_initializer="ones")
    model = keras.Sequential([keras.Input((None, 1)), layers.Lambda(lambda x: keras.ops.sum(x, 1)), last])
    model.compile("sgd", "mae", steps_per_execution=3)
    adapter = KerasModel(model, copy=False)
    assert adapter.evaluate(adapter.parameters(), make_padded()).loss == pytest.approx((12 * 1 + 3 * 19) / 15)


def test_a_stateful_rnn_is_tested_in_its_own_batch_size():
    model = keras.Sequential([keras.Input((None, 1), batch_size=5), layers.SimpleRNN(1, stateful=True)])
    model.compile("sgd", "mse")
    adapter, loader = KerasModel(model), make_padded()
    x, y = (each.numpy() for each in loader.collate_fn(loader.dataset))
    wanted = model.evaluate(x, y, batch_size=5, verbose=0)
    assert adapter.evaluate(adapter.parameters(), loader).loss == pytest.approx(wanted, rel=1e-5)


class NeedsWeights(keras.Sequential):
    def compute_loss(self, x, y, y_pred, sample_weight):
        return keras.ops.mean((y_pred[:, 0] - y) ** 2)


class PenalizedInTraining(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=False):
        return keras.ops.mean((y_pred[:, 0] - y) ** 2) + training * keras.ops.sum(self.layers[0].kernel ** 2)


@pytest.mark.parametrize("kind", [NeedsWeights, PenalizedInTraining])
def test_gradients_call_an_own_compute_loss_as_fit_does(kind):
    model = make_regression(kind=kind)
    found = run(fedsgd, model, TARGETS, batch_size=24, rounds=3).final
    model.fit(X, TARGETS.y, batch_size=48, epochs=3, verbose=0)
    assert_close(found.values(), model.get_weights())


@pytest.mark.parametrize("options", [{}, {"shards": 2}])
def test_a_scaled_step_does_not_change_the_momentum(options, caplog):
    def train(rate):
        model = keras.Sequential([keras.Input((4,)), layers.Dense(1, kernel_initializer="zeros")])
        model.compile(keras.optimizers.SGD(rate, momentum=0.9), "mse")
        return run(ebsp, model, TARGETS, {"engine": "sim"}, clients=4, rounds=4, **options).final.values()

    assert_close(train(0.02), train(keras.optimizers.schedules.ExponentialDecay(0.02, 1, 1.0)))
    assert "lr= replaces" not in caplog.text


def test_scaffold_does_not_warn_of_clipping_that_follows_its_correction(caplog):
    forget_warnings()
    model = keras.Sequential([keras.Input((4,)), layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.1, global_clipnorm=1e-3), "mse")
    adapter = KerasModel(model)
    params = adapter.parameters()
    found = adapter.train(params, TARGETS, steps=range(1), lr=0.1, control=params * 0 + 100).update.params
    assert found.distance(params) == pytest.approx(1e-4, rel=0.01)
    run(scaffold, model, TARGETS, rounds=1)
    assert "clip_norm" not in caplog.text


class Pinball(keras.losses.Loss):
    def __init__(self, q=0.5, **more):
        super().__init__(**more)
        self.rates = keras.ops.convert_to_tensor([q, q - 1])

    def call(self, y, predicted):
        error = y - predicted[:, 0]
        return keras.ops.maximum(self.rates[0] * error, self.rates[1] * error)


class SavedPinball(Pinball):
    def __init__(self, q=0.5, **more):
        super().__init__(q, **more)
        self._q = q

    def get_config(self):
        return super().get_config() | {"q": self._q}


class Wrapping(keras.losses.Loss):
    def __init__(self, inner=None, **more):
        super().__init__(**more)
        self._inner = inner or keras.losses.Huber()

    def call(self, y, predicted):
        return self._inner.call(y, predicted)


class Within(keras.metrics.Mean):
    def __init__(self, tolerance=1.0, **more):
        super().__init__(**more)
        self.tolerance = tolerance

    def update_state(self, y, predicted, sample_weight=None):
        super().update_state(keras.ops.cast(keras.ops.abs(y - predicted[:, 0]) < self.tolerance, "float32"))


class Bounded(keras.constraints.Constraint):
    def __init__(self, bound=1.0):
        self.bound = bound

    def __call__(self, weight):
        return keras.ops.clip(weight, -self.bound, self.bound)


class Boosted(keras.optimizers.SGD):
    def __init__(self, boost=1.0, **more):
        super().__init__(**more)
        self.boost = boost


class Scaling(layers.Layer):
    def __init__(self, factor=1.0, **more):
        super().__init__(**more)
        self.factor, self.calls = factor, 0

    def call(self, x):
        self.calls += 1
        return self.factor * x


def make_with(loss="mse", metrics=(), optimizer="sgd", factor=2.0, **dense):
    model = keras.Sequential([keras.Input((4,)), Scaling(2.0), layers.Dense(1, kernel_initializer="zeros", **dense)])
    model.layers[0].factor = factor
    model.compile(optimizer, loss, metrics=[*metrics])
    return model


def register_loss(weight):
    @keras.saving.register_keras_serializable()
    def weighted_error(y, predicted):
        return weight * (y - predicted[:, 0]) ** 2

    return weighted_error


class Block(layers.Layer):
    def __init__(self, slope=0.3, **more):
        super().__init__(**more)
        self.activation = layers.LeakyReLU(slope)

    def call(self, x):
        return self.activation(x)

    def get_config(self):
        return {"name": self.name}


LOST_SETTINGS = {
    "LeakyReLU.negative_slope": lambda: compile_sequential(keras.Input((4,)), Block(0.01), layers.Dense(1)),
    "Pinball.rates": lambda: make_with(Pinball(0.9)),
    "Wrapping._inner": lambda: make_with(Wrapping(keras.losses.Huber(delta=0.1))),
    "Within.tolerance": lambda: make_with(metrics=[Within(0.2)]),
    "Bounded.bound": lambda: make_with(kernel_constraint=Bounded(0.1)),
    "Boosted.boost": lambda: make_with(optimizer=Boosted(3.0)),
    "Scaling.factor": lambda: make_with(factor=3.0),
    "weighted_error.weight": lambda: make_with([register_loss(2.0), register_loss(0.5)][0]),
}


@pytest.mark.parametrize("setting", LOST_SETTINGS)
def test_a_setting_that_a_copy_loses_is_named(setting, caplog):
    model = LOST_SETTINGS[setting]()
    forget_warnings()
    fedavg.app(model, TARGETS)
    forget_warnings()
    adapter = KerasModel(model, copy=False)
    assert adapter.export(adapter.parameters()).predict(X, verbose=0).shape == (len(X), 1)
    assert caplog.text.count(f"another value of {setting}") == 2


def test_each_of_several_lost_settings_is_named(caplog):
    forget_warnings()
    KerasModel(make_with(Pinball(0.9), [Within(0.2)], factor=3.0))
    assert all(setting in caplog.text for setting in ("Pinball.rates", "Within.tolerance", "Scaling.factor"))


class Weighted(keras.losses.Loss):
    def __init__(self, weights, sigma, **more):
        super().__init__(**more)
        self.weights, self.log_sigma, self.table = weights, math.log(sigma), {0: 2.0, "default": 1.0}

    def call(self, y, predicted):
        return (y - predicted[:, 0]) ** 2

    def get_config(self):
        sigma = float(np.float32(math.exp(self.log_sigma)))
        return super().get_config() | {"weights": np.asarray(self.weights).tolist(), "sigma": sigma}


def test_a_setting_that_is_saved_in_another_form_gets_no_warning(caplog):
    forget_warnings()
    KerasModel(make_with(Weighted(np.array([0.1, 0.9]), 0.3)))
    assert "another value" not in caplog.text


class Tuned(keras.Model):
    def __init__(self, **more):
        super().__init__(**more)
        self.norm, self.head = layers.BatchNormalization(), layers.Dense(1)

    def build(self, shape):
        self.norm.build(shape)
        self.head.build(shape)

    def call(self, x, training=False):
        return self.head(self.norm(x, training=training))


def test_batch_normalization_that_was_frozen_in_a_subclassed_model_stays_frozen(caplog):
    model = Tuned()
    model(X)
    model.norm.trainable = False
    model.compile("sgd", "mse")
    found = run(fedavg, model, [TARGETS], clients=1, test=TARGETS, batch_size=len(TARGETS)).final
    model.fit(TARGETS.x, TARGETS.y, batch_size=len(TARGETS), epochs=2, verbose=0)
    assert_close(found.values(), model.get_weights())
    assert "another value" not in caplog.text


def test_a_trained_model_with_saved_or_default_settings_is_copied(caplog):
    model = make_with(SavedPinball(0.9), [Within()], Boosted(momentum=0.0), kernel_constraint=Bounded())
    fit = partial(model.fit, TARGETS.x, TARGETS.y, batch_size=len(TARGETS), verbose=0)
    fit()
    found = rc.run_sync(fedavg.app(model, [TARGETS], test=TARGETS, rounds=3, batch_size=len(TARGETS))).final
    fit(epochs=3)
    for array, expected in zip(found.values(), model.get_weights(), strict=True):
        np.testing.assert_allclose(array, expected, atol=1e-6)
    assert "another value" not in caplog.text


if keras.backend.backend() == "torch":

    @pytest.mark.parametrize("builder", [fedavg, fedsgd])
    def test_a_wrapped_torch_module_may_have_only_constant_buffers(builder):
        import torch

        def make_wrapped(has_statistics):
            inner = torch.nn.BatchNorm1d(4, track_running_stats=has_statistics)
            inner.register_buffer("constant", torch.tensor([1.0, torch.nan]))
            inner.register_buffer("graph", torch.eye(2).to_sparse())
            wrapper = layers.TorchModuleWrapper(inner, output_shape=(None, 4))
            model = keras.Model(x := keras.Input((4,)), layers.Dense(1)(wrapper(x)))
            model.compile("sgd", "mse")
            return model

        assert rc.run_sync(builder.app(partial(make_wrapped, False), TARGETS, clients=2, rounds=2)).final.isfinite()
        with pytest.raises(rc.errors.ApplicationFailed, match=r"'running_mean' of BatchNorm1d.*TorchModel"):
            rc.run_sync(builder.app(partial(make_wrapped, True), TARGETS, clients=2, rounds=2))


@pytest.mark.parametrize(("builder", "optimizer"), [(fedavg, "ftrl"), (fedavg, "adagrad"), (fedsgd, "ftrl")])
def test_ftrl_gets_a_warning_in_local_training(builder, optimizer, caplog):
    rc.run_sync(builder.app(make_with(optimizer=optimizer), TARGETS, clients=2, rounds=1))
    assert caplog.text.count("discards the model") == (optimizer == "ftrl" and builder is fedavg)
