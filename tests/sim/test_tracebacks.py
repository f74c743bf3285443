"""Where the code lies does not change a simulation, although tracebacks name its files."""

from __future__ import annotations

import pytest

import rolecall as rc
from rolecall.architectures import fedasync, fedavg
from rolecall.learn import LogisticRegression

CODE = """
def check(seed):
    if seed % 3 == 0:
        raise ValueError("bad batch")
"""
LOADED = {}


class Flaky(LogisticRegression):
    def train(self, *args, **options):
        LOADED["check"](options["seed"])
        return super().train(*args, **options)


@pytest.mark.sample(2)
@pytest.mark.parametrize("builder", [fedavg, fedasync])
def test_folder_of_the_failing_code_changes_neither_digest_nor_model(builder, caplog):
    async def main():
        async with rc.simulation(builder.app(Flaky, "digits", clients=8, rounds=2, quorum=1)) as sim:
            history = await sim.finished()
        return sim.digest, sim.time_s, history.final.digest()

    runs = []
    for file in ("/a/model.py", f"/{'long/' * 40}model.py"):
        exec(compile(CODE, file, "exec"), LOADED)
        runs.append(rc.simulate(main, seed=1))
        assert f'File "{file}", line 4, in check' in caplog.text
    assert runs[0] == runs[1]
