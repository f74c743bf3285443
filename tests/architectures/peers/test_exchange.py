"""`Peer.exchange`, neighbours that are lost and return, and random numbers common to all roles."""

from __future__ import annotations

import anyio
import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import dpsgd
from rolecall.architectures.base import Peer
from rolecall.architectures.base.building.parameters import BuilderParameters
from rolecall.architectures.base.families.peers import peers_app
from rolecall.learn import LogisticRegression
from rolecall.learn.codecs import Encoded
from rolecall.learn.sharing import Full
from tests.architectures.small import MODEL, SEED, shares, with_class


class Note(msgspec.Struct, frozen=True):
    sender: str
    params: rc.Tensors


class Passing(Peer):
    """Sends to the next node, and hears from the one before."""

    everyone: rc.Group[Passing] = rc.many()

    def note(self, params):
        return Note(self.id.home, params)

    async def one_round(self, params, round):
        ids, rank = self.everyone.ids, self.everyone.rank(self.id)
        to, sources = self.everyone.only([ids[(rank + 1) % len(ids)]]), [ids[rank - 1]]
        notes = await self.exchange(self.note(params), round, to=to, sources=sources)
        draws = await self.exchange(self.common_rng("draw", round).random(), round, to=to, sources=sources, phase="b")
        assert all(note.params.allclose(params) for note in notes.values() if isinstance(note, Note))
        self.log(round=round, heard=" ".join(getattr(note, "sender", "") for note in notes.values()))
        self.log(round=round, draw=self.common_rng("draw", round).random(), theirs=next(iter(draws.values()), -1.0))
        self.log(round=round, waiting=len(self.peer_messages))
        return params


def passing(rounds=3, **options):
    related = {"worker": {"everyone": "node*/worker"}}
    return peers_app("pass", Passing, MODEL, shares(3), {"rounds": rounds}, options=options, related=related)


def logged(history, node, name):
    return [m.values[name] for m in history.metrics if m.role == f"{node}/worker" and name in m.values]


def build_mixing(topology, sharing):
    common, parameters = {"rounds": 2, "lr": 0.3}, BuilderParameters("own")
    options = {"topology": topology, "deadline_s": None, "sharing": sharing}
    return dpsgd.mixing_app(dpsgd.DPSGDNode, MODEL, shares(4), common, parameters, **options)


@pytest.mark.parametrize(("topology", "sharing"), [("ring", None), ("dynamic(regular(2))", "half")])
def test_mixing_app_builds_dpsgd(topology, sharing):
    packaged = dpsgd.app(MODEL, shares(4), rounds=2, topology=topology, sharing=sharing)
    assert rc.run_sync(build_mixing(topology, sharing), seed=1).final == rc.run_sync(packaged, seed=1).final


def test_mixing_app_refuses_a_method_that_needs_a_fixed_graph():
    with pytest.raises(rc.errors.ConfigError, match="own"):
        build_mixing("dynamic(regular(2))", "choco")


class Waiting(dpsgd.DPSGDNode):
    """Logs its waits. node1 takes longer than the others, which therefore get its next model late."""

    async def run_local_steps(self, params, round):
        await anyio.sleep(3 if self.id.home == "node1" else 1)
        return params

    def waiting_for(self, missing, round, what):
        self.log(round=round, waited=round)
        return super().waiting_for(missing, round, what)


def test_only_a_peer_that_lacks_a_model_records_a_wait():
    history = rc.run_sync(dpsgd.app(MODEL, shares(3), rounds=3, topology="ring", trainer=Waiting), engine="sim", seed=1)
    assert (logged(history, "node1", "waited"), logged(history, "node2", "waited")) == ([], [2, 3])


def test_values_arrive_with_their_type_and_all_nodes_draw_the_same():
    history = rc.run_sync(passing(), engine="sim", seed=1, verify_messages=True)
    assert logged(history, "node1", "heard") == ["node3"] * 3
    draws = logged(history, "node1", "draw")
    assert draws == logged(history, "node1", "theirs") == logged(rc.run_sync(passing(), seed=1), "node2", "draw")
    assert len({*draws, *logged(rc.run_sync(passing(), engine="sim", seed=2), "node1", "draw")}) == 6


class Odd(Passing):
    def note(self, params):
        return "no note"


def test_a_value_of_another_type_excludes_its_sender():
    history = rc.run_sync(with_class(passing(), Odd, "node3"), engine="sim")
    assert logged(history, "node1", "heard") == [""] * 3
    assert logged(history, "node1", "left_out") == ["node3/worker"] * 3


class Slow(Passing):
    async def one_round(self, params, round):
        await anyio.sleep(7 if round == 1 else 0)
        return await super().one_round(params, round)


def test_a_late_value_is_dropped_and_the_sender_is_heard_again():
    history = rc.run_sync(with_class(passing(6, deadline_s=1), Slow, "node3"), engine="sim")
    heard = logged(history, "node1", "heard")
    assert (heard[0], heard[1], heard[-1]) == ("node3", "", "node3")
    assert logged(history, "node1", "waiting")[-1] == 0


class Counting(dpsgd.AdaptThenCombine):
    async def received(self, round, like):
        await anyio.sleep(1)
        found = await super().received(round, like)
        self.log(round=round, heard=len(found))
        return found


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("state", "deadline_s", "away_s"), [("kept", None, 0.5), ("none", None, 0.5), ("none", None, 9), ("kept", 3.0, 9)]
)
def test_a_neighbour_that_returns_takes_part_again(state, deadline_s, away_s):
    options = {"rounds": 24, "topology": "ring", "deadline_s": deadline_s, "seed": SEED}
    app = dpsgd.app(MODEL, shares(4), trainer=Counting, **options)

    async def scenario():
        async with rc.simulation(app) as sim:
            sim.at(4.5).crash("node2", for_s=away_s, state=state, how="reset")
            return await sim.finished()

    history = rc.simulate(scenario, seed=SEED)
    assert {state.round for state in history.states.values()} == {24}
    assert min(logged(history, "node1", "heard")) < 2
    assert logged(history, "node1", "heard")[-1] == logged(history, "node2", "heard")[-1] == 2


class SendsText(Full):
    """Its messages have a wrong type, which the receiver's node refuses."""

    def share(self, *arguments, **options):
        _, *rest = super().share(*arguments, **options)
        return Encoded({"values": "text"}), *rest


@pytest.mark.parametrize("seed", [1, 2])
def test_a_lost_receiver_does_not_hide_that_another_refused_the_message(seed):
    app = dpsgd.app(LogisticRegression, "digits", clients=3, rounds=2, topology="ring", sharing=SendsText())
    with pytest.raises(rc.errors.ApplicationFailed, match="expected ndarray"):
        rc.run_sync(app, engine="sim", seed=seed)
