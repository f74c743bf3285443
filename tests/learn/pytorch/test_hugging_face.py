"""Modules of `transformers` on data sets of `datasets`, as they are.

Both are imported within the tests: all processes of a parallel run import the modules of all tests.
"""

from __future__ import annotations

import importlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.app.portable import packed, unpacked
from rolecall.architectures import fedavg
from rolecall.learn import TorchModel, shard
from rolecall.learn.data.items import dataset_of
from rolecall.wire import decode, encode

TOKENS = np.random.default_rng(0).integers(2, 12, (160, 8))
TOPICS = (TOKENS % 2).sum(axis=1) > 4  # more odd than even ones
SIZES: Any = {"vocab_size": 12, "num_labels": 2, "max_position_embeddings": 8, "pad_token_id": 0}


def texts() -> Any:
    import datasets

    mask = np.ones_like(TOKENS).tolist()
    columns = {"text": ["..."] * 160, "input_ids": TOKENS.tolist(), "attention_mask": mask, "label": TOPICS.astype(int)}
    return datasets.Dataset.from_dict(columns)


def classifier() -> Any:
    import transformers

    config = transformers.DistilBertConfig(dim=16, hidden_dim=32, n_heads=2, n_layers=1, **SIZES)
    return transformers.DistilBertForSequenceClassification(config)


def test_a_classifier_learns_from_tokens_without_a_wrapper() -> None:
    model = TorchModel(classifier, optimizer="adamw", seed=0)
    app = fedavg.app(model, texts(), partition="dirichlet(1)", clients=2, rounds=4, epochs=2, batch_size=16, lr=0.01)
    assert rc.run_sync(app, seed=3).last("client_accuracy") > 0.9


def test_a_column_says_whose_the_samples_are() -> None:
    data = texts().add_column("writer", list("abcd") * 40)
    parts = [np.asarray(shard(data, "users(writer)", index, 4).y) for index in range(4)]
    assert sorted(part.tolist() for part in parts) == sorted(TOPICS[at::4].tolist() for at in range(4))


def test_the_loss_is_the_one_that_the_model_computes() -> None:
    import datasets
    import transformers

    config = transformers.GPT2Config(n_embd=16, n_head=2, n_layer=1, n_positions=8, vocab_size=12, bos_token_id=0)
    model = TorchModel(lambda: transformers.GPT2LMHeadModel(config))
    data = dataset_of(datasets.Dataset.from_dict({"input_ids": TOKENS.tolist(), "labels": TOKENS.tolist()}))
    before = model.evaluate(model.parameters(), data)
    update = model.fit(model.parameters(), data, epochs=3, lr=0.5)
    assert before.loss == pytest.approx(np.log(12), abs=0.2)  # of the next token, not of the same
    assert update.loss is not None and update.loss < before.loss


def noisy(rows: dict[str, Any]) -> dict[str, Any]:
    """Return samples that are drawn anew each time."""
    inputs = [np.random.normal(row, 0.1).astype(np.float32) for row in rows["input_ids"]]
    return {"x": inputs, "label": rows["label"]}


def test_transforms_draw_anew_each_epoch_from_the_seed() -> None:
    data, rows = dataset_of(texts().with_transform(noisy)), []

    def noted(outputs: Any, targets: Any) -> Any:
        rows.append(outputs.detach().sum().item())
        return outputs.sum()

    model = TorchModel(lambda: torch.nn.Linear(8, 1), loss=noted)
    for seed in (1, 1, 2):
        model.fit(model.parameters(), data, epochs=2, batch_size=160, lr=0, seed=seed)
    assert rows[0] != rows[1] and rows[:2] == rows[2:4] and not set(rows[:2]) & set(rows[4:])


def test_a_table_arrives_elsewhere_with_its_transform() -> None:
    given = texts().select(range(20, 40)).with_transform(noisy)
    found = unpacked(decode(encode(packed(given))))
    assert found.features == given.features and found[:]["label"] == given[:]["label"]
    assert found.format["format_kwargs"] == {"transform": noisy}
    plain = texts().with_format("torch", columns=["label"])
    assert unpacked(packed(plain))[3]["label"] == plain[3]["label"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("data", "says"),
    [
        (lambda: texts().with_transform(lambda rows: rows), r"a lambda cannot be imported by name\. Define it at"),
        (
            lambda: texts().to_iterable_dataset(),
            r"IterableDataset belongs to this process .* give a builder that function, as in `data=read`",
        ),
    ],
    ids=["lambda", "stream"],
)
def test_what_cannot_travel_says_so(data: Any, says: str) -> None:
    app = fedavg.app(torch.nn.Linear(8, 2), data(), clients=1)
    with pytest.raises(
        rc.errors.ConfigError,
        match=rf"elements\.data\.options\.dataset: it cannot be sent to other processes: .*{says}",
    ):
        rc.run_sync(app, engine="processes")


def test_a_stream_trains() -> None:
    model = TorchModel(classifier)
    stream, table = dataset_of(texts().to_iterable_dataset()), dataset_of(texts())
    assert model.evaluate(model.parameters(), stream) == model.evaluate(model.parameters(), table)
    assert model.fit(model.parameters(), stream, batch_size=160) == model.fit(model.parameters(), table, batch_size=160)


def test_pictures_are_read_as_they_are() -> None:
    import datasets

    pixels = np.random.default_rng(1).integers(0, 256, (6, 5, 4, 3), np.uint8)
    features = datasets.Features({"img": datasets.Image(), "label": datasets.Value("int64")})
    for shown, expected in ((pixels, pixels.transpose(0, 3, 1, 2)), (pixels[..., 0], pixels[:, None, :, :, 0])):
        data = datasets.Dataset.from_dict({"img": list(shown), "label": range(6)}, features=features)
        assert np.asarray(dataset_of(data).reader()(np.arange(6))[0]["img"]).tolist() == expected.tolist()


def test_the_example_learns_and_only_adapters_travel(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "examples" / "text-classifier")
    example = importlib.import_module("classifier")
    assert all("lora" in name or "modules_to_save" in name for name in example.model.parameters())
    history = rc.run_sync(example.app, seed=7)
    assert history.last("accuracy") > 0.8
    assert history.final is not None
    example.classifier().load_state_dict(history.final.torch())  # it is whole
