"""The privacy ledger under crashes, restarts and resumes, against releases that the roles observe themselves."""

from __future__ import annotations

import errno
import json
import logging
import math
import os
import random
import shutil
import signal
from collections import Counter
from pathlib import Path

import anyio
import pytest
from msgspec import structs

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base.privacy.rounds import ClippingState
from rolecall.errors import ApplicationFailed, ConfigError, DataError
from rolecall.learn import ArrayDataset, Update
from rolecall.learn.privacy import CentralDP, LocalDP
from tests.architectures.small import MODEL, SEED, shares
from tests.conftest import SOAK

accounting = pytest.importorskip("dp_accounting")
KINDS = {"central": CentralDP, "local": LocalDP}
CLIENTS = ("client1", "client2", "client3")
PLACES = ("before", "client1", "client3", "unpublished", "published")


class Scene:
    """The faults of a test, and what was released: each model under `CentralDP`, and each update under `LocalDP`."""

    def __init__(self, root):
        self.root = root
        self.faults = {}
        self.fraction = 1.0
        self.node, self.rounds = "server", 0
        self.released = Counter()
        self.crashes = Counter()
        self.is_killed = self.has_begun = False

    def reach(self, place, round, privacy):
        """Fail if a fault is due. A kill keeps the files as they are now, and nothing after it counts."""
        if not self.is_killed and (fault := self.faults.pop((place, round), None)):
            self.count_crash(privacy)
            self.is_killed = fault == "kill"
            if self.is_killed:
                shutil.copytree(self.root, self.root.with_name("killed"))
            raise OSError(fault)
        if self.is_killed:
            raise OSError("killed")

    def count_crash(self, privacy):
        for who in ["server"] if isinstance(privacy, CentralDP) else CLIENTS:
            self.crashes[who, privacy.noise_multiplier, self.fraction] += 1

    def run(self, app, **options):
        """Return the history of a run, also of a failed one; None if it was killed."""
        self.has_begun = False
        try:
            history = rc.run_sync(app, engine="sim", **options)
        except ApplicationFailed as failure:
            history = failure.history
        if not self.is_killed:
            return history
        self.is_killed = False
        shutil.rmtree(self.root)
        self.root.with_name("killed").rename(self.root)
        return None

    def check(self, epsilon):
        least, most = compute_epsilon(self.released), compute_epsilon(self.released + self.crashes)
        assert least * (1 - 1e-9) <= epsilon <= most * (1 + 1e-9), (self.released, self.crashes)


SCENE = None


@pytest.fixture
def scene(tmp_path, monkeypatch):
    (tmp_path / "root").mkdir()
    monkeypatch.setitem(globals(), "SCENE", Scene(tmp_path / "root"))
    return SCENE


def compute_epsilon(releases):
    """Return the epsilon of the most exposed client, by dp-accounting alone."""
    costs, sampled = Counter(), accounting.pld.PLDAccountant(value_discretization_interval=0.01)
    if any(who == "server" and fraction < 1 for who, _, fraction in releases):
        for (_, noise, fraction), count in releases.items():
            sampled.compose(accounting.PoissonSampledDpEvent(fraction, accounting.GaussianDpEvent(noise)), count)
        return sampled.get_epsilon(1e-5)
    for (who, noise, _), count in releases.items():
        costs[who] += count * ((1 if who == "server" else 2) / noise) ** 2  # a replaced update moves by twice the bound
    return accounting.get_epsilon_gaussian(max(costs.values()) ** -0.5, 1e-5) if costs else 0.0


class Client(fedavg.Trainer):
    async def fitted(self, params, step, seed):
        await anyio.sleep(int(self.id.home[-1]) / 100)  # so that a crash finds some updates sent
        if SCENE is not None:
            SCENE.has_begun = True
            SCENE.reach(self.id.home, self.round, self.privacy)
            if isinstance(self.privacy, LocalDP):
                SCENE.released[self.id.home, self.privacy.noise_multiplier, SCENE.fraction] += 1
        return Update(params, 1, 1.0)


class Server(fedavg.Coordinator):
    async def round(self, round, params):
        SCENE.node, SCENE.rounds = self._host.node.name, SCENE.rounds + 1
        SCENE.reach("before", round, self.privacy)
        return await super().round(round, params)

    async def after_round(self, round, params):
        SCENE.has_begun = True
        SCENE.reach("unpublished", round, self.privacy)
        if isinstance(self.privacy, CentralDP):
            SCENE.released["server", self.privacy.noise_multiplier, SCENE.fraction] += 1
        await super().after_round(round, params)
        SCENE.reach("published", round, self.privacy)


def build(rounds, privacy, server=Server, **options):
    data = [ArrayDataset(part.x, part.y, part.classes) for part in shares(len(CLIENTS))]
    options = {"rounds": rounds, "privacy": privacy, "trainer": Client, "quorum": 1.0, "test": data[0]} | options
    return rc.replace(fedavg.app(MODEL, data, seed=SEED, **options), "server/coordinator", server)


def with_spares(app):
    return structs.replace(app, nodes={**app.nodes, **{f"spare{n}": rc.NodeSpec(join="later") for n in (1, 2)}})


def find_ledger(directory):
    [file] = directory.glob("privacy-ledger-*.jsonl")
    return file


# ----------------------------------------------------------------------------------------------------------- properties


@pytest.mark.parametrize("seed", range(200 if SOAK else 2))
def test_epsilon_covers_what_was_released_and_at_most_one_round_for_each_crash(seed, scene, caplog):
    caplog.set_level(logging.CRITICAL)
    draw, kind = random.Random(seed), list(KINDS.values())[seed % 2]
    directory, rounds = scene.root / "runs" / "first", 1
    for number in range(1, runs := draw.randint(5, 6)):
        resume, is_last, is_doomed = "last", number == runs - 1, False
        files = sorted(scene.root.rglob("*-checkpoint.safetensors"))
        is_unsaved = not (directory / "last-checkpoint.safetensors").exists()
        if files and draw.random() > (0.8 if is_unsaved else 0.1):  # else a job script starts the last run again
            others = [file for file in files if file.parent != directory]
            resume = draw.choice(draw.choice([files, others, others]) or files)
            if draw.random() < 0.3:  # an older checkpoint that somebody has kept elsewhere
                (kept := scene.root / f"kept{number}" / "files").mkdir(parents=True)
                shutil.copy(draw.choice(files), kept / "kept-checkpoint.safetensors")
            places = [directory, resume.parent, scene.root / "runs" / str(number), scene.root / f"far{number}" / "run"]
            [directory] = draw.choices(places, [1, 1, 1, 3])
            is_doomed = not is_last and not directory.exists() and draw.random() < 0.6
        rounds += 2 if resume != "last" or not is_unsaved or number == 1 else 0
        scene.fraction = draw.choice([0.67, 1.0])
        moments = [(draw.choice(PLACES), draw.randint(max(1, rounds - 3), rounds)) for _ in range(draw.randint(0, 4))]
        scene.faults = {} if is_last else {moment: draw.choice(["error", "error", "kill"]) for moment in moments}
        if is_doomed:  # a new branch is killed before its first checkpoint
            scene.faults = {(draw.choice(PLACES), round): "kill" for round in range(1, rounds + 1)}
        privacy = kind(draw.choice([1, 3]), quantile=draw.choice([None, 0.5]), noise_seed=draw.randrange(100))
        app = with_spares(build(rounds, privacy, fraction=scene.fraction))
        app = rc.with_policy(app, draw.choice(["fail", "rerun", "reassign"]), snapshot_every=draw.randint(1, 3))
        history = scene.run(app, checkpoints=directory, checkpoint_every=draw.randint(1, 3), resume=resume)
        if history is not None and scene.has_begun:
            scene.check(history.last("epsilon"))
    assert history.status == "ok" and scene.has_begun


@pytest.mark.sample(2)
@pytest.mark.simulation(seeds=25 if SOAK else 1)
@pytest.mark.parametrize(("kind", "conductor"), [("central", "node"), ("local", "outside"), ("local", "node")])
async def test_epsilon_covers_what_was_released_when_nodes_crash(kind, conductor, scene, sim_seed):
    draw, privacy = random.Random(sim_seed), KINDS[kind](2, noise_seed=1)
    scene.released.clear()  # --sim-check runs the test twice
    scene.crashes.clear()
    policy = draw.choice(["rerun", "reassign"])
    app = rc.with_policy(with_spares(build(6, privacy)), policy, snapshot_every=draw.randint(1, 3), backoff_s=0.01)
    async with rc.simulation(app, conductor=conductor, heartbeat_timeout_s=2) as sim:
        for _ in range(2):
            await sim.until(lambda count=scene.rounds: scene.rounds > count)
            await anyio.sleep(draw.uniform(0, 0.04))
            sim.at(sim.time_s).crash(scene.node, how="reset")
            scene.count_crash(privacy)
            await anyio.sleep(0.001)
        history = await sim.finished()
    assert len([each for each in history.failures if each.role == "server/coordinator"]) == 2
    scene.check(history.last("epsilon"))


# ------------------------------------------------------------------------------------------------------------- restarts


def test_observers_get_the_epsilon_of_repeated_rounds(scene):
    scene.faults, records = {("published", 3): "error"}, []
    app = rc.with_policy(build(3, CentralDP(2)), "rerun", snapshot_every=3)

    def observe(record):
        if "epsilon" in getattr(record, "values", ()):
            records.append(record.values.get("round"))

    history = scene.run(app, observers=[observe])
    assert records == [1, 2, 3, None, None, None]
    expected = [compute_epsilon({("server", 2, 1.0): count}) for count in (4, 5, 6)]
    assert [epsilon for _, epsilon in history.curve("epsilon")] == pytest.approx(expected)
    assert history.last("epsilon") == pytest.approx(expected[-1])


def test_a_run_that_begins_anew_has_its_own_account(scene):
    options = {"checkpoints": scene.root, "checkpoint_every": 1}
    first = scene.run(build(2, CentralDP(2)), **options).last("epsilon")
    assert scene.run(build(2, CentralDP(2)), **options).last("epsilon") == first
    for source in scene.root / "earlier", scene.root:
        history = scene.run(build(3, CentralDP(2)), resume=source)
        assert history.last("epsilon") == pytest.approx(compute_epsilon({("server", 2, 1.0): 3}))


def test_runs_are_found_after_the_first_was_deleted_and_the_others_were_moved(scene):
    runs, source = scene.root / "runs", None
    for number in 1, 2, 3, 4:
        scene.run(build(number, LocalDP(2)), checkpoints=runs / str(number), resume=source)
        source = runs / str(number)
    shutil.rmtree(runs / "1")
    moved = runs.rename(scene.root / "moved")
    scene.check(scene.run(build(3, LocalDP(2)), resume=moved / "2").last("epsilon"))


@pytest.mark.sample(2)
@pytest.mark.parametrize("place", ["before", "published"])
def test_a_branch_that_is_killed_before_its_first_checkpoint_stays_in_the_account(place, scene):
    first, branch = scene.root / "home" / "first", scene.root / "scratch" / "branch"
    scene.run(build(1, CentralDP(2)), checkpoints=first)
    scene.faults = {(place, 2): "kill"}
    assert scene.run(build(2, CentralDP(2)), resume=first, checkpoints=branch) is None
    scene.crashes.clear()
    for rounds, resume, directory in (2, first, first), (1, "last", branch), (3, first, first):
        scene.check(scene.run(build(rounds, CentralDP(2)), resume=resume, checkpoints=directory).last("epsilon"))


def test_other_sampling_is_refused_before_it_is_recorded(scene):
    scene.run(build(1, CentralDP(2)), checkpoints=scene.root)
    with pytest.raises(ApplicationFailed, match="same sampling"):
        rc.run_sync(build(2, CentralDP(2, sampling="fixed")), engine="sim", resume=scene.root)
    scene.check(scene.run(build(2, CentralDP(2)), resume=scene.root).last("epsilon"))


@pytest.mark.parametrize("other", ["none", "local(2)", "central(0)"] if SOAK else ["none", "local(2)"])
def test_a_killed_run_without_this_privacy_makes_epsilon_infinite(other, scene):
    scene.run(build(1, "central(2)"), checkpoints=scene.root)
    before = (scene.root / "last-checkpoint.safetensors").read_bytes()
    scene.run(build(2, other), resume=scene.root)
    (scene.root / "last-checkpoint.safetensors").write_bytes(before)
    assert scene.run(build(2, "central(2)"), resume=scene.root).last("epsilon") == math.inf


@pytest.mark.parametrize(("first", "then"), [("central(2)", {"privacy": "none"}), ("local(2)", {"secure": "secagg"})])
def test_rounds_without_privacy_after_private_ones_log_an_infinite_epsilon(first, then, scene):
    scene.run(build(1, first), checkpoints=scene.root)
    history = scene.run(build(3, **{"privacy": None, **then}), resume=scene.root)
    assert history.status == "ok" and history.last("epsilon") == math.inf
    assert [(round, epsilon < math.inf) for round, epsilon in history.curve("epsilon")] == [(1, 1), (2, 0), (3, 0)]


def test_a_run_that_was_never_private_logs_no_epsilon(scene):
    scene.run(build(1, "none"), checkpoints=scene.root)
    assert scene.run(build(2, "none"), resume=scene.root).last("epsilon") is None


class Counting(rc.Extension, rc.Role):
    """Has state of its own, so that a role's saved state fits with and without `privacy=`."""

    extra = rc.State(ClippingState)


def extend(app, *extensions):
    roles = {
        node: {name: structs.replace(role, extensions=[*role.extensions, *extensions]) for name, role in own.items()}
        for node, own in app.roles.items()
    }
    return structs.replace(app, roles=roles)


@pytest.mark.parametrize("extensions", [(), (Counting,)])
def test_a_private_run_is_not_resumed_without_the_option(extensions, scene):
    scene.run(extend(build(1, "central(2)"), *extensions), checkpoints=scene.root)
    with pytest.raises(ConfigError, match=r'with `privacy=` or `secure=`, and this run has neither.*privacy="none"'):
        rc.run_sync(extend(build(2, None), *extensions), engine="sim", resume=scene.root)


def test_privacy_is_not_added_to_a_plain_run(scene):
    scene.run(build(1, None, fedavg.Coordinator, trainer=fedavg.Trainer), checkpoints=scene.root)
    for options in {"privacy": "central(2)"}, {"privacy": None, "secure": "secagg"}:
        with pytest.raises(ConfigError, match=r"without `privacy=` and `secure=`.*start again without resume"):
            rc.run_sync(build(2, **options), engine="sim", resume=scene.root)


# ---------------------------------------------------------------------------------------------------------------- files


@pytest.fixture
def killed(scene):
    """A run with a checkpoint after round 2 that has released round 3."""
    scene.faults = {("published", 3): "kill"}
    scene.run(build(3, CentralDP(2), fraction=1.0), checkpoints=scene.root, checkpoint_every=2)
    scene.crashes.clear()
    return find_ledger(scene.root)


def test_a_line_has_the_identity_and_the_settings_of_its_release(killed):
    lines = [json.loads(line) for line in killed.read_text().splitlines()]
    assert len({line["id"] for line in lines}) == 3
    sampling = {"kind": "poisson", "population": 3, "expected": 3}
    common = {"role": "server/coordinator", "mechanism": "central", "noise_multiplier": 2, "clip": 0.1}
    assert [line["release"] for line in lines] == [{**common, "sampling": sampling, "round": n} for n in (1, 2, 3)]


@pytest.mark.parametrize("kept", [1, 12, 60, -1] if SOAK else [1, 60])
def test_a_torn_last_line_is_charged_once(kept, killed, scene):
    *whole, last = killed.read_bytes().splitlines(keepends=True)
    killed.write_bytes(b"".join(whole) + last[:kept])
    for rounds in 3, 4:
        scene.check(scene.run(build(rounds, CentralDP(4)), resume=scene.root).last("epsilon"))
    assert len([json.loads(line) for line in killed.read_text().splitlines()]) == 5


def test_a_damaged_ledger_is_refused_and_can_be_repaired_as_the_error_says(killed, scene):
    whole = killed.read_bytes()
    *lines, last = whole.splitlines(keepends=True)
    ends = [last.replace(b'multiplier":2', b'multiplier":9'), b"\xff\n", b"[]\n", b"junk", last[:50] + bytes(200)]
    for content in [*(b"".join(lines) + end for end in ends), b"".join(lines) + last[:-1] + last[:-1]]:
        killed.write_bytes(content)
        with pytest.raises(DataError, match=rf"{killed.name}:3: the privacy ledger is damaged.*lost_rounds"):
            rc.run_sync(build(3, CentralDP(2)), engine="sim", resume=scene.root)
    killed.write_bytes(b"".join(lines))
    scene.check(scene.run(build(3, CentralDP(2, lost_rounds=1)), resume=scene.root).last("epsilon"))


@pytest.mark.parametrize("is_deleted", [True, False])
def test_without_its_ledger_a_checkpoint_has_its_own_rounds_and_warns(is_deleted, killed, scene, caplog):
    killed.unlink() if is_deleted else killed.write_bytes(b"")
    epsilon = scene.run(build(3, CentralDP(2)), resume=scene.root).last("epsilon")
    assert epsilon >= compute_epsilon({("server", 2, 1.0): 3}) * (1 - 1e-9)
    assert f"{killed.name} is missing or incomplete" in caplog.text


def test_a_run_without_a_checkpoint_is_continued_only_with_a_readable_account_file(killed, scene, caplog):
    for file in scene.root.glob("*.safetensors"):
        file.unlink()
    file = scene.root / "privacy-account.json"
    for content in b"", b"\xff", b"[]", b'{"account": "../other", "origin": ""}':
        file.write_bytes(content)
        with pytest.raises(DataError, match=r"privacy-account.json: .*Delete it"):
            rc.run_sync(build(1, CentralDP(2)), engine="sim", resume="last", checkpoints=scene.root)
    file.unlink()
    scene.check(scene.run(build(1, CentralDP(2)), resume="last", checkpoints=scene.root).last("epsilon"))
    assert "privacy-account.json is missing" in caplog.text


def fail_to_open(monkeypatch, file, number):
    """Make appending to a file fail; the tests may run as root, whom permissions do not stop."""
    real = Path.open

    def open(path, mode="r", *args, **options):
        if path == file and "a" in mode:
            raise OSError(number, os.strerror(number))
        return real(path, mode, *args, **options)

    monkeypatch.setattr(Path, "open", open)


@pytest.mark.parametrize("is_own", [True, False])
def test_nothing_is_released_on_a_full_disk(is_own, killed, scene, monkeypatch):
    before, directory = scene.released.copy(), scene.root if is_own else scene.root / "next"
    with monkeypatch.context() as patch:
        fail_to_open(patch, killed, errno.ENOSPC)
        with pytest.raises(ApplicationFailed, match=rf"{killed.name}: the privacy ledger cannot be written"):
            rc.run_sync(build(3, CentralDP(2)), engine="sim", resume=scene.root, checkpoints=directory)
    assert scene.released == before
    scene.count_crash(CentralDP(2))
    scene.check(scene.run(build(3, CentralDP(2)), resume=scene.root, checkpoints=directory).last("epsilon"))


def test_a_read_only_run_can_be_resumed_elsewhere_with_a_warning(killed, scene, monkeypatch, caplog):
    fail_to_open(monkeypatch, killed, errno.EROFS)
    scene.check(scene.run(build(4, CentralDP(2)), resume=scene.root, checkpoints=scene.root / "next").last("epsilon"))
    assert caplog.text.count("a later resume from there may not count") == 1


# --------------------------------------------------------------------------------------------------------- real engines


class Witness(Client):
    """Appends a line to a file for each update."""

    async def fitted(self, params, step, seed):
        async with await anyio.open_file(Path(self.folder, self.id.home), "a") as file:
            await file.write("sent\n")
        return await super().fitted(params, step, seed)

    def __init__(self, folder, **options):
        super().__init__(**options)
        self.folder = folder


class Dying(fedavg.Coordinator):
    """Kills its process once, after the updates of round 2 have arrived."""

    def __init__(self, folder, **options):
        super().__init__(**options)
        self.mark = Path(folder, "killed")

    async def after_round(self, round, params):
        if round == 2 and not self.mark.exists():
            self.mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.integration
def test_a_killed_server_process_and_a_resume_on_another_engine_are_charged(tmp_path):
    def prepare(rounds):
        options = {"folder": str(tmp_path)}
        app = build(rounds, LocalDP(2), rc.RoleSpec(Dying, options), trainer=rc.RoleSpec(Witness, options))
        return rc.with_policy(app, "rerun", snapshot_every=2, backoff_s=0.01)

    def count_sent():
        return {(who, 2, 1.0): len((tmp_path / who).read_text().splitlines()) for who in CLIENTS}

    history = rc.run_sync(prepare(2), engine="processes", workers=2, checkpoints=tmp_path / "saved")
    assert set(count_sent().values()) == {4}
    assert history.last("epsilon") == pytest.approx(compute_epsilon(count_sent()))
    history = rc.run_sync(prepare(3), engine="local", resume=tmp_path / "saved")
    assert history.last("epsilon") == pytest.approx(compute_epsilon(count_sent()))
