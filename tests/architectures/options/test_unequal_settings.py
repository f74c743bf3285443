"""Nodes whose settings differ from those of the others."""

from __future__ import annotations

from importlib import import_module

import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg, feddyn, fedprox, ifca, scaffold
from rolecall.architectures.base import ClientConfigurator, PerClientSettings, PlannedTrainer
from rolecall.errors import ConfigError, RolecallError
from rolecall.learn import ArrayDataset, LogisticRegression, PlanStep, Update, shard


def build(architecture, **options):
    return architecture.app(LogisticRegression, "digits", **{"clients": 3, "rounds": 12, "seed": 1} | options)


def change_one(name, change):
    return rc.replace(build(import_module(f"rolecall.architectures.{name}"), clients=4), "node2/worker", **change)


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("dpsgd", {"rounds": 11}),
        ("cosgd", {"tau": 3}),
        ("easgd", {"tau": 3}),
        ("wagma", {"tau": 3}),
        ("gossip_pga", {"period": 3}),
        ("gossip_pga", {"adaptive": True}),
        ("moshpit", {"averages": 2}),
        ("allreduce", {"lr": 0.01}),
        ("dedloc", {"lr": lambda round: 1 / round}),
        ("rna", {"rounds": 11}),
    ],
)
def test_an_option_that_peers_must_share_is_named_before_the_run(name, change, caplog):
    rc.validate(change_one(name, change))
    [message] = caplog.messages
    assert f"node2/worker has {next(iter(change))}=" in message
    assert "worker has" in message.partition(", but ")[2]


@pytest.mark.parametrize(("name", "change"), [("gossip", {"rounds": 11}), ("dpsgd", {"lr": 0.01}), ("cosgd", {})])
def test_other_options_of_peers_may_differ(name, change, caplog):
    rc.validate(change_one(name, change))
    assert not caplog.messages


def test_an_option_is_compared_with_the_default_of_those_that_omit_it(caplog):
    app = rc.expand(change_one("cosgd", {"tau": 5}))
    for node in "node1", "node3", "node4":
        del app.roles[node]["worker"].options["tau"]
    rc.validate(app)
    assert "node2/worker has tau=5, but node1/worker has 4" in caplog.text


def test_feddyn_names_a_client_with_another_alpha(caplog):
    app, other = build(feddyn, alpha=1), rc.ElementSpec(feddyn.DynamicRegularizer, options={"alpha": 4})
    rc.validate(rc.replace(app, "client*/trainer", algorithm_objective=other))
    assert not caplog.messages
    rc.validate(rc.replace(app, "client3/trainer", algorithm_objective=other))
    assert "client3/trainer has alpha=4, but client1/trainer has 1" in caplog.text


@pytest.mark.parametrize("option", ["mu", "epochs", "batch_size"])
def test_a_schedule_for_an_option_that_takes_none_is_refused(option):
    with pytest.raises(ConfigError, match=f"found a function, but .* takes {option}: "):
        rc.run_sync(build(fedprox, **{option: lambda round: round}))


def test_groups_that_each_partition_the_whole_dataset_get_a_warning(tmp_path, caplog):
    def expand(*keys, dataset="digits"):
        data = f"{{factory: rolecall.learn:shard, options: {{dataset: {dataset}, index: $ordinal, of: $count}}}}"
        role = f"{{trainer: {{class: rolecall.architectures.base:Trainer, elements: {{data: {data}}}}}}}"
        path = tmp_path / "app.yaml"
        path.write_text("name: a\nnodes:\n  client[1-4]: {}\nroles:\n" + "".join(f"  {key}: {role}\n" for key in keys))
        rc.expand(rc.load(path))

    expand("client[1-4]", "client3")
    expand("client[1-2]", "client[3-4]", dataset="$node.csv")
    assert not caplog.messages
    expand("client[1-2]", "client[3-4]")
    [message] = caplog.messages
    assert "client[1-2] and client[3-4] each count $ordinal from 0" in message


def test_groups_may_partition_different_datasets(caplog):
    def make_roles(dataset):
        data = rc.ElementSpec(factory=shard, options={"dataset": dataset, "index": "$ordinal", "of": "$count"})
        return {"trainer": rc.RoleSpec(fedavg.Trainer, elements={"data": data})}

    one, other = (ArrayDataset(np.full((8, 2), value, "f4"), np.zeros(8, int), 2) for value in (0, 1))
    roles = {"client[1-2]": make_roles(one), "client[3-4]": make_roles(other)}
    rc.expand(rc.App(name="a", nodes={"client[1-4]": rc.NodeSpec()}, roles=roles))
    assert not caplog.messages


class GrowingEpochs(ClientConfigurator):
    inherits: bool = rc.option(True)

    @rc.service
    async def configure(self, round: int, clients: list[rc.RoleId]) -> dict[rc.RoleId, PlanStep]:
        inherits = ("batch_size", "lr") if self.inherits else ()
        return {who: PlanStep(int(who.home[-1]), inherits=inherits) for who in clients}


def run_configured(architecture=fedavg, inherits=True, **options):
    app = build(architecture, rounds=2, **options)
    coordinator = rc.RoleSpec(app.roles["server"]["coordinator"].class_, extensions=[PerClientSettings])
    app = rc.replace(app, "server/coordinator", coordinator)
    server = {**app.roles["server"], "configurator": rc.RoleSpec(GrowingEpochs, {"inherits": inherits})}
    return rc.run_sync(structs.replace(app, roles={**app.roles, "server": server}), engine="sim", verify_messages=True)


@pytest.mark.parametrize("codecs", [{"upload": "ef(topk(0.1))"}, {"download": "half"}, {"download": "stc(0.1)"}])
def test_a_configurator_works_with_codecs(codecs, caplog):
    options = {"lr": 0.03, "batch_size": 16, **codecs}
    expected = rc.run_sync(build(fedavg, rounds=2, epochs={"$cycle": [1, 2, 3]}, **options), engine="sim").final
    assert run_configured(**options).final.allclose(expected, rtol=0, atol=1e-6)
    assert not caplog.messages


@pytest.mark.parametrize("architecture", [scaffold, ifca])
def test_a_configurator_is_refused_where_it_would_replace_the_algorithm(architecture):
    with pytest.raises(RolecallError, match=r"PerClientSettings.*replaces `ask` of"):
        run_configured(architecture)


@pytest.mark.parametrize("setting", [{"lr": 0.03}, {"lr": lambda round: 0.03}, {"batch_size": 16}])
def test_a_default_of_a_configurators_step_does_not_replace_a_setting_silently(setting, caplog):
    run_configured(inherits=False, **setting)
    [message] = caplog.messages
    assert f"inherits=('{next(iter(setting))}',)" in message


class OwnTrain(fedavg.Trainer):
    @rc.task
    async def train(self, params: rc.Tensors, round: int) -> Update:
        return await self.train_as(params, round, PlanStep(2))


class OwnAsk(fedavg.Coordinator):
    async def ask(self, chosen, round, params):
        return await super().ask(chosen[:1], round, params)


@pytest.mark.parametrize(
    ("role", "text"),
    [
        ({"trainer": OwnTrain}, "`train` of OwnTrain"),
        ({"trainer": PlannedTrainer}, "`train` of PlannedTrainer"),
        ({"coordinator": OwnAsk}, "`ask` of OwnAsk"),
    ],
)
def test_an_override_that_a_configurator_bypasses_gets_a_warning(role, text, caplog):
    run_configured(**role)
    assert text in caplog.text


def test_an_override_may_call_train_as_itself(caplog):
    rc.run_sync(build(fedavg, rounds=1, trainer=OwnTrain), engine="sim")
    assert not caplog.messages
