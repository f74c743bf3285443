"""`rule`, `upload`, `epochs`, `secure` and `transforms` between peers, against serial loops."""

from __future__ import annotations

import numpy as np
import pytest

import rolecall as rc
from rolecall.architectures import adpsgd, cosgd, dpsgd, easgd, edgegossip, epidemic, gossip
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ClipNorm, Krum, LogisticRegression, Median, Scale, SignFlip, Transform, WeightedMean
from tests.architectures.references import serial
from tests.architectures.small import MODEL, SEED, nodes, shares, start

RING = [[(at - 1) % 4, (at + 1) % 4] for at in range(4)]
LIMIT = 0.05


class Halve(Transform):
    def on_result(self, change, context):
        return change * 0.5


ALL_STAGES = [SignFlip([2]), ClipNorm(LIMIT), Halve()]


def build(module, count=4, **options):
    return module.app(MODEL, shares(count), **{"rounds": 2, "batch_size": 4, "lr": 0.2, "seed": SEED} | options)


def run(app, role="worker", **options):
    states = rc.run_sync(app, engine="sim", **options).states
    found = (states[who] for who in sorted(states) if who.endswith(role))
    return np.array([getattr(each, "state", each).params.flat for each in found])


def train(before, round, signs=(1, -1, 1, 1)):
    pairs = zip(nodes(len(before), lr=0.2).values(), before, signs, strict=False)
    return np.array([x - sign * 0.2 * node.gradient(x, round) for node, x, sign in pairs])


def clip(change):
    return change * min(1, LIMIT / max(np.linalg.norm(change), 1e-300))


def mix(before, graph, combine):
    """Return each model after it has moved half way to the combination with its clipped neighbours."""
    seen = [[x, *(x + clip(before[j] - x) for j in others)] for x, others in zip(before, graph, strict=True)]
    return np.array([(rows[0] + combine(rows, axis=0)) / 2 for rows in seen])


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("module", "options", "combine"),
    [
        (dpsgd, {"topology": "ring"}, np.mean),
        (dpsgd, {"topology": "ring", "adapt_first": True, "rule": Median()}, np.median),
        (dpsgd, {"topology": "ring", "adapt_first": True, "upload": "half"}, np.mean),
        (cosgd, {"topology": "ring", "tau": 1, "rule": Median(), "upload": "half"}, np.median),
        (epidemic, {"fanout": 3, "rule": Median()}, np.median),
        (epidemic, {"fanout": 3, "mode": "timeout", "listen_s": 1.0, "devices": "edge"}, np.mean),
        (gossip, {"topology": "ring", "fanout": 2, "period_s": 1.0}, np.mean),
    ],
)
def test_transforms_and_rules_equal_a_serial_loop(module, options, combine):
    graph = RING if "topology" in options else [[j for j in range(4) if j != i] for i in range(4)]
    expected = np.tile(start(), (4, 1))
    for round in range(2):
        trained = train(expected, round)
        if module is dpsgd and "adapt_first" not in options:
            expected = mix(expected, graph, combine) + trained - expected
        else:
            expected = mix(trained, graph, combine)
    found = run(build(module, transforms=ALL_STAGES, **options))
    np.testing.assert_allclose(found, expected, atol=5e-4 if "upload" in options else 1e-12)


def test_the_center_of_easgd_transforms_what_it_receives():
    trained, center = train(np.tile(start(), (4, 1)), 0), start()
    expected = [center + 0.1 * sum(clip(x - center) for x in trained) / 2]
    expected += [x + 0.1 * clip(center - x) / 2 for x in trained]
    found = run(build(easgd, rounds=1, tau=1, alpha=0.1, transforms=ALL_STAGES))
    np.testing.assert_allclose(found, expected, atol=1e-12)


@pytest.mark.parametrize("upload", [None, "half"])
def test_adpsgd_trains_for_epochs_and_transforms_both_sides_of_an_exchange(upload):
    seeds = [serial.seed_for(SEED, f"node{number}/worker", "epochs", 0) for number in (1, 2)]
    trained = [node.fit(start(), 2, seed) for node, seed in zip(nodes(2, lr=0.2).values(), seeds, strict=True)]
    expected = mix(np.array([trained[0], 2 * start() - trained[1]]), [[1], [0]], np.mean)
    options = {"topology": "line", "bipartite": True, "rounds": 1, "epochs": 2, "upload": upload}
    # The passive node is faster, so it has added its step when the active one averages for the last time.
    app = build(adpsgd, 2, transforms=ALL_STAGES, devices=[0.1, 1], network="lan", **options)
    np.testing.assert_allclose(run(app, "aggregator"), expected, atol=5e-4 if upload else 1e-12)


def test_adpsgd_with_an_upload_keeps_the_mean_of_the_models_that_only_average():
    class Apart(adpsgd.ExchangeAggregator):
        @rc.service
        async def start(self, params: rc.Tensors) -> None:
            await super().start(params * 0 + int(self.id.home.removeprefix("node")))

    found = run(build(adpsgd, topology="ring", rounds=6, lr=0, upload="half", aggregator=Apart), "aggregator")
    assert found.mean() == pytest.approx(2.5) and np.ptp(found) < 1


def test_adpsgd_resumes_with_a_sparse_upload_and_sends_less(tmp_path):
    options = {"topology": "ring", "rounds": 4, "lr": 0.3, "clients": 4, "local_steps": 5, "seed": SEED}
    full = rc.run_sync(adpsgd.app(LogisticRegression, "digits", **options), engine="sim")
    app = adpsgd.app(LogisticRegression, "digits", upload="topk(0.1)", **options)
    sparse = rc.run_sync(app, engine="sim", checkpoints=tmp_path)
    resumed = rc.run_sync(app, engine="sim", resume=tmp_path, overrides=["rounds=8"])
    assert sparse.sent_bytes[-1] < full.sent_bytes[-1] / 2
    assert resumed.resumed_round == 4 and resumed.last("accuracy") > sparse.last("accuracy")


@pytest.mark.parametrize("module", [dpsgd, gossip])
def test_upload_is_another_name_for_sharing(module):
    app = build(module, topology="ring")
    shared = run(build(module, topology="ring", sharing="topk(0.3)"))
    np.testing.assert_array_equal(run(app, overrides=["upload=topk(0.3)"]), shared)


def test_secure_cooperative_sgd_with_transforms_equals_the_plain_run():
    options = {"topology": "ring", "tau": 2, "transforms": [Scale([1], 3.0), Halve()]}
    np.testing.assert_allclose(run(build(cosgd, secure="secagg", **options)), run(build(cosgd, **options)), atol=1e-6)


def test_a_node_with_too_few_models_for_its_rule_keeps_its_own(caplog):
    app = build(dpsgd, topology="ring", rounds=1, adapt_first=True, rule=Median())
    trained = train(np.tile(start(), (4, 1)), 0, [1] * 4)
    expected = [trained[0], np.median(trained[:3], axis=0), np.median(trained[1:], axis=0), trained[3]]
    np.testing.assert_allclose(run(app, overrides=["topology=line"]), expected, atol=1e-12)
    assert caplog.text.count("Median needs the models of 2 neighbours") == 2


@pytest.mark.parametrize(
    ("module", "options", "reason"),
    [
        (dpsgd, {"upload": "half", "sharing": "half"}, "another name"),
        (dpsgd, {"rule": Krum(), "topology": "ring"}, "needs 4 neighbours"),
        (dpsgd, {"rule": WeightedMean("equal"), "secure": "secagg"}, "only their sum"),
        (dpsgd, {"rule": WeightedMean("equal"), "sharing": "jwins"}, "only parts"),
        (dpsgd, {"rule": WeightedMean()}, "only their models"),
        (dpsgd, {"rule": Median(), "sharing": "jwins"}, "only parts"),
        (dpsgd, {"rule": Median(), "secure": "secagg"}, "only their sum"),
        (dpsgd, {"transforms": [ClipNorm()], "secure": "secagg"}, "only their sum"),
        (gossip, {"transforms": [ClipNorm()], "sharing": "topk(0.1)"}, "only parts"),
        (adpsgd, {"upload": "choco"}, "lockstep"),
        (cosgd, {"weights": np.eye(4), "rule": Median()}, "overrides rule"),
        (epidemic, {"mode": "timeout", "rule": Median()}, "no effect in the mode"),
        (edgegossip, {"epochs": 2}, "time budget"),
    ],
)
def test_combinations_without_a_meaning_are_refused(module, options, reason):
    with pytest.raises(ConfigError, match=reason):
        build(module, **options)


def test_a_rule_that_needs_more_than_the_fanout_is_refused_unless_the_senders_vary():
    with pytest.raises(ConfigError, match="Krum needs 4 neighbours, and each node has 2"):
        run(build(epidemic, 6, rule=Krum()), overrides=["fanout=2"])
    assert np.isfinite(run(build(epidemic, 6, rule=Krum(), fanout=3, mode="local"))).all()


class OwnSteps(dpsgd.DPSGDNode):
    async def run_local_steps(self, params, round):
        return params * 0.9


class OwnMean(dpsgd.DPSGDNode):
    async def combine_models(self, mine, received):
        return dpsgd.mixed(mine, received)


class OwnMeanLater(dpsgd.DPSGDNode):
    async def combine_models(self, mine, received):
        return dpsgd.mixed(mine, received) if mine.round else await super().combine_models(mine, received)


@pytest.mark.parametrize("options", [{"transforms": [Halve()]}, {"rule": Median()}])
def test_an_override_cannot_drop_a_transform_or_a_rule_in_a_later_round(options):
    with pytest.raises(ApplicationFailed, match="bypasses"):
        run(build(dpsgd, topology="ring", trainer=OwnMeanLater, **options))


class OwnRuleName(dpsgd.DPSGDNode):
    async def setup(self):
        self.mixing_rule = "metropolis"


class OwnMethodName(adpsgd.ExchangeAggregator):
    async def setup(self):
        self.sharing_method = "whole"
        await super().setup()


@pytest.mark.parametrize(
    ("module", "own"), [(dpsgd, {"trainer": OwnRuleName}), (adpsgd, {"aggregator": OwnMethodName})]
)
def test_attributes_of_a_subclass_are_not_taken_for_elements(module, own):
    found, expected = (rc.run_sync(build(module, topology="ring", **given), engine="sim") for given in (own, {}))
    assert found.final == expected.final


@pytest.mark.parametrize(
    ("trainer", "options"),
    [(OwnSteps, {"transforms": [SignFlip([1])]}), (OwnMean, {"transforms": [Halve()]}), (OwnMean, {"rule": Median()})],
)
def test_an_override_cannot_drop_a_transform_or_a_rule(trainer, options):
    with pytest.raises((ApplicationFailed, ConfigError), match="bypasses"):
        run(build(dpsgd, topology="ring", trainer=trainer, **options))


@pytest.mark.sample(5)
@pytest.mark.parametrize("module", [dpsgd, gossip, easgd])
@pytest.mark.parametrize(("given", "other"), [("sharing", "upload"), ("upload", "sharing")])
def test_a_codec_is_switched_off_only_by_the_name_that_gave_it(module, given, other):
    app = build(module, rounds=4, **{given: "half"})
    with pytest.raises(ConfigError, match=other):
        rc.expand(app, [f"{other}=null"])
    plain, on = (rc.run_sync(each, engine="sim").digest for each in (build(module, rounds=4), app))
    assert rc.run_sync(app, engine="sim", overrides=[f"{given}=null"]).digest == plain != on
