"""In each family, every pair of features equals a serial reference, or is refused when the application is built."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from itertools import combinations

import numpy as np
import pytest
import torch
from torch import nn

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset, FedAvgM, Median, Objective, TorchModel, Transform
from rolecall.learn.privacy import CentralDP, LocalDP, SecureSum
from rolecall.learn.privacy.keystream import KeyStream
from tests.architectures.killed import copying_checkpoints

from .references import serial_combined as serial
from .references.serial import CLASSES, INPUTS

SEED, NOISE_SEED, BUFFER_SIZE = 11, 3, 4
SIZES = (7, 3, 10, 6, 5, 9)


class Anchored(Objective):
    """Uses the round, the received model, the client's state, and both ways to change a step."""

    def penalty(self, net, inputs, outputs, context):
        return serial.penalty(outputs, context.received(inputs), context.round)

    def adjust_gradients(self, parameters, context):
        for name, remembered in context.state.get("remembered", {}).items():
            parameters[name].grad += 0.5 * (parameters[name] - remembered)

    def on_end(self, net, context):
        context.keep_model("remembered", net)


class Bend(Transform):
    """Uses the round, the client and its own state, in one stage."""

    stage: str
    keeps_state: bool = True

    def on_client(self, change, context):
        previous = context.state.get(str(context.client), change * 0.0)
        if self.keeps_state:
            context.state[str(context.client)] = change
        return change.like(serial.bend(change.flat, previous.flat, context.round, context.client))

    on_server = on_result = on_client

    def list_stages(self):
        return [self.stage]


PRIVACY = {"noise_multiplier": serial.NOISE, "clip": serial.CLIP, "noise_seed": NOISE_SEED}
KEYWORDS = {
    "central": ("privacy", CentralDP(**PRIVACY)),
    "local": ("privacy", LocalDP(**PRIVACY)),
    "secure": ("secure", SecureSum(step=2**-30)),
    "upload": ("upload", f"ef(topk({serial.KEPT}))"),
    "choco": ("sharing", f"choco({serial.KEPT}, gamma={serial.GAMMA})"),
    "download": ("download", f"polyline({serial.DECIMALS})"),
    "rule": ("rule", Median()),
    "optimizer": ("optimizer", FedAvgM(serial.SERVER_LR, serial.MOMENTUM)),
    "objective": ("objective", Anchored()),
}
STAGES = ("on_client", "on_server", "on_result")
FEATURES = (*KEYWORDS, *STAGES, "personal", "resume")
SENDING_MODELS = ("dpsgd", "prsgd")
"""The builders whose `upload` has to encode whole models, like a `download`."""

BUILDERS = {
    "fedavg": ("client{}/trainer", {}),
    "fedsgd": ("client{}/trainer", {}),
    "hfl": ("device{}/trainer", {"steps": serial.LOCAL_STEPS}),
    "etree": ("node{}/leaf", {"steps": (serial.LOCAL_STEPS,)}),
    "fedbuff": ("client{}/trainer", {"buffer_size": BUFFER_SIZE, "devices": [1.0, 0.13, 0.71, 0.37, 0.53, 0.29]}),
    "ps": ("client{}/trainer", {}),
    "dpsgd": ("node{}/worker", {"topology": "ring", "local_steps": serial.LOCAL_STEPS}),
    "allreduce": ("node{}/worker", {}),
    "prsgd": ("node{}/worker", {"local_steps": serial.LOCAL_STEPS}),
}
"""The roles that hold data, and the builder's own options."""

PROTECTION = ("central", "local", "secure")
REFUSED = {
    "fedavg": ("central+rule", "secure+rule", "secure+upload", "secure+download", "secure+on_server"),
    "fedsgd": (*PROTECTION, "optimizer", "personal"),
    "hfl": (*PROTECTION, "personal"),
    "etree": PROTECTION,
    "fedbuff": PROTECTION,
    "ps": (*PROTECTION, "optimizer", "personal"),
    "dpsgd": (
        *("central", "local", "download", "optimizer", "choco+upload", "choco+rule", "choco+on_server"),
        *("secure+upload", "secure+choco", "secure+rule", "secure+on_server"),
    ),
    "allreduce": (*PROTECTION, "upload", "download", "rule", "on_server", "personal"),
    "prsgd": (*PROTECTION, "download", "rule", "on_server"),
}
"""All that is refused: features, whatever they are combined with, and pairs."""


def is_possible(name, features):
    """`central` and `local` are values of one keyword, and only peers have sharing methods."""
    return not {"central", "local"} <= {*features} and ("choco" not in features or name == "dpsgd")


def list_cases(name):
    return [each for size in (0, 1, 2) for each in combinations(FEATURES, size) if is_possible(name, each)]


def is_refused(name, features):
    return any({*refused.split("+")} <= {*features} for refused in REFUSED[name])


def add_all_that_combine(name, first):
    features = [first]
    for feature in FEATURES:
        more = [*features, feature]
        if feature != first and is_possible(name, more) and not is_refused(name, more):
            features = more
    return tuple(sorted(features, key=FEATURES.index))


PAIRS = [(name, features) for name in BUILDERS for features in list_cases(name) if not is_refused(name, features)]
LARGEST = sorted({(name, add_all_that_combine(name, *features)) for name, features in PAIRS if len(features) == 1})


def name_case(value):
    return value if isinstance(value, str) else "+".join(value) or "plain"


def make_net():
    net = nn.Sequential(nn.Linear(INPUTS, serial.HIDDEN), nn.Tanh(), nn.Linear(serial.HIDDEN, CLASSES)).double()
    nn.utils.vector_to_parameters(torch.tensor(START), net.parameters())
    return net


def draw_samples(index):
    draws = np.random.default_rng(index)
    return draws.normal(size=(SIZES[index], INPUTS)) + index % CLASSES, draws.integers(0, CLASSES, SIZES[index])


START = np.random.default_rng(SEED).normal(size=serial.BODY + CLASSES * (serial.HIDDEN + 1)) / 2
SAMPLES = [draw_samples(index) for index in range(len(SIZES))]
DATA = [ArrayDataset(x, y, CLASSES, held_out=ArrayDataset(x, y, CLASSES)) for x, y in SAMPLES]


def build(name, features):
    options = dict(KEYWORDS[feature] for feature in features if feature in KEYWORDS)
    if "upload" in options and name in SENDING_MODELS:
        options["upload"] = KEYWORDS["download"][1]
    options["transforms"] = [
        Bend(stage, serial.may_keep_state(stage, features)) for stage in STAGES if stage in features
    ]
    options |= {"rounds": serial.ROUNDS, "batch_size": serial.BATCH_SIZE, "lr": serial.LR, **BUILDERS[name][1]}
    options["test_every"] = 1 if "resume" in features else serial.ROUNDS
    model = TorchModel(make_net, **({"local": "2.*"} if "personal" in features else {}))
    return import_module(f"rolecall.architectures.{name}").app(model, DATA, seed=SEED, **options)


def run_killed_and_resumed(name, features, directory):
    """Resume from what a run has on the disk after round 2."""
    saving = {"engine": "sim", "checkpoint_every": 2}
    with copying_checkpoints(2, directory / "left"):
        rc.run_sync(build(name, features), checkpoints=directory / "run", **saving)
    history = rc.run_sync(build(name, features), checkpoints=directory / "left", resume="last", **saving)
    assert history.resumed_round == 2
    return history


def list_jobs(history, roles):
    """Return the jobs of an asynchronous run in their order, which the reference cannot predict.

    The update of a job that ends during the last test does not arrive.
    """
    jobs, last_job, following, pushes = [], {}, dict.fromkeys(roles, (1, 0)), 0
    for metric in history.metrics:
        values = metric.values
        if "trained" in values:
            number, version = following[metric.role]
            last_job[metric.role] = [roles.index(metric.role), number, values["round"], version, False]
            jobs.append(last_job[metric.role])
        if client := values.get("pushed"):
            pushes += 1
            last_job[client][3:] = values["version"] - values["staleness"], True
            following[client] = values["clock"] + 2, pushes // BUFFER_SIZE
    assert pushes == serial.ROUNDS * len(roles)
    assert any(metric.values.get("staleness") for metric in history.metrics)
    return tuple(map(tuple, jobs))


def draw_noise(role, round, size):
    return KeyStream.from_seed(NOISE_SEED, "noise", role, round).normal(size)


def list_roles(name):
    return [BUILDERS[name][0].format(number) for number in range(1, len(SIZES) + 1)]


@cache
def compute_reference(name, features, jobs):
    """Return a row for each client: the model that it shares with the others, and its personal layers."""
    clients = [serial.Client(features, *own, START, SEED) for own in zip(list_roles(name), SAMPLES, strict=True)]
    start, count = serial.shared(features, START), len(clients)
    loops = {
        "fedavg": lambda: serial.fedavg(features, start, clients, draw_noise),
        "fedsgd": lambda: serial.fedsgd(features, start, clients),
        "hfl": lambda: serial.tree(features, start, [clients[:3], clients[3:]], sends_gradients=True),
        "etree": lambda: serial.tree(features, start, [clients[:3], clients[3:]], sends_gradients=False),
        "fedbuff": lambda: serial.fedbuff(features, start, clients, jobs, BUFFER_SIZE),
        "ps": lambda: serial.fedsgd(features, start, clients, is_weighted=False),
        "dpsgd": lambda: serial.dpsgd(features, start, clients, [[i - 1, (i + 1) % count] for i in range(count)]),
        "allreduce": lambda: serial.allreduce(features, start, clients),
        "prsgd": lambda: serial.prsgd(features, start, clients),
    }
    return np.hstack([np.broadcast_to(loops[name](), (count, len(start))), [client.head for client in clients]])


def flatten(model):
    return np.concatenate([np.ravel(model[name]) for name in ("0.weight", "0.bias", "2.weight", "2.bias")])


def check_against_reference(name, features, directory):
    if "resume" in features:
        history = run_killed_and_resumed(name, features, directory)
    else:
        history = rc.run_sync(build(name, features), engine="sim")
    roles = list_roles(name)
    has_own_models = "personal" in features or roles[0].endswith("worker")
    found = np.array([flatten(history.models[role] if has_own_models else history.final) for role in roles])
    jobs = list_jobs(history, roles) if name == "fedbuff" else ()
    changing = frozenset(features) - {"secure", "resume"}
    expected = compute_reference(name, changing, jobs)
    error = np.abs(found - expected).max()
    if "secure" in features:
        assert 1e-12 < error < 1e-7  # its rounding to `step` shows that the secure sum has run
    else:
        assert error < 1e-12
    for feature in changing:
        assert np.abs(compute_reference(name, changing - {feature}, jobs) - expected).max() > 1e-4, feature


@pytest.mark.sample(183)
@pytest.mark.parametrize(("name", "features"), PAIRS, ids=name_case)
def test_a_pair_equals_the_serial_reference(name, features, tmp_path):
    check_against_reference(name, features, tmp_path)


@pytest.mark.sample(12)
@pytest.mark.parametrize(("name", "features"), LARGEST, ids=name_case)
def test_all_features_that_combine_equal_the_serial_reference_together(name, features, tmp_path):
    check_against_reference(name, [feature for feature in features if feature != "resume"], tmp_path)


@pytest.mark.sample(16)
@pytest.mark.parametrize(("name", "features"), LARGEST, ids=name_case)
def test_all_features_that_combine_resume_together(name, features, tmp_path):
    check_against_reference(name, features, tmp_path)


@pytest.mark.sample(9)
@pytest.mark.parametrize("name", BUILDERS)
def test_exactly_the_listed_pairs_are_refused_when_they_are_built(name):
    refused = []
    for features in list_cases(name):
        try:
            build(name, features)
        except ConfigError as error:
            refused.append(features)
            assert any(word in str(error) for each in features for word in (each, *KEYWORDS.get(each, ())[:1])), error
    assert refused == [features for features in list_cases(name) if is_refused(name, features)]


def test_objectives_and_the_transforms_of_clients_combine_with_everything():
    named = {feature for refused in REFUSED.values() for each in refused for feature in each.split("+")}
    assert named.isdisjoint({"objective", "on_client", "resume"})


def test_state_in_on_server_ends_a_run_with_central_privacy():
    """This alone cannot be refused earlier, since a transform does not declare its state."""
    app = fedavg.app(TorchModel(make_net), DATA, privacy=CentralDP(**PRIVACY), transforms=[Bend("on_server")])
    with pytest.raises(ApplicationFailed, match="a transform keeps state in `on_server`"):
        rc.run_sync(app, engine="sim")
