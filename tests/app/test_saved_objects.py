"""Rules, server optimizers, objectives and transforms as text, and in saved applications."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall import learn
from rolecall.architectures import dpsgd, etree, fedavg, fedbuff, feddyn, hfl, ifca, prsgd
from rolecall.learn.models import MLP

MODEL = rc.ElementSpec(MLP, options={"hidden": 4, "dataset": "digits"})


class Shrink(learn.Transform):
    factor: float = 0.5
    note: object = ("a", 1)

    def __post_init__(self):
        self.factor /= 2  # a second construction would halve it again

    def on_client(self, change, context):
        return change * self.factor


class Reporting(Shrink):
    def __post_init__(self):
        self._token = "hunter2"


class Decay(learn.Objective):
    weight: float = 0.1
    label: str = ""

    def penalty(self, net, inputs, outputs, context):
        return self.weight * outputs.square().mean()


class Pick:
    def __init__(self, index, password=""):
        self.index, self.password = index, password

    def __call__(self, updates):
        return updates[self.index].params


def build(module=fedavg, **options):
    return module.app(MODEL, "digits", **{"clients": 6, "rounds": 2, "batch_size": 128, "seed": 1} | options)


def train(app, engine="sim", **options):
    return rc.run_sync(app, engine=engine, **options).final.digest()


@pytest.mark.sample(7)
@pytest.mark.parametrize(
    ("module", "word", "text", "part"),
    [
        (fedavg, "rule", "trimmed_mean(0.4)", learn.TrimmedMean(0.4)),
        (fedavg, "optimizer", "fedadagrad(lr=0.01)", learn.FedAdagrad(0.01)),
        (dpsgd, "rule", "median", learn.Median()),
        (ifca, "rule", "weighted_mean(loss)", learn.WeightedMean("loss")),
        (prsgd, "optimizer", "FedAvgM(0.5, beta=0.1)", learn.FedAvgM(0.5, 0.1)),
        (hfl, "transforms", "sign_flip([2], 3)", learn.SignFlip([2], 3)),
        (etree, "transforms", f"{__name__}:Shrink(0.3)", Shrink(0.3)),
        (fedbuff, "objective", f"{__name__}:Decay(2)", Decay(2)),
    ],
)
def test_text_object_and_saved_application_give_the_same_model(module, word, text, part, tmp_path):
    expected = train(build(module, **{word: part}), run_dir=tmp_path / "run")
    assert expected != train(build(module))
    assert train(build(module, **{word: text})) == expected
    assert train(rc.load(next(tmp_path.rglob("app.yaml")))) == expected


def test_a_saved_application_takes_overrides_and_is_saved_again(tmp_path):
    parts = {"rule": learn.Krum(1, 2), "transforms": [Shrink(), learn.ClipNorm(0.01)]}
    rc.save(build(objective=Decay(), **parts), first := tmp_path / "first.yaml")
    rc.save(rc.load(first), second := tmp_path / "second.yaml")
    assert first.read_text() == second.read_text()
    assert train(rc.load(second), overrides=["objective.weight=3"]) == train(build(objective=Decay(3), **parts))


def decay(round, first=0.4, token=None):
    return first / round


@pytest.mark.sample(6)
@pytest.mark.parametrize("module", [fedavg, hfl, dpsgd])
@pytest.mark.parametrize("lr", [decay, partial(decay, first=0.1, token=(2, 3))])
def test_a_saved_application_keeps_its_schedule(module, lr, tmp_path):
    expected = train(build(module, lr=lr), run_dir=tmp_path / "run")
    assert expected != train(build(module, lr=lr(1)))
    assert train(rc.load(next(tmp_path.rglob("app.yaml")))) == expected


def make_edited_optimizer():
    optimizer = learn.FedAdagrad()
    optimizer.beta2 = 0.5  # no argument sets it
    return optimizer


@pytest.mark.parametrize(
    "options",
    [
        {"rule": Pick(0, password="hunter2")},
        {"transforms": Reporting()},
        {"optimizer": make_edited_optimizer()},
        {"lr": partial(decay, token="hunter2")},
        {"lr": partial(decay, token=["hunter2"])},
        {"lr": partial(lambda round, first: first, first=0.1)},
        *(
            {"transforms": Shrink(note=note)}
            for note in (torch.ones(2), np.ones(2), b"x", "${lr}", [0] * 2_000, lambda: 0, Pick(0, "hunter2"))
        ),
    ],
)
def test_other_objects_stay_live(options, tmp_path):
    rc.save(build(**options), file := tmp_path / "app.yaml")
    assert "hunter2" not in file.read_text()
    with pytest.raises(rc.errors.ConfigError, match="live object"):
        rc.load(file)


def test_text_names_a_rule_of_the_user_or_none():
    assert train(build(rule=f"{__name__}:Pick(2)")) == train(build(rule=Pick(2)))
    assert train(build(rule="none", optimizer="none")) == train(build())


def test_a_colon_in_a_quoted_argument_is_kept():
    assert build(objective=f"{__name__}:Decay(label='site:north')").parameters["objective"]["label"] == "site:north"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rule": "medain"}, "Did you mean 'median'"),
        ({"rule": [learn.Median()]}, "found list"),
        ({"rule": "pathlib:Path"}, "not a class that implements rolecall.learn.Rule"),
        ({"rule": "median", "secure": "secagg"}, "Median"),
        ({"optimizer": "adamw"}, "clients' optimizer"),
        ({"optimizer": "rmsprop"}, "clients' optimizer"),
        ({"optimizer": "fedadam(rate=1)"}, "rate"),
    ],
)
def test_an_invalid_part_is_refused_by_the_builder(options, message):
    with pytest.raises(rc.errors.ConfigError, match=message):
        build(**options)


class Keyed(Shrink):
    _key: int = 0


def test_a_checkpoint_holds_no_private_field_and_equal_numbers_are_no_change(tmp_path, caplog):
    train(build(transforms=[Keyed(_key=918273645), learn.ClipNorm(1)]), checkpoints=tmp_path)
    assert b"918273645" not in (tmp_path / "last-checkpoint.safetensors").read_bytes()
    train(build(transforms=[Keyed(), learn.ClipNorm(1.0)], rounds=3), resume=tmp_path)
    assert "is now" not in caplog.text


def test_none_is_no_objective_and_no_transform():
    assert train(build(objective="none", transforms="none")) == train(build())


def test_a_saved_setting_that_the_class_no_longer_has_is_refused(tmp_path):
    rc.save(build(transforms=Shrink(0.1)), file := tmp_path / "app.yaml")
    file.write_text(file.read_text().replace("[factor,", "[former,"))
    with pytest.raises(rc.errors.RolecallError, match="Shrink has no field 'former'"):
        train(rc.load(file))


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("module", "word", "before", "after", "message"),
    [
        (fedavg, "rule", "median", None, "rule was Median and is now none"),
        (dpsgd, "rule", None, "median", "rule was none and is now Median"),
        (fedavg, "optimizer", "fedavgm", "fedavgm(0.5)", "is now FedAvgM(lr=0.5, beta=0.9)"),
        (hfl, "transforms", "sign_flip([1])", "sign_flip([2])", "transforms was SignFlip("),
        (fedbuff, "objective", Decay(), "proximal_term", "objective was Decay and is now ProximalTerm"),
        (fedavg, "download", "ef(topk(0.2))", None, "compression was on and is now off"),
        (fedavg, "lr", 0.1, decay, "schedule of lr was none and is now decay"),
        (dpsgd, "lr", partial(decay, first=0.1), 0.1, "was decay(first=0.1) and is now none"),
        (hfl, "lr", partial(decay, first=0.1), partial(decay, first=0.2, token="hunter2"), "is now decay(first=0.2, #"),
        (fedavg, "transforms", Shrink(), Shrink(1.0, "hunter2"), "is now Shrink(factor=0.5)"),
    ],
)
def test_a_resume_names_a_changed_part(module, word, before, after, message, tmp_path, caplog):
    train(build(module, **{word: before}), checkpoints=tmp_path)
    rc.save(build(module, rounds=3, **{word: before}), file := tmp_path / "app.yaml")
    train(rc.load(file), resume=tmp_path)
    assert "is now" not in caplog.text
    train(build(module, rounds=4, **{word: after}), resume=tmp_path)
    assert message in caplog.text and "hunter2" not in caplog.text


def test_a_transform_as_text_is_checked_against_the_other_keywords():
    with pytest.raises(rc.errors.ConfigError, match="needs each neighbour's model"):
        build(dpsgd, transforms="clip_norm(0.5)", sharing="topk(0.1)")


@pytest.mark.parametrize("module", [prsgd, etree, feddyn])
def test_no_transform_as_text_builds_the_same_application(module, tmp_path, caplog):
    rc.save(build(module, transforms="none"), tmp_path / "text.yaml")
    rc.save(build(module), tmp_path / "plain.yaml")
    assert (tmp_path / "text.yaml").read_text() == (tmp_path / "plain.yaml").read_text()
    assert "transforms" not in caplog.text


@pytest.mark.parametrize("default", [None, "clip_norm(0.01)"])
def test_a_variant_may_have_transforms_by_default(default):
    variant = dpsgd.app.architecture.variant("mine", defaults={"transforms": default})
    app = variant.build(MODEL, "digits", {"clients": 6, "rounds": 2, "batch_size": 128, "seed": 1})
    assert train(app) == train(build(dpsgd, transforms=default))
