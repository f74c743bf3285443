"""A LightningModule is trained and tested by its own steps."""

from __future__ import annotations

import importlib

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.app.portable import packed, unpacked
from rolecall.architectures import dpsgd, fedavg, fedsgd
from rolecall.errors import ConfigError
from rolecall.learn import TorchModel

pytestmark = pytest.mark.timeout(180)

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


def test_validation_step_gives_the_metrics(lit):
    net = lit.Validated()
    model = TorchModel(net)
    score = model.evaluate(model.parameters(), DataLoader(DATA, 10))
    assert (score.loss, score.accuracy) == pytest.approx((net.loss(DATA.tensors).item() + 1, 0.25))
    assert score.metrics == pytest.approx({"ones": DATA.tensors[1].float().mean().item()})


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
    assert [record.message[:45] for record in caplog.records] == ["lr= has no effect: Rated.configure_optimizers"]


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


def test_steps_of_another_kind_of_module_are_not_ignored():
    class Imitation(nn.Linear):
        def training_step(self, batch, index): ...
        def configure_optimizers(self): ...

    with pytest.raises(ConfigError, match=r"Imitation has a `training_step`.*Give train="):
        TorchModel(Imitation(4, 2))
