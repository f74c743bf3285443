"""A LightningModule is trained and tested by its own steps."""

from __future__ import annotations

import copy
import importlib
import math

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.app.portable import packed, unpacked
from rolecall.architectures import allreduce, dpsgd, fedavg, fedsgd, qfedavg
from rolecall.core.notices import forget_warnings
from rolecall.errors import ConfigError
from rolecall.learn import TorchModel

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, (X[:, 0] > 0).long())
LOADER = DataLoader(DATA, 8)


@pytest.fixture
def lit():
    return importlib.import_module(".lightning_modules", __package__)


def descend(net, optimizer, epochs=1, after=lambda: None):
    for _ in range(epochs):
        for batch in LOADER:
            optimizer.zero_grad()
            net.loss(batch).backward()
            optimizer.step()
            after()
    return rc.Tensors(net.state_dict())


def assert_close(found, wanted):
    torch.testing.assert_close(dict(found.torch()), dict(wanted.torch()), atol=1e-6, rtol=0)


def fit_by_trainer(net, epochs, loader=LOADER, **options):
    from pytorch_lightning import Trainer

    net = copy.deepcopy(net)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    Trainer(max_epochs=epochs, accelerator="cpu", **quiet, **options).fit(net, loader)
    return rc.Tensors(net.state_dict())


def test_validation_step_gives_the_metrics(lit):
    net = lit.Validated()
    model = TorchModel(net)
    score = model.evaluate(model.parameters(), DataLoader(DATA, 10))
    assert (score.loss, score.accuracy) == pytest.approx((net.loss(DATA.tensors).item() + 1, 0.25))
    assert score.metrics == pytest.approx({"ones": DATA.tensors[1].float().mean().item()})


def test_a_logged_name_keeps_its_prefix_where_the_plain_one_is_logged_too(lit):
    model = TorchModel(lit.LoggingTwoLosses())
    score = model.evaluate(model.parameters(), LOADER)
    assert (score.loss, score.metrics) == (1.0, {"val_loss": 2.0})


def test_its_scheduler_runs(lit):
    net = lit.Scheduled()
    model = TorchModel(net)
    [optimizer], [schedule] = net.configure_optimizers()
    assert_close(
        model.fit(model.parameters(), LOADER).params, descend(net, optimizer, after=schedule["scheduler"].step)
    )


def test_a_scheduler_that_monitors_validation_is_skipped_with_a_warning(lit):
    net = lit.Monitoring()
    model = TorchModel(net)
    with pytest.warns(RuntimeWarning, match="ReduceLROnPlateau conditioned on metric val_loss"):
        found = model.fit(model.parameters(), LOADER).params
    assert_close(found, descend(net, net.configure_optimizers()["optimizer"]))


def test_it_can_be_sent_to_another_process(lit):
    model = TorchModel(lit.Weighted(0.3))
    assert unpacked(packed(model)).fit(model.parameters(), LOADER) == model.fit(model.parameters(), LOADER)


def test_an_optimizer_that_is_given_replaces_its_own(lit):
    net = lit.Weighted()
    model = TorchModel(net, optimizer="sgd")
    assert_close(
        model.fit(model.parameters(), LOADER, lr=0.3).params, descend(net, torch.optim.SGD(net.parameters(), 0.3))
    )


def test_a_learning_rate_without_effect_is_reported(lit, caplog):
    model = TorchModel(type("Rated", (lit.Weighted,), {})())
    model.fit(model.parameters(), LOADER, lr=0.3)
    assert "Rated.configure_optimizers sets the learning rate" in caplog.text


def test_accumulated_batches_are_one_large_batch(lit):
    net = lit.Weighted()
    parts, whole = TorchModel(net, accumulate=3), TorchModel(net)
    first, second = parts.fit(whole.parameters(), LOADER), whole.fit(whole.parameters(), LOADER, batch_size=24)
    assert_close(first.params, second.params)
    assert first.loss == pytest.approx(second.loss)


def test_its_optimizer_is_kept_between_rounds(lit):
    net = lit.Weighted()
    history = rc.run_sync(fedavg.app(net, [LOADER], test=LOADER, rounds=2, keep_optimizer=True))
    assert_close(history.final, descend(net, net.configure_optimizers(), epochs=2))


@pytest.mark.sample(2)
@pytest.mark.parametrize(("architecture", "options"), [(fedsgd, {"clients": 2}), (dpsgd, {"nodes": 3})])
def test_it_learns_in_other_architectures(lit, architecture, options):
    model = TorchModel(lambda: lit.Weighted(0.1), seed=1)
    history = rc.run_sync(architecture.app(model, DATA, test=DATA, rounds=8, **options), seed=1)
    assert model.evaluate(history.final, DATA).loss < 0.7 * model.evaluate(model.parameters(), DATA).loss


def test_manual_optimization_trains_both_networks_and_needs_a_test_of_its_own(lit):
    model = TorchModel(lit.Adversarial)
    trained = model.train(model.parameters(), LOADER, keep_optimizer=True)
    before, after = model.parameters(), trained.update.params
    assert all((after[name] != before[name]).all() for name in ("generator.weight", "critic.weight"))
    assert list(trained.update.metrics) == ["gap"] and len(trained.memory) == 12
    with pytest.raises(ConfigError, match="Define `validation_step`, or give evaluate="):
        model.evaluate(after, LOADER)


def test_a_loss_that_is_given_trains_on_forward(lit):
    net = lit.Weighted()
    ours, plain = TorchModel(net, loss="cross_entropy"), TorchModel(net.layer)
    assert ours.fit(ours.parameters(), LOADER).loss == plain.fit(plain.parameters(), LOADER).loss


@pytest.mark.filterwarnings("ignore")
def test_a_trainer_of_ones_own_can_rebuild_the_loader(lit):
    from pytorch_lightning import Trainer

    def predict(net, loader, context):
        labels = torch.cat(Trainer(logger=False, enable_progress_bar=False).predict(net, loader))
        return {"same": labels.equal(DATA.tensors[1])}

    model = TorchModel(lit.Validated, evaluate=predict)
    for data in (LOADER, rc.learn.ArrayDataset(*DATA.tensors)):
        assert model.evaluate(model.parameters(), data).metrics == {"same": 1}


def test_steps_of_another_kind_of_module_are_not_ignored_silently(caplog):
    class Imitation(nn.Linear):
        def training_step(self, batch, index): ...
        def configure_optimizers(self): ...

    model = TorchModel(Imitation(4, 2))
    assert model.fit(model.parameters(), LOADER).params != model.parameters()
    assert "Imitation.training_step is not called" in caplog.text and "Give train=" in caplog.text


def test_an_unnamed_result_of_validation_step_is_not_the_loss(lit):
    net = lit.ReturningAccuracy()
    model = TorchModel(net)
    score = model.evaluate(model.parameters(), DataLoader(DATA, 10))
    assert (score.loss, score.accuracy) == pytest.approx(
        (net.loss(DATA.tensors).item(), DATA.tensors[1].sum().item() / 24)
    )


def test_it_may_use_its_logger(lit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    net = lit.UsingLogger()
    model = TorchModel(net)
    assert_close(model.fit(model.parameters(), LOADER).params, descend(net, net.configure_optimizers()))
    assert not any(tmp_path.iterdir())


def test_an_option_that_replaces_its_optimizer_is_reported(lit, caplog):
    TorchModel(lit.Weighted, weight_decay=0.0)
    assert "weight_decay= replaces Weighted.configure_optimizers by SGD" in caplog.text


def test_a_loss_that_replaces_its_optimizer_is_reported(lit, caplog):
    TorchModel(lit.Weighted, loss="cross_entropy", optimizer="adam")
    TorchModel(lit.Weighted, loss="cross_entropy", train=lambda *_: None)
    assert "configure_optimizers" not in caplog.text
    TorchModel(lit.Weighted, loss="cross_entropy")
    assert "loss= replaces Weighted.configure_optimizers by SGD" in caplog.text


def test_an_accuracy_that_it_does_not_log_is_not_invented(lit):
    net = lit.Normalising()
    wanted = net.loss((-X, DATA.tensors[1])).item()
    for model in (TorchModel(net), TorchModel(net, train=lambda *_: None)):
        score = model.evaluate(model.parameters(), LOADER)
        assert math.isnan(score.accuracy) and score.loss == pytest.approx(wanted)


def test_metrics_are_of_forward_unless_hooks_change_the_batches(lit):
    net, metrics = lit.Weighted(), {"mean": lambda outputs, targets: outputs.mean()}
    model = TorchModel(net, metrics=metrics)
    score = model.evaluate(model.parameters(), LOADER)
    assert math.isnan(score.accuracy) and score.metrics == pytest.approx({"mean": net(X).mean().item()})
    with pytest.raises(ConfigError, match=r"on_after_batch_transfer.*validation_step"):
        TorchModel(lit.Normalising(), metrics=metrics)


def test_what_training_logs_is_reduced_over_the_last_epoch(lit):
    model = TorchModel(lit.Logging)
    found = model.fit(model.parameters(), DataLoader(DATA, 10), epochs=2).metrics
    wanted = {"first": X[:, 0].mean().item(), "second": X[:, 1].mean().item(), "largest": X.max().item(), "epoch": 1}
    assert found == pytest.approx(wanted, abs=1e-6)


@pytest.mark.filterwarnings("ignore")
def test_layers_in_evaluation_mode_stay_so(lit):
    net = lit.Transferred()
    history = rc.run_sync(fedavg.app(net, [LOADER], test=LOADER, rounds=2, keep_optimizer=True))
    assert_close(history.final, fit_by_trainer(net, 2))


@pytest.mark.sample(2)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("interval", ["step", "epoch"])
def test_a_schedule_continues_with_the_optimizer(lit, interval):
    net = lit.WarmedUp(interval)
    history = rc.run_sync(fedavg.app(net, [LOADER], test=LOADER, rounds=4, keep_optimizer=True))
    assert_close(history.final, fit_by_trainer(net, 4))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("rate", [0.01, 0.5])
def test_a_schedule_that_has_changed_since_the_checkpoint_gets_a_warning(lit, rate, tmp_path, caplog):
    forget_warnings()
    for net, rounds in (lit.Decaying(0.01), 1), (lit.Decaying(rate), 2):
        app = fedavg.app(net, [LOADER], test=LOADER, rounds=rounds, keep_optimizer=True)
        rc.run_sync(app, checkpoints=tmp_path, resume="last")
    assert ("continues from the saved learning rate" in caplog.text) == (rate != 0.01)


@pytest.mark.filterwarnings("ignore")
def test_a_schedule_of_numpy_numbers_continues(lit):
    net = lit.NumpyDecay()
    history = rc.run_sync(fedavg.app(net, [LOADER], test=LOADER, rounds=4, keep_optimizer=True))
    assert_close(history.final, fit_by_trainer(net, 4))


@pytest.mark.sample(2)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("architecture", [fedsgd, allreduce, dpsgd])
def test_a_schedule_and_its_optimizer_continue_where_a_round_is_a_step(lit, architecture):
    net = lit.WarmedUp()
    history = rc.run_sync(architecture.app(net, [LOADER, LOADER], test=LOADER, rounds=6))
    assert_close(history.final, fit_by_trainer(net, 2))


@pytest.mark.sample(2)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("options", [{}, {"optimizer": lambda parameters, lr: torch.optim.Adam(parameters, 0.01)}])
def test_its_optimizer_steps_along_the_clipped_mean_gradient_of_all_clients(lit, options):
    net = lit.Weighted()
    halves = [DataLoader(TensorDataset(*DATA[start::2]), 2) for start in (0, 1)]
    model = TorchModel(net, clip_norm=0.5, accumulate=2, **options)
    history = rc.run_sync(fedsgd.app(model, halves, test=LOADER, rounds=6))
    assert_close(history.final, fit_by_trainer(net, 2, gradient_clip_val=0.5))


def test_a_schedule_that_restarts_is_reported(lit, caplog):
    model = TorchModel(type("Restarted", (lit.WarmedUp,), {})())
    model.train(model.parameters(), LOADER, round=2)
    assert "Restarted's scheduler restarts in each round" in caplog.text
    model = TorchModel(lit.WarmedUp("epoch"))
    with pytest.raises(ConfigError, match=r"learning rate was 0.*keep_optimizer=True"):
        model.train(model.parameters(), LOADER)


@pytest.mark.filterwarnings("ignore")
def test_a_schedule_of_the_trainers_length_spans_each_round(lit):
    model = TorchModel(lit.OneCycle)
    first = model.train(model.parameters(), LOADER, epochs=3, keep_optimizer=True)
    second = model.train(first.update.params, LOADER, epochs=3, keep_optimizer=True, memory=first.memory)
    assert_close(first.update.params, fit_by_trainer(model.module, 3))
    assert second.update.loss < first.update.loss


@pytest.mark.parametrize(
    ("make", "cause"), [(lambda lit: lit.WarmedUp("epoch"), "epoch"), (lambda lit: lit.OneCycle(), "trainer")]
)
def test_a_schedule_that_cannot_follow_single_steps_is_refused(lit, make, cause):
    model = TorchModel(make(lit))
    params = model.parameters()
    with pytest.raises(ConfigError, match=f"{cause}.*optimizer="):
        model.train(params, LOADER, steps=range(1), keep_optimizer=True)
    with pytest.raises(ConfigError, match=f"{cause}.*optimizer="):
        model.apply_gradient(params, model.gradient(params, LOADER))


@pytest.mark.parametrize("name", ["Adversarial", "Clamped"])
def test_a_module_that_changes_its_own_parameters_has_no_gradient_to_exchange(lit, name):
    model = TorchModel(getattr(lit, name))
    with pytest.raises(ConfigError, match="fedavg"):
        rc.learn.gradient_at(model, model.parameters(), LOADER, step=0, batch_size=8, lr=0.1, seed=0)


@pytest.mark.filterwarnings("ignore")
def test_a_group_that_a_callback_adds_keeps_its_state_between_rounds(lit, caplog):
    forget_warnings()
    net = lit.Finetuned()
    app = fedavg.app(TorchModel(net, exchange="*"), [LOADER], test=LOADER, rounds=3, epochs=2, keep_optimizer=True)
    found = rc.run_sync(app).final
    optimizer = torch.optim.Adam([{"params": net.layer.parameters()}, {"params": net.backbone.parameters()}])
    for epoch in range(6):
        net.backbone.requires_grad_(epoch % 2 == 1)
        for group, ratio in zip(optimizer.param_groups, (1, 0.1), strict=True):
            group["lr"] = 0.05 * 0.5**epoch * ratio
        wanted = descend(net, optimizer)
    assert_close(found, wanted)
    assert "BackboneFinetuning" not in caplog.text


def test_the_state_of_an_added_group_belongs_to_its_parameters_not_its_position(lit):
    net = lit.Alternating()
    model = TorchModel(net)
    params, memory = model.parameters(), None
    optimizer = torch.optim.Adam(
        [{"params": net.layer.parameters(), "lr": 0.01}, {"params": net.parts.parameters()}], 0.02
    )
    for turn in range(4):
        trained = model.train(params, LOADER, keep_optimizer=True, memory=memory)
        params, memory = trained.update.params, trained.memory
        net.parts.requires_grad_(False)[turn % 2].requires_grad_(True)
        net.turn += 1
        assert_close(params, descend(net, optimizer))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("epoch", "options"), [(1, {}), (2, {"epochs": 2}), (1, {"steps": range(2)})])
def test_a_finetuning_callback_whose_epoch_is_never_reached_is_reported(lit, caplog, epoch, options):
    forget_warnings()
    model = TorchModel(lit.FinetunedByStep(epoch))
    found = model.train(model.parameters(), LOADER, **options).update.params
    assert (found["backbone.weight"] == model.parameters()["backbone.weight"]).all()
    assert "BackboneFinetuning has unfrozen nothing" in caplog.text and "epochs=" in caplog.text


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("epoch", [0, 1])
def test_a_finetuning_callback_is_reported_where_gradients_are_exchanged(lit, caplog, epoch):
    forget_warnings()
    model = TorchModel(lit.FinetunedByStep(epoch))
    model.gradient(model.parameters(), LOADER)
    assert "BackboneFinetuning cannot add layers" in caplog.text and "fedavg" in caplog.text


def test_accumulation_by_a_callback_keeps_the_loss_and_needs_whole_epochs(lit):
    net = lit.Accumulating()
    model = TorchModel(net)
    assert model.fit(model.parameters(), LOADER).loss == pytest.approx(net.loss(DATA[:]).item())
    with pytest.raises(ConfigError, match="accumulate="):
        model.gradient(model.parameters(), LOADER)
    with pytest.raises(ConfigError, match="accumulate="):
        model.train(model.parameters(), LOADER, steps=range(1))


def test_clipping_hook_is_reported_where_gradients_are_exchanged(lit, caplog):
    forget_warnings()
    model = TorchModel(lit.Clipping())
    model.fit(model.parameters(), LOADER)
    assert "clip_norm=" not in caplog.text
    model.gradient(model.parameters(), LOADER)
    assert "configure_gradient_clipping clips each worker's gradient" in caplog.text


def test_qfedavg_says_that_it_does_not_know_the_modules_rate(lit, caplog):
    forget_warnings()
    rc.run_sync(qfedavg.app(nn.Linear(4, 2), [LOADER], test=LOADER, rounds=1))
    assert "qfedavg" not in caplog.text
    rc.run_sync(qfedavg.app(lit.Weighted(), [LOADER], test=LOADER, rounds=1))
    assert "qfedavg: its step assumes the builder's lr" in caplog.text


@pytest.mark.parametrize(
    ("how", "text"),
    [
        ("setup", "rises again"),
        ("subclass", "rises again"),
        ("hook", "changes its learning rate"),
        ("long", ""),
        ("fixed", ""),
    ],
)
def test_a_rate_that_cannot_continue_as_in_one_training_gets_a_warning(lit, how, text, caplog):
    class Cosine(torch.optim.lr_scheduler.CosineAnnealingLR):
        pass

    class Scheduled(lit.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(4, 2)

        def setup(self, stage):
            self.length = self.trainer.max_epochs if how == "setup" else 5  # the last of 6 epochs has the rate 0

        def training_step(self, batch, index):
            return nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

        def on_train_epoch_end(self):
            self.optimizers().param_groups[0]["lr"] *= 0.5 if how == "hook" else 1

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            if how == "subclass":
                return [optimizer], [Cosine(optimizer, 2)]
            if how in ("hook", "fixed"):
                return optimizer
            return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.length)]

    rc.run_sync(fedavg.app(Scheduled(), [LOADER], rounds=3, epochs=2, lr=0.1, keep_optimizer=True), engine="sim")
    warned = [each.getMessage() for each in caplog.records if "Scheduled" in each.getMessage()]
    assert [text in each for each in warned] == [True] * bool(text)


@pytest.mark.parametrize(
    ("callback", "builder", "text"),
    [
        (("StochasticWeightAveraging", 0.05), fedavg, "discards all training"),
        (("EMAWeightAveraging", None, True, 0.9, 1, 5), fedavg, "discards all training"),
        (("WeightAveraging",), fedsgd, "WeightAveraging has no effect"),
        (("GradientAccumulationScheduler", {2: 3}), fedavg, "never reaches epoch 2"),
    ],
)
def test_warning_for_a_callback_that_needs_longer_rounds(callback, builder, text, lit, caplog):
    rc.run_sync(fedavg.app(lit.WithCallback(*callback), [LOADER], rounds=1, epochs=3, test=LOADER))
    assert "Callbacks start again" not in caplog.text
    rc.run_sync(builder.app(lit.WithCallback(*callback), [LOADER], rounds=1, test=LOADER))
    assert text in caplog.text


def test_an_own_lambda_callback_changes_nothing(lit):
    plain, own = lit.Weighted(), lit.WithLambda()
    own.layer = copy.deepcopy(plain.layer)
    found, wanted = (
        rc.run_sync(fedavg.app(net, [LOADER], rounds=3, keep_optimizer=True, test=LOADER), seed=1)
        for net in (own, plain)
    )
    assert [found.curve(name) for name in ("loss", "train_loss")] == [
        wanted.curve(name) for name in ("loss", "train_loss")
    ]


def test_averaging_is_not_blamed_for_a_rate_of_zero(lit, caplog):
    rc.run_sync(fedavg.app(lit.AveragedAfterWarmUp(), [LOADER], rounds=2, keep_optimizer=True, test=LOADER))
    assert "discards all training" not in caplog.text
