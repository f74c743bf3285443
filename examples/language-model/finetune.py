"""Two clinics fine-tune a pretrained language model on their own notes, and send only its LoRA adapters."""

import math
import random
import sys

import torch
from peft import LoraConfig, get_peft_model
from torch import nn
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import TorchModel

NAME = "distilbert/distilgpt2"
ANIMALS = (["cat", "dog", "rabbit", "parrot"], ["horse", "goat", "cow", "sheep"])
SIGNS = ["a cough", "a sore leg", "a fever", "no appetite"]


def language_model() -> nn.Module:
    """Return the pretrained model with new adapters; `peft` freezes the other weights, so they are not sent."""
    adapters = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, target_modules=["c_attn"], fan_in_fan_out=True)
    module: nn.Module = get_peft_model(AutoModelForCausalLM.from_pretrained(NAME), adapters)
    return module


def notes(animals: list[str], count: int, seed: int) -> DataLoader[dict[str, torch.Tensor]]:
    """Return made-up notes as tokens. The labels are the tokens, except for padding; the model shifts them."""
    rng = random.Random(seed)
    texts = [f"Patient: {rng.choice(animals)}. Signs: {rng.choice(SIGNS)}. Plan: rest." for _ in range(count)]
    tokenizer = AutoTokenizer.from_pretrained(NAME, pad_token="<|endoftext|>")
    columns = dict(tokenizer(texts, padding=True, return_tensors="pt"))
    columns["labels"] = columns["input_ids"].masked_fill(columns["attention_mask"] == 0, -100)
    rows = [{name: column[at] for name, column in columns.items()} for at in range(count)]
    return DataLoader(rows, batch_size=4, shuffle=True)  # type: ignore[arg-type]  # a list will do


def application(rounds: int = 3, count: int = 16) -> rc.App:
    """Return federated averaging over two clients with `count` notes each."""
    model = TorchModel(language_model, optimizer="adamw")
    clients = [notes(animals, count, seed) for seed, animals in enumerate(ANIMALS)]
    return fedavg.app(model, clients, test=server_notes(), rounds=rounds, lr=0.003)


def server_notes() -> DataLoader[dict[str, torch.Tensor]]:
    """Return the notes that the server tests on: those of both clinics' animals."""
    return notes([*ANIMALS[0], *ANIMALS[1]], 8, seed=9)


@torch.no_grad()
def plain_loss(weights: rc.Tensors | None = None) -> float:
    """Return the loss on the test notes as plain torch measures it: of these weights, or of the pretrained ones."""
    module = language_model().eval()
    if weights is not None:
        module.load_state_dict(weights.torch())
    batch = next(iter(DataLoader(server_notes().dataset, batch_size=8)))
    return float(module(**batch).loss)


if __name__ == "__main__":
    history = rc.run_sync(application(), seed=7, engine=sys.argv[1] if len(sys.argv) > 1 else "local")
    before, after = plain_loss(), plain_loss(history.final)
    print(f"loss {history.last('loss'):.4f}; plain torch measures {after:.4f}")
    print(f"perplexity {math.exp(before):.1f} -> {math.exp(after):.1f}; digest {history.digest}")
