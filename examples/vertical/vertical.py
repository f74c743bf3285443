"""Vertical learning: parties hold different columns of the same samples, and only the server holds the labels."""

# pyright: reportUnknownMemberType=false

from typing import Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

import rolecall as rc
from rolecall import learn

PARTIES, WIDTH, BATCH_SIZE = 4, 16, 64
Values = NDArray[np.float32]


def read_columns(party: int, split: Literal["train", "test"]) -> torch.Tensor:
    """Return two rows of pixels of every digit. All parties have the samples in the same order."""
    images = learn.load("digits", split).x
    return torch.tensor(learn.as_float(images)).flatten(1).chunk(PARTIES, dim=1)[party]


def make_layer(inputs: int, outputs: int, rng: np.random.Generator) -> nn.Linear:
    layer = nn.Linear(inputs, outputs)
    for parameter in layer.parameters():
        parameter.data = torch.tensor(rng.uniform(-1, 1, parameter.shape) / inputs**0.5, dtype=torch.float32)
    return layer


class Party(rc.Role):
    """Embeds its columns with its own layer, and trains that with the gradient that the server returns."""

    index: int = rc.option(doc="which columns it holds", minimum=0, below=PARTIES)
    lr: float = rc.option(0.3, "the learning rate", above=0)

    async def setup(self) -> None:
        self.columns = {split: await self.compute(read_columns, self.index, split) for split in ("train", "test")}
        self.layer = make_layer(self.columns["train"].shape[1], WIDTH, self.rng("weights"))
        self.optimizer = await self.compute(torch.optim.SGD, self.layer.parameters(), self.lr)  # it imports much

    @rc.service
    async def embed(self, split: str, samples: list[int]) -> Values:
        self.layer.train(split == "train")
        self.embedding = self.layer(self.columns[split][samples]).relu()
        return np.asarray(self.embedding.detach())

    @rc.service
    async def learn_from(self, gradient: Values) -> None:
        self.optimizer.zero_grad()
        self.embedding.backward(torch.tensor(gradient))
        self.optimizer.step()


class LabelHolder(rc.Role):
    """Classifies the parties' embeddings, and returns to each the gradient of its own."""

    parties: rc.Group[Party] = rc.many()
    rounds: int = rc.option(10, "the number of epochs", minimum=1)
    lr: float = rc.option(0.3, "the learning rate", above=0)

    async def main(self) -> None:
        labels = {split: torch.tensor(learn.load("digits", split).y) for split in ("train", "test")}
        self.head = make_layer(PARTIES * WIDTH, 10, self.rng("weights"))
        optimizer = await self.compute(torch.optim.SGD, self.head.parameters(), self.lr)
        for round in range(1, self.rounds + 1):
            order = self.rng("order", round).permutation(len(labels["train"])).tolist()
            for start in range(0, len(order), BATCH_SIZE):
                batch = order[start : start + BATCH_SIZE]
                embeddings, scores = await self.classify("train", batch)
                optimizer.zero_grad()
                torch.autograd.backward(nn.functional.cross_entropy(scores, labels["train"][batch]))
                optimizer.step()
                await self.return_gradients(embeddings)
            _, scores = await self.classify("test", list(range(len(labels["test"]))))
            self.log(round=round, accuracy=(scores.argmax(1) == labels["test"]).float().mean())

    async def return_gradients(self, embeddings: dict[rc.RoleId, torch.Tensor]) -> None:
        await self.parties.call_each(lambda who: Party.learn_from.bind(np.asarray(embeddings[who].grad)))

    async def classify(self, split: str, samples: list[int]) -> tuple[dict[rc.RoleId, torch.Tensor], torch.Tensor]:
        replies = await self.parties.call(Party.embed, split, samples)
        embeddings = {who: torch.tensor(replies[who], requires_grad=True) for who in self.parties}
        self.head.train(split == "train")
        return embeddings, self.head(torch.cat(list(embeddings.values()), dim=1))


def build(rounds: int = 10) -> rc.App:
    parties = f"party[1-{PARTIES}]"
    return rc.App(
        name="vertical",
        nodes={"server": rc.NodeSpec(), parties: rc.NodeSpec()},
        roles={
            "server": {"labels": rc.RoleSpec(LabelHolder, {"rounds": rounds})},
            parties: {"party": rc.RoleSpec(Party, {"index": "$ordinal"})},
        },
        relationships={"server": {"parties": "party*/party"}},
        seed=1,
    )


if __name__ == "__main__":
    print(f"accuracy {rc.run_sync(build()).last('accuracy'):.3f}")
