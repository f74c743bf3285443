"""A change to a running application says when it has no effect, or none after a resume."""

from __future__ import annotations

import msgspec
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.learn import LogisticRegression

COORDINATOR = rc.RoleId("server/coordinator")


def run(change, **options):
    class Changing(fedavg.Coordinator):
        node: rc.NodeRole = rc.one()

        async def after_round(self, round, params):
            await super().after_round(round, params)
            if round in (1, 2):
                await change(self.node)

    app = fedavg.app(LogisticRegression, "digits", clients=3, rounds=3, coordinator=Changing)
    related = {
        **app.relationships,
        "server/node": {"manager": str(COORDINATOR)},
        str(COORDINATOR): {"node": "server/node"},
    }
    return rc.run_sync(msgspec.structs.replace(app, relationships=related), engine="sim", **options)


@pytest.mark.parametrize(
    ("name", "targets", "said"),
    [
        ("trainers", ["client1/trainer", "client[2-3]/trainer"], None),
        ("trainers", ["client1/trainer", "client9/trainer"], "client9/trainer matches no role"),
        ("trainer", ["client1/trainer"], "has no relationship 'trainer'"),
    ],
)
def test_a_relationship_or_a_target_that_does_not_exist_gets_a_warning(name, targets, said):
    lines = []
    run(lambda node: node.relate(name, targets, COORDINATOR), observers=[lines.append])
    warnings = {line.text for line in lines if getattr(line, "level", "") == "warning"}
    assert [said in text for text in warnings] == ([] if said is None else [True])


@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_a_change_that_a_resume_would_undo_gets_one_warning(has_checkpoints, tmp_path, caplog):
    history = run(
        lambda node: node.relate("trainers", ["client1/trainer"], COORDINATOR),
        checkpoints=tmp_path if has_checkpoints else None,
    )
    assert history.last("clients") == 1
    assert caplog.text.count("a resume undoes the relate of server/coordinator") == has_checkpoints
