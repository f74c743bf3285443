"""Extensions and mixins that overlap with each other, or with their role."""

from __future__ import annotations

import msgspec
import pytest

import rolecall as rc


class Count(msgspec.Struct):
    total: int = 0


class Base(rc.Role):
    state = rc.State(Count)

    async def main(self) -> None:
        self.state.total += 1

    @rc.service
    async def echo(self, number: int) -> int:
        return number


class Tick(rc.Extension):
    async def main(self) -> None:
        self.state.total += 1000


class OtherTick(Tick):
    pass


class Tens(rc.Role):
    async def main(self) -> None:
        self.state.total += 10
        await super().main()


class Hundreds(rc.Role):
    async def main(self) -> None:
        self.state.total += 100
        await super().main()


class WithTens(Tens, Base):
    pass


class WithTick(Tick, Base):
    pass


class Doubling(rc.Extension):
    async def echo(self, number: int) -> int:
        return 2 * await super().echo(number)


class Caller(rc.Role):
    base: Base = rc.one()

    async def main(self) -> None:
        self.log(echo=await self.base.echo(3))


def run(base, *extensions):
    roles = {"base": rc.RoleSpec(base, extensions=list(extensions)), "caller": rc.RoleSpec(Caller)}
    return rc.run_sync(rc.App(name="test", nodes={"here": rc.NodeSpec()}, roles={"here": roles}), engine="sim")


@pytest.mark.parametrize(
    ("classes", "total"), [((Base, Tick, OtherTick), 1001), ((WithTens, Hundreds, Tens), 111), ((WithTick, Tick), 1000)]
)
def test_each_main_routine_runs_once(classes, total):
    assert run(*classes).states["here/base"].total == total


def test_an_undecorated_override_in_an_extension_or_a_mixin_stays_a_channel():
    class Mixed(Doubling, Base):
        pass

    class Further(Mixed):
        async def echo(self, number: int) -> int:
            return 1 + await super().echo(number)

    assert [run(*classes).last("echo") for classes in ((Base, Doubling), (Mixed,), (Further,))] == [6, 6, 7]


class Other(msgspec.Struct):
    total: int = 100


class Longer(Count):
    more: int = 0


@pytest.mark.parametrize(
    ("name", "kind", "is_warned"), [("state", Other, True), ("state", Longer, False), ("own", Other, False)]
)
def test_an_extension_that_replaces_the_state_of_its_role_gets_a_warning(name, kind, is_warned, caplog):
    run(Base, type("Stateful", (rc.Extension,), {name: rc.State(kind)}))
    assert ("Stateful.state replaces the state Count of Base" in caplog.text) == is_warned
