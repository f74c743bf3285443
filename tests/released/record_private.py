"""Record private runs of b932679, the last release without a ledger: run it with that source on `PYTHONPATH`.

Each run is restarted once and copied in the middle of a round, as a kill would leave it. `epsilons.json` has what the
release reports after resuming it with other noise.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from pathlib import Path

import anyio

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import LogisticRegression
from rolecall.observe.run_directory import RunDirectory

RECORDED = Path(__file__).parent / "b932679" / "private"
FILES = ("last-checkpoint.safetensors", "best-checkpoint.safetensors", "metrics.jsonl")


def build(privacy, rounds):
    return fedavg.app(LogisticRegression, "digits", clients=3, fraction=0.67, rounds=rounds, privacy=privacy, seed=1)


def record(kind, scratch):
    calls = []

    class Interrupted(fedavg.Coordinator):
        async def after_round(self, round, params):
            await super().after_round(round, params)
            calls.append(round)
            if calls == [1, 2, 3, 4, 5, 6, 7, 8]:
                raise OSError("a passing fault")
            if round == 8:
                await anyio.sleep(1)
                (RECORDED / kind).mkdir(parents=True, exist_ok=True)
                for name in FILES:
                    shutil.copy(scratch / name, RECORDED / kind)

    app = rc.replace(build(f"{kind}(2, clip=1e-12, lost_rounds=1)", 8), "server/coordinator", Interrupted)
    observers = [RunDirectory(scratch).record]
    rc.run_sync(app, on_failure="rerun", checkpoints=scratch, checkpoint_every=3, observers=observers)


def resume(kind, name, scratch):
    shutil.copytree(RECORDED / kind, scratch / name)
    history = rc.run_sync(build(f"{kind}(3)", 7), engine="sim", checkpoints=scratch / name, resume=name)
    return history.last("epsilon")


if __name__ == "__main__":
    epsilons = {}
    for kind in "central", "local":
        with tempfile.TemporaryDirectory() as folder:
            record(kind, Path(folder))
            epsilons[kind] = {name: resume(kind, name, Path(folder)) for name in ("last", "best")}
    (RECORDED / "epsilons.json").write_text(json.dumps(epsilons, indent=2) + "\n")
