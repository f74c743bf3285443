"""A client that fails is left out of the round, by name, and the others go on; with nobody left the run fails."""

from __future__ import annotations

import re
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import anyio
import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import allreduce, etree, fedavg, fedprox, fedsgd, gossip, hfl, scaffold
from rolecall.architectures.base import CollectiveAggregator, GradientAggregator, GradientTrainer, Learner, Trainer
from rolecall.learn import MLP, ArrayDataset, Gradient, Score, Transform, Update
from rolecall.learn.privacy import CentralDP
from tests.architectures.references import serial_federated as serial
from tests.architectures.small import with_class

BUILDS: Final[dict[str, tuple[Callable[..., rc.App], str]]] = {
    "fedavg": (fedavg.app, "client2/trainer"),
    "fedprox": (fedprox.app, "client2/trainer"),
    "scaffold": (scaffold.app, "client2/trainer"),
    "fedsgd": (fedsgd.app, "client2/trainer"),
    "hfl": (hfl.app, "device2/trainer"),
    "etree": (etree.app, "node2/leaf"),
}
WAYS: Final = {
    "raises": "ValueError: no such column",
    "leaves": "RoleLost",
    "hangs": "DeadlineExceeded",
    "sends NaN": "InvalidUpdate: .*infinite or not a number",
    "sends another model": "InvalidUpdate: .*expected '0.weight'.*found 'w'",
}


class Flawed(rc.Role):
    """Fails in round `flawed` in one of the ways; in every round where that is 0."""

    how = ""
    flawed = 2

    async def failing(self, round: int) -> bool:
        if self.flawed not in (0, round):
            return False
        if self.how == "raises":
            raise ValueError("no such column")
        if self.how == "leaves":
            self.leave()
        if self.how in ("leaves", "hangs"):
            await anyio.sleep_forever()
        return True

    def sent(self, params: rc.Tensors) -> rc.Tensors:
        if self.how == "sends a dict":
            return dict(params)  # type: ignore[return-value]
        return params * float("nan") if self.how == "sends NaN" else rc.Tensors({"w": np.zeros(2)})


class FlawedTrainer(Flawed, Learner):
    async def train(self, params: rc.Tensors, round: int) -> Update:
        failing = await self.failing(round)
        return Update(self.sent(params), 9, float("nan")) if failing else await super().train(params, round)


class FlawedGradientTrainer(Flawed, GradientTrainer):
    async def gradient(self, params: rc.Tensors, round: int) -> Gradient:
        failing = await self.failing(round)
        return Gradient(self.sent(params), 9, float("nan")) if failing else await super().gradient(params, round)


def flawed(app: rc.App, role: str, how: str, *others: str, every: bool = False) -> rc.App:
    """Return the application with a flaw in these roles."""
    node, _, name = role.partition("/")
    base: Any = next(there[name].class_ for there in app.roles.values() if name in there)  # all clients have one
    bases = (FlawedTrainer, base) if issubclass(base, Trainer) else (FlawedGradientTrainer, base)
    made = type("Made", bases, {"how": how, "flawed": 0 if every else 2, "__module__": __name__})
    return with_class(app, made, node, *others, role=name)


def data(shards: list[tuple[Any, Any]]) -> list[ArrayDataset]:
    """Return data sets that clients train on as a whole: they bring what they test on."""
    return [ArrayDataset(x, y, 3, held_out=ArrayDataset(x, y, 3)) for x, y in shards]


def left_out(history: rc.History) -> list[tuple[int, str]]:
    return [(m.values["round"], m.values["left_out"]) for m in history.metrics if "left_out" in m.values]  # type: ignore[misc]


@pytest.mark.sample(8)
@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("name", BUILDS)
def test_a_client_that_fails_is_left_out_of_the_round(name: str, how: str, net: Any, shards: Any) -> None:
    build, role = BUILDS[name]
    steps = {"hfl": {"steps": 1, "cells": 1}, "etree": {"steps": (1,)}}.get(name, {})
    app = build(net, data(shards), rounds=3, deadline_s=60, seed=7, **steps)
    history = rc.run_sync(flawed(app, role, how), engine="sim")
    assert left_out(history) == [(2, role)]
    assert re.match(WAYS[how], str(history.last("why")))
    assert {round for round, count in history.curve("failures", role="*/*") if count} == {2}
    assert history.final is not None and history.final.isfinite()
    assert all(np.isfinite(loss) for _, loss in history.curve("train_loss")) and len(history.curve("train_loss")) == 3


@pytest.mark.parametrize("name", ["fedavg", "fedsgd"])
def test_so_is_one_in_this_process_that_sends_what_is_no_model(name: str, net: Any, shards: Any) -> None:
    build, role = BUILDS[name]
    history = rc.run_sync(flawed(build(net, data(shards), rounds=3, seed=7), role, "sends a dict"))
    assert left_out(history) == [(2, role)]
    assert re.match(r"InvalidUpdate: client2.*expected rc.Tensors as its `\w+`, found dict", str(history.last("why")))


@pytest.mark.parametrize("name", BUILDS)
def test_without_anybody_left_the_run_ends_with_the_error_of_the_first(name: str, net: Any, shards: Any) -> None:
    build, role = BUILDS[name]
    node, _, trainer = role.partition("/")
    everybody = [node.replace("2", str(number)) for number in (1, 3, 4)]
    app = flawed(build(net, data(shards), rounds=3, seed=7), role, "raises", *everybody, every=True)
    with pytest.raises(
        rc.errors.ApplicationFailed, match=rf"{everybody[0]}/{trainer} and \d more: ValueError: no such column"
    ) as caught:
        rc.run_sync(app)
    assert "in failing" in "".join(traceback.format_exception(caught.value))


def test_fewer_than_the_quorum_end_the_run_with_all_their_errors(net: Any, shards: Any) -> None:
    app = fedavg.app(net, data(shards), rounds=3, quorum=0.75, seed=7)
    app = flawed(app, "client2/trainer", "raises", "client4")
    with pytest.raises(rc.errors.ApplicationFailed, match=r"3 required .*client2/trainer and 1 more: ValueErr"):
        rc.run_sync(app)
    app = fedavg.app(net, data(shards), rounds=3, quorum=0.75, seed=7)
    app = flawed(app, "client2/trainer", "sends NaN", "client4")
    with pytest.raises(
        rc.errors.ApplicationFailed, match=r"2 of the 3 required replies .*client2/trainer: .*client4/trainer: Invalid"
    ):
        rc.run_sync(app)


@pytest.mark.parametrize("options", [{}, {"privacy": CentralDP(clip=1, noise_multiplier=1)}], ids=["plain", "private"])
def test_sample_below_the_quorum_is_explained(options: dict[str, Any], net: Any, shards: Any) -> None:
    app = fedavg.app(net, data(shards), rounds=20, fraction=0.5, quorum=3, seed=7, **options)
    with pytest.raises(rc.errors.ApplicationFailed, match=r"round \d+: .* Fewer were selected .* Poisson"):
        rc.run_sync(app)


def test_a_quorum_is_a_share_or_a_number(net: Any, shards: Any) -> None:
    def run(quorum: float) -> rc.History:
        app = fedavg.app(net, data(shards), rounds=1, quorum=quorum, seed=7)
        return rc.run_sync(flawed(app, "client2/trainer", "raises", "client4", every=True))

    assert run(2).status == run(0.5).status == run(1).status == "ok"
    for quorum, needed in ((3, 3), (1.0, 4)):
        with pytest.raises(rc.errors.ApplicationFailed, match=f"of the {needed} required replies"):
            run(quorum)


class Unspeakable(rc.errors.RolecallError):
    def __str__(self) -> str:
        return f"missing {self.field}"  # type: ignore[attr-defined]


def test_a_client_whose_error_cannot_be_shown_is_left_out_too(net: Any, shards: Any) -> None:
    class Made(Trainer):
        async def fitted(self, params: rc.Tensors, step: Any, seed: int) -> Update:
            raise Unspeakable

    app = fedavg.app(net, data(shards), rounds=1, seed=7)
    history = rc.run_sync(with_class(app, Made, "client2", role="trainer"))
    assert left_out(history) == [(1, "client2/trainer")]
    assert history.last("why") == "Unspeakable: (its message cannot be shown: AttributeError)"
    with pytest.raises(
        rc.errors.ApplicationFailed, match=r"client1/trainer and [23] more: Unspeakable: .its message cannot"
    ):
        rc.run_sync(with_class(app, Made, role="trainer"))


@pytest.mark.parametrize("on_failure", ["fail", "continue"])
def test_so_is_a_role_whose_main_routine_raises_one(on_failure: Any) -> None:
    class Main(rc.Role):
        async def main(self) -> None:
            if self.id.home == "a":
                raise Unspeakable

    app = rc.App(
        name="two",
        nodes={"a": rc.NodeSpec(), "b": rc.NodeSpec()},
        roles={"*": {"w": rc.RoleSpec(Main, on_failure=on_failure)}},
    )
    if on_failure == "continue":
        assert rc.run_sync(app).status == "ok"
    else:
        with pytest.raises(rc.errors.ApplicationFailed, match=r"a/w failed in main: Unspeakable: .its message cannot"):
            rc.run_sync(app)


def test_the_others_are_averaged_as_if_it_were_not_there(net: Any, shards: Any) -> None:
    app = fedavg.app(net, data(shards), rounds=2, epochs=1, batch_size=5, lr=0.3, seed=7)
    history = rc.run_sync(flawed(app, "client4/trainer", "sends NaN", every=True))
    expected = serial.fedavg(net, shards[:3], seed=7, rounds=2, count=3, epochs=1, size=5, lr=0.3)
    assert history.final is not None
    assert all(np.allclose(history.final[name], value, rtol=0, atol=1e-12) for name, value in expected.items())
    app = fedsgd.app(net, data(shards), rounds=3, lr=0.3, seed=7)
    history = rc.run_sync(flawed(app, "client4/trainer", "sends NaN", every=True))
    expected = serial.fedsgd(net, shards[:3], seed=7, rounds=3, count=3, size=None, lr=0.3)
    assert history.final is not None
    assert all(np.allclose(history.final[name], value, rtol=0, atol=1e-12) for name, value in expected.items())


# ---------------------------------------------------------------------------------------------- testing


class Untested(fedavg.Trainer):
    how = ""

    async def evaluate(self, params: rc.Tensors, round: int) -> Score:
        if self.how == "hangs":
            await anyio.sleep_forever()
        if self.how == "sends NaN":
            return Score(accuracy=0.5, loss=float("nan"), samples=9)
        raise ValueError("no such column")


@pytest.mark.parametrize("how", ["raises", "hangs", "sends NaN"])
def test_testing_on_clients_goes_on_without_those_that_fail(how: str, net: Any, shards: Any) -> None:
    app = fedavg.app(net, data(shards), rounds=2, deadline_s=60, seed=7)
    made = type("Made", (Untested,), {"how": how, "__module__": __name__})
    history = rc.run_sync(with_class(app, made, "client2", role="trainer"), engine="sim")
    assert left_out(history) == [(1, "client2/trainer"), (2, "client2/trainer")]
    assert history.curve("test_failures") == [(1, 1), (2, 1)]
    assert len(history.curve("client_loss")) == 2 and all(np.isfinite(loss) for _, loss in history.curve("client_loss"))


@pytest.mark.parametrize("how", ["raises", "hangs"])
def test_testing_needs_the_quorum_of_training(how: str, net: Any, shards: Any) -> None:
    app = fedavg.app(net, data(shards), rounds=2, quorum=1.0, deadline_s=60, seed=7)
    made = type("Made", (Untested,), {"how": how, "__module__": __name__})
    with pytest.raises(rc.errors.ApplicationFailed, match=r"of the 4 required replies .*client2/trainer: "):
        rc.run_sync(with_class(app, made, "client2", role="trainer"), engine="sim")


def test_clients_of_one_sample_are_not_tested_on(net: Any, shards: Any) -> None:
    few = [ArrayDataset(x[:1], y[:1], 3) for x, y in shards]
    history = rc.run_sync(fedavg.app(net, few, rounds=2, seed=7))
    assert len(history.curve("train_loss")) == 2 and history.last("client_loss") is None
    x, y = shards[0]
    history = rc.run_sync(fedavg.app(net, [ArrayDataset(x, y, 3), *few[1:]], rounds=2, seed=7))
    assert len(history.curve("client_loss")) == 2 and history.last("test_failures") == 0


# ---------------------------------------------------------------------------------------------- loss


class Fixed(fedavg.Trainer):
    """Has as many samples as its loss says."""

    async def fitted(self, params: rc.Tensors, step: Any, seed: int) -> Update:
        return Update(params, len(self.data), loss=float(len(self.data)))


def test_the_training_loss_is_that_of_all_samples(net: Any, shards: Any) -> None:
    app = with_class(fedavg.app(net, data(shards), rounds=1, seed=7), Fixed, role="trainer")
    sizes = [len(y) for _, y in shards]
    assert rc.run_sync(app).last("train_loss") == pytest.approx(sum(n * n for n in sizes) / sum(sizes))


# ---------------------------------------------------------------------------------------------- processes


@pytest.fixture
def roles(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the processes of nodes find the roles."""
    monkeypatch.syspath_prepend(str(Path(__file__).parent))


def on_digits(role_class: str, *clients: str) -> rc.App:
    app = fedavg.app(MLP, "digits", clients=3, rounds=3, seed=7)
    return with_class(app, f"failing_roles:{role_class}", *clients, role="trainer")


@pytest.mark.integration
@pytest.mark.usefixtures("roles")
def test_a_client_whose_process_is_killed_is_left_out(caplog: pytest.LogCaptureFixture) -> None:
    history = rc.run_sync(on_digits("Killed", "client2"), engine="processes", workers="each")
    assert left_out(history) == [(2, "client2/trainer")]
    # The server's link may notice the end of the process before the conductor reports its cause.
    assert "its process" in str(history.last("why")) and "was killed by SIGKILL" in caplog.text
    assert history.curve("clients") == [(1, 3), (2, 2), (3, 2)]


@pytest.mark.integration
@pytest.mark.usefixtures("roles")
def test_the_traceback_comes_from_the_process_of_the_first_client() -> None:
    with pytest.raises(rc.errors.ApplicationFailed, match=r"client\d/trainer and \d more: KeyError: .*label") as caught:
        rc.run_sync(on_digits("Raising"), engine="processes")
    assert 'raise KeyError("label")' in "".join(traceback.format_exception(caught.value))


@pytest.mark.integration
@pytest.mark.usefixtures("roles")
def test_the_others_go_on_without_a_node_whose_process_is_killed() -> None:
    app = gossip.app(MLP, "digits", nodes=3, topology="complete", rounds=20, test_every=20, seed=7)
    history = rc.run_sync(with_class(app, "failing_roles:KilledNode", "node2"), engine="processes")
    rounds = {who.home: state.round for who, state in history.states.items() if who.name == "worker"}
    assert rounds == {"node1": 20, "node3": 20}


# ---------------------------------------------------------------------------------------------- nodes that crash


@pytest.mark.parametrize("name", ["fedavg", "fedsgd"])
def test_a_client_that_leaves_after_its_selection_is_not_asked(name: str, net: Any, shards: Any) -> None:
    trainer, aggregator, question = {
        "fedavg": (Trainer, CollectiveAggregator, "streamed_weighting"),
        "fedsgd": (GradientTrainer, GradientAggregator, "accepts_mean"),
    }[name]
    leaving: list[rc.Role] = []

    async def setup(self: Any) -> None:
        await trainer.setup(self)
        leaving.append(self)

    async def answer(self: Any) -> Any:
        while leaving:
            leaving.pop().leave()
            await anyio.sleep(1)
        return await getattr(super(type(self), self), question)()

    members = {"activate_on_call": False, "setup": setup, "__module__": __name__}
    app = BUILDS[name][0](net, data(shards), rounds=2, seed=7)
    app = with_class(app, type("Leaving", (trainer,), members), "client2", role="trainer")
    app = rc.replace(app, "server/aggregator", type("Slow", (aggregator,), {question: answer, "__module__": __name__}))
    history = rc.run_sync(app, engine="sim")
    assert history.curve("clients") == [(1, 3), (2, 3)]
    assert left_out(history) == []


def on_edge(net: Any, shards: Any) -> rc.App:
    app = rc.expand(fedavg.app(net, data(shards), rounds=20, seed=7))
    return structs.replace(app, nodes={name: rc.NodeSpec(device="sensor") for name in app.nodes})


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=2)
async def test_a_run_goes_on_without_the_node_of_a_client(sim_seed: int, net: Any, shards: Any) -> None:
    async with rc.simulation(on_edge(net, shards), seed=sim_seed) as sim:
        sim.at(0.05).crash("client2")
        history = await sim.finished()
    assert left_out(history) == [(1, "client2/trainer")]
    assert history.curve("clients") == [(round, 3) for round in range(1, 21)]


@pytest.mark.simulation(seeds=2)
async def test_a_run_ends_with_the_node_of_the_server(sim_seed: int, net: Any, shards: Any) -> None:
    with pytest.raises(rc.errors.ApplicationFailed, match="node server failed in the run: NodeLost"):
        async with rc.simulation(on_edge(net, shards), seed=sim_seed) as sim:
            sim.at(0.05).crash("server")
            await sim.finished()


def test_an_all_reduce_that_fails_names_the_step_and_the_options_of_its_builder():
    class Failing(Transform):
        def on_client(self, change, context):
            if (context.client, context.round) == ("node2", 3):
                raise OSError("no such file")
            return change

    def run(**options):
        app = allreduce.app(MLP, "digits", clients=3, rounds=4, transforms=[Failing()], **options)
        return rc.run_sync(app, engine="sim", seed=0)

    with pytest.raises(rc.errors.ApplicationFailed, match=r"step 3: .*node2/worker: OSError.* give deadline_s="):
        run()
    assert run(deadline_s=5).status == "ok"
