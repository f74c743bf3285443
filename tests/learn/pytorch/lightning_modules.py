"""LightningModules for tests; in a module of their own, since importing Lightning takes seconds."""

from __future__ import annotations

import numpy as np
import torch
import torch.nn.functional as F
from pytorch_lightning import LightningModule, callbacks
from pytorch_lightning.callbacks import BackboneFinetuning, GradientAccumulationScheduler
from torch import nn


class Weighted(LightningModule):
    def __init__(self, rate=0.01):
        super().__init__()
        self.save_hyperparameters()
        self.layer = nn.Linear(4, 2)

    def forward(self, x):
        return self.layer(x)

    def loss(self, batch):
        return (F.cross_entropy(self(batch[0]), batch[1], reduction="none") * (1 + 4 * batch[1])).mean()

    def training_step(self, batch, index):
        return self.loss(batch)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), self.hparams.rate)


class Validated(Weighted):
    def validation_step(self, batch, index):
        self.log_dict({"val_loss": self.loss(batch) + 1, "val_acc": 0.25, "val/ones": batch[1].float().mean()})

    def predict_step(self, batch, index):
        return batch[1]


class LoggingTwoLosses(Weighted):
    def validation_step(self, batch, index):
        self.log("val_loss", 2.0)
        self.log("loss", 1.0)


class Scheduled(Weighted):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), "interval": "step"}]


class Monitoring(Validated):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "val_loss"}


class Adversarial(LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator, self.critic = nn.Linear(2, 4), nn.Linear(4, 1)

    def training_step(self, batch, index):
        for optimizer, sign in zip(self.optimizers(), (-1, 1), strict=True):
            optimizer.zero_grad()
            loss = (
                self.critic(self.generator(torch.randn(8, 2, device=self.device))).mean() - self.critic(batch[0]).mean()
            )
            self.manual_backward(sign * loss)
            optimizer.step()
        self.log("gap", loss)

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), 0.01) for part in (self.generator, self.critic)]


class WarmedUp(Weighted):
    def __init__(self, interval="step"):
        super().__init__()
        self.interval = interval

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.05)
        schedulers = torch.optim.lr_scheduler
        parts = [schedulers.LambdaLR(optimizer, lambda step: step / 2), schedulers.ExponentialLR(optimizer, 0.7)]
        return [optimizer], [{"scheduler": schedulers.SequentialLR(optimizer, parts, [2]), "interval": self.interval}]


class Decaying(Weighted):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


class NumpyDecay(Weighted):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), np.float32(0.05), momentum=np.float32(0.5))
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, np.float32(0.5))]


class OneCycle(Weighted):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Clamped(Weighted):
    def on_train_batch_end(self, *_):
        self.layer.weight.data.clamp_(-0.01, 0.01)


class Transferred(Weighted):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(nn.BatchNorm1d(4), nn.Dropout()).requires_grad_(False).eval()

    def forward(self, x):
        return self.layer(self.backbone(x))


class Normalising(Weighted):
    def on_after_batch_transfer(self, batch, index):
        return -batch[0], batch[1]


class Logging(Weighted):
    def training_step(self, batch, index):
        self.log("train_first", batch[0][:, 0].mean(), True)
        self.log_dict({"second": batch[0][:, 1].mean()}, on_step=True, on_epoch=True)
        self.log("largest", batch[0].max(), reduce_fx="max")
        return self.loss(batch)

    def on_train_epoch_end(self):
        self.log("epoch", float(self.current_epoch))


class ReturningAccuracy(Weighted):
    def on_validation_epoch_start(self):
        self.seen = []

    def validation_step(self, batch, index):
        self.seen.append(batch[1].float())
        return torch.tensor(0.25)

    def on_validation_epoch_end(self):
        self.log("val_acc", torch.cat(self.seen).mean())


class UsingLogger(Weighted):
    def training_step(self, batch, index):
        self.logger.log_metrics({"batch": index})
        self.logger.experiment.add_scalar("batch", index)
        return self.loss(batch)


class Finetuned(Weighted):
    def __init__(self, epoch=1):
        super().__init__()
        self.epoch = epoch
        self.backbone = nn.Linear(4, 4)

    def forward(self, x):
        return self.layer(self.backbone(x).tanh())

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.layer.parameters(), 0.05)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    def configure_callbacks(self):
        return BackboneFinetuning(self.epoch)


class FinetunedByStep(Finetuned):
    def configure_optimizers(self):
        return torch.optim.Adam(self.layer.parameters(), 0.05)


class Alternating(Weighted):
    """Adds one of two layers of equal shape to its optimizer within a step, and then sets that group's rate."""

    def __init__(self):
        super().__init__()
        self.parts = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))
        self.register_buffer("turn", torch.tensor(0))

    def forward(self, x):
        return self.layer(self.parts[0](x) * self.parts[1](x))

    def training_step(self, batch, index):
        if index == 0:
            group = {"params": self.parts[int(self.turn) % 2].parameters()}
            self.optimizers().add_param_group(group)
            group["lr"] = 0.02
            self.turn += 1
        return self.loss(batch)

    def configure_optimizers(self):
        return torch.optim.Adam(self.layer.parameters(), 0.01)


class Accumulating(Weighted):
    def configure_callbacks(self):
        return [GradientAccumulationScheduler({0: 3})]


class Clipping(Weighted):
    def configure_gradient_clipping(self, optimizer, gradient_clip_val=None, gradient_clip_algorithm=None):
        self.clip_gradients(optimizer, 0.1, "norm")


class WithLambda(Weighted):
    def __init__(self):
        super().__init__()
        self.unused = nn.Parameter(torch.zeros(1, 3)[:, 2])

    def configure_callbacks(self):
        return [callbacks.LambdaCallback()]


class AveragedAfterWarmUp(Weighted):
    def configure_callbacks(self):
        return [callbacks.WeightAveraging()]

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: epoch)]


class WithCallback(Weighted):
    def __init__(self, kind, *arguments):
        super().__init__()
        self.kind, self.arguments = kind, arguments

    def configure_callbacks(self):
        return [getattr(callbacks, self.kind)(*self.arguments)]
