"""What a role has learned about the other members survives its restart, and a resume."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec import structs
from torch import nn

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedsgd
from rolecall.architectures.base import CyclicSelector
from rolecall.learn import ArrayDataset, LogisticRegression, SignFlip, TrimmedMean, hold_out
from rolecall.learn.privacy import CentralDP, SecureSum


def build(builder, **options):
    return builder.app(LogisticRegression, "digits", **{"clients": 10, "seed": 1, "devices": [1], **options})


def build_attacked(builder, **options):
    return build(builder, lr=0.5, rule=TrimmedMean(0.2), transforms=[SignFlip([1, 2], factor=100)], **options)


def run_with_crashes(app, *crashes):
    """Crash nodes when a round has first logged something; each crash is `(round, node, delay_s, for_s)`."""

    async def main():
        async with rc.simulation(rc.with_policy(app, "rerun", "server/*")) as sim:
            for round, node, delay_s, for_s in crashes:
                await sim.until(lambda round=round: any(each.values.get("round") == round for each in sim.metrics))
                sim.at(sim.time_s + delay_s).crash(node, how="reset", for_s=for_s)
            return await sim.finished()

    return rc.simulate(main, seed=1, threads="inline")


def resume_without(app, node, directory):
    app = rc.expand(app)
    nodes = {**app.nodes, node: structs.replace(app.nodes[node], join="later")}
    return rc.run_sync(structs.replace(app, nodes=nodes), engine="sim", checkpoints=directory, resume="last")


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [fedavg, fedsgd])
def test_rule_trims_both_attackers_after_a_restart_or_resume_without_a_client(builder, tmp_path):
    app, loss = build_attacked(builder, rounds=8), (4, "client10", 0, None)
    expected = run_with_crashes(app, loss)
    assert expected.last("loss") < 2.3  # below that of guessing
    assert run_with_crashes(app, loss, (4, "server", 0, None)).last("loss") < 2.3
    rc.run_sync(build_attacked(builder, rounds=3), engine="sim", checkpoints=tmp_path)
    assert resume_without(app, "client10", tmp_path).last("loss") < 2.3


def test_rule_follows_a_smaller_fraction_if_no_client_is_missing(tmp_path):
    def run(name, rule):
        options = {"engine": "sim", "checkpoints": tmp_path / name}
        rc.run_sync(build(fedavg, rounds=2, rule=TrimmedMean(0.2)), **options)
        return rc.run_sync(build(fedavg, rounds=3, fraction=0.5, rule=rule), resume="last", **options).final

    assert run("a", TrimmedMean(0.2)).distance(run("b", TrimmedMean(0.01))) < 1e-6  # both trim one of five


def test_rule_allows_for_an_absent_client_but_not_for_a_smaller_fraction(tmp_path):
    def run(name, rule):
        rc.run_sync(
            build(fedavg, clients=20, rounds=2, rule=TrimmedMean(0.2)), engine="sim", checkpoints=tmp_path / name
        )
        app = build(fedavg, clients=20, rounds=3, fraction=0.35, rule=rule)
        return resume_without(app, "client20", tmp_path / name).final

    assert run("a", TrimmedMean(0.2)).distance(run("b", TrimmedMean(0.01))) < 1e-6  # both trim one, as of eight


def test_peers_trim_both_attackers_after_a_resume_without_a_neighbour(tmp_path):
    options = {"topology": "complete", "test_every": 1}
    rc.run_sync(build_attacked(dpsgd, rounds=3, **options), engine="sim", checkpoints=tmp_path)
    history = resume_without(build_attacked(dpsgd, rounds=10, **options), "node10", tmp_path)
    assert history.last("loss", "node3/worker") < 2.3


def test_peers_forget_the_neighbours_of_another_topology(tmp_path):
    def run(name, rule):
        options = {"engine": "sim", "checkpoints": tmp_path / name}
        rc.run_sync(build(dpsgd, rounds=2, topology="complete", rule=TrimmedMean(0.2)), **options)
        return rc.run_sync(build(dpsgd, rounds=4, topology="regular(4)", rule=rule), resume="last", **options).final

    assert run("a", TrimmedMean(0.2)).distance(run("b", TrimmedMean(0.01))) < 1e-6


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("options", "server"),
    [
        ({"privacy": CentralDP(0.5, clip=1.0, noise_seed=1)}, []),  # the missed quorum restarts the coordinator
        ({"privacy": CentralDP(0.5, clip=1.0, noise_seed=1), "quorum": 0}, [(4, "server", 5, None)]),
        ({"secure": SecureSum(threshold=5), "quorum": 0}, [(4, "server", 5, None)]),
    ],
)
def test_restarted_coordinator_still_waits_for_lost_clients(options, server):
    outage = [(4, f"client{number}", 0, 20) for number in range(3, 11)]
    history = run_with_crashes(build(fedavg, rounds=12, **options), *outage, *server)
    ends_s = {each.values["round"]: each.time_s for each in history.metrics if "accuracy" in each.values}
    assert ends_s[6] > 20


def test_cyclic_selector_keeps_its_place_after_a_loss_and_a_restart():
    app, loss = build(fedavg, clients=7, rounds=9, fraction=0.3, selector=CyclicSelector), (2, "client2", 0, None)
    assert run_with_crashes(app, loss, (6, "server", 0, None)).final == run_with_crashes(app, loss).final


def make_data(index):
    x = np.random.default_rng(index).standard_normal((60, 4), dtype=np.float32)
    return hold_out(ArrayDataset(x, x.argmax(1)), 0.3) if index == 4 else ArrayDataset(x, x.argmax(1))


def test_resumed_run_still_tests_the_one_client_that_holds_data_out(tmp_path):
    def list_tested(rounds, **options):
        model = nn.Linear(4, 4)
        app = fedavg.app(model, make_data, test=make_data(99), clients=10, fraction=0.2, rounds=rounds, seed=1)
        return [round for round, _ in rc.run_sync(app, engine="sim", **options).curve("client_accuracy")]

    expected = list_tested(16)
    list_tested(int(expected[0]) + 1, checkpoints=tmp_path)
    assert list_tested(16, checkpoints=tmp_path, resume="last") == expected
