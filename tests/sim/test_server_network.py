"""The server's line is independent of the clients', and can be set wherever theirs can."""

from __future__ import annotations

import importlib

import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import CATALOGUE, fedavg, fedsgd
from rolecall.comparing.workload import Workload, application
from rolecall.errors import ConfigError
from rolecall.learn import MLP

WORK = Workload(dataset="digits", model="mlp", clients=10, partition="iid", device="edge", network="wifi")


def measure_round(**hardware):
    app = fedavg.app(MLP, "digits", clients=4, rounds=1, seed=1, **hardware)
    return rc.run_sync(app, engine="sim").metrics[-1].time_s


def test_slower_lines_make_a_round_slower():
    cable, one_dsl = measure_round(network="cable"), measure_round(network=["cable"] * 3 + ["dsl"])
    assert cable < one_dsl
    models_s = 4 * 4_810 * 32 * (1 / 384_000 + 1 / 1_500_000)  # four models up the server's line, and four down
    assert measure_round(server_network="dsl") == pytest.approx(models_s, rel=0.15)


@pytest.mark.parametrize("name", CATALOGUE)
def test_every_architecture_takes_it(name, caplog):
    nodes = application(name, structs.replace(WORK, server_network="wan"), seed=1).nodes.values()
    assert all(node.network == ("wan" if node.device == "server" else "wifi") for node in nodes)
    assert "server_network" not in caplog.text  # a comparison gives it to all


@pytest.mark.parametrize(
    ("name", "options", "warnings"),
    [
        ("etree", {}, 1),
        ("dpsgd", {}, 1),
        ("allreduce", {}, 1),
        ("cosgd", {}, 1),
        ("dedloc", {}, 1),
        ("dedloc", {"helpers": [100]}, 0),
        ("cosgd", {"auxiliary": 1, "weights": [[0.2] * 5] * 5}, 0),
        ("fedavg", {}, 0),
        ("easgd", {}, 0),
    ],
)
def test_builder_without_a_server_warns(name, options, warnings, caplog):
    builder = importlib.import_module(f"rolecall.architectures.{name}")
    builder.app(MLP, "digits", clients=4, server_network="dsl", **options)
    assert caplog.text.count("server_network='dsl' has no effect") == warnings


def test_comparison_applies_it_to_a_builder_without_the_option():
    def build(model, data, network, clients, rounds):
        return fedavg.app(model, data, network=network, clients=clients, rounds=rounds)

    found = rc.compare({"own": build, "packaged": fedavg.app}, MLP, "digits", rounds=1, seeds=1, server_network="dsl")
    assert [run.points[-1].time_s > 10 * 4_810 * 32 / 384_000 for run in found.runs] == [True, True]


@pytest.mark.parametrize(("given", "problem"), [("wna", "Did you mean 'wan'"), (["lan"], "expected the name")])
def test_invalid_profile_is_refused(given, problem):
    with pytest.raises(ConfigError, match=f"server_network.*{problem}"):
        fedsgd.app(MLP, "digits", server_network=given)
