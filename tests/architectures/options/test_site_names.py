"""`clients=` with names and patterns, and what `min_nodes` refuses."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.app.portable import portable, received
from rolecall.app.structure import Relationships
from rolecall.architectures import CATALOGUE, allreduce, cosgd, dpsgd, fedavg, hfl, prsgd, ps
from rolecall.comparing.workload import packaged
from rolecall.core.errors import ConfigError
from rolecall.engines.recovery.checkpoint_file import read_checkpoint
from rolecall.learn import ArrayDataset
from tests.engines.launchers.member_roles import CountingTrainer, Mean, read

NAMES = ["north", "south", "east", "west"]
CONSTANT = [ArrayDataset(np.full((5, 2), value, np.float32), np.arange(5) % 2) for value in (1, 2, 4, 8)]


@pytest.mark.sample(30)
@pytest.mark.parametrize("name", CATALOGUE)
def test_every_architecture_runs_with_names(name):
    app = packaged(name, overrides=[f"clients={NAMES}", "rounds=2", "partition=iid", "devices=edge"])
    nodes = rc.expand(app).nodes
    assert [node for node in nodes if node in NAMES or node.startswith(("client", "node", "device"))] == NAMES
    history = rc.run_sync(app, seed=1)
    assert (history.status, history.failures) == ("ok", [])


@pytest.mark.parametrize("names", [NAMES, ["client3", "client1", "client4", "client2"]])
def test_data_and_devices_follow_the_order_of_the_names(names):
    devices = ["phone", "edge", "server", "edge"]
    app = rc.expand(fedavg.app(Mean, CONSTANT, clients=names, trainer=CountingTrainer, devices=devices))
    assert [app.nodes[name].device for name in names] == devices
    assert [app.roles[name]["trainer"].elements["data"].options["given"].x[0, 0] for name in names] == [1, 2, 4, 8]


@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (dpsgd, {"topology": "line"}),
        (dpsgd, {"topology": "ring", "secure": "secagg", "trainer": dpsgd.AdaptThenCombine}),
        (dpsgd, {"topology": [(0, 1), (1, 2), (1, 3)]}),
        (dpsgd, {"topology": "dynamic(regular(2))"}),
        (cosgd, {"tau": 1, "weights": np.array([[3, 1, 0, 0], [1, 1, 2, 0], [0, 2, 1, 1], [0, 0, 1, 3]]) / 4}),
    ],
)
def test_named_peers_get_the_models_of_numbered_ones(builder, options):
    def run(clients):
        return rc.run_sync(builder.app(Mean, CONSTANT, nodes=clients, rounds=3, **options), seed=1).states

    named, numbered = run(NAMES), run(4)
    for number, name in enumerate(NAMES, 1):
        expected = numbered[f"node{number}/worker"].params["w"]
        np.testing.assert_allclose(named[f"{name}/worker"].params["w"], expected, rtol=1e-5)


def test_a_graph_of_names_is_the_same_on_other_nodes():
    app = rc.expand(dpsgd.app(Mean, read, clients=NAMES, topology=[("north", "west"), ("south", "east")]))
    assert Relationships(received(portable(app))).resolved("north/worker")["neighbours"].patterns == ("west/worker",)


@pytest.mark.sample(4)
@pytest.mark.parametrize("every", [1, 100])
@pytest.mark.parametrize("builder", [dpsgd, prsgd])
def test_a_peer_that_a_checkpoint_lacks_catches_up_after_a_resume(builder, every, tmp_path):
    def build(rounds):
        return rc.expand(builder.app(Mean, read, clients=NAMES, rounds=rounds, devices="phone"), seed=1)

    given = {"engine": "sim", "checkpoints": tmp_path, "checkpoint_every": every, "resume": "last"}
    first = build(4)
    rc.run_sync(structs.replace(first, nodes={**first.nodes, "east": rc.NodeSpec(join="later")}), **given)
    history = rc.run_sync(build(20), **given)
    assert (history.states["east/worker"].round, history.failures) == (20, [])
    assert history.last("caught_up") >= 4
    assert read_checkpoint(tmp_path / "last-checkpoint.safetensors").round == 20


def test_cells_and_shards_find_named_clients():
    assert hfl.app(Mean, read, clients=NAMES).relationships["cell2"] == {"devices": "{east,west}/trainer"}
    rc.validate(ps.app(Mean, read, clients=NAMES, shards=2))


@pytest.mark.parametrize(
    ("builder", "data", "clients", "message"),
    [
        (fedavg, read, [], "Give a number, a list of names"),
        (fedavg, read, ["a", 2], "Give a number, a list of names"),
        (fedavg, read, "north", "found the text 'north'"),
        (fedavg, read, {"a", "b"}, "Give them as a list"),
        (fedavg, read, ["a", "a"], "'a' is listed 2 times"),
        (fedavg, read, ["a,b"], "cannot name a node"),
        (fedavg, read, ["server"], "a site cannot be named 'server'"),
        (hfl, read, ["cellar", "attic"], "a site cannot be named 'cellar'"),
        (fedavg, CONSTANT, ["a", "b"], "4 datasets for 2 clients"),
        (fedavg, CONSTANT, "site-*", "known only when they join"),
        (fedavg, CONSTANT[0], "site-*", "known only when they join"),
        (fedavg, read, "s*", "a site cannot be named 'server'"),
        (dpsgd, read, "site-*", "arranges its nodes before the run"),
    ],
)
def test_unusable_names_are_refused(builder, data, clients, message):
    with pytest.raises(ConfigError, match=message):
        builder.app(Mean, data, clients=clients)


@pytest.mark.parametrize(
    ("builder", "options", "message"),
    [
        (fedavg, {"min_nodes": 0}, "1 or more"),
        (fedavg, {"min_nodes": 6}, "starts with 5 nodes"),
        (fedavg, {"min_nodes": 2, "wait_for_nodes_s": float("nan")}, "a number of seconds"),
        (fedavg, {"wait_for_nodes_s": 1}, "it has no effect"),
        (fedavg, {"min_nodes": 2, "engine": "local"}, "starts all nodes itself"),
        (allreduce, {"min_nodes": 2}, "needs all of its nodes, such as west: the run fails without"),
    ],
)
def test_unusable_minimums_are_refused(builder, options, message, monkeypatch):
    monkeypatch.setenv("ROLECALL_LISTEN", "127.0.0.1:0")
    with pytest.raises(ConfigError, match=message):
        rc.run_sync(builder.app(Mean, read, clients=NAMES), **{"engine": "nodes", **options})


def test_a_pattern_in_a_file_is_saved_and_needs_standing_nodes(tmp_path):
    file = tmp_path / "app.yaml"
    file.write_text("name: a\nnodes: {site-*: {}}\nroles: {site-*: {idle: {class: 'rolecall:Role'}}}\n")
    rc.save(rc.expand(rc.load(file)), file)
    with pytest.raises(ConfigError, match=r"'site-\*' admits nodes that join by themselves"):
        rc.run_sync(file)
    with pytest.raises(ConfigError, match="Pass --listen"):
        rc.run_sync(file, engine="nodes")
