"""The trained model of a run, in the file that an element's `save:` names."""

from __future__ import annotations

from pathlib import Path
from types import ModuleType

import pytest
import torch
from msgspec.structs import replace
from torch import nn

import rolecall as rc
from rolecall.architectures import adpsgd, dpsgd, etree, fedavg, fedsgd, gossip, hfl, local_only, wagma
from rolecall.core.randomness import seed_for
from rolecall.learn import FedAdam, TorchModel
from tests.architectures.kinds import ring_allreduce
from tests.architectures.small import regression, shares

SERVED = (fedavg, fedsgd, hfl, etree)
PEERS = (gossip, dpsgd, adpsgd, wagma, ring_allreduce)
HOLDERS = {fedavg: "server/coordinator", fedsgd: "server/coordinator", hfl: "macro/coordinator"}


def holder(module: ModuleType) -> tuple[str, str]:
    """Return the node and the role whose model is the result."""
    role = HOLDERS.get(module, "node1/coordinator" if module is etree else "node1/worker")
    node, _, name = role.partition("/")
    return node, name


def with_files(app: rc.App, module: ModuleType, **files: str) -> rc.App:
    node, name = holder(module)
    model = rc.expand(app, seed=0).roles[node][name].elements["model"]
    return rc.replace(app, f"{node}/{name}", model=replace(model, **files))


@pytest.mark.sample(3)
@pytest.mark.parametrize("module", [*SERVED, *PEERS])
def test_the_saved_model_is_the_trained_one(module: ModuleType, tmp_path: Path) -> None:
    from safetensors.torch import load_file

    file = str(tmp_path / "model.safetensors")
    app = module.app(rc.ElementSpec(factory=regression), shares(5), rounds=3, lr=0.3, seed=1)
    history = rc.run_sync(with_files(app, module, save=file))
    saved = rc.Tensors.load(file)
    initial = regression(seed_for(1, "element", "model")).parameters()
    assert history.final is not None and saved.distance(initial) > 0.1
    if module is not adpsgd:  # whose neighbours may average with a node after its last step
        assert saved.digest() == history.final.digest()
    regression().module.load_state_dict(load_file(file))


def test_a_run_goes_on_from_the_model_of_another(tmp_path: Path) -> None:
    model, file = rc.ElementSpec(factory=regression), str(tmp_path / "model.safetensors")
    first = rc.run_sync(fedavg.app(model, shares(5), rounds=3, seed=1))
    assert first.final is not None
    first.final.save(file)
    barely = fedavg.app(model, shares(5), rounds=1, lr=1e-9, seed=2)
    again = rc.run_sync(with_files(barely, fedavg, restore=file))
    assert again.final is not None and again.final.allclose(first.final, atol=1e-6)


class Untested(rc.Extension):
    """Fails after a round."""

    async def after_round(self, round: int, params: rc.Tensors) -> None:
        if round == self.fails_at:
            raise ValueError("no tests today")

    fails_at = 1


class UntestedLater(Untested):
    fails_at = 2


@pytest.mark.parametrize(("extension", "learned"), [(Untested, False), (UntestedLater, True)])
def test_a_federation_that_fails_leaves_the_model_of_its_last_round(extension: type[rc.Role], learned: bool) -> None:
    """The tensors that a server optimizer remembers are no model."""
    app = fedavg.app(rc.ElementSpec(factory=regression), shares(5), rounds=3, optimizer=FedAdam(), seed=1)
    coordinator = replace(app.roles["server"]["coordinator"], extensions=[extension])
    failing = replace(app, roles={**app.roles, "server": {**app.roles["server"], "coordinator": coordinator}})
    with pytest.raises(rc.errors.ApplicationFailed, match="no tests today") as raised:
        rc.run_sync(failing)
    history = raised.value.history
    assert history is not None and (history.final is not None) == learned
    if history.final is not None:
        assert history.final.spec == regression().parameters().spec


@pytest.mark.sample(4)
@pytest.mark.parametrize("module", [fedavg, hfl, etree, dpsgd, gossip, ring_allreduce])
def test_the_best_model_scores_what_the_best_round_logged(module: ModuleType) -> None:
    test, every = shares(4)[0], {"test_every": 1} if module in PEERS else {}
    app = module.app(rc.ElementSpec(factory=regression), shares(4), test=test, rounds=8, lr=3.0, seed=1, **every)
    history = rc.run_sync(app, engine="sim")
    curve = dict(history.curve("accuracy", role="/".join(holder(module))))
    assert history.best is not None and history.best_round == max(curve, key=curve.__getitem__)
    score = regression().evaluate(history.best, test)
    loss = dict(history.curve("loss", role="/".join(holder(module))))[history.best_round]
    assert (score.accuracy, score.loss) == (max(curve.values()), loss)


def test_the_best_model_has_the_frozen_layers_too() -> None:
    from torch import nn

    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 8).requires_grad_(False), nn.Linear(8, 10))
    history = rc.run_sync(fedavg.app(module, "digits", clients=2, rounds=2, seed=1))
    assert history.best is not None and list(history.best) == list(module.state_dict())
    assert (history.best["1.weight"] == module[1].weight.numpy()).all()


@pytest.mark.parametrize("backbone", [0, 1])
def test_a_client_with_another_model_is_named_if_it_gets_the_servers_layers(backbone, caplog):
    def make(backbone=0):
        torch.manual_seed(backbone)
        return TorchModel(nn.Sequential(nn.Flatten(), nn.Linear(64, 8).requires_grad_(False), nn.Linear(8, 10)))

    app = local_only.app(rc.ElementSpec(factory=make), "digits", clients=2, rounds=1, seed=1)
    if backbone:
        app = rc.replace(app, "client2/trainer", model=rc.ElementSpec(factory=make, options={"backbone": 1}))
    history = rc.run_sync(app, engine="sim")
    assert "1.weight" in history.models["client1/trainer"] and "1.weight" in history.models["client2/trainer"]
    assert caplog.text.count("history.models: client2/trainer") == backbone and "models: client1" not in caplog.text


def test_a_client_with_other_settings_gets_the_shared_layers_without_a_warning(caplog):
    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Linear(8, 10))
    app = fedavg.app(TorchModel(net, local="2.*"), "digits", clients=2, rounds=1)
    app = rc.replace(app, "client2/trainer", model=TorchModel(net, local="2.*", clip_norm=5.0))
    assert (
        "1.weight" in rc.run_sync(app, engine="sim").models["client2/trainer"] and "history.models" not in caplog.text
    )
