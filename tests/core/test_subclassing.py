"""What a subclass or a mixin declares takes effect, or gets a warning."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator
from typing import ClassVar, Generic, TypeVar

import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.core.notices import forget_warnings
from rolecall.learn import LogisticRegression

V = TypeVar("V")
W = TypeVar("W")


def build(**options):
    return fedavg.app(LogisticRegression, "digits", clients=2, rounds=2, seed=1, **options)


def train(**options):
    return rc.run_sync(build(**options), engine="sim").last("loss")


class Fast:
    lr = 0.5


class FastOption:
    lr: float = rc.option(0.5)


class FastRole(rc.Role):
    lr = 0.5


@pytest.mark.sample(3)
@pytest.mark.parametrize("mixin", [Fast, FastOption, FastRole])
def test_a_mixin_changes_a_default(mixin):
    class Mine(mixin, fedavg.Trainer):
        pass

    class Behind(fedavg.Trainer, mixin):
        pass

    assert train(trainer=Mine) == train(lr=0.5) != train()
    assert (Mine(lr=0.2).lr, Behind().lr) == (0.2, fedavg.Trainer().lr)


def test_a_subclass_overrides_a_mixin_that_it_shares_with_another():
    class Logged(Fast, fedavg.Trainer):
        pass

    class Careful(Fast, fedavg.Trainer):
        lr = 0.001

    class Both(Logged, Careful):
        pass

    assert Both().lr == build(trainer=Both).parameters["lr"] == 0.001


def test_a_role_may_have_a_member_named_options():
    class Mine(fedavg.Trainer):
        options: dict | None = rc.option(None)

    assert train(trainer=Mine) == train()
    assert rc.replace(build(), "client*/trainer", Mine).name == "fedavg"


def test_a_plain_mixin_adds_an_option():
    class Scaling:
        scale: float = rc.option(0.1, above=0)

    class Mine(Scaling, fedavg.Trainer):
        pass

    assert (Mine().scale, build(trainer=Mine, scale=2.0).parameters["scale"]) == (0.1, 2.0)
    with pytest.raises(rc.errors.ConfigError, match="scale is -1"):
        Mine(scale=-1)


def test_an_annotated_attribute_does_not_cancel_a_changed_default():
    class Scaled(fedavg.Trainer):
        scale: float = rc.option(1.0)

    class Half(Scaled):
        scale = 0.5
        label: ClassVar[str] = "half"

    assert build(trainer=Half).parameters["scale"] == 0.5


def test_a_default_that_the_builder_overrides_gets_a_warning(caplog):
    class Written(fedavg.Trainer):
        def __init__(self, lr=0.5, **others):
            super().__init__(lr=lr, **others)

    class Extended(rc.Extension):
        lr: float = rc.option(0.5)

    class Replaced(fedavg.Trainer):
        lr = 0.5

    build(trainer=Written, lr=0.2)
    rc.replace(build(trainer=Replaced), "client*/trainer", Replaced)
    rc.replace(build(), "client*/trainer", Replaced, lr=0.2)
    assert not caplog.text
    build(trainer=Written)
    build(trainer=rc.RoleSpec(fedavg.Trainer, extensions=[Extended]))
    rc.replace(build(), "client*/trainer", Replaced)
    for name in ("Written", "Extended", "Replaced"):
        assert f"{name} gets lr=0.1 instead of its default, 0.5" in caplog.text


def test_a_value_that_a_written_constructor_ignores_gets_a_warning(caplog):
    class Base(rc.Role):
        def __init__(self, step=1):
            self.step = step

    class Assigned(Base):
        step = 5

    assert "Assigned.step = 5 is not passed on: Base.__init__ has its own default, 1" in caplog.text


class Point(msgspec.Struct):
    x: int


class Echo(rc.Role, Generic[V]):
    @rc.service
    async def echo(self, value: V) -> list[V]:
        return [value]


class PairEcho(Echo[dict[str, W]]):
    pass


class PointEcho(PairEcho[Point]):
    pass


class Speaker(rc.Role):
    echo: PointEcho = rc.one()

    async def main(self) -> None:
        self.log(heard=repr(await self.echo.echo({"a": Point(1)})))


def test_a_generic_role_receives_the_types_that_its_subclass_names():
    roles = {"a": {"echo": rc.RoleSpec(PointEcho), "speaker": rc.RoleSpec(Speaker)}}
    app = rc.App(name="test", nodes={"a": rc.NodeSpec()}, roles=roles)
    assert rc.run_sync(app, verify_messages=True).last("heard") == "[{'a': Point(x=1)}]"


def test_a_decorator_around_a_channel_is_refused():
    def timed(function):
        return functools.wraps(function)(lambda *args: function(*args))

    with pytest.raises(rc.errors.DeclarationError, match=r"Server\.read: a decorator wraps a channel"):

        class Server(rc.Role):
            @timed
            @rc.service
            async def read(self) -> None:
                pass


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_on_top", [False, True])
def test_a_decorator_without_wraps_that_hides_a_handler_gets_a_warning(is_on_top, caplog):
    def timed(function):
        async def wrapper(self, member):
            await function(self, member)

        return wrapper

    class Listener(rc.Role):
        others: rc.Group[rc.Role] = rc.many()

        async def greet(self, member) -> None:
            pass

        greet = others.on_join(timed(greet)) if is_on_top else timed(others.on_join(greet))

    forget_warnings()
    roles = {"a": {"listener": rc.RoleSpec(Listener)}}
    related, until = {"a": {"others": []}}, rc.config.StopAfter(1)
    rc.run_sync(rc.App(name="test", nodes={"a": rc.NodeSpec()}, roles=roles, relationships=related, until=until))
    assert ("Listener.greet: a decorator hides that it is" in caplog.text) != is_on_top


class Greeter(rc.Role):
    @rc.service
    async def greet(self) -> str:
        return "hello"

    @rc.stream
    async def count(self) -> AsyncIterator[int]:
        yield 1


class Shouter(Greeter):
    async def greet(self) -> str:
        return "HELLO"

    async def count(self) -> AsyncIterator[int]:
        yield 100


class CalmAgain(Shouter):
    greet, count = Greeter.greet, Greeter.count


class Calming:
    greet, count = Greeter.greet, Greeter.count


class Calmed(Calming, Shouter):
    pass


class Listener(rc.Role):
    other: Greeter = rc.one()

    async def main(self) -> None:
        async with self.other.count() as numbers:
            self.log(text=await self.other.greet(), total=sum([number async for number in numbers]))


@pytest.mark.parametrize("role", [CalmAgain, Calmed])
def test_assigning_a_base_class_channel_undoes_an_override(role):
    roles = {"a": {"listener": rc.RoleSpec(Listener), "other": rc.RoleSpec(role)}}
    history = rc.run_sync(rc.App(name="calm", nodes={"a": rc.NodeSpec()}, roles=roles), engine="sim")
    assert (history.last("text"), history.last("total")) == ("hello", 1)


def test_an_override_that_is_no_function_is_named():
    with pytest.raises(rc.errors.DeclarationError, match=r"partial.*must be an `async def`"):
        type("Odd", (Greeter,), {"greet": functools.partial(print)})
