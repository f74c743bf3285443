from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall.app.files import save
from rolecall.architectures import fedavg
from rolecall.core.randomness import seed_for
from rolecall.learn import MLP, ArrayDataset, Update, hold_out, load, shard, test_set, weighted_mean

SOAK = "ROLECALL_SOAK" in os.environ
EXAMPLE = Path(__file__).parents[3] / "examples" / "fedavg" / "app.yaml"


def small(rounds: int = 2, **changes: object) -> rc.App:
    options = {"rounds": rounds, "clients": 3, "partition": "dirichlet(0.5)", "batch_size": 64, "seed": 7}
    return fedavg.app(MLP, "digits", **{**options, **changes})  # type: ignore[arg-type]


def test_equals_a_serial_reference_bit_for_bit() -> None:
    history = rc.run_sync(small(fraction=0.67, epochs=2), verify_messages=True)
    model_seed, data_seed = seed_for(7, "element", "model"), seed_for(7, "element", "data")
    model = MLP(seed=model_seed)
    params = model.parameters()
    for round in (1, 2):
        select = np.random.Generator(np.random.PCG64(seed_for(7, "server/selector", "select", round)))
        updates: list[Update] = []
        for index in sorted(select.choice(3, 2, replace=False)):
            data = shard("digits", "dirichlet(0.5)", int(index), 3, data_seed)
            seed = seed_for(7, f"client{index + 1}/trainer", "fit", round)
            updates.append(model.fit(params, data, epochs=2, batch_size=64, lr=0.1, seed=seed))
        params = weighted_mean(updates)

    assert history.final == params
    assert history.last("accuracy") == model.evaluate(params, test_set("digits")).accuracy


def test_one_client_is_plain_training() -> None:
    history = rc.run_sync(small(rounds=1, clients=1, partition="iid"), verify_messages=True)
    model = MLP(seed=seed_for(7, "element", "model"))
    data = shard("digits", "iid", 0, 1, seed_for(7, "element", "data"))
    seed = seed_for(7, "client1/trainer", "fit", 1)
    assert history.final == model.fit(model.parameters(), data, batch_size=64, seed=seed).params


async def test_a_seed_gives_one_digest_and_another_seed_another() -> None:
    first, again = await rc.run(small()), await rc.run(small(), verify_messages=True)
    other = await rc.run(small(), seed=8)
    assert first.digest == again.digest != other.digest


def test_the_example_learns_the_digits() -> None:
    assert min(accuracy for _, accuracy in rc.run_sync(EXAMPLE, seed=1).curve("accuracy")[-5:]) > 0.88


@pytest.mark.skipif(not SOAK, reason="it takes a minute")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_the_example_converges_on_fashion_mnist(seed: int) -> None:
    history = rc.run_sync(EXAMPLE, seed=seed, overrides=["data.dataset=fashion-mnist", "rounds=20"])
    assert min(accuracy for _, accuracy in history.curve("accuracy")[-10:]) > 0.80


def test_the_example_learns_and_runs_again_from_its_expanded_form(tmp_path: Path) -> None:
    history = rc.run_sync(EXAMPLE, seed=1, overrides=["rounds=2"])
    save(history.app, tmp_path / "app.yaml")
    again = rc.run_sync(tmp_path / "app.yaml")
    assert again.digest == history.digest
    assert [r for r, _ in history.curve("accuracy")] == [1.0, 2.0]


def test_the_cyclic_selector_changes_who_trains_and_nothing_else() -> None:
    app = rc.replace(rc.load(EXAMPLE), "server/selector", fedavg.CyclicSelector)
    history = rc.run_sync(app, seed=1, overrides=["rounds=2", "fraction=0.2"], verify_messages=True)
    trained = {m.role: m.values["clients"] for m in history.metrics if "clients" in m.values}
    assert trained == {"server/coordinator": 2}


async def test_the_cyclic_selector_takes_everybody_in_turn() -> None:
    cyclic = fedavg.CyclicSelector(0.2)
    clients = [rc.RoleId(f"client{i}/trainer") for i in range(1, 11)]
    rounds = [await cyclic.select(round, clients) for round in range(1, 6)]
    assert [client for chosen in rounds for client in chosen] == clients


def test_clients_evaluate_and_their_metrics_are_weighted() -> None:
    parts = [hold_out(part) for part in _parts([10, 30])]
    history = rc.run_sync(fedavg.app(MLP, parts, rounds=1, seed=3), verify_messages=True)
    assert history.final is not None
    model = MLP()
    scores = [model.evaluate(history.final, part.held_out) for part in parts if part.held_out is not None]
    expected = (scores[0].accuracy * 2 + scores[1].accuracy * 6) / 8
    assert history.last("client_accuracy") == pytest.approx(expected)


def test_without_test_data_clients_hold_out_a_part_of_theirs() -> None:
    """Labels drawn at random can be learned by heart, and not be predicted."""
    random = np.random.default_rng(0)
    data = ArrayDataset(random.normal(size=(300, 64)).astype(np.float32), random.integers(0, 2, 300))
    model = rc.ElementSpec(MLP, options={"hidden": 200, "classes": 2})
    for given in (data, [data.subset(range(150)), data.subset(range(150, 300))]):
        history = rc.run_sync(fedavg.app(model, given, clients=2, rounds=10, epochs=20, lr=0.2), seed=1)
        heard, seen = history.last("train_loss"), history.last("client_accuracy")
        assert isinstance(heard, float) and isinstance(seen, float)
        assert heard < 0.05 and 0.3 < seen < 0.7


def test_what_is_held_out_of_one_data_set_tests_the_global_model() -> None:
    whole = hold_out(ArrayDataset(load("digits").x, load("digits").y))
    assert whole.held_out is not None
    history = rc.run_sync(fedavg.app(MLP, whole, clients=3, rounds=1), seed=1)
    assert history.final is not None
    assert history.last("accuracy") == MLP().evaluate(history.final, whole.held_out).accuracy
    assert sum(m.values["trained"] for m in history.metrics if "trained" in m.values) == len(whole)


def test_clients_that_hold_nothing_out_say_so() -> None:
    app = rc.expand(small(rounds=1))
    coordinator = msgspec.structs.replace(app.roles["server"]["coordinator"], extensions=[fedavg.ClientTester])
    coordinator = msgspec.structs.replace(coordinator, elements={"model": coordinator.elements["model"]})
    roles = {**app.roles, "server": {**app.roles["server"], "coordinator": coordinator}}
    with pytest.raises(
        rc.errors.ApplicationFailed, match=r"element 'data': no part of it is held out .*learn:hold_out"
    ):
        rc.run_sync(msgspec.structs.replace(app, roles=roles))


def test_both_ways_of_testing_can_extend_one_coordinator() -> None:
    app = rc.expand(small(rounds=1))
    coordinator = app.roles["server"]["coordinator"]
    both = msgspec.structs.replace(coordinator, extensions=[fedavg.Tester, fedavg.ClientTester])
    roles = {node: dict(specs) for node, specs in app.roles.items()}
    roles["server"]["coordinator"] = both
    for client in ("client1", "client2", "client3"):
        trainer = roles[client]["trainer"]
        data = msgspec.structs.replace(trainer.elements["data"], initialize=hold_out)
        roles[client]["trainer"] = msgspec.structs.replace(trainer, elements={**trainer.elements, "data": data})
    history = rc.run_sync(msgspec.structs.replace(app, roles=roles), verify_messages=True)
    assert history.last("accuracy") is not None
    assert history.last("client_accuracy") is not None


def test_accepts_a_torch_module_and_shards_in_memory() -> None:
    from torch import nn

    class Net(nn.Sequential):
        def __init__(self) -> None:
            super().__init__(nn.Flatten(), nn.Linear(64, 10))

    history = rc.run_sync(fedavg.app(Net, list(_parts([40, 40])), rounds=2, seed=1, test=next(_parts([20]))))
    assert len(history.curve("accuracy")) == 2


def test_a_function_that_makes_a_module_is_called_twice_under_its_seed() -> None:
    import torch
    from torch import nn

    calls = []

    def make() -> nn.Module:
        calls.append(torch.rand(()))
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

    app = fedavg.app(make, list(_parts([40, 40])), rounds=1, seed=1)
    assert len({rc.run_sync(app).digest for _ in range(3)}) == 1
    assert len(calls) == 3 * 2, "twice in each run, to see that the roles can share its result"
    assert len(set(map(float, calls))) == 1


@pytest.mark.integration
def test_a_module_and_data_in_memory_travel_to_processes() -> None:
    from torch import nn

    data = next(_parts([90]))
    app = fedavg.app(nn.Sequential(nn.Flatten(), nn.Linear(64, 10)), data, clients=2, test=data, rounds=1, seed=1)
    assert rc.run_sync(app, engine="processes").digest == rc.run_sync(app).digest


def _parts(sizes: list[int]) -> Iterator[ArrayDataset]:
    whole = shard("digits", "iid", 0, 1, 0)
    start = 0
    for size in sizes:
        yield whole.subset(range(start, start + size))
        start += size


def test_a_fraction_that_gives_half_a_client_is_rounded_up():
    data = [load("digits").subset(range(4))] * 45  # 0.7 * 45 is 31.499... in floating point
    app = fedavg.app(MLP, data, test=data[0], rounds=1, fraction=0.7)
    assert rc.run_sync(app, engine="sim").last("clients") == 32
