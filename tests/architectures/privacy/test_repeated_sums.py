"""With `min_clients_wait_s`, a round is repeated if its secure sum has failed and revealed nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator

import anyio
import pytest

import rolecall as rc
from rolecall.architectures import fedavg
from rolecall.architectures.base.privacy import secure_sum
from rolecall.architectures.base.privacy.secure_sum import SecureReply, SecureTraining
from rolecall.core.site_policy import SitePolicy
from rolecall.errors import ApplicationFailed
from rolecall.learn import WeightedMean
from rolecall.learn.privacy import CentralDP, LocalDP, SecureSum
from rolecall.learn.privacy.summands import SummandFormat
from tests.engines.launchers.member_roles import Mean, read

pytestmark = pytest.mark.simulation(seeds=1)


async def run(stage=None, *, times=1, down_s=None, keys=None, **options):
    """Run three clients, of which one fails `times` in round 2, before its reply `stage`; collect its `keys`."""
    keys = [] if keys is None else keys

    class Dropping(SecureTraining):
        async def train_securely(
            self, params: rc.Tensors, round: int, token: bytes, format: SummandFormat
        ) -> AsyncIterator[SecureReply]:
            passed = 0
            async for reply in super().train_securely(params, round, token, format):
                if (round, passed) == (2, 0):
                    keys.append(reply.keys)
                if (round, passed) == (2, stage) and len(keys) <= times:
                    if down_s is None:
                        raise OSError("out of battery")
                    sim.at(sim.time_s).crash("client2", how="reset", for_s=down_s)
                    await anyio.sleep_forever()
                passed += 1
                yield reply

    options = {"rounds": 3, "secure": SecureSum(threshold=3), "min_clients": 3, "min_clients_wait_s": 120} | options
    app = fedavg.app(Mean, read, clients=3, test=read(9), **options)
    app = rc.replace(app, "client2/trainer", rc.RoleSpec(fedavg.Trainer, extensions=[Dropping]))
    async with rc.simulation(app, seed=1) as sim:
        return await sim.finished()


@pytest.mark.sample(3)
@pytest.mark.parametrize("stage", range(3))
async def test_the_round_waits_for_a_killed_client_and_is_repeated_with_new_keys(stage):
    history = await run(stage, down_s=60, keys=(keys := []))
    assert history.digest == (await run()).digest
    assert len(keys) == len(set(keys)) == 2


async def test_the_wait_is_limited():
    with pytest.raises(ApplicationFailed, match="round 2 has 2 clients, and min_clients is 3"):
        await run(1, down_s=600)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("stage", "options", "attempts"),
    [
        (1, {"times": 100}, 5),
        (3, {}, 1),
        (5, {"rule": WeightedMean("loss")}, 1),  # the sum of the losses has been unmasked
        (1, {"privacy": CentralDP(1.0, noise_seed=1)}, 1),
        (1, {"min_clients_wait_s": 0}, 1),
    ],
)
async def test_attempts_are_limited_and_none_follows_revealed_shares_or_central_noise(stage, options, attempts):
    keys = []
    with pytest.raises(ApplicationFailed, match="dropped out of a secure sum"):
        await run(stage, keys=keys, **options)
    assert len(keys) == attempts


async def test_local_noise_is_charged_for_each_attempt():
    pytest.importorskip("dp_accounting")
    privacy = LocalDP(2.0, noise_seed=1)
    repeated, longer = await run(2, privacy=privacy), await run(rounds=4, privacy=privacy)
    assert repeated.last("epsilon") == pytest.approx(longer.last("epsilon"))


@pytest.mark.parametrize("stage", range(4))
async def test_the_error_names_the_site_that_has_raised_the_threshold(stage, monkeypatch):
    monkeypatch.setattr(secure_sum, "get_site_policy", lambda: SitePolicy(min_secure_sum=3))
    with pytest.raises(ApplicationFailed, match=r"site of client3/trainer requires.*min_clients=3") as failed:
        await run(stage, secure=SecureSum(), min_clients=None, min_clients_wait_s=0)
    assert "dropouts" not in str(failed.value)
