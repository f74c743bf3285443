"""A method that was meant to override a hook, and is never called, gets a warning."""

from __future__ import annotations

import functools

import pytest

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg, fedbuff
from rolecall.core.notices import forget_warnings
from rolecall.learn import LogisticRegression


@pytest.fixture
def warnings_of(caplog):
    def run(architecture, **roles):
        forget_warnings()
        rc.run_sync(architecture.app(LogisticRegression, "digits", clients=3, rounds=1, seed=1, **roles), engine="sim")
        return [text for text in caplog.messages if "is not a method that rolecall calls" in text]

    return run


async def do_nothing(self, *arguments):
    pass


@pytest.mark.parametrize(
    ("architecture", "kind", "base", "name", "meant"),
    [
        (fedavg, "coordinator", fedavg.Coordinator, "merge", "merged"),
        (fedavg, "trainer", fedavg.Trainer, "set_up", "setup"),
        (fedavg, "trainer", fedavg.Trainer, "evaluates", "evaluate"),
        (fedbuff, "coordinator", fedbuff.FedBuffServer, "on_updates", "on_update"),
        (dpsgd, "trainer", dpsgd.DPSGDNode, "mix_with_neighbors", "mix_with_neighbours"),
    ],
)
def test_a_method_named_almost_like_a_hook_is_reported_once(warnings_of, architecture, kind, base, name, meant):
    own = type("Own", (base,), {name: do_nothing, "__module__": __name__})
    expected = f"Own.{name} is not a method that rolecall calls. Did you mean {meant!r}?"
    assert warnings_of(architecture, **{kind: own}) == [expected]


def test_its_own_call_of_super_does_not_count_as_a_use(warnings_of):
    class Merging(fedavg.Coordinator):
        async def merge(self, sent, params):
            return await super().merge(sent, params)

    assert len(warnings_of(fedavg, coordinator=Merging)) == 1


def test_an_extension_is_compared_with_the_role_that_it_extends(warnings_of):
    class Watching(rc.Extension):
        after_rounds = do_nothing

    coordinator = rc.RoleSpec(fedavg.Coordinator, extensions=[Watching])
    expected = "Watching.after_rounds is not a method that rolecall calls. Did you mean 'after_round'?"
    assert warnings_of(fedavg, coordinator=coordinator) == [expected]


def test_each_run_reports_it(warnings_of):
    own = type("Own", (fedavg.Coordinator,), {"merge": do_nothing, "__module__": __name__})
    assert [len(warnings_of(fedavg, coordinator=own)) for _ in range(2)] == [1, 2]


def plain_decorator(function):
    return lambda self: function(self)


@pytest.mark.parametrize("decorator", [plain_decorator, functools.cached_property, classmethod, staticmethod])
def test_a_call_in_a_decorated_method_counts_as_a_use(warnings_of, decorator):
    class Decorated(fedavg.Coordinator):
        merge = do_nothing

        @decorator
        def helper(self):
            return self.merge

    assert warnings_of(fedavg, coordinator=Decorated) == []


def test_helpers_channels_and_handlers_are_not_reported(warnings_of):
    class Helped(fedavg.Trainer):
        @rc.task
        async def train(self, params, round):
            await (lambda: self.reports())()
            return await super().train(params, round + self.offset)

        @property
        def offset(self):
            return self.personals()

        def personals(self):
            return 0

        async def reports(self):
            pass

        @rc.service
        async def evaluates(self) -> None:
            pass

    class Listening(fedavg.Coordinator):
        @rc.on("trainers", fedavg.Trainer.trained)
        async def merge(self, source, event):
            pass

    assert warnings_of(fedavg, trainer=Helped, coordinator=Listening) == []
