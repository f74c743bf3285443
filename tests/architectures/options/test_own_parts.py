"""A user's rule, optimizer, codec, schedule, role or graph that cannot work as written is reported by its name."""

from __future__ import annotations

from types import SimpleNamespace

import anyio
import msgspec
import networkx as nx
import numpy as np
import pytest
from msgspec.structs import asdict, replace

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedsgd, ps
from rolecall.architectures.base import ClientSelector, GradientTrainer, PushWorker, Trainer
from rolecall.core.notices import forget_warnings
from rolecall.learn import EarlyStopping, LogisticRegression, OptimizerState, Update, weighted_mean
from rolecall.learn.codecs import Uncompressed
from rolecall.learn.stopping import StoppingState


def run(*, checkpoints=None, **options):
    app = fedavg.app(LogisticRegression, "digits", **{"clients": 3, "rounds": 2, **options})
    return rc.run_sync(app, engine="sim", seed=1, checkpoints=checkpoints)


class Decay:
    lr = 0.3

    def __call__(self, round):
        self.lr *= 0.8
        return self.lr


class WithMaximum(OptimizerState, frozen=True):
    maximum: rc.Tensors | None = None


class Extending:
    def step(self, params, mean, state):
        return mean, WithMaximum(state.steps + 1, maximum=mean)


class Drawing(Uncompressed):
    def encode(self, tensors, state, rng):
        np.random.rand()
        return super().encode(tensors, state, rng)


class Smoothing:
    last = None

    def merge(self, updates):
        self.last = weighted_mean(updates)
        return self.last


@pytest.mark.parametrize(
    ("make_options", "text"),
    [
        (lambda: {"lr": Decay()}, "lr= has returned 0.24 and then 0.192 for round 1"),
        (lambda: {"optimizer": Extending()}, "Extending.step returns a WithMaximum"),
        (lambda: {"upload": Drawing()}, "Drawing, or code in another thread, has used the global generator of numpy"),
        (lambda: {"rule": Smoothing().merge}, "the element 'rule' cannot be saved"),
    ],
)
def test_state_that_would_be_lost_or_shared_is_reported(make_options, text, caplog, tmp_path):
    forget_warnings()
    run(checkpoints=tmp_path, **make_options())
    assert text in caplog.text


def test_parts_without_state_get_no_warning(caplog, tmp_path):
    class Averaging:
        def merge(self, updates):
            return weighted_mean(updates)

    run(checkpoints=tmp_path, lr=lambda round: 0.3 * 0.8**round, rule=Averaging().merge)
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


def first_update(updates):
    return updates[0]


class Forgetful:
    def step(self, params, mean, state):
        return mean


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rule": first_update}, "first_update returned a value of type Update"),
        ({"optimizer": Forgetful()}, r"Forgetful\.step returned a value of type Tensors"),
        ({"selector": first_update}, "selector: found the function first_update"),
    ],
)
def test_wrong_types_name_the_part(options, message):
    with pytest.raises(rc.errors.RolecallError, match=message):
        run(**options)


class LeastUsed(ClientSelector):
    async def setup(self):
        self._used, self.constant = {}, [1, 2]

    @rc.service
    async def select(self, round, clients):
        chosen = min(clients, key=lambda client: self._used.get(client, 0))
        self._used[chosen] = self._used.get(chosen, 0) + self.constant[0]
        return [chosen]


class SavingLeastUsed(LeastUsed):
    def snapshot(self):
        return self._used

    def restore(self, snapshot):
        self._used = snapshot


class CountingTrainer(Trainer):
    calls = 0

    async def fitted(self, params, step, **more):
        self.calls += 1
        return await super().fitted(params, step, **more)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"selector": LeastUsed}, "LeastUsed changes its attribute '_used'"),
        ({"trainer": CountingTrainer}, "CountingTrainer changes its attribute 'calls'"),
        (
            {"trainer": CountingTrainer, "clients": 1200, "fraction": 0.01},
            "CountingTrainer changes its attribute 'calls'",
        ),
    ],
)
def test_an_attribute_that_a_checkpoint_loses_is_reported(options, text, caplog, tmp_path):
    forget_warnings()
    run(**options)
    assert "changes its attribute" not in caplog.text
    run(checkpoints=tmp_path, **options)
    assert caplog.text.count("changes its attribute") == caplog.text.count(text) == 1


def test_attributes_of_a_role_with_its_own_snapshot_get_no_warning(caplog, tmp_path):
    forget_warnings()
    run(checkpoints=tmp_path, selector=SavingLeastUsed)
    assert "changes its attribute" not in caplog.text


class WithCount(StoppingState, frozen=True):
    count: int = 0


class CountingStopper(EarlyStopping):
    def update(self, state, round, values):
        return WithCount(**asdict(super().update(state, round, values)) | {"count": round})


def test_fields_that_a_stopper_adds_to_its_state_are_reported(caplog):
    forget_warnings()
    run(early_stopping=CountingStopper(), test="digits")
    assert caplog.text.count("CountingStopper.update returns a WithCount") == 1


def weighted_ring(weight=0.9):
    graph = nx.cycle_graph(4)
    graph.edges[0, 1]["weight"] = weight
    return graph


def mixing_matrix():
    return {one: {other: 0 if (one - other) % 4 == 2 else 1 / 3 for other in range(4)} for one in range(4)}


@pytest.mark.sample(10)
@pytest.mark.parametrize("is_changing", [False, True])
@pytest.mark.parametrize(
    ("make_graph", "text"),
    [
        (weighted_ring, "weights"),
        (lambda: weighted_ring(0), "weights"),
        (lambda: nx.MultiGraph(weighted_ring()), "weights"),
        (lambda: weighted_ring(np.ones(2)), None),
        (mixing_matrix, "weights"),
        (lambda: nx.cycle_graph(4, nx.DiGraph), "directions"),
        (lambda: nx.cycle_graph(4).to_directed(), None),
        (lambda: nx.to_dict_of_dicts(nx.cycle_graph(4)), None),
        (lambda: nx.from_numpy_array(nx.to_numpy_array(nx.cycle_graph(4))), None),
    ],
)
def test_what_a_graph_loses_is_reported(make_graph, text, is_changing, caplog):
    def train(graph):
        topology = (lambda round, ids, rng: graph) if is_changing else graph
        app = dpsgd.app(LogisticRegression, "digits", clients=4, rounds=2, topology=topology)
        return rc.run_sync(app, engine="sim", seed=1).final

    forget_warnings()
    assert train(make_graph()).distance(train(nx.cycle_graph(4))) == 0
    assert [text in message for message in caplog.messages if "topology" in message] == [True] * bool(text)


class Echoing(Trainer):
    @rc.task
    async def train_with(self, params: rc.Tensors, round: int, given: rc.Tensors) -> Update:
        return replace(await self.train(params, round), extra=given * 2)


class Sending(fedavg.Coordinator):
    trainers: rc.Group[Echoing] = rc.many()

    async def ask(self, chosen, round, params):
        extra = {who: rc.Tensors({"p": np.full(2, at, np.float32)}) for at, who in enumerate(chosen)}
        replies = await self.call_round(self.trainers.only(chosen), Echoing.train_with, params, round, extra)
        self.log(total=sum(float(update.extra["p"].sum()) for update in replies.values()))
        return replies


@pytest.mark.parametrize("codecs", [{}, {"upload": "half", "download": "topk(0.5)"}], ids=["plain", "codecs"])
def test_an_own_channel_carries_further_tensors_both_ways(codecs):
    history = run(trainer=Echoing, coordinator=Sending, **codecs)
    assert history.last("total") == 12
    assert history.final.allclose(run(**codecs).final)


class Unreliable(Trainer):
    async def fitted(self, params, step, seed):
        if self.id.home == "client1":
            await anyio.sleep(60)
            if self.round == 2:
                raise RuntimeError("down")
        return await super().fitted(params, step, seed)


class Direct(fedavg.Coordinator):
    async def ask(self, chosen, round, params):
        return await self.trainers.only(chosen).call(Trainer.train, params, round)


class WithOwnLimits(fedavg.Coordinator):
    async def ask(self, chosen, round, params):
        called = self.trainers.only(chosen).within(quorum=self.quorum, deadline_s=self.deadline_s)
        return await called.call(Trainer.train, params, round)


def test_an_ask_that_ignores_the_deadline_or_the_quorum_gets_a_warning(caplog):
    run(trainer=Unreliable, coordinator=WithOwnLimits, deadline_s=5)
    assert "call_round" not in caplog.text
    with pytest.raises(rc.errors.ApplicationFailed):
        run(trainer=Unreliable, coordinator=Direct, deadline_s=5)
    assert "more than twice the deadline" in caplog.text and "more replies than the quorum" in caplog.text


def test_a_negative_variance_that_spoils_the_test_is_named(caplog):
    nn = pytest.importorskip("torch.nn")
    net = nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, 10))
    app = fedavg.app(net, "digits", clients=2, rounds=2, rule=lambda updates: weighted_mean(updates) * -1)
    rc.run_sync(app, engine="sim", seed=1)
    assert caplog.text.count("'1.running_var' is negative") == 1


class Guarded(Trainer):
    @rc.task(allow="nobody")
    async def train(self, params: rc.Tensors, round: int) -> Update:
        return await super().train(params, round)

    @rc.task
    async def plain(self, params: rc.Tensors, round: int) -> rc.Tensors:
        return params


@pytest.mark.parametrize(
    ("name", "problem"), [("train", "NotAllowed"), ("fitted", "has no channel"), ("plain", "return an Update")]
)
def test_codecs_run_only_open_channels_that_return_updates(name, problem):
    class Asking(fedavg.Coordinator):
        async def ask(self, chosen, round, params):
            return await self.call_round(self.trainers, SimpleNamespace(name=name), params, round)

    with pytest.raises(rc.errors.ApplicationFailed, match=problem):
        run(trainer=Guarded, coordinator=Asking, upload="half")


class Trusted(Update, frozen=True):
    trust: float = 0.0


class Trusting(Trainer):
    async def fitted(self, params, step, seed):
        return Trusted(**asdict(await super().fitted(params, step, seed)), trust=0.3)


class LastUpdates(msgspec.Struct):
    updates: list[Update] = []


class Remembering(fedavg.Aggregator):
    last = rc.State(LastUpdates)

    async def merged(self, updates, params):
        factor = 1 - sum(getattr(each, "trust", 0) for each in self.last.updates) / 10
        self.last.updates = [*updates.values()]
        return await super().merged(updates, params) * factor


def test_a_subclass_in_a_state_keeps_its_fields_in_a_checkpoint(tmp_path):
    parts = {"trainer": Trusting, "aggregator": Remembering}
    run(checkpoints=tmp_path, **parts)
    app = fedavg.app(LogisticRegression, "digits", clients=3, rounds=3, **parts)
    assert rc.run_sync(app, engine="sim", checkpoints=tmp_path, resume="last").final == run(rounds=3, **parts).final


class Halving(dpsgd.DPSGDNode):
    async def received(self, round, like):
        return {who: replace(one, params=one.params / 2) for who, one in (await super().received(round, like)).items()}


def test_a_peer_that_changes_received_models_gets_them_decoded():
    apps = (
        dpsgd.app(LogisticRegression, "digits", rounds=2, trainer=Halving, sharing=each) for each in (None, "lossless")
    )
    plain, encoded = (rc.run_sync(app, engine="sim", seed=1).final for app in apps)
    assert encoded.allclose(plain, atol=1e-6)


class ArrayPushes(PushWorker):
    async def compute_push(self, params, job):
        return replace(await super().compute_push(params, job), loss=np.array(2.0), metrics={"m": np.array(0.5)})


class ArrayGradients(GradientTrainer):
    async def batch(self, params, step):
        return replace(await super().batch(params, step), loss=np.array(2.0))


@pytest.mark.parametrize(("builder", "trainer"), [(ps, ArrayPushes), (fedsgd, ArrayGradients)])
def test_a_loss_that_is_an_array_without_dimensions_reaches_another_node(builder, trainer):
    app = builder.app(LogisticRegression, "digits", clients=2, rounds=2, trainer=trainer)
    assert rc.run_sync(app, engine="sim", seed=1).last("train_loss") == 2
