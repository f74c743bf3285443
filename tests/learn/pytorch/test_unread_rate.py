"""A builder's `lr=` gets a warning if the user's training function certainly ignores it."""

from __future__ import annotations

from functools import partial

import pytest
from torch import nn

from rolecall.architectures import fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import TorchModel


def loop(*arguments):
    pass


def unpack(net, loader, context):
    _, _, _, lr, *_ = context
    loop(lr)


def enclose(net, loader, context):
    loop(context.epochs, lambda: context.lr)


@pytest.mark.parametrize(
    ("train", "is_ignored"),
    [
        (lambda net, loader, context: loop(net, loader, context.epochs, context.device), True),
        (lambda net, loader, context: loop(net, loader), True),
        (lambda net, loader, context: loop(net, loader, context.epochs, context.lr), False),
        (lambda net, loader, context: loop(net, loader, context), False),
        (lambda net, loader, context: loop(context, net.weight), False),
        (lambda net, loader, context: loop(context[3]), False),
        (lambda net, loader, context: loop(context._asdict()), False),
        (lambda net, loader, context: loop(locals()), False),
        (lambda net, loader, context: loop(eval("context.lr")), False),
        (unpack, False),
        (enclose, False),
        (loop, False),
        (partial(unpack), False),
    ],
)
def test_a_rate_that_train_never_reads_gets_a_warning(train, is_ignored, caplog):
    forget_warnings()
    model = TorchModel(nn.Linear(64, 10), train=train)
    fedavg.app(model, "digits")
    assert not caplog.text
    fedavg.app(model, "digits", lr=0.5)
    assert ("never reads `context.lr`" in caplog.text) == is_ignored
