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
