"""What an object keeps when it is sent to another process by value."""

from __future__ import annotations

import threading

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from rolecall.app.portable import packed, unpacked
from rolecall.core.notices import forget_warnings
from rolecall.wire import decode, encode
from rolecall.wire.serialization.objects import NotPortable


def send(value):
    return unpacked(decode(encode(packed(value))))


class Doubled(nn.Parameter):
    pass


def test_a_parameter_is_sent_with_its_class_and_its_attributes(caplog):
    layer = nn.Linear(2, 2)
    layer.weight = Doubled(layer.weight.data)
    vars(layer.weight).update(mask=torch.eye(2), lock=[torch.ones(1), threading.Lock()], owner=layer, skips=True)
    layer.bias.group, layer.bias.grad_sample = "biases", torch.ones(64, 2)
    forget_warnings()
    there = send(layer)
    assert type(there.weight) is Doubled
    assert torch.equal(there.weight, layer.weight)
    assert torch.equal(there.weight.mask, torch.eye(2))
    assert (there.weight.owner, there.weight.skips, there.bias.group) == (there, True, "biases")
    assert "without its attribute lock" in caplog.text
    assert not hasattr(there.bias, "grad_sample")


class Slotted(nn.Parameter):
    __slots__ = ("scale",)


def test_a_parameter_whose_class_cannot_be_restored_gets_a_warning(caplog):
    forget_warnings()
    assert send(Slotted(torch.ones(1))).tolist() == [1]
    assert "Slotted has arrived as a plain Parameter" in caplog.text


class Image(torch.Tensor):
    pass


class Table(np.ndarray):
    pass


def test_a_tensor_keeps_its_class_and_an_array_that_loses_it_gets_a_warning(caplog):
    image = torch.arange(4.0).as_subclass(Image)
    image.scale = 3
    forget_warnings()
    there, _ = send([image, np.ones(2).view(Table)])
    assert (type(there), there.scale, there.tolist()) == (Image, 3, [0, 1, 2, 3])
    assert "A Table reaches other processes as a plain numpy array" in caplog.text


@pytest.mark.parametrize("kernel", [1, 3])
@pytest.mark.parametrize("layout", [torch.channels_last, torch.contiguous_format])
def test_a_parameter_keeps_its_layout(kernel, layout):
    layer = nn.Conv2d(3, 4, kernel).to(memory_format=layout)
    there = send(layer)
    assert there.weight.stride() == layer.weight.stride()
    assert torch.equal(there.weight, layer.weight)


def halve(module, inputs, output):
    return output / 2


def test_a_new_hook_does_not_replace_one_that_has_arrived(monkeypatch):
    layer = nn.Identity()
    handle = layer.register_forward_hook(halve)
    table = packed(layer)
    monkeypatch.setattr(RemovableHandle, "next_id", handle.id)  # as in a process that has made fewer hooks
    there = unpacked(table)
    there.register_forward_hook(lambda *_: None)
    assert there(torch.ones(1)).item() == 0.5


class Samples:
    def __init__(self):
        self.x, self.files = np.ones(2), {"train": np.array(["a.png"])}


def test_a_refusal_names_the_attribute():
    with pytest.raises(NotPortable, match=r"cannot be sent, in Samples\.files$"):
        packed([Samples()])
