"""`type` statements, type parameters and deferred annotations in users' code, so without a future import."""

import dataclasses
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Annotated, ClassVar, Final, Literal

import msgspec
import numpy as np
import pytest

import rolecall as rc
from rolecall import errors, learn
from rolecall.architectures import fedavg
from rolecall.engines.placement import OffloadPolicy
from rolecall.learn.sharing import RandomSubset

if TYPE_CHECKING:
    from decimal import Decimal as Unimported


class Report(msgspec.Struct):
    loss: float


class DetailedReport(Report):
    samples: int = 0


type Loss = float
type Reports = list[Report]
type Pair[T] = tuple[T, T]
type Swapped[K, V] = dict[V, K]
type Stream[T] = AsyncIterator[T]
type Many[T = Report] = list[T]
type Row[*Ts] = tuple[*Ts]
type Vector = np.ndarray
type Tree = int | list[Tree]
type Mode = Literal["fast", "exact"]
type Workers = rc.Group[Worker]
type Name = Annotated[str, "of the worker"]
type LateName = rc.Lazy[Name]


class Worker(rc.Role):
    mode: Mode = rc.option("fast", "how it works")
    rate: Final[Loss] = rc.option(0.1, "how fast")
    label: Name = rc.element()
    later: LateName = rc.element(default=lambda: "late")

    @rc.service
    async def report(self, loss: Loss | None, by_name: Swapped[Report, str]) -> Pair[Reports]:
        return [DetailedReport(loss, len(await self.later()))], list(by_name.values())

    @rc.service
    async def double(self, vector: Vector) -> Vector:
        return 2 * vector

    @rc.service
    async def tabulate(self) -> Row[Many, Pair[int], Report]:
        return [Report(1.0)], (1, 2), Report(2.0)

    @rc.stream
    async def watch(self) -> Stream[Report]:
        yield DetailedReport(0.5, 2)


def run(caller, worker=Worker, options=None, label="w"):
    """Run a role against a worker on another node, so that all messages are serialized."""
    elements = {"label": label} if worker is Worker else {}
    roles = {"a": {"caller": rc.RoleSpec(caller)}, "b": {"worker": rc.RoleSpec(worker, options or {}, elements)}}
    nodes = {"a": rc.NodeSpec(), "b": rc.NodeSpec()}
    app = rc.App(name="types", nodes=nodes, roles=roles, relationships={"a": {"worker": "b/worker"}})
    return rc.run_sync(app, engine="sim", verify_messages=True)


class Caller(rc.Role):
    worker: Workers = rc.many()

    async def main(self):
        worker = self.worker.at(0)
        assert await worker.report(0.25, {"x": Report(1.0)}) == ([DetailedReport(0.25, 4)], [Report(1.0)])
        assert (await worker.double(np.arange(3))).tolist() == [0, 2, 4]
        assert await worker.tabulate() == ([Report(1.0)], (1, 2), Report(2.0))
        async with worker.watch() as reports:
            assert [each async for each in reports] == [DetailedReport(0.5, 2)]
        with pytest.raises(errors.WrongArgument, match=r"'loss' is str, not float \| None"):
            await worker.report("high", {})
        self.log(done=1)


def test_an_alias_means_its_value():
    assert run(Caller).last("done") == 1


def test_an_option_and_an_element_are_checked_against_an_alias():
    with pytest.raises(errors.ConfigError, match="slow"):
        run(Caller, options={"mode": "slow"})
    with pytest.raises(errors.RolecallError, match=r"label: .*int is not a str"):
        run(Caller, label=3)


def test_a_topic_and_an_inbox_check_messages_against_an_alias():
    type Later = Number

    class Sender(rc.Role):
        losses, reports = rc.Topic(Later), rc.Inbox(Reports)

        async def main(self):
            await self.losses.emit(0.5)
            with pytest.raises(errors.WrongType, match="float"):
                await self.losses.emit("high")
            with pytest.raises(errors.WrongType, match=r"list\[Report\]"):
                await self.reports.put(0.5)
            self.log(done=1)

    Number = float
    app = rc.App(name="types", nodes={"a": rc.NodeSpec()}, roles={"a": {"sender": rc.RoleSpec(Sender)}})
    assert rc.run_sync(app, engine="sim").last("done") == 1


def test_a_message_of_a_recursive_alias_is_refused():
    class Counter(rc.Role):
        @rc.service
        async def count(self, tree: Tree) -> int:
            return len(tree)

    class Asking(rc.Role):
        worker: Counter = rc.one()

        async def main(self):
            await self.worker.count([1, [1]])

    with pytest.raises(errors.RolecallError, match=r"Counter.count.*alias that contains itself.*msgspec.Struct"):
        run(Asking, Counter)


def test_an_attribute_does_not_hide_the_module_of_an_annotation():
    class Holder(rc.Role):
        values: np.ndarray = rc.element()
        np: int = rc.option(1, "has the name of a module")

    roles = {"a": {"holder": rc.RoleSpec(Holder, {}, {"values": 3})}}
    with pytest.raises(errors.ConfigError, match="is not a ndarray"):
        rc.run_sync(rc.App(name="types", nodes={"a": rc.NodeSpec()}, roles=roles))


def test_a_field_of_a_message_needs_its_type_imported():
    class Priced(msgspec.Struct):
        price: Unimported | None = None

    class Shop(rc.Role):
        @rc.service
        async def ask(self) -> Priced:
            return Priced()

    class Asking(rc.Role):
        worker: Shop = rc.one()

        async def main(self):
            await self.worker.ask()

    with pytest.raises(errors.RolecallError, match=r"'Unimported' is not defined.*not under `if TYPE_CHECKING:`"):
        run(Asking, Shop)


GENERIC = """
def define():
    Index = int

    class Echo[T](rc.Role):
        @rc.service
        async def echo(self, value: T) -> T:
            return value

        @rc.service
        async def pick[V](self, values: list[V], index: Index) -> V:
            return values[index]

    return Echo


class ReportEcho(define()[Report]): ...


class Asking(rc.Role):
    worker: ReportEcho = rc.one()

    async def main(self):
        self.log(loss=(await self.worker.echo(Report(0.5))).loss, first=await self.worker.pick([7, 8], 0))
"""


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"], ids=["deferred", "text"])
def test_roles_and_channels_may_have_type_parameters(header):
    names = {"__name__": __name__, "rc": rc, "Report": Report}
    exec(header + GENERIC, names)
    history = run(names["Asking"], names["ReportEcho"])
    assert (history.last("loss"), history.last("first")) == (0.5, 7)


# ------------------------------------------------------------------------------ names that only type checkers import


def run_fedavg(checkpoints=None, offload=None, **options):
    app = fedavg.app(learn.MLP, "digits", clients=3, rounds=1, **options)
    return rc.run_sync(app, engine="sim", seed=0, checkpoints=checkpoints, offload=offload).final.flat.tolist()


def test_an_objective_may_name_an_unimported_type():
    class Decay(learn.Objective):
        weight: float = rc.option(0.1, "of the penalty", minimum=0)
        note: Unimported | None = None
        least_steps: ClassVar[int] = 1

        def penalty(self, net: Unimported, inputs, outputs, context) -> Unimported:
            return self.weight * sum(each.square().sum() for each in net.parameters())

    class Stronger(Decay):
        weight = 0.5
        other: Unimported | None = None

    assert [field.name for field in dataclasses.fields(Stronger)] == ["weight", "note", "other"]
    assert run_fedavg(objective=Stronger()) == run_fedavg(objective=Decay(0.5)) != run_fedavg()


class OwnMedian(learn.Median):
    def __init__(self, note: Unimported | None = None):
        super().__init__()
        self.note = note


def test_a_rule_of_a_run_with_checkpoints_may_name_an_unimported_type(tmp_path):
    assert run_fedavg(checkpoints=tmp_path, rule=OwnMedian()) == run_fedavg(rule=learn.Median())


def test_a_metric_of_scikit_learn_may_name_an_unimported_type():
    from sklearn.linear_model import LogisticRegression

    def hits(estimator: Unimported, x, y) -> float:
        return float(np.mean(y == estimator.predict(x)))

    model = partial(learn.SklearnModel, LogisticRegression(), inputs=64, classes=10, metrics={"hits": hits})
    history = rc.run_sync(fedavg.app(model, "digits", clients=2, rounds=1), engine="sim")
    assert history.last("test_hits") == pytest.approx(history.last("test_accuracy"))


def test_a_schedule_of_sharing_may_name_an_unimported_type():
    def half(round: int, rng: Unimported) -> float:
        return 0.5

    assert RandomSubset(half).fraction is half


def test_a_compared_builder_may_name_an_unimported_type():
    def own(model: Unimported, data, *, clients=2, rounds=1, lr=0.1, seed=0) -> Unimported:
        return fedavg.app(model, data, clients=clients, rounds=rounds, lr=lr)

    compared = rc.compare({"own": own}, learn.MLP, "digits", rounds=1, seeds=1, vary={"lr": [0.1, 0.2]})
    assert "lr=0.2" in str(compared)


class Staying(OffloadPolicy):
    def __init__(self, patience: float = 1.0, note: Unimported | None = None):
        self.patience = patience

    def plan(self, cluster):
        return ()


def test_an_offloading_policy_may_name_an_unimported_type():
    assert run_fedavg(offload=f"{__name__}:Staying,patience=2") == run_fedavg()
