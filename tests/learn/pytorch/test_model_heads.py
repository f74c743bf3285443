"""Losses, accuracy and metrics of heads other than a plain classifier, against plain torch."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

from rolecall.core.errors import CallerError
from rolecall.learn import ArrayDataset, Objective, TorchModel


@pytest.fixture(autouse=True)
def seeded():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        yield


def bert(head, base=None, **options):
    import transformers

    sizes = {"vocab_size": 20, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    quiet = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "initializer_range": 1.0}
    config = transformers.BertConfig(intermediate_size=8, **sizes | quiet | options)
    kind = getattr(transformers, f"BertFor{head}")
    return (kind if base is None else base(kind))(config)


def tagged(*lengths, classes=5):
    rows = []
    for length in lengths:
        for _ in range(4):
            tokens = torch.randint(1, 20, (length,))
            rows.append({"input_ids": tokens, "labels": torch.cat([torch.tensor([-100]), tokens[1:] % classes])})
    return rows


def score(model, rows, batch_size=4):
    return model.evaluate(model.parameters(), DataLoader(rows, batch_size=batch_size))


def speech(reduction):
    import transformers

    sizes = {"vocab_size": 8, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    convolutions = {"conv_dim": (8,), "conv_stride": (5,), "conv_kernel": (10,), "num_conv_pos_embeddings": 4}
    quiet = dict.fromkeys(("hidden_dropout", "activation_dropout", "attention_dropout", "final_dropout"), 0.0)
    quiet |= {"mask_time_prob": 0.0, "layerdrop": 0.0, "num_conv_pos_embedding_groups": 2, "intermediate_size": 16}
    config = transformers.Wav2Vec2Config(ctc_loss_reduction=reduction, **sizes, **convolutions, **quiet)
    return transformers.Wav2Vec2ForCTC(config)


class Transcriber(nn.Module):
    def __init__(self, reduction):
        super().__init__()
        self.layer, self.criterion = nn.Linear(5, 8), nn.CTCLoss(reduction=reduction)

    def forward(self, input_values, labels):
        logits, known = self.layer(input_values.unflatten(1, (40, 5))), labels >= 0
        frames = torch.full((len(labels),), 40)
        loss = self.criterion(logits.log_softmax(-1).transpose(0, 1), labels[known], frames, known.sum(1))
        return {"loss": loss, "logits": logits}


@pytest.mark.sample(2)
@pytest.mark.parametrize(("make", "reduction"), [(speech, "mean"), (speech, "sum"), (Transcriber, "mean")])
def test_a_ctc_loss_counts_samples_and_not_labels(make, reduction):
    net = make(reduction)
    texts = [[1 + at % 7 if at < length else -100 for at in range(10)] for length in [2] * 4 + [10] * 4]
    rows = [{"input_values": torch.randn(200), "labels": torch.tensor(text)} for text in texts]
    plain = copy.deepcopy(net)
    loss = plain(**default_collate(rows))["loss"]
    loss.backward()
    torch.optim.SGD(plain.parameters(), 1e-3).step()

    model = TorchModel(net, accumulate=2)
    assert score(model, rows).loss == pytest.approx(loss.item() / (8 if reduction == "sum" else 1), rel=1e-5)
    found = model.fit(model.parameters(), DataLoader(rows, batch_size=4), lr=1e-3).params.torch()
    torch.testing.assert_close(dict(found), {name: plain.state_dict()[name] for name in found})


@pytest.mark.parametrize("head", ["TokenClassification", "MaskedLM"])
@pytest.mark.parametrize("lengths", [(5,), (20,), (6, 9)], ids=str)
def test_torchmetrics_get_a_row_for_each_token_that_counts(head, lengths):
    from torchmetrics.classification import MulticlassAccuracy

    net, rows = bert(head, num_labels=5).eval(), tagged(*lengths)
    metric = MulticlassAccuracy(20 if head == "MaskedLM" else 5, average="micro")
    hits = torch.cat([(net(row["input_ids"][None]).logits[0].argmax(1) == row["labels"])[1:] for row in rows])
    found = score(TorchModel(net, metrics={"share": metric}), rows)
    assert found.metrics["share"] == pytest.approx(hits.double().mean().item()) == found.accuracy


def test_torchmetrics_get_the_next_tokens_of_a_causal_model():
    import transformers
    from torchmetrics.classification import MulticlassAccuracy

    config = transformers.GPT2Config(n_embd=8, n_head=1, n_layer=1, vocab_size=4, bos_token_id=0, eos_token_id=0)
    net, tokens = transformers.GPT2LMHeadModel(config).eval(), torch.randint(4, (8, 5))
    hits = net(tokens).logits[:, :-1].argmax(2) == tokens[:, 1:]
    model = TorchModel(net, metrics={"share": MulticlassAccuracy(4, average="micro")})
    found = score(model, [{"input_ids": row, "labels": row} for row in tokens])
    assert found.metrics["share"] == pytest.approx(hits.double().mean().item())


@pytest.mark.parametrize("is_shifted", [False, True])
def test_a_decoder_that_does_not_shift_its_labels_learns_the_next_token(is_shifted):
    import transformers

    sizes = {"vocab_size": 4, "d_model": 8, "decoder_layers": 1, "decoder_attention_heads": 1, "decoder_ffn_dim": 8}
    net = transformers.BartForCausalLM(transformers.BartConfig(dropout=0.0, init_std=1.0, **sizes)).eval()
    tokens = torch.randint(4, (4, 9))
    inputs, labels = (tokens[:, :-1], tokens[:, 1:]) if is_shifted else (tokens, tokens)
    rows = [{"input_ids": x, "labels": y} for x, y in zip(inputs, labels, strict=True)]
    logits, model = net(tokens[:, :-1]).logits, TorchModel(net)
    expected, found = F.cross_entropy(logits.mT, tokens[:, 1:]).item(), score(model, rows)
    assert found.accuracy == pytest.approx((logits.argmax(2) == tokens[:, 1:]).double().mean().item())
    assert found.loss == pytest.approx(expected) == model.fit(model.parameters(), DataLoader(rows, 4)).loss


class Shifting(nn.Module):
    def __init__(self):
        import transformers

        super().__init__()
        sizes = {"vocab_size": 4, "d_model": 8, "decoder_layers": 1, "decoder_attention_heads": 1, "decoder_ffn_dim": 8}
        self.inner, self.unused = transformers.BartForCausalLM(transformers.BartConfig(**sizes)), nn.CTCLoss()

    def forward(self, input_ids, labels):
        logits = self.inner(input_ids).logits
        return {"loss": F.cross_entropy(logits[:, :-1].mT, labels[:, 1:]) + 10, "logits": logits}


def test_a_wrapper_keeps_its_own_loss_and_its_accuracy():
    net, tokens = Shifting().eval(), torch.randint(4, (4, 9))
    found, own = score(TorchModel(net), [{"input_ids": row, "labels": row} for row in tokens]), net(tokens, tokens)
    assert found.loss == pytest.approx(own["loss"].item())
    assert found.accuracy == pytest.approx((own["logits"].argmax(2)[:, :-1] == tokens[:, 1:]).double().mean().item())


def segformer():
    import transformers

    sizes = {"depths": [1], "sr_ratios": [1], "hidden_sizes": [8], "num_attention_heads": [1], "mlp_ratios": [1]}
    sizes |= {"patch_sizes": [7], "strides": [4], "num_encoder_blocks": 1, "decoder_hidden_size": 8}
    return transformers.SegformerForSemanticSegmentation(transformers.SegformerConfig(initializer_range=1.0, **sizes))


def upernet():
    import transformers

    backbone = transformers.ConvNextConfig(num_stages=2, hidden_sizes=[4, 4], depths=[1, 1], out_indices=[1, 2])
    sizes = {"hidden_size": 4, "use_auxiliary_head": False, "pool_scales": [1]}
    net = transformers.UperNetForSemanticSegmentation(transformers.UperNetConfig(backbone_config=backbone, **sizes))
    net.decode_head.classifier.bias.data = torch.tensor([3.0, 0])
    return net


@pytest.mark.parametrize("make", [segformer, upernet])
def test_a_label_that_a_segmentation_model_ignores_does_not_count(make):
    net, x, y = make().eval(), torch.randn(4, 3, 16, 16), torch.zeros(4, 16, 16, dtype=torch.long)
    y[2:], y[2:, 2:] = 1, 255
    rows = [{"pixel_values": image, "labels": mask} for image, mask in zip(x, y, strict=True)]
    expected = net(pixel_values=x, labels=y)["loss"].item()
    assert score(TorchModel(net), rows, batch_size=1).loss == pytest.approx(expected, rel=1e-5)


def test_a_function_of_batches_with_different_lengths_is_told_what_to_do():
    metrics = {"share": lambda outputs, labels: (outputs.argmax(-1) == labels).double().mean()}
    net, rows = bert("TokenClassification", num_labels=5), tagged(6, 9)
    with pytest.raises(CallerError, match=r"metric 'share'.*\[4, 6, 5\] and \[4, 9, 5\].*loss='cross_entropy'"):
        score(TorchModel(net, metrics=metrics), rows)
    found = score(TorchModel(net, metrics=metrics, loss="cross_entropy"), rows)
    assert found.metrics["share"] == pytest.approx(found.accuracy)


def test_a_function_of_data_without_labels_is_told_of_evaluate():
    rows = [{"input_ids": torch.randint(20, (6,)), "start_positions": 1, "end_positions": 2}] * 4
    with pytest.raises(CallerError, match=r"metric 'exact'.*no labels.*evaluate="):
        score(TorchModel(bert("QuestionAnswering"), metrics={"exact": lambda outputs, labels: 0}), rows)


def test_a_subclass_keeps_the_accuracy_of_its_tokens():
    net, rows = bert("TokenClassification", lambda kind: type("Tagger", (kind,), {}), num_labels=5), tagged(6)
    batch = default_collate(rows)
    hits = (net.eval()(batch["input_ids"]).logits.argmax(2) == batch["labels"])[:, 1:]
    assert score(TorchModel(net), rows).accuracy == pytest.approx(hits.double().mean().item())


def test_a_chosen_loss_replaces_that_of_the_model():
    net = bert("SequenceClassification", num_labels=3)
    rows = [{"input_ids": torch.randint(20, (6,)), "labels": torch.tensor([1, 0, 1])} for _ in range(4)]
    batch, model = default_collate(rows), TorchModel(net, loss="bce")
    expected = F.binary_cross_entropy_with_logits(net(batch["input_ids"]).logits, batch["labels"].float()).item()
    assert score(model, rows).loss == pytest.approx(expected)
    assert model.fit(model.parameters(), DataLoader(rows, batch_size=4)).loss == pytest.approx(expected)


def test_a_users_loss_can_still_read_that_of_the_model():
    net, rows = bert("TokenClassification", num_labels=5), tagged(6)
    doubled = score(TorchModel(net, loss=lambda outputs, labels: 2 * outputs.loss), rows)
    assert doubled.loss == pytest.approx(2 * net(**default_collate(rows)).loss.item())


@pytest.mark.parametrize(
    ("head", "words", "sizes"),
    [("MaskedLM", 2000, [8, 4]), ("MaskedLM", 20, [12]), ("TokenClassification", 2000, [12])],
)
def test_scores_for_a_large_vocabulary_are_tested_in_small_batches(head, words, sizes):
    import datasets

    seen, rows = [], datasets.Dataset.from_dict(default_collate(tagged(6, 6, 6)))
    model = TorchModel(
        bert(head, num_labels=5, vocab_size=words), loss=lambda out, labels: seen.append(len(labels)) or out.loss
    )
    model.evaluate(model.parameters(), rows)
    assert seen == sizes


YEARS = torch.tensor([2001.0, 2002.0, 2003.0, 70_000.0])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("targets", [YEARS, YEARS.long()], ids=["floats", "integers"])
def test_targets_are_not_rounded_to_the_precision_of_the_weights(dtype, targets):
    net, x, seen = nn.Linear(2, 1).to(dtype), torch.randn(4, 2), []
    model = TorchModel(net, loss="l1", metrics={"last": lambda outputs, y: seen.append(y.tolist()) or 0})
    found = model.evaluate(model.parameters(), TensorDataset(x, targets))
    assert found.loss == pytest.approx((net(x.to(dtype))[:, 0].float() - YEARS).abs().mean().item())
    assert seen == [YEARS.tolist()]


def test_a_model_of_transformers_gets_unrounded_labels():
    net = bert("SequenceClassification", num_labels=1).to(torch.bfloat16)
    rows = [{"input_ids": torch.randint(20, (6,)), "labels": year} for year in YEARS]
    assert score(TorchModel(net), rows).loss == pytest.approx(net(**default_collate(rows)).loss.item())


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(2, 2).to(torch.bfloat16), nn.Linear(2, 1)

    def forward(self, x):
        return self.head(self.body(x).float())[:, 0]


@pytest.mark.parametrize(("net", "dtype"), [(Mixed, torch.float32), (lambda: Mixed().body, torch.bfloat16)])
def test_a_users_loss_gets_targets_as_precise_as_the_outputs(net, dtype):
    seen = []
    model = TorchModel(net, loss=lambda outputs, y: seen.append(y.cpu()) or outputs.mean())
    model.fit(model.parameters(), TensorDataset(torch.randn(4, 2), YEARS))
    assert seen[0].dtype == dtype and seen[0].sort().values.equal(YEARS.to(dtype))


class Margin(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(2, 3)

    def forward(self, x, labels=None):
        return self.layer(x) - (0 if labels is None else F.one_hot(labels, 3))


def test_a_users_module_with_adapters_keeps_its_labels():
    import peft

    net = peft.get_peft_model(Margin(), peft.LoraConfig(target_modules=["layer"]))
    rows = [{"x": torch.randn(2), "labels": at % 3} for at in range(4)]
    expected = F.cross_entropy(net(**default_collate(rows)), default_collate(rows)["labels"]).item()
    assert score(TorchModel(net, loss="cross_entropy"), rows).loss == pytest.approx(expected)


def test_metrics_and_objectives_can_multiply_outputs_and_targets_of_half_precision():
    class Alignment(Objective):
        def penalty(self, net, inputs, outputs, context):
            return (outputs.T @ context.targets).sum()

    x, y = torch.ones(4, 2), torch.ones(4, 2)
    net, metrics = nn.Linear(2, 2).to(torch.bfloat16), {"product": lambda outputs, y: (outputs.T @ y).sum()}
    model = TorchModel(net, loss=lambda outputs, y: (outputs @ y.T).mean(), metrics=metrics)
    found = model.evaluate(model.parameters(), TensorDataset(x, y)).metrics["product"]
    assert found == pytest.approx(2 * net(x.bfloat16()).float().sum().item())
    assert model.train(model.parameters(), TensorDataset(x, y), objective=Alignment()).steps == 1


class Tempered(nn.Module):
    def __init__(self):
        super().__init__()
        self.temperature, self.layer = nn.Parameter(torch.tensor(np.log(2.0))), nn.Linear(2, 3)

    def forward(self, x):
        return self.layer(x) * self.temperature


def test_a_scalar_parameter_does_not_decide_the_dtype_of_the_inputs():
    net, x, y = Tempered(), torch.randn(4, 2), torch.tensor([0, 1, 2, 0])
    model = TorchModel(net)
    found = model.fit(model.parameters(), ArrayDataset(x.numpy(), y.numpy()))
    assert net.temperature.dtype == torch.float64 and found.loss == pytest.approx(F.cross_entropy(net(x), y).item())


class Bags(nn.Module):
    """Takes one bag of any number of images at a time, as in multiple instance learning."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Conv2d(3, 4, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 2))
        self.register_buffer("scale", torch.tensor(2.0), persistent=False)

    def forward(self, x):
        return self.layers(x.squeeze(0)).mean(0, keepdim=True) * self.scale


@pytest.mark.parametrize("sizes", [range(2, 12), [3] * 10], ids=["unequal", "equal"])
def test_samples_that_only_work_one_at_a_time_train_and_are_tested(sizes):
    net, rows = Bags(), [(torch.randn(size, 3, 5, 5), size % 2) for size in sizes]
    loader, model = DataLoader(rows, batch_size=1), TorchModel(net)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for x, y in loader:
        optimizer.zero_grad()
        F.cross_entropy(net(x), y).backward()
        optimizer.step()
    found = model.fit(model.parameters(), loader).params
    torch.testing.assert_close(dict(found.torch()), dict(net.state_dict()))
    expected = np.mean([F.cross_entropy(net(x), y).item() for x, y in loader])
    assert model.evaluate(found, loader).loss == pytest.approx(expected, rel=1e-5)
