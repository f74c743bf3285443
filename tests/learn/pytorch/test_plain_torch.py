"""With one client, a round gives the parameters and the losses of a plain torch loop.

The libraries are imported within the tests: all processes of a parallel run import the modules of all tests.
"""

from __future__ import annotations

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import rolecall as rc
from rolecall.app.portable import packed, unpacked
from rolecall.architectures import fedavg, fedprox, fedsgd, scaffold
from rolecall.learn import TorchModel

SAMPLES, BATCH, EPOCHS, LR = 22, 8, 2, 0.05


@pytest.fixture(autouse=True)
def seeded():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        yield


def rows(**columns):
    return [{name: column[at] for name, column in columns.items()} for at in range(SAMPLES)]


def own_loss(net, batch):
    return net(**batch).loss


def cross_entropy(net, batch):
    return F.cross_entropy(net(batch[0]), batch[1])


def assert_agrees(model, net, dataset, loss_of, optimizer_of=lambda net: torch.optim.SGD(net.parameters(), LR)):
    """Train `model` by rolecall and `net` by hand; return the history."""
    loader, net = DataLoader(dataset, BATCH), copy.deepcopy(net)
    before = copy.deepcopy(net.state_dict())
    history = rc.run_sync(fedavg.app(model, [loader], test=loader, rounds=1, epochs=EPOCHS, lr=LR), seed=1)

    optimizer = optimizer_of(net.train())
    for _ in range(EPOCHS):
        total = 0.0
        for batch, size in zip(loader, (8, 8, 6), strict=True):
            optimizer.zero_grad()
            loss = loss_of(net, batch)
            loss.backward()
            optimizer.step()
            total += loss.item() * size
    with torch.no_grad():
        tested = loss_of(net.eval(), next(iter(DataLoader(dataset, SAMPLES)))).item()

    assert max((value - before[name]).abs().max() for name, value in net.state_dict().items()) > 1e-3
    torch.testing.assert_close(dict(history.final.torch()), dict(net.state_dict()), atol=1e-5, rtol=0)
    assert history.last("train_loss") == pytest.approx(total / SAMPLES, abs=1e-5)
    assert history.last("loss") == pytest.approx(tested, abs=1e-5)
    return history, net


# -------------------------------------------------------------------------------------------------------- transformers


def bert():
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    plain = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "initializer_range": 0.3}
    return BertForSequenceClassification(BertConfig(vocab_size=20, **sizes, **plain))


def pairs():
    second = (torch.arange(8) > torch.randint(1, 6, (SAMPLES, 1))).long()
    return {
        "input_ids": torch.randint(1, 20, (SAMPLES, 8)),
        "token_type_ids": second,
        "labels": torch.arange(SAMPLES) % 2,
    }


def gpt():
    from transformers import GPT2Config, GPT2LMHeadModel

    plain = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "bos_token_id": 0, "eos_token_id": 0}
    return GPT2LMHeadModel(GPT2Config(vocab_size=20, n_embd=16, n_layer=1, n_head=2, n_positions=16, **plain))


def padded_text():
    tokens = (torch.arange(SAMPLES)[:, None] + torch.arange(8)) % 20
    mask = (torch.arange(8) < torch.randint(3, 9, (SAMPLES, 1))).long()
    return {"input_ids": tokens, "attention_mask": mask, "labels": tokens.masked_fill(mask == 0, -100)}


def test_sentence_pair_classifier_with_lora():
    from peft import LoraConfig, get_peft_model

    net, columns = get_peft_model(bert(), LoraConfig(task_type="SEQ_CLS", r=2)), pairs()
    history, net = assert_agrees(TorchModel(net), net, rows(**columns), own_loss)
    right = net(**columns).logits.argmax(1) == columns["labels"]
    assert history.last("accuracy") == pytest.approx(right.float().mean().item())


@pytest.mark.parametrize("loss", [None, "cross_entropy", nn.CrossEntropyLoss()], ids=["own", "named", "object"])
def test_causal_language_model(loss):
    net, columns = gpt(), padded_text()
    history, net = assert_agrees(TorchModel(net, loss=loss), net, rows(**columns), own_loss)
    labels = columns["labels"][:, 1:]
    right = (net(**columns).logits[:, :-1].argmax(2) == labels)[labels != -100]
    assert history.last("accuracy") == pytest.approx(right.float().mean().item())


@pytest.mark.parametrize("is_shifted", [False, True])
def test_causal_language_model_on_pairs_of_tensors(is_shifted):
    net, tokens = gpt(), padded_text()["input_ids"]

    def next_token(net, batch):
        logits = net(batch[0]).logits
        logits, labels = (logits, batch[1]) if is_shifted else (logits[:, :-1], batch[1][:, 1:])
        return F.cross_entropy(logits.flatten(0, 1), labels.flatten())

    data = TensorDataset(tokens[:, :-1], tokens[:, 1:]) if is_shifted else TensorDataset(tokens, tokens)
    assert_agrees(TorchModel(net), net, data, next_token)


def test_a_loss_that_shifts_by_itself_is_not_shifted_twice():
    def shifting(outputs, labels):
        return F.cross_entropy(outputs.logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())

    net, tokens = gpt(), padded_text()["input_ids"]
    assert_agrees(TorchModel(net, loss=shifting), net, rows(input_ids=tokens, labels=tokens), own_loss)


def test_perplexity_of_torchmetrics_is_that_of_the_next_token():
    from torchmetrics.text import Perplexity

    model = TorchModel(gpt(), metrics={"perplexity": Perplexity(ignore_index=-100)})
    data = DataLoader(rows(**padded_text()), BATCH)
    score = model.evaluate(model.fit(model.parameters(), data, epochs=5).params, data)
    assert score.metrics["perplexity"] == pytest.approx(torch.tensor(score.loss).exp().item(), rel=1e-5)


def test_the_mean_over_clients_is_that_over_their_tokens():
    samples = sorted(rows(**padded_text()), key=lambda row: row["attention_mask"].sum())
    clients = [(DataLoader(part, BATCH),) * 2 for part in (samples[:11], samples[11:])]
    history = rc.run_sync(fedavg.app(gpt(), clients, test=DataLoader(samples, BATCH), rounds=1, epochs=3, lr=0.5))
    for name in ("loss", "accuracy"):
        assert history.last(f"client_{name}") == pytest.approx(history.last(name), abs=1e-6)


def test_prompt_tuning():
    from peft import PromptTuningConfig, get_peft_model

    net = get_peft_model(gpt(), PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3))
    model, columns = TorchModel(net), padded_text()
    score = model.evaluate(model.parameters(), DataLoader(rows(**columns), BATCH))
    assert score.loss == pytest.approx(net(**columns).loss.item(), abs=1e-6)
    assert (score.samples, score.labels) == (SAMPLES, columns["attention_mask"].sum())


def test_seq2seq_model():
    from transformers import T5Config, T5ForConditionalGeneration

    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    net = T5ForConditionalGeneration(T5Config(vocab_size=20, dropout_rate=0.0, decoder_start_token_id=0, **sizes))
    columns = padded_text()  # labels that equal the input are no reason to shift here
    history, net = assert_agrees(TorchModel(net), net, rows(**columns), own_loss)
    right = (net(**columns).logits.argmax(2) == columns["labels"])[columns["labels"] != -100]
    assert history.last("accuracy") == pytest.approx(right.float().mean().item())


def test_a_language_model_with_adapters_arrives_in_another_process_bound_to_its_own_parts():
    from peft import LoraConfig, get_peft_model

    model = TorchModel(lambda: get_peft_model(gpt(), LoraConfig(task_type="CAUSAL_LM", r=2, fan_in_fan_out=True)))
    arrived, data = unpacked(packed(model)), DataLoader(rows(**padded_text()), BATCH)
    assert arrived.fit(model.parameters(), data) == model.fit(model.parameters(), data)
    assert arrived.module.base_model_prepare_inputs_for_generation.__self__ is arrived.module.get_base_model()


# ------------------------------------------------------------------------------------------------------------- columns


class Scaling(nn.Linear):
    def forward(self, x, scale=1.0):
        return super().forward(x * scale)


class Wrapper(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = Scaling(4, 2)

    def forward(self, x, **kwargs):
        shift = kwargs.pop("shift", 0.0)
        return self.inner(x + shift, **kwargs)


def test_kwargs_get_all_columns_except_those_that_are_refused():
    net, x, labels = Wrapper(), torch.randn(SAMPLES, 4), torch.arange(SAMPLES) % 2
    data = rows(x=x, scale=x.abs(), shift=x.flip(0), idx=torch.arange(SAMPLES), text=["a"] * SAMPLES, labels=labels)

    def loss(net, batch):
        return F.cross_entropy(net(batch["x"], scale=batch["scale"], shift=batch["shift"]), batch["labels"])

    assert_agrees(TorchModel(net), net, data, loss)


# ----------------------------------------------------------------------------------------------------- other modules


def test_lightning_module():
    from .lightning_modules import Weighted

    net, data = Weighted(), TensorDataset(torch.randn(SAMPLES, 4), torch.arange(SAMPLES) % 2)
    assert_agrees(TorchModel(net), net, data, Weighted.loss, Weighted.configure_optimizers)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm, self.head = nn.LSTM(1, 8, batch_first=True), nn.Linear(8, 1)

    def forward(self, x):
        return self.head(self.lstm(x)[0][:, -1])


def test_lstm_on_an_ordered_loader():
    windows = torch.arange(SAMPLES + 5.0).div(3).sin().unfold(0, 6, 1)
    net, data = Recurrent(), TensorDataset(windows[:, :5, None], windows[:, 5:])
    assert_agrees(
        TorchModel(net, loss="mse", momentum=0.9),
        net,
        data,
        lambda net, batch: F.mse_loss(net(batch[0]), batch[1]),
        lambda net: torch.optim.SGD(net.parameters(), LR, momentum=0.9),
    )


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, torch.optim.SparseAdam])
def test_sparse_embeddings(optimizer):
    net = nn.EmbeddingBag(40, 3, sparse=True)
    data = TensorDataset(torch.randint(40, (SAMPLES, 2)), torch.arange(SAMPLES) % 3)
    model = TorchModel(net, optimizer=optimizer)
    assert_agrees(model, net, data, cross_entropy, lambda net: optimizer(net.parameters(), LR))


def sparse_loop(net, loader, context):
    optimizer = torch.optim.SparseAdam(net.parameters(), context.lr)
    for batch in loader:
        optimizer.zero_grad()
        cross_entropy(net, batch).backward()
        optimizer.step()


@pytest.mark.parametrize(
    "options", [{"optimizer": torch.optim.SparseAdam}, {"train": sparse_loop}], ids=["ours", "own"]
)
def test_sparse_adam_gets_the_proximal_term(options):
    net = nn.Embedding(10, 2, sparse=True)
    loader = DataLoader(TensorDataset(torch.arange(SAMPLES) % 9, torch.arange(SAMPLES) % 2), BATCH)
    history = rc.run_sync(fedprox.app(TorchModel(net, **options), [loader], test=loader, rounds=1, lr=LR, mu=0.5))
    start, optimizer = net.weight.detach().clone(), torch.optim.SparseAdam(net.parameters(), LR)
    for batch in loader:
        optimizer.zero_grad()
        (cross_entropy(net, batch) + 0.25 * (net.weight - start).square().sum()).backward()
        net.weight.grad = net.weight.grad.to_dense().to_sparse(1)
        optimizer.step()
    torch.testing.assert_close(history.final.torch()["weight"], net.weight.detach(), atol=1e-5, rtol=0)


@pytest.mark.parametrize("architecture", [fedavg, fedsgd, scaffold])
def test_sparse_adam_learns_with_clipping_and_with_exchanged_gradients(architecture):
    data = TensorDataset(torch.arange(80) % 10, torch.arange(80) % 2)
    model = TorchModel(nn.Embedding(10, 2, sparse=True), optimizer=torch.optim.SparseAdam, clip_norm=1.0)
    assert (
        rc.run_sync(architecture.app(model, data, test=data, clients=2, rounds=8, lr=0.3), seed=1).last("accuracy") == 1
    )


@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_a_module_wrapped_by_opacus_is_clipped_by_sample_and_its_noise_comes_from_the_seed():
    from opacus import GradSampleModule
    from opacus.optimizers import DPOptimizer

    def private(noise):
        options = {"noise_multiplier": noise, "max_grad_norm": 0.1, "expected_batch_size": BATCH}
        return lambda parameters, lr: DPOptimizer(torch.optim.SGD(parameters, lr), **options)

    net = GradSampleModule(nn.Linear(4, 2))
    loader = DataLoader(TensorDataset(torch.randn(SAMPLES, 4), torch.arange(SAMPLES) % 2), BATCH)
    exact, noisy = (TorchModel(net, optimizer=private(noise)) for noise in (0.0, 1.0))
    first, again, other = (noisy.fit(noisy.parameters(), loader, seed=seed).params for seed in (1, 1, 2))
    assert first == again != other

    optimizer = private(0.0)(net.parameters(), 0.1)
    for batch in loader:
        optimizer.zero_grad()
        cross_entropy(net, batch).backward()
        optimizer.step()
    found = exact.fit(exact.parameters(), loader).params.torch()
    torch.testing.assert_close(dict(found), dict(net.state_dict()), atol=1e-6, rtol=0)
