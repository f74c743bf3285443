"""Corrections and objectives with skipped parameters, line searches, Opacus, hooks, closures and padding."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import StackDataset, TensorDataset

import rolecall as rc
from rolecall.architectures import (
    ditto,
    edgegossip,
    fedavg,
    feddyn,
    fednova,
    fedprox,
    fedrep,
    fedsgd,
    ifca,
    moon,
    qfedavg,
    scaffold,
)
from rolecall.core.notices import forget_warnings
from rolecall.learn import Objective, ProximalTerm, TorchModel

pytestmark = pytest.mark.filterwarnings("ignore:Full backward hook")

X = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
SITES = [TensorDataset(X, X[:, :1] * slope + 1) for slope in (2.0, -1.0)]


def run(builder, model, sites=SITES, **options):
    app = builder.app(model, [(site, site) for site in sites], **{"rounds": 3, "seed": 1} | options)
    return rc.run_sync(app, engine="sim")


class Branching(nn.Module):
    def __init__(self, skips):
        super().__init__()
        self.skips = skips
        self.usual, self.rare, self.spare = (nn.Parameter(torch.ones(1)) for _ in range(3))

    def forward(self, x):
        return self.usual * (1 - x) + (0 if self.skips and not x.any() else self.rare * x)


def own_loop(net, loader, context):
    optimizer = torch.optim.SGD(net.parameters(), context.lr)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(net(x), y).backward()
        optimizer.step()


@pytest.mark.sample(4)
@pytest.mark.parametrize("builder", [fedprox, scaffold, feddyn, ditto])
def test_a_skipped_parameter_is_corrected_like_one_with_a_zero_gradient(builder):
    sites = [TensorDataset(x := (torch.arange(6) < used).float()[:, None], x * used) for used in (5, 2, 0)]
    models = (TorchModel(Branching(skips), loss="mse") for skips in (False, True))
    zero, skipped = (run(builder, model, sites, batch_size=1) for model in models)
    assert skipped.final == zero.final and dict(skipped.models) == dict(zero.models)


@pytest.mark.parametrize("builder", [fedprox, scaffold, feddyn])
def test_a_parameter_that_is_never_used_is_not_decayed(builder):
    sites = [TensorDataset(X[:, :1], X[:, 1:2])] * 2
    assert run(builder, TorchModel(Branching(True), loss="mse", weight_decay=0.5), sites).final["spare"] == 1


@pytest.mark.parametrize("term", [{"mu": 2.0}, {"objective": ProximalTerm(2.0)}])
def test_a_line_search_finds_the_minimum_of_the_corrected_loss(term):
    x, y = (each.double() for each in SITES[0].tensors)

    def solve(net, loader, context):
        def closure():
            net.zero_grad()
            (loss := nn.functional.mse_loss(net(x), y)).backward()
            return loss

        return torch.optim.LBFGS(net.parameters(), max_iter=50, line_search_fn="strong_wolfe").step(closure).item()

    model = TorchModel(lambda: nn.Linear(3, 1, bias=False).double(), train=solve, loss="mse", seed=1)
    start, control = model.parameters().torch()["weight"].T, torch.tensor([[9.0, -2.0, 1.0]], dtype=torch.float64)
    update = model.train(model.parameters(), SITES[0], control=rc.Tensors({"weight": control}), **term).update
    exact = torch.linalg.solve(x.T @ x / 6 + 2 * torch.eye(3), x.T @ y / 6 + 2 * start - control.T)
    torch.testing.assert_close(update.params.torch()["weight"].T, exact, atol=1e-4, rtol=0)
    assert update.loss == pytest.approx(nn.functional.mse_loss(x @ start, y).item())


def test_the_users_loop_decides_which_parameters_are_stepped(caplog):
    model = TorchModel(Branching(True), loss="mse", train=own_loop)
    params, x = model.parameters(), torch.tensor([[1.0], [0.0]] * 4)
    found = model.train(params, TensorDataset(x, x), batch_size=1, control=params).update.params
    assert found["spare"] == 1 and "only some steps" in caplog.text


class Normalize(Objective):
    def adjust_gradients(self, parameters, context):
        for each in parameters.values():
            each.grad /= each.grad.norm()


def test_an_objective_that_is_not_additive_gets_no_skipped_parameter():
    sites = [TensorDataset(X[:, :1], X[:, 1:2])] * 2
    assert run(fedprox, TorchModel(Branching(True), loss="mse"), sites, objective=Normalize()).final["spare"] == 1


class Shrinking(Objective):
    is_additive: bool = True
    weight: float = 0.5

    def adjust_gradients(self, parameters, context):
        for each in parameters.values():
            each.grad += self.weight * each


def test_a_mask_applies_to_what_an_earlier_objective_adds_to_a_skipped_parameter():
    class Mask(Objective):
        def adjust_gradients(self, parameters, context):
            for name in parameters.keys() & {"rare"}:
                parameters[name].grad.zero_()

    model, x = TorchModel(Branching(True), loss="mse"), torch.tensor([[1.0], [0.0]] * 2)
    found = run(fedavg, model, [TensorDataset(x, -x)], objective=[Shrinking(), Mask()], batch_size=1, lr=0.1).final
    assert found["rare"] == 1 and found["spare"] == pytest.approx(0.95**12)


def test_an_annotated_is_additive_does_not_take_the_first_argument():
    assert vars(Shrinking(0.01)) == {"weight": 0.01, "is_additive": True}
    assert not Shrinking(is_additive=False).is_additive


def test_a_line_search_warns_of_an_objective_that_is_not_additive(caplog):
    class Inheriting(ProximalTerm):
        adjust_gradients = Normalize.adjust_gradients

    def solve(net, loader, context):
        def closure():
            net.zero_grad()
            (loss := net(X).square().mean()).backward()
            return loss

        torch.optim.LBFGS(net.parameters(), max_iter=1, line_search_fn="strong_wolfe").step(closure)

    run(fedavg, TorchModel(lambda: nn.Linear(3, 1), train=solve, loss="mse"), objective=Normalize(), rounds=1)
    assert "set is_additive" in caplog.text
    run(fedavg, TorchModel(lambda: nn.Linear(3, 1), train=solve, loss="mse"), objective=[ProximalTerm(), Inheriting()])
    assert "Inheriting inherits" in caplog.text and "ProximalTerm inherits" not in caplog.text


def make_private_model(limit, make=lambda: nn.Linear(3, 1)):
    from opacus import GradSampleModule
    from opacus.optimizers import DPOptimizer

    def optimize(parameters, lr):
        inner = torch.optim.SGD(parameters, lr)
        return DPOptimizer(inner, noise_multiplier=0, max_grad_norm=limit, expected_batch_size=len(X))

    return TorchModel(lambda: GradSampleModule(make()), optimizer=optimize, loss="mse", seed=1)


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [fedprox, feddyn])
def test_opacus_without_noise_or_clipping_keeps_the_corrections(builder):
    plain = run(builder, TorchModel(lambda: nn.Linear(3, 1), loss="mse", seed=1), epochs=3).final
    private = run(builder, make_private_model(1e6), epochs=3).final
    assert private["_module.weight"] == pytest.approx(plain["weight"], abs=1e-6)


def test_the_control_variate_is_the_gradient_that_opacus_has_clipped():
    model = make_private_model(0.01)
    assert 0 < model.train(model.parameters(), SITES[0], control=model.parameters() * 0).update.extra.norm() <= 0.01


def test_a_gradient_that_opacus_has_not_processed_is_not_sent():
    with pytest.raises(rc.errors.RolecallError, match="neither clipped nor noised"):
        run(fedsgd, make_private_model(1.0))


@pytest.mark.filterwarnings("ignore:Secure RNG")
@pytest.mark.parametrize("wraps_early", [False, True])
def test_lightning_computes_no_gradient_that_its_opacus_optimizer_would_protect(wraps_early):
    from opacus import GradSampleModule, PrivacyEngine
    from pytorch_lightning import LightningModule

    class Private(LightningModule):
        def __init__(self):
            super().__init__()
            self.net = GradSampleModule(nn.Linear(3, 1)) if wraps_early else nn.Linear(3, 1)

        def training_step(self, batch):
            return nn.functional.mse_loss(self.net(batch[0]), batch[1])

        def configure_optimizers(self):
            self.trainer.fit_loop.setup_data()
            return PrivacyEngine().make_private(
                module=self.net,
                optimizer=torch.optim.SGD(self.parameters(), 0.1),
                data_loader=self.trainer.train_dataloader,
                noise_multiplier=0,
                max_grad_norm=0.01,
                poisson_sampling=False,
            )[1]

    model = TorchModel(Private)
    assert 0 < model.fit(model.parameters(), SITES[0]).params.distance(model.parameters()) <= 0.001
    with pytest.raises(rc.errors.ConfigError, match="neither clipped nor noised"):
        model.gradient(model.parameters(), SITES[0])


def test_fedrep_with_opacus_clips_the_gradients_of_the_part_that_it_trains():
    def make():
        return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))

    def clipped_step(net, loader, context):
        trained = [each for each in net.parameters() if each.requires_grad]
        for each in trained:
            each.grad = torch.zeros_like(each)
        for x, y in zip(*next(iter(loader)), strict=True):
            gradients = torch.autograd.grad(nn.functional.mse_loss(net(x), y), trained)
            factor = min(1, 0.5 / torch.cat([each.flatten() for each in gradients]).norm())
            for each, gradient in zip(trained, gradients, strict=True):
                each.grad += gradient * factor / len(X)
        torch.optim.SGD(trained, context.lr).step()

    expected = run(fedrep, TorchModel(make, train=clipped_step, loss="mse", seed=1), head_epochs=1).final
    found = run(fedrep, make_private_model(0.5, make), head_epochs=1).final
    assert found["_module.0.weight"] == pytest.approx(expected["0.weight"], abs=1e-6)


def test_a_penalty_with_opacus_warns(caplog):
    class WeightPenalty(Objective):
        def penalty(self, net, inputs, outputs, context):
            return sum(each.square().sum() for each in net.parameters())

    run(fedavg, make_private_model(1.0), objective=WeightPenalty())
    assert "WeightPenalty.penalty" in caplog.text


def test_a_module_may_keep_the_handle_of_a_hook():
    net = nn.Linear(3, 1)
    handle = net.register_forward_hook(lambda layer, inputs, outputs: outputs * 2)
    expected = run(fedavg, TorchModel(net, loss="mse")).final
    net.handle = handle
    assert run(fedavg, TorchModel(net, loss="mse")).final == expected


def test_a_closure_over_trained_layers_warns(caplog):
    class Enclosing(nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.factor = (body := nn.Linear(3, 1)), 2
            method = body.forward
            self.by_name = lambda x: self.body(x).relu()
            self.by_layer = lambda x: body(x).relu()
            self.by_method = lambda x: method(x).relu()
            self.by_compiler = torch.compile(method, backend="eager")
            self.harmless = lambda x: x * self.factor

    TorchModel(Enclosing())
    assert all(f"Enclosing.by_{way}" in caplog.text for way in ("name", "layer", "method", "compiler"))
    assert "harmless" not in caplog.text


def test_compiled_layers_are_trained_without_a_warning(caplog):
    forget_warnings()
    plain = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1))
    whole, part = copy.deepcopy(plain), copy.deepcopy(plain)
    whole.compile(backend="eager")
    part[0] = torch.compile(part[0], backend="eager")
    found = [run(fedavg, TorchModel(net, loss="mse")).final for net in (plain, whole, part)]
    assert found[0].flat.tolist() == found[1].flat.tolist() == found[2].flat.tolist()
    assert "not trained" not in caplog.text


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.head = nn.Embedding(9, 4), nn.Linear(4, 2)

    def forward(self, input_ids, attention_mask):
        return (self.head(self.words(input_ids)) * attention_mask[..., None]).sum(1)


def test_moon_ignores_masked_padding():
    def train(builder, padding):
        ids = nn.functional.pad(torch.arange(1, 9).reshape(4, 2), (0, padding))
        sites = [StackDataset(input_ids=ids, attention_mask=ids > 0, labels=torch.arange(4) // n % 2) for n in (1, 2)]
        return run(builder, Tagger, sites, epochs=3).final

    assert train(moon, 0).distance(train(moon, 6)) < train(moon, 0).distance(train(fedavg, 0)) / 100


def test_ifca_warns_of_a_cluster_without_clients(caplog):
    model = TorchModel(lambda: nn.Linear(3, 1), loss="mse")
    run(ifca, model)
    assert "no client" not in caplog.text
    run(ifca, model, SITES * 2, clusters=5)
    assert caplog.text.count("no client") == 1


@pytest.mark.parametrize(("value", "factor"), [(0.01, 1e5), (6e4, 1e-8)])
def test_a_half_precision_change_is_scaled_by_a_factor_beyond_its_range(value, factor):
    change = torch.tensor([0, value], dtype=torch.float16)
    assert (rc.Tensors({"w": change}) * factor)["w"].tolist() == (change * factor).tolist()


def test_a_dataset_may_have_bfloat16_targets():
    x = torch.linspace(-1, 1, 16).reshape(8, 2).bfloat16()
    data, net = torch.utils.data.TensorDataset(x, x + 1), torch.nn.Linear(2, 2).bfloat16()
    history = rc.run_sync(fedavg.app(TorchModel(net, loss="mse"), [data] * 2, test=data, rounds=2), engine="sim")
    net.load_state_dict(history.final.torch())
    assert history.last("loss") == pytest.approx(torch.nn.functional.mse_loss(net(x), x + 1).item(), rel=0.01)


def test_feddyn_leaves_a_layer_alone_that_all_clients_have_frozen():
    def train(net, loader, context):
        net[1].requires_grad_(context.round <= 2)
        optimizer = torch.optim.SGD(net.parameters(), context.lr)
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(net(x), y).backward()
            optimizer.step()

    model = TorchModel(nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Linear(8, 10)), train=train)
    apps = (feddyn.app(model, "digits", clients=3, rounds=rounds, seed=1) for rounds in (2, 5))
    early, late = (rc.run_sync(app, engine="sim").final for app in apps)
    assert (early["1.weight"] == late["1.weight"]).all() and (early["2.weight"] != late["2.weight"]).any()


@pytest.mark.sample(2)
@pytest.mark.parametrize("measured", [{"mae": 1.0}, {"loss": 0.0}], ids=["no loss", "equal losses"])
def test_edgegossip_draws_its_samples_if_no_loss_tells_them_apart(measured, caplog):
    seen = set()

    class Watching(Objective):
        def penalty(self, net, inputs, outputs, context):
            seen.update(inputs[:, 0].tolist())

    x = torch.linspace(0, 1, 200)[:, None]
    model = TorchModel(nn.Linear(1, 1), loss="mse", evaluate=lambda net, loader, context: measured)
    data = TensorDataset(x, x)
    options = {"batch_size": 8, "devices": [1], "budget_s": 1e-6, "objective": Watching(), "topology": "ring"}
    rc.run_sync(edgegossip.app(model, [data] * 2, test=data, rounds=30, seed=1, **options), engine="sim")
    assert len(seen) > 120 and "at random" in caplog.text


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_qfedavg_warns_of_a_summed_loss(reduction, caplog):
    forget_warnings()
    run(qfedavg, TorchModel(nn.Linear(3, 1), loss=nn.MSELoss(reduction=reduction)), lr=0.01)
    assert ("assumes a mean loss" in caplog.text) == (reduction == "sum")


@pytest.mark.parametrize("reports", [False, True])
def test_fednova_asks_for_the_steps_of_a_loop_without_an_optimizer(reports, caplog):
    def train(net, loader, context):
        for _ in range(5):
            x, y = next(iter(loader))
            (gradient,) = torch.autograd.grad(nn.functional.mse_loss(net(x), y), net.weight)
            net.weight.data -= context.lr * gradient
        return {"steps": 5} if reports else {}

    forget_warnings()
    model, sites = TorchModel(nn.Linear(3, 1), loss="mse", train=train), [SITES[0], TensorDataset(X[:4], X[:4, :1])]
    nova, plain = (run(builder, model, sites, batch_size=4).final for builder in (fednova, fedavg))
    assert nova.allclose(plain, atol=1e-6) == reports != ("one step for each batch" in caplog.text)


@pytest.mark.parametrize("labels", [[0, 1, 255, -100], [0, 1, 2, 3, 5]], ids=["ignored", "counts"])
def test_integer_targets_that_are_no_classes_get_a_warning(labels, caplog):
    forget_warnings()
    model = TorchModel(nn.Linear(3, 2), loss=lambda outputs, targets: (outputs[:, 0] - targets).square().mean())
    model.evaluate(model.parameters(), TensorDataset(X[: len(labels)], torch.tensor(labels)))
    assert ("give them as floats" in caplog.text) == (5 in labels)


def test_a_last_test_batch_of_one_sample_works_with_the_statistics_of_batches():
    def evaluate(net, loader, context):
        return {"loss": torch.cat([(net(x) - y).square() for x, y in loader]).mean().item()}

    x = torch.randn(251, 3, generator=torch.Generator().manual_seed(0))
    net = nn.Sequential(nn.BatchNorm1d(3, track_running_stats=False), nn.Linear(3, 1))
    expected = nn.functional.mse_loss(net(x), x[:, :1]).item()
    for model in (TorchModel(net, loss="mse"), TorchModel(net, loss="mse", evaluate=evaluate)):
        assert model.evaluate(model.parameters(), TensorDataset(x, x[:, :1])).loss == pytest.approx(expected)


def test_a_single_test_sample_is_explained_with_the_statistics_of_batches():
    model = TorchModel(nn.Sequential(nn.BatchNorm1d(3, track_running_stats=False), nn.Linear(3, 1)), loss="mse")
    with pytest.raises(rc.errors.CallerError, match="track_running_stats"):
        model.evaluate(model.parameters(), TensorDataset(torch.ones(1, 3), torch.ones(1, 1)))
