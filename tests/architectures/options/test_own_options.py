"""The options and defaults of a user's roles reach the code that applies them, and no other role."""

from __future__ import annotations

import msgspec
import pytest
import torch

import rolecall as rc
from rolecall.architectures import allreduce, etree, fedasync, fedavg, fedsgd, hfl, ps
from rolecall.architectures.base import GradientTrainer, RandomSelector
from rolecall.core.errors import ConfigError
from rolecall.learn import LogisticRegression, Median


def build(module=fedavg, **options):
    return module.app(LogisticRegression, "digits", clients=8, rounds=2, seed=1, **options)


def digest(app):
    return rc.run_sync(app, engine="sim").final.digest()


class TwoSteps(fedavg.Trainer):
    local_steps: int = rc.option(2)


class ThreeSteps(TwoSteps):
    local_steps = 3


class Passing(TwoSteps):
    async def fitted(self, params, step, seed):
        return await super().fitted(params, step, seed)


class Applying(TwoSteps):
    async def fitted(self, params, step, seed):
        self.log(seed=seed % 10_000)
        return self.model.train(params, self.data, steps=self.local_steps, seed=seed).update


def test_trainer_that_applies_its_own_local_steps_gets_a_new_seed_in_each_round():
    history = rc.run_sync(build(trainer=Applying), engine="sim")
    assert len({each.values["seed"] for each in history.metrics if "seed" in each.values}) == 8 * 2


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("trainer", "given", "steps"),
    [(TwoSteps, {}, 2), (TwoSteps, {"local_steps": 5}, 5), (ThreeSteps, {}, 3), (Passing, {}, 2)],
)
def test_redeclared_local_steps_are_taken(trainer, given, steps):
    assert digest(build(trainer=trainer, **given)) == digest(build(local_steps=steps)) != digest(build())


@pytest.mark.sample(9)
@pytest.mark.parametrize(("module", "kind"), [(ps, "coordinator"), (fedasync, "coordinator"), (etree, "aggregator")])
@pytest.mark.parametrize("given", [{}, {"fraction": 0.5}, {"fraction": 0.25}], ids=str)
def test_redeclared_fraction_is_taken(module, kind, given):
    class Half(module.app.architecture.roles[kind]):
        fraction: float = rc.option(0.5)

    expected = build(module, **{"fraction": 0.5, **given})
    if module is etree:  # all layers have the class
        expected = rc.replace(expected, "node1/cluster2", fraction=0.5)
    assert digest(build(module, **{kind: Half}, **given)) == digest(expected) != digest(build(module))


class Client(fedavg.Trainer):
    decay: float = rc.option(0.9)

    async def setup(self):
        await super().setup()
        self.log(client_decay=self.decay)


class Server(fedavg.Aggregator):
    decay: float = rc.option(0.1)

    async def setup(self):
        await super().setup()
        self.log(server_decay=self.decay)


@pytest.mark.parametrize(("given", "expected"), [({}, (0.9, 0.1)), ({"decay": 0.5}, (0.5, 0.5))])
def test_two_roles_keep_their_defaults_of_one_name(given, expected):
    history = rc.run_sync(build(trainer=Client, aggregator=Server, **given), engine="sim")
    assert (history.last("client_decay"), history.last("server_decay")) == expected


def test_override_does_not_reach_only_one_of_two_roles():
    with pytest.raises(ConfigError, match="decay"):
        rc.run_sync(build(trainer=Client, aggregator=Server), overrides=["decay=0.5"])


class Bounded(fedavg.Trainer):
    gain: float = rc.option(1.0, minimum=0)


def test_range_of_an_own_option_holds_for_a_tensor():
    with pytest.raises(ConfigError, match="gain is -1"):
        build(trainer=Bounded, gain=torch.tensor(-1.0))


class Damped(fedavg.Trainer):
    gain: float = rc.option(1.0)

    async def fitted(self, params, step, seed):
        update = await super().fitted(params, step, seed)
        return msgspec.structs.replace(update, params=params + (update.params - params) * self.gain)


DAMPED = rc.RoleSpec(fedavg.Trainer, {"gain": 0.25}, extensions=[Damped])


def test_replace_keeps_the_options_of_extensions():
    app = build(trainer=DAMPED)
    assert digest(rc.replace(app, "client*/trainer", batch_size=32)) == digest(app) != digest(build())


def test_options_of_an_extension_beside_another_replaced_role():
    assert digest(build(trainer=DAMPED, aggregator=Server)) == digest(build(trainer=Damped, gain=0.25))


def test_options_of_an_extension_are_keywords():
    trainer = rc.RoleSpec(fedavg.Trainer, extensions=[Damped])
    assert digest(build(trainer=trainer, gain=0.25)) == digest(build(trainer=DAMPED))


class HalfOfCells(RandomSelector):
    fraction = 0.5


class Patient(hfl.app.architecture.roles["coordinator"]):
    deadline_s = 500.0


def list_cell_options(**options):
    return rc.expand(build(hfl, **options)).roles["cell1"]["cell"].options


def test_default_of_a_selector_does_not_cancel_the_fraction_of_cells():
    assert list_cell_options(selector=HalfOfCells, fraction=0.5)["fraction"] == 0.5
    assert "fraction" not in list_cell_options(selector=HalfOfCells)


def test_default_of_a_coordinator_does_not_become_the_deadline_of_cells():
    assert list_cell_options(coordinator=Patient) == list_cell_options()


@pytest.mark.parametrize("module", [fedsgd, ps, hfl])
def test_learning_rate_of_a_trainer_that_takes_no_step_gets_a_warning(module, caplog):
    rc.replace(build(module), "*/trainer", batch_size=8)
    build(module, trainer=GradientTrainer if module is not ps else None, lr=0.9)
    assert not caplog.messages
    rc.replace(build(module), "*/trainer", lr=0.9)
    build(module, trainer=rc.RoleSpec(module.app.architecture.roles["trainer"], {"lr": 0.9}))
    assert caplog.text.count("lr=0.9 does not change") == 2


class Fast(fedavg.Trainer):
    lr = 0.5


@pytest.mark.sample(3)
@pytest.mark.parametrize("trainer", [Fast, f"{__name__}:Fast", rc.RoleSpec(Fast)], ids=["class", "name", "spec"])
def test_default_of_an_own_role_replaces_the_setting_of_a_demo(trainer):
    options = {"own": {"trainer": trainer}, "keyword": {"lr": 0.5}}
    contenders = dict.fromkeys(["plain", *options], "fedavg")
    found = rc.compare(
        contenders, LogisticRegression, "digits", clients=3, rounds=2, seeds=1, points=1, options=options
    )
    plain, own, keyword = (row["loss"] for row in found.summary())
    assert own == keyword != plain


class Counted(fedavg.Trainer):
    size: int = rc.option(1)


class Scaled(fedavg.Aggregator):
    size: float = rc.option(1.0)


def test_equal_defaults_of_one_name_keep_their_types():
    assert digest(build(trainer=Counted, aggregator=Scaled)) == digest(build())


def test_replace_changes_a_role_whose_class_is_a_parameter():
    roles = {"a": {"counted": rc.RoleSpec("${kind}")}}
    app = rc.App(name="a", parameters={"kind": f"{__name__}:Sized"}, nodes={"a": rc.NodeSpec()}, roles=roles)
    assert rc.run_sync(rc.replace(app, "a/counted", size=2), engine="sim").last("size") == 2


class Sized(rc.Role):
    size: int = rc.option(1)

    async def main(self):
        self.log(size=self.size)


def decay(round):
    return 0.3 / round


@pytest.mark.parametrize(
    ("module", "built", "roles", "changed"),
    [
        (ps, {}, "*/trainer", {"lr": decay}),
        (fedsgd, {"lr": decay}, "*/trainer", {"lr": 0.01}),
        (ps, {}, "*/trainer", {"lr": {"$cycle": [0.1, 0.2]}}),
        (allreduce, {}, "*/worker", {"rounds": 6}),
    ],
)
def test_value_that_another_role_applies_gets_a_warning(module, built, roles, changed, caplog):
    rc.replace(build(module, **built), roles, **changed)
    assert caplog.text.count("which applies it") == 1


@pytest.mark.sample(4)
@pytest.mark.parametrize("from_file", [False, True])
@pytest.mark.parametrize(("module", "role"), [(ps, "server/coordinator"), (fedsgd, "server/aggregator")])
def test_rate_that_no_role_applies_any_more_cannot_be_overridden(module, role, from_file, tmp_path):
    app = build(module, lr=0.5)
    if from_file:
        rc.save(app, tmp_path / "app.yaml")
        app = rc.load(tmp_path / "app.yaml")
    changed = rc.replace(app, role, lr=0.01)
    with pytest.raises(ConfigError, match="lr"):
        rc.run_sync(changed, engine="sim", overrides=["lr=0.2"])
    assert digest(changed) == digest(build(module, lr=0.01))


class WithoutRate(rc.Role):
    async def run(self):
        pass


def test_rate_stays_a_parameter_of_the_workers_if_the_new_server_has_none():
    assert rc.replace(build(ps, lr=0.5), "server/coordinator", WithoutRate).parameters["lr"] == 0.5


def test_parameter_that_the_other_workers_apply_can_be_overridden():
    changed = rc.replace(build(fedasync, lr=0.5), "client1/trainer", lr=0.01)
    expected = digest(rc.replace(build(fedasync, lr=0.2), "client1/trainer", lr=0.01))
    assert rc.run_sync(changed, engine="sim", overrides=["lr=0.2"]).final.digest() == expected


def test_server_whose_spec_overrides_the_rate_gets_a_warning_although_workers_still_have_it(caplog):
    coordinator = rc.RoleSpec(ps.app.architecture.roles["coordinator"], {"lr": 0.01})
    assert digest(build(ps, lr=0.5, coordinator=coordinator)) == digest(build(ps, lr=0.01))
    assert caplog.text.count("overrides the builder's lr") == 1


@pytest.mark.sample(2)
@pytest.mark.parametrize("option", [{"epochs": 3}, {"local_steps": 5}, {"mu": 0.5}], ids=str)
def test_worker_that_pushes_gradients_warns_of_options_for_local_training(option, caplog):
    assert digest(rc.replace(build(ps), "*/trainer", **option)) == digest(build(ps))
    assert caplog.text.count(f"{next(iter(option))}= has no effect") == 1


class Decaying(fedavg.Trainer):
    lr = rc.option(decay)


class Hasty(fedavg.Coordinator):
    deadline_s = 100.0


@pytest.mark.parametrize(("kind", "role"), [("trainer", Decaying), ("coordinator", Hasty)])
def test_replace_warns_of_a_default_that_it_does_not_take(kind, role, caplog):
    build(**{kind: role})
    assert not caplog.messages
    rc.replace(build(), f"*/{kind}", role)
    assert "instead of its default" in caplog.text


class Robust(fedavg.Aggregator):
    rule = Median()


def test_rule_as_an_attribute_of_the_class():
    assert digest(build(aggregator=Robust)) == digest(build(rule="median"))
