"""Sites that require a secure sum or local noise, as real nodes."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

import rolecall as rc
from rolecall.app.spec import with_fields
from rolecall.architectures import dpsgd, fedavg, fedbuff
from rolecall.architectures.base import GradientTrainer
from rolecall.architectures.base.privacy import secure_sum
from rolecall.core import site_policy
from rolecall.errors import RolecallError
from rolecall.learn import LogisticRegression
from rolecall.learn.privacy import CentralDP, LocalDP, SecureSum

SITES = {("server", "a", "b", "c"): (), ("masked",): ("--min-secure-sum", "4"), ("noisy",): ("--min-noise", "0.5")}


def build(*clients, architecture=fedavg, **options):
    return architecture.app(LogisticRegression, "digits", clients=list(clients), rounds=2, **options)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder, addresses = tmp_path_factory.mktemp("sites"), {}
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text("what all nodes of this test know")
    common = ("--listen", "127.0.0.1:0", "--secret-file", "secret", "--save-dir", ".", "--audit", "audit.jsonl")

    def run_on_nodes(app):
        nodes = {name: rc.NodeSpec(address=addresses[name]) for name in rc.expand(app).nodes}
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("ROLECALL_SECRET_FILE", str(folder / "secret"))
            return rc.run_sync(with_fields(app, nodes=nodes), engine="nodes", seed=1)

    with ExitStack() as stack:
        for names, policy in SITES.items():
            command = [sys.executable, "-m", "rolecall", "node", *names, *common, *policy, "--format", "jsonl"]
            node = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE))
            stack.callback(node.terminate)
            events = [json.loads(node.stdout.readline()) for _ in names]
            addresses |= {event["node"]: event["address"] for event in events}
        yield run_on_nodes


@pytest.mark.integration
def test_a_large_enough_sum_gives_the_model_of_one_process(run):
    app = build("a", "b", "c", "masked", secure=SecureSum())  # by default, three of four would be unmasked
    assert run(app).final == rc.run_sync(app, seed=1).final


@pytest.mark.integration
@pytest.mark.parametrize("privacy", [LocalDP(0.5), LocalDP(epsilon=8)])
def test_enough_noise_is_accepted_beside_a_codec(run, privacy):
    history = run(build("a", "noisy", privacy=privacy, upload="fp16"))
    assert history.last("clients") == 2


@pytest.mark.integration
@pytest.mark.parametrize(
    ("site", "options", "reason"),
    [
        ("masked", {}, "at least 4 clients, but it is not a protected trainer"),
        ("masked", {"secure": "none"}, "no secure sum"),
        ("masked", {"secure": SecureSum()}, "requires a secure sum of 4 clients, and 3 took part"),
        ("masked", {"secure": SecureSum(threshold=2)}, "threshold=2 allows a smaller sum"),
        ("masked", {"secure": SecureSum(neighbours=2)}, "neighbours=2 allows a smaller sum"),
        ("masked", {"secure": SecureSum(), "privacy": CentralDP(noise_seed=1)}, "noise_seed"),
        ("masked", {"architecture": dpsgd, "secure": SecureSum()}, "not a protected trainer"),
        ("noisy", {"architecture": fedbuff}, "not a protected trainer"),
        ("noisy", {"privacy": CentralDP()}, "it adds no noise"),
        ("noisy", {"privacy": LocalDP(0.4)}, "at least 0.5, but its noise multiplier is 0.4"),
        ("noisy", {"privacy": LocalDP(1.0, noise_seed=0)}, "noise_seed"),
    ],
)
def test_less_protection_is_refused_with_its_reason(run, site, options, reason):
    with pytest.raises(RolecallError, match=reason):
        run(build("a", "b", site, **options))


@pytest.mark.integration
def test_a_site_sends_no_update_with_too_little_calibrated_noise(run):
    assert run(build("a", "b", "noisy", privacy=LocalDP(epsilon=60))).last("clients") == 2
    with pytest.raises(RolecallError, match=r"at least 0\.5, but its noise multiplier is 0\.37"):
        run(build("a", "b", "noisy", privacy=LocalDP(epsilon=60), quorum=1.0))


@pytest.mark.integration
def test_a_trainer_cannot_be_combined_with_a_role_that_publishes_gradients(run):
    app, roles = build("a", "noisy", privacy=LocalDP(1.0)), {}
    for node, specs in app.roles.items():
        if trainer := specs.get("trainer"):
            roles[node] = {"trainer": replace(trainer, extensions=[GradientTrainer, *trainer.extensions])}
    with pytest.raises(RolecallError, match="unprotected values through `computed`"):
        run(with_fields(app, roles={**app.roles, **roles}))


def test_a_site_shares_no_secret_with_a_server_that_keeps_a_lower_threshold(monkeypatch, caplog):
    monkeypatch.setattr(secure_sum, "get_site_policy", lambda: site_policy.SitePolicy(min_secure_sum=4))
    monkeypatch.setattr(secure_sum, "_raise_threshold", lambda settings, *_: settings)
    with pytest.raises(RolecallError, match="0 of 4 shared their secrets"):
        rc.run_sync(build("a", "b", "c", "d", secure=SecureSum()))
    assert "requires a sum of 4 clients, and the threshold is 3" in caplog.text
