"""A run that gains or loses objectives and transforms when it resumes."""

from __future__ import annotations

import importlib

import pytest

import rolecall as rc
from rolecall import learn
from rolecall.architectures import CATALOGUE
from rolecall.learn.models import MLP

MODEL = rc.ElementSpec(MLP, options={"hidden": 4, "dataset": "digits"})


class Shrink(learn.Transform):
    is_on: bool = True

    def on_client(self, change, context):
        return change * 0.5 if self.is_on else change


class ShrinkEverywhere(Shrink):
    on_server = on_result = Shrink.on_client


class Decay(learn.Objective):
    is_on: bool = True

    def penalty(self, net, inputs, outputs, context):
        return outputs.square().mean() if self.is_on else None


def build(name, rounds, **options):
    demo = CATALOGUE[name]
    builder = importlib.import_module(f"rolecall.architectures.{demo.module}").app
    fixed = {key: value for key, value in demo.fixed.items() if key not in ("nodes", "clients", "devices")}
    return builder(MODEL, "digits", clients=4, rounds=rounds, batch_size=128, seed=1, **fixed | options)


def train_twice(name, directory, first, second, engine="sim", **options):
    rc.run_sync(build(name, 2, **first, **options), engine=engine, checkpoints=directory)
    history = rc.run_sync(build(name, 4, **second, **options), engine=engine, resume=directory)
    return [model.digest() for model in (history.final, *history.models.values())]


def check(name, directory, parts, **options):
    """Require that missing parts equal those that are switched off, before and after the checkpoint."""
    on, off = ({word: part(is_on) for word, part in parts.items()} for is_on in (True, False))
    added, switched_on, removed, switched_off = (
        train_twice(name, directory / str(number), *pair, **options)
        for number, pair in enumerate([({}, on), (off, on), (on, {}), (on, off)])
    )
    assert added == switched_on != removed == switched_off


@pytest.mark.sample(40)
@pytest.mark.parametrize("name", CATALOGUE)
def test_every_architecture_gains_and_loses_both_parts(name, tmp_path, caplog):
    check(name, tmp_path, {"objective": Decay} | ({} if name == "local-only" else {"transforms": Shrink}))
    assert "other layers" not in caplog.text and "no longer has" not in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "part", "options"),
    [
        ("fedavg", ShrinkEverywhere, {"upload": "ef(topk(0.1))", "optimizer": "fedadam", "fraction": 0.5}),
        ("fedavg", Shrink, {"secure": "secagg", "objective": Decay()}),
        ("prsgd", Shrink, {}),
    ],
)
def test_the_other_states_are_kept(name, part, options, tmp_path):
    check(name, tmp_path, {"transforms": part}, **options)


class Late(learn.Transform):
    def on_client(self, change, context):
        return change * -1 if context.round > 2 and context.client == "client1" else change


@pytest.mark.parametrize("engine", ["local", "processes"])
def test_an_attack_from_a_checkpoint_equals_one_that_begins_late(engine, tmp_path, caplog):
    found = train_twice("scaffold", tmp_path, {}, {"transforms": "sign_flip([1])"}, engine)
    assert found[0] == rc.run_sync(build("scaffold", 4, transforms=Late())).final.digest()
    assert "transforms was none and is now SignFlip" in caplog.text


def test_a_missing_state_of_another_extension_is_refused_before_the_run(tmp_path):
    with pytest.raises(rc.errors.ConfigError, match="cannot be added on resume"):
        train_twice("fedavg", tmp_path, {}, {"secure": "secagg"}, transforms=Shrink())
