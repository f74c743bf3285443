"""Clients fine-tune a language model for sentiment classification, and send only its adapters."""

import random

from datasets import Dataset
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import nn
from transformers import DistilBertConfig, DistilBertForSequenceClassification, PreTrainedTokenizerFast

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import TorchModel

PRODUCTS = ["kettle", "lamp", "chair", "radio", "clock", "knife", "tent", "stove"]
WORDS = (["dull", "broken", "slow", "ugly", "weak", "noisy"], ["bright", "solid", "quick", "lovely", "strong", "quiet"])
FORMS = ("the {product} is {word}", "what a {word} {product}", "my {product} was {word} from the first day")


known = " ".join([*FORMS, *PRODUCTS, *WORDS[0], *WORDS[1]]).split()
vocabulary = {word: number for number, word in enumerate(dict.fromkeys(["[PAD]", "[UNK]", *known]))}
splitter = Tokenizer(models.WordLevel(vocabulary, unk_token="[UNK]"))
splitter.pre_tokenizer = pre_tokenizers.Whitespace()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=splitter, pad_token="[PAD]")


def reviews(count: int, seed: int) -> Dataset:
    """Return tokenized product reviews, with the label 1 for positive ones."""
    draws = random.Random(seed)
    labels, products = draws.choices((0, 1), k=count), draws.choices(PRODUCTS, k=count)
    texts = [
        draws.choice(FORMS).format(product=product, word=draws.choice(WORDS[label]))
        for label, product in zip(labels, products, strict=True)
    ]
    tokens = tokenizer(texts, padding=True)
    return Dataset.from_dict({**tokens, "text": texts, "product": products, "label": labels})


def classifier() -> nn.Module:
    """Return a small DistilBERT with adapters; `from_pretrained(...)` would give a trained one."""
    config = DistilBertConfig(
        vocab_size=len(vocabulary), dim=64, hidden_dim=128, n_heads=4, n_layers=1, initializer_range=0.2
    )
    adapters = LoraConfig(task_type="SEQ_CLS", r=4, target_modules=["q_lin", "v_lin"])
    module: nn.Module = get_peft_model(DistilBertForSequenceClassification(config), adapters)
    return module


model = TorchModel(classifier, optimizer="adamw", exchange=["*lora_*", "*modules_to_save*"])
app = fedavg.app(
    model,
    reviews(1000, seed=1),
    test=reviews(200, seed=2),
    clients=4,
    partition="users(product)",  # each client has products of its own
    rounds=6,
    lr=0.01,
)

if __name__ == "__main__":
    history = rc.run_sync(app, seed=7)
    sent, whole = model.parameters().size, model.snapshot().size
    print(f"accuracy {history.last('accuracy'):.2f}; {sent:,} of {whole:,} values are sent")
