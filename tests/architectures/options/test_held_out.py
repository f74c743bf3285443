"""What clients hold out is tested on, in every architecture, with and without test data for the server."""

from __future__ import annotations

import anyio
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import etree, fedavg, gossip, hfl
from rolecall.architectures.base import GradientTrainer, Learner, LocalTester, Trainer
from rolecall.learn import ArrayDataset, EarlyStopping, LogisticRegression, Score, Update
from tests.architectures import families

from .test_builder_options import BUILDERS, DATA, MODEL, PEERS, TEST, samples

HELD_OUT = [samples(9, 3), None, samples(21, 4), samples(5, 5)]
SITES = [ArrayDataset(DATA.x[at::4], DATA.y[at::4], held_out=held_out) for at, held_out in enumerate(HELD_OUT)]
ALL_HELD_OUT = ArrayDataset(*(np.concatenate([getattr(d, key) for d in HELD_OUT if d]) for key in "xy"))
PERSONAL = ("ditto", "fedrep", "ifca", "local_only")  # their clients test models of their own: see test_personal.py


def read(index):
    return SITES[index]


def run(name, data, **options):
    count = {"clients": 4} | families.NEEDS.get((name, "all"), {})
    return rc.run_sync(BUILDERS[name](MODEL, data, rounds=2, **count, **options), engine="sim", seed=1)


@pytest.mark.sample(40)
@pytest.mark.parametrize("data", [SITES, read, "whole"], ids=["list", "function", "whole"])
@pytest.mark.parametrize("name", [name for name in BUILDERS if name not in (*PEERS, *PERSONAL)])
def test_clients_validate_beside_the_test_of_the_server(name, data):
    history = run(name, ArrayDataset(DATA.x, DATA.y, held_out=ALL_HELD_OUT) if data == "whole" else data, test=TEST)
    assert history.last("loss") == pytest.approx(MODEL.evaluate(history.final, TEST).loss)
    expected = MODEL.evaluate(history.final, ALL_HELD_OUT)
    assert history.last("client_loss", "*/coordinator") == pytest.approx(expected.loss)
    assert history.last("client_accuracy", "*/coordinator") == pytest.approx(expected.accuracy)
    assert history.last("test_failures") == 0


@pytest.mark.sample(12)
@pytest.mark.parametrize("test", [None, TEST], ids=["alone", "beside a test"])
@pytest.mark.parametrize("name", PEERS)
def test_each_peer_tests_its_own_model_on_what_it_holds_out(name, test):
    history = run(name, SITES if test else read, test=test)
    assert (history.last("loss") is None) == (test is None)
    assert history.last("client_loss", "node2/worker") is None
    for number in (1, 3, 4):
        loss = history.last("client_loss", f"node{number}/worker")
        if name == "adpsgd":  # its model is averaged once more after the last test
            assert loss > 0
        else:
            params = history.states[f"node{number}/worker"].params
            assert loss == pytest.approx(MODEL.evaluate(params, HELD_OUT[number - 1]).loss)


def test_nothing_is_held_out_beside_a_test_unless_the_clients_do_it():
    history = run("fedavg", lambda index: DATA, test=TEST)
    assert history.last("client_loss") is None and history.last("test_failures") is None
    assert history.last("trained") == len(DATA)


def test_the_held_out_part_of_one_data_set_is_the_test_of_peers():
    history = rc.run_sync(gossip.app(MODEL, ArrayDataset(DATA.x, DATA.y, held_out=TEST), nodes=1, rounds=1))
    assert history.last("loss") == pytest.approx(MODEL.evaluate(history.final, TEST).loss)


class Idle(Learner):
    @rc.task
    async def train(self, params: rc.Tensors, round: int) -> Update:
        return Update(params, 1)

    data: ArrayDataset = rc.element()


def test_a_trainer_that_cannot_test_is_warned_of(caplog):
    history = rc.run_sync(fedavg.app(MODEL, SITES, test=TEST, trainer=Idle, rounds=1))
    assert history.last("loss") is not None and "held-out data is not used for testing" in caplog.text


class Hangs(LocalTester):
    async def evaluate(self, params: rc.Tensors, round: int) -> Score:
        await anyio.sleep_forever()


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("builder", "role", "trainer"), [(hfl, "device1/trainer", GradientTrainer), (etree, "node1/leaf", Trainer)]
)
def test_the_deadline_and_the_quorum_of_a_tree_hold_for_its_tests(builder, role, trainer):
    app = rc.replace(
        builder.app(MODEL, SITES, rounds=1, deadline_s=60.0), role, rc.RoleSpec(trainer, extensions=[Hangs])
    )
    app = structs.replace(app, until=rc.config.StopAfter(100.0))
    assert rc.run_sync(app, engine="sim").last("test_failures") == 1
    with pytest.raises(rc.errors.ApplicationFailed, match="3 of the 4 required replies"):
        rc.run_sync(app, engine="sim", overrides=["quorum=1.0"])


def test_run_warns_if_no_client_has_samples_to_test(caplog):
    train, empty = (ArrayDataset(np.zeros((size, 64), "f"), np.zeros(size, int), 10) for size in (8, 0))
    rc.run_sync(fedavg.app(LogisticRegression, [(train, empty)] * 2, rounds=2), engine="sim")
    assert caplog.text.count("no client has held-out samples") == 1


@pytest.mark.parametrize(
    "named",
    [{"early_stopping": EarlyStopping(2, metric="client_loss")}, {"main_metric": "min client_loss"}],
    ids=["early_stopping", "main_metric"],
)
def test_a_named_client_metric_is_tested_before_its_clients_have_trained(named):
    def read_rare(index):
        return SITES[2] if index == 29 else SITES[1]

    app = fedavg.app(MODEL, read_rare, clients=40, fraction=0.05, rounds=3, test=TEST, **named)
    history = rc.run_sync(app, engine="sim", seed=1)
    assert [round for round, _ in history.curve("client_loss")] == [1, 2, 3]
