"""`fraction`, `rule`, `optimizer` and `transforms` on the parameter servers equal serial replays of their arrivals."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from itertools import groupby

import anyio
import numpy as np
import pytest

import rolecall as rc
from rolecall import architectures
from rolecall.architectures import fedasync, hermes
from rolecall.architectures.base import ParameterServer, PushWorker, parameter_server_app
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset, ClipNorm, FedAvgM, Krum, Median, SignFlip, Transform, WeightedMean
from tests.architectures.references import serial
from tests.architectures.servers import test_hermes
from tests.architectures.servers.test_asynchronous import DATA, OPTIONS, SAMPLES, arrivals, logged, tiers_of, trainer
from tests.architectures.servers.test_parameter_servers import FLOAT32, normalized
from tests.architectures.small import MODEL, SEED, start

NAMES = ["ps", "asp", "ssp", "ebsp", "pdp", "apdp", "fedasync", "fedbuff", "fedat", "hermes"]
OWN = {
    "pdp": {"samples": 1},
    "apdp": {"samples": 1},
    "fedbuff": {"buffer_size": 3},
    "fedat": {"tiers": 2, "upload": None, "download": None},
}
LIMIT = 0.3


def build(name, model=MODEL, data=DATA, **options):
    given = OPTIONS | {"rounds": 4, "test": data[2], "test_every": 4} | OWN.get(name, {}) | options
    return getattr(architectures, name).app(model, data, **given)


def run(name, *args, **options):
    return rc.run_sync(build(name, *args, **options), engine="sim")


def assert_close(history, expected):
    np.testing.assert_allclose(history.final.flat, expected, rtol=1e-9, atol=1e-11)


class Counting(Transform):
    """Every stage depends on its earlier calls, so one call too many or too few changes the model."""

    def on_client(self, change, context):
        before, context.state["before"] = context.state.get("before", 0.0), change
        return change + before * 0.5

    def on_server(self, change, context):
        context.state["calls"] = calls = context.state.get("calls", 0) + 1
        return change * (min(1.0, LIMIT / change.norm()) / (1 + calls / 10))

    def on_result(self, change, context):
        context.state["steps"] = steps = context.state.get("steps", 0) + 1
        return change * (1 - 1 / (steps + 2))


class Serial:
    """`Counting` and server momentum, on vectors."""

    def __init__(self, beta=0.0):
        self.before, self.calls, self.steps, self.beta, self.velocity = defaultdict(float), 0, 0, beta, 0.0

    def send(self, client, change):
        sent, self.before[client] = change + 0.5 * self.before[client], change
        self.calls += 1
        return sent * min(1.0, LIMIT / np.linalg.norm(sent)) / (1 + self.calls / 10)

    def step(self, change):
        self.steps += 1
        self.velocity = self.beta * self.velocity + change * (1 - 1 / (self.steps + 2))
        return self.velocity


def node(client):
    data = DATA[list(SAMPLES).index(client)]
    return serial.Node(data.x, data.y, serial.seed_for(SEED, client, "batches", 0), 4, 0.2)


def gradient(client, params, clock):
    return node(client).gradient(params, clock)


def replay_gradients(history, combine, scale):
    versions, stages = [start()], Serial()
    for _, step in groupby(logged(history, "pushed"), lambda push: push["version"]):
        sent = [
            stages.send(one["pushed"], gradient(one["pushed"], versions[-1 - one["staleness"]], one["clock"]))
            for one in step
        ]
        versions.append(versions[-1] - 0.2 * scale(len(sent)) * stages.step(combine(sent, axis=0)))
    return versions[-1]


# ------------------------------------------------------------------------------------------------------ gradients


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("asp", {"fraction": 0.4, "shards": 2}),
        ("asp", {"upload": "lossless", "download": "lossless"}),
        ("ssp", {"staleness": 1, "fraction": 0.6}),
        ("ebsp", {"shards": 2}),
    ],
)
def test_transforms_of_gradients(name, options):
    history = run(name, transforms=[Counting()], **options)
    assert_close(history, replay_gradients(history, np.mean, lambda count: 1 if name == "asp" else count / 5))


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("ps", {"fraction": 0.6, "shards": 2, "upload": "lossless"}),
        ("ps", {}),
        ("pdp", {"fraction": 0.6}),
        ("pdp", {"shards": 2}),
    ],
)
def test_a_barrier_applies_the_rule_to_the_selected_workers(name, options):
    history = run(name, rule=Median(), transforms=[Counting()], **options)
    assert_close(history, replay_gradients(history, np.median, lambda count: 1))
    pushes = logged(history, "pushed")
    assert Counter(push["round"] for push in pushes) == dict.fromkeys(range(1, 5), 3 if "fraction" in options else 5)
    assert len({push["pushed"] for push in pushes}) > 3 and not any(push["staleness"] for push in pushes)


@pytest.mark.sample(2)
@pytest.mark.parametrize("rule", [None, Median()])
def test_apdp_transforms_and_combines_sums_that_include_stale_batches(rule):
    history = run("apdp", samples=24, rule=rule, transforms=[Counting()])
    sums = {(one.role, one.values["round"]): one.values for one in history.metrics if "first_batch" in one.values}
    versions, stages = [start()], Serial()
    for round, step in groupby(logged(history, "pushed"), lambda push: push["round"]):
        sent, samples = [], []
        for client in (push["pushed"] for push in step):
            first, count, stale = (sums[client, round][key] for key in ("first_batch", "batches", "stale_batches"))
            gradients = [gradient(client, versions[-2 if at < stale else -1], first + at) for at in range(count)]
            sizes = [len(node(client).batch(first + at)) for at in range(count)]
            sent.append(stages.send(client, np.average(gradients, axis=0, weights=sizes)))
            samples.append(sum(sizes))
        combined = np.average(sent, axis=0, weights=samples) if rule is None else np.median(sent, axis=0)
        versions.append(versions[-1] - 0.2 * stages.step(combined))
    assert len(versions) == 5 and any(each["stale_batches"] for each in sums.values())
    assert_close(history, versions[-1])


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", [{"rule": WeightedMean("equal")}, {"transforms": [ClipNorm(1e9)]}])
def test_shards_keep_statistics_and_momentum_when_gradients_go_to_the_coordinator(options):
    given = {"model": normalized(optimizer="adam"), "data": FLOAT32, "devices": None, "lr": 0.01, "rounds": 2}
    assert run("ps", shards=2, **given, **options).final.allclose(run("ps", **given).final, atol=1e-6)


def test_a_client_transforms_the_whole_gradient_before_it_is_divided_and_encoded():
    options = {"transforms": [ClipNorm(0.1, on="client")], "upload": "lossless", "rounds": 1}
    sent = [gradient(client, start(), 0) for client in SAMPLES]
    clipped = [each * min(1, 0.1 / np.linalg.norm(each)) for each in sent]
    assert_close(run("ps", shards=2, **options), start() - 0.2 * np.mean(clipped, axis=0))


@pytest.mark.simulation
async def test_a_round_that_starts_again_without_a_shard_forgets_the_state_of_its_transforms():
    class OnServer(Counting):
        def list_stages(self):
            return ["on_server", "on_result"]

    app = rc.with_policy(build("ps", shards=2, transforms=[OnServer()]), "resign", "shard*/shard")
    async with rc.simulation(app) as sim:
        whole = await sim.finished()
    third = [metric.time_s for metric in whole.metrics if "pushed" in metric.values and metric.values["round"] == 3]
    async with rc.simulation(app) as sim:
        await anyio.sleep((third[1] + third[-1]) / 2)
        sim.world.crash("shard2")
        history = await sim.finished()
    assert len(arrivals(history)) > len(arrivals(whole))
    assert_close(history, whole.final.flat)


# --------------------------------------------------------------------------------------------- models and changes

ALL = {"transforms": [Counting()], "optimizer": FedAvgM(1.0, 0.5)}


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", [{"fraction": 0.4}, {"upload": "lossless"}])
def test_fedasync(options):
    history, versions, stages = run("fedasync", **ALL, **options), [start()], Serial(0.5)
    for client, clock, pulled in arrivals(history):
        base = versions[pulled]
        model = base + stages.send(client, trainer(0.005)(client, clock, base) - base)
        versions.append(versions[-1] + stages.step(0.6 * (model - versions[-1]) / math.sqrt(len(versions) - pulled)))
    assert_close(history, versions[-1])


@pytest.mark.parametrize(("rule", "combine"), [(None, np.mean), (Median(), np.median)])
def test_fedbuff(rule, combine, caplog):
    history, versions, stages, buffer = run("fedbuff", rule=rule, server_lr=0.7, **ALL), [start()], Serial(0.5), []
    for number, (client, clock, pulled) in enumerate(arrivals(history), 1):
        change = stages.send(client, trainer()(client, clock, versions[pulled]) - versions[pulled])
        buffer.append(change / math.sqrt(len(versions) - pulled))
        if len(buffer) == 3 or (number == 20 and rule is None):
            versions.append(versions[-1] + stages.step(0.7 * combine(buffer, axis=0) * len(buffer) / 3))
            buffer = []
    assert_close(history, versions[-1])
    assert ("the last 2 updates are too few" in caplog.text) == (rule is not None)


@pytest.mark.sample(2)
@pytest.mark.parametrize("options", [{"tiers": 1, "rule": Median(), "upload": "lossless"}, {}])
def test_fedat_forgets_its_timed_jobs(options):
    history, versions, stages = run("fedat", **ALL, **options), [start()], Serial(0.5)
    tiers = tiers_of(history)
    models, counts, received = [start()] * len(tiers), [0] * len(tiers), [{} for _ in tiers]
    for client, clock, pulled in arrivals(history)[5:]:
        m, base = next(m for m, members in enumerate(tiers) if client in members), versions[pulled]
        received[m][client] = base + stages.send(client, trainer(0.4)(client, clock, base) - base)
        if len(received[m]) == len(tiers[m]):
            sent, weights = list(received[m].values()), [SAMPLES[member] for member in received[m]]
            models[m] = np.median(sent, axis=0) if options else np.average(sent, axis=0, weights=weights)
            counts[m], received[m] = counts[m] + 1, {}
            versions.append(versions[-1] + stages.step(np.average(models, axis=0, weights=counts[::-1]) - versions[-1]))
    assert len(versions) > 3
    assert_close(history, versions[-1])


@pytest.mark.sample(2)
@pytest.mark.parametrize("upload", [None, "lossless"])
def test_hermes_transforms_all_that_a_worker_has_learned_since_its_pull(upload):
    pushed = defaultdict(list)

    class Recording(hermes.HermesWorker):
        async def compute_push(self, params, job):
            push = await super().compute_push(params, job)
            pushed[self.id].append(push.values)
            return push

    app = test_hermes.build(rounds=6, trainer=Recording, fraction=0.5, upload=upload, **ALL)
    history, versions, stages = rc.run_sync(app, engine="sim"), [start()], Serial(0.5)
    weights = iter(test_hermes.logged(history, "push_weight"))
    for client, clock, pulled in arrivals(history):
        if values := pushed[client][clock]:
            model = versions[pulled] + stages.send(client, values.flat - versions[pulled])
            versions.append(versions[-1] + stages.step(next(weights) * (model - versions[-1])))
    assert 2 < len(versions) < 20
    assert_close(history, versions[-1])


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["fedasync", "fedbuff"])
def test_a_fraction_is_a_concurrency(name):
    assert run(name, fraction=0.4, rounds=2).digest == run(name, concurrency=2, rounds=2).digest


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("fedbuff", {"concurrency": 1, "rule": Median(), **ALL}),
        ("fedasync", {"fraction": 0.2, **ALL}),
        ("fedat", {"tiers": 1, "rule": Median(), **ALL}),
        ("ps", {"shards": 2, "fraction": 0.6, "rule": Median(), "transforms": [Counting()]}),
    ],
)
def test_a_resumed_run_keeps_the_state_of_transforms_rule_and_optimizer(name, options, tmp_path):
    whole = run(name, **options)
    broken = build(name, **options, lr=lambda round: 0.2 if round < 4 else math.nan)
    with pytest.raises(ApplicationFailed):
        rc.run_sync(broken, engine="sim", checkpoints=tmp_path, checkpoint_every=2)
    again = rc.run_sync(build(name, **options), engine="sim", checkpoints=tmp_path, resume="last")
    assert (again.resumed_round, again.final) == (2, whole.final)


# --------------------------------------------------------------------------------------------------------- refusals


@pytest.mark.parametrize("name", NAMES)
def test_every_refusal_has_a_reason_of_its_own(name):
    reasons = getattr(architectures, name).app.architecture.refusals.values()
    assert not [reason for reason in reasons if reason.startswith("no role of")]


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("fedasync", {"epochs": 2, "local_steps": 3}, "local_steps= overrides epochs="),
        ("fedat", {"epochs": 2, "local_steps": 3}, "local_steps= overrides epochs="),
        ("fedbuff", {"fraction": 0.5, "concurrency": 2}, "concurrency= overrides fraction="),
        ("ps", {"epochs": 2}, "push gradients"),
        ("ssp", {"rule": Median()}, "each push on its own"),
        ("apdp", {"fraction": 0.5}, "never stop training"),
    ],
)
def test_options_without_a_meaning_are_refused(name, options, message):
    with pytest.raises(ConfigError, match=message):
        build(name, **options)


@pytest.mark.parametrize(
    ("name", "too_few", "count", "enough"),
    [
        ("ps", {"fraction": 0.8}, 4, {"fraction": 0.9}),
        ("pdp", {"fraction": 0.2}, 1, {}),
        ("apdp", {"data": DATA[:4]}, 4, {}),
        ("fedbuff", {"buffer_size": 4}, 4, {"buffer_size": 5, "data": DATA[:3], "devices": None}),
        ("fedbuff", {"buffer_size": 9, "distinct": True, "data": DATA[:3]}, 3, {"buffer_size": 9, "distinct": True}),
        ("fedat", {"tiers": 2}, 2, {"tiers": 1}),
        ("fedat", {"tiers": 9}, 1, {"tiers": 2, "data": [*DATA, *DATA]}),
        ("fedat", {"tiers": 1, "fraction": 0.6}, 3, {"tiers": "${tiers}"}),
    ],
)
def test_a_rule_that_needs_more_updates_than_a_step_has_is_refused(name, too_few, count, enough):
    with pytest.raises(ConfigError, match=f"Krum needs 5 updates, and {name} combines {count}"):
        build(name, rule=Krum(), **too_few)
    assert "builder_rule" in build(name, rule=Krum(), **enough).roles["server"]["coordinator"].elements


def test_a_step_that_is_made_too_small_for_the_rule_after_the_build_ends_the_run():
    app = rc.replace(build("fedbuff", rule=Krum(), buffer_size=5), "server/coordinator", buffer_size=3)
    with pytest.raises(ApplicationFailed, match="Krum needs 5 updates, and server/coordinator combines 3"):
        rc.run_sync(app, engine="sim")


def test_a_rule_continues_without_a_failed_worker_that_it_tolerates(caplog):
    data = [*DATA[:4], ArrayDataset(DATA[4].x * np.nan, DATA[4].y, serial.CLASSES)]
    sent = [gradient(client, start(), 0) for client in list(SAMPLES)[:4]]
    assert_close(run("ps", data=data, rule=Median(), rounds=1), start() - 0.2 * np.median(sent, axis=0))
    assert "Median got 4 of 5 updates" in caplog.text


# ---------------------------------------------------------------------------------------------------- users' servers


class Replacing(ParameterServer):
    async def on_update(self, worker, update, staleness):
        self.set_model(update.values)


def own_app(server=Replacing, common=(), **options):
    given = {"rounds": 1, "seed": SEED, "test": DATA[2], **dict(common)}
    return parameter_server_app("own", server, MODEL, DATA[1:2], given, pushes="model", batch_size=4, **options)


def test_a_server_of_the_user_declares_what_it_receives():
    class Declared(Replacing):
        receives = "model"

    common = {"transforms": [SignFlip([1]), ClipNorm(0.01)]}
    with pytest.raises(ApplicationFailed, match="does not declare what its workers push"):
        rc.run_sync(own_app(common=common), engine="sim")
    change = rc.run_sync(own_app(), engine="sim").final.flat - start()
    expected = start() - 0.01 * change / np.linalg.norm(change)
    assert_close(rc.run_sync(own_app(Declared, common), engine="sim"), expected)


def test_local_steps_override_the_epochs_of_a_worker_that_no_packaged_builder_has_made(caplog):
    expected = rc.run_sync(own_app(worker_options={"local_steps": 3}), engine="sim").final
    assert "epochs" not in caplog.text
    assert PushWorker(epochs=2, local_steps=3).local_steps == 3
    assert "epochs=2 has no effect, since local_steps=3 overrides it" in caplog.text
    assert rc.run_sync(own_app(worker_options={"epochs": 2, "local_steps": 3}), engine="sim").final == expected


def test_an_override_cannot_skip_the_transforms_of_the_result():
    class Skipping(fedasync.FedAsyncServer):
        on_update = Replacing.on_update

    with pytest.raises(ApplicationFailed, match="bypasses `on_result`"):
        run("fedasync", coordinator=Skipping, transforms=[ClipNorm(on="result")])


def test_the_options_of_a_users_roles_may_have_the_names_of_keywords():
    class Server(Replacing):
        def __init__(self, rule, fraction, epochs, seed, shards=1, **others):
            super().__init__(**others)

    class Worker(PushWorker):
        def __init__(self, batch_size, lr, optimizer):
            super().__init__("model", batch_size=batch_size, lr=lr)

    given = {"rule": "mean", "fraction": 0.5, "epochs": 3, "seed": 5}
    app = own_app(Server, server_options=given, worker=Worker, worker_options={"optimizer": "sgd"})
    assert given.items() <= app.parameters.items()
    assert set(app.roles["client[1-1]"]["trainer"].options) == {"batch_size", "lr", "optimizer"}
    assert set(app.roles["server"]["coordinator"].options) == {"rounds", "quorum", "deadline_s", *given}
    assert rc.run_sync(app, engine="sim").final == rc.run_sync(own_app(), engine="sim").final


@pytest.mark.sample(4)
@pytest.mark.parametrize("name", ["fedasync", "fedat", "hermes", "own"])
def test_the_rounding_of_downloads_stays_out_of_the_servers_model(name):
    def final(lr, upload):
        codecs = {"download": "quantize(4)", "upload": upload}
        if name == "own":
            return rc.run_sync(own_app(common=codecs | {"lr": lr}), engine="sim").final.flat
        return run(name, lr=lr, devices=None, **codecs, **({"gate": False} if name == "hermes" else {})).final.flat

    np.testing.assert_allclose(final(0, None), start(), atol=1e-12)
    np.testing.assert_allclose(final(0.2, None), final(0.2, "lossless"), atol=1e-12)


@pytest.mark.parametrize("rule", [None, WeightedMean("equal")])
@pytest.mark.parametrize(("buffer_size", "weights"), [(2, [0.25, 0.25, 0.5]), (12, [1 / 3] * 3)])
def test_a_short_last_buffer_moves_trained_statistics_as_little_as_the_weights(buffer_size, weights, rule):
    model, data = normalized(), FLOAT32[1:4]
    speeds = [len(each) * factor for each, factor in zip(data, (1, 0.9, 0.8), strict=True)]  # each pushes once
    options = {"rounds": 1, "batch_size": 99, "test": data[0], "devices": speeds, "rule": rule}
    final, first = run("fedbuff", model, data, buffer_size=buffer_size, **options).final, model.parameters()
    means = [0.1 * (each.x @ first["0.weight"].T + first["0.bias"]).mean(0) for each in data]
    np.testing.assert_allclose(final["1.running_mean"], np.average(means, axis=0, weights=weights), atol=1e-6)
