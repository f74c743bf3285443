"""MOON on padded sequences and on modules that call their head in unusual ways."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn.functional import pad
from torch.utils.data import DataLoader

import rolecall as rc
from rolecall.architectures import moon
from rolecall.core.notices import forget_warnings
from rolecall.errors import ApplicationFailed


class Tagger(nn.Module):
    def __init__(self, form="whole"):
        super().__init__()
        self.form, self.embed, self.body = form, nn.Embedding(11, 5), nn.LSTM(5, 5, batch_first=True)
        self.head, self.other = nn.Linear(5, 4), nn.Linear(5, 4)

    def forward(self, input_ids, attention_mask=None):
        hidden = self.body(self.embed(input_ids))[0]
        if self.form == "flat":
            return self.head(hidden.reshape(-1, 5)).view(*input_ids.shape, 4)
        if self.form == "steps":
            return torch.stack([self.head(each) for each in hidden.unbind(1)], 1)
        return (self.other if self.form == "routed" and input_ids[0, 0] % 2 else self.head)(hidden)


def train(batch_form, padding, form="whole"):
    forget_warnings()
    torch.manual_seed(0)
    net = Tagger(form)

    def make_sample(shift):
        words = torch.randint(1, 11, (6,))
        ids, labels = pad(words, (0, padding)), pad((words + shift) % 4, (0, padding), value=-100)
        labels[:2] = -100  # a prompt, which is no padding
        named = {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": labels}
        return {"dict": named, "tuple": tuple(named.values()), "pair": (ids, labels)}[batch_form]

    data = [DataLoader([make_sample(shift) for _ in range(12)], 4) for shift in range(2)]
    return rc.run_sync(moon.app(net, data, test=data[0], rounds=3, lr=0.5), engine="sim", seed=1).final


@pytest.mark.sample(2)
@pytest.mark.parametrize("batch_form", ["dict", "tuple", "pair"])
def test_padding_does_not_change_the_model(batch_form, caplog):
    assert train(batch_form, 9).allclose(train("dict", 0), atol=1e-5)
    assert "MOON" not in caplog.text


@pytest.mark.parametrize(("form", "text"), [("flat", "padding counts"), ("steps", "only its last input")])
def test_a_head_whose_input_cannot_be_masked_gets_a_warning(form, text, caplog):
    train("dict", 2, form)
    assert text in caplog.text


def test_heads_that_batches_select_are_refused_with_a_way_out():
    with pytest.raises(ApplicationFailed, match=r"nn\.Identity"):
        train("pair", 0, "routed")


def test_a_client_whose_held_out_labels_are_all_ignored_has_not_failed(caplog):
    def make_loader(label):
        return DataLoader([(torch.arange(6), torch.full((6,), label))] * 4, 4)

    data = [(make_loader(1), make_loader(label)) for label in (1, -100)]
    history = rc.run_sync(moon.app(Tagger(), data, rounds=1), engine="sim", seed=1)
    assert history.last("client_loss") > 0
    assert "failed" not in caplog.text


class Variant(Tagger):
    """The function of `Tagger`, written in other ways."""

    def __init__(self, form):
        super().__init__(form)
        if form == "convolution":
            linear, self.head = self.head, nn.Conv1d(5, 4, 1)
            self.head.weight.data, self.head.bias = linear.weight.data[..., None], linear.bias

    def forward(self, input_ids, attention_mask=None):
        hidden = self.body(self.embed(input_ids))[0]
        if self.form == "convolution":
            return self.head(hidden.transpose(1, 2)).transpose(1, 2)
        return self.head(hidden[:, :-1]).mean(1) if self.form == "shorter" else self.head(hidden)


def train_variant(form, length, ignored=-100):
    torch.manual_seed(0)
    model = rc.learn.TorchModel(Variant(form), loss=nn.CrossEntropyLoss(ignore_index=ignored))

    def make_sample(index, shift):
        words = (torch.arange(3) * shift + index) % 10 + 1
        ids, labels = pad(words, (0, length - 3)), pad(words % 3 + 1, (0, length - 3), value=ignored)
        if form == "shorter":
            return ids, (ids > 0).long(), labels[0]
        return (ids, torch.arange(20) < 2, labels) if form == "source mask" else (ids, labels)

    data = [DataLoader([make_sample(index, shift) for index in range(12)], 4) for shift in (1, 3)]
    return rc.run_sync(moon.app(model, data, test=data[0], rounds=3, lr=0.5), engine="sim", seed=1).final.flat


@pytest.mark.sample(5)
@pytest.mark.parametrize("length", [4, 5, 9])  # also as long as the batch, and as the features
@pytest.mark.parametrize(("form", "ignored"), [("whole", 0), ("convolution", -100), ("source mask", -100)])
def test_padding_is_found_in_other_conventions(form, ignored, length, caplog):
    assert train_variant(form, length, ignored) == pytest.approx(train_variant("whole", 3), abs=1e-5)
    assert "MOON" not in caplog.text


def test_a_mask_that_does_not_fit_the_representation_gets_a_warning(caplog):
    train_variant("shorter", 9)
    assert "padding counts" in caplog.text
