"""What refers to the user's own module does not reach the clients' copies, and gets a warning."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from rolecall.core.notices import forget_warnings
from rolecall.learn import TorchModel


@pytest.fixture
def net():
    forget_warnings()
    return nn.Sequential(nn.Linear(8, 3), nn.Linear(3, 8))


def test_optimizer_of_the_original_parameters(net, caplog):
    TorchModel(
        net, optimizer=lambda given, lr: torch.optim.SGD([{"params": given[:2], "lr": 0}, {"params": given[2:]}])
    )
    assert not caplog.text
    TorchModel(net, optimizer=lambda given, lr: torch.optim.SGD([*given[:2], *net[1].parameters()], lr))
    assert "optimizer= has taken 2 parameters that it was not given" in caplog.text


@pytest.mark.parametrize("register", ["register_hook", "register_post_accumulate_grad_hook"])
def test_hook_on_a_parameter(net, register, caplog):
    getattr(net[0].weight, register)(lambda _: None).remove()
    TorchModel(net)
    assert not caplog.text
    getattr(net[0].weight, register)(lambda _: None)
    TorchModel(net)
    assert "'0.weight' has a gradient hook" in caplog.text


def test_parameters_that_share_their_memory(net, caplog):
    nn.utils.vector_to_parameters(nn.utils.parameters_to_vector(net.parameters()).detach(), net.parameters())
    TorchModel(net)
    assert not caplog.text
    net[1].weight = nn.Parameter(net[0].weight.t())
    TorchModel(net)
    assert "'0.weight' and '1.weight' share their memory" in caplog.text
