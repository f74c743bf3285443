"""What one job leaves for the next: nothing of another client's, and all of its own optimizer and schedule."""

from __future__ import annotations

from collections import deque

import pytest
import pytorch_lightning as pl
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.errors import ApplicationFailed
from rolecall.learn import TorchModel

_draw = torch.Generator().manual_seed(0)
NEAR, FAR = (TensorDataset(torch.randn(8, 6, generator=_draw) + shift, torch.arange(8) % 3) for shift in (0, 5))


class Centering(nn.Module):
    def __init__(self, way):
        super().__init__()
        self.way, self.layer = way, nn.Linear(6, 3)
        if "attribute" not in way:
            self.register_buffer("mean", torch.zeros(6), persistent=False)
        else:
            self.mean = torch.zeros(6)

    def forward(self, x):
        if self.training and self.way == "hook" and not self.layer._forward_hooks:
            self.layer.register_forward_hook(lambda layer, inputs, output: 2 * output)
        elif self.training and "written" in self.way:
            self.mean.data.lerp_(x.mean(0), 0.3)
        elif self.training and "assigned" in self.way:
            self.mean.data = self.mean.lerp(x.mean(0), 0.3)
        return self.layer(x - self.mean)


@pytest.mark.parametrize(
    "way", ["written buffer", "assigned buffer", "written attribute", "assigned attribute", "hook"]
)
def test_what_forward_leaves_in_a_module_reaches_no_other_job(way):
    model = TorchModel(lambda: Centering(way), seed=0, device="cpu" if "attribute" in way else None)
    params = model.parameters()
    tested, trained = model.evaluate(params, NEAR).loss, model.fit(params, NEAR).params
    model.fit(params, FAR)
    assert model.evaluate(params, NEAR).loss == tested
    assert model.fit(params, NEAR).params == trained


class Remembering(nn.Linear):
    def __init__(self, is_mapped):
        super().__init__(6, 3)
        self.is_mapped, self.last = is_mapped, None

    def remember(self, x):
        self.last = x if self.is_mapped else torch.fft.fft(x).conj()
        return x

    def forward(self, x):
        return super().forward(torch.vmap(self.remember)(x) if self.is_mapped else self.remember(x))


@pytest.mark.parametrize("is_mapped", [False, True])
def test_a_module_may_keep_a_tensor_whose_values_are_hard_to_read(is_mapped):
    model = TorchModel(lambda: Remembering(is_mapped), seed=0, device="cpu")
    assert model.fit(model.parameters(), NEAR).params == model.fit(model.parameters(), NEAR).params


@pytest.mark.parametrize("option", ["train", "evaluate"])
def test_a_function_that_switches_gradients_off_leaves_them_on_for_the_next_job(option):
    def switch_off(module, loader, context):
        torch.set_grad_enabled(False)

    model = TorchModel(nn.Linear(6, 3), **{option: switch_off})
    with torch.enable_grad():
        (model.fit if option == "train" else model.evaluate)(model.parameters(), NEAR)
        assert torch.is_grad_enabled()


class Merging(nn.Linear):
    """Adds its adapter to the frozen weight in `eval()`."""

    def __init__(self):
        super().__init__(6, 3)
        self.weight.requires_grad_(False)
        self.up, self.down, self.is_merged = nn.Parameter(torch.ones(3, 2)), nn.Parameter(torch.zeros(2, 6)), False

    def train(self, mode=True):
        if self.is_merged == mode:
            self.weight.data += (-1 if mode else 1) * self.up @ self.down
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        return nn.functional.linear(x, self.weight if self.is_merged else self.weight + self.up @ self.down, self.bias)


class MergingWrapper(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.change = nn.Linear(6, 3).requires_grad_(False), nn.Parameter(torch.zeros(3, 6))

    def train(self, mode=True):
        if self.training != mode:
            self.base.weight.data += (-1 if mode else 1) * self.change
        return super().train(mode)

    def forward(self, x):
        return self.base(x) + (x @ self.change.T if self.training else 0)


@pytest.mark.parametrize("kind", [Merging, MergingWrapper])
def test_a_layer_that_merges_into_a_frozen_weight_fails_early(kind):
    with pytest.raises(ApplicationFailed, match=r"weight' requires no gradient.*merge_weights=False") as raised:
        rc.run_sync(fedavg.app(kind(), [NEAR, FAR], test=NEAR, rounds=20), engine="sim")
    assert max(each.values.get("round", 0) for each in raised.value.history.metrics) <= 2


class MasterSGD(torch.optim.Optimizer):
    """Keeps float32 weights for a model of less precision."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for each in group["params"]:
                master = self.state[each].setdefault("master", each.float())
                each.copy_(master.sub_(each.grad.float(), alpha=group["lr"]))


@pytest.mark.skipif(not hasattr(torch.optim, "preserve_state_dtype_on_load"), reason="torch casts the state")
@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("is_combined", [False, True])
def test_a_kept_optimizer_keeps_the_precision_of_its_state(is_combined):
    def make(parameters, lr):
        return [MasterSGD([each], lr) for each in parameters] if is_combined else MasterSGD(parameters, lr)

    torch.manual_seed(0)
    net = nn.Linear(6, 3).bfloat16()

    def train(rounds, epochs):
        options = {"rounds": rounds, "epochs": epochs, "lr": 0.002, "keep_optimizer": True}
        app = fedavg.app(TorchModel(net, optimizer=make), [DataLoader(NEAR, 8)], test=NEAR, **options)
        return rc.run_sync(app, engine="sim").final

    assert train(rounds=20, epochs=1) == train(rounds=1, epochs=20)


class Warmup(lr_scheduler.LRScheduler):
    def __init__(self, optimizer):
        self.after = lr_scheduler.StepLR(optimizer, 2, 0.1)
        super().__init__(optimizer)

    def get_lr(self):
        return self.base_lrs

    def step(self):
        return super().step() if self.last_epoch < 1 else self.after.step()


class LateDecay(lr_scheduler.LRScheduler):
    def __init__(self, optimizer):
        self.start = None
        super().__init__(optimizer)

    def get_lr(self):
        if self.last_epoch >= 2 and self.start is None:
            self.start = self.last_epoch
        return [base * 0.5 ** (self.last_epoch - (self.start or self.last_epoch)) for base in self.base_lrs]


class Phased(lr_scheduler.ConstantLR):
    def __init__(self, optimizer):
        self.phase = "warm-up"
        super().__init__(optimizer)

    def get_lr(self):
        self.phase = "decay" if self.last_epoch else self.phase
        return super().get_lr()


class Lowest(lr_scheduler.ConstantLR):
    def __init__(self, optimizer):
        self.phase = None
        super().__init__(optimizer)

    def get_lr(self):
        if self.last_epoch:
            self.phase = torch.tensor(1.0) if self.phase is None else torch.minimum(self.phase, torch.tensor(0.5))
        return super().get_lr()


class Windowed(lr_scheduler.ConstantLR):
    def __init__(self, optimizer):
        self.phase = deque(maxlen=3)
        super().__init__(optimizer)

    def get_lr(self):
        self.phase.append(self.last_epoch)
        return super().get_lr()


class LateCounter(lr_scheduler.LRScheduler):
    def get_lr(self):
        if self.last_epoch:
            self.count = getattr(self, "count", 0) + 1
        return [base * 0.5 ** getattr(self, "count", 0) for base in self.base_lrs]


RATES = []


class Scheduled(pl.LightningModule):
    def __init__(self, scheduler):
        super().__init__()
        self.scheduler, self.layer = scheduler, nn.Linear(6, 3)

    def training_step(self, batch, index):
        RATES.append(self.trainer.optimizers[0].param_groups[0]["lr"])
        return self.layer(batch[0]).square().mean()

    def validation_step(self, batch, index):
        self.log("val_loss", 0.0)

    def on_train_epoch_start(self):
        if self.scheduler is None:
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.5

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [self.scheduler(optimizer)] if self.scheduler else []


class Manual(Scheduled):
    def __init__(self):
        super().__init__(lr_scheduler.StepLR)
        self.automatic_optimization = False

    def training_step(self, batch, index):
        self.zero_grad()
        self.manual_backward(self.layer(batch[0]).square().mean())
        for each in self.optimizers():
            each.step()
        self.lr_schedulers().step()
        self.trainer.optimizers[1].param_groups[0]["lr"] *= 0.5

    def configure_optimizers(self):
        first, second = (torch.optim.SGD([each], 0.1) for each in self.parameters())
        return [first, second], [self.scheduler(first, 2)]


def run(module, rounds):
    RATES.clear()
    rc.run_sync(fedavg.app(module, [NEAR], test=NEAR, rounds=rounds, keep_optimizer=True), engine="sim")


@pytest.mark.parametrize("scheduler", [Warmup, LateDecay, LateCounter])
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_a_scheduler_of_the_user_continues_as_in_plain_torch(scheduler, caplog):
    optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))], 0.1)
    plain, expected = scheduler(optimizer), []
    for _ in range(6):
        expected.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        plain.step()
    run(Scheduled(scheduler), 6)
    assert expected == RATES
    assert len(set(expected)) > 2
    assert "scheduler" not in caplog.text


@pytest.mark.parametrize("scheduler", [Phased, Lowest, Windowed])
def test_state_of_a_scheduler_that_is_no_number_gets_a_warning(scheduler, caplog):
    run(Scheduled(scheduler), 2)
    assert "scheduler changes 'phase', which restarts in each round" in caplog.text


@pytest.mark.parametrize("make", [lambda: Scheduled(None), Manual], ids=["before the epoch", "second optimizer"])
def test_a_rate_that_is_set_by_hand_gets_a_warning(make, caplog):
    run(make(), 2)
    assert "changes its learning rate by itself" in caplog.text


def test_a_rate_that_is_set_once_at_the_start_gets_no_warning(caplog):
    class Constant(Scheduled):
        def on_train_start(self):
            self.trainer.optimizers[0].param_groups[0]["lr"] = 0.02

        def on_train_epoch_start(self):
            pass

    run(Constant(None), 2)
    assert RATES == [0.02, 0.02]
    assert "by itself" not in caplog.text


def test_the_refusal_of_a_manual_scheduler_says_how_to_declare_its_steps():
    with pytest.raises(ApplicationFailed, match="'interval': 'step'"):
        rc.run_sync(dpsgd.app(Manual(), [NEAR, FAR], test=NEAR, rounds=2), engine="sim")
