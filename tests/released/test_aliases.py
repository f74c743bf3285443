"""Deprecated names warn at the user's line, name their replacement, and have their effect."""

from __future__ import annotations

import importlib
import subprocess
import sys
import warnings

import anyio
import pytest

import rolecall as rc
from rolecall import sim
from rolecall.architectures import base, dpsgd, etree, gossip
from rolecall.comparing import ModelQuality
from rolecall.compat.table import NAMES

quietly = pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning")


class Logging(rc.Role):
    def __init__(self, value: int = 0):
        self.value = value

    async def main(self):
        self.log(value=self.value)


class Sleeping(rc.Role):
    async def main(self):
        await anyio.sleep(100)


def app_of(role=Logging, **options):
    nodes = {"n[1-3]": rc.NodeSpec()}
    return rc.App(name="old", parameters={"value": 1}, nodes=nodes, roles={"n*": {"it": rc.RoleSpec(role, options)}})


@pytest.mark.parametrize("module", NAMES)
def test_each_name_warns_here_with_its_replacement(module):
    found = importlib.import_module(module)
    for name, (_, replacement) in NAMES[module].items():
        if name in vars(found):  # which today's module imports for its own use
            continue
        with pytest.warns(DeprecationWarning) as caught:
            assert getattr(found, name) is not None
        [warning] = caught
        assert str(warning.message) == f"{module}.{name} is deprecated: use {replacement.replace(':', '.')}"
        assert warning.filename == __file__


def test_unknown_names_and_modules_are_still_errors():
    with pytest.raises(AttributeError, match=r"see also rc\.errors"):
        _ = rc.Nod
    with pytest.raises(ImportError):
        from rolecall.architectures.roles import Nobody  # noqa: F401
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("rolecall.fleet.nothing")


@quietly
def test_the_old_module_partition_does_not_hide_the_function():
    from rolecall import learn
    from rolecall.learn.partition import partition

    assert learn.partition is partition


@quietly
def test_an_old_error_name_catches_todays_error():
    with pytest.raises(rc.ConfigError):
        rc.load("missing.yaml")


@pytest.mark.integration
def test_a_script_shows_the_warning_with_its_own_line_and_current_names_load_no_adapter(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(
        "import sys, rolecall as rc\n"
        "from rolecall.architectures import fedavg\n"
        "rc.Node()\n"
        "print(*sorted(name for name in sys.modules if name.startswith('rolecall.compat.')))\n"
    )
    done = subprocess.run([sys.executable, script], capture_output=True, text=True, check=True)
    assert "script.py:3: DeprecationWarning: rolecall.Node is deprecated: use rolecall.NodeSpec" in done.stderr
    loaded = ("importer", "members", "services", "star_imports", "table")
    assert done.stdout.split() == [f"rolecall.compat.{name}" for name in loaded]


# ------------------------------------------------------------------------------------------------------------ arguments


def test_old_arguments_of_run_take_effect():
    handles = []
    with pytest.warns(DeprecationWarning) as caught:
        history = rc.run_sync(app_of(value="${value}"), sets=["value=7"], on_management=handles.append)
    assert history.last("value") == 7
    assert len(handles) == 1
    assert {warning.filename for warning in caught} == {__file__}
    assert "the argument `sets` of run is deprecated: use `overrides`" in [str(w.message) for w in caught]


async def test_an_awaited_run_takes_them_too():
    with pytest.warns(DeprecationWarning, match="use `overrides`") as caught:
        history = await rc.run(app_of(value="${value}"), sets=["value=8"])
    assert (history.last("value"), caught[0].filename) == (8, __file__)


def test_both_names_of_an_argument_are_refused():
    with pytest.raises(TypeError, match="both 'overrides' and its deprecated name 'sets'"):
        rc.run_sync(app_of(), sets=[], overrides=[])


def test_an_old_path_in_an_application_warns_at_the_line_that_runs_it():
    selector = rc.RoleSpec("rolecall.architectures.roles.selecting:RandomSelector")
    app = rc.App(name="old", nodes={"a": rc.NodeSpec()}, roles={"a": {"it": rc.RoleSpec(Logging), "old": selector}})
    with pytest.warns(DeprecationWarning, match="use rolecall.architectures.base.RandomSelector") as caught:
        rc.run_sync(app)
    assert {warning.filename for warning in caught} == {__file__}


@quietly
def test_old_keys_of_an_application_file_take_effect(tmp_path):
    path = tmp_path / "app.yaml"
    roles = "roles: {a: {it: {class: 'rolecall:Role'}}}\n"
    path.write_text("name: old\nshape: true\nuntil: stopped\nnodes: {a: {host: there}}\n" + roles)
    app = rc.App.load(path).expanded(seed=5)
    app.check()
    assert (app.emulate_network, app.seed) == (True, 5)
    app.save(path)
    assert rc.load(path).emulate_network


@quietly
@pytest.mark.filterwarnings("ignore:the simulation ended at")  # only the schedule is read
def test_random_faults_under_their_old_name_are_added_to_a_schedule():
    scripted = sim.Schedule((sim.Timed(0.5, sim.Skew("n1", 1.0)),))

    async def schedule_of(**options):
        async with rc.simulation(app_of(Sleeping), seed=4, **options) as simulation:
            return set(simulation.schedule.faults)

    drawn = rc.simulate(lambda: schedule_of(faults="gentle", faults_s=9.0))
    assert drawn
    assert rc.simulate(lambda: schedule_of(swarm="gentle", swarm_s=9.0, seam="grpc")) == drawn
    assert rc.simulate(lambda: schedule_of(faults=scripted, swarm="gentle", swarm_s=9.0)) == {*drawn, *scripted.faults}


@quietly
def test_a_path_is_set_and_a_schedule_saved(tmp_path):
    network = sim.NetworkModel()
    network.set_path("a", "b", sim.LinkModel(latency_s=0.3), both=False)
    assert [network.parts(*pair)[1].latency_s for pair in ("ab", "ba")] == [0.3, 0.0]
    schedule = sim.draw(1, ["a", "b"], 10.0, swarm="gentle")
    schedule.save(tmp_path / "faults.json")
    assert sim.Schedule.load(tmp_path / "faults.json") == schedule == sim.draw(1, ["a", "b"], 10.0, "gentle")


# ------------------------------------------------------------------------------------------------- attributes and hooks


@quietly
@pytest.mark.parametrize(
    ("role", "old", "new"),
    [(gossip.PushAggregator, "patience_s", "deadline_s"), (base.Monitor, "answer_s", "timeout_s")],
)
def test_an_old_option_is_passed_read_and_set(role, old, new):
    made = role(**{old: 0.25})
    assert getattr(made, new) == getattr(made, old) == 0.25
    setattr(made, old, 0.5)
    assert getattr(made, new) == 0.5


@quietly
def test_other_old_attributes():
    assert etree.ETreeCoordinator(steps=5).cluster["steps"] == 5
    assert (base.CollectiveAggregator().bad, base.CollectiveAggregator(bad="drop").bad) == ("fail", "drop")
    assert ModelQuality(local_only=0.3).solo == 0.3
    assert rc.NodeRole.met.topic is rc.NodeRole.contact_added.topic


def test_an_old_hook_warns_where_it_is_defined():
    with pytest.warns(DeprecationWarning, match="Replica.descend is deprecated: use `run_local_steps`") as caught:

        class Old(dpsgd.DPSGDNode):
            async def descend(self, params, round):
                return params

    assert caught[0].filename == __file__


def test_a_method_that_only_shares_an_old_name_is_left_alone():
    with warnings.catch_warnings():
        warnings.simplefilter("error")

        class Current(dpsgd.DPSGDNode):
            steps = 3

            def batch(self):
                return []

    assert Current.run_local_steps is dpsgd.DPSGDNode.run_local_steps


@quietly
async def test_a_current_override_may_extend_an_old_one():
    class Current(base.Replica):
        async def run_local_steps(self, params, round):
            return [*params, "first"]

    class Old(Current):
        async def descend(self, params, round):
            return [*await super().descend(params, round), "old"]

    class Newest(Old):
        async def run_local_steps(self, params, round):
            return [*await super().run_local_steps(params, round), "newest"]

    assert await Newest().run_local_steps([], 0) == ["first", "old", "newest"]
