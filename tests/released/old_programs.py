"""Programs written against the release c2b6e31, with its names and the old forms of its hooks.

`record.py` runs them with that release and stores their results; `test_old_programs.py` expects the same today.
Each override changes the result, so one that is not called shows.
"""

from __future__ import annotations

from functools import partial

import numpy as np
from msgspec import structs

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, etree, fedavg, fedsgd, gossip, hfl, ring_allreduce, wagma
from rolecall.architectures.allreduce import allreduce_app
from rolecall.architectures.peer import Peer, Replica, alike, neighbours, peers_app
from rolecall.architectures.roles import ClientTester, GradientAggregator, GradientTrainer, PlannedTrainer, Trainer
from rolecall.architectures.tree_allreduce import TreeAllReduce
from rolecall.architectures.workloads import client_data, federation, model_element
from rolecall.learn import Gradient, LogisticRegression, Score, Update

MODEL = (LogisticRegression, "digits")
PEERS = {"nodes": 4, "rounds": 3, "seed": 3}
CLIENTS = {"clients": 3, "rounds": 2, "seed": 3}


def changed(app, name, options=None, **fields):
    """Return the application with other fields or further options for its roles of a name."""
    app = app.expanded()
    roles = {node: dict(specs) for node, specs in app.roles.items()}
    for specs in roles.values():
        if name in specs:
            specs[name] = structs.replace(specs[name], **{"options": specs[name].options | (options or {}), **fields})
    return structs.replace(app, roles=roles)


# ---------------------------------------------------------------------------------------------------------------- peers


class Descending(dpsgd.DPSGDNode):
    async def descend(self, params, round):
        return await super().descend(params, round) * 0.5


class DescendingTwice(Descending):
    async def descend(self, params, round):
        return await super().descend(await super().descend(params, round), round)


class Damping(rc.Extension):
    async def descend(self, params, round):
        return await super().descend(params, round) * 0.25


class Batching(dpsgd.DPSGDNode):
    def batch(self, params, step):
        found = super().batch(params, step)
        return Gradient(found.values * 3, found.samples, found.loss)


class Stepping(Batching):
    def steps(self, params, steps):
        params, done = super().steps(params, steps)
        return params * 0.5, done


class Telling(dpsgd.DPSGDNode):
    async def tell(self, round, params):
        with self.at_work():
            self.log(mark=round + (await self.pulse()).done)
        await super().tell(round, params)


class Deaf(dpsgd.DPSGDNode):
    async def received(self, round):
        return dict(list((await super().received(round)).items())[:1])


class OwnRound(dpsgd.DPSGDNode):
    async def one_round(self, params, round):
        mine = await self.share(await self.descend(params, round), round)
        assert isinstance(mine, dpsgd.Shared)
        return dpsgd.mixed(mine, await self.received(round))


class Alone(Peer):
    others: rc.Group[Replica] = rc.many()

    async def one_round(self, params, round):
        return alike(params - self.lr * await self.gradient(params, round), params, self.id)


class Shrinking(gossip.GossipNode):
    def merge(self, params, received):
        return super().merge(params, {}) * 0.5


class ShrinkingMore(Shrinking):
    def merge(self, params, received):
        return super().merge(params, received) * 0.5


class Adding(adpsgd.ExchangeAggregator):
    def merge(self, other, theirs):
        super().merge(other, self.params)

    async def add(self, change: rc.Tensors) -> rc.Tensors:
        return await super().add(change * 2)


class Summing(wagma.WAGMAWorker):
    def merge(self, trained, total: wagma.GroupSum, round):
        alone = wagma.GroupSum(trained * len(total.steps), dict.fromkeys(total.steps, round))
        return super().merge(trained, total=alone, round=round) * 0.5


class Constant(wagma.GroupAggregator):
    async def summed(self, group):
        total = await super().summed(group)
        ones = total.params.like(np.ones_like(total.params.flat))
        return wagma.GroupSum(ones, dict.fromkeys(total.steps, 10**6))


def in_ring(worker, **fields):
    return changed(dpsgd.app(*MODEL, topology="ring", **PEERS), "worker", class_=worker, **fields)


def alone():
    return peers_app("alone", Alone, *MODEL, PEERS, related={"worker": {"others": neighbours("complete", "*/worker")}})


# -------------------------------------------------------------------------------------------------------------- servers


class Halving(GradientAggregator):
    def stepped(self, gradients, params):
        return super().stepped(gradients, params) * 0.5


class Applying(GradientAggregator):
    async def apply(self, gradients: dict[rc.RoleId, Gradient], params: rc.Tensors) -> rc.Tensors:
        return await super().apply(gradients, params) * 0.5


class OwnCoordinator(fedsgd.Coordinator):
    async def round(self, round, params):
        gradients = await self.trainers.call(GradientTrainer.gradient, params, round)
        return await self.aggregator.apply(dict(gradients.items()), params)


class HalvingCell(hfl.Cell):
    def stepped(self, gradients, params):
        return super().stepped(gradients, params) * 0.5


class FirstOnly(fedavg.Coordinator):
    async def ask(self, chosen, round, params):
        return {chosen[0]: await self.trainers[chosen[0]].train(params, round)}


class Boasting(Trainer):
    async def evaluate(self, params: rc.Tensors) -> Score:
        score = await super().evaluate(params)
        return Score(accuracy=score.accuracy / 2, loss=score.loss, samples=score.samples)


class Poisoning(Trainer):
    async def fitted(self, params, step, seed):
        update = await super().fitted(params, step, seed)
        factor = float("nan") if self.id.home.endswith("2") else 1.0
        return Update(update.params * factor, update.samples, update.loss)


class Trusting(fedavg.Coordinator):
    async def round(self, round, params):
        return await self.aggregator.aggregate(dict(await self.trainers.call(Trainer.train, params, round)), params)


class Stepwise(etree.ETreeCoordinator):
    async def before_round(self, round):
        self.steps += 1
        self.log(mark=self.steps)


def by_hand(trainer, coordinator=fedavg.Coordinator, extensions=(), **aggregator):
    model = model_element(LogisticRegression)
    server = {
        "coordinator": rc.RoleSpec(coordinator, {"rounds": 2}, {"model": model}, extensions),
        "selector": rc.RoleSpec("rolecall.architectures.roles:RandomSelector"),
        "aggregator": rc.RoleSpec(fedavg.Aggregator, aggregator),
    }
    shares = client_data("digits", "iid", 3)
    trainers = [rc.RoleSpec(trainer, {"lr": 0.2}, {"model": model, "data": share}) for share in shares]
    return federation("by-hand", server, trainers, 2, 3)


def poisoned_tree():
    app = changed(etree.app(*MODEL, **PEERS), "leaf", class_=Poisoning)
    return changed(changed(app, "cluster1", {"bad": "fail"}), "cluster2", {"quorum": 1.0})


def with_one_fast_client():
    app = fedavg.app(*MODEL, **CLIENTS)
    trainer = app.roles["client2"]["trainer"]
    fast = structs.replace(trainer, options={**trainer.options, "lr": 0.5})
    return structs.replace(app, roles={**app.roles, "client2": {"trainer": fast}})


PROGRAMS = {
    "roles of one node": with_one_fast_client,
    "descend": partial(in_ring, Descending),
    "descend in two classes": partial(in_ring, DescendingTwice),
    "descend in an extension": partial(in_ring, dpsgd.DPSGDNode, extensions=[fedavg.Tester, Damping]),
    "batch": partial(in_ring, Batching),
    "steps and batch": partial(in_ring, Stepping),
    "tell and at_work": partial(in_ring, Telling),
    "received": partial(in_ring, Deaf),
    "old calls in one_round": partial(in_ring, OwnRound),
    "gradient as tensors": alone,
    "gossip merge": lambda: changed(gossip.app(*MODEL, topology="ring", **PEERS), "worker", class_=ShrinkingMore),
    "adpsgd merge and add": lambda: changed(
        adpsgd.app(*MODEL, topology="ring", **PEERS), "aggregator", class_=Adding, options={"patience_s": 1.0}
    ),
    "wagma merge": lambda: changed(wagma.app(*MODEL, size=2, **PEERS), "worker", class_=Summing),
    "wagma summed": lambda: changed(wagma.app(*MODEL, size=2, **PEERS), "group", class_=Constant),
    "ring_allreduce": lambda: ring_allreduce.app(*MODEL, **PEERS),
    "allreduce_app": lambda: allreduce_app("mine", TreeAllReduce, *MODEL, PEERS),
    "stepped": lambda: changed(fedsgd.app(*MODEL, **CLIENTS), "aggregator", class_=Halving, elements={}),
    "apply overridden": lambda: changed(fedsgd.app(*MODEL, **CLIENTS), "aggregator", class_=Applying),
    "apply called": lambda: changed(fedsgd.app(*MODEL, **CLIENTS), "coordinator", class_=OwnCoordinator),
    "stepped in a cell": lambda: changed(hfl.app(*MODEL, steps=2, **CLIENTS), "cell", class_=HalvingCell),
    "ask returns a dict": partial(by_hand, Trainer, FirstOnly),
    "evaluate": partial(by_hand, Boasting, extensions=[ClientTester]),
    "planned trainer": partial(by_hand, PlannedTrainer),
    "bad drop": partial(by_hand, Poisoning, Trusting, bad="drop"),
    "bad fail": partial(by_hand, Poisoning, Trusting, bad="fail"),
    "bad by default": partial(by_hand, Poisoning, Trusting),
    "bad fail in a tree": poisoned_tree,
    "steps of a tree": lambda: changed(
        etree.app(*MODEL, **PEERS), "coordinator", class_=Stepwise, options={"rounds": 2, "steps": 7}
    ),
}


def result_of(name):
    """Run a program, and return the norm of each model and the metrics of interest, or that it failed."""
    try:
        history = rc.run_sync(PROGRAMS[name](), sets=[], checked=True)
    except rc.ApplicationFailed:
        return {"failed": 1.0}
    models = {role: getattr(state, "params", None) for role, state in history.states.items()}
    result = {role: float(np.linalg.norm(params.flat)) for role, params in models.items() if params is not None}
    return result | {key: history.last(key) for key in ("mark", "client_accuracy") if history.last(key) is not None}
