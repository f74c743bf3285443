"""The options that every builder takes: `clients`, `devices`, `network` and `test_every`."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import dpsgd, etree, fedavg, fedbuff, fedsgd, hfl, prsgd
from rolecall.architectures.base import Trainer
from rolecall.learn import MLP, LogisticRegression
from rolecall.sim import device_for, network_for

BUILDERS = {"fedsgd": fedsgd.app, "hfl": hfl.app, "etree": etree.app, "dpsgd": dpsgd.app}


def hardware_by_data_index(app, seed):
    app = rc.expand(app, seed=seed)
    found = {}
    for node, roles in app.roles.items():
        for role in roles.values():
            if "data" in role.elements:
                spec = app.nodes[node]
                hardware = device_for(spec.device, node, seed), network_for(spec.network, node, seed)
                found[role.elements["data"].options["index"]] = hardware
    return [found[index] for index in range(len(found))]


def test_a_client_draws_the_same_hardware_from_a_mix_in_every_architecture():
    apps = [build(MLP, "digits", devices="edge-mixed", network="home-mixed") for build in BUILDERS.values()]
    first, *others = [hardware_by_data_index(app, 14) for app in apps]
    assert len(set(first)) > 3
    assert all(other == first for other in others)
    assert hardware_by_data_index(apps[0], 15) != first


@pytest.mark.parametrize("name", BUILDERS)
def test_a_list_of_devices_is_repeated_in_the_order_of_the_data(name):
    app = BUILDERS[name](MLP, "digits", devices=[1, 0.2, "phone*0.5"], network=["lte", "3g"])
    found = hardware_by_data_index(app, 0)
    assert [device.flops_per_s for device, _ in found] == pytest.approx(([3e9, 0.6e9, 5e9] * 4)[:10])
    assert [line.up_bps for _, line in found] == [12e6, 0.768e6] * 5


@pytest.mark.parametrize("builder", [fedavg, fedbuff, dpsgd, prsgd])
@pytest.mark.parametrize(("used", "other"), [("epochs", "local_steps"), ("local_steps", "epochs")])
def test_none_for_one_length_leaves_the_other(builder, used, other):
    assert builder.app(MLP, "digits", **{used: 2, other: None}) == builder.app(MLP, "digits", **{used: 2})
    assert builder.app(MLP, "digits", **{used: None, other: None}) == builder.app(MLP, "digits")


def test_none_reaches_a_trainer_that_takes_it():
    seen = set()

    class Own(dpsgd.DPSGDNode):
        def __init__(self, local_steps: int | None = 5, **options):
            super().__init__(local_steps=local_steps or 1, **options)
            seen.add(local_steps)

    rc.run_sync(dpsgd.app(MLP, "digits", nodes=3, rounds=1, trainer=Own, local_steps=None), engine="sim")
    assert seen == {None}


def test_a_server_has_its_own_device_and_line():
    mixed = fedsgd.app(MLP, "digits", devices="edge-mixed", network="edge-mixed").nodes["server"]
    assert (mixed.device, mixed.network) == ("server", "lan")
    assert fedsgd.app(MLP, "digits", network="wifi").nodes["server"] == rc.NodeSpec(network="lan")


def test_a_slow_device_slows_a_synchronous_round_by_its_factor():
    def seconds(devices):
        history = rc.run_sync(fedsgd.app(MLP, "digits", clients=2, rounds=1, devices=devices), engine="sim", seed=0)
        return max(metric.time_s for metric in history.metrics if "trained" in metric.values)

    assert seconds([1, 0.2]) == pytest.approx(5 * seconds(1), rel=0.01)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"devices": "phome"}, "no device profile 'phome'"),
        ({"devices": [1, 0]}, "a speed is 0"),
        ({"devices": "edge*fast"}, "A speed is a number above 0"),
        ({"devices": []}, "the list is empty"),
        ({"devices": [1] * 11}, "11 entries for 10 clients"),
        ({"network": 3}, "expected the name of a network profile"),
        ({"test_every": 0}, "test_every is 0"),
        ({"clients": 4, "nodes": 5}, "clients=4 contradicts nodes=5"),
    ],
)
def test_invalid_options_are_refused_by_the_builder(options, message):
    with pytest.raises(rc.errors.ConfigError, match=message):
        etree.app(MLP, "digits", **options)


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", BUILDERS)
def test_the_model_is_tested_every_so_many_rounds_and_after_the_last(name):
    app = BUILDERS[name](MLP, "digits", rounds=3, test_every=2, early_stopping=5)
    history = rc.run_sync(app, engine="sim", seed=0)
    assert [round for round, _ in history.curve("accuracy")] == [2, 3]


def test_a_tensor_with_one_number_is_that_number():
    torch = pytest.importorskip("torch")

    def run(**options):
        return rc.run_sync(
            fedavg.app(LogisticRegression, "digits", clients=2, rounds=1, seed=1, **options), engine="sim"
        )

    options = {"lr": 0.5, "batch_size": 8, "deadline_s": 5.0}
    assert run(**{name: torch.tensor(value) for name, value in options.items()}).final == run(**options).final
    with pytest.raises(rc.errors.ConfigError, match="lr"):
        run(lr=torch.tensor(-0.5, requires_grad=True))

    class Weighing(Trainer):
        weight: object = rc.option(None, "a tensor")

        async def setup(self):
            await super().setup()
            self.log(scale=self.weight.exp())

    assert run(trainer=Weighing, weight=torch.tensor(0.0)).last("scale") == 1
