"""No override of a public hook removes `secure=` or `privacy=`: the run stays protected, or it fails."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.channels import Channel
from rolecall.errors import ApplicationFailed, ConfigError
from rolecall.learn import ArrayDataset, Parametric, PlanStep, Transform, Update
from rolecall.learn.codecs import Encoded, Lossless
from rolecall.learn.privacy import CentralDP, LocalDP
from tests.architectures.small import MODEL, SEED, shares

DATA = [ArrayDataset(part.x, part.y, part.classes) for part in shares(4)]
PROTECTIONS = {
    "secure": {"secure": "secagg"},
    "central": {"privacy": CentralDP(1.0, noise_seed=1)},
    "local": {"privacy": LocalDP(1.0, noise_seed=1)},
}
ROLES = {"coordinator": fedavg.Coordinator, "trainer": fedavg.Trainer, "aggregator": fedavg.Aggregator}
REFUSED = {
    ("coordinator", "ask"): {"secure", "local"},
    ("coordinator", "usable"): {"secure"},
    ("coordinator", "fault"): {"secure"},
    ("coordinator", "merged"): {"secure", "central"},
    ("aggregator", "merged"): {"secure", "central"},
    ("aggregator", "aggregate"): {"secure", "central"},
}


def build(protection, **options):
    return fedavg.app(MODEL, DATA, rounds=2, test=DATA[0], seed=SEED, **PROTECTIONS.get(protection, {}), **options)


def run(app):
    return rc.run_sync(app, engine="sim")


@pytest.fixture(scope="module")
def protected():
    return {name: run(build(name)) for name in PROTECTIONS}


def list_hooks(role):
    members = {name: inspect.getattr_static(role, name) for name in dir(role) if not name.startswith("_")}
    handlers = {name: value.handler if isinstance(value, Channel) else value for name, value in members.items()}
    current = (
        name for name, value in handlers.items() if inspect.isfunction(value) and "compat" not in value.__module__
    )
    return [name for name in current if name not in vars(rc.Role)]


def override(role, hook):
    """Return a subclass whose hook calls the one that it overrides."""
    member = inspect.getattr_static(role, hook)
    original = inspect.unwrap(member.handler) if isinstance(member, Channel) else member

    def call(self, *args, **kwargs):
        return original(self, *args, **kwargs)

    async def call_async(self, *args, **kwargs):
        return await original(self, *args, **kwargs)

    made = call_async if inspect.iscoroutinefunction(inspect.unwrap(original)) else call
    made.__wrapped__, made.__annotations__ = original, original.__annotations__
    return type("Own", (role,), {hook: made})


@pytest.mark.sample(8)
@pytest.mark.parametrize("protection", PROTECTIONS)
@pytest.mark.parametrize(("kind", "hook"), [(kind, hook) for kind, role in ROLES.items() for hook in list_hooks(role)])
def test_an_override_keeps_the_protected_result_or_is_refused_when_built(kind, hook, protection, protected):
    own = {kind: override(ROLES[kind], hook)}
    if protection in REFUSED.get((kind, hook), ()):
        with pytest.raises(ConfigError, match=f"Own overrides `{hook}`"):
            build(protection, **own)
        with pytest.raises(ApplicationFailed, match="ConfigError"):
            run(rc.replace(build(protection), f"server/{kind}", own[kind]))
    else:
        history = run(build(protection, **own))
        assert history.final.allclose(protected[protection].final, atol=1e-12)
        assert protection == "secure" or history.last("epsilon") == protected[protection].last("epsilon")


class OwnRound(fedavg.Coordinator):
    async def round(self, round, params):
        return await self.merged(await self.usable(self.ask(list(self.clients), round, params), params, round), params)


class DirectRound(fedavg.Coordinator):
    async def round(self, round, params):
        return await self.merged(dict(await self.trainers.call(fedavg.Trainer.train, params, round)), params)


class OwnRun(fedavg.Coordinator):
    async def run(self) -> None:
        await self.trainers.call(fedavg.Trainer.train, self.model.parameters(), 1)


class AveragesAgain(DirectRound):
    async def round(self, round, params):
        return await super().round(round, await fedavg.Coordinator.round(self, round, params))


class AsksAgain(fedavg.Coordinator):
    async def after_round(self, round, params):
        await self.ask(list(self.clients), round, params)


@pytest.mark.sample(6)
@pytest.mark.parametrize("protection", PROTECTIONS)
@pytest.mark.parametrize("coordinator", [OwnRound, DirectRound, OwnRun, AsksAgain, AveragesAgain])
def test_a_round_that_bypasses_the_mechanism_fails(coordinator, protection):
    with pytest.raises(ApplicationFailed, match=r"in its own way|only as part of a secure sum"):
        run(build(protection, coordinator=coordinator))
    run(build(None, coordinator=coordinator, privacy="none"))


@dataclass
class Report:
    model: rc.Tensors


class Talkative(fedavg.Trainer):
    @rc.service
    async def in_dataclass(self, params: rc.Tensors, round: int) -> Report:
        return Report((await self.train(params, round)).params)

    @rc.service
    async def nested(self, params: rc.Tensors, round: int) -> list[list[list[list[list[rc.Tensors]]]]]:
        return [[[[[(await self.train(params, round)).params]]]]]

    @rc.service
    async def encoded(self, params: rc.Tensors, round: int) -> Encoded:
        return Lossless().encode((await self.train(params, round)).params, None, self.rng("codec"))[0]

    @rc.task
    async def train_quietly(self, params: rc.Tensors, round: int) -> Update:
        return await self.fitted(params, PlanStep(1, 4, 0.1), seed=0)

    @rc.service
    async def models(self, params: rc.Tensors, round: int) -> dict[str, list[rc.Tensors]]:
        return {"mine": [(await self.train(params, round)).params]}

    @rc.stream
    async def trickle(self, params: rc.Tensors, round: int) -> AsyncIterator[Update]:
        yield await self.train(params, round)

    @rc.service
    async def count(self, params: rc.Tensors, round: int) -> int:
        return 3


WRAPPED = ("models", "in_dataclass", "nested", "encoded")


class Curious(rc.Role):
    trainers: rc.Group[Talkative] = rc.many()
    model: Parametric = rc.element()

    async def main(self):
        client, params, round = self.trainers[self.trainers.ids[0]], self.model.parameters(), 1

        async def read_stream(params, round):
            async with client.trickle(params, round) as items:
                return await anext(items)

        calls = {name: getattr(client, name) for name in ("train", "train_quietly", "count", *WRAPPED)}
        calls |= {"trickle": read_stream, "train_as": lambda *args: client.train_as(*args, PlanStep(1, 4, 0.1))}
        for name, call in calls.items():
            try:
                answer = await call(params, round)
            except ConfigError:
                answer = "refused"
            self.log(**{name: getattr(answer, "noise_multiplier", "plain") if isinstance(answer, Update) else answer})


@pytest.mark.parametrize(("protection", "update"), [("secure", "refused"), ("local", 1.0)])
def test_a_protected_trainer_has_no_channel_that_returns_a_plain_update(protection, update):
    app = build(protection, trainer=Talkative)
    curious = {"auditor": rc.RoleSpec(Curious, elements={"model": MODEL})}
    history = run(structs.replace(app, roles={**app.roles, "server": {**app.roles["server"], **curious}}))
    expected = dict.fromkeys(("train", "train_as", "train_quietly"), update)
    expected |= dict.fromkeys(("trickle", *WRAPPED), "refused")
    logged = {name: value for metric in history.metrics for name, value in metric.values.items()}
    assert {name: logged[name] for name in (*expected, "count")} == expected | {"count": 3}


@pytest.mark.sample(5)
@pytest.mark.parametrize("more", [{}, {"secure": "secagg"}, {"upload": "half"}])
@pytest.mark.parametrize("weaker", [LocalDP(0.5), None])
def test_a_client_with_less_noise_is_charged_and_ends_the_run(weaker, more):
    app = rc.replace(build("local", **more), "client2/trainer", privacy=rc.ElementSpec(value=weaker))
    with pytest.raises(ApplicationFailed, match="client2/trainer has added noise with the multiplier 0") as failure:
        run(app)
    alone = fedavg.app(MODEL, DATA, rounds=1, test=DATA[0], privacy=weaker or LocalDP(0))
    assert failure.value.history.last("epsilon") >= run(alone).last("epsilon")


class HalfStep(fedavg.Aggregator):
    needs = ()

    async def merged(self, updates, params):
        assert len(updates) == 1
        return (params + await super().merged(updates, params)) / 2


class Halve(Transform):
    def on_result(self, change, context):
        return change / 2


@pytest.mark.parametrize("protection", PROTECTIONS)
def test_an_aggregator_that_needs_only_the_mean_works_with_protection(protection):
    found, expected = (run(build(protection, **own)) for own in ({"aggregator": HalfStep}, {"transforms": [Halve()]}))
    np.testing.assert_allclose(found.final.flat, expected.final.flat, atol=1e-7)


class Remembers(Transform):
    def on_server(self, change, context):
        context.state["sum"] = context.state.get("sum", 0.0) + change
        return context.state["sum"]


def test_a_transform_cannot_mix_clients_before_they_are_clipped():
    with pytest.raises(ApplicationFailed, match="keeps state in `on_server`"):
        run(build("central", transforms=[Remembers()]))
    with pytest.raises(ConfigError, match=r"secure: Remembers\.on_server handles the clients' individual updates"):
        build("secure", transforms=[Remembers()])


class Preprocessing(fedavg.Trainer):
    rule: str = rc.element()


def test_a_trainers_own_element_is_not_taken_for_the_servers_rule():
    trainer = rc.RoleSpec(Preprocessing, elements={"rule": rc.ElementSpec(value="standardize")})
    fedavg.app(rc.learn.LogisticRegression, "digits", trainer=trainer, secure="secagg")
    with pytest.raises(ConfigError, match="Median needs each client's update"):
        fedavg.app(rc.learn.LogisticRegression, "digits", trainer=trainer, secure="secagg", rule="median")


class Unannotated(fedavg.Trainer):
    async def train(self, params, round):
        return await super().train(params, round)


class MaybeUpdating(fedavg.Trainer):
    async def train(self, params: rc.Tensors, round: int) -> Update | None:
        return await super().train(params, round)


class Opaque(fedavg.Trainer):
    async def train(self, params: rc.Tensors, round: int) -> object:
        return await super().train(params, round)


class Vague(fedavg.Trainer):
    async def train(self, params: rc.Tensors, round: int) -> Any | None:
        return await super().train(params, round)


@pytest.mark.sample(6)
@pytest.mark.parametrize("trainer", [Unannotated, MaybeUpdating, Opaque, Vague])
@pytest.mark.parametrize("protection", ["central", "local"])
def test_the_annotations_of_a_trainer_change_neither_its_result_nor_what_is_refused(protection, trainer):
    class AskingTwice(fedavg.Coordinator):
        async def round(self, round, params):
            await self.trainers.call(trainer.train, params, round)
            return await super().round(round, params)

    plain = rc.run_sync(build(protection), engine="sim")
    own = rc.run_sync(build(protection, trainer=trainer), engine="sim")
    assert (own.digest, own.last("epsilon")) == (plain.digest, plain.last("epsilon"))
    with pytest.raises(ApplicationFailed, match="cannot protect"):
        rc.run_sync(build(protection, trainer=trainer, coordinator=AskingTwice))


class Probed(Unannotated):
    @rc.task
    async def probe(self, params, round):
        return await self.train(params, round)


class Probing(fedavg.Coordinator):
    async def round(self, round, params):
        await self.trainers.call(Probed.probe, params, round)
        return await super().round(round, params)


def test_updates_that_epsilon_cannot_count_get_a_warning(caplog):
    rc.run_sync(build("local", trainer=Probed))
    assert "epsilon may not count" not in caplog.text
    rc.run_sync(build("local", trainer=Probed, coordinator=Probing))
    assert "probe returns an update without declaring it, so epsilon may not count it" in caplog.text
