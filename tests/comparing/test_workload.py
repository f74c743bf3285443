from __future__ import annotations

import pytest
from msgspec import structs

import rolecall as rc
from rolecall.app.expansion import expand
from rolecall.app.spec import App
from rolecall.app.validation import validate
from rolecall.architectures import CATALOGUE
from rolecall.comparing.planning import remove_testers
from rolecall.comparing.workload import Workload, application, contender_for, packaged, total_samples
from rolecall.core.errors import ConfigError

pytest.importorskip("torch")
pytest.importorskip("sklearn")

WORK = Workload(
    dataset="digits", model="mlp", clients=10, partition="iid", device="edge", network="wifi", lr=0.05, batch_size=8
)


def options(app: App) -> dict[str, object]:
    """Return all options of all roles of an application, whosever they are."""
    return {name: value for of in app.roles.values() for spec in of.values() for name, value in spec.options.items()}


@pytest.mark.parametrize("name", CATALOGUE)
def test_every_architecture_gets_the_same_model_and_hardware(name: str) -> None:
    app = remove_testers(application(name, structs.replace(WORK, device="1,0.5,phone"), seed=7))
    validate(app)
    specs = [spec for of in app.roles.values() for spec in of.values()]
    devices = [node.device for node in app.nodes.values() if node.device != "server"]
    assert devices == (["edge", "edge*0.5", "phone"] * 4)[:10]
    assert all(node.network == ("lan" if node.device == "server" else "wifi") for node in app.nodes.values())
    assert {str(spec.elements["model"].options) for spec in specs if "model" in spec.elements} == {
        "{'dataset': 'digits'}"
    }
    assert (app.parameters["lr"], app.parameters["batch_size"]) == (0.05, 8)
    assert {spec.elements["data"].options["partition"] for spec in specs if "data" in spec.elements} <= {"iid"}


def test_a_demo_takes_every_option_of_its_builder() -> None:
    overrides = ["topology=ring", "adapt_first=false", "devices=[1, 0.5]", "clients=4", "data.partition=shards(2)"]
    app = expand(packaged("dpsgd", overrides=overrides), seed=7)
    assert [node.device for node in app.nodes.values()] == ["edge", "edge*0.5"] * 2
    assert (app.parameters["topology"], app.parameters["partition"]) == ("ring", "shards(2)")
    assert app.roles["node1"]["worker"].class_.endswith(":DPSGDNode")
    assert packaged("fedavg", overrides=["upload=topk(0.1)"]).parameters["upload"] == "topk(0.1)"


def test_a_round_of_gossip_reads_the_data_once() -> None:
    assert total_samples(WORK) == 1442
    assert options(expand(application("gossip", WORK), seed=7))["local_steps"] == 19  # of 8 samples, for 144


@pytest.mark.parametrize(
    ("override", "changes"),
    [
        ("batch_size=16", {"batch_size": 16}),
        ("clients=5", {"clients": 5}),
        ("data.partition=sizes(9,9,9,9,9,9,9,9,9,9)", {"partition": "sizes(9,9,9,9,9,9,9,9,9,9)"}),
    ],
)
def test_a_round_of_gossip_follows_overrides_as_it_follows_flags(override: str, changes: dict[str, object]) -> None:
    flagged = application("gossip", structs.replace(WORK, **changes))
    assert options(application("gossip", WORK, [override])) == options(flagged)


def test_settings_are_for_parameters_or_else_for_options() -> None:
    app = expand(application("gossip", WORK, ["fanout=1", "deadline_s=2.5", "local_steps=3"]), seed=7)
    found = options(app)
    assert (found["fanout"], found["deadline_s"], found["local_steps"]) == (1, 2.5, 3)


def test_another_number_of_clients() -> None:
    few = expand(application("fedavg", structs.replace(WORK, clients=3)), seed=7)
    assert list(few.nodes) == ["server", "client1", "client2", "client3"]
    assert list(expand(packaged("gossip", nodes=5), seed=7).nodes)[-1] == "node5"


@pytest.mark.sample(2)
@pytest.mark.parametrize("count", [2, 7, 20])
@pytest.mark.parametrize("name", ["hfl", "etree"])
def test_every_client_trains_whatever_their_number(name: str, count: int) -> None:
    app = application(name, structs.replace(WORK, clients=count, device=None, network=None), ["rounds=1"])
    history = rc.run_sync(app, engine="sim", seed=7)
    assert len({metric.role for metric in history.metrics if "trained" in metric.values}) == count


def test_too_few_clients_for_the_parts_are_named() -> None:
    with pytest.raises(ConfigError, match=r"hfl: 2 cells for 1 devices\. Each cell needs at least one device"):
        application("hfl", structs.replace(WORK, clients=1))


@pytest.mark.parametrize(
    ("name", "changes", "overrides", "message"),
    [
        ("fedavg", {}, ["data.datset=digits"], "there is no parameter 'data.datset'. Did you mean 'data.dataset'?"),
        ("fedavg", {}, ["lr.x=3"], "there is no parameter 'lr.x'"),
        ("fedvag", {}, [], "there is no architecture 'fedvag'. Did you mean 'fedavg'?"),
        ("allreduce", {}, [], "Did you mean 'ring-allreduce' or 'butterfly-allreduce' or 'tree-allreduce'?"),
        ("fedavg", {"model": "lenet"}, [], "there is no model 'lenet'. Did you mean 'lenet5'?"),
        ("fedavg", {}, ["fractoin=0.1"], "no parameter or option 'fractoin'. Did you mean 'fraction'?"),
        ("dpsgd", {}, ["adapt_first=nope"], "found 'nope', expected true or false"),
        ("etree", {}, ["steps=2"], "etree: its builder failed with steps=2"),
        ("fedavg", {}, ["fraction"], "found 'fraction', expected KEY=VALUE"),
    ],
)
def test_what_is_not_known(name: str, changes: dict[str, str], overrides: list[str], message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        application(name, structs.replace(WORK, **changes), overrides)
    assert message in str(raised.value)


@pytest.mark.parametrize("name", ["fedavg", "moon", "feddyn", "ditto", "fedrep", "ifca", "local-only"])
def test_variants_of_fedavg_get_its_setting_unless_tuned(name: str) -> None:
    plain, tuned = (contender_for(name, name, structs.replace(WORK, tuned=each)).defaults for each in (False, True))
    assert (plain["epochs"], plain.get("head_epochs", 1), plain["fraction"]) == (1, 1, 0.4)
    assert tuned["epochs"] == 3
