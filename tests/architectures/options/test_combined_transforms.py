"""Transforms inside other transforms, beside codecs among peers, and with updates of other shapes."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, allreduce, cosgd, dpsgd, easgd, epidemic, fedavg, gossip
from rolecall.core.errors import ApplicationFailed, ConfigError
from rolecall.learn import MLP, ClipNorm, Scale, SignFlip, Transform


def run(builder, rounds=1, clients=4, **options):
    return rc.run_sync(builder.app(MLP, "digits", clients=clients, rounds=rounds, seed=1, **options), engine="sim")


class Times(Transform):
    factor: float

    def on_server(self, change, context):
        return change * self.factor


@pytest.mark.sample(5)
@pytest.mark.parametrize("builder", [dpsgd, gossip, adpsgd, epidemic, cosgd, easgd])
def test_peers_that_ignore_each_other_get_no_rounding_errors(builder):
    options = {"lr": 0.0, "transforms": [Times(0.0)]} | ({"tau": 1} if builder in (cosgd, easgd) else {})
    ignoring, exact = (run(builder, 3, upload=each, **options) for each in ("quantize(4)", None))
    assert ignoring.final.allclose(exact.final, atol=1e-6)


@pytest.mark.parametrize("options", [{}, {"rule": "median"}])
def test_a_transform_that_changes_nothing_keeps_the_mixing_of_rounded_models(options):
    same, plain = (run(dpsgd, upload="quantize(4)", transforms=each, **options) for each in ([Times(1.0)], []))
    assert same.final.allclose(plain.final, atol=1e-6)


class From(Transform):
    start: int
    inner: Transform | list[Transform]

    def on_client(self, change, context):
        for each in self.inner if isinstance(self.inner, list) else [self.inner]:
            change = each.on_client(change, context) if context.round >= self.start else change
        return change


class ByRound(Transform):
    def __init__(self, attack):
        self.plan, self.owner = {1: attack}, self

    def on_client(self, change, context):
        return self.plan[context.round].on_client(change, context)


@pytest.mark.sample(6)
@pytest.mark.parametrize("names", [["site0", "site1", "site2"], ["alice", "bob", "carol"]])
@pytest.mark.parametrize("wrap", [lambda each: From(1, each), lambda each: From(1, [From(1, each)]), ByRound])
def test_an_attack_inside_a_transform_has_the_same_clients(wrap, names):
    attack = Scale([1])
    wrapped, plain = (run(fedavg, clients=names, transforms=[each]).final for each in (wrap(attack), attack))
    assert wrapped == plain and attack.clients == [1]
    with pytest.raises(ConfigError, match="there is no client 'typo'"):
        run(fedavg, clients=names, transforms=[wrap(Scale(["typo"]))])


def test_attackers_may_be_an_array():
    drawn, listed = (run(fedavg, transforms=[SignFlip(each)]).final for each in (np.array([1, 3]), [1, 3]))
    assert drawn == listed
    with pytest.raises(ConfigError, match="Give a list"):
        SignFlip(np.array([]))


@pytest.mark.parametrize(
    ("builder", "first", "stage"),
    [(fedavg, "server", "client"), (fedavg, "server", "result"), (allreduce, "client", "server")],
)
def test_a_stage_that_is_changed_after_building_is_refused(builder, first, stage):
    clip = ClipNorm(0.01, on=first)
    app = builder.app(MLP, "digits", clients=2, rounds=1, transforms=[clip, ClipNorm(on=first)])
    clip.on = stage
    with pytest.raises(
        (ConfigError, ApplicationFailed), match=f"`on_{stage}` of ClipNorm.*Build the application again"
    ):
        rc.run_sync(app, engine="sim")


def test_a_peer_has_all_stages_so_they_may_change_after_building():
    clip = ClipNorm(0.01)
    app = dpsgd.app(MLP, "digits", clients=4, rounds=2, seed=1, transforms=[clip])
    clip.on = "result"
    assert rc.run_sync(app, engine="sim").final == run(dpsgd, 2, transforms=[ClipNorm(0.01, on="result")]).final
