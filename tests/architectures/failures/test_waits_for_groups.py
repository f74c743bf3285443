"""The log names the member that a forming all-reduce group waits for."""

import anyio
import pytest

import rolecall as rc
from rolecall.architectures import gossip_pga, moshpit, prsgd, selsync, wagma
from rolecall.learn import LogisticRegression


def hanging(builder, node):
    class Hanging(builder.architecture.roles["trainer"]):
        async def one_round(self, params, round):
            await anyio.sleep(100 if (self.id.home, round) == (node, 3) else 0)
            return await super().one_round(params, round)

    return Hanging


@pytest.mark.parametrize("node", ["node1", "node3"], ids=["leader", "member"])
@pytest.mark.parametrize(
    ("builder", "options"),
    [
        (prsgd.app, {}),
        (selsync.app, {"delta": 0}),
        (gossip_pga.app, {"period": 1}),
        (moshpit.app, {"deadline_s": None}),
        (wagma.app, {"tau": 1, "deadline_s": 1_000}),
    ],
    ids=["prsgd", "selsync", "gossip_pga", "moshpit", "wagma"],
)
def test_log_names_only_the_hung_member(builder, options, node, caplog):
    app = builder(LogisticRegression, "digits", nodes=4, rounds=4, trainer=hanging(builder, node), **options)
    rc.run_sync(app, engine="sim")
    said = [line for line in caplog.messages if "has waited" in line]
    assert said
    assert all("round 4" in line and f"s for {node}/worker (its node is alive" in line for line in said)
    assert all(line.count("its node") == 1 for line in said)
