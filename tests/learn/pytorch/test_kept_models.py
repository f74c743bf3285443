"""A model in `context.state` and the module of `load_model` are one, however an objective updates it."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import TensorDataset

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import Objective


class MeanTeacher(Objective):
    way: str

    def on_start(self, net, context):
        if self.way == "live":
            context.state["teacher"] = net.state_dict()
        elif "teacher" not in context.state:
            context.keep_model("teacher", net)

    def penalty(self, net, inputs, outputs, context):
        return 5 * mse_loss(outputs, context.load_model("teacher")(inputs))

    def adjust_gradients(self, parameters, context):
        kept = context.state["teacher"]
        if self.way == "new dict":
            context.state["teacher"] = {name: kept[name].lerp(value, 0.5) for name, value in parameters.items()}
        for name, value in parameters.items():
            if self.way == "new item":
                kept[name] = kept[name].lerp(value, 0.5)
            elif self.way == "item in place":
                kept[name].lerp_(value, 0.5)
            elif self.way == "module in place":
                context.load_model("teacher").get_parameter(name).lerp_(value, 0.5)


@pytest.mark.sample(2)
@pytest.mark.parametrize("way", ["new dict", "new item", "item in place", "module in place", "live"])
def test_teacher_equals_that_of_a_serial_loop(way):
    torch.manual_seed(0)
    x, y, net = torch.randn(32, 6), torch.randint(0, 3, (32,)), nn.Linear(6, 3)
    student, teacher = copy.deepcopy(net), copy.deepcopy(net).requires_grad_(False)
    optimizer = torch.optim.SGD(student.parameters(), 0.1)
    for step in range(30):
        if way == "live" and step % 10 == 0:  # a `state_dict()` is not a copy, but the teacher must be one
            teacher.load_state_dict(student.state_dict())
        optimizer.zero_grad()
        (cross_entropy(student(x), y) + 5 * mse_loss(student(x), teacher(x))).backward()
        for mean, value in zip(teacher.parameters(), student.parameters(), strict=True):
            mean.lerp_(value.detach(), 0.0 if way == "live" else 0.5)
        optimizer.step()

    data = TensorDataset(x, y)
    app = fedavg.app(net, [data], test=data, rounds=3, epochs=10, lr=0.1, objective=MeanTeacher(way))
    torch.testing.assert_close(rc.run_sync(app, engine="sim").final.torch()["weight"], student.weight.detach())


def test_replacement_for_the_module_is_refused():
    class Wrapping(Objective):
        def on_start(self, net, context):
            return nn.Sequential(net, nn.Dropout())

    data = TensorDataset(torch.zeros(4, 6), torch.zeros(4, dtype=torch.long))
    with pytest.raises(rc.errors.RolecallError, match=r"Wrapping\.on_start returned another module"):
        rc.run_sync(fedavg.app(nn.Linear(6, 3), [data], test=data, rounds=1, objective=Wrapping()), engine="sim")


@pytest.mark.parametrize("source", ["received_parameters", "received"])
def test_teacher_that_starts_as_the_received_model_leaves_that_unchanged(source):
    class FromReceived(Objective):
        def on_start(self, net, context):
            values = context.received.state_dict() if source == "received" else dict(context.received_parameters)
            context.state["teacher"] = values
            context.load_model("teacher").weight.add_(1)
            assert torch.equal(context.received_parameters["weight"], net.weight)
            assert torch.equal(context.received.weight, net.weight)

    data = TensorDataset(torch.zeros(4, 6), torch.zeros(4, dtype=torch.long))
    app = fedavg.app(nn.Linear(6, 3), [data], test=data, rounds=1, objective=FromReceived())
    assert rc.run_sync(app, engine="sim").last("failures") == 0
