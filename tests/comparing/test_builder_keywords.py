"""Which contenders of a comparison get an option: by the declarations of builders and of the user's roles."""

from __future__ import annotations

from functools import partial

import pytest

import rolecall as rc
from rolecall.architectures import fedavg, fedbuff
from rolecall.architectures.base import Trainer
from rolecall.comparing.contenders import find_contender
from rolecall.comparing.planning import SharedWork, build_application, plan_variants
from rolecall.comparing.workload import packaged
from rolecall.errors import ConfigError
from rolecall.learn import MLP

pytest.importorskip("torch")
pytest.importorskip("sklearn")

WORK = SharedWork(model=MLP, data="digits", options={"clients": 2})
REASON = fedbuff.app.architecture.refusals["secure"].partition(". ")[0]


def plan(builders, vary=None, **settings):
    return plan_variants([find_contender(name, each) for name, each in builders.items()], WORK, settings, vary or {})


def passing_on(model, data, **options):
    return fedbuff.app(model, data, **options)


@pytest.mark.parametrize("refusing", [fedbuff.app, passing_on])
def test_a_refused_option_is_left_out_with_its_reason(refusing, caplog):
    variants = plan({"a": fedavg.app, "b": refusing}, vary={"secure": ["none", "secagg"]})
    assert [variant.label for variant in variants] == ["a secure=none", "a secure=secagg", "b"]
    assert f"secure applies to a, and not to b ({REASON})" in caplog.text


def test_a_refused_option_that_goes_to_nobody_else_is_an_error():
    [named] = plan({"b": fedbuff.app}, **{"b:secure": "secagg"})
    for fail in (
        partial(plan, {"b": fedbuff.app}, secure="secagg"),
        partial(build_application, named, WORK, 0),
        partial(packaged, "fedbuff", overrides=["secure=secagg"]),
    ):
        with pytest.raises(ConfigError, match=REASON):
            fail()


class Scaled(Trainer):
    scale: float = rc.option(1.0, "a factor")


def test_the_option_of_a_users_trainer_goes_to_its_contender():
    mine, plain = plan({"mine": partial(fedavg.app, trainer=Scaled), "plain": fedavg.app}, scale=2.0)
    assert build_application(mine, WORK, 0).roles["client1"]["trainer"].options["scale"] == 2.0
    assert plain.options == {}


def test_a_builder_that_fixes_an_option_and_passes_on_the_rest_gets_it_as_a_parameter():
    def fixed(model, data, **options):
        return fedavg.app(model, data, epochs=2, **options)

    [variant] = plan({"fixed": fixed}, epochs=3)
    assert build_application(variant, WORK, 0).roles["client1"]["trainer"].options["epochs"] == 3


def test_local_steps_replace_the_epochs_of_a_demo():
    [variant] = plan({"fedavg": "fedavg"}, local_steps=4)
    for app in (build_application(variant, WORK, 0), rc.expand(packaged("fedavg", overrides=["local_steps=4"]))):
        options = app.roles["client1"]["trainer"].options
        assert (options["local_steps"], options["epochs"]) == (4, 1)


def test_a_refused_option_does_not_reach_a_role_that_would_ignore_it():
    with pytest.raises(ConfigError, match="does not take local_steps="):
        packaged("ring-allreduce", overrides=["local_steps=3"])
