from __future__ import annotations

import gc
import random
import subprocess
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import anyio.lowlevel
import numpy as np
import pytest
import torch

import rolecall as rc
from rolecall.core.randomness import generator, seed_for


class Drawer(rc.Role):
    peers: rc.Group[Drawer] = rc.many()


@asynccontextmanager
async def drawers(world: Any, count: int = 2, seed: int = 0) -> AsyncIterator[list[Drawer]]:
    """Open a world with so many drawers, `a/d0` and so on."""
    async with world("a", options={"seed": seed}, peers="*/d*") as w:
        yield [await w.role(f"a/d{number}", Drawer) for number in range(count)]


async def numbers(world: Any, seed: int) -> list[float]:
    async with drawers(world, 2, seed) as roles:
        return [float(role.rng(purpose, step).random()) for role in roles for purpose in "xy" for step in (0, 1)]


async def test_a_draw_depends_on_seed_role_purpose_and_step_alone(world) -> None:
    first, again, other = [await numbers(world, seed) for seed in (1, 1, 2)]
    assert first == again
    assert len({*first, *other}) == 16, "each of them is another"


async def test_draws_do_not_disturb_each_other(world) -> None:
    async with drawers(world) as (one, _):
        expected = one.rng("noise", 3).random(4)
        for purpose in ("noise", "other"):
            one.rng(purpose, 4).random(100)
        np.testing.assert_array_equal(one.rng("noise", 3).random(4), expected)
        assert one.rng("noise").random() == one.rng("noise", 0).random()


async def test_a_seed_for_other_libraries_is_the_generators(world) -> None:
    async with drawers(world) as (one, _):
        seed = one.seed("fit", 3)
        assert 0 <= seed < 2**63
        assert np.random.Generator(np.random.PCG64(seed)).random() == one.rng("fit", 3).random()


async def test_choices_are_sequences_of_their_own(world) -> None:
    async with drawers(world, 6) as (one, two, *_):
        keyed = [one.peers.choice(step).id for step in range(10)]
        mixed = []
        for _ in range(10):
            mixed.append(one.peers.choice().id)
            one.peers.sample(0.5)
        assert one.id not in mixed
        assert keyed == [one.peers.choice(step).id for step in range(10)]
        assert [two.peers.choice().id for _ in range(10)] != mixed
    async with drawers(world, 6) as (one, *_):
        assert [one.peers.choice().id for _ in range(10)] == mixed, "samples in between change nothing"


async def test_a_role_draws_the_same_wherever_it_is(world) -> None:
    async with drawers(world) as (one, _):
        assert one.rng("x").random() == generator(0, "a/d0", "x", 0).random()


@pytest.mark.integration
def test_seeds_are_equal_in_every_process() -> None:
    code = "from rolecall.core.randomness import seed_for; print(seed_for(7, 'a/b', 'fit', 3))"
    found = {
        subprocess.run(
            [sys.executable, "-c", code], env={"PYTHONHASHSEED": seed, "PYTHONPATH": ":".join(sys.path)},
            capture_output=True, text=True, check=True,
        ).stdout.strip()
        for seed in ("0", "1")
    }  # fmt: skip
    assert found == {str(seed_for(7, "a/b", "fit", 3))}


@pytest.mark.parametrize(
    "other", [(8, "a/b", "fit", 3), (7, "a/c", "fit", 3), (7, "a/b", "fi", 3), (7, "a/b", "fit", 4)]
)
def test_every_part_of_a_key_counts(other: tuple[Any, ...]) -> None:
    assert seed_for(*other) != seed_for(7, "a/b", "fit", 3)


def test_parts_of_a_key_do_not_run_together() -> None:
    assert len({seed_for(1, "ab", "c"), seed_for(1, "a", "bc"), seed_for(1, "abc"), seed_for(11, "a")}) == 4


# ---------------------------------------------------------------------------------------------- process-wide generators


def drawn() -> float:
    """Draw as users do who have not heard of `self.rng`."""
    return random.random() + float(np.random.rand()) + float(torch.rand(()))


class Noise:
    def __init__(self) -> None:
        self.value = drawn()


class Careless(rc.Role):
    """Draws from process-wide generators wherever its code is called to make something."""

    noise: Noise = rc.element()
    more: rc.Fresh[Noise] = rc.element()

    def __init__(self) -> None:
        self.drawn = [drawn()]

    async def setup(self) -> None:
        self.drawn.append(drawn())
        await anyio.lowlevel.checkpoint()
        self.drawn.append(drawn())

    async def main(self) -> None:
        found = [*self.drawn, self.noise.value, (await self.more()).value, (await self.more()).value]
        self.log(**{f"draw{index}": value for index, value in enumerate(found)})


def careless(seed: int, engine: str = "local") -> dict[str, dict[str, Any]]:
    elements = {"noise": rc.ElementSpec(Noise), "more": rc.ElementSpec(Noise)}
    roles = {name: {"careless": rc.RoleSpec(Careless, elements=elements)} for name in ("a", "b")}
    app = rc.App(name="careless", nodes={name: rc.NodeSpec() for name in roles}, roles=roles, seed=seed)
    return {metric.role: metric.values for metric in rc.run_sync(app, engine=engine).metrics}


def test_one_seed_decides_what_functions_of_users_make() -> None:
    random.seed(1), np.random.seed(1), torch.manual_seed(1)
    expected = drawn()
    random.seed(1), np.random.seed(1), torch.manual_seed(1)
    alone, simulated = careless(7), careless(7, "sim")
    assert [simulated[role][f"draw{i}"] == alone[role][f"draw{i}"] for role in alone for i in (0, 1, 3, 4, 5)] == 10 * [
        True
    ]
    assert drawn() == expected, "the generators of the program are as they were"
    assert careless(8) != alone
    with ThreadPoolExecutor(4) as pool:
        runs = list(pool.map(careless, (7, 8, 7, 7), ("local", "local", "sim", "local")))
    assert (runs[0], runs[2], runs[3]) == (alone, simulated, alone)
    one, two = alone["a/careless"], alone["b/careless"]
    assert [one[f"draw{i}"] == two[f"draw{i}"] for i in range(6)] == [False, False, False, True, True, True]
    assert len(set(one.values())) == 6, "a fresh element is another each time"


class Rolling(rc.Role):
    """Draws from process-wide generators while it runs."""

    async def main(self) -> None:
        for step in range(200):
            await anyio.sleep(0.1)
            self.log(step=step, value=drawn())


def rolling(seed: int) -> list[Any]:
    app = rc.App(name="rolling", nodes={"a": rc.NodeSpec()}, roles={"a": {"rolling": rc.RoleSpec(Rolling)}}, seed=seed)
    return [metric.values["value"] for metric in rc.run_sync(app, engine="sim").metrics]


def test_simulations_at_once_have_the_draws_of_one_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rolecall.core.randomness._SLICE_S", 0)
    alone = rolling(7)
    with ThreadPoolExecutor(3) as pool:
        runs = list(pool.map(rolling, (7, 8, 7)))
    assert runs[0] == runs[2] == alone != runs[1]
    assert gc.isenabled()


@pytest.mark.integration
def test_nodes_in_processes_have_draws_of_their_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "rolling_roles.py").write_text(
        "import random\nimport numpy as np\nimport rolecall as rc\n"
        "class Rolling(rc.Role):\n"
        "    async def main(self) -> None:\n"
        "        self.log(value=random.random() + float(np.random.rand()))\n"
    )
    roles = {name: {"rolling": rc.RoleSpec("rolling_roles:Rolling")} for name in ("a", "b")}
    app = rc.App(name="rolling", nodes={name: rc.NodeSpec() for name in roles}, roles=roles, seed=7)
    runs = [{m.role: m.values["value"] for m in rc.run_sync(app, engine="processes").metrics} for _ in range(2)]
    assert runs[0] == runs[1]
    assert len(set(runs[0].values())) == 2
